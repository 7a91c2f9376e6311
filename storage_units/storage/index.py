"""In-memory index from offsets to journal records: 8 bytes each, in blocks of 8,192 offsets.

Each offset has a 64-bit *cell*, which packs the state, the record's rounded-up length, its position
in the journal file, and that file's serial number. A cell of 0 means that no record is known. A
unit in one of n chains stores every n-th offset, and its blocks have cells only for those.
Blocks of closed offsets may be *paged out*; see `index_pages.py`.

This module also defines an entry's *name*: its id, digest and length.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from itertools import compress
from math import gcd
from operator import sub
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.journal.format import RECORD_HEADER_BYTES, Location
from corfu.types import JUNK_ID, Digest, EntryId, Offset, State

_STATE_BITS = 3
_LENGTH_BITS = 6
_POSITION_BITS = 24
_LENGTH_AT = _STATE_BITS
_POSITION_AT = _LENGTH_AT + _LENGTH_BITS
SERIAL_AT = _POSITION_AT + _POSITION_BITS
SERIAL_MAX = 2 ** (64 - SERIAL_AT) - 1
STATE_MASK = 2**_STATE_BITS - 1
_LENGTH_MASK = 2**_LENGTH_BITS - 1
_POSITION_MASK = 2**_POSITION_BITS - 1

TENTATIVE = 6
"""Cell state of an entry that is not known to be durable upstream (see `tentative.py`).

Only the table of tentative entries sees it; all other code treats the offset as having no cell.
"""

_ALIGNMENT = 8
"""Record positions and lengths are multiples of this many bytes."""

_CODE_MIN = 8
"""Raw length code of the shortest record (only a header). Stored codes are relative to it."""

FILE_BYTES_MAX = _ALIGNMENT << _POSITION_BITS
"""Maximum size of a unit's journal file. 2^31 serials of 32 MiB files outlast any disk."""

INDEX_BLOCK_OFFSETS = 8192
"""Large enough that a block's overhead of about 300 bytes is small, even with many chains."""

assert RECORD_HEADER_BYTES // _ALIGNMENT == _CODE_MIN


def length_code(length: int) -> int:
    """Return a 6-bit code for a record length, which rounds it up by at most 25 %."""
    units = length // _ALIGNMENT
    exponent = units.bit_length() - 1
    step = exponent - 2
    return 4 * (exponent - 1) + -(-(units - (1 << exponent)) >> step) - _CODE_MIN


def length_bound(code: int) -> int:
    """Return the greatest length that has this code."""
    code += _CODE_MIN
    exponent = code // 4 + 1
    return ((1 << exponent) + (code % 4 << exponent - 2)) * _ALIGNMENT


def pack_cell(state: int, location: Location) -> int:
    """Return the cell for a record at `location`. `state` is a `State` or `TENTATIVE`."""
    assert 0 < location.serial <= SERIAL_MAX
    assert location.position < FILE_BYTES_MAX
    return (
        state
        | length_code(location.length) << _LENGTH_AT
        | location.position // _ALIGNMENT << _POSITION_AT
        | location.serial << SERIAL_AT
    )


def cell_location(cell: int) -> Location:
    """Return the journal location in a cell. Its length is an upper bound."""
    return Location(
        cell >> SERIAL_AT,
        (cell >> _POSITION_AT & _POSITION_MASK) * _ALIGNMENT,
        length_bound(cell >> _LENGTH_AT & _LENGTH_MASK),
    )


def cell_length(cell: int) -> int:
    """Return an upper bound on the length of a cell's record."""
    return length_bound(cell >> _LENGTH_AT & _LENGTH_MASK)


