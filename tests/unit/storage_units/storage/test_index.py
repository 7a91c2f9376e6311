"""Tests of the in-memory index and of index files."""

from __future__ import annotations

from array import array
from types import ModuleType

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from corfu.journal.format import RECORD_HEADER_BYTES, Location, record_bytes
from corfu.messages import MEASURE_OFFSETS
from corfu.storage_units.storage.index import (
    FILE_BYTES_MAX,
    INDEX_BLOCK_OFFSETS,
    SERIAL_AT,
    SERIAL_MAX,
    STATE_MASK,
    EntryName,
    OffsetIndex,
    cell_location,
    length_bound,
    length_code,
    min_entry_bytes,
    pack_cell,
)
from corfu.storage_units.storage.index_file import (
    FileIndex,
    JunkRun,
    decode_index,
    index_name,
    index_serial,
)
from corfu.types import Digest, EntryId, Incarnation, Offset, State, UnitId
from tests.size import some
from tests.unit.storage_units.unit_bench import encode_index

UNIT = UnitId(7)
WRITER = Incarnation(b"incarnation-0001")


@given(
    state=st.sampled_from([State.DATA, State.JUNK, State.DAMAGED]),
    serial=st.integers(1, SERIAL_MAX),
    position=st.integers(64, FILE_BYTES_MAX // 8 - 1),
    units=st.integers(RECORD_HEADER_BYTES // 8, (1 << 20) // 8 + 16),
)
def test_cell_keeps_state_location_and_a_close_length_bound(
    state: State, serial: int, position: int, units: int
) -> None:
    cell = pack_cell(state, Location(serial, position * 8, units * 8))
    location = cell_location(cell)
    assert cell < 2**64
    assert cell & STATE_MASK == state
    assert (location.serial, location.position) == (serial, position * 8)
    assert units * 8 <= location.length <= units * 10
    assert length_bound(length_code(units * 8)) == location.length


def cell(serial: int, position: int = 512) -> int:
    return pack_cell(State.DATA, Location(serial, position, 64))


def test_index_counts_live_cells_of_each_journal_file(implementation: ModuleType) -> None:
    index = implementation.OffsetIndex()
    for offset in range(10):
        index.set(offset, cell(1))
    index.set(3, cell(2))
    assert (index.live_in(1), index.live_in(2), index.end) == (9, 1, 10)
    index.set(4, 0)
    assert index.live_in(1) == 8


def test_index_drop_below_forgets_whole_and_partial_blocks_in_steps(
    implementation: ModuleType,
) -> None:
    index, block = implementation.OffsetIndex(), INDEX_BLOCK_OFFSETS
    index.expect_step(16)
    end = 4 * block + 1000
    for offset in range(0, end, 16):
        index.set(offset, cell(1 + offset // block))
    mark = Offset(4 * block + 501)
    assert not index.drop_below(mark, 2)
    assert (index.get(0), index.live_in(1), index.live_in(2)) == (0, 0, 0)
    assert index.get(2 * block)
    assert index.drop_below(mark, 2)
    assert index.live_in(3) == index.live_in(4) == 0
    assert index.take_emptied() == [1, 2, 3, 4]
    assert index.take_emptied() == []
    assert not index.get(4 * block + 496)
    assert index.get(4 * block + 512)
    assert index.end == end - 7
    assert index.numbers() == [4]


def cells_of(index: OffsetIndex) -> int:
    blocks = [index.block(number) for number in index.numbers()]
    return sum(len(block[1]) for block in blocks if block is not None)


@pytest.mark.parametrize("chains", [1, 2, 3, 7, 100])
def test_index_has_cells_only_for_its_chain(implementation: ModuleType, chains: int) -> None:
    index = implementation.OffsetIndex()
    index.expect_step(chains)
    held = range(chains - 1, 10 * INDEX_BLOCK_OFFSETS, chains)
    for offset in held:
        index.set(offset, cell(1, 512 + 8 * (offset % 1000)))
    assert len(held) <= cells_of(index) <= len(held) + 10
    assert [offset for offset, _ in index.items(Offset(0))] == list(held)
    assert list(index.without_cell(held)) == []
    assert not any(index.get(offset) for offset in range(20000) if offset % chains != chains - 1)


def test_index_widens_a_block_for_an_unexpected_offset(implementation: ModuleType) -> None:
    index = implementation.OffsetIndex()
    index.expect_step(4)
    for offset in (3, 7, 8, 11):
        index.set(offset, cell(1, 8 * offset))
    assert dict(index.items(Offset(0))) == {o: cell(1, 8 * o) for o in (3, 7, 8, 11)}
    assert list(index.without_cell(range(0, 12, 2))) == [0, 2, 4, 6, 10]
    assert index.set(5, 0) == 0


def test_index_lists_the_entries_of_one_block_and_file(implementation: ModuleType) -> None:
    index, start = implementation.OffsetIndex(), INDEX_BLOCK_OFFSETS
    junk = cell(1) & ~STATE_MASK | State.JUNK
    cells = {start - 1: cell(1), start: cell(1, 1024), start + 2: cell(2), start + 3: junk}
    cells |= {2 * start - 1: cell(1, 2048), 2 * start: cell(1)}
    for offset, each in cells.items():
        index.set(offset, each)
    offsets = array("Q", [start, 2 * start - 1])
    assert index.entries_in(1, 1) == (offsets, array("Q", map(cells.get, offsets)))
    assert index.entries_in(1, 3) == index.entries_in(7, 1) == (array("Q"), array("Q"))


def test_index_items_begin_at_the_given_offset(implementation: ModuleType) -> None:
    index = implementation.OffsetIndex()
    for offset in (5, 3 * INDEX_BLOCK_OFFSETS + 1, 3 * INDEX_BLOCK_OFFSETS + 9, 1):
        index.set(offset, cell(1))
    start = 3 * INDEX_BLOCK_OFFSETS + 2
    assert [offset for offset, _ in index.items(Offset(start))] == [start + 7]
    assert index.numbers() == [0, 3]


@pytest.mark.parametrize("spacing", [1, 2, 5])
def test_index_load_of_even_offsets_over_many_blocks_equals_single_sets(
    implementation: ModuleType, spacing: int
) -> None:
    """This includes blocks that already have cells, with the same spacing or another."""
    one, other = implementation.OffsetIndex(), implementation.OffsetIndex()
    offsets = array("Q", range(INDEX_BLOCK_OFFSETS - 7, 4 * INDEX_BLOCK_OFFSETS, spacing))
    cells = array("Q", [cell(3, 512 + 8 * at) for at in range(len(offsets))])
    for index in (one, other):
        index.set(offsets[0] + 10 * spacing, cell(2))
        index.set(INDEX_BLOCK_OFFSETS * 2 + 1, cell(2))
        index.set(INDEX_BLOCK_OFFSETS * 3, 0)
    one.load(3, offsets, cells)
    for offset, value in zip(offsets, cells, strict=True):
        other.set(offset, value)
    assert [one.live_in(2), one.live_in(3)] == [other.live_in(2), other.live_in(3)]
    assert list(one.items(Offset(0))) == list(other.items(Offset(0)))
    assert one.end == other.end


def test_index_load_takes_the_spacing_of_the_offsets_for_its_blocks(
    implementation: ModuleType,
) -> None:
    index = implementation.OffsetIndex()
    even = range(0, 2 * INDEX_BLOCK_OFFSETS, 4)
    with_hole = array("Q", [offset for offset in even if offset not in (40, 44)])
    index.load(3, with_hole, array("Q", [cell(3)] * len(with_hole)))
    assert cells_of(index) == len(even)


def test_index_load_equals_single_sets(implementation: ModuleType) -> None:
    one, other = implementation.OffsetIndex(), implementation.OffsetIndex()
    offsets = array("Q", [5, 2000, 7])
    cells = array("Q", [cell(3), cell(3, 1024), cell(3, 2048)])
    for index in (one, other):
        index.set(7, cell(2))
    one.load(3, offsets, cells)
    for offset, value in zip(offsets, cells, strict=True):
        other.set(offset, value)
    assert [one.live_in(2), one.live_in(3)] == [other.live_in(2), other.live_in(3)]
    assert [one.get(offset) for offset in offsets] == [other.get(offset) for offset in offsets]
    assert one.end == other.end == 2001


_CHANGES = st.lists(
    st.tuples(
        st.sampled_from(["set", "clear", "load", "drop", "step"]),
        st.integers(0, 4 * INDEX_BLOCK_OFFSETS),
        st.integers(1, 5),
    ),
    max_size=60,
)


@pytest.mark.sized
@settings(max_examples=some(150))
@given(changes=_CHANGES)
def test_index_matches_a_dict_model(
    implementation: ModuleType, changes: list[tuple[str, int, int]]
) -> None:
    index, model, end = implementation.OffsetIndex(), dict[int, int](), 0
    for operation, offset, serial in changes:
        cell = pack_cell(State.DATA, Location(serial, 512 + 8 * offset, 64))
        match operation:
            case "set":
                assert index.set(offset, cell) == model.get(offset, 0)
                model[offset], end = cell, max(end, offset + 1)
            case "clear":
                assert index.set(offset, 0) == model.pop(offset, 0)
            case "load":
                index.load(serial, array("Q", [offset, offset + 3]), array("Q", [cell, cell]))
                model |= {offset: cell, offset + 3: cell}
                end = max(end, offset + 4)
            case "step":
                index.expect_step(serial)
            case _:
                while not index.drop_below(Offset(offset), 1):
                    pass
                model = {known: value for known, value in model.items() if known >= offset}
    offsets = range(4 * INDEX_BLOCK_OFFSETS + 8)
    assert {o: index.get(o) for o in offsets if index.get(o)} == model
    assert dict(index.items(Offset(0))) == model
    assert index.end == end
    for serial in range(1, 6):
        assert index.live_in(serial) == sum(cell >> SERIAL_AT == serial for cell in model.values())
    missing = list(index.without_cell(range(1, 3000, 3)))
    assert missing == [o for o in range(1, 3000, 3) if o not in model]


def sample() -> FileIndex:
    index = FileIndex(3, Offset(40))
    index.offsets = array("Q", [12, 50, 51])
    index.cells = array("Q", [cell(3), cell(3, 1024), cell(3, 4096)])
    index.names = {
        Offset(50): EntryName(EntryId(b"id" * 8), Digest(2**64 - 1), 100),
        Offset(51): EntryName(EntryId(b"di" * 8), Digest(5), 0),
    }
    index.runs = [JunkRun(60, 90, 3, cell(3, 8192))]
    return index


def test_index_file_round_trip() -> None:
    assert decode_index(encode_index(sample(), UNIT, WRITER), 3, UNIT, WRITER) == sample()


def test_index_file_of_another_owner_or_serial_is_not_used() -> None:
    data = encode_index(sample(), UNIT, WRITER)
    assert decode_index(data, 4, UNIT, WRITER) is None
    assert decode_index(data, 3, UnitId(8), WRITER) is None
    assert decode_index(data, 3, UNIT, Incarnation(bytes(16))) is None


def test_index_file_with_any_byte_changed_or_cut_off_is_not_used() -> None:
    data = encode_index(sample(), UNIT, WRITER)
    for at in range(len(data)):
        changed = bytearray(data)
        changed[at] ^= 1
        assert decode_index(bytes(changed), 3, UNIT, WRITER) is None
        assert decode_index(data[:at], 3, UNIT, WRITER) is None


def test_index_file_with_a_cell_of_another_journal_file_is_not_used() -> None:
    index = sample()
    index.cells[1] = cell(4)
    assert decode_index(encode_index(index, UNIT, WRITER), 3, UNIT, WRITER) is None


@pytest.mark.parametrize("name", ["index-", "index-12", "journal-0000000000000001", "x"])
def test_index_serial_of_other_names_is_none(name: str) -> None:
    assert index_serial(name) is None
    assert index_serial(index_name(0xAB)) == 0xAB


@pytest.mark.rule("retention-errs-late")
def test_measured_size_is_a_lower_bound_for_the_entries_of_one_chain():
    assert MEASURE_OFFSETS == INDEX_BLOCK_OFFSETS
    index = OffsetIndex()
    for size in (*range(24, 700), *range(700, 1 << 20, 997)):
        for offset, state in enumerate(
            (State.DATA, State.DATA, State.JUNK, State.DATA, State.DATA)
        ):
            index.set(offset, pack_cell(state, Location(1, 512, record_bytes(size))))
        least = min_entry_bytes(index, range(0, 4, 2))
        assert least <= size <= 1.25 * least + 16
