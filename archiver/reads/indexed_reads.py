"""Finds the files and rows that a reader of some streams and keys needs."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from corfu.archiver.files.catalog import REQUESTS_IN_FLIGHT_MAX, Catalog, RowSelection
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.key_index_file import stream_key_hashes
from corfu.archiver.files.key_indexes import KeyIndexReader, KeyMatches
from corfu.archiver.files.manifest import DataFile
from corfu.archiver.files.view import ArchiveView
from corfu.formats.archive_filter import ArchiveFilter
from corfu.types import Offset, StreamId

_LOOKUP_S = 0.3
"""No further indexes are read after this long, because a client repeats its query after 1 s."""

_ROWS_MAX = 4096
"""No further indexes are read for a page that has this many rows."""

_FIRST_BATCH_FILES = 4
"""The number of concurrent lookups grows, because a frequent key needs only the first file."""


class PagePlan(NamedTuple):
    """The files of a page that ends at `end`, and the rows of those that have an index, by name."""

    files: Sequence[DataFile]
    selections: Mapping[str, RowSelection]
    end: Offset


class IndexedRead:
    """The lookups of one query for the offsets `[start, end)` of some streams."""

    def __init__(
        self,
        catalog: Catalog,
        indexes: KeyIndexReader,
        view: ArchiveView,
        only: ArchiveFilter,
        start: Offset,
        end: Offset,
    ) -> None:
        self._catalog = catalog
        self._indexes = indexes
        self._view = view
        self._streams = only.streams
        self._hashes = [h for stream in only.streams for h in stream_key_hashes(stream, only.keys)]
        self._start, self._end = start, end
        self._now = asyncio.get_running_loop().time
        self._late_at = self._now() + _LOOKUP_S

    def _may_match(self, file: DataFile) -> bool:
        """Return False if the manifest or a Bloom filter shows that a file is not needed."""
        if file.end <= self._start or file.start >= self._end:
            return False
        if self._hashes and self._indexes.cache.excludes(file, self._hashes):
            return False
        outline = self._catalog.known_outline(file)
        return outline is None or self._view.needs(self._streams, file, outline)

    async def plan_page(self, files: Sequence[DataFile]) -> PagePlan:
        """Return what to read of the streams' files. The page has at least the first offset."""
        if not self._hashes:
            return PagePlan(files, {}, self._end)
        candidates, needed, selections = filter(self._may_match, files), [], {}
        rows, batch_size = 0, _FIRST_BATCH_FILES
        while batch := list(islice(candidates, batch_size)):
            is_full = rows >= _ROWS_MAX or self._now() >= self._late_at
            if is_full and batch[0].start > self._start:
                self._end = batch[0].start
                break
            for file, found in zip(batch, await self._find(batch, only_last=False), strict=True):
                if found is None:
                    needed.append(file)
                    continue
                self._end = min(self._end, found.end)
                if found.rows:
                    needed.append(file)
                    selections[file.name] = found.rows
                    rows += sum(len(offsets or ()) for offsets in found.rows.values())
            batch_size = REQUESTS_IN_FLIGHT_MAX
        return PagePlan(needed, selections, self._end)

    async def _find(self, files: Sequence[DataFile], *, only_last: bool) -> list[KeyMatches | None]:
        if not self._hashes:
            return [None] * len(files)
        start, end = self._start, self._end
        finds = [
            self._indexes.find(f, self._hashes, start, end, only_last=only_last) for f in files
        ]
        return await asyncio.gather(*finds)

    async def find_last(self, files: Sequence[DataFile]) -> Offset | None:
        """Return the highest offset that may match, or None if none does. May raise StoreError."""
        self._start = max(self._start, min(map(self._view.start_of, self._streams)))
        candidates = filter(self._may_match, sorted(files, key=attrgetter("end"), reverse=True))
        last, batch_size = None, _FIRST_BATCH_FILES
        while self._start < self._end and (batch := list(islice(candidates, batch_size))):
            if self._now() >= self._late_at:
                # The client continues its search below this offset.
                return Offset(min(batch[0].end, self._end) - 1)
            for file, found in zip(batch, await self._find(batch, only_last=True), strict=True):
                if (
                    file.end > self._start
                    and (own := await self._last_in(file, found)) >= self._start
                ):
                    last, self._start = Offset(own), Offset(own + 1)
            batch_size = REQUESTS_IN_FLIGHT_MAX
        return last

    async def _last_in(self, file: DataFile, found: KeyMatches | None) -> int:
        """Return the highest offset below the end that may match in a file, or -1."""
        if found is None:
            return await self._last_of_streams(file)
        last = max([-1, *(max(offsets) for offsets in found.rows.values() if offsets)])
        if unindexed := [number for number, offsets in found.rows.items() if offsets is None]:
            blocks = await self._catalog.blocks(file)
            ends = _last_offsets([blocks[n].contents for n in unindexed], self._streams, self._end)
            last = max([last, *ends])
        return min(last, self._end - 1)

    async def _last_of_streams(self, file: DataFile) -> int:
        catalog, streams, end = self._catalog, self._streams, self._end
        if (last := max([-1, *_last_offsets([await catalog.summary(file)], streams, end)])) < end:
            return last
        lasts = _last_offsets([each.contents for each in await catalog.blocks(file)], streams, end)
        last = max([-1, *(each for each in lasts if each < end)])

        def spans_end(contents: Contents) -> bool:
            return any(each >= end for each in _last_offsets([contents], streams, end))

        async with aclosing(catalog.runs([file], spans_end, self._start, end)) as runs:
            async for run in runs:
                last = max(last, run.block.offsets[run.end - 1])
        return last


def _last_offsets(
    parts: Iterable[Contents], streams: Collection[StreamId], end: Offset
) -> list[Offset]:
    """Return the last offset of each stream in each block or file where it begins below `end`."""
    ranges = (contents.streams.get(stream) for contents in parts for stream in streams)
    return [each.last for each in ranges if each is not None and each.first < end]
