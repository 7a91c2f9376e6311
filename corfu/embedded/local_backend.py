"""The `Backend` of the embedded log: it commits appends, and serves reads and deletions."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import ExitStack, aclosing
from functools import partial

from corfu.backend import (
    STRICT,
    Backend,
    Deletions,
    Edges,
    GroupCursors,
    KeyRemovals,
    QueueRules,
    ScanRules,
    Suffix,
)
from corfu.client.appends.packing import AnyRecord, Call, Queue, Submitted, data_of, encode_calls
from corfu.client.appends.record_buffer import AnyBuffer, RecordBuffer
from corfu.client.appends.stream_resolver import StreamResolver
from corfu.client.reads.cache import ValueCache
from corfu.embedded import history
from corfu.embedded.append_pauses import AppendPauses
from corfu.embedded.catalog import SegmentCatalog
from corfu.embedded.cleaner import Cleaner
from corfu.embedded.groups import LocalCoordinator
from corfu.embedded.index import LocalIndex
from corfu.embedded.large import LargeWrite
from corfu.embedded.names import LocalNames
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import value_of
from corfu.embedded.store import LocalStore
from corfu.embedded.stream_changes import StreamChanges
from corfu.errors import (
    AppendUnknownError,
    ConflictError,
    NotAppendedError,
    TableDroppedError,
    UnavailableError,
    UnwrittenError,
    UsageError,
    WireError,
)
from corfu.formats.compression import EntryCodec
from corfu.formats.conditions import Condition
from corfu.formats.entry import headers_of, uncompressed_bytes
from corfu.formats.filters import Filter
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value, data_value
from corfu.journal.format import JournalFullError
from corfu.messages import GuardedInfo, GuardedKind, HistoryBounds, LetterHold, StreamPolicy
from corfu.ports import DiskWorker
from corfu.runtime.committer import SPARE_RETRY_S, Committer
from corfu.runtime.event_loop import background_task, retrieve_error, shielded, wait_until_done
from corfu.scans.internal_rows import label_streams, streams_of, without_streams
from corfu.stats import AppendStats, ThroughputCounter
from corfu.transactional.lock_queue import RowHashes
from corfu.types import Offset, Position, State, StreamId

TIMEOUT_S = 30.0
_ENTRIES_PER_COMMIT = 16
_ENTRY_BYTES_TARGET = 256 << 10
_QUEUE_BYTES_MAX = 16 << 20
_READ_BYTES = 1 << 20
_RECENT_BYTES = 16 << 20
_FULL_RETRY_S = 1.0
_POLL_S = 0.02

_CLEANER_CLOSE_S = 2.5
"""Closing waits this long for the cleaner, or short-lived programs would never free space."""

_PAUSED_CHECK_OFFSETS_MAX = 256
"""An older condition is first checked while other appends continue."""

_UNSEARCHED_OFFSETS_MAX = 4
"""So few offsets, which a follower usually finds in the cache, are read without the index."""


class LocalBackend(Backend):
    """Backend for a folder that only this process writes.

    Appends are group-committed, and reads return only durable entries.
    """

    def __init__(
        self,
        store: LocalStore,
        worker: DiskWorker,
        *,
        loop: asyncio.AbstractEventLoop,
        wall_us: Callable[[], int],
        on_close: Callable[[], None],
        codec: EntryCodec,
    ) -> None:
        """See `LocalLog` for the arguments."""
        self.cache = ValueCache(_RECENT_BYTES)
        self.codec = codec
        self.queue_rules = QueueRules(_QUEUE_BYTES_MAX, is_ordered=False, groups_streams=False)
        self._store = store
        self._worker = worker
        self._loop = loop
        self._wall_us = wall_us
        self._on_close = on_close
        self._catalog = catalog = SegmentCatalog(store, worker, codec, self._on_manifest)
        self._names = LocalNames(
            store.streams, worker, lambda: len(self._deleted_streams()), lambda: self.known
        )
        self.known_ids = self._names.known
        self.guarded = self._names.guarded
        self.on_removed = []
        self.on_dropped = self._names.on_dropped
        self._condition_lock = asyncio.Lock()
        self.coordinator = LocalCoordinator(store.groups, worker, lambda: catalog.manifest.revision)
        self._resolver = StreamResolver(
            self._names, self._spawn, on_progress=self._on_progress, refuse=Call.fail
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._queue = Queue(self._names.permanent, ordered=True)
        self._pauses = AppendPauses(self._queue, self.resume_appends)
        self._batch: list[tuple[Value, list[Call]]] = []
        self._large: LargeWrite | None = None
        """The large append that has begun. Its call stays queued until the last part is added."""
        self._trims: list[tuple[Offset, asyncio.Future[None]]] = []
        self._trims_in_commit: list[tuple[Offset, asyncio.Future[None]]] = []
        self.known: Edges = Edges(catalog.log_start, store.next)
        """The durable trim mark and tail."""
        self._journal_mark = store.trim_mark
        """The durable trim mark of the journal."""
        self._progress: asyncio.Future[None] = loop.create_future()
        self._step_handle: asyncio.Handle | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._commits_seen = -1
        """Value of `commits_done` when completed commits were last processed."""
        self._indexing = False
        """Whether an index file is being written or removed."""
        self._stream_index = LocalIndex(store, worker, loop, self._fetch)
        self._changes = StreamChanges(self._reader(TIMEOUT_S), self._names)
        self._cleaner = Cleaner(
            self, catalog, store, self._names, self._stream_index, worker, loop, wall_us
        )
        self._completed = ThroughputCounter()
        self._closing = False
        self._stopped = False
        """Whether writing has stopped permanently."""
        self._stop_reason = "the log was closed"
        self._committer = Committer(
            store.journal,
            worker,
            loop,
            release=lambda _: None,
            flush=self._step,
            guarded=self._guarded,
        )
        self._schedule()

    @property
    def appending(self) -> bool:
        """Whether any record is queued or being committed."""
        return bool(self._batch) or self._queue.first() is not None

    def on_disk_error(self, error: OSError) -> None:
        """Fail all pending calls after a disk error, which leaves the disk's contents unknown."""
        self._stop(f"the folder cannot be written: {error}")

    async def close(self, timeout_s: float) -> None:
        """See `Backend`."""
        self._closing = True
        self._wake()
        try:
            await self._finish(timeout_s)
        finally:
            # Also if the caller is cancelled, because the log cannot be closed a second time.
            self._stop("the log was closed")
            self._on_close()

    async def _finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until everything is durable and a clean stop is marked."""
        until = self._loop.time() + timeout_s
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)
        await self._cleaner.finish(min(_CLEANER_CLOSE_S, (until - self._loop.time()) / 2))
        # A large append may need new journal files, which a finishing committer does not await.
        has_large = any(each.is_large for each in self._queue)
        while has_large and self._queue.first() is not None and self._loop.time() < until:
            await wait_until_done(self._progress, _POLL_S)
        if self._stopped:
            return
        for task in self._tasks:
            task.cancel()
        self._committer.finish()
        self._step()
        while not (self._committer.finished or self._stopped):
            left = until - self._loop.time()
            if left <= 0:
                return
            await asyncio.wait({self._progress}, timeout=min(left, 0.05))
        await self._stream_index.finish(until - self._loop.time())

    def _stop(self, reason: str) -> None:
        """Stop writing, and fail all pending appends and trims."""
        self._stop_reason = reason
        self._stopped = self._names.closed = self.coordinator.closed = True
        for task in self._tasks:
            task.cancel()
        self._cleaner.stop()
        self._committer.stop()
        self._stream_index.stop()
        if self._retry is not None:
            self._retry.cancel()
        for *_, calls in self._batch:
            for call in calls:
                call.fail(AppendUnknownError(reason))
        self._queue.fail_all(lambda: NotAppendedError(reason))
        self._wake()

    @property
    def appends(self) -> AppendStats:
        """See `Backend`."""
        calls = [call for *_, calls in self._batch for call in calls]
        return AppendStats(
            done=self._completed,
            entries_in_flight=len(self._batch),
            bytes_in_flight=self._queue.packed + sum(call.packed for call in calls),
        )

    # Appending.

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """See `Backend`."""
        ids = await self._names.stream_ids(names, deadline, create=create)
        if create:
            await self._reveal(ids, deadline)
        return ids

    async def list_streams(self, deadline: float) -> dict[StreamId, str]:
        """See `Backend`."""
        return {id_: name for name, id_ in self._names.known.items() if ":" not in name}

    async def create_guarded(self, name: str, kind: GuardedKind, deadline: float) -> GuardedInfo:
        """See `Backend`."""
        stream = await self._names.create_guarded(name, kind, self.known.tail, deadline)
        await self._reveal((stream.id,), deadline)
        return stream

    async def is_name_free(self, name: str, deadline: float) -> bool:
        """See `Backend`."""
        if (stream := self._names.known.get(name)) is None:
            return True
        is_used = await self._changes.written([stream], self.known.tail)
        return not is_used and self._is_idle_and_deleted(name, stream)

    def _is_idle_and_deleted(self, name: str, stream: StreamId) -> bool:
        """Return True if a stream is deleted, and has no group and no unfinished append."""
        calls = [*self._queue, *(call for *_, calls in self._batch for call in calls)]
        return (
            self._catalog.manifest.state_of(stream).is_hidden
            and self.coordinator.reader_of(name) is None
            and all(getattr(each, "stream", "") != name for call in calls for each in call.records)
        )

    async def release_name(self, name: str, deadline: float) -> None:
        """See `Backend`. The stream's id is then treated like that of a dropped table."""
        names = self._names
        async with self._condition_lock:
            stream = names.known.get(name)
            if stream is None or not self._is_idle_and_deleted(name, stream):
                return
            # An append during the search looks the name up, which makes it appendable again.
            names.permanent.pop(name, None)
            is_used = await self._changes.written([stream], self.known.tail)
            if not (is_used or name in names.permanent) and self._is_idle_and_deleted(name, stream):
                for callback in tuple(self.on_removed):
                    callback(stream)
                await names.release(name, self.known.tail, deadline)

    async def drop_table(self, table: GuardedInfo, marker: Offset | None, deadline: float) -> None:
        """See `Backend`."""
        if (group := self.coordinator.reader_of(table.name)) is not None:
            raise UsageError(
                f"the table {table.name} cannot be dropped: the group {group} reads it"
            )
        if marker is None:
            return
        try:
            async with asyncio.timeout_at(deadline), self._condition_lock:
                await self._wait_for_batch()
                await self._names.drop(table, self.known, deadline)
        except TimeoutError:
            raise UnavailableError("not dropped in time: the disk is slow", "unknown") from None

    async def hold_jobs(self, group: str, start: Position, deadline: float) -> None:
        """See `Backend`."""
        await self.coordinator.lower_cursors(group, start)

    async def hold_letters(self, group: str, hold: LetterHold, deadline: float) -> None:
        """See `Backend`."""
        await self.coordinator.hold_letters(group, hold)

    async def remove_group(self, name: str, deadline: float) -> None:
        """See `Backend`."""
        await self.coordinator.remove(name)

    async def _wait_for_batch(self) -> None:
        """Wait for the appends that have begun, including a conditional one that was given up."""
        large = self._large
        while large is not None and self._large is large and not self._stopped:
            await wait_until_done(self._progress, _POLL_S)
        batch = self._batch
        while batch and self._batch is batch and not self._stopped:
            await shielded(self._progress)

    def is_appendable(self, name: str) -> bool:
        """See `Backend`."""
        return name in self._names.permanent

    def expect_conditions(self, name: str, stream: StreamId) -> None:
        """See `Backend`."""
        self._pauses.add_stream(name, stream)

    def lock_rows(
        self, rows: RowHashes, lease_s: float, released: asyncio.Future[None]
    ) -> asyncio.Future[Offset | None] | None:
        """See `Backend`. Only plain appends need this: all other writes take the client's locks."""
        if not (streams := self._pauses.streams_read(rows)):
            return None

        async def acquire() -> Offset | None:
            # The appends that an earlier lock has delayed come first, so that they do not starve.
            if queued := [call.future for call in self._queue]:
                await asyncio.wait(queued)
            async with self._condition_lock:
                pause = ExitStack()
                pause.enter_context(self._pauses.pause(streams))
                released.add_done_callback(lambda _: pause.close())
            await self._wait_for_batch()
            return self.known.tail

        return background_task(self._loop, acquire())

    async def append_if(
        self,
        records: tuple[AnyRecord, ...],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None = None,
        *,
        large: bool = False,
    ) -> tuple[Position, ...]:
        """See `Backend`. Conditional appends take turns, so each sees all earlier ones."""
        assert slots is None, "only mirrors give slots, and their target is a cluster"
        names = {getattr(each, "stream", "") for each in records}
        written, is_locked = list(filter(None, map(self.guarded.get, names))), False
        streams = self._pauses.streams_read(RowHashes.decode(condition.reads, condition.hashes))
        try:
            async with asyncio.timeout_at(deadline):
                if streams and self.known.tail - condition.snapshot > _PAUSED_CHECK_OFFSETS_MAX:
                    await condition.advance(self.known.tail, deadline)
                    condition.checks_left += 1
                is_locked = await self._condition_lock.acquire()
                with self._pauses.pause(streams):
                    await self._wait_for_batch()
                    if any(self.guarded.get(each.name) != each for each in written):
                        raise TableDroppedError("a table was dropped")
                    await condition.advance(self.known.tail, deadline)
                    if self._stopped or self._closing:
                        raise NotAppendedError("the log was closed")
                    call = self._enqueue(records, deadline, is_conditional=True)
            return await call.positions()
        except (TimeoutError, UnavailableError):
            raise NotAppendedError("not written in time: the disk is slow") from None
        finally:
            if is_locked:
                self._condition_lock.release()

    async def append(
        self, records: tuple[AnyRecord, ...], deadline: float, *, large: bool = False
    ) -> tuple[Position, ...]:
        """See `Backend`."""
        # A call that is cancelled while still queued is dropped from the queue.
        return await self._enqueue(records, deadline).positions()

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """See `Backend`."""
        submitted = self._queue.submit(record, deadline, _ENTRY_BYTES_TARGET)
        return submitted or Submitted(self._enqueue((record,), deadline, collecting=True), 0)

    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """See `Backend`."""
        return RecordBuffer(first, _ENTRY_BYTES_TARGET, self._names.permanent)

    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """See `Backend`."""
        return self._enqueue(buffer.records, deadline).future

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """See `Backend`."""
        return self._queue.remove_records(future, indexes)

    async def drain(self) -> None:
        """See `Backend`."""
        while self._queue.packed >= _QUEUE_BYTES_MAX:
            await shielded(self._progress)

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        self._start(work)

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = background_task(self._loop, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _on_progress(self) -> None:
        """Resume after a stream lookup. Refused calls free queue space, so wake `drain` too."""
        self._step()
        self._wake()

    def _enqueue(
        self,
        records: Sequence[AnyRecord],
        deadline: float,
        *,
        collecting: bool = False,
        is_conditional: bool = False,
    ) -> Call:
        now, future = self._loop.time(), self._loop.create_future()
        call = Call(records, deadline, future, now, collecting=collecting)
        expiry = self._loop.call_at(deadline, self._expire, call)
        call.future.add_done_callback(lambda _: expiry.cancel())
        if is_conditional:
            self._pauses.put_conditional(call, self._large.call if self._large else None)
        else:
            self._queue.put(call)
            if call.columns:
                self._resolver.resolve(call)
        if call.columns and not self._catalog.manifest.revision and call.is_large:
            call.unresolved += 1
            self._start(self._upgrade_for(call))
        self._schedule()
        return call

    async def _upgrade_for(self, call: Call) -> None:
        """Raise the folder's version, since older programs cannot skip an incomplete append."""
        try:
            await self._catalog.commit(lambda _: None)
        except OSError as error:
            call.fail(NotAppendedError(f"the folder cannot be written: {error.strerror or error}"))
        call.unresolved -= 1
        self._on_progress()

    def _expire(self, call: Call) -> None:
        if any(call in calls for *_, calls in self._batch):
            call.fail(AppendUnknownError("the disk did not answer in time"))
        else:
            refused = self._store.journal.spare_refused
            reason = "the disk is slow"
            if self._catalog.reserve.is_in_use:
                reason = "the disk is full"
            elif refused is not None:
                reason = f"no journal file can be made ({refused.strerror or refused})"
            call.fail(NotAppendedError(f"not written in time: {reason}"))
            if self._large is not None:
                self._step()

    async def group_cursors(self, name: str, deadline: float) -> GroupCursors | None:
        """See `Backend`."""
        return self.coordinator.cursors(name)

    # Deleting.

    async def trim(self, end: Offset, deadline: float, *, force: bool = False) -> Offset:
        """See `Backend`. Journal files that hold nothing above the trim mark are freed."""
        if end > self.known.trim_mark:
            await self._change("trim", self._trim(end, force=force), deadline)
        return max(end, self.known.trim_mark)

    async def _trim(self, end: Offset, *, force: bool) -> None:
        catalog = self._catalog
        await self._changes.reveal_written(self._deleted_streams(), end)
        log_start = end if force else min([end, *(each.start for each in self._names.tables)])
        if log_start > catalog.journal_start:
            # This works on a full disk, and older programs understand it.
            await self._trim_journal(log_start)
        if catalog.log_start < end or end <= catalog.written_journal_start:
            await self._changes.trim_log(log_start, end)

    async def _trim_journal(self, end: Offset) -> None:
        future: asyncio.Future[None] = self._loop.create_future()
        self._trims.append((end, future))
        self._schedule()
        await future

    async def set_policy(self, stream: str, policy: StreamPolicy, deadline: float) -> None:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        await self._change("change a stream", self._changes.set_policy(id_, policy), deadline)

    async def delete_below(
        self, stream: str, start: Offset, deadline: float, *, hides: bool
    ) -> Offset:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        changes, group = self._changes, self.coordinator.reader_of(stream)
        work = changes.delete(id_, start, group) if hides else changes.trim_stream(id_, start)
        await self._change("change a stream", work, deadline)
        return self._catalog.manifest.state_of(id_).start

    async def erase_key(
        self, stream: str, key: bytes, until: Offset, deadline: float, *, purges: bool
    ) -> None:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        await self._change("erase a key", self._changes.erase_key(id_, key, until), deadline)
        if purges:
            await self.purge(stream, deadline)

    async def purge(self, stream: str | None, deadline: float) -> None:
        """See `Backend`."""
        ids = await self.stream_ids(() if stream is None else (stream,), deadline, create=False)
        await self._change("purge", self._cleaner.purge(ids[0] if ids else None), deadline)

    async def without_internal(
        self, lists: AsyncGenerator[list[Value], None]
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        internal = self._names.internal
        async with aclosing(lists):
            async for values in lists:
                streams = label_streams(values, self.codec) if internal else ()
                if streams is not None and internal.isdisjoint(streams):
                    yield values
                    continue
                kept = (without_streams(e, streams_of(e, self.codec), internal) for e in values)
                yield list(filter(None, kept))

    async def hidden_streams(self, deadline: float) -> set[StreamId]:
        """See `Backend`."""
        deleted = self._deleted_streams()
        return set(deleted).difference(await self._changes.written(deleted, self.known.tail))

    async def deletions(self, streams: Sequence[StreamId], deadline: float) -> Deletions:
        """See `Backend`."""
        manifest = self._catalog.manifest
        states = {each: manifest.streams[each] for each in streams if each in manifest.streams}
        until = max((each.replaced_until for each in states.values()), default=Offset(0))
        starts = {stream: each.start for stream, each in states.items()}
        return Deletions(starts, until, manifest.revision if until else 0)

    async def history_bounds(self, stream: StreamId, deadline: float) -> HistoryBounds:
        """See `Backend`."""
        created, catalog = await self._names.creation_offset(stream, deadline), self._catalog
        # A stream that was created again after the loss of the names file has earlier records.
        created = min(created, catalog.start_of(stream))
        return HistoryBounds(created, catalog.manifest.state_of(stream).deleted_at)

    async def key_removals(self, stream: StreamId, deadline: float) -> KeyRemovals:
        """See `Backend`. Readers apply an erasure at once, so none is pending."""
        manifest = self._catalog.manifest
        state = manifest.state_of(stream)
        is_compacted = state.policy.compacts or state.compacted_until > state.deleted_at
        return KeyRemovals(is_compacted, manifest.revision, {}, Offset(0))

    def _deleted_streams(self) -> list[StreamId]:
        return [id_ for id_, each in self._catalog.manifest.streams.items() if each.is_hidden]

    async def _reveal(self, ids: Sequence[StreamId], deadline: float) -> None:
        if deleted := [each for each in ids if self._catalog.manifest.state_of(each).is_hidden]:
            await self._change("create a stream", self._changes.reveal(deleted), deadline)

    async def _change(
        self, doing: str, work: Coroutine[object, object, None], deadline: float
    ) -> None:
        """Wait for a change of the folder, which continues if its caller gives up."""
        if self._stopped or self._closing:
            work.close()
            raise UnavailableError(f"{doing}: {self._stop_reason}")
        task = self._start(work)
        task.add_done_callback(retrieve_error)
        task.add_done_callback(lambda _: self._cleaner.wake())
        if not await wait_until_done(task, deadline - self._loop.time()):
            why = "the disk did not answer in time; the change continues while the log is open"
            raise UnavailableError(f"{doing}: {why}", "unknown")
        if task.cancelled():
            raise UnavailableError(f"{doing}: {self._stop_reason}", "unknown")
        try:
            task.result()
        except OSError as error:
            raise UnavailableError(f"{doing}: {error.strerror or error}", "unknown") from error

    def _on_manifest(self) -> None:
        self.known = Edges(self._catalog.log_start, self.known.tail)

    # The cleaner's calls.

    async def free_journal(self, end: Offset, *, purges: bool = False) -> None:
        """See `CleanedLog`."""
        store, journal = self._store, self._store.journal
        if end > self._journal_mark:
            await self._trim_journal(end)
        while True:
            is_short = self._catalog.reserve.is_in_use and (store.freeing or journal.freeing)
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
            self._schedule()
            await asyncio.sleep(_POLL_S)
        self._schedule()
        await self._wait_for_batch()
        return self.known.tail

    def resume_appends(self) -> None:
        """See `CleanedLog`."""
        if self._queue:
            self._schedule()

    # Committing. Entries are added to the journal only when no commit is in flight, so the whole
    # batch is durable once the journal is neither committing nor dirty.

    def _schedule(self) -> None:
        if self._step_handle is None:
            # Wait one loop iteration to batch the records appended in it.
            self._step_handle = self._loop.call_soon(self._step)

    def _step(self) -> None:
        if self._step_handle is not None:
            self._step_handle.cancel()
            self._step_handle = None
        if self._stopped:
            return
        journal = self._store.journal
        if not journal.committing and not journal.dirty:
            if self._commits_seen != journal.commits_done:
                self._commits_seen = journal.commits_done
                self._finish_batch()
                self._maintain_files()
            self._next_batch()
        self._committer.work()
        if self._closing and self._committer.finished:
            self._wake()

    def _finish_batch(self) -> None:
        self._store.committed()
        batch, self._batch = self._batch, []
        mark = self.known.trim_mark
        tail = self._store.next if self._large is None else self._large.value.offset
        self._cleaner.on_commit(sum(value.size for value, _ in batch))
        for value, calls in batch:
            offset, records = value.offset, value.records
            self.cache.put(value, mark)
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
            if self._journal_mark > self._catalog.journal_start:
                mark = self._catalog.log_start = self._journal_mark
            _end_trims(trims)
        if batch or trims:
            self.known = Edges(mark, tail)
            self._wake()

    def _maintain_files(self) -> None:
        """Free trimmed journal files and write index files for finished ones.

        Call only when everything is durable. If a file were freed for a trim mark that a crash then
        lost, its offsets would read as LOST instead of TRIMMED.
        """
        if self._store.freeing:
            self._store.free()
            if self._store.freeing:
                self._commits_seen = -1
                self._schedule()
        if self._names.known:
            self._stream_index.update(self.known.tail)
        work = None if self._indexing else self._store.next_index()
        if work is None:
            return
        self._indexing = True
        serial, operations = work

        def done(error: OSError | None) -> None:
            self._indexing = False
            self._commits_seen = -1
            self._store.index_done(serial, error)
            self._step()

        self._worker.background(operations, lambda error: self._guarded(lambda: done(error)))

    def _next_batch(self) -> None:
        if self._large is not None and self._large.call.future.done():
            # The append stays incomplete. Once the tail has passed it, a trim can free its space.
            self._large, self.known = None, Edges(self.known.trim_mark, self._store.next)
            self._wake()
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
            elif self._store.needs_reservation and self._queue:
                self._store.append_state()
        except JournalFullError as error:
            for _, future in trims:
                if not future.done():
                    future.set_exception(UnavailableError(f"trim: {error}"))
            self._retry_later()
            return
        # A purge waits for a large append that has begun, so the cleaner must not delay that.
        if self._closing or self._large is not None or not self._cleaner.delays_appends:
            self._complete_entries()

    def _complete_entries(self) -> None:
        for _ in range(_ENTRIES_PER_COMMIT):
            first = self._queue.first()
            if first is None or first.unresolved:
                return
            is_blocked = not (self._closing or self._large) and self._pauses.blocks_queue()
            if is_blocked and first is not self._pauses.conditional:
                return
            if first.columns and first.is_large:
                if self._add_large_entry(first):
                    continue
                break
            needed = first.entry_bytes
            room = self._store.entry_room(max(needed, _ENTRY_BYTES_TARGET))
            if needed > room:
                break
            calls = self._queue.take(0 if is_blocked else min(_ENTRY_BYTES_TARGET, room))
            timestamp_us = self._wall_us()
            id_ = self._store.next.to_bytes(8)
            entry = encode_calls(self.codec, self._names.known, calls, id_, timestamp_us)
            offset, records = self._store.append(entry), tuple(data_of(calls))
            size, headers = uncompressed_bytes(entry), headers_of(entry)
            value = Value(offset, State.DATA, records, size, timestamp_us, headers=headers)
            self._batch.append((value, calls))
        if self._queue and not self._batch:
            # No room: a spare journal file is being created, or the disk is full.
            self._retry_later()

    def _add_large_entry(self, call: Call) -> bool:
        """Add the next entry of a large append to the journal. Return False if it has no room."""
        store, part_bytes = self._store, min(_ENTRY_BYTES_TARGET, self._store.file_bytes // 8)
        if (large := self._large) is None:
            ids, now_us = self._names.known, self._wall_us()
            self._large = large = LargeWrite(call, store.next, ids, self.codec, now_us, part_bytes)
        assert large.call is call
        if store.entry_room(len(large.entry)) < len(large.entry):
            return False
        store.append(large.entry)
        if large.advance():
            self._batch.append((large.value, self._queue.take(0)))
            self._large = None
        return True

    def _retry_later(self) -> None:
        if self._store.journal.spare_refused:
            self._cleaner.on_full_disk()
        if self._retry is not None:
            self._retry.cancel()
        self._retry = self._loop.call_later(_FULL_RETRY_S, self._step)

    def _guarded(self, step: Callable[[], None]) -> None:
        if not self._stopped:
            step()

    def _wake(self) -> None:
        progress, self._progress = self._progress, self._loop.create_future()
        if not progress.done():
            progress.set_result(None)

    # Reading.

    @property
    def archived_until(self) -> Offset:
        """See `Backend`. Records may have been deleted below it, in the segments or the journal."""
        return max(self._catalog.log_start, self._catalog.manifest.deleted_until)

    @property
    def _unchanged_from(self) -> Offset:
        """From this offset on, the entries are in the journal and have all their records."""
        return max(self._catalog.journal_start, self._catalog.manifest.deleted_until)

    def _reader(self, timeout_s: float) -> RowReader:
        fetch = partial(self._fetch, timeout_s=timeout_s)
        return RowReader(self._catalog, self._store, self._stream_index, fetch, timeout_s)

    async def read(self, offset: Offset, deadline: float) -> Value:
        """See `Backend`."""
        if offset >= self.known.tail:
            raise UnwrittenError(offset)
        return await history.read_value(self._reader(deadline - self._loop.time()), offset)

    async def seek_archived(self, end: Offset, time_us: int, deadline: float) -> Offset:
        """See `Backend`."""
        return await history.seek(self._reader(deadline - self._loop.time()), end, time_us)

    async def find_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Offset | None:
        """See `Backend`."""
        return await self._reader(deadline - self._loop.time()).find_last(only, start, end)

    async def scan(
        self,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None = None,
        rules: ScanRules = STRICT,
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        at, reader = start, self._reader(timeout_s)
        accepted = self.coordinator.revision_of(rules.group)
        scan = history.HistoryScan(reader, self._names.known, only, end, rules, accepted)
        while scan.end is None or at < scan.end:
            mark, tail = self.known
            if at >= tail:
                await shielded(self._progress)
                yield []
                continue
            if at < mark:
                # Possibly trimmed during the scan: the reader has fallen behind.
                yield [Value(at, State.TRIMMED)]
                at = mark
                continue
            stop = tail if scan.end is None else scan.end
            if at < self._unchanged_from:
                if values := await scan.next_values(at, min(stop, self._unchanged_from)):
                    at = Offset(values[-1].offset + 1)
                    yield values
                continue
            offsets, reached = await self._candidates(only, range(at, stop), timeout_s)
            while offsets and at >= self._unchanged_from:
                values = await self._load(only, offsets, timeout_s)
                if at < self._unchanged_from:
                    break
                at = Offset(values[-1].offset + 1)
                offsets = () if reached is None else offsets[len(values) :]
                scan.on_delivery()
                yield values
            if reached is not None and self._unchanged_from <= at < reached:
                at = reached
                yield [Value(Offset(at - 1), State.DATA)]

    async def _candidates(
        self, only: Filter | None, offsets: range, timeout_s: float
    ) -> tuple[Sequence[int], Offset | None]:
        """Return the offsets to read, and the end of the range that the index covers, if any."""
        if only is not None and only.streams and len(offsets) > _UNSEARCHED_OFFSETS_MAX:
            found, reached = await self._stream_index.forward(only, offsets, timeout_s)
            if reached > offsets.start:
                return found, reached
        return offsets, None

    async def read_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Suffix | None:
        """See `Backend`."""
        if end <= self._catalog.journal_start:
            hint = await self.find_last(only, start, end, deadline)
            return None if hint is None else Suffix(hint, hint)
        left, start = deadline - self._loop.time(), max(start, self._catalog.journal_start)
        found, start = await self._stream_index.backward(only, range(start, end), left)
        suffix = Suffix(start, min(found, default=end))
        if found == [start]:
            suffix = Suffix(start, end, *await self._load(only, found, left))
        return suffix if self._unchanged_from <= start < end else None

    async def _load(
        self, only: Filter | None, offsets: Sequence[int], timeout_s: float
    ) -> list[Value]:
        """Return the journal's values of the first of some offsets, up to the first large append.

        They are void if `_unchanged_from` has passed them meanwhile, since files are then reused.
        """
        cells = self._store.run(offsets, _READ_BYTES)
        offsets = offsets[: len(cells)]
        known = self.cache.get_range(offsets, self.known.trim_mark)
        if len(known) == len(offsets):
            return list(known.values())
        place = self._store.place(cells)
        if place is None:
            return [Value(Offset(offset), State.LOST) for offset in offsets]
        data = memoryview(await self._fetch(*place, timeout_s))
        values: list[Value] = []
        for offset, cell in zip(map(Offset, offsets), cells, strict=True):
            entry = self._store.entry(offset, cell, data, place[1])
            if entry is None:
                values.append(Value(offset, State.LOST))
                continue
            try:
                value = data_value(offset, entry, self.codec)
            except WireError as error:
                raise ConflictError(f"offset {offset} holds an unreadable entry") from error
            if value.headers and is_main(value.headers):
                rows, _ = await self._reader(timeout_s).page(only, offset, Offset(offset + 1))
                joined = value_of(rows[0], self.codec) if rows else Value(offset, State.JUNK)
                return [*values, joined]
            values.append(Value(offset, State.JUNK) if is_part(value.headers) else value)
        return values

    async def _fetch(self, name: str, position: int, length: int, timeout_s: float) -> bytes:
        if self._stopped and self._closing:
            raise UsageError("the log was closed")
        future: asyncio.Future[bytes] = self._loop.create_future()

        def done(data: bytes | None) -> None:
            if not future.done():
                # Treat unreadable data as damaged: parsing empty bytes fails.
                future.set_result(data or b"")

        self._worker.fetch(name, position, length, done)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise UnavailableError("read: the disk did not answer in time") from None


def _end_trims(trims: list[tuple[Offset, asyncio.Future[None]]]) -> None:
    """Complete the futures of trims that are now durable."""
    for _, future in trims:
        if not future.done():
            future.set_result(None)
