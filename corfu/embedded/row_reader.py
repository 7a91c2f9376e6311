"""`RowReader`: reads the stored rows of an embedded log from its segments and its journal."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.config import ENTRY_BYTES_MAX
from corfu.embedded.catalog import SegmentCatalog
from corfu.embedded.index import LocalIndex
from corfu.embedded.large import joined_row
from corfu.embedded.manifest import PendingErasure, key_digest
from corfu.embedded.rows import OpenRow, lost_row, stream_sizes, value_of
from corfu.embedded.segment import BLOCK_ROWS_MAX, LocalSegment, SegmentBlock
from corfu.embedded.store import LocalStore
from corfu.formats.archived_entry import NO_DETAILS, Row, decode_rows
from corfu.formats.entry import headers_of
from corfu.formats.filters import Filter
from corfu.formats.large import is_main, is_part, parts_of
from corfu.messages import UNKNOWN_STREAM
from corfu.storage_units.storage.postings import OFFSET_BITS, SPAN_MAX
from corfu.storage_units.storage.terms import filter_terms, has_term
from corfu.types import Offset

_PAGE_BYTES, _PAGE_ROWS = 256 << 10, BLOCK_ROWS_MAX
"""A page ends at either limit, so that its processing does not block the event loop for long."""

_INDEXED_STREAMS_MAX = 32
"""A read of more streams does not use the indexes."""

_DENSE_SHARE = 0.99
"""A scan of streams that have this share of a segment's bytes is faster without its index."""


class RowPage(NamedTuple):
    """Rows in offset order, and the offset up to which no other row matches."""

    rows: list[Row]
    reached: Offset


