"""Background work on the stream index: writing, rebuilding, merging and verifying its files.

It is asynchronous, and uses only the ports. A step takes about 0.2 ms with the fast path.
"""

from __future__ import annotations

import errno
import sys
from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Protocol

from xxhash import xxh3_64_intdigest

from corfu.formats.stream_totals import TOTAL
from corfu.journal.format import DamagedRecordError, journal_name
from corfu.ports import (
    Allocate,
    Clock,
    DiskOperation,
    DiskWorker,
    Remove,
    Rename,
    Sync,
    SyncFolder,
    WriteAt,
)
from corfu.runtime.background_disk import execute, fetch
from corfu.types import OFFSET_MAX, Offset, State, SyncMode

from .extents import Extent, extents_of
from .index import SERIAL_AT, STATE_MASK, cell_length
from .index_pager import IndexPager
from .posting_file import (
    PAGE_POSTINGS,
    POSTINGS_PREFIX,
    PostingFile,
    PostingFileEncoder,
    page_digests,
    pages_between,
)
from .postings import POSTING_MAX, SPAN_MAX, PostingBuffer, first_offsets, merge_ranges, sections_of
from .stream_index import PAGE_TABLE, PostingIndex, clip

_NEW_NAME = f"{POSTINGS_PREFIX}new.tmp"
_MERGED_NAME = f"{POSTINGS_PREFIX}merged.tmp"
"""Names of files that are being written. The recovery of every version removes them."""

STEP_PAUSE_S = 0.001
"""Pause between two steps of building an index, in which the event loop handles requests."""

_STEP_POSTINGS = 1 << 13
"""Postings that one step sorts."""

_POSTINGS_PER_TOTAL = 4
"""The CPU time of adding up one stream's records in an entry or file, expressed in postings."""

_BACKLOG_STEPS_MAX = 64
"""Steps grow beyond this backlog, or a saturated unit would drop postings and then rebuild them."""

_NEW_FILE_POSTINGS = 1 << 18
_PYTHON_NEW_FILE_POSTINGS = 1 << 13
"""Most postings and offsets of a new file, with and without the fast path."""

_FILE_POSTINGS_MAX = 1 << 22
_READ_PAGES_MAX = 128
_MERGE_FILES_MAX = 32
_SMALL_FILE_POSTINGS = 4096
"""Files up to this size count as equally large."""

_IDLE_FLUSH_OFFSETS = 64
"""An idle unit writes a file for this many buffered offsets."""

_KEEP_BUFFERED_S = 1.5
"""Postings stay buffered for this long after they are written, which exceeds a follower's wait.

A parked Read can thus be answered before a trim without waiting for a page.
"""

_STEP_BYTES = 128 << 10
_RECORD_COST_BYTES = 4096
_JUNK_COST_BYTES = 256
"""The size of a step of a rebuild, and the CPU time of one offset expressed in bytes."""

_REBUILT_FILE_STEPS = 2048
_UNSTORED_OFFSETS_MAX = 4096
"""The rest of a gap waits for repair if it starts with this many offsets without a value."""

_IDLE_SPEEDUP = 8
_RETRY_S = 10.0


class IndexOwner(Protocol):
    """The unit whose index is written."""

    @property
    def idle(self) -> bool:
        """True if no entries are arriving."""

    @property
    def free_bytes(self) -> int:
        """The free space of the file system."""


class _DamagedFileError(Exception):
    """Internal signal that a posting file failed its digest, and is no longer used."""


def choose_merge(files: Sequence[PostingFile], *, idle: bool) -> Sequence[PostingFile]:
    """Return adjacent files of a chain that should be merged, or none.

    The result is several times as large as the largest of them, so a posting is rewritten only a
    few times. While entries arrive, merges of medium size wait for more files.
    """
    files = [file for file in files if 3 * file.count <= _FILE_POSTINGS_MAX]
    for first, oldest in enumerate(files):
        total, largest, chosen, end = 0, 0, 0, oldest.offsets.start
        for count, file in enumerate(files[first : first + _MERGE_FILES_MAX], 1):
            size = max(file.count, _SMALL_FILE_POSTINGS)
            total, largest = total + size, max(largest, size)
            fits = (
                total <= _FILE_POSTINGS_MAX and file.offsets.stop - oldest.offsets.start <= SPAN_MAX
            )
            if file.offsets.start != end or not fits:
                break
            end = file.offsets.stop
            waits = not idle and _NEW_FILE_POSTINGS < total < _FILE_POSTINGS_MAX // 2
            if total >= (10 if waits else 3) * largest:
                chosen = count
        if chosen:
            return files[first : first + chosen]
    return ()


