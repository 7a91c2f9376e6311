"""Tests of finished journal files: the cost of tracking them, and their index files."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from corfu.journal.execute import execute_all
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage import index_file, journal_files
from corfu.storage_units.storage.index import entry_digest
from corfu.storage_units.storage.index_file import FileIndex, decode_index, index_name
from corfu.types import Offset, State
from tests.unit.storage_units.unit_bench import LEADER, Bench, fill, layout, unit_value, write

SMALL = UnitSettings(journal_file_bytes=16384)


def serving(*chains: list[int]) -> Bench:
    return Bench.serving(1, layout(1, *(chains or ([1],))), SMALL)


def index_of(bench: Bench, serial: int) -> FileIndex:
    data = bench.disk.read(index_name(serial), 0, 1 << 20)
    own = unit_value(bench.id)
    index = decode_index(data, serial, own.id, own.incarnation)
    assert index is not None
    return index


def test_maintenance_visits_only_emptied_files() -> None:
    """It runs several times a second, so visiting thousands of files would be costly."""

    class CountingCounter(Counter[int]):
        lookups = 0

        def __getitem__(self, serial: int) -> int:
            self.lookups += 1
            return super().__getitem__(serial)

    bench = serving()
    for offset in range(200):
        bench.give(write(offset, offset, entry=bytes(1000)))
    bench.maintain()
    index = bench.unit.store.index
    assert len(bench.unit.journal.live) > 12
    live = index.live = CountingCounter(index.live)
    bench.maintain()
    assert live.lookups == 0
    bench.give(bench.trim_message(100, 100), LEADER)
    bench.maintain()
    assert len(bench.unit.journal.live) < 15


def test_file_emptied_while_it_is_written_is_released_once_it_is_finished() -> None:
    bench = serving()
    serial, offset = bench.unit.journal.serial, 0
    while bench.unit.journal.serial == serial:
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
        bench.give(bench.trim_message(offset, offset), LEADER)
        offset += 1
        bench.unit.maintain(bench.now)
    bench.give(bench.trim_message(offset - 1, offset - 1), LEADER)
    bench.maintain()
    assert serial not in bench.unit.journal.live


def test_index_file_is_sorted_and_has_names_only_for_unclosed_entries() -> None:
    bench = serving()
    order = [3, 1, 2, 0, *range(4, 40)]
    for offset in order:
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    bench.give(bench.probe_message(closed_until=4), LEADER)
    bench.maintain()
    index = index_of(bench, min(bench.unit.store.files.indexed))
    assert list(index.offsets) == sorted(index.offsets)
    assert set(range(8)) <= set(index.offsets)
    assert set(index.names) == {offset for offset in index.offsets if offset >= 4}
    for offset, name in index.names.items():
        assert name == bench.unit.store.entry_name(offset)


@pytest.mark.more
def test_index_file_of_whole_blocks_has_the_cells_of_each_offset() -> None:
    """With one-byte entries, a single journal file covers a whole index block."""
    bench = Bench.fresh(1, UnitSettings(journal_file_bytes=1 << 20))
    bench.epoch(layout(1, [1], [2]))
    window = 30_000
    bench.give(bench.probe_message(), LEADER)
    bench.unit.store.unit_state.window_end = Offset(window)
    for offset in range(0, window, 2):
        bench.effects(write(offset, offset + 1, entry=b"x"))
        if offset % 512 == 0:
            bench.commit()
    bench.commit()
    bench.give(bench.probe_message(closed_until=window), LEADER)
    bench.maintain()
    (serial,) = bench.unit.store.files.indexed
    index = index_of(bench, serial)
    own = bench.unit.store.index
    assert len(index.offsets) > 8192
    assert list(index.offsets) == list(range(0, 2 * len(index.offsets), 2))
    assert [own.get(offset) for offset in index.offsets] == list(index.cells)
    assert not index.names


def test_index_file_with_junk_and_entries_is_restored_at_restart() -> None:
    bench = serving()
    for offset in (*range(6), *range(20, 40)):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    bench.give(fill(6, 20))
    for offset in range(40, 60):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    bench.maintain()
    before = dict(bench.unit.store.index.items(Offset(0)))
    bench.start()
    after = bench.unit.store
    assert len(after.files.indexed) > 2
    kept = {offset: cell for offset, cell in before.items() if after.index.get(offset) == cell}
    assert len(kept) > 40
    assert {after.state(Offset(offset)) for offset in range(6, 20)} == {State.JUNK}
    assert all(after.entry_name(offset) for offset in before)


@pytest.mark.parametrize("restart", [False, True])
def test_unit_has_cells_only_for_the_offsets_of_its_chain(restart: bool) -> None:
    bench = serving([1], [2], [3], [4])
    for offset in range(0, 400, 4):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    bench.maintain()
    if restart:
        bench.start()
    block = bench.unit.store.index.block(0)
    assert block is not None
    assert block[0] == range(0, 8192, 4)


# Index files are built in steps.


@pytest.fixture
def short_steps(monkeypatch):
    monkeypatch.setattr(journal_files, "_STEP_NAMES", 3)
    monkeypatch.setattr(journal_files, "_STEP_RUNS", 1)
    monkeypatch.setattr(index_file, "_PIECE_BYTES", 100)


def with_finished_file():
    """Return a unit and its one finished file, which has entries, and junk at offsets 6 and 9."""
    bench = serving()
    serial, offset = bench.unit.journal.serial, 0
    while bench.unit.journal.serial == serial:
        message = write(offset, offset + 1, entry=bytes([offset]) * 300)
        bench.give(fill(offset) if offset in (6, 9) else message)
        offset += 1
    bench.give(bench.probe_message(closed_until=2), LEADER)
    bench.run(bench.unit.maintain(0.0))
    return bench, serial


def write_due_index_files(bench):
    files = bench.unit.store.files
    while (work := files.next_index()) is not None:
        execute_all(bench.disk, work[1])
        files.index_done(work[0], None)


@pytest.mark.usefixtures("parts")
def test_index_file_does_not_depend_on_the_size_of_the_steps(request):
    whole, serial = with_finished_file()
    write_due_index_files(whole)
    request.getfixturevalue("short_steps")
    in_steps, _ = with_finished_file()
    write_due_index_files(in_steps)
    first, second = (each.disk.read(index_name(serial), 0, 1 << 20) for each in (whole, in_steps))
    assert first == second
    assert [run.start for run in index_of(in_steps, serial).runs] == [6, 9]


@pytest.mark.usefixtures("short_steps")
def test_step_of_an_index_file_handles_one_block_or_few_names_or_one_piece(monkeypatch):
    bench, serial = with_finished_file()
    store, calls, steps = bench.unit.store, [], []

    def count_calls(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.append(name) or method(*args))

    count_calls(store.memory, "name")
    count_calls(store.index, "entries_in")
    count_calls(store.files, "_is_live")
    while store.files.index_step():
        steps.append(tuple(calls))
        calls.clear()
    assert set(steps) <= {(), ("entries_in",), ("_is_live",), *(("name",) * n for n in (1, 2, 3))}
    _, operations = store.files.next_index()
    assert not calls
    assert max(len(getattr(each, "data", b"")) for each in operations) < 100 + 3 * 40
    execute_all(bench.disk, operations)
    assert len(index_of(bench, serial).names) == sum(each.count("name") for each in steps) > 15


def trim(bench):
    bench.effects(bench.trim_message(12, 12), LEADER)


def trim_all(bench):
    end = bench.unit.store.index.end
    bench.effects(bench.trim_message(end, end), LEADER)


def close(bench):
    bench.effects(bench.probe_message(closed_until=14), LEADER)


def damage(bench):
    store = bench.unit.store
    store.mark_damaged(Offset(12), store.index.get(12), None)


def repair(bench):
    name, entry = bench.unit.store.entry_name(Offset(12)), bytes([12]) * 300
    damage(bench)
    bench.unit.store.put_data(Offset(12), 1, name.entry_id, entry_digest(entry), entry)


def unconfirm(bench):
    bench.unit.store.unconfirm(Offset(12), bench.unit.store.entry_name(Offset(12)))


@pytest.mark.usefixtures("parts", "short_steps")
@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("change", [trim, trim_all, close, damage, repair, unconfirm])
def test_change_between_two_steps_and_a_power_cut_lose_nothing(change, is_committed):
    for steps in range(1, 12):
        bench, _ = with_finished_file()
        store = bench.unit.store
        before = {at: (bench.state(at), store.entry_name(at)) for at in range(store.index.end)}
        for _ in range(steps):
            assert store.files.index_step()
        change(bench)
        bench.unit.maintain(0.0)
        if is_committed:
            bench.commit()
        write_due_index_files(bench)
        bench.disk.power_cut(random.Random(steps))
        bench.start()
        store = bench.unit.store
        for at in range(store.unit_state.trim_mark, len(before)):
            state, name = before[at]
            if (change, at, bench.state(at)) == (damage, 12, State.DAMAGED):
                assert store.damaged_name(at) == name
            else:
                assert bench.state(at) is state, (steps, at)
                assert at < store.unit_state.closed_until or store.entry_name(at) == name


@pytest.mark.usefixtures("short_steps")
def test_file_that_is_released_between_two_steps_gets_no_index_file():
    bench, serial = with_finished_file()
    assert bench.unit.store.files.index_step()
    trim_all(bench)
    bench.maintain()
    assert not bench.unit.store.files.has_index_work
    assert not [name for name in bench.disk.names() if name.startswith(index_name(serial))]
