"""`Cleaner`: the background task that frees an embedded log's disk space.

It moves the older journal files to segments, and applies the streams' policies to those. Until the
log has a table, a limit or a deletion, it copies nothing.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from corfu.api.policy_arguments import TOMBSTONES_S
from corfu.embedded.compaction import (
    CompactionPass,
    Policies,
    StalePolicyError,
    check_policies,
    due_streams,
)
from corfu.embedded.context import LocalContext
from corfu.embedded.index import LocalIndex
from corfu.embedded.manifest import LocalManifest
from corfu.embedded.retention import RetentionPlanner
from corfu.embedded.rewriter import SegmentRewriter
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import OpenRow, stream_sizes, time_us_of
from corfu.embedded.segment import POSTINGS_MAX, LocalSegment
from corfu.errors import CorfuError
from corfu.formats.filters import Filter
from corfu.messages import UNKNOWN_STREAM, StreamPolicy
from corfu.runtime.event_loop import background_task, wait_until_done
from corfu.runtime.loggers import LOG
from corfu.types import Offset, StreamId

TABLE_POLICY = StreamPolicy(inherits=False, compacts=True, tombstones_s=TOMBSTONES_S)

_INTERNAL_TABLE_POLICY = StreamPolicy(inherits=False, compacts=True, tombstones_s=60)
"""A queue deletes rows for most jobs. Its readers load the table again if they miss a tombstone."""

_POLL_S, _RETRY_S, _INDEX_TIMEOUT_S = 2.0, 10.0, 60.0

_START_DELAY_S = 1.0

_JOURNAL_AGE_S_MAX = 45
"""Size limits and erasures wait at most this long for entries to leave the journal."""

_PURGE_RETRY_S = 600.0
"""Each purge replaces the journal's files, so a failed one is not repeated sooner."""

_MOVED_OFFSETS_MAX = 16_384
"""This keeps a step so short that even a program that exits at once completes it."""

_MERGED_MIN, _MERGED_MAX = 4, 32

_JOURNAL_FILES_MAX, _READ_BYTES_PER_APPENDED = 4, 8
"""Beyond so many journal files, each appended byte waits for the cleaner to read so many."""


class CleanedLog(Protocol):
    """The log whose journal is cleaned."""

    async def free_journal(self, end: Offset, *, purges: bool = False) -> None:
        """Free the journal's files below `end`. With `purges`, wait for their removal."""

    async def finish_journal_file(self) -> Offset:
        """Start a new journal file, and return a durable tail above all earlier files."""

    def resume_appends(self) -> None:
        """Check `Cleaner.delays_appends` again."""


