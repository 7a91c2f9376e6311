"""The stream index of a unit: what reads return and cost, and how its files are maintained."""

from __future__ import annotations

import asyncio
import errno
import random

import pytest
from msgspec.structs import replace

from corfu.formats.stream_totals import decode_totals
from corfu.journal.format import journal_name
from corfu.messages import READ_PUSH, UNSETTLED_MAX, Entries, GetTotals, ReadLast, Reason, Scrub
from corfu.storage_units.storage import index_writer
from corfu.storage_units.storage.identity import EarlierIncarnation
from corfu.storage_units.storage.index import cell_location
from corfu.storage_units.storage.posting_file import PostingFile
from corfu.storage_units.storage.stream_index import PostingIndex
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.types import OFFSET_MAX, Range, State
from tests.unit.corfu.disk_faults import truncate
from tests.unit.storage_units.indexed_unit import IndexedUnit, keyed_entry
from tests.unit.storage_units.unit_bench import (
    LEADER,
    OTHER,
    fill,
    forward,
    layout,
    notice,
    request,
    unit_value,
    write,
)

pytestmark = [pytest.mark.usefixtures("parts"), pytest.mark.rule("postings-are-derived")]

DATA, EMPTY = State.DATA, State.EMPTY


def unit_with_files(count=2, **settings):
    """Return a restarted unit. Each file has 20 offsets, of which the sixth has stream 2."""
    unit = IndexedUnit(**settings)
    for _ in range(count):
        for number in range(20):
            unit.put((1 + (number == 5), b"%d" % number))
        unit.close()
        unit.write_index()
    unit.restart()
    return unit


def record_reads(unit):
    """Return a list that receives the file name and length of each later disk read."""
    reads, read = [], unit.bench.disk.read
    unit.bench.disk.read = lambda name, at, size: reads.append((name, size)) or read(name, at, size)
    return reads


def backlog(unit):
    return unit.bench.unit.counts(unit.now())["unindexed_offsets"]


@pytest.mark.parametrize("cache", [0, 1 << 20])
def test_one_request_covers_files_and_buffer_and_reads_only_the_match(cache):
    unit = unit_with_files(read_offsets_max=2, index_cache_bytes_max=cache)
    unit.put((2, b"new"))
    assert (unit.scan(2), unit.requests) == (dict.fromkeys([5, 25, 40], DATA), 1)
    assert (unit.scan(1, b"7"), unit.requests) == ({7: DATA, 27: DATA}, 1)
    reads = record_reads(unit)
    assert (unit.last(1, b"absent"), unit.requests) == ({}, 1)
    assert (unit.last(1, b"7"), unit.requests) == ({27: DATA}, 1)
    assert 0 < sum(size for name, size in reads if name.startswith("journal")) < 200
    assert (len(reads) == 1) == bool(cache)
    assert unit.index.cache.size <= cache


@pytest.mark.parametrize("damage", ["missing", "page", "table", "footer", "truncated"])
@pytest.mark.parametrize("found_by", ["restart", "scrub"])
def test_damaged_file_is_rebuilt_and_changes_no_result(damage, found_by):
    unit = unit_with_files()
    disk, name = unit.bench.disk, unit.names[0]
    before = disk.read(name, 0, 1 << 20)
    if damage == "missing":
        disk.remove(name)
    elif damage == "truncated":
        truncate(disk, name, 30)
    else:
        disk.flip(name, {"page": 9, "table": -80, "footer": -20}[damage] % len(before), 1)
    if found_by == "restart":
        unit.restart()
        assert unit.last(1, b"7", end=20) == {7: DATA}
        assert unit.scan(1, b"7") == {7: DATA, 27: DATA}
        assert backlog(unit) == 20
    else:
        unit.bench.give(Scrub(request(), 1, unit_value(1).incarnation, start=True), LEADER)
    unit.write_index()
    assert (disk.read(name, 0, 1 << 20), backlog(unit)) == (before, 0)


def test_entry_that_a_rebuild_cannot_read_matches_every_filter():
    unit = unit_with_files(1)
    unit.bench.disk.remove(unit.names[0])
    unit.restart()
    at = cell_location(unit.bench.unit.store.index.get(7))
    unit.bench.disk.flip(journal_name(at.serial), at.position + 70, 1)
    unit.write_index()
    assert backlog(unit) == 0
    assert unit.scan(1, b"7") == unit.last(1, b"7") == {7: State.DAMAGED}


