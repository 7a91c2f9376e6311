"""The format of a data file: blocks of rows, sorted by stream, and a footer that lists them.

    magic, version u16, blocks, footer

A block has consecutive rows (`corfu.formats.archived_entry`) in log order. The footer is
MessagePack, and the manifest has its position and digest. No I/O.
"""

from __future__ import annotations

import asyncio
import io
import struct
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from itertools import accumulate
from operator import itemgetter
from typing import NamedTuple

from msgspec import DecodeError, Struct, field, msgpack
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import BadFileError
from corfu.formats.archived_entry import (
    ROW_HEAD,
    Row,
    decode_rows,
    joined_head,
    joined_packed_bytes,
)
from corfu.formats.compression import EntryCodec
from corfu.formats.stream_totals import NO_DICTIONARIES, EntryCount, count_entry, count_records
from corfu.messages import UNKNOWN_STREAM
from corfu.types import OFFSET_MAX, ClusterId, Offset, StreamId

from .manifest import DATA, DataFile, PartitionKey, stored_file
from .outline import Outline, encode_streams

FILE_HEAD = struct.pack("<8sH", b"CORFUARC", 1)

_SHARED_STREAMS_MIN = 3
"""Entries with this many streams share their blocks, or each combination would need its own."""

_SHARED_BLOCK_DIVISOR = 8
"""Shared blocks are smaller, so that a reader of one stream reads less of the others."""

_RANGE_COST_BYTES = 300
"""The memory of a stream's or a partition's range, including its entry in the index."""

StreamSizes = tuple[tuple[StreamId, int], ...]
"""The streams of an entry in ascending order, each with its share of the row's bytes."""

_STREAM = itemgetter(0)


