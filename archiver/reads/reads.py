"""Answers native readers: pages of entries, and searches by time or for the last match."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from functools import partial

from msgspec.structs import replace

from corfu.archiver.files.catalog import REQUESTS_IN_FLIGHT_MAX, Catalog
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.entries import head_of_row
from corfu.archiver.files.file_tree import FileTree, overlapping
from corfu.archiver.files.key_indexes import KeyIndexReader
from corfu.archiver.files.manifest import DataFile
from corfu.archiver.files.outline import Outline
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import StoreError
from corfu.formats import sparse
from corfu.formats.archive_filter import ArchiveFilter
from corfu.formats.archive_results import EntryPage, FoundOffset, StartPassed
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.labels import NO_STREAM
from corfu.messages import UNKNOWN_STREAM, ReadArchive, SeekArchive
from corfu.messages.overloads import FindLastArchived
from corfu.types import Offset, StreamId

from .indexed_reads import IndexedRead, PagePlan
from .row_reducer import RowReducer

_PARTIAL_ROW_BYTES = 512
"""What a row counts towards its page's size for the work of building a partial entry."""

_OPENED_ROW_BYTES = 8192
"""What a row that is checked for deleted records counts towards a page. It bounds the work."""

_REDUCTION_MIN = 8
"""Removing other streams pays if it shrinks a block this many times."""

_SCANNED_PER_BYTE_MAX = 32
"""Limit on the bytes that are reduced for each byte of a page's size."""

_PAGE_S = 0.5
"""A page ends after this long. A quiet stream may need a request to the store for each record."""

_ROWS_S_MIN = 0.1
"""Time for the rows of a page whose first blocks were slow to load. If those do not fit in the
cache, each page loads them again, and would otherwise end after one row."""


def page_timer() -> Callable[[], bool]:
    """Return a function that tells whether a page that begins now must end, for its client.

    Its first call starts `_ROWS_S_MIN`, so do not call it before the page has a row.
    """
    now = asyncio.get_running_loop().time
    until, has_row = now() + _PAGE_S, False

    def is_late() -> bool:
        nonlocal until, has_row
        if not has_row:
            until, has_row = max(until, now() + _ROWS_S_MIN), True
        return now() >= until

    return is_late


async def read(
    catalog: Catalog,
    indexes: KeyIndexReader,
    reducer: RowReducer,
    view: ArchiveView,
    query: ReadArchive,
    bytes_max: int,
) -> EntryPage | StartPassed:
    """Answer a `ReadArchive` with a page of about `bytes_max`."""
    only, end = ArchiveFilter.decode(query.streams or ()), min(query.end, view.status.archived)
    if query.streams is not None:
        query = replace(query, streams=tuple(only.streams))
    lookups = IndexedRead(catalog, indexes, view, only, query.start, end)
    if (passed := _passed_start(view, query)) is not None:
        return passed
    if query.start >= end:
        raise StoreError(f"offset {query.start} is not archived")
    plan = await lookups.plan_page(_files_for(catalog, view, query))
    return await read_page(catalog, reducer, view, query, plan, bytes_max, only)


async def find_last(
    catalog: Catalog, indexes: KeyIndexReader, view: ArchiveView, query: FindLastArchived
) -> FoundOffset:
    """Return the highest offset that may match."""
    only, end = ArchiveFilter.decode(query.streams), min(query.end, view.status.archived)
    if not only.streams:
        return FoundOffset(None)
    lookups = IndexedRead(catalog, indexes, view, only, query.start, end)
    files = catalog.files_of(view.manifest, tuple(only.streams))
    return FoundOffset(await lookups.find_last(files))


def _files_for(catalog: Catalog, view: ArchiveView, query: ReadArchive) -> FileTree:
    return catalog.files_of(view.manifest, query.streams) if query.streams else view.manifest.files


