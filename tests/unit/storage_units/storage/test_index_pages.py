"""Paging of the offset index, with blocks of 16 offsets."""

from __future__ import annotations

import random
from functools import partial

import pytest
from msgspec.structs import replace

from corfu.core.effects import Fetch
from corfu.journal.execute import execute_all
from corfu.journal.format import Location, journal_name
from corfu.storage_units.storage.index import (
    SERIAL_AT,
    EntryName,
    OffsetIndex,
    PagedOutError,
    entry_digest,
    pack_cell,
)
from corfu.storage_units.storage.index_file import index_name
from corfu.storage_units.storage.index_pager import BlockingIndex
from corfu.storage_units.storage.index_pages import page_file_name
from corfu.storage_units.storage.loader import UnitLoader
from corfu.tools.lab.sim.limits import lowered_limits
from corfu.tools.lab.sim.options import Options
from corfu.types import Range, State
from tests.unit.storage_units.unit_bench import (
    LEADER,
    SETTINGS,
    Bench,
    fill,
    layout,
    read,
    successor,
    write,
    written,
)

BLOCK_BYTES, LIMIT, ENTRIES = 128, 512, 300


@pytest.fixture
def bench(parts):
    limits = "index.INDEX_BLOCK_OFFSETS=16", "index_pages.FILE_BLOCKS=4"
    with lowered_limits(Options(limits=tuple(f"storage_units.storage.{each}" for each in limits))):
        bench = Bench.serving(1, layout(1, [1]), replace(SETTINGS, offset_index_bytes_max=LIMIT))
        for offset in range(ENTRIES):
            bench.give(write(offset, offset + 1))
            if offset % 10 == 0:
                bench.give(bench.probe_message(closed_until=offset), LEADER)
        bench.maintain()
        yield bench


def page_out(bench):
    BlockingIndex(bench.unit.store.pages, bench.disk).shrink(0)
    assert bench.unit.store.index.is_paged_out(32)


def assert_readable(bench, offsets, epoch=1):
    for offset in offsets:
        (entry,) = bench.reply(read(offset, epoch=epoch)).entries
        assert entry.entry == b"entry %d" % (offset + 1)
        assert bench.unit.store.index.resident_bytes() <= LIMIT


def run_timers(bench):
    for _ in range(10):
        bench.now += 0.05
        bench.run(bench.unit.tick(bench.now))


def test_only_old_offsets_need_pages_and_memory_stays_within_the_limit(bench):
    page_out(bench)
    assert_readable(bench, range(ENTRIES - 40, ENTRIES))
    assert bench.unit.store.pages.reads == 0
    assert_readable(bench, range(0, ENTRIES, 3))
    assert bench.unit.store.pages.reads == 16


def test_paged_out_predecessor_is_read_for_a_write(bench):
    page_out(bench)
    message = successor(ENTRIES, 32)
    assert bench.reply(message) == written(message)
    assert bench.unit.store.pages.reads == 1


def test_paged_out_predecessor_is_read_by_a_new_head(bench):
    store, message = bench.unit.store, successor(ENTRIES, 32)
    name = EntryName(message.entry_id, entry_digest(message.entry), len(message.entry))
    store.put_tentative(ENTRIES, 1, name, message.entry, None)
    bench.seal(2)
    page_out(bench)
    bench.install(layout(2, [1], first_offset=400))
    assert (bench.state(ENTRIES), store.index.is_paged_out(32)) == (State.DATA, False)


def test_requests_that_need_more_pages_than_the_cache_holds_complete(bench):
    page_out(bench)
    assert len(bench.reply(read(0, 200)).entries) == 200
    filled = bench.reply(fill(0, 200))
    assert (len(filled.held), filled.junk) == (200, ())
    again = write(210, 211)
    assert bench.reply(again) == written(again)
    page_out(bench)
    assert bench.unit.store.index.resident_bytes() <= LIMIT


@pytest.mark.rule("paged-out-is-unknown")
@pytest.mark.parametrize("is_missing", [False, True])
def test_offset_of_a_damaged_page_gets_no_reply_until_the_index_is_recovered(bench, is_missing):
    page_out(bench)
    name = page_file_name(0)
    bench.disk.remove(name) if is_missing else bench.disk.write(name, 8, bytes(8))
    for message in (read(1), fill(1), fill(1, only=True), write(1, 999)):
        assert bench.give(message) == []
    assert name in bench.unit.store.pages.damage
    bench.start()
    bench.epoch(layout(2, [1]), closed_until=ENTRIES)
    page_out(bench)
    assert_readable(bench, [1], epoch=2)


@pytest.mark.parametrize("has_index_files", [True, False])
def test_start_exceeds_the_limit_by_at_most_one_journal_file(bench, monkeypatch, has_index_files):
    for name in bench.disk.names():
        if name.startswith("index-") and not has_index_files:
            bench.disk.remove(name)
    sizes, shrink = [], BlockingIndex.shrink

    def measure(own, free_bytes_min):
        sizes.append(own._index.resident_bytes())
        shrink(own, free_bytes_min)

    monkeypatch.setattr(BlockingIndex, "shrink", measure)
    bench.start()
    assert max(*sizes, bench.unit.store.index.resident_bytes()) <= LIMIT + 2 * BLOCK_BYTES
    bench.epoch(layout(2, [1]), closed_until=ENTRIES)
    run_timers(bench)
    # Only the trim mark's block was read: the search for gaps skips complete blocks.
    assert (bench.unit.store.gaps.can_continue, bench.unit.store.pages.reads) == (False, 1)