def test_trim_deletes_files_and_ends_a_backward_search():
    unit = unit_with_files()
    unit.bench.give(unit.bench.trim_message(26, 40), LEADER)
    unit.write_index()
    (name,) = unit.names
    assert unit.index.counts()["index_bytes"] == unit.bench.disk.size(name)
    assert unit.last(2) == {25: State.TRIMMED}
    assert unit.scan(1, b"7") == {27: DATA}


@pytest.mark.parametrize("is_noticed", [True, False])
def test_full_disk_postpones_the_files(is_noticed, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "no space")

    unit = IndexedUnit(index_buffer_bytes_max=0)
    unit.put((1, b"a"))
    unit.close()
    if is_noticed:
        unit.bench.unit.free_bytes = 1000
    else:
        monkeypatch.setattr(unit.bench.disk, "write", fail)
    unit.write_index()
    assert (unit.names, backlog(unit), unit.scan(1, b"a")) == ([], 1, {0: DATA})
    assert sum("stream index" in line for line in unit.bench.alarms) == 1
    unit.bench.unit.free_bytes = 1 << 30
    monkeypatch.undo()
    unit.write_index()
    assert (len(unit.names), backlog(unit)) == (1, 0)


@pytest.mark.parametrize(("bound", "kept"), [(None, 0), (39, 1), (40, 2)])
def test_files_of_another_incarnation_are_used_only_below_its_bound(bound, kept):
    bench = unit_with_files().bench
    store = bench.unit.store
    earlier = [EarlierIncarnation(store.unit_state.incarnation, bound)] if bound else []
    store.unit_state.incarnation = OTHER
    index = PostingIndex(store, bench.settings, bench.alarms.append, bench.native)
    index.open(bench.disk, earlier)
    assert (len(index.files), len(index.obsolete)) == (kept, 2 - kept)


def test_files_of_two_stripes_with_equal_bounds_both_survive_a_restart():
    unit = unit_with_files(1)
    unit.index.add_final(range(0, 20, 2))
    unit.write_index()
    unit.restart()
    assert {file.offsets for file in unit.index.files} == {range(20), range(0, 20, 2)}
    assert unit.scan(1, b"7") == {7: DATA}


def test_keyed_follower_gets_only_the_entries_of_its_key():
    unit = IndexedUnit(cache_bytes_max=1 << 20)
    follow = replace(unit.message(1, b"a", 0, OFFSET_MAX), wait_ms=1000, flags=READ_PUSH)
    assert unit.ask(follow) == []
    for record in [(1, b"b"), (2, b"a"), (1, b"a"), (1, None), (1, b"a"), (1, b"b")]:
        parts = [each.message for each in unit.put(record) if type(each.message) is Entries]
        pushed = [[entry.offset for entry in part.entries] for part in parts]
        assert pushed == ([[unit.end - 1]] if record == (1, b"a") else [])


@pytest.mark.rule("tentative-hidden")
def test_tentative_entry_is_empty_until_it_is_confirmed():
    unit, head = IndexedUnit(), unit_value(2).address
    unit.epoch, unit.end = 2, 1
    unit.bench.epoch(layout(2, [2, 1]))
    message = write(0, 1, 2, keyed_entry([(1, b"a")]))
    unit.bench.give(forward(message), head)
    assert unit.scan(1, b"a") == unit.last(1, b"a") == unit.last(1, b"b") == {0: EMPTY}
    unit.bench.give(notice(message), head)
    assert unit.scan(1, b"a") == unit.last(1, b"a") == {0: DATA}


def test_backward_search_limits_its_reply_and_refuses_flags():
    unit = IndexedUnit()
    message = unit.message(1, b"a", 0, OFFSET_MAX, ReadLast)
    (reply,) = unit.ask(message)
    assert (reply.offset, len(reply.entries)) == (OFFSET_MAX - UNSETTLED_MAX, UNSETTLED_MAX)
    assert unit.bench.reply(replace(message, flags=1)).reason is Reason.MALFORMED