async def read_page(
    catalog: Catalog,
    reducer: RowReducer,
    view: ArchiveView,
    query: ReadArchive,
    plan: PagePlan,
    bytes_max: int,
    only: ArchiveFilter,
) -> EntryPage:
    """Return the next page of a scan. Entries may lack the records that are not wanted."""
    streams = None if query.streams is None else {*query.streams, UNKNOWN_STREAM}
    (files, selections, end), omits_slots = plan, only.omits_slots

    def wants(contents: Contents) -> bool:
        if streams is None:
            return view.has_kept(contents)
        if contents.streams.keys().isdisjoint(streams):
            return False
        ranges = ((each, contents.streams.get(each)) for each in streams)
        return any(r and r.last >= max(query.start, view.start_of(each)) for each, r in ranges)

    parts: list[bytes | memoryview] = []
    if await _is_within_loss(catalog, view, query, end):
        parts.append(Row(query.start, NO_DETAILS, b"").encode())
    size, last, is_late = 0, -1, page_timer()
    # A read of no stream asks for all lost offsets.
    needs = partial(view.needs, query.streams or streams)
    if query.streams:
        first_files = _files_to_prefetch(catalog, view, query, plan, bytes_max)
        selections = await catalog.prefetch(first_files, wants, query.start, end, selections)
    runs = catalog.runs(
        files, wants, query.start, end, needs=needs, ahead_bytes=bytes_max, selections=selections
    )
    async with aclosing(runs):
        try:
            async for run in runs:
                # A lost range may share an offset with another file's entry.
                is_full = size >= bytes_max or (size > 0 and is_late())
                if is_full and (first := run.block.offsets[run.first]) > last:
                    end = first
                    break
                last, size = run.block.offsets[run.end - 1], size + len(data := run.data)
                contents = run.block.contents
                is_for_all = contents.lost_streams in ((), (UNKNOWN_STREAM,))
                is_large = len(data) > sparse.WHOLE_BYTES_MAX * (run.end - run.first)
                omits_streams = is_large and not omits_slots and _is_small_share(only, contents)
                is_reduced = omits_slots or omits_streams or (only.keys and is_large)
                has_deleted = view.has_deleted(contents)
                if is_for_all and not (is_reduced or has_deleted):
                    parts.append(data)
                    continue
                rows = (row for row in run.rows() if _concerns(view, query, row))
                kept = (view.without_deleted(e, reducer.codec) if has_deleted else e for e in rows)
                parts += (encoded := await reducer.encode_all(filter(None, kept), only))
                if omits_streams or (only.keys and is_large):
                    counted = max(sum(map(len, encoded)), len(data) // _SCANNED_PER_BYTE_MAX)
                    size += counted - len(data)
                is_cheap = (only.choice or only.keys) and not has_deleted
                size += (_PARTIAL_ROW_BYTES if is_cheap else _OPENED_ROW_BYTES) * (
                    run.end - run.first
                )
        except StoreError:
            if last < 0:
                raise
            # The rows so far are valid. The next page begins with the error.
            end = Offset(last + 1)
    progress = view.progress_of_all if streams is None else view.highest_progress(streams)
    return EntryPage(
        end,
        view.revision,
        view.deleted_until,
        progress.passed,
        memoryview(b"".join(parts)),
        progress.dropped_until,
        progress.dropped_in,
    )


def _is_small_share(only: ArchiveFilter, contents: Contents) -> bool:
    """Return True if a reader accepts partial entries, and wants little of a block."""
    if not only.choice:
        return False
    streams = contents.streams
    wanted = sum([streams[each].size for each in streams.keys() & only.streams])
    return _REDUCTION_MIN * wanted < sum([each.size for each in streams.values()])


def _files_to_prefetch(
    catalog: Catalog, view: ArchiveView, query: ReadArchive, plan: PagePlan, bytes_max: int
) -> list[DataFile]:
    """Return the files of which a page is likely to need only a few rows each."""
    streams = query.streams or ()
    start = max(query.start, min(map(view.start_of, streams)))
    files = overlapping(plan.files, start, plan.end)
    if plan.selections:
        return [file for file in files if file.name in plan.selections][:REQUESTS_IN_FLIGHT_MAX]
    return catalog.sparse_files(files, streams, bytes_max)


def _concerns(view: ArchiveView, query: ReadArchive, row: Row) -> bool:
    """Return False for the row of an abandoned file that had no kept record for this reader."""
    if (lost := row.details.lost_streams) is None:
        return True
    own = set(lost).intersection(query.streams) if query.streams else lost
    return any(row.offset >= view.start_of(stream) for stream in own)


async def _is_within_loss(
    catalog: Catalog, view: ArchiveView, query: ReadArchive, end: Offset
) -> bool:
    """Return True if a range lies between the first and the last offset of an abandoned file.

    Only those two offsets have rows, so the range would look empty (rule `missing-is-loud`).
    """
    if end <= view.start_of(UNKNOWN_STREAM):
        return False
    start, streams = query.start, query.streams or None
    runs = catalog.runs(
        _files_for(catalog, view, query).overlapping(start=end, end=start),
        lambda contents: UNKNOWN_STREAM in contents.streams,
        end,
        needs=lambda file, outline: outline.has_unknown and view.needs(streams, file, outline),
    )
    async with aclosing(runs):
        async for run in runs:
            firsts = (row.details.lost_from for row in run.rows() if _concerns(view, query, row))
            if any(first is not None and first < start for first in firsts):
                return True
    return False


def _passed_start(view: ArchiveView, query: ReadArchive) -> StartPassed | None:
    """Return the start that a reader has missed records of (rule `start-after-last-removed`)."""
    if query.start < view.status.log_start:
        return StartPassed(None, view.status.log_start)
    streams: tuple[StreamId, ...] = (NO_STREAM,) if query.streams is None else query.streams
    for state in map(view.state_of, streams):
        if query.start < state.start and state.start_revision > query.accepted:
            return StartPassed(state.stream, state.start)
        for key in view.partition_cutoffs.get(state.stream, ()):
            cutoff = view.manifest.partition_cutoffs[key]
            if query.start < cutoff.offset and cutoff.revision > query.accepted:
                return StartPassed(state.stream, view.complete_from(state.stream))
    return None


async def seek(catalog: Catalog, view: ArchiveView, query: SeekArchive) -> FoundOffset:
    """Return the first entry that is not older than a time."""

    def wants(contents: Contents) -> bool:
        return contents.newest_us >= query.time_us and view.has_kept(contents)

    def needs(file: DataFile, outline: Outline) -> bool:
        return outline.newest_us >= query.time_us and view.needs(None, file, outline)

    runs = catalog.runs(view.manifest.files, wants, view.status.log_start, query.end, needs=needs)
    async with aclosing(runs):
        async for run in runs:
            for row in run.rows():
                if (timestamp_us := head_of_row(row)[0]) >= query.time_us:
                    return FoundOffset(row.offset, timestamp_us)
    return FoundOffset(None)
