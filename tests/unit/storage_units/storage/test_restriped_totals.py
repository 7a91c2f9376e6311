"""The totals of posting files whose offsets get other chains after the files were written."""

import asyncio
from types import SimpleNamespace

import pytest

from corfu.admin import index_totals
from corfu.cluster.layout import Segment
from corfu.formats.stream_totals import COUNT_ESTIMATED
from tests.unit.storage_units.indexed_unit import IndexedUnit
from tests.unit.storage_units.unit_bench import layout, request

pytestmark = pytest.mark.usefixtures("parts")

EVERYWHERE, BEFORE, WITHIN, AFTER = 1, 2, 3, 4
TWO_STRIPES, FOUR_STRIPES, ABANDONED = ((1,), ()), ((1,), (), (), ()), ((), ())
"""The chains of a segment. Only the first one has a unit."""


def write_file(unit, *streams):
    """Append 20 entries for each of these streams, and have them indexed."""
    for stream in streams:
        for _ in range(20):
            unit.put((EVERYWHERE, b"key"), (stream, b"key"))
    unit.close()
    unit.write_index()


def change_chains(unit, chains):
    """Give the offsets in [40, 80) other chains."""
    bounds = (0, 40, TWO_STRIPES), (40, 80, chains), (80, None, TWO_STRIPES)
    unit.epoch += 1
    changed = layout(unit.epoch, segments=tuple(Segment(*each) for each in bounds))
    unit.bench.epoch(changed, closed_until=unit.closed)
    unit.write_index()
    return changed


def collector_of(unit):
    """Return a `UnitTotals` that asks the unit, and its connection."""

    async def ask(_address, message, _budget_s):
        return unit.bench.give(message)[-1].message

    connection = SimpleNamespace(endpoint=SimpleNamespace(ask=ask, new_request=request))
    backend = SimpleNamespace(codec=SimpleNamespace(native=None), closed_until=unit.closed)
    log = SimpleNamespace(connection=connection, internals=SimpleNamespace(backend=backend))
    return index_totals.UnitTotals(log), connection


def counts(collector, end):
    """Return each stream's number of records, and whether that is an estimate."""
    found = asyncio.run(collector.collect(range(end)))
    assert not found.gap
    return {
        stream: (records, bool(flags & COUNT_ESTIMATED))
        for stream, flags, records, *_ in found.totals.values()
    }


@pytest.mark.parametrize(("chains", "within"), [(FOUR_STRIPES, 10), (ABANDONED, 0)])
def test_file_that_spans_a_changed_segment_counts_none_of_its_offsets(monkeypatch, chains, within):
    monkeypatch.setattr(index_totals, "_CACHED_REPLIES", 1)
    unit = IndexedUnit(chains=2)
    write_file(unit, BEFORE, WITHIN, AFTER)
    unit.restart()
    assert [file.offsets for file in unit.index.files] == [range(0, 120, 2)]
    collector, connection = collector_of(unit)
    connection.layout = layout(unit.epoch, segments=(Segment(0, None, TWO_STRIPES),))
    assert counts(collector, 120)[EVERYWHERE] == (60, False)

    connection.layout = change_chains(unit, chains)
    found = counts(collector, 120)
    assert found.pop(WITHIN, (0, False)) == (within, False)
    assert found == {EVERYWHERE: (40 + within, True), BEFORE: (20, False), AFTER: (20, False)}


def test_files_are_not_merged_across_a_change_of_the_stride():
    unit = IndexedUnit(chains=2)
    write_file(unit, BEFORE)
    write_file(unit, WITHIN)
    changed = change_chains(unit, FOUR_STRIPES)
    write_file(unit, AFTER)
    assert {len(file.offsets) * file.offsets.step for file in unit.index.files} == {40}
    collector, connection = collector_of(unit)
    connection.layout = changed
    assert counts(collector, 120)[EVERYWHERE] == (50, False)
