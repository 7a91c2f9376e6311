"""Index files, which list a finished journal file's records so that a restart need not read it.

An index file is a header, columns of values, and one digest of the whole file, all little-endian.
Offsets are ascending, so that whole blocks of the in-memory index can be loaded at once.

Rule `index-is-a-shortcut`: if the file is missing, damaged, or of another format, the journal file
is read instead. A file of an intact earlier incarnation is valid below that incarnation's bound.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct, field
from msgspec.structs import replace
from xxhash import xxh3_64, xxh3_64_intdigest

from corfu.types import Digest, EntryId, Incarnation, Offset, UnitId

from .index import SERIAL_AT, EntryName

_MAGIC = b"CORFUIDX"
_VERSION = 2
_HEADER = struct.Struct("<8sHxxIQ16sQQII")
_DIGEST = struct.Struct("<Q")
_PREFIX = "index-"
_NAME = struct.Struct("<QQQ16s")
_RUN_WORDS = 4
_PIECE_BYTES = 128 << 10

assert sys.byteorder == "little", "index files hold arrays as they lie in memory"


class JunkRun(Struct, frozen=True):
    """A junk record at `cell` that covers every `step`-th offset of `[start, end)`."""

    start: int
    end: int
    step: int
    cell: int


class FileIndex(Struct):
    """The contents of an index file: the live records of one journal file.

    `offsets` is ascending. `names` covers the entries at and above `closed_until`, which other
    processes may ask about, and every damaged offset (with `JUNK_NAME` if the name is unknown).
    """

    serial: int
    closed_until: Offset
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    cells: array[int] = field(default_factory=lambda: array("Q"))
    names: dict[Offset, EntryName] = field(default_factory=dict)
    runs: list[JunkRun] = field(default_factory=list)

    def truncate(self, bound: Offset) -> None:
        """Remove the records at and above `bound`."""
        count = bisect_left(self.offsets, bound)
        del self.offsets[count:], self.cells[count:]
        self.names = {offset: name for offset, name in self.names.items() if offset < bound}
        self.runs = [replace(r, end=min(r.end, bound)) for r in self.runs if r.start < bound]


def index_name(serial: int) -> str:
    """Return the file name of the index of the journal file `serial`."""
    return f"{_PREFIX}{serial:016x}"


def index_serial(name: str) -> int | None:
    """Return the serial in an index file's name, or None for any other name."""
    digits = name.removeprefix(_PREFIX)
    if digits == name or len(digits) != 16 or set(digits) - set("0123456789abcdef"):
        return None
    return int(digits, 16)


class IndexEncoder:
    """Encodes an index file in steps, none of which handles the whole file."""

    def __init__(self) -> None:
        self._offsets: list[bytes] = []
        self._cells: list[bytes] = []
        self._names: list[bytes] = []
        self._runs: list[bytes] = []
        self._entry_count = self._name_count = self._run_count = 0

    def add_entries(
        self, offsets: array[int], cells: array[int], names: Mapping[Offset, EntryName]
    ) -> None:
        """Add entries above all earlier ones."""
        assert len(offsets) == len(cells)
        self._offsets.append(offsets.tobytes())
        self._cells.append(cells.tobytes())
        rows = [_NAME.pack(at, n.digest, n.length, n.entry_id) for at, n in names.items()]
        self._names.append(b"".join(rows))
        self._entry_count += len(offsets)
        self._name_count += len(names)

    def add_runs(self, runs: Sequence[JunkRun]) -> None:
        """Add junk records, in the order of the journal."""
        words = [word for run in runs for word in (run.start, run.end, run.step, run.cell)]
        self._runs.append(array("Q", words).tobytes())
        self._run_count += len(runs)

    def pieces(
        self, serial: int, closed_until: Offset, unit: UnitId, incarnation: Incarnation
    ) -> Iterator[bytes]:
        """Yield the file in consecutive pieces of about `_PIECE_BYTES`."""
        owner = unit, incarnation, serial
        counts = self._entry_count, self._run_count
        piece = bytearray(
            _HEADER.pack(_MAGIC, _VERSION, self._name_count, *owner, closed_until, *counts)
        )
        digest = xxh3_64()
        for column in self._offsets, self._cells, self._names, self._runs:
            column.reverse()
            while column:
                # The next piece can then reuse this memory.
                piece += column.pop()
                if len(piece) >= _PIECE_BYTES:
                    digest.update(piece)
                    yield bytes(piece)
                    piece.clear()
        digest.update(piece)
        yield bytes(piece) + _DIGEST.pack(digest.intdigest())


def is_intact(data: bytes) -> bool:
    """Return True if an index file has the right magic number and digest."""
    if len(data) < _HEADER.size + _DIGEST.size or not data.startswith(_MAGIC):
        return False
    body = memoryview(data)[: -_DIGEST.size]
    return bool(_DIGEST.unpack_from(data, len(body))[0] == xxh3_64_intdigest(body))


def index_writer(data: bytes) -> Incarnation:
    """Return the incarnation that an index file names as its writer, without verifying the file."""
    return Incarnation(_HEADER.unpack(data[: _HEADER.size].ljust(_HEADER.size))[4])


def is_valid_index(data: bytes, serial: int, unit: UnitId, incarnation: Incarnation) -> bool:
    """Return True if an index file is intact and has this version, serial and writer."""
    if not is_intact(data):
        return False
    _, version, _, owner, writer, file_serial, _, _, _ = _HEADER.unpack_from(data)
    return bool((version, owner, writer, file_serial) == (_VERSION, unit, incarnation, serial))


def decode_index(
    data: bytes, serial: int, unit: UnitId, incarnation: Incarnation
) -> FileIndex | None:
    """Decode an index file, or return None if it is unusable for any reason."""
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
