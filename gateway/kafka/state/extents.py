"""Extents, which map ranges of Kafka offsets to log entries, and packed lists of them.

An extent takes about 25 bytes in a list, and about 200 as an object.
`corfu/fastpath/src/python/partitions.rs` appends to the same lists. This module does no I/O.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, islice

from msgspec import Struct, msgpack

from corfu.types import Offset, Position

from .packing import array_header


class _Extent(Struct, frozen=True, array_like=True, gc=False):
    """The Kafka offsets `[offset, end)`. The last one was assigned by the log entry `at`."""

    offset: int
    end: int
    at: Offset
    newest_ms: int


class BatchExtent(_Extent, frozen=True, tag=1):
    """A producer's batch of `size` bytes, stored as record number `index` of its entry."""

    index: int
    size: int


class NativeExtent(_Extent, frozen=True, tag=2):
    """All records of one native entry that belong to the partition; about `size` bytes."""

    size: int


class MarkerExtent(_Extent, frozen=True, tag=3):
    """A transaction marker. `aborted_from` is the first offset that it aborts, or `NEVER`."""

    producer: int
    epoch: int
    commits: bool
    aborted_from: int


class GapExtent(_Extent, frozen=True, tag=4):
    """A range of offsets that has no records."""


class IndexPage(_Extent, frozen=True, tag=5):
    """A summary of consecutive extents that were moved out of the state.

    Attributes:
        first_at: The log offset of the first extent.
        size: The total size of the extents, in bytes.
        aborted_from: The lowest `aborted_from` of the markers among them.
        note: The position of the `CreateIndexPage` command that lists the extents. None if they are
            not listed anywhere: they are then all native, and can be reconstructed by scanning the
            log.
    """

    first_at: Offset
    size: int
    aborted_from: int
    note: Position | None


LeafExtent = BatchExtent | NativeExtent | MarkerExtent | GapExtent
Extent = LeafExtent | IndexPage

STORED_EXTENTS = BatchExtent, NativeExtent
SIZED_EXTENTS = BatchExtent, NativeExtent, IndexPage

_CHUNK_EXTENTS = 8
"""The number of extents that are decoded together. Their array's header must be one byte."""

_HEAD = struct.Struct("<QQB")
"""The start of a chunk: `end` and `at` of its last extent, and the header of its array."""

_EMPTY_ARRAY = array_header(0)[0]
_decode_array = msgpack.Decoder(list[Extent]).decode
_encode = msgpack.Encoder().encode


class ExtentList(Struct, frozen=True, gc=False):
    """An immutable list of consecutive extents, in chunks of MessagePack.

    Attributes:
        count: The number of extents.
        full: All chunks but the last, with `_CHUNK_EXTENTS` extents each.
        last: The chunk of the newest extents. It is empty only if the list is.
    """

    count: int = 0
    full: tuple[bytes, ...] = ()
    last: bytes = b""

    @staticmethod
    def of(extents: Sequence[Extent], before: tuple[bytes, ...] = ()) -> ExtentList:
        """Return the list of these extents, after those of the full chunks `before`."""
        if not before and len(extents) <= _CHUNK_EXTENTS:
            return ExtentList(len(extents), (), _chunk_of(extents) if extents else b"")
        starts = range(0, len(extents), _CHUNK_EXTENTS)
        chunks = (*before, *[_chunk_of(extents[at : at + _CHUNK_EXTENTS]) for at in starts])
        count = len(before) * _CHUNK_EXTENTS + len(extents)
        return ExtentList(count, chunks[:-1], chunks[-1])

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[Extent]:
        return self.from_index(0)

    def first(self, count: int) -> list[Extent]:
        """Return up to `count` of the oldest extents."""
        return list(islice(self, count))

    def from_index(self, index: int) -> Iterator[Extent]:
        """Iterate over all extents but the first `index`."""
        number, skipped = divmod(index, _CHUNK_EXTENTS)
        chunks = (*self.full[number:], self.last) if index < self.count else ()
        return islice(chain.from_iterable(map(_extents_of, chunks)), skipped, None)

    def from_offset(self, offset: int) -> Iterator[Extent]:
        """Yield the extents that end after a Kafka offset."""
        if not self.count or _end_of(self.last) <= offset:
            return
        for chunk in (*self.full[bisect_right(self.full, offset, key=_end_of) :], self.last):
            for extent in _extents_of(chunk):
                if extent.end > offset:
                    yield extent

    def from_entry(self, at: int) -> Iterator[Extent]:
        """Yield the extents whose last entry is at or after a log offset."""
        if not self.count or _at_of(self.last) < at:
            return
        for chunk in (*self.full[bisect_left(self.full, at, key=_at_of) :], self.last):
            for extent in _extents_of(chunk):
                if extent.at >= at:
                    yield extent

    def with_newest(self, extent: Extent) -> ExtentList:
        """Return a list that has one more extent at its end."""
        shared = self.count % _CHUNK_EXTENTS
        head = _HEAD.pack(extent.end, extent.at, _EMPTY_ARRAY + shared + 1)
        if shared or not self.count:
            last = head + self.last[_HEAD.size :] + _encode(extent)
            return ExtentList(self.count + 1, self.full, last)
        return ExtentList(self.count + 1, (*self.full, self.last), head + _encode(extent))

    def without_oldest(self, count: int) -> ExtentList:
        """Return a list that lacks the first `count` extents."""
        number, rest = divmod(count, _CHUNK_EXTENTS)
        if rest or count >= self.count:
            return ExtentList.of(list(self.from_index(count)))
        return ExtentList(self.count - count, self.full[number:], self.last)

    def without_newest(self, count: int) -> ExtentList:
        """Return a list that lacks the last `count` extents."""
        assert 0 < count <= self.count
        number, rest = divmod(self.count - count, _CHUNK_EXTENTS)
        kept = list(islice(self.from_index(number * _CHUNK_EXTENTS), rest))
        return ExtentList.of(kept, self.full[:number])

    def pack(self) -> bytes:
        """Return the list as a MessagePack array."""
        start = _HEAD.size
        return array_header(self.count) + b"".join([e[start:] for e in (*self.full, self.last)])


def _chunk_of(extents: Sequence[Extent]) -> bytes:
    array = _encode(extents)
    return _HEAD.pack(extents[-1].end, extents[-1].at, array[0]) + array[1:]


def _extents_of(chunk: bytes) -> list[Extent]:
    return _decode_array(chunk[_HEAD.size - 1 :])


def _end_of(chunk: bytes) -> int:
    end: int = _HEAD.unpack_from(chunk)[0]
    return end


def _at_of(chunk: bytes) -> int:
    at: int = _HEAD.unpack_from(chunk)[1]
    return at