class Cleaner:
    """Runs one round of steps at a time: for each journal file, change of a stream, or timer."""

    def __init__(self, log: CleanedLog, context: LocalContext, index: LocalIndex) -> None:
        self._log = log
        self._context = context
        self._catalog = context.catalog
        self._store = context.store
        self._names = context.names
        self._loop = context.loop
        self._wall_us = context.wall_us
        self._reader = RowReader(self._catalog, self._store, index, self._fetch, _INDEX_TIMEOUT_S)
        self._rewriter = SegmentRewriter(self._reader, context.worker)
        self._retention = RetentionPlanner(self._reader)
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = self._is_closing = self._is_stopped = False
        self._serial = 0
        self._full_at = -math.inf
        self._purge_at: float | None = None
        """When the unpurged erasures are due, once a round has seen them."""
        self._owed_bytes = 0
        self._problem = ""

    # Scheduling.

    def wake(self) -> None:
        """Have another round run."""
        self._is_due = True
        if not self._is_stopped and (self._task is None or self._task.done()):
            self._task = background_task(self._loop, self._run())

    def on_commit(self, appended_bytes: int) -> None:
        """Account for a commit of the journal."""
        journal = self._store.journal
        if self._lock.locked() and journal.file_count > _JOURNAL_FILES_MAX:
            self._owed_bytes += _READ_BYTES_PER_APPENDED * appended_bytes
        if self._serial != journal.serial and (
            self._names.known or self._catalog.manifest.revision
        ):
            is_first, self._serial = not self._serial, journal.serial
            if is_first and self._task is None:
                # The work that an earlier run has left must not slow this program's start.
                self._timer = self._loop.call_later(_START_DELAY_S, self.wake)
            else:
                self.wake()

    def on_full_disk(self) -> None:
        """Have a round run, at most once per `_POLL_S`."""
        if self._loop.time() >= self._full_at + _POLL_S:
            self._full_at = self._loop.time()
            self.wake()

    @property
    def delays_appends(self) -> bool:
        """Whether appends must wait, because the journal grows faster than it is cleaned."""
        return self._owed_bytes > self._store.file_bytes and self._lock.locked()

    async def finish(self, timeout_s: float) -> None:
        """Wait for the present round, or run the first one or a purge, and then stop."""
        self._is_closing = True
        if self._catalog.manifest.unpurged or (self._task is None and self._timer is not None):
            self.wake()
        if self._task is not None:
            await wait_until_done(self._task, timeout_s)
        self.stop()

    def stop(self) -> None:
        """Stop permanently. The next open removes an unfinished segment."""
        self._is_stopped = True
        for each in (self._task, self._timer):
            if each is not None:
                each.cancel()

    async def _run(self) -> None:
        while self._is_due:
            self._is_due = False
            try:
                async with self._lock:
                    await self._round()
            finally:
                self._owed_bytes = 0
                self._log.resume_appends()
        if self._timer is not None:
            self._timer.cancel()
        if (pause_s := self._pause_s()) < math.inf:
            self._timer = self._loop.call_later(pause_s, self.wake)

    def _pause_s(self) -> float:
        if self._problem or self._catalog.reserve.is_in_use:
            return _RETRY_S
        manifest, policies = self._catalog.manifest, self._policies()
        waits = [
            p.tombstones_s for s, p in policies.items() if manifest.state_of(s).tombstones_until
        ]
        pauses = [each / 10 for each in waits if each]
        if (age_s := self._journal_age_s_max()) < math.inf:
            pauses.append(min(_RETRY_S, age_s / 10))
        return max(_POLL_S, min(pauses, default=math.inf))

    async def _round(self) -> None:
        """Run every step, since one may free the space for lack of which another has failed."""
        catalog, problem = self._catalog, ""
        for step in (
            catalog.reserve.restore,
            self._remove_deleted,
            self._move_due,
            self._raise_starts,
            self._remove_deleted,
            self._compact_due,
            self._apply_erasures,
            self._purge_erased,
            self._merge,
            catalog.reserve.restore,
        ):
            try:
                # The change of a policy has asked for another round.
                with suppress(StalePolicyError):
                    await step()
            except (OSError, CorfuError) as error:
                problem = problem or getattr(error, "strerror", None) or str(error)
        if problem and problem != self._problem:
            LOG.warning("the embedded log cannot free space, and keeps trying: %s", problem)
        self._problem = problem

    async def _fetch(self, name: str, position: int, length: int) -> bytes:
        results: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._context.worker.fetch(name, position, length, results.put_nowait)
        data, was_delaying = await results.get(), self.delays_appends
        self._owed_bytes = max(0, self._owed_bytes - length)
        if was_delaying and not self.delays_appends:
            self._log.resume_appends()
        if data is None:
            # The error may pass, so the rows must not be recorded as lost.
            raise OSError(errno.EIO, f"{name} cannot be read")
        return data

    # Policies.

    @property
    def _is_enabled(self) -> bool:
        """False for a folder of an earlier version, until its user asks for a deletion."""
        return self._store.cleans_by_default or self._catalog.manifest.revision > 0

    def _policies(self) -> Policies:
        """Return the policies that delete records."""
        if not self._is_enabled:
            return {}
        stored = {s: each.policy for s, each in self._catalog.manifest.streams.items()}
        limits = {
            s: p
            for s, p in stored.items()
            if p.compacts or p.time_s or p.size_bytes or p.deletes_finished
        }
        tables = {
            e.id: _INTERNAL_TABLE_POLICY if ":" in e.name else TABLE_POLICY
            for e in self._names.tables
        }
        return tables | limits

    def holds(self, only_queues: bool) -> dict[StreamId, Offset]:
        """Return the lowest offset that may be unfinished, for each stream with a consumer."""
        cursors = self._context.coordinator.lowest_cursors(only_queues=only_queues)
        return {id_: at for name, at in cursors.items() if (id_ := self._names.known.get(name))}

    def _compacted(self) -> Policies:
        return {stream: policy for stream, policy in self._policies().items() if policy.compacts}

    def _journal_age_s_max(self) -> float:
        manifest, policies = self._catalog.manifest, self._policies().values()
        limits = [limit for each in policies for limit in (each.time_s, each.lag_s_max) if limit]
        has_erasures = manifest.erasures or manifest.unpurged
        if has_erasures or any(p.size_bytes or p.deletes_finished for p in policies):
            limits.append(_JOURNAL_AGE_S_MAX)
        return min(limits, default=math.inf)

    # Steps.

    async def _move_due(self) -> None:
        catalog, journal, tail = self._catalog, self._store.journal, self._context.tail
        if not self._is_enabled:
            return
        await self._log.free_journal(catalog.manifest.journal_start)
        if (age_s := self._journal_age_s_max()) < math.inf and (at := catalog.journal_start) < tail:
            page = await self._reader.page(None, at, Offset(at + 1))
            # The page is empty if the journal begins with the parts of a large append.
            if all(time_us_of(row) <= self._wall_us() - 1e6 * age_s for row in page.rows):
                await self._move(tail)
        # The last finished file stays, so that recent transactions and followers see all changes.
        kept = journal.serial if journal.spare_refused else max(journal.live, default=0)
        deleted = [catalog.manifest.deleted_until, *(each.start for each in self._names.dropped)]
        await self._move(tail if self._policies() else min(tail, max(deleted)), kept)

    async def _move(self, end: Offset, serial_end: float = math.inf) -> None:
        """Move the entries below `end` that are in the journal files below `serial_end`."""
        catalog, store = self._catalog, self._store
        while (start := catalog.journal_start) < end:
            stop = min(end, start + _MOVED_OFFSETS_MAX)
            serial, stop, size = store.first_file(range(start, stop))
            if serial >= serial_end:
                return
            compaction = None
            if 4 * size >= store.file_bytes or stop - start == _MOVED_OFFSETS_MAX:
                # Most replaced records of a busy table are then never copied.
                compaction = CompactionPass(catalog, self._compacted(), self._wall_us())
                await compaction.find_latest(self._reader, start, stop)
            store.journal.spare_pool.grows = False
            await self._rewriter.move(stop, compaction)
            await self._log.free_journal(catalog.manifest.journal_start)

    async def _raise_starts(self) -> None:
        catalog, before = self._catalog, self._catalog.manifest
        starts = await self._retention.new_starts(self._policies(), self._wall_us(), self.holds)
        stored = {stream for each in catalog.segments for stream in each.streams}
        dropped = [each for each in self._names.dropped if each.start <= catalog.journal_start]
        for table in dropped:
            if table.id in stored and catalog.start_of(table.id) < table.start:
                starts[table.id] = table.start
        gone = [] if UNKNOWN_STREAM in stored else [e.id for e in dropped if e.id not in stored]

        def edit(manifest: LocalManifest) -> None:
            check_policies(before, manifest, starts)
            for stream, start in starts.items():
                manifest.raise_starts([stream], start)
            for stream in gone:
                manifest.streams.pop(stream, None)

        if starts or before.streams.keys() & gone:
            await catalog.commit(edit)
        self._names.forget_dropped(gone)

    async def _remove_deleted(self) -> None:
        """Drop the segments without live records, and rewrite those that are half deleted."""
        catalog = self._catalog
        dead = {
            each.file
            for each in catalog.segments
            if all(own.last < catalog.start_of(stream) for stream, own in each.streams.items())
        }

        def edit(manifest: LocalManifest) -> None:
            manifest.segments = [each for each in manifest.segments if each not in dead]

        if dead:
            await catalog.commit(edit)
        await catalog.remove_obsolete()
        is_full = catalog.reserve.is_in_use or self._store.journal.spare_refused is not None
        for segment in catalog.segments:
            own = segment.streams
            deleted = sum(each.bytes_below(catalog.start_of(s)) for s, each in own.items())
            if (10 if is_full else 2) * deleted >= sum(each.size for each in own.values()):
                await self._rewriter.replace([segment])

    async def _compact_due(self) -> None:
        bytes_min = self._store.file_bytes // 4
        await self._compact(
            due_streams(self._catalog, self._compacted(), self._wall_us(), bytes_min)
        )

    async def _compact(self, policies: Policies) -> CorfuError | None:
        """Compact the segments of some streams. Return the error of a skipped entry, if any."""
        catalog, end, only = self._catalog, self._catalog.journal_start, Filter(frozenset(policies))
        before = catalog.manifest
        while policies:
            check_policies(before, catalog.manifest, policies)
            compaction = CompactionPass(catalog, policies, self._wall_us())
            await compaction.find_latest(self._reader, catalog.log_start, end)
            for segment in catalog.segments_between(0, end):
                at, changes = segment.file.start, False
                while at < segment.file.end and not changes:
                    rows, at = await self._reader.page(only, at, segment.file.end)
                    changes = any(compaction.compact(row) is not row for row in rows)
                if changes:
                    await self._rewriter.replace([segment], compaction)
            await catalog.commit(partial(compaction.record_completion, self._wall_us()))
            if compaction.end >= end:
                return compaction.unreadable
        return None

    async def _apply_erasures(self) -> None:
        catalog, segments = self._catalog, dict[LocalSegment, None]()
        due = [each for each in catalog.manifest.erasures if each.until <= catalog.journal_start]
        for erasure in due:
            async for row in self._reader.find_erased(erasure):
                segments |= dict.fromkeys(catalog.segments_between(row.offset, row.offset + 1))
        for segment in segments:
            await self._rewriter.replace([segment])

        def edit(manifest: LocalManifest) -> None:
            applied = set(due)
            manifest.erasures = [each for each in manifest.erasures if each not in applied]

        if due:
            await catalog.commit(edit)

    async def _merge(self) -> None:
        while run := _mergeable(self._catalog.segments, self._store.file_bytes):
            await self._rewriter.replace(run)

    # Purging.

    async def _purge_erased(self) -> None:
        """Purge the streams with erasures, after a delay in which others can join them."""
        if not self._catalog.manifest.unpurged:
            return
        if self._purge_at is None:
            self._purge_at = self._loop.time() + _JOURNAL_AGE_S_MAX
        if self._is_closing or self._loop.time() >= self._purge_at:
            self._purge_at = self._loop.time() + _PURGE_RETRY_S
            await self._purge(())

    async def purge(self, stream: StreamId | None) -> None:
        """Apply all policies, and remove from all files what one stream, or any, has deleted.

        Raises:
            OSError: A file could not be read or written.
            CorfuError: An entry that may have a deleted record cannot be decoded.
        """
        try:
            async with self._lock:
                if not self._is_enabled:
                    await self._catalog.commit(lambda _: None)
                while True:
                    with suppress(StalePolicyError):
                        return await self._purge(None if stream is None else [stream])
        finally:
            self.wake()

    async def _purge(self, streams: Collection[StreamId] | None) -> None:
        """Purge all streams, or some and those with erasures."""
        catalog, erased = self._catalog, self._catalog.manifest.unpurged
        await self._remove_deleted()
        # The journal's new files may need the space that the first move frees.
        await self._move(self._context.tail)
        await catalog.reserve.restore()
        await self._move(await self._log.finish_journal_file())
        await self._log.free_journal(catalog.manifest.journal_start, purges=True)
        await self._raise_starts()
        await self._remove_deleted()
        await self._apply_erasures()
        for segment in catalog.segments:
            for stream in [None] if streams is None else sorted({*streams, *erased}):
                if await self._has_trimmed(segment, stream):
                    await self._rewriter.replace([segment])
                    break

        def edit(manifest: LocalManifest) -> None:
            manifest.unpurged = {
                s: at for s, at in manifest.unpurged.items() if erased.get(s) != at
            }

        if erased:
            await catalog.commit(edit)
            self._purge_at = None
        own = {s: p for s, p in self._compacted().items() if streams is None or s in streams}
        if (error := await self._compact(own)) is not None:
            raise error

    async def _has_trimmed(self, segment: LocalSegment, stream: StreamId | None) -> bool:
        catalog = self._catalog
        if (unknown := segment.streams.get(UNKNOWN_STREAM)) is not None:
            streams = [UNKNOWN_STREAM, *catalog.manifest.streams] if stream is None else [stream]
            end = min(segment.file.end, max(map(catalog.start_of, streams)))
            async for row in self._reader.rows(None, unknown.first, end):
                if row.entry and UNKNOWN_STREAM in stream_sizes(row, catalog.codec):
                    # This raises the reason why the entry's records cannot be told apart.
                    OpenRow(row, catalog.codec)
            if unknown.first < end:
                return True
        own = segment.streams.items()
        return any(stream in (None, s) and each.first < catalog.start_of(s) for s, each in own)


def _mergeable(segments: Sequence[LocalSegment], bytes_max: int) -> Sequence[LocalSegment]:
    """Return adjacent segments that fit in one, which is at least twice as large as each."""
    for first in range(len(segments)):
        total = largest = postings = chosen = 0
        for count, segment in enumerate(segments[first : first + _MERGED_MAX], 1):
            size = max(segment.file.size, bytes_max // 1024)
            total, largest, postings = total + size, max(largest, size), postings + segment.postings
            if total > bytes_max or postings > POSTINGS_MAX:
                break
            if count >= _MERGED_MIN and total >= 2 * largest:
                chosen = count
        if chosen:
            return segments[first : first + chosen]
    return ()