class StreamRange(Struct, array_like=True, gc=False):
    """The first and last offset at which a stream has records, and their size in bytes."""

    first: Offset
    last: Offset
    size: int

    def share(self, start: int, end: int) -> int:
        """Estimate the bytes in `[start, end)`. It is 0 only if the ranges do not overlap."""
        overlap = min(end, self.last + 1) - max(start, self.first)
        return max(0, -(-self.size * overlap // (self.last + 1 - self.first)))


class CountedRange(StreamRange, array_like=True, gc=False):
    """A stream's range with its totals, as in `corfu.formats.stream_totals`.

    `counted_size` is the part of `size` that they cover. Earlier versions have counted nothing.
    """

    counted_size: int = 0
    records: int = 0
    value_bytes: int = 0
    flags: int = 0


class PartitionBytes(StreamRange, array_like=True, gc=False):
    """A Kafka partition's part of a `StreamRange`.

    Attributes:
        counted: The size of the batches that Kafka's consumers get.
        copied: The part of `size` that markers and transactions' copies for native readers take.
    """

    counted: int
    copied: int


class PartitionRange(Struct, array_like=True, gc=False):
    """The Kafka offsets `[offset, end)` of a partition, and a bound on their timestamps."""

    offset: int
    end: int
    newest_ms: int


class Contents(Struct, array_like=True, gc=False):
    """What a block or a whole file holds. `newest_us` is the latest append time.

    `lost_streams` has the streams to which the rows of `UNKNOWN_STREAM` may belong. If it is empty
    or includes `UNKNOWN_STREAM`, they may belong to any.
    """

    first: Offset = OFFSET_MAX
    last: Offset = Offset(0)
    newest_us: int = 0
    has_tombstones: bool = False
    streams: dict[StreamId, CountedRange] = field(default_factory=dict)
    partitions: dict[PartitionKey, PartitionRange] = field(default_factory=dict)
    partition_bytes: dict[PartitionKey, PartitionBytes] | None = None
    """None if the file's writer has not measured them."""
    lost_streams: tuple[StreamId, ...] = ()

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that this object takes."""
        return _RANGE_COST_BYTES * (2 + len(self.streams) + 2 * len(self.partitions))

    def outline(self, summary_bytes_max: int) -> Outline:
        """Return the outline of a file with these contents."""
        has_unknown, summary = UNKNOWN_STREAM in self.streams, self._encoded()
        return Outline(
            encode_streams([*self.streams, *self.lost_streams]),
            has_unknown,
            has_unknown and (not self.lost_streams or UNKNOWN_STREAM in self.lost_streams),
            self.newest_us,
            max([each.newest_ms for each in self.partitions.values()], default=-1),
            summary if len(summary) <= summary_bytes_max else b"",
        )

    def _encoded(self) -> bytes:
        """Encode a summary. That of a file without totals stays as earlier versions wrote it."""
        if any(each.counted_size for each in self.streams.values()):
            return msgpack.encode(self)
        ranges = {id_: StreamRange(e.first, e.last, e.size) for id_, e in self.streams.items()}
        return msgpack.encode(replace(self, streams=ranges))

    def add_lost(self, streams: Sequence[StreamId]) -> None:
        """Account for a row of `UNKNOWN_STREAM` that may belong to these streams, or to any."""
        self.lost_streams = tuple(sorted({*self.lost_streams, *(streams or [UNKNOWN_STREAM])}))

    def add(self, other: Contents) -> None:
        """Account for everything that a block holds."""
        self.first, self.last = min(self.first, other.first), max(self.last, other.last)
        self.newest_us = max(self.newest_us, other.newest_us)
        self.has_tombstones |= other.has_tombstones
        if UNKNOWN_STREAM in other.streams:
            self.add_lost(other.lost_streams)
        for stream, found in other.streams.items():
            known = self.add_stream(stream, found.first, found.last, found.size)
            known.counted_size += found.counted_size
            known.records += found.records
            known.value_bytes += found.value_bytes
            known.flags |= found.flags
        for key, offsets in other.partitions.items():
            self.add_partition(key, offsets.offset, offsets.end, offsets.newest_ms)
        if other.partition_bytes is not None:
            self.add_sizes(other.partition_bytes.items())

    def add_sizes(self, sizes: Iterable[tuple[PartitionKey, PartitionBytes]]) -> None:
        """Account for bytes of partitions."""
        if self.partition_bytes is None:
            self.partition_bytes = {}
        for key, new in sizes:
            if (known := self.partition_bytes.get(key)) is None:
                self.partition_bytes[key] = copy(new)
            else:
                known.first, known.last = min(known.first, new.first), max(known.last, new.last)
                known.size += new.size
                known.counted += new.counted
                known.copied += new.copied

    def add_stream(self, stream: StreamId, first: Offset, last: Offset, size: int) -> CountedRange:
        """Account for the rows of a stream, and return its range."""
        if (known := self.streams.get(stream)) is None:
            known = self.streams[stream] = CountedRange(first, last, size)
        else:
            known.first, known.last = min(known.first, first), max(known.last, last)
            known.size += size
        return known

    def add_row(self, offset: Offset, sizes: StreamSizes, counts: Sequence[EntryCount]) -> None:
        """Account for the streams of one row."""
        is_counted = not counts or counts[0][0] != UNKNOWN_STREAM
        for stream, size in sizes:
            self.add_stream(stream, offset, offset, size).counted_size += size * is_counted
        for stream, flags, records, size in counts:
            # The batches of transactions are missing here, and count as their committed copies.
            if (known := self.streams.get(stream)) is not None:
                known.records += records
                known.value_bytes += size
                known.flags |= flags

    def add_partition(self, key: PartitionKey, offset: int, end: int, newest_ms: int) -> None:
        """Account for Kafka offsets of a partition."""
        if (known := self.partitions.get(key)) is None:
            self.partitions[key] = PartitionRange(offset, end, newest_ms)
        else:
            known.offset, known.end = min(known.offset, offset), max(known.end, end)
            known.newest_ms = max(known.newest_ms, newest_ms)


class DataBlock(Struct, array_like=True, gc=False):
    """The position, length and xxh3_64 digest of a block, and what it holds."""

    position: int
    length: int
    digest: int
    contents: Contents


_FOOTER = msgpack.Decoder(list[DataBlock])

decode_summary = msgpack.Decoder(Contents).decode


def decode_footer(file: DataFile, data: bytes) -> list[DataBlock]:
    """Return the blocks that a footer lists. Raises BadFileError."""
    if xxh3_64_intdigest(data) != file.footer_digest:
        raise BadFileError(file.name, "is damaged: its footer fails its digest")
    try:
        return _FOOTER.decode(data)
    except DecodeError as error:
        raise BadFileError(file.name, f"has a malformed footer: {error}") from error


def find_footer(tail: bytes, size: int) -> tuple[int, list[DataBlock]] | None:
    """Return the position and blocks of the footer, if the last bytes of a file include it.

    Only the manifest has that position. The footer is recognized by its first block, which follows
    the file's head, and by blocks that fill the file up to the footer.
    """
    first_block, at = msgpack.encode(DataBlock(len(FILE_HEAD), 0, 0, Contents()))[:2], len(tail)
    while (at := tail.rfind(first_block, 0, at)) > 0:
        # The header of a MessagePack array has one of these lengths.
        for start in [at - length for length in (1, 3, 5) if length <= at]:
            with suppress(DecodeError):
                blocks, position = (
                    _FOOTER.decode(memoryview(tail)[start:]),
                    size - len(tail) + start,
                )
                ends = [len(FILE_HEAD), *(block.position + block.length for block in blocks)]
                if ends == [*(block.position for block in blocks), position]:
                    return position, blocks
    return None


class BlockRows:
    """The verified bytes of a block, and the offset and position of each row."""

    __slots__ = ("bounds", "contents", "data", "offsets")

    def __init__(self, name: str, block: DataBlock, data: bytes) -> None:
        """Raises BadFileError if the data is not that of the block."""
        if xxh3_64_intdigest(data) != block.digest:
            raise BadFileError(
                name, f"is damaged: the block at byte {block.position:,} fails its digest"
            )
        self.contents = block.contents
        self.data = data
        self.offsets: list[Offset] = []
        self.bounds = [0]
        at, unpack = 0, ROW_HEAD.unpack_from
        while at < len(data):
            offset, details_bytes, entry_bytes = unpack(data, at)
            at += ROW_HEAD.size + details_bytes + entry_bytes
            self.offsets.append(offset)
            self.bounds.append(at)

    def only(self, offsets: Collection[Offset]) -> BlockRows:
        """Return a block with only the rows at these offsets, each of which must have a row."""
        if len(offsets) == len(self.offsets):
            return self
        own, bounds = copy(self), self.bounds
        own.offsets = sorted(offsets)
        numbers = [bisect_left(self.offsets, offset) for offset in own.offsets]
        rows = [self.data[bounds[number] : bounds[number + 1]] for number in numbers]
        own.data, own.bounds = b"".join(rows), list(accumulate(map(len, rows), initial=0))
        return own


class RowRun(Struct, frozen=True, gc=False):
    """The consecutive rows `[first, end)` of a block."""

    block: BlockRows
    first: int
    end: int

    @property
    def offsets(self) -> Sequence[Offset]:
        """The offsets of the rows."""
        return self.block.offsets[self.first : self.end]

    @property
    def data(self) -> memoryview:
        """The encoded rows."""
        bounds = self.block.bounds
        return memoryview(self.block.data)[bounds[self.first] : bounds[self.end]]

    def rows(self) -> Iterator[Row]:
        """Decode the rows."""
        return decode_rows(self.data)


class Tally(NamedTuple):
    """The number of some rows, the sum of their offsets, and their size."""

    rows: int
    offsets: int
    size: int


class NewFile(NamedTuple):
    """The content of a data file that has no name yet. `tally` is that of the added rows."""

    data: bytes
    start: Offset
    end: Offset
    footer_at: int
    is_for_compaction: bool
    tally: Tally
    summary: Contents

    def named(self, cluster: ClusterId, number: int, summary_bytes_max: int = 0) -> DataFile:
        """Return the file's entry for the manifest with this number."""
        stored = stored_file(cluster, number, DATA, self.data)
        digest = xxh3_64_intdigest(memoryview(self.data)[self.footer_at :])
        outline = self.summary.outline(summary_bytes_max)
        return DataFile(
            stored, self.start, self.end, self.footer_at, digest, self.is_for_compaction, outline
        )

    async def check(self, file: DataFile) -> None:
        """Raise BadFileError unless a reader would find all rows (`checked-before-named`)."""
        data, pacer = self.data, Pacer()
        rows = offsets = size = 0
        for block in decode_footer(file, data[file.footer_at :]):
            found = BlockRows(
                file.name, block, data[block.position : block.position + block.length]
            )
            rows, offsets = rows + len(found.offsets), offsets + sum(found.offsets)
            size += found.bounds[-1]
            if (found.offsets[0], found.offsets[-1]) != (block.contents.first, block.contents.last):
                raise BadFileError(file.name, "was written with a wrong footer")
            if pacer.is_due(block.length, len(found.offsets)):
                await asyncio.sleep(0)
        if (rows, offsets, size) != self.tally:
            raise BadFileError(file.name, f"was written with {rows} of {self.tally.rows} entries")


def _count_row(row: Row, codec: EntryCodec) -> Sequence[EntryCount]:
    if not row.details.is_joined:
        return count_entry(row.entry, codec)
    _, count, headers = joined_head(row.entry)
    return count_records(headers, count, joined_packed_bytes(row.entry), row.entry, codec)


class _OpenBlock:
    __slots__ = ("contents", "parts", "size")

    def __init__(self, first: Offset) -> None:
        self.contents = Contents(first)
        self.parts: list[bytes] = []
        self.size = 0


MeasurePartitions = Callable[[Row, StreamSizes], Iterable[tuple[PartitionKey, PartitionBytes]]]


class FileWriter:
    """Builds a data file in memory, from rows in log order."""

    def __init__(
        self,
        block_bytes: int,
        measure: MeasurePartitions | None = None,
        *,
        is_for_compaction: bool = False,
        codec: EntryCodec = NO_DICTIONARIES,
    ) -> None:
        self._codec = codec
        self._measure = measure
        self._block_bytes = block_bytes
        self._is_for_compaction = is_for_compaction
        self._blocks: dict[tuple[tuple[int, ...], PartitionKey], list[_OpenBlock]] = {}
        self._rows = self._offsets = self._size = 0
        self._lost_from = OFFSET_MAX

    def add(self, row: Row, sizes: StreamSizes, timestamp_us: int) -> None:
        """Add a row, given its streams and its append time."""
        (offset, details, entry), prefix = row, row.encode_prefix()
        spans, row_bytes = details.spans, len(prefix) + len(entry)
        streams = tuple(map(_STREAM, sizes)) if len(sizes) < _SHARED_STREAMS_MIN else ()
        # Without gateways, blocks by partition would only slow down the readers of whole streams.
        is_separate = len(spans) == 1 and self._measure is not None
        partition = (spans[0].generation, spans[0].partition) if is_separate else (0, 0)
        blocks = self._blocks.setdefault((streams, partition), [])
        block_bytes = self._block_bytes if streams else self._block_bytes // _SHARED_BLOCK_DIVISOR
        if not blocks or blocks[-1].size >= block_bytes:
            blocks.append(_OpenBlock(offset))
        block = blocks[-1]
        block.parts += prefix, entry
        block.size += row_bytes
        contents = block.contents
        contents.last = offset
        contents.newest_us = max(contents.newest_us, timestamp_us)
        contents.has_tombstones |= bool(details.tombstones)
        contents.add_row(offset, sizes, _count_row(row, self._codec))
        if sizes[-1][0] == UNKNOWN_STREAM:
            contents.add_lost(details.lost_streams or ())
        if details.lost_from is not None:
            self._lost_from = min(self._lost_from, details.lost_from)
        for span in spans:
            key = span.generation, span.partition
            contents.add_partition(key, span.offset, span.end, span.newest_ms)
        if self._measure is not None:
            contents.add_sizes(self._measure(row, sizes))
        self._rows += 1
        self._offsets += offset
        self._size += row_bytes

    async def finish(self) -> list[NewFile]:
        """Return the file, or nothing if no row was added. The writer must not be used again."""
        # Unlike a join, this buffer grows block by block, and returns its bytes without a copy.
        buffer, listed, pacer = io.BytesIO(), [], Pacer()
        position, summary = buffer.write(FILE_HEAD), Contents()
        for key in sorted(self._blocks):
            for block in self._blocks.pop(key):
                data = b"".join(block.parts)
                listed.append(
                    DataBlock(position, len(data), xxh3_64_intdigest(data), block.contents)
                )
                position += buffer.write(data)
                summary.add(block.contents)
                if pacer.is_due(len(data), len(block.parts)):
                    await asyncio.sleep(0)
                block.parts.clear()
        if not listed:
            return []
        # The file covers a lost range even after a trim has removed the row of its first offset.
        start, end = min(summary.first, self._lost_from), Offset(summary.last + 1)
        buffer.write(msgpack.encode(listed))
        tally = Tally(self._rows, self._offsets, self._size)
        data = buffer.getvalue()
        return [NewFile(data, start, end, position, self._is_for_compaction, tally, summary)]
