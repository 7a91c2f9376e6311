"""Where each offset's record lies: 8 bytes an entry, in blocks of 8,192 offsets.

A unit that holds one of n chains holds every n-th offset: its blocks have cells for those alone.
A cell packs the state, a rounded-up length, the position in the journal file, and that file's
serial number; 0 means that no record is known.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from math import gcd
from operator import sub
from typing import NamedTuple

from msgspec import Struct, field
from xxhash import xxh3_64_intdigest

from corfu.journal.format import RECORD_HEADER_BYTES, Location
from corfu.types import JUNK_ID, Digest, EntryId, Incarnation, Offset, State, UnitId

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
"""In a cell, instead of a state: an entry that is not known to be durable above (see `tentative`).
To all but that module's book the offset is as if it had no cell."""

_ALIGNMENT = 8
"""Records lie at, and take, whole multiples of this."""

_CODE_MIN = 8
"""Code of the shortest record, a header alone: codes are counted from it."""

FILE_BYTES_MAX = _ALIGNMENT << _POSITION_BITS
"""Journal files of a unit are at most so long; 2^31 serials of 32 MiB files outlast any disk."""

INDEX_BLOCK_OFFSETS = 8192
"""What a block costs beside its cells, some 300 bytes, counts little even with many chains."""

_BLOCK_BITS = 13
_BLOCK_MASK = INDEX_BLOCK_OFFSETS - 1

assert INDEX_BLOCK_OFFSETS == 1 << _BLOCK_BITS
assert RECORD_HEADER_BYTES // _ALIGNMENT == _CODE_MIN


def length_code(length: int) -> int:
    """Return a code of 6 bits for a record's length; lengths are rounded up by at most 25 %."""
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
    """Return the cell of a record at `location`; `state` is a State, or `TENTATIVE`."""
    assert 0 < location.serial <= SERIAL_MAX
    assert location.position < FILE_BYTES_MAX
    return (
        state
        | length_code(location.length) << _LENGTH_AT
        | location.position // _ALIGNMENT << _POSITION_AT
        | location.serial << SERIAL_AT
    )


def cell_location(cell: int) -> Location:
    """Return the place in a cell; its length is an upper bound."""
    return Location(
        cell >> SERIAL_AT,
        (cell >> _POSITION_AT & _POSITION_MASK) * _ALIGNMENT,
        length_bound(cell >> _LENGTH_AT & _LENGTH_MASK),
    )


def cell_length(cell: int) -> int:
    """Return the upper bound of the record's length."""
    return length_bound(cell >> _LENGTH_AT & _LENGTH_MASK)


