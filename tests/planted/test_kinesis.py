"""Planted bugs in the Kinesis gateway. Each makes a simulated scenario fail."""

import pytest

from corfu.gateway.core import kinesis_rows
from corfu.gateway.kinesis import positions
from corfu.gateway.kinesis.catalog import StreamCatalog
from corfu.gateway.kinesis.handlers import puts, reads
from corfu.gateway.kinesis.router import ROUTES
from corfu.sequencer.leader.credentials import KeyHandler
from tests.sim.kinesis import test_kinesis_keys as keys
from tests.sim.kinesis import test_kinesis_records as records
from tests.sim.kinesis import test_kinesis_resharding as resharding

from .planting import edit, plant

_SPLIT = resharding.test_split_at_one_gateway_decides_the_next_put_and_read_at_another

BUGS = {
    "put-with-stale-table": (
        [edit(puts, "_put", ("reach(positions[-1].offset,", "reach(planted(0),"))],
        _SPLIT,
    ),
    "read-with-stale-table": (
        [edit(StreamCatalog, "catch_up", ("reach(tail,", "reach(tail - planted(2),"))],
        resharding.test_reader_at_a_gateway_that_has_not_seen_a_split_stops_at_the_boundary,
    ),
    "boundary-lost-by-compaction": (
        # A later version of the row does not spell out the boundary's offset.
        [
            edit(
                kinesis_rows,
                "encode_row",
                (
                    "encode(row)",
                    "encode(replace(row, shards=tuple("
                    "replace(e, end=e.end and planted(THIS_ENTRY)) for e in row.shards)))",
                ),
            )
        ],
        resharding.test_boundaries_survive_the_compaction_of_the_table,
    ),
    "continuation-names-next-record": (
        [edit(positions, "gap_number", ("2 * index <<", "2 * index + planted(1) <<"))],
        resharding.test_idle_subscription_has_heartbeats_whose_numbers_skip_no_record,
    ),
    "latest-resolved-late": (
        [
            edit(reads, "first_iterator", ("Position(tail if", "Position(planted(2**40) if")),
            edit(
                reads,
                "get_records",
                (
                    "if iterator.offset > tail:",
                    "iterator = replace(iterator, offset=min(iterator.offset, tail))\n"
                    "    if False:",
                ),
            ),
        ],
        records.test_latest_iterator_gets_the_records_put_before_its_first_use,
    ),
    "iterator-survives-recreation": (
        [edit(reads, "get_records", ("iterator.start)", "planted(stream.row.start))"))],
        records.test_recreated_stream_has_no_old_records_and_refuses_old_iterators,
    ),
    "rights-checked-only-for-iterator": (
        [
            edit(
                reads,
                "get_records",
                ("call.caller.require(Operation.READ, iterator.name)", "planted()"),
            )
        ],
        keys.test_every_operation_checks_the_role_and_a_tenants_rules,
    ),
    "signing-key-given-to-writer": (
        [edit(KeyHandler, "_signing_keys", ("is_marked(directory, requester)", "planted()"))],
        lambda: keys.test_writer_without_the_mark_gets_no_signing_key("on"),
    ),
}


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_fails_an_assertion_of_its_scenario(name, monkeypatch):
    edits, scenario = BUGS[name]
    with plant(edits) as planted:
        # The router holds the original function.
        route = ROUTES["GetRecords"]._replace(handler=reads.get_records)
        monkeypatch.setitem(ROUTES, "GetRecords", route)
        with pytest.raises(AssertionError) as failure:
            scenario()
    assert planted.count
    assert failure.traceback[-1].name.startswith("test_")