@pytest.mark.parametrize("limit", [0, LIMIT])
def test_restore_of_a_folder_pages_its_index_out(bench, limit):
    restored = Bench(1, settings=replace(SETTINGS, offset_index_bytes_max=limit))
    loader = UnitLoader(restored.disk, bench.identity, restored.settings, Range(0, 900), (0, 1))
    for offset in range(0, 900, 3):
        loader.add(offset, b"entry %d" % (offset + 1))
    assert loader._store.index.is_paged_out(32)
    loader.finish(required=False)
    assert page_file_name(0) not in restored.disk.names()
    restored.start()
    restored.epoch(layout(1, [1]))
    page_out(restored)
    assert_readable(restored, range(0, 900, 33))


def test_offsets_of_a_missing_journal_file_are_found_in_paged_out_blocks(bench):
    index = bench.unit.store.index
    serial = index.get(70) >> SERIAL_AT
    missing = {at for at in range(ENTRIES) if index.get(at) >> SERIAL_AT == serial}
    bench.disk.remove(journal_name(serial))
    bench.start()
    bench.epoch(layout(2, [1]), closed_until=ENTRIES)
    run_timers(bench)
    assert set(bench.unit.store.damage.offsets) == missing
    assert bench.unit.store.pages.reads


def test_changes_during_a_write_and_in_the_cache_are_kept(bench):
    store = bench.unit.store
    index, cell = BlockingIndex(store.pages, bench.disk), store.index.get(299)
    writes = store.pages.next_writes()
    execute_all(bench.disk, list(writes.values()))
    index.set(1, cell)
    store.pages.written(writes)
    assert not store.index.is_paged_out(1)
    page_out(bench)
    index.set(17, cell)
    index.get(100)
    page_out(bench)
    assert store.index.is_paged_out(17)
    assert index.get(1) == index.get(17) == cell


def test_trim_frees_journal_and_page_files_while_a_page_is_being_read(bench):
    page_out(bench)
    store, files = bench.unit.store, bench.unit.journal.file_count
    (fetch,) = bench.effects(read(1))
    assert isinstance(fetch, Fetch)
    bench.give(bench.trim_message(200, ENTRIES), LEADER)
    run_timers(bench)
    assert bench.unit.journal.file_count <= files // 2
    assert store.pages.take_trimmed_files() == list(map(page_file_name, range(3)))
    (reply,) = bench.run(bench.unit.fetched(fetch.ticket, None, bench.now))
    assert (reply.message.entries, store.pages.damage, store.pages.reads) == ((), None, 1)


@pytest.mark.rule("paged-out-is-unknown")
@pytest.mark.parametrize("seed", range(6))
def test_paged_index_answers_like_a_resident_one_or_raises(implementation, seed):
    rng, step, saved = random.Random(seed), 1 + seed % 3, {}
    paged, resident = implementation.OffsetIndex(16), OffsetIndex(16)

    def compare(operation):
        try:
            found = operation(paged)
        except PagedOutError as error:
            paged.page_in(error.args[0] // 16, saved.pop(error.args[0] // 16))
            compare(operation)
        else:
            assert found == operation(resident)

    def cell(state=State.DATA):
        return pack_cell(state, Location(rng.randint(1, 4), 512, 64))

    def take_step(mark):
        number, at = rng.choice(paged.resident_numbers()), rng.randrange(mark, 800)
        saved[number] = paged.block(number)[1]
        paged.page_out(number)
        span = at, at + 40, rng.randint(1, 4)
        until, expected = paged.stored_until(*span), resident.stored_until(*span)
        assert until == expected or (until < expected and paged.is_paged_out(until))
        compare(lambda index: list(index.without_cell(range(*span))))
        new = rng.choice((0, cell(), cell(State.DAMAGED)))
        compare(lambda index: index.set(at, new) if mark % 2 else index.get(at))
        compare(lambda index: index.drop_below(mark, 1))
        compare(lambda index: (index.numbers(), list(map(index.live_in, range(5)))))

    compare(lambda index: index.expect_step(step))
    for offset in range(0, 800, step):
        paged.set(offset, first := cell())
        resident.set(offset, first)
    for mark in range(0, 700, 7):
        take_step(mark)


def test_index_file_is_complete_if_blocks_are_closed_and_paged_out_between_steps(bench):
    store, end = bench.unit.store, ENTRIES
    serial, blocking = store.journal.serial, BlockingIndex(store.pages, bench.disk)
    while store.journal.serial == serial:
        bench.give(write(end, end + 1))
        end += 1
    bench.run(bench.unit.maintain(bench.now))
    closed_until = ENTRIES
    while blocking.call(store.files.index_step):
        closed_until = min(closed_until + 7, end)
        bench.give(bench.probe_message(closed_until=closed_until), LEADER)
        page_out(bench)
    bench.maintain()
    assert index_name(serial) in bench.disk.names()
    bench.start()
    store = bench.unit.store
    assert serial in store.files.indexed
    states = BlockingIndex(store.pages, bench.disk)
    assert {states.call(partial(store.state, at)) for at in range(end)} == {State.DATA}