def cell_limit(cell: int, length: int) -> int:
    """Return a number above the cells of the records that begin within so many bytes behind.

    Of one journal file, cells rise with the positions in it.
    """
    reach = cell + (length // _ALIGNMENT << _POSITION_AT)
    return min(reach, (cell >> SERIAL_AT) + 1 << SERIAL_AT)


_Block = tuple[int, int, "array[int]"]
"""(first, step, cells): cell i is of the offset `first + i * step` of the block."""


class OffsetIndex:
    """Offset -> cell, and how many cells point into each journal file."""

    def __init__(self) -> None:
        self._blocks: dict[int, _Block] = {}
        self._numbers: list[int] = []
        self._step = 1
        self.live: Counter[int] = Counter()
        self.emptied: set[int] = set()
        """Serials of files whose count in `live` fell to 0 since this was last emptied."""
        self.end = Offset(0)
        """1 + the highest offset that ever had a cell."""

    def expect_step(self, step: int) -> None:
        """Make new blocks for every `step`-th offset, from the first one set in each.

        Only a hint: a block that gets any other offset becomes one of all its offsets.
        """
        self._step = max(1, min(step, INDEX_BLOCK_OFFSETS))

    def get(self, offset: int) -> int:
        """Return the cell of `offset`; 0 if there is none."""
        block = self._blocks.get(offset >> _BLOCK_BITS)
        if block is None:
            return 0
        first, step, cells = block
        if step == 1:
            return cells[offset & _BLOCK_MASK]
        # What lies before `first` lies less than a step before it, so it leaves a rest.
        at, rest = divmod((offset & _BLOCK_MASK) - first, step)
        return 0 if rest else cells[at]

    def set(self, offset: int, cell: int) -> int:
        """Replace the cell of `offset` (0: forget it); returns what was there."""
        number, within = offset >> _BLOCK_BITS, offset & _BLOCK_MASK
        block = self._blocks.get(number)
        if block is None:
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
        """Return the first offset of a range that has neither an entry nor junk, or `end`."""
        held = (State.DATA, State.JUNK)
        others = (at for at in range(start, end, step) if self.get(at) & STATE_MASK not in held)
        return Offset(next(others, end))

    def live_in(self, serial: int) -> int:
        """Return how many cells point into a journal file."""
        return self.live[serial]

    def take_emptied(self) -> list[int]:
        """Return the files into which the last cell has ceased to point since the last call."""
        emptied = sorted(self.emptied)
        self.emptied.clear()
        return emptied

    def load(self, serial: int, offsets: array[int], cells: array[int]) -> None:
        """Set many cells, none of them 0, all of one journal file; quick if they ascend evenly."""
        start, count = 0, len(offsets)
        while start < count:
            number = offsets[start] >> _BLOCK_BITS
            end = bisect_left(offsets, (number + 1) << _BLOCK_BITS, start)
            # Only ascending offsets are cut right; any others are taken one by one.
            end = max(end, start + 1)
            part = offsets[start:end]
            if not self._load_evenly(serial, part, cells[start:end]):
                if number not in self._blocks:
                    step = gcd(*map(sub, part[1:], part)) or self._step
                    self._add_block(number, part[0] & _BLOCK_MASK, step)
                for offset, cell in zip(part, cells[start:end], strict=True):
                    self.set(offset, cell)
            start = end

    def _load_evenly(self, serial: int, offsets: array[int], cells: array[int]) -> bool:
        """Set the cells of evenly spaced, new offsets of one block; False: nothing was done."""
        count = len(offsets)
        low, high = offsets[0], offsets[-1]
        spacing = (high - low) // (count - 1) if count > 1 else self._step
        number = low >> _BLOCK_BITS
        if spacing < 1 or high >> _BLOCK_BITS != number:
            return False
        if offsets != array("Q", range(low, high + 1, spacing)):
            return False
        known = self._blocks.get(number)
        step = min(spacing, INDEX_BLOCK_OFFSETS) if known is None else known[1]
        first, step, block = known or self._add_block(number, low & _BLOCK_MASK, step)
        at, rest = divmod((low & _BLOCK_MASK) - first, step)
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
        """Return the number of each block, ascending, for `block`."""
        return self._numbers.copy()

    def block(self, number: int) -> tuple[range, array[int]] | None:
        """Return the offsets of a block and their cells, None if there is none (any more)."""
        block = self._blocks.get(number)
        if block is None:
            return None
        first, step, cells = block
        start = number << _BLOCK_BITS
        return range(start + first, start + INDEX_BLOCK_OFFSETS, step), cells

    def items(self, start: Offset) -> Iterator[tuple[Offset, int]]:
        """Return (offset, cell) of each offset from `start` on that has a cell, ascending."""
        for number in self._numbers[bisect_left(self._numbers, start >> _BLOCK_BITS) :]:
            offsets, cells = self.block(number) or (range(0), array("Q"))
            for offset, cell in zip(offsets, cells, strict=True):
                if cell and offset >= start:
                    yield Offset(offset), cell

    def without_cell(self, offsets: range) -> Iterator[Offset]:
        """Return which of the offsets have no cell; quick where all of them have one."""
        at = offsets.start
        while at < offsets.stop:
            number = at >> _BLOCK_BITS
            end = min(offsets.stop, (number + 1) << _BLOCK_BITS)
            part = range(at, end, offsets.step)
            block = self._blocks.get(number)
            if block is None:
                yield from map(Offset, part)
            else:
                yield from self._without_cell_in(block, part)
            at = part[-1] + offsets.step

    def _without_cell_in(self, block: _Block, part: range) -> Iterator[Offset]:
        first, step, cells = block
        at, rest = divmod((part[0] & _BLOCK_MASK) - first, step)
        if rest or part.step % step:
            yield from (Offset(offset) for offset in part if not self.get(offset))
            return
        stride = part.step // step
        held = cells[at : at + (len(part) - 1) * stride + 1 : stride]
        if 0 in held:
            yield from (Offset(o) for o, c in zip(part, held, strict=True) if not c)

    def drop_below(self, mark: Offset, blocks_max: int) -> bool:
        """Forget cells below `mark`, of at most so many blocks; tells whether all are done."""
        number, rest = mark >> _BLOCK_BITS, mark & _BLOCK_MASK
        below = bisect_left(self._numbers, number)
        dropped = self._numbers[:blocks_max] if below > blocks_max else self._numbers[:below]
        for known in dropped:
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
        for serial, count in Counter(cell >> SERIAL_AT for cell in cells if cell).items():
            self._decrement_live(serial, count)

    def _decrement_live(self, serial: int, count: int) -> None:
        self.live[serial] -= count
        if not self.live[serial]:
            del self.live[serial]
            self.emptied.add(serial)

    def _add_block(self, number: int, within: int, step: int) -> _Block:
        """Add a block for every `step`-th offset of it, `within` being one of them."""
        first = within % step
        cells = array("Q", bytes(8 * -(-(INDEX_BLOCK_OFFSETS - first) // step)))
        block = self._blocks[number] = (first, step, cells)
        if not self._numbers or number > self._numbers[-1]:
            self._numbers.append(number)
        else:
            insort(self._numbers, number)
        return block

    def _widen(self, number: int) -> array[int]:
        """Give every offset of a block a cell; returns all of them."""
        first, step, cells = self._blocks[number]
        wide = array("Q", bytes(8 * INDEX_BLOCK_OFFSETS))
        wide[first::step] = cells
        self._blocks[number] = (0, 1, wide)
        return wide


def min_entry_bytes(index: OffsetIndex, offsets: range) -> int:
    """Return a lower bound of the bytes of the entries at `offsets`, within the block of the first.

    A cell tells only that its record is too long for the next lower code.
    """
    held, cells = index.block(offsets.start >> _BLOCK_BITS) or (range(0), array("Q"))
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


# What entries are known by.


class EntryName(NamedTuple):
    """What an entry is known by: same id and same digest means same entry."""

    entry_id: EntryId
    digest: Digest
    length: int


class StoredEntry(NamedTuple):
    """An entry and its name."""

    name: EntryName
    entry: bytes


JUNK_NAME = EntryName(JUNK_ID, Digest(0), 0)
"""The name of junk; also stands where there is none."""


def entry_digest(entry: bytes) -> Digest:
    """Return what tells an entry's bytes from any other's."""
    return Digest(xxh3_64_intdigest(entry))


def held_digest(offset: Offset, entry_id: EntryId) -> int:
    """Return what one held offset adds (by xor) to the digest of its block."""
    return xxh3_64_intdigest(offset.to_bytes(8, "big") + entry_id)


# An index file: what a finished journal file holds, so that a restart need not read that file.
#
# One whole file with one digest, columns after a header, all little-endian; offsets ascend, so that
# whole blocks of the index in memory are set at once. It is only a shortcut: if it is missing,
# damaged, or of another format or incarnation, the journal file is read instead.

_MAGIC = b"CORFUIDX"
_VERSION = 2
_HEADER = struct.Struct("<8sHxxIQ16sQQII")
_DIGEST = struct.Struct("<Q")
_PREFIX = "index-"
_NAME = struct.Struct("<QQQ16s")
_RUN_WORDS = 4

assert sys.byteorder == "little", "index files hold arrays as they lie in memory"


class JunkRun(Struct, frozen=True):
    """Every `step`-th offset of `[start, end)`, from `start`, is junk by one record at `cell`."""

    start: int
    end: int
    step: int
    cell: int


class FileIndex(Struct):
    """What one journal file holds.

    `offsets` ascend. `names` has those of the entries at and above `closed_until`, which others
    may ask for, and of every damaged offset (`JUNK_NAME` where it cannot be told).
    """

    serial: int
    closed_until: Offset
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    cells: array[int] = field(default_factory=lambda: array("Q"))
    names: dict[Offset, EntryName] = field(default_factory=dict)
    runs: list[JunkRun] = field(default_factory=list)


def index_name(serial: int) -> str:
    """Return the name of the index file of a journal file."""
    return f"{_PREFIX}{serial:016x}"


def index_serial(name: str) -> int | None:
    """Return the serial in an index file's name, None for any other name."""
    digits = name.removeprefix(_PREFIX)
    if digits == name or len(digits) != 16 or set(digits) - set("0123456789abcdef"):
        return None
    return int(digits, 16)


def encode_index(index: FileIndex, unit: UnitId, incarnation: Incarnation) -> bytes:
    """Return the bytes of an index file."""
    header = _HEADER.pack(
        _MAGIC,
        _VERSION,
        len(index.names),
        unit,
        incarnation,
        index.serial,
        index.closed_until,
        len(index.offsets),
        len(index.runs),
    )
    runs = array("Q", [w for r in index.runs for w in (r.start, r.end, r.step, r.cell)])
    body = b"".join(
        (
            header,
            index.offsets.tobytes(),
            index.cells.tobytes(),
            *(
                _NAME.pack(offset, name.digest, name.length, name.entry_id)
                for offset, name in index.names.items()
            ),
            runs.tobytes(),
        )
    )
    return body + _DIGEST.pack(xxh3_64_intdigest(body))


def is_intact(data: bytes) -> bool:
    """Tell whether an index file is as somebody wrote it."""
    if len(data) < _HEADER.size + _DIGEST.size or not data.startswith(_MAGIC):
        return False
    body = memoryview(data)[: -_DIGEST.size]
    return bool(_DIGEST.unpack_from(data, len(body))[0] == xxh3_64_intdigest(body))


def is_valid_index(data: bytes, serial: int, unit: UnitId, incarnation: Incarnation) -> bool:
    """Tell whether an index file is whole, and of this journal file and writer."""
    if not is_intact(data):
        return False
    _, version, _, owner, writer, file_serial, _, _, _ = _HEADER.unpack_from(data)
    return bool((version, owner, writer, file_serial) == (_VERSION, unit, incarnation, serial))


def decode_index(
    data: bytes, serial: int, unit: UnitId, incarnation: Incarnation
) -> FileIndex | None:
    """Return what an index file says; None if it cannot be used for any reason."""
    if not is_valid_index(data, serial, unit, incarnation):
        return None
    _, _, name_count, *_, closed, count, runs = _HEADER.unpack_from(data)
    body = memoryview(data)[: -_DIGEST.size]
    names_at = _HEADER.size + 16 * count
    runs_at = names_at + _NAME.size * name_count
    if len(body) != runs_at + 8 * _RUN_WORDS * runs:
        return None
    index = FileIndex(serial, Offset(closed))
    index.offsets.frombytes(body[_HEADER.size : _HEADER.size + 8 * count])
    index.cells.frombytes(body[_HEADER.size + 8 * count : names_at])
    for offset, digest, length, entry_id in _NAME.iter_unpack(body[names_at:runs_at]):
        index.names[Offset(offset)] = EntryName(EntryId(entry_id), Digest(digest), length)
    words = array("Q")
    words.frombytes(body[runs_at:])
    starts = range(0, len(words), _RUN_WORDS)
    index.runs = [JunkRun(*words[word : word + _RUN_WORDS]) for word in starts]
    lowest, highest = serial << SERIAL_AT, (serial + 1 << SERIAL_AT) - 1
    columns = (index.cells, [run.cell for run in index.runs])
    if any(column and not lowest <= min(column) <= max(column) <= highest for column in columns):
        return None
    return index