def cell_limit(cell: int, length: int) -> int:
    """Return an exclusive upper bound on cells whose records start within `length` bytes.

    The bytes count from `cell`'s record, and end with its journal file. Within one file, cells
    increase with the position.
    """
    reach = cell + (length // _ALIGNMENT << _POSITION_AT)
    return min(reach, (cell >> SERIAL_AT) + 1 << SERIAL_AT)


_Block = tuple[int, int, "array[int]"]
"""(first, step, cells): cell i belongs to the block-relative offset `first + i * step`."""


_REMEMBERED_OFFSETS_MIN = 64
"""`stored_until` remembers a new range of stored offsets only if it has this many."""


class PagedOutError(Exception):
    """An operation needs blocks that are paged out. `args` has one offset of each.

    The caller reads the pages, and repeats the operation.
    """


class _PagedOut(NamedTuple):
    """The summary of a block whose cells are not in memory."""

    first: int
    step: int
    is_complete: bool
    """Whether every cell holds an entry or junk."""
    live: tuple[tuple[int, int], ...]
    """The number of cells that point into each journal file."""


def _count_by_serial(cells: array[int]) -> tuple[tuple[int, int], ...]:
    return tuple(Counter(cell >> SERIAL_AT for cell in cells if cell).items())


class OffsetIndex:
    """Maps offsets to cells, and counts the cells that point into each journal file.

    Rule `paged-out-is-unknown`: a method that needs a paged-out cell raises `PagedOutError`.
    """

    def __init__(self, block_offsets: int = 8192) -> None:
        assert block_offsets.bit_count() == 1
        self._span = block_offsets
        self._bits = block_offsets.bit_length() - 1
        self._mask = block_offsets - 1
        self._paged_out: dict[int, _PagedOut] = {}
        self._blocks: dict[int, _Block] = {}
        self._numbers: list[int] = []
        self._step = 1
        self._stored = range(0)
        """Offsets that are known to hold an entry or junk."""
        self.live: Counter[int] = Counter()
        self.emptied: set[int] = set()
        """Serials of the files whose count in `live` fell to 0 since the last `take_emptied`."""
        self.end = Offset(0)
        """One more than the highest offset that ever had a cell."""

    def expect_step(self, step: int) -> None:
        """Give new blocks a cell for every `step`-th offset, aligned with the first one set.

        This is only a hint: setting any other offset widens the block to one cell per offset.
        """
        self._step = max(1, min(step, self._span))

    def get(self, offset: int) -> int:
        """Return the cell of `offset`, or 0 if there is none."""
        block = self._blocks.get(offset >> self._bits)
        if block is None:
            if offset >> self._bits in self._paged_out:
                raise PagedOutError(offset)
            return 0
        first, step, cells = block
        if step == 1:
            return cells[offset & self._mask]
        # An offset before `first` is less than a step before it, so it leaves a remainder.
        at, rest = divmod((offset & self._mask) - first, step)
        return 0 if rest else cells[at]

    def set(self, offset: int, cell: int) -> int:
        """Set the cell of `offset` (0 removes it), and return the previous cell."""
        if offset in self._stored:
            self._stored = range(0)
        number, within = offset >> self._bits, offset & self._mask
        block = self._blocks.get(number)
        if block is None:
            self._require(offset)
            if not cell:
                return 0
            block = self._add_block(number, within, self._step)
        first, step, cells = block
        at, rest = divmod(within - first, step)
        if rest:
            if not cell:
                return 0
            cells, at = self._widen(number), within
        before = cells[at]
        cells[at] = cell
        if cell:
            self.live[cell >> SERIAL_AT] += 1
            if offset >= self.end:
                self.end = Offset(offset + 1)
        if before:
            self._decrement_live(before >> SERIAL_AT, 1)
        return before

    def stored_until(self, start: int, end: int, step: int) -> Offset:
        """Return the first offset of a range that has neither an entry nor junk, or `end`.

        The result is remembered, because every idle follower passes the same offsets. The search
        may also stop at a paged-out block.
        """
        known, held = self._stored, (State.DATA, State.JUNK)
        is_known = step == known.step and start in known
        at = known.stop if is_known else start
        while at < end:
            if at >> self._bits in self._paged_out:
                if not self._is_complete(at, step):
                    break
                at += -(-(self._span - (at & self._mask)) // step) * step
            elif self.get(at) & STATE_MASK in held:
                at += step
            else:
                break
        if is_known or at - start >= _REMEMBERED_OFFSETS_MIN * step:
            self._stored = range(known.start if is_known else start, at, step)
        return Offset(min(at, end))

    def is_paged_out(self, offset: int) -> bool:
        """Return True if the block of an offset is paged out."""
        return offset >> self._bits in self._paged_out

    def page_out(self, number: int) -> None:
        """Free the cells of a resident block. They still count as live."""
        first, step, cells = self._blocks.pop(number)
        is_complete = {cell & STATE_MASK for cell in cells} <= {State.DATA, State.JUNK}
        self._paged_out[number] = _PagedOut(first, step, is_complete, _count_by_serial(cells))

    def page_in(self, number: int, cells: array[int]) -> None:
        """Restore the cells that a block had when it was paged out."""
        summary = self._paged_out.pop(number)
        self._blocks[number] = summary.first, summary.step, cells

    def resident_bytes(self) -> int:
        """Return the size of the cells in memory."""
        return 8 * sum(len(cells) for _, _, cells in self._blocks.values())

    def resident_numbers(self) -> list[int]:
        """Return the numbers of the blocks in memory, ascending."""
        return sorted(self._blocks)

    def _require(self, offset: int) -> None:
        if self.is_paged_out(offset):
            raise PagedOutError(offset)

    def _is_complete(self, at: int, step: int) -> bool:
        """Return True if a paged-out block has a value at every `step`-th offset from `at`."""
        block = self._paged_out.get(at >> self._bits)
        if block is None or not block.is_complete:
            return False
        return (at & self._mask) % block.step == block.first and not step % block.step

    def live_in(self, serial: int) -> int:
        """Return the number of cells that point into a journal file."""
        return self.live[serial]

    def take_emptied(self) -> list[int]:
        """Return the serials of the files that lost their last cell since the last call."""
        emptied = sorted(self.emptied)
        self.emptied.clear()
        return emptied

    def load(self, serial: int, offsets: array[int], cells: array[int]) -> None:
        """Set many non-zero cells of one journal file. Evenly spaced offsets load fastest."""
        self._stored = range(0)
        start, count = 0, len(offsets)
        while start < count:
            self._require(offsets[start])
            number = offsets[start] >> self._bits
            end = bisect_left(offsets, (number + 1) << self._bits, start)
            # Bisection is correct only for ascending offsets; others are set one by one.
            end = max(end, start + 1)
            part = offsets[start:end]
            if not self._load_evenly(serial, part, cells[start:end]):
                if number not in self._blocks:
                    step = gcd(*map(sub, part[1:], part)) or self._step
                    self._add_block(number, part[0] & self._mask, step)
                for offset, cell in zip(part, cells[start:end], strict=True):
                    self.set(offset, cell)
            start = end

    def _load_evenly(self, serial: int, offsets: array[int], cells: array[int]) -> bool:
        """Set the cells of evenly spaced, unset offsets in one block, or return False."""
        count = len(offsets)
        low, high = offsets[0], offsets[-1]
        spacing = (high - low) // (count - 1) if count > 1 else self._step
        number = low >> self._bits
        if spacing < 1 or high >> self._bits != number:
            return False
        if offsets != array("Q", range(low, high + 1, spacing)):
            return False
        known = self._blocks.get(number)
        step = min(spacing, self._span) if known is None else known[1]
        first, step, block = known or self._add_block(number, low & self._mask, step)
        at, rest = divmod((low & self._mask) - first, step)
        if rest or spacing % step:
            return False
        where = slice(at, at + (count - 1) * (spacing // step) + 1, spacing // step)
        if any(block[where]):
            return False
        block[where] = cells
        self.live[serial] += count
        self.end = max(self.end, Offset(high + 1))
        return True

    def numbers(self) -> list[int]:
        """Return the numbers of all blocks in ascending order, for use with `block`."""
        return self._numbers.copy()

    def block(self, number: int) -> tuple[range, array[int]] | None:
        """Return a block's offsets and their cells, or None if the block does not exist."""
        block = self._blocks.get(number)
        if block is None:
            self._require(number << self._bits)
            return None
        first, step, cells = block
        start = number << self._bits
        return range(start + first, start + self._span, step), cells

    def entries_in(self, number: int, serial: int) -> tuple[array[int], array[int]]:
        """Return the offsets and cells of a block's entries that are in one journal file."""
        offsets, cells = self.block(number) or (range(0), array("Q"))
        lowest, highest = serial << SERIAL_AT, (serial + 1 << SERIAL_AT) - 1
        is_entry = [lowest <= cell <= highest and cell & STATE_MASK != State.JUNK for cell in cells]
        return array("Q", compress(offsets, is_entry)), array("Q", compress(cells, is_entry))

    def items(self, start: Offset) -> Iterator[tuple[Offset, int]]:
        """Yield (offset, cell) for each offset from `start` on that has a cell, in order."""
        for number in self._numbers[bisect_left(self._numbers, start >> self._bits) :]:
            offsets, cells = self.block(number) or (range(0), array("Q"))
            for offset, cell in zip(offsets, cells, strict=True):
                if cell and offset >= start:
                    yield Offset(offset), cell

    def without_cell(self, offsets: range) -> Iterator[Offset]:
        """Yield those of `offsets` that have no cell. This is fast if all have one."""
        at = offsets.start
        while at < offsets.stop:
            number = at >> self._bits
            end = min(offsets.stop, (number + 1) << self._bits)
            part = range(at, end, offsets.step)
            block = self._blocks.get(number)
            if block is not None:
                yield from self._without_cell_in(block, part)
            elif not self._is_complete(at, offsets.step):
                self._require(at)
                yield from map(Offset, part)
            at = part[-1] + offsets.step

    def _without_cell_in(self, block: _Block, part: range) -> Iterator[Offset]:
        first, step, cells = block
        at, rest = divmod((part[0] & self._mask) - first, step)
        if rest or part.step % step:
            yield from (Offset(offset) for offset in part if not self.get(offset))
            return
        stride = part.step // step
        held = cells[at : at + (len(part) - 1) * stride + 1 : stride]
        if 0 in held:
            yield from (Offset(o) for o, c in zip(part, held, strict=True) if not c)

    def drop_below(self, mark: Offset, blocks_max: int) -> bool:
        """Drop up to `blocks_max` blocks of cells below `mark`; return True if none remain."""
        self._require(mark)
        self._stored = range(0)
        number, rest = mark >> self._bits, mark & self._mask
        below = bisect_left(self._numbers, number)
        dropped = self._numbers[:blocks_max] if below > blocks_max else self._numbers[:below]
        for known in dropped:
            if known in self._paged_out:
                for serial, count in self._paged_out.pop(known).live:
                    self._decrement_live(serial, count)
            else:
                self._release_cells(self._blocks.pop(known)[2])
        del self._numbers[: len(dropped)]
        partial_block = self._blocks.get(number)
        if partial_block is not None:
            first, step, cells = partial_block
            count = max(0, -(-(rest - first) // step))
            self._release_cells(cells[:count])
            cells[:count] = array("Q", bytes(8 * count))
        return below <= blocks_max

    def _release_cells(self, cells: array[int]) -> None:
        for serial, count in _count_by_serial(cells):
            self._decrement_live(serial, count)

    def _decrement_live(self, serial: int, count: int) -> None:
        self.live[serial] -= count
        if not self.live[serial]:
            del self.live[serial]
            self.emptied.add(serial)

    def _add_block(self, number: int, within: int, step: int) -> _Block:
        """Add a block with a cell for every `step`-th offset, including the offset `within`."""
        first = within % step
        cells = array("Q", bytes(8 * -(-(self._span - first) // step)))
        block = self._blocks[number] = (first, step, cells)
        if not self._numbers or number > self._numbers[-1]:
            self._numbers.append(number)
        else:
            insort(self._numbers, number)
        return block

    def _widen(self, number: int) -> array[int]:
        """Widen a block to one cell per offset, and return its new cells."""
        first, step, cells = self._blocks[number]
        wide = array("Q", bytes(8 * self._span))
        wide[first::step] = cells
        self._blocks[number] = (0, 1, wide)
        return wide


def min_entry_bytes(index: OffsetIndex, offsets: range) -> int:
    """Return a lower bound on the total size of the entries at `offsets`.

    Only the block of the first offset is counted. A cell shows only that its record is longer than
    the next lower length code allows.
    """
    held, cells = index.block(offsets.start // INDEX_BLOCK_OFFSETS) or (range(0), array("Q"))
    low, high = bisect_left(held, offsets.start), bisect_left(held, offsets.stop)
    held, wanted = held[low:high], cells[low:high].tolist()
    if held != offsets:
        wanted = [cell for offset, cell in zip(held, wanted, strict=True) if offset in offsets]
    counts = Counter(map(((1 << _POSITION_AT) - 1).__and__, wanted))
    return sum(
        count * max(0, length_bound((cell >> _LENGTH_AT) - 1) + 1 - RECORD_HEADER_BYTES)
        for cell, count in counts.items()
        if cell & STATE_MASK == State.DATA
    )


# Entry identity.


class EntryName(NamedTuple):
    """The identity of an entry. Two entries are the same if their ids and digests are equal."""

    entry_id: EntryId
    digest: Digest
    length: int


class StoredEntry(NamedTuple):
    """An entry's bytes together with its name."""

    name: EntryName
    entry: bytes


JUNK_NAME = EntryName(JUNK_ID, Digest(0), 0)
"""The name of junk, also used as a placeholder for an unknown name."""


def entry_digest(entry: bytes) -> Digest:
    """Return the 64-bit digest of an entry's bytes."""
    return Digest(xxh3_64_intdigest(entry))


def held_digest(offset: Offset, entry_id: EntryId) -> int:
    """Return the value that a held offset contributes, by XOR, to its block's digest."""
    return xxh3_64_intdigest(offset.to_bytes(8, "big") + entry_id)