class IndexWriter:
    """Keeps the files of a `PostingIndex` complete and few.

    The owner calls `poll` a few times per second while `run` is not running.
    """

    def __init__(
        self, index: PostingIndex, owner: IndexOwner, worker: DiskWorker, clock: Clock
    ) -> None:
        self._index = index
        self._store = index.store
        self._owner = owner
        self._execute = partial(execute, worker)
        self._fetch = partial(fetch, worker)
        self._pager = IndexPager(index.store.pages, worker, index.log)
        self._clock = clock
        self._file_postings = _NEW_FILE_POSTINGS if index.is_native else _PYTHON_NEW_FILE_POSTINGS
        self._step_postings = _STEP_POSTINGS
        self._merged: object = None
        """The state of the files when none of them needed a merge."""
        self._flushed: deque[tuple[float, int]] = deque()
        """Offsets below which the buffer may be dropped, each with the time for that."""
        self._polled: object = None
        self._flushed_at_closed = -1
        self._retry_at = 0.0
        self._logged_errno: int | None = None

    def poll(self) -> bool:
        """Release buffered postings, and return True if `run` may have work."""
        self._release_buffer()
        index, state = self._index, self._store.unit_state
        before, self._polled = (
            self._polled,
            (
                (index.changes, index.buffer.start, self._store.damage.repaired, self._owner.idle),
                (state.closed_until, state.trim_mark, state.chain_positions, len(state.lost)),
                self._clock.now() < self._retry_at,
            ),
        )
        return self._polled != before

    async def run(self) -> None:
        """Do all pending work. After a disk error, files are only deleted for a while."""
        try:
            await self._remove_obsolete()
            while self._clock.now() >= self._retry_at:
                await self._flush()
                with suppress(_DamagedFileError):
                    has_worked = await self._merge() or await self._rebuild()
                    if not (has_worked or await self._verify() or self._discard_outdated()):
                        return
                await self._remove_obsolete()
        except OSError as error:
            if error.errno != self._logged_errno:
                self._index.log(
                    f"the stream index is not written, so reads may scan: {error}; "
                    "check the disk space"
                )
            self._logged_errno, self._retry_at = error.errno, self._clock.now() + _RETRY_S
            self._polled = None
            self._index.obsolete += _NEW_NAME, _MERGED_NAME
            # The next run reports the error if it persists.
            with suppress(OSError):
                await self._remove_obsolete()

    # Writing the buffer.

    def _release_buffer(self) -> None:
        buffer, state = self._index.buffer, self._store.unit_state
        buffer.drop_below(state.trim_mark)
        while self._flushed and self._flushed[0][0] <= self._clock.now():
            buffer.drop_below(self._flushed.popleft()[1])
        if self._index.is_native and state.chain_positions:
            # The offset index remembers the result, which spares a lookup this walk.
            position, offset_index = state.chain_positions[-1], self._store.index
            start = position.first(Offset(max(buffer.start, position.start)))
            offset_index.stored_until(start, offset_index.end, position.step)

    async def _flush(self) -> None:
        """Write the buffered postings of closed offsets, if a restart would miss them."""
        index, buffer = self._index, self._index.buffer
        self._release_buffer()
        self._flushed_at_closed = self._store.unit_state.closed_until
        while (gaps := index.gaps(buffer.start, OFFSET_MAX)) and self._is_flush_due(gaps):
            if not (offsets := await self._pager.call(partial(self._first_stored, gaps))):
                return
            if offsets.start < buffer.start:
                # The buffer has dropped these postings while a page was read.
                continue
            step_postings = buffer.count(offsets.start, gaps[-1].stop) // _BACKLOG_STEPS_MAX
            self._step_postings = max(_STEP_POSTINGS, step_postings)
            offsets = first_offsets(buffer, offsets, self._file_postings)
            if await self._write(offsets, buffer):
                self._flushed.append((self._clock.now() + _KEEP_BUFFERED_S, offsets[-1] + 1))
        self._step_postings = _STEP_POSTINGS

    def _is_flush_due(self, gaps: Sequence[range]) -> bool:
        count, store = sum(map(len, gaps)), self._store
        return (
            count >= self._index.settings.index_flush_offsets
            or (self._owner.idle and count >= _IDLE_FLUSH_OFFSETS)
            or store.index.is_paged_out(gaps[0].start)
            or store.index.get(gaps[0].start) >> SERIAL_AT != store.journal.serial
            or self._index.buffer.count(gaps[0].start, gaps[-1].stop) >= self._file_postings // 2
        )

    def _first_stored(self, gaps: Iterable[range]) -> range | None:
        """Return the first consecutive offsets of a gap that have values, up to a file's limit."""
        offset_index = self._store.index
        for gap in gaps:
            for start in gap[:_UNSTORED_OFFSETS_MAX]:
                if offset_index.get(start) & STATE_MASK in (State.DATA, State.JUNK):
                    count = min(self._file_postings, SPAN_MAX // gap.step)
                    end = min(gap.stop, start + count * gap.step, self._stride_end(start))
                    return clip(gap, start, offset_index.stored_until(start, end, gap.step))
        return None

    def _stride_end(self, offset: int) -> Offset:
        """Return where a file that has an offset must end, so that its totals can be added up."""
        layout = self._store.unit_state.layout
        return OFFSET_MAX if layout is None else layout.stride_end(Offset(offset))

    # Rebuilding from the journal.

    async def _rebuild(self) -> bool:
        """Write one file for offsets that are not buffered. Return False if there are none."""
        index = self._index
        gaps = index.gaps(0, index.buffer.start)[::-1]
        if not (offsets := await self._pager.call(partial(self._first_stored, gaps))):
            return False
        self._check_room(0)
        buffer: PostingBuffer = index.implementation.PostingBuffer(offsets.start, sys.maxsize)
        done = cost_bytes = 0
        for _ in range(_REBUILT_FILE_STEPS):
            count, cost_bytes = await self._index_entries(offsets[done:], buffer)
            done += count
            if done == len(offsets) or buffer.count(0, OFFSET_MAX) >= self._file_postings // 2:
                break
            await self._pause(cost_bytes)
        await self._write(offsets[:done], buffer)
        await self._pause(cost_bytes)
        return True

    def _discard_outdated(self) -> bool:
        """Have one file without totals rebuilt. The others serve lookups until their turn."""
        for file in reversed(self._index.files):
            if file.totals is None and self._has_room(2 * file.size):
                self._index.remove(file)
                return True
        return False

    async def _index_entries(self, offsets: range, buffer: PostingBuffer) -> tuple[int, int]:
        """Add the first of these offsets to a buffer. Return their number and cost in bytes."""
        plan = partial(self._plan_step, offsets)
        count, cost_bytes, entries, extents = await self._pager.call(plan)
        for extent in extents:
            name, length = journal_name(extent.serial), extent.end - extent.start
            data = memoryview(await self._fetch(name, extent.start, length))
            await self._pager.call(partial(self._parse, extent, data, entries))
        for offset, entry in entries.items():
            buffer.put(offset, entry)
        return count, cost_bytes

    def _plan_step(self, offsets: range) -> tuple[int, int, dict[Offset, bytes], list[Extent]]:
        """Return a step's number of offsets, its cost, its entries, and the ranges to read."""
        store, count, cost_bytes = self._store, 0, 0
        entries: dict[Offset, bytes] = {}
        for offset in map(Offset, offsets):
            cell, count = store.index.get(offset), count + 1
            if cell & STATE_MASK == State.JUNK:
                cost_bytes += _JUNK_COST_BYTES
            else:
                cached = store.memory.entry(offset)
                # An entry that cannot be read stays empty, and then matches every filter.
                entries[offset] = b"" if cached is None else cached.entry
                cost_bytes += _RECORD_COST_BYTES + cell_length(cell)
            if cost_bytes >= _STEP_BYTES:
                break
        wanted = [at for at in entries if not entries[at] and store.state(at) is State.DATA]
        return count, cost_bytes, entries, extents_of(store.index, wanted)

    def _parse(self, extent: Extent, data: memoryview, entries: dict[Offset, bytes]) -> None:
        store = self._store
        for position, cell, offset in extent.records:
            if store.index.get(offset) == cell:
                with suppress(DamagedRecordError):
                    header, body = store.parse(cell, data[position - extent.start :])
                    entries[offset] = bytes(body) if header.offset == offset else b""

    # Merging and verifying.

    async def _merge(self) -> bool:
        """Merge some files into one. Return False if none need that."""
        state = self._index.changes, self._owner.idle, self._store.unit_state.layout
        if state == self._merged:
            return False
        # The search needs no state of the fast path, so it gets a step of its own.
        await self._clock.sleep(0)
        self._merged = state
        for chain in self._index.chains.values():
            # A partly trimmed file is left alone, so that the next trim can delete it. So is one
            # within which a restriping has changed the stride, which makes its totals estimates.
            whole = [
                file
                for file in chain
                if file.totals is not None
                and file.offsets.start >= self._store.unit_state.trim_mark
                and file.offsets[-1] < self._stride_end(file.offsets.start)
            ]
            for _, alike in groupby(whole, lambda file: self._stride_end(file.offsets.start)):
                if files := choose_merge(list(alike), idle=self._owner.idle):
                    self._merged = None
                    if self._has_room(sum(file.size for file in files)):
                        await self._merge_files(files)
                        return True
        return False

    async def _merge_files(self, files: Sequence[PostingFile]) -> None:
        """Merge adjacent files, with one range of postings in memory at a time."""
        start, step = files[0].offsets.start, files[0].offsets.step
        encoder = self._encoder(range(start, files[-1].offsets.stop, step))
        inputs = [
            (each, await self._read_table(each), each.offsets.start - start) for each in files
        ]
        firsts = [(memoryview(table)[: file.pages], shift) for file, table, shift in inputs]
        range_pages = self._file_postings // PAGE_POSTINGS // 2
        await self._execute(Allocate(_MERGED_NAME, 0))
        for low, end in merge_ranges(firsts, range_pages, 0, POSTING_MAX + 1):
            parts = []
            for file, table, shift in inputs:
                if pages := pages_between(table, low - shift, end - 1 - shift):
                    parts += [(each, shift) for each in await self._read_pages(file, table, pages)]
            writes = await self._merge_postings(_MERGED_NAME, encoder, parts, low, end)
            await self._execute(*writes)
            await self._pause(2 * sum(len(each.data) for each in writes))
        totals = await self._merge_totals([await self._read_totals(file) for file in files])
        await self._publish(_MERGED_NAME, encoder, (), totals)

    async def _merge_postings(
        self,
        name: str,
        encoder: PostingFileEncoder,
        parts: Sequence[tuple[bytes, int]],
        low: int = 0,
        end: int = POSTING_MAX + 1,
    ) -> list[WriteAt]:
        """Merge sorted postings within `[low, end)` in steps. Return the full pages' writes."""
        columns = [(memoryview(data).cast("Q"), shift) for data, shift in parts]
        writes = []
        for first, stop in merge_ranges(columns, self._step_postings, low, end):
            await self._clock.sleep(0)
            postings = self._index.implementation.merge_postings(parts, first, stop - 1)
            writes.append(WriteAt(name, encoder.position, encoder.add(postings)))
        return [each for each in writes if each.data]

    async def _merge_totals(self, parts: Sequence[bytes]) -> bytes:
        """Combine encoded totals in steps, each for a range of streams."""
        # A total starts with its stream, a u32.
        streams = [memoryview(part).cast("I")[:: TOTAL.size // 4] for part in parts]
        count, merged = self._step_postings // _POSTINGS_PER_TOTAL, []
        for low, end in merge_ranges([(each, 0) for each in streams], count, 0, 1 << 32):
            await self._clock.sleep(0)
            rows = [
                part[bisect_left(ids, low) * TOTAL.size : bisect_left(ids, end) * TOTAL.size]
                for part, ids in zip(parts, streams, strict=True)
            ]
            merged.append(self._index.implementation.merge_totals(b"".join(rows)))
        return b"".join(merged)

    async def _verify(self) -> bool:
        """Reread one file for a scrub. Return False if none is left."""
        if not self._index.unverified:
            return False
        if self._index.has(file := self._index.unverified.pop()):
            position, footer = sum(file.totals_extent), file.footer()
            found = await self._fetch(file.name, position, len(footer), fresh=True)
            self._check_intact(file, is_intact=found == footer)
            await self._read_totals(file)
            table = await self._read_table(file)
            for first in range(0, file.pages, _READ_PAGES_MAX):
                pages = range(first, min(file.pages, first + _READ_PAGES_MAX))
                await self._pause(sum(map(len, await self._read_pages(file, table, pages))))
        return True

    async def _read_table(self, file: PostingFile) -> array[int]:
        data = await self._fetch(file.name, *file.table_extent) if file.count else b""
        self._check_intact(file, is_intact=xxh3_64_intdigest(data) == file.table_digest)
        return array("Q", data)

    async def _read_totals(self, file: PostingFile) -> bytes:
        if file.totals is None or not file.totals[0]:
            return b""
        data = await self._fetch(file.name, *file.totals_extent)
        self._check_intact(file, is_intact=xxh3_64_intdigest(data) == file.totals[1])
        return data

    async def _read_pages(self, file: PostingFile, table: array[int], pages: range) -> list[bytes]:
        """Read and verify pages, in one piece for each step."""
        pieces = []
        for first in pages[::_READ_PAGES_MAX]:
            end = min(pages.stop, first + _READ_PAGES_MAX)
            pieces.append(await self._fetch(file.name, *file.pages_extent(range(first, end))))
            digests = table[file.pages + first : file.pages + end]
            self._check_intact(file, is_intact=page_digests(pieces[-1]) == digests)
        return pieces

    def _check_intact(self, file: PostingFile, *, is_intact: bool) -> None:
        if not is_intact:
            self._index.mark_damaged(file)
            raise _DamagedFileError

    async def _pause(self, cost_bytes: int) -> None:
        """Wait for the time that the rate limit allots to a step, and keep the buffer small."""
        rate = self._index.settings.index_bytes_s * (_IDLE_SPEEDUP if self._owner.idle else 1)
        await self._clock.sleep(cost_bytes / rate)
        if self._store.unit_state.closed_until != self._flushed_at_closed:
            await self._flush()

    # Disk access.

    def _has_room(self, size: int) -> bool:
        """Return True if a file leaves enough space for the next journal file."""
        return self._owner.free_bytes >= size + self._index.settings.journal_file_bytes

    def _check_room(self, size: int) -> None:
        if not self._has_room(size):
            raise OSError(errno.ENOSPC, "the remaining disk space is kept for entries")

    def _encoder(self, offsets: range) -> PostingFileEncoder:
        return PostingFileEncoder(offsets, self._store.unit_state.incarnation)

    async def _write(self, offsets: range, buffer: PostingBuffer) -> bool:
        """Write a file. Return False if the buffer has dropped some of its postings meanwhile."""
        encoder, step_postings = self._encoder(offsets), self._step_postings
        writes: list[WriteAt] = []
        totals: list[bytes] = []
        for section in sections_of(buffer, offsets, step_postings):
            # The first section has a posting for each stream of an entry, like the totals.
            has_totals = not totals
            length = step_postings // _POSTINGS_PER_TOTAL if has_totals else len(offsets)
            parts, rest = [], offsets
            while rest:
                await self._clock.sleep(0 if self._owner.idle else STEP_PAUSE_S)
                part = first_offsets(buffer, rest[:length], step_postings, section)
                rest = rest[len(part) :]
                postings = buffer.encode(part.start, min(part.stop, offsets[-1] + 1), section)
                parts.append((postings, part.start - offsets.start))
                if has_totals:
                    index = self._store.index
                    totals.append(buffer.totals(index, part.start, part.stop, part.step))
                # Checked last, because the fast path may drop postings at any time.
                if offsets.start < buffer.start:
                    return False
            writes += await self._merge_postings(_NEW_NAME, encoder, parts)
        merged_totals = await self._merge_totals(totals)
        self._check_room(encoder.position + len(merged_totals))
        await self._publish(_NEW_NAME, encoder, (Allocate(_NEW_NAME, 0), *writes), merged_totals)
        return True

    async def _publish(
        self,
        temporary: str,
        encoder: PostingFileEncoder,
        operations: Sequence[DiskOperation],
        totals: bytes,
    ) -> None:
        """Complete a file after these operations, and start using it."""
        # A damaged file of the same name may still wait for its removal.
        await self._remove_obsolete()
        position, (file, data) = encoder.position, encoder.finish(totals)
        file = self._index.with_unique_name(file)
        write, rename = WriteAt(temporary, position, data), Rename(temporary, file.name)
        if self._store.unit_state.sync is SyncMode.ALWAYS:
            await self._execute(*operations, write, Sync(temporary), rename, SyncFolder())
        else:
            await self._execute(*operations, write, rename)
        self._index.add(file)
        self._index.cache.put((file, PAGE_TABLE), encoder.table)
        self._logged_errno = None

    async def _remove_obsolete(self) -> None:
        index = self._index
        for files in index.chains.values():
            while files and files[0].offsets[-1] < self._store.unit_state.trim_mark:
                index.remove(files[0])
        while index.obsolete:
            await self._execute(Remove(index.obsolete.pop()))