@pytest.mark.parametrize(("count", "files_max", "rewrites_max"), [(100, 10, 30), (200_000, 30, 1)])
def test_merges_keep_few_files_with_few_rewrites(count, files_max, rewrites_max):
    files, rewritten = [], 0
    for number in range(200):
        files.append(PostingFile(range(number, number + 1), OTHER, count, 0))
        while chosen := index_writer.choose_merge(files, idle=False):
            at, total = files.index(chosen[0]), sum(each.count for each in chosen)
            offsets = range(chosen[0].offsets.start, chosen[-1].offsets.stop)
            files[at : at + len(chosen)] = [PostingFile(offsets, OTHER, total, 0)]
            rewritten += total
        assert len(files) <= files_max
    assert rewritten <= rewrites_max * 200 * count


@pytest.mark.more
def test_term_with_many_pages_is_read_completely_after_a_merge_in_steps(monkeypatch):
    monkeypatch.setattr(index_writer, "_NEW_FILE_POSTINGS", 1024)
    monkeypatch.setattr(index_writer, "_PYTHON_NEW_FILE_POSTINGS", 1024)
    unit = IndexedUnit()
    for number in range(4000):
        unit.put((1, b"hot"), (2, b"%d" % (number % 500)), (3, b"%d" % bool(number % 9)))
    unit.close()
    unit.write_index()
    assert len(unit.names) == 1
    assert unit.scan(1, b"hot") == unit.expected(1)
    assert unit.scan(3, b"1") == unit.expected(3, b"1")
    unit.restart()
    unit.last(1)
    reads = record_reads(unit)
    assert len(unit.scan(1, end=2000)) == 2000
    assert unit.names[0] not in dict(reads), "a dense scan needs no pages"
    for number in range(500):
        assert list(unit.scan(2, b"%d" % number)) == list(range(number, 4000, 500))
        assert unit.last(1, b"hot", end=8 * number + 1) == {8 * number: DATA}


def unit_with_many_streams():
    unit = IndexedUnit(chains=2)
    for _ in range(3):
        for number in range(200):
            unit.put((1, b"hot"), (2 + number, b"%d" % unit.end))
        unit.close()
        unit.write_index()
    return unit


def test_steps_of_the_writer_are_bounded_and_do_not_change_the_files(monkeypatch):
    whole = unit_with_many_streams()
    implementation, sizes = whole.index.implementation, [0]
    sleep = IndexedUnit.sleep

    def measure(name, item_bytes):
        function = getattr(implementation, name)

        def measured(*args):
            sizes[-1] += len(result := function(*args)) // item_bytes
            return result

        monkeypatch.setattr(implementation, name, measured)

    measure("merge_postings", 8)
    measure("merge_totals", 10)
    monkeypatch.setattr(IndexedUnit, "sleep", lambda *args: sizes.append(0) or sleep(*args))
    monkeypatch.setattr(index_writer, "_STEP_POSTINGS", 128)
    monkeypatch.setattr(index_writer, "_READ_PAGES_MAX", 1)
    in_steps = unit_with_many_streams()
    assert sum(sizes) > 2 * 2400
    assert max(sizes) <= 2 * 128
    (name,) = in_steps.names
    assert in_steps.bench.disk.read(name, 0, 1 << 20) == whole.bench.disk.read(name, 0, 1 << 20)


@pytest.mark.parametrize(("steps_max", "steps"), [(64, 50), (4, 4)])
def test_buffer_is_read_in_steps_that_grow_with_a_large_backlog(steps_max, steps, monkeypatch):
    monkeypatch.setattr(index_writer, "_STEP_POSTINGS", 16)
    monkeypatch.setattr(index_writer, "_BACKLOG_STEPS_MAX", steps_max)
    unit = IndexedUnit()
    for _ in range(200):
        unit.put((1, None), (2, None), (3, None), (4, None))
    unit.close()
    asyncio.run(unit.writer.run())
    # One more step finds that the section of the keys is empty.
    assert unit.now() == pytest.approx((steps + 1) * index_writer.STEP_PAUSE_S)
    assert [file.count for file in unit.index.files] == [800]


def test_postings_that_are_dropped_between_two_steps_are_rebuilt(monkeypatch):
    async def drop(_):
        pauses.append(None)
        if len(pauses) == 2:
            unit.index.buffer.drop_below(12)

    monkeypatch.setattr(index_writer, "_STEP_POSTINGS", 16)
    unit, pauses = IndexedUnit(), []
    unit.sleep = drop
    for _ in range(20):
        unit.put((1, b"a"))
    unit.close()
    unit.write_index()
    unit.restart()
    assert (backlog(unit), unit.scan(1, b"a")) == (0, unit.expected(1))


