"""The disk reads and copies of every kind of repair are bounded by bytes, also when repeated."""

import pytest

from corfu.cluster.layout import Segment
from corfu.core.effects import Fetch, Send
from corfu.journal.format import RECORD_HEADER_BYTES, journal_name
from corfu.messages import (
    Copy,
    Entries,
    Entry,
    Filled,
    FillList,
    HeldOffset,
    Inspect,
    InspectHeaders,
    Rebuild,
    RebuildItem,
    Scrub,
)
from corfu.storage_units.handlers import loads
from corfu.storage_units.repair import damage_repair
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import INDEX_BLOCK_OFFSETS, cell_location, entry_digest
from corfu.types import JUNK_ID, State
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    entry_id,
    fill,
    layout,
    request,
    unit_value,
    write,
)

pytestmark = [pytest.mark.usefixtures("parts"), pytest.mark.rule("repair-bounded-by-bytes")]

COUNT = 12
ENTRY = bytes(30_000)
DIGEST = entry_digest(ENTRY)
LIMIT = 100_000
END = 1 << 20
SETTINGS = UnitSettings(journal_file_bytes=1 << 20, cache_bytes_max=0)
OWN = unit_value(1)
OTHER = unit_value(2).address


@pytest.fixture
def bench(monkeypatch):
    """The only unit of a chain, whose entries are closed and only on disk."""
    monkeypatch.setattr(loads, "_LOAD_BYTES_MAX", LIMIT)
    bench = Bench.serving(1, layout(1, [1]), SETTINGS)
    for offset in range(COUNT):
        bench.give(write(offset, offset + 1, entry=ENTRY))
    bench.give(bench.probe_message(closed_until=COUNT), LEADER)
    return bench


def leave_old_chain(bench):
    segments = (Segment(0, END, ((2,),)), Segment(END, None, ((2, 1),)))
    bench.epoch(layout(2, first_offset=END, segments=segments))


def rebuild(offsets, state=State.DATA):
    items = tuple(
        RebuildItem(at, state, entry_id(at + 1), DIGEST, 2)
        if state is State.DATA
        else RebuildItem(at, state, JUNK_ID, 0, None)
        for at in offsets
    )
    return Rebuild(request(), 2, OWN.id, OWN.incarnation, 0, END, items)


def entries_for(copy):
    entries = tuple(Entry(at, State.DATA, entry_id(at + 1), DIGEST, ENTRY) for at in copy.offsets)
    return Entries(copy.request, copy.epoch, copy.offset, copy.offsets[-1] + 1, 0, entries)


def serve_repeated(bench, message):
    """Retransmit a request during each of its loads; return the reply and each load's size."""
    effects = bench.effects(message, LEADER)
    sizes = []
    while fetches := [each for each in effects if isinstance(each, Fetch)]:
        assert bench.effects(message, LEADER) + bench.unit.work(bench.now) == []
        sizes.append(sum(each.length for each in fetches))
        effects = []
        for each in fetches:
            data = bench.disk.read(each.name, each.position, each.length)
            effects += bench.unit.fetched(each.ticket, data, bench.now)
    (reply,) = [each.message for each in effects if isinstance(each, Send)]
    return reply, sizes


def test_inspect_reads_one_load_and_replies_for_a_prefix(bench):
    reply, (size,) = serve_repeated(bench, Inspect(request(), 0, COUNT))
    assert size <= LIMIT
    assert [each.offset for each in reply.offsets] == list(range(reply.end)) == [0, 1, 2]


def test_inspect_headers_reads_no_body(bench):
    reply, (size,) = serve_repeated(bench, InspectHeaders(request(), 0, COUNT))
    assert size == reply.end * RECORD_HEADER_BYTES
    assert {(each.digest, each.length) for each in reply.offsets} == {(DIGEST, len(ENTRY))}


@pytest.mark.parametrize(("byte", "listed"), [(20, State.DAMAGED), (1000, State.DATA)])
def test_inspect_finds_the_damage_that_inspect_headers_misses(bench, byte, listed):
    at = cell_location(bench.unit.store.index.get(0))
    bench.disk.flip(journal_name(at.serial), at.position + byte, 1)
    assert bench.reply(InspectHeaders(request(), 0, 1)).offsets[0].state is listed
    assert bench.reply(Inspect(request(), 0, 1)).offsets[0].state is State.DAMAGED


def test_fill_of_many_old_entries_reads_little(bench):
    reply, sizes = serve_repeated(bench, fill(0, COUNT))
    assert len(reply.held) == COUNT
    assert sum(sizes) <= LIMIT


def test_rebuild_verifies_existing_entries_one_load_at_a_time(bench):
    leave_old_chain(bench)
    reply, sizes = serve_repeated(bench, rebuild(range(COUNT)))
    assert reply.copied_bytes == 0
    assert max(sizes) <= LIMIT
    assert 1 <= sum(sizes) / (COUNT * len(ENTRY)) < 1.1


def test_rebuild_stores_a_range_of_junk_as_one_record(bench):
    leave_old_chain(bench)
    offsets = range(100, 300, 2)
    bench.reply(rebuild(offsets, State.JUNK), LEADER)
    assert len({bench.unit.store.index.get(at) for at in offsets}) == 1
    assert [at for at in range(400) if bench.state(at) is State.JUNK] == list(offsets)


def test_fills_of_the_same_entries_share_one_copy():
    bench = Bench.serving(1, layout(1, [2, 1]), SETTINGS)
    held = (HeldOffset(0, State.DATA, entry_id(1), DIGEST),)
    first, second = (FillList(request(), 1, 0, 1, CLIENT, (), held) for _ in range(2))
    (copy,) = {bench.reply(each, OTHER) for each in (first, second, first)}
    replies = [each.message for each in bench.give(entries_for(copy), OTHER)]
    assert {each.request for each in replies if isinstance(each, Filled)} == {
        first.request,
        second.request,
    }


def test_damage_repair_requests_more_only_after_its_copies_are_durable(bench, monkeypatch):
    monkeypatch.setattr(damage_repair, "_IN_FLIGHT_BYTES_MAX", 2 * len(ENTRY))
    store = bench.unit.store
    for offset in range(COUNT):
        bench.reply(Inspect(request(), offset, offset + 1))
        store.mark_damaged(offset, store.index.get(offset), None)
    bench.epoch(layout(2, [1, 2], first_offset=COUNT))

    def copies():
        bench.now += 0.1
        sent = [each.message for each in bench.unit.tick(bench.now) if isinstance(each, Send)]
        return [each for each in sent if isinstance(each, Copy)]

    first = copies()
    assert len(first) == 2
    for copy in first:
        bench.effects(entries_for(copy), OTHER)
    assert copies() == []
    bench.commit()
    assert len(copies()) == 2


def test_scrub_pauses_between_blocks_with_nothing_to_check(bench):
    leave_old_chain(bench)
    bench.reply(rebuild(range(0, 8 * INDEX_BLOCK_OFFSETS, INDEX_BLOCK_OFFSETS), State.JUNK), LEADER)
    assert bench.reply(Scrub(request(), OWN.id, OWN.incarnation, start=True)).running
    for _ in range(8):
        bench.now += 0.1
        bench.run(bench.unit.tick(bench.now))
    assert bench.reply(Scrub(request(), OWN.id, OWN.incarnation, start=False)).passes == 1
