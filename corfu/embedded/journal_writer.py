"""`JournalWriter`: the group commit of an embedded log's appends and trims."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable

from corfu.client.appends.packing import Call, Queue, data_of, encode_calls
from corfu.embedded.append_pauses import AppendPauses
from corfu.embedded.cleaner import Cleaner
from corfu.embedded.context import LocalContext
from corfu.embedded.index import LocalIndex
from corfu.embedded.large import LargeWrite
from corfu.embedded.write_marks import LocalWriteMarks
from corfu.errors import AppendUnknownError, NotAppendedError, UnavailableError
from corfu.formats.entry import headers_of, uncompressed_bytes
from corfu.formats.value import Value
from corfu.journal.format import JournalFullError
from corfu.runtime.committer import SPARE_RETRY_S, Committer
from corfu.runtime.event_loop import shielded, wait_until_done
from corfu.stats import AppendStats, ThroughputCounter
from corfu.types import Offset, Position, State

ENTRY_BYTES_TARGET = 256 << 10
_COMMIT_BYTES, _ENTRY_COST_BYTES = 16 * ENTRY_BYTES_TARGET, 4 << 10
"""A commit ends at the first size. Each entry counts as at least the second, for its CPU time."""

_FULL_RETRY_S = 1.0
_POLL_S = 0.02

_CLEANER_CLOSE_S = 2.5
"""Closing waits this long for the cleaner, or short-lived programs would never free space."""

_CLEAN_STOP_S = 5.0
"""Longest time that closing takes after the last append, for the cleaner and the index."""


class JournalWriter:
    """Moves queued calls and trims to the journal, and acknowledges them once they are durable.

    A call is first in `queue`, where a failure means "not appended", and then in the batch, where
    it means "unknown". Entries are added to the journal only when no commit is in flight, so the
    whole batch is durable once the journal is neither committing nor dirty.
    """

    def __init__(self, context: LocalContext, index: LocalIndex) -> None:
        self._context = context
        self._store = store = context.store
        self._loop = loop = context.loop
        self._index = index
        self.cleaner = Cleaner(self, context, index)
        self.queue = Queue(context.names.permanent, ordered=True)
        """The calls that are not in the batch yet. They leave it in order."""
        self.pauses = AppendPauses(self.queue, self.resume_appends)
        self.marks = LocalWriteMarks(context.names.known, context.tail)
        self._batch: list[tuple[Value, list[Call]]] = []
        """The entries of the commit in flight. Their offsets ascend, and none is below the tail."""
        self._large: LargeWrite | None = None
        """The large append that has begun.

        Its call stays first in the queue until the last part is added, and the tail does not pass
        its main entry.
        """
        self._trims: list[tuple[Offset, asyncio.Future[None]]] = []
        """The trims that are not in the journal yet."""
        self._trims_in_commit: list[tuple[Offset, asyncio.Future[None]]] = []
        self._journal_mark = store.trim_mark
        """The journal's durable trim mark. The store's is higher only while a trim is in commit."""
        self._step_handle: asyncio.Handle | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._commits_seen = -1
        """Value of `commits_done` when completed commits were last processed."""
        self._indexing = False
        """Whether an index file is being written or removed."""
        self._completed = ThroughputCounter()
        self._committer = Committer(
            store.journal,
            context.worker,
            loop,
            release=lambda _: None,
            flush=self.step,
            guarded=self._guarded,
        )
        self.schedule()

    @property
    def calls_in_commit(self) -> list[Call]:
        """The calls of the batch."""
        return [call for _, calls in self._batch for call in calls]

    @property
    def large_call(self) -> Call | None:
        """The call of the large append that has begun."""
        return None if self._large is None else self._large.call

    @property
    def stats(self) -> AppendStats:
        """See `Backend.appends`."""
        return AppendStats(
            done=self._completed,
            entries_in_flight=len(self._batch),
            bytes_in_flight=self.queue.packed + sum(call.packed for call in self.calls_in_commit),
        )

    async def wait_for_batch(self) -> None:
        """Wait for the appends that have begun, including a conditional one that was given up."""
        large = self._large
        while large is not None and self._large is large and not self._context.is_stopped:
            await wait_until_done(self._context.progress, _POLL_S)
        batch = self._batch
        while batch and self._batch is batch and not self._context.is_stopped:
            await shielded(self._context.progress)

    async def trim_journal(self, end: Offset) -> None:
        """Durably raise the journal's trim mark. Raises UnavailableError if it has no room."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._trims.append((end, future))
        self.schedule()
        await future

    # Closing.

    async def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until every call has completed and a clean stop is marked."""
        until = self._loop.time() + timeout_s
        # Appends may need new journal files, which a finishing committer does not await.
        self.schedule()
        while self._has_unfinished_calls() and (left := until - self._loop.time()) > 0:
            await wait_until_done(self._context.progress, min(left, _POLL_S))
        until = min(until, self._loop.time() + _CLEAN_STOP_S)
        if self._context.tasks:
            await asyncio.wait(self._context.tasks, timeout=until - self._loop.time())
        await self.cleaner.finish(min(_CLEANER_CLOSE_S, (until - self._loop.time()) / 2))
        if self._context.is_stopped:
            return
        for task in self._context.tasks:
            task.cancel()
        self._committer.finish()
        self.step()
        while not (self._committer.finished or self._context.is_stopped):
            left = until - self._loop.time()
            if left <= 0:
                return
            await asyncio.wait({self._context.progress}, timeout=min(left, 0.05))
        await self._index.finish(until - self._loop.time())

    def _has_unfinished_calls(self) -> bool:
        is_committing = not all(call.future.done() for call in self.calls_in_commit)
        return is_committing or self.queue.first() is not None

    def stop(self, reason: str) -> None:
        """Stop writing, and fail all pending appends and trims."""
        self._context.stop(reason)
        self.cleaner.stop()
        self._committer.stop()
        self._index.stop()
        if self._retry is not None:
            self._retry.cancel()
        for call in self.calls_in_commit:
            call.fail(AppendUnknownError(reason))
        self.queue.fail_all(lambda: NotAppendedError(reason))
        self._context.wake()

    # The cleaner's calls.

    async def free_journal(self, end: Offset, *, purges: bool = False) -> None:
        """See `CleanedLog`."""
        store, journal, catalog = self._store, self._store.journal, self._context.catalog
        assert end <= catalog.journal_start, "only the journal has these entries"
        if end > self._journal_mark:
            await self.trim_journal(end)
        while True:
            is_short = catalog.reserve.is_in_use and (store.freeing or journal.freeing)
            if not is_short and (not purges or journal.is_purged):
                return
            await asyncio.sleep(_POLL_S)

    async def finish_journal_file(self) -> Offset:
        """See `CleanedLog`."""
        journal, began = self._store.journal, self._loop.time()
        journal.begin_purge()
        while not journal.advance_purge():
            if journal.spare_pool.is_paused:
                raise OSError(errno.ENOSPC, "the disk has no room for new journal files")
            # An earlier refusal counts only once the allocation has been retried.
            if journal.spare_refused and self._loop.time() > began + 2 * SPARE_RETRY_S:
                raise journal.spare_refused
            self.schedule()
            await asyncio.sleep(_POLL_S)
        self.schedule()
        await self.wait_for_batch()
        return self._context.tail

    def resume_appends(self) -> None:
        """See `CleanedLog`."""
        if self.queue:
            self.schedule()

    # Committing.

    def schedule(self) -> None:
        """Have `step` run soon."""
        if self._step_handle is None:
            # Wait one loop iteration to batch the records appended in it.
            self._step_handle = self._loop.call_soon(self.step)

    def step(self) -> None:
        """Acknowledge the batch if it is durable, and begin to commit the next one."""
        if self._step_handle is not None:
            self._step_handle.cancel()
            self._step_handle = None
        if self._context.is_stopped:
            return
        journal = self._store.journal
        if not journal.committing and not journal.dirty:
            if self._commits_seen != journal.commits_done:
                self._commits_seen = journal.commits_done
                self._finish_batch()
                self._maintain_files()
            self._next_batch()
        self._committer.work()
        if self._context.is_closing and self._committer.finished:
            self._context.wake()

    def _finish_batch(self) -> None:
        context, journal = self._context, self._store.journal
        assert journal.commits_done >= journal.commits_needed, "rule `durable-first`"
        self._store.committed()
        batch, self._batch = self._batch, []
        mark = context.trim_mark
        tail = self._store.next if self._large is None else self._large.value.offset
        self.cleaner.on_commit(sum(value.size for value, _ in batch))
        for value, calls in batch:
            offset, records = value.offset, value.records
            assert context.tail <= offset < tail, (context.tail, offset, tail)
            context.cache.put(value, mark)
            length = sum(map(len, records))
            self._completed.add_append(self._loop.time(), calls[0].began, len(records), length)
            index = 0
            for call in calls:
                if not call.future.done():
                    call.future.set_result(Position(offset, index))
                index += len(call.records)
                call.release()
        trims, self._trims_in_commit = self._trims_in_commit, []
        if trims:
            self._journal_mark = self._store.trim_mark
            # See `LocalStore.log_start`.
            if self._journal_mark > context.catalog.journal_start:
                context.catalog.log_start = self._journal_mark
            _end_trims(trims)
        if batch or trims:
            self._raise_tail(tail)

    def _raise_tail(self, tail: Offset) -> None:
        assert self._context.tail <= tail <= self._store.durable_until, (self._context.tail, tail)
        self._context.tail = tail
        self._context.wake()

    def _maintain_files(self) -> None:
        """Free trimmed journal files and write index files for finished ones.

        Call only when everything is durable. If a file were freed for a trim mark that a crash then
        lost, its offsets would read as LOST instead of TRIMMED.
        """
        if self._store.freeing:
            assert self._store.trim_mark == self._journal_mark, "the trim mark is not durable"
            self._store.free()
            if self._store.freeing:
                self._commits_seen = -1
                self.schedule()
        if self._context.names.known:
            self._index.update(self._context.tail)
        work = None if self._indexing else self._store.next_index()
        if work is None:
            return
        self._indexing = True
        serial, operations = work

        def done(error: OSError | None) -> None:
            self._indexing = False
            self._commits_seen = -1
            self._store.index_done(serial, error)
            self.step()

        self._context.worker.background(
            operations, lambda error: self._guarded(lambda: done(error))
        )

    def _next_batch(self) -> None:
        assert not self._batch, "the last batch is not acknowledged"
        if self._large is not None and self._large.call.future.done():
            # The append stays incomplete. Once the tail has passed it, a trim can free its space.
            self._large = None
            self._raise_tail(self._store.next)
        trims, self._trims = self._trims, []
        mark = max((end for end, _ in trims), default=self._journal_mark)
        if mark <= self._journal_mark:
            # An earlier trim already covers these.
            _end_trims(trims)
            trims = []
        try:
            if trims:
                self._store.trim(mark)
                self._trims_in_commit = trims
            elif self._store.needs_reservation and self.queue:
                self._store.append_state()
        except JournalFullError as error:
            for _, future in trims:
                if not future.done():
                    future.set_exception(UnavailableError(f"trim: {error}"))
            self._retry_later()
            return
        # A purge waits for a large append that has begun, so the cleaner must not delay that.
        if self._context.is_closing or self._large is not None or not self.cleaner.delays_appends:
            self._complete_entries()

    def _complete_entries(self) -> None:
        bytes_left = _COMMIT_BYTES
        while bytes_left > 0:
            first = self.queue.first()
            if first is None or first.unresolved:
                return
            may_pause = not (first.is_conditional or self._context.is_closing or self._large)
            if may_pause and self.pauses.blocks_queue():
                return
            if first.is_large:
                if self._add_large_entry(first):
                    bytes_left -= ENTRY_BYTES_TARGET
                    continue
                break
            needed = first.entry_bytes
            room = self._store.entry_room(max(needed, ENTRY_BYTES_TARGET))
            if needed > room:
                break
            calls = self.queue.take(0 if first.is_conditional else min(ENTRY_BYTES_TARGET, room))
            timestamp_us = self._context.wall_us()
            id_ = self._store.next.to_bytes(8)
            entry = encode_calls(
                self._context.codec, self._context.names.known, calls, id_, timestamp_us
            )
            offset, records = self._store.append(entry), tuple(data_of(calls))
            size, headers = uncompressed_bytes(entry), headers_of(entry)
            value = Value(offset, State.DATA, records, size, timestamp_us, headers=headers)
            self._add_to_batch(value, calls)
            bytes_left -= max(size, _ENTRY_COST_BYTES)
        if self.queue and not self._batch:
            # No room: a spare journal file is being created, or the disk is full.
            self._retry_later()

    def _add_large_entry(self, call: Call) -> bool:
        """Add the next entry of a large append to the journal. Return False if it has no room."""
        store, part_bytes = self._store, min(ENTRY_BYTES_TARGET, self._store.file_bytes // 8)
        if (large := self._large) is None:
            ids, now_us = self._context.names.known, self._context.wall_us()
            self._large = large = LargeWrite(
                call, store.next, ids, self._context.codec, now_us, part_bytes
            )
        assert large.call is call
        if store.entry_room(len(large.entry)) < len(large.entry):
            return False
        store.append(large.entry)
        if large.advance():
            self._add_to_batch(large.value, self.queue.take(0))
            self._large = None
        return True

    def _add_to_batch(self, value: Value, calls: list[Call]) -> None:
        self.marks.mark(calls, value.offset)
        self._batch.append((value, calls))

    def _retry_later(self) -> None:
        if self._store.journal.spare_refused:
            self.cleaner.on_full_disk()
        if self._retry is not None:
            self._retry.cancel()
        self._retry = self._loop.call_later(_FULL_RETRY_S, self.step)

    def _guarded(self, step: Callable[[], None]) -> None:
        if not self._context.is_stopped:
            step()


def _end_trims(trims: list[tuple[Offset, asyncio.Future[None]]]) -> None:
    """Complete the futures of trims that are now durable."""
    for _, future in trims:
        if not future.done():
            future.set_result(None)
