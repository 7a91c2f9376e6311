"""The format of a segment: an immutable file with the kept entries of a range of offsets.

    magic, version u16, blocks of rows, pages of postings, footer, footer

The postings are those of a unit's index, with the numbers of rows in place of offsets.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct, msgpack
from xxhash import xxh3_64, xxh3_64_intdigest

from corfu.embedded.manifest import SegmentFile, segment_name
from corfu.embedded.rows import time_us_of
from corfu.fastpath import native
from corfu.formats.archived_entry import Row
from corfu.messages import UNKNOWN_STREAM
from corfu.ports import Disk, WriteAt
from corfu.runtime.loggers import LOG
from corfu.storage_units.storage import memory
from corfu.storage_units.storage.postings import POSTING_BYTES, SPAN_MAX, PostingBuffer
from corfu.types import Offset, StreamId

BLOCK_ROWS_MAX = 128

POSTINGS_MAX = 1 << 18
"""A segment ends at about this many postings, because they are sorted in one step."""

_HEAD = b"CORFUSEG\0\1"
_BLOCK = struct.Struct(">QQQIIIQ")
_BLOCK_BYTES = 64 << 10
_PAGE_BYTES = 4096


class SegmentBlock(NamedTuple):
    """A block's first and last offset, latest append time, first row's number, and extent."""

    first: Offset
    last: Offset
    newest_us: int
    first_row: int
    position: int
    length: int
    digest: int


class StreamSummary(Struct, array_like=True, gc=False):
    """The first and last offset of a stream in a segment, its bytes and its append times."""

    first: Offset
    last: Offset
    size: int
    oldest_us: int
    newest_us: int

    def bytes_below(self, offset: int) -> int:
        """Estimate the bytes below an offset. The result is `size` only if all are below."""
        span = self.last + 1 - self.first
        return self.size * max(0, min(span, offset - self.first)) // span


class _Footer(Struct, array_like=True):
    streams: dict[StreamId, StreamSummary]
    blocks: bytes
    postings: int = 0
    page_firsts: bytes = b""
    page_digests: bytes = b""


class LocalSegment:
    """A segment's footer, which stays in memory."""

    def __init__(self, file: SegmentFile, footer: _Footer) -> None:
        self.file = file
        self.streams = footer.streams
        self.stream_bytes = sum([each.size for each in self.streams.values()])
        self.postings = footer.postings
        self.block_numbers = range(len(footer.blocks) // _BLOCK.size)
        self._blocks = footer.blocks
        self._page_firsts = array("Q", footer.page_firsts)
        self._page_digests = array("Q", footer.page_digests)

    def block(self, number: int) -> SegmentBlock:
        """Return the description of a block."""
        return SegmentBlock(*_BLOCK.unpack_from(self._blocks, number * _BLOCK.size))

    def blocks_between(self, start: Offset, end: Offset) -> range:
        """Return the numbers of the blocks that overlap a range of offsets."""
        first = bisect_left(self.block_numbers, start, key=lambda n: self.block(n).last)
        return range(first, bisect_left(self.block_numbers, end, key=lambda n: self.block(n).first))

    def first_row(self, block: int) -> int:
        """Return the number of a block's first row, or a bound on all rows after the last block."""
        return self.block(block).first_row if block in self.block_numbers else SPAN_MAX

    def block_of(self, row: int) -> int:
        """Return the number of the block that has a row."""
        return bisect_right(self.block_numbers, row, key=self.first_row) - 1

    def pages_between(self, low: int, end: int) -> range:
        """Return the numbers of the pages that may have the postings in `[low, end)`."""
        firsts = self._page_firsts
        return range(max(0, bisect_right(firsts, low) - 1), bisect_left(firsts, end))

    def page(self, number: int) -> tuple[int, int, int]:
        """Return the position, length and digest of a page of postings."""
        left = POSTING_BYTES * self.postings - number * _PAGE_BYTES
        position = self.file.size - 2 * self.file.footer_bytes - left
        return position, min(left, _PAGE_BYTES), self._page_digests[number]


def read_segment(disk: Disk, file: SegmentFile) -> LocalSegment:
    """Load a segment's footer. Without an intact copy, all offsets of the segment are lost."""
    with suppress(FileNotFoundError):
        for copy in (1, 2):
            data = disk.read(file.name, file.size - copy * file.footer_bytes, file.footer_bytes)
            if xxh3_64_intdigest(data) == file.footer_digest:
                return LocalSegment(file, msgpack.decode(data, type=_Footer))
    first, last = file.start, Offset(file.end - 1)
    LOG.warning("%s is missing or damaged: offsets %d to %d are lost", file.name, first, last)
    streams = {UNKNOWN_STREAM: StreamSummary(first, last, file.size, 0, 0)}
    return LocalSegment(file, _Footer(streams, _BLOCK.pack(first, last, 0, 0, 0, 0, 0)))


class SegmentEncoder:
    """Encodes a segment from rows in offset order, in parts that the caller writes. No I/O."""

    def __init__(self, number: int) -> None:
        self.name = segment_name(number)
        self.rows = 0
        self._number = number
        self._postings: PostingBuffer = (native() or memory).PostingBuffer(0, sys.maxsize)
        self._streams: dict[StreamId, StreamSummary] = {}
        self._blocks: list[SegmentBlock] = []
        self._open_rows: list[Row] = []
        self._open_bytes = 0
        self._unwritten = [_HEAD]
        self._position, self._size = 0, len(_HEAD)

    @property
    def unwritten_bytes(self) -> int:
        """The size of the next result of `take`."""
        return self._size - self._position

    @property
    def is_full(self) -> bool:
        """Whether the segment has reached `POSTINGS_MAX`."""
        return self._postings.count(0, self.rows) >= POSTINGS_MAX

    def add(self, row: Row, sizes: Mapping[StreamId, int], indexed: bytes) -> None:
        """Add a row, given the results of `stream_sizes` and `indexed_entry`."""
        assert self.rows < SPAN_MAX
        if row.details.is_joined and self._open_rows:
            # A block is read whole, so a large append does not share one with earlier rows.
            self._finish_block()
        time_us = time_us_of(row)
        for stream, size in sizes.items():
            if (known := self._streams.get(stream)) is None:
                first = row.first_offset
                self._streams[stream] = StreamSummary(first, row.offset, size, time_us, time_us)
            else:
                known.last, known.size = row.offset, known.size + size
                known.oldest_us = min(known.oldest_us, time_us)
                known.newest_us = max(known.newest_us, time_us)
        # An empty entry matches every filter.
        self._postings.put(self.rows, indexed)
        self.rows += 1
        self._open_rows.append(row)
        self._open_bytes += len(row.entry)
        if self._open_bytes >= _BLOCK_BYTES or len(self._open_rows) >= BLOCK_ROWS_MAX:
            self._finish_block()

    def take(self) -> WriteAt:
        """Return the write of what has been encoded since the last call."""
        write = WriteAt(self.name, self._position, b"".join(self._unwritten))
        self._position = self._size
        self._unwritten.clear()
        return write

    def finish(self) -> LocalSegment:
        """Encode the index and the footer, for a last `take`. There must be a row."""
        if self._open_rows:
            self._finish_block()
        postings = self._postings.encode(0, self.rows)
        pages = [postings[at : at + _PAGE_BYTES] for at in range(0, len(postings), _PAGE_BYTES)]
        footer = _Footer(
            self._streams,
            b"".join(_BLOCK.pack(*block) for block in self._blocks),
            len(postings) // POSTING_BYTES,
            b"".join(page[:POSTING_BYTES] for page in pages),
            array("Q", map(xxh3_64_intdigest, pages)).tobytes(),
        )
        data = msgpack.encode(footer)
        self._append(postings + 2 * data)
        start, end = self._blocks[0].first, Offset(self._blocks[-1].last + 1)
        size, digest = self._size, xxh3_64_intdigest(data)
        file = SegmentFile(self._number, start, end, size, len(data), digest)
        return LocalSegment(file, footer)

    def _finish_block(self) -> None:
        rows, self._open_rows, self._open_bytes = self._open_rows, [], 0
        position, digest = self._size, xxh3_64()
        for row in rows:
            for part in (row.encode_prefix(), row.entry):
                digest.update(part)
                self._append(part)
        contents = rows[0].first_offset, rows[-1].offset, max(map(time_us_of, rows))
        extent = position, self._size - position, digest.intdigest()
        self._blocks.append(SegmentBlock(*contents, self.rows - len(rows), *extent))

    def _append(self, data: bytes) -> None:
        self._unwritten.append(data)
        self._size += len(data)