class RowReader:
    """Reads rows that may match a filter. It applies the log's trim mark, but no other deletion.

    A damaged block or journal record is returned as a lost row. A large append is one row.
    """

    def __init__(
        self,
        catalog: SegmentCatalog,
        store: LocalStore,
        index: LocalIndex,
        fetch: Callable[[str, int, int], Awaitable[bytes]],
        timeout_s: float,
    ) -> None:
        """`fetch` reads a file, and `timeout_s` applies to reads of the journal's index."""
        self.catalog = catalog
        self._store = store
        self._index = index
        self._fetch = fetch
        self._timeout_s = timeout_s

    async def rows(self, only: Filter | None, start: Offset, end: Offset) -> AsyncIterator[Row]:
        """Yield the rows of a range below the tail."""
        while start < end:
            rows, start = await self.page(only, start, end)
            for row in rows:
                yield row

    async def page(self, only: Filter | None, start: Offset, end: Offset) -> RowPage:
        """Return the first rows of a range below the tail, as the current manifest has them."""
        catalog = self.catalog
        # If the cleaner replaces a file during the read, the read is repeated.
        while (start := max(start, catalog.log_start)) < end:
            if start >= catalog.journal_start:
                page = await self._journal_page(only, start, end)
                if start >= catalog.journal_start:
                    return page
                continue
            segments = catalog.segments_between(start, end)
            segment = next((each for each in segments if _may_match(each, only, start, end)), None)
            if segment is None:
                start = catalog.journal_start
                continue
            page = await self._segment_page(segment, only, start, min(end, segment.file.end))
            if catalog.has(segment):
                return page
        return RowPage([], end)

    async def find_last(self, only: Filter, start: Offset, end: Offset) -> Offset | None:
        """Return an offset of a range above which no row matches; None without an index."""
        if end > (first := max(start, self.catalog.journal_start)):
            _, found = await self._index.backward(only, range(first, end), self._timeout_s)
            return found if found < end else None
        for segment in reversed(self.catalog.segments_between(start, end)):
            blocks = _may_match(segment, only, start, end) and segment.blocks_between(start, end)
            matches = await self._matches(segment, only, blocks, backward=True) if blocks else []
            if matches is None:
                return None
            for number in dict.fromkeys(map(segment.block_of, matches)):
                if rows := await self._read(segment, [segment.block(number)], matches, start, end):
                    return rows[-1].offset
        return start

    async def find_erased(self, erasure: PendingErasure) -> AsyncIterator[Row]:
        """Yield the rows that have an erased record, or are lost. Raises one of `UNREADABLE`."""
        stream, codec = erasure.stream, self.catalog.codec
        only = Filter(frozenset([stream]), keys=frozenset([erasure.key_hash]))
        async for row in self.rows(only, self.catalog.start_of(stream), erasure.until):
            if not row.entry:
                yield row
            elif stream_sizes(row, codec).keys() & {stream, UNKNOWN_STREAM}:
                opened = OpenRow(row, codec)
                columns = opened.columns
                keys = {
                    key
                    for own, key, headers in zip(
                        opened.streams, columns.keys, columns.headers, strict=True
                    )
                    if own == stream and key is not None and erasure.covers(row.offset, headers)
                }
                if erasure.digest in map(key_digest, keys):
                    yield row

    async def _journal_page(self, only: Filter | None, start: Offset, end: Offset) -> RowPage:
        offsets: Sequence[int] = range(start, end)
        if only is not None and 0 < len(only.streams) <= _INDEXED_STREAMS_MAX:
            search = self._index.forward(only, range(start, end), self._timeout_s, _PAGE_ROWS)
            found, reached = await search
            if reached > start:
                offsets, end = found, reached
        stored, rows = await self._stored_rows(offsets), list[Row]()
        for row in stored:
            headers = headers_of(row.entry)
            if is_main(headers):
                return RowPage(rows, row.offset) if rows else await self._large_page(row, only, end)
            if not is_part(headers):
                rows.append(row)
        return RowPage(rows, Offset(offsets[len(stored)]) if len(stored) < len(offsets) else end)

    async def _large_page(self, main: Row, only: Filter | None, end: Offset) -> RowPage:
        if only is not None and only.streams and not has_term(main.entry, filter_terms(only)):
            return RowPage([], Offset(main.offset + 1))
        head = value_of(main, self.catalog.codec)
        after = Offset(parts_of(head).offsets[-1] + 1)
        async with aclosing(self._durable_rows(main.offset + 1, after)) as parts:
            row = await joined_row(head, parts)
        # The offsets that an incomplete append lists may hold later entries.
        reached = min(end, after) if row and row.entry else Offset(main.offset + 1)
        return RowPage([row] if row else [], reached)

    async def _durable_rows(self, at: int, end: int) -> AsyncGenerator[Row, None]:
        while offsets := range(at, min(end, self._store.durable_until)):
            for row in await self._stored_rows(offsets):
                at += 1
                yield row

    async def _stored_rows(self, offsets: Sequence[int]) -> list[Row]:
        """Return the journal's entries at as many of the offsets as one read covers."""
        store, rows = self._store, []
        cells = store.run(offsets[:_PAGE_ROWS], _PAGE_BYTES)
        place = store.place(cells)
        data = memoryview(await self._fetch(*place) if place else b"")
        for offset, cell in zip(map(Offset, offsets), cells, strict=False):
            entry = store.entry(offset, cell, data, place[1]) if place else None
            rows.append(Row(offset, NO_DETAILS, entry or b""))
        return rows

    async def _segment_page(
        self, segment: LocalSegment, only: Filter | None, start: Offset, end: Offset
    ) -> RowPage:
        if only is not None and _is_dense(segment, only):
            page = await self._segment_page(segment, None, start, end)
            # Only the index knows whether a damaged block had a matching row.
            if all(row.entry for row in page.rows):
                return page
        numbers = segment.blocks_between(start, end)
        matches = await self._matches(segment, only, numbers) if numbers else []
        if matches == []:
            return RowPage([], end)
        if matches is not None:
            numbers = range(segment.block_of(matches[0]), segment.block_of(matches[-1]) + 1)
        blocks = [first := segment.block(numbers[0])]
        # A block has at most `_PAGE_ROWS` rows, so `matches` is complete for all chosen blocks.
        for number in numbers[1:]:
            block = segment.block(number)
            is_large = (
                block.position - first.position >= _PAGE_BYTES or block.length > ENTRY_BYTES_MAX
            )
            if is_large or block.first_row - first.first_row >= _PAGE_ROWS:
                break
            blocks.append(block)
        rows = await self._read(segment, blocks, matches, start, end)
        return RowPage(rows, min(end, Offset(blocks[-1].last + 1)))

    async def _matches(
        self, segment: LocalSegment, only: Filter | None, blocks: range, *, backward: bool = False
    ) -> list[int] | None:
        """Return the numbers of the first two pages of matching rows; None if any row may match."""
        if only is None or not (only.streams and segment.postings):
            return None
        if UNKNOWN_STREAM not in segment.streams:
            only = only._replace(streams=only.streams.intersection(segment.streams))
        if len(only.streams) > _INDEXED_STREAMS_MAX:
            return None
        first, stop = segment.first_row(blocks.start), segment.first_row(blocks.stop)
        found: set[int] = set()
        for term in filter_terms(only):
            low, end = (term << OFFSET_BITS) + first, (term << OFFSET_BITS) + stop
            count = 0
            for number in segment.pages_between(low, end)[:: -1 if backward else 1]:
                position, length, digest = segment.page(number)
                data = await self._fetch(segment.file.name, position, length)
                if xxh3_64_intdigest(data) != digest:
                    return None
                postings = array("Q", data)
                own = postings[bisect_left(postings, low) : bisect_left(postings, end)]
                found.update([each % SPAN_MAX for each in own])
                if (count := count + len(own)) >= 2 * _PAGE_ROWS:
                    break
        return sorted(found, reverse=backward)[: 2 * _PAGE_ROWS]

    async def _read(
        self,
        segment: LocalSegment,
        blocks: Sequence[SegmentBlock],
        matches: Sequence[int] | None,
        start: Offset,
        end: Offset,
    ) -> list[Row]:
        """Return the rows of adjacent blocks that are in a range, and among `matches`."""
        position, length = blocks[0].position, sum(block.length for block in blocks)
        data = memoryview(await self._fetch(segment.file.name, position, length) if length else b"")
        wanted = range(SPAN_MAX) if matches is None else set(matches)
        rows: list[Row] = []
        for block in blocks:
            own = data[block.position - position :][: block.length]
            if xxh3_64_intdigest(own) == block.digest:
                rows += [r for n, r in enumerate(decode_rows(own), block.first_row) if n in wanted]
            elif matches is None or any(
                segment.block(segment.block_of(row)) == block for row in matches
            ):
                rows.append(lost_row(block.first, block.last))
        last = Offset(end - 1)
        return [
            row if row.entry else lost_row(max(start, row.first_offset), min(last, row.offset))
            for row in rows
            if start <= row.offset and row.first_offset < end
        ]


def _is_dense(segment: LocalSegment, only: Filter) -> bool:
    if only.keys:
        return False
    wanted = sum([each.size for each in map(segment.streams.get, only.streams) if each])
    return wanted > _DENSE_SHARE * segment.stream_bytes


def _may_match(segment: LocalSegment, only: Filter | None, start: Offset, end: Offset) -> bool:
    if only is None or not only.streams:
        return True
    summaries = map(segment.streams.get, (*only.streams, UNKNOWN_STREAM))
    return any(each and each.first < end and start <= each.last for each in summaries)