def test_unchanged_files_are_not_searched_for_a_merge_again(monkeypatch):
    unit = unit_with_files()
    unit.write_index()
    monkeypatch.setattr(index_writer, "choose_merge", lambda *_, **__: pytest.fail("searched"))
    asyncio.run(unit.writer.run())
    assert len(unit.names) == 2


def change_randomly(unit, rng, holes):
    bench, draw = unit.bench, rng.random()
    records = [(rng.randint(1, 3), b"%d" % rng.randrange(30)) for _ in range(rng.choice((1, 1, 9)))]
    if draw < 0.5:
        unit.put(*records, codec=rng.choice((None, "zstd", "lz4")))
    elif draw < 0.56:
        holes.append(unit.take_offset())
    elif draw < 0.64 and holes:
        unit.put(*records, offset=holes.pop())
    elif draw < 0.7 and holes:
        bench.give(fill(holes.pop(0), epoch=unit.epoch))
    elif draw < 0.91:
        unit.close(min(holes, default=None))
        bench.disk.crash_in = rng.randrange(40)
        try:
            unit.write_index()
        except Crashed:
            bench.disk.crash_in = None
            bench.disk.power_cut(rng)
            unit.restart()
        bench.disk.crash_in = None
    elif draw < 0.94:
        unit.restart()
    elif draw < 0.98 and unit.names:
        name = rng.choice(unit.names)
        bench.disk.flip(name, rng.randrange(bench.disk.size(name)), rng.randrange(8))
    elif draw < 0.99:
        bench.give(bench.trim_message(unit.closed // 3, unit.closed), LEADER)
    elif unit.closed > 3:
        start = rng.randrange(unit.closed - 3)
        bench.unit.store.put_lost([Range(start, start + rng.randint(1, 3))])
        unit.close(unit.closed)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.more) for n in range(1, 13))]
)
def test_reads_agree_with_a_model_across_faults(seed):
    rng, holes = random.Random(seed), []
    unit = IndexedUnit(
        chains=1 + seed % 3,
        cache_bytes_max=rng.choice((0, 4000)),
        index_cache_bytes_max=rng.choice((0, 1 << 20)),
        index_buffer_bytes_max=rng.choice((200, 1 << 20)),
        index_flush_offsets=rng.choice((1, 10)),
    )
    for _ in range(400 if seed else 100):
        change_randomly(unit, rng, holes)
        state = unit.bench.unit.store.unit_state
        if state.trim_mark == unit.end:
            continue
        start = rng.choice((state.trim_mark, rng.randrange(state.trim_mark, unit.end)))
        end = rng.choice((unit.end, rng.randint(start + 1, unit.end)))
        wanted = rng.randint(1, 3), rng.choice((None, b"%d" % rng.randrange(30)))
        model = unit.expected(*wanted) | dict.fromkeys(holes, EMPTY)
        model |= {at: State.LOST for at in range(0, end, unit.step) if state.is_lost(at)}
        model = {at: each for at, each in model.items() if start <= at < end}
        last = max((at for at in model if model[at] is DATA), default=0)
        assert unit.last(*wanted, start, end) == {at: model[at] for at in model if at >= last}
        assert unit.scan(*wanted, start, end) == model
    unit.write_index()
    assert backlog(unit) == 0
    assert unit.names == [file.name for file in unit.index.files] != []


def records_in_first_file(unit):
    reply = unit.bench.give(GetTotals(request(), 0, 20, 0))[-1].message
    return reply.totals and {each[0]: each[2] for each in decode_totals(reply.totals)}


@pytest.mark.parametrize("problem", ["version 1", "damaged"])
def test_file_without_valid_totals_serves_lookups_and_is_rebuilt(problem):
    unit = unit_with_files()
    disk, file = unit.bench.disk, unit.index.files[0]
    position, length = file.totals_extent
    old_footer = replace(file, totals=None).footer()
    end = old_footer if problem == "version 1" else bytes(length) + file.footer()
    data = disk.read(file.name, 0, position) + end
    disk.remove(file.name)
    disk.allocate(file.name, 0)
    disk.write(file.name, 0, data)
    disk.sync(file.name)
    disk.sync_folder()
    unit.restart()
    assert (unit.scan(2), backlog(unit)) == ({5: DATA, 25: DATA}, 0)
    assert records_in_first_file(unit) is None
    unit.write_index()
    assert records_in_first_file(unit) == {1: 19, 2: 1}
