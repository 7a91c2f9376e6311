"""The `Backend` of the embedded log: it connects the parts, and manages names and deletions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from corfu.api.backend import (
    STRICT,
    Backend,
    Deletions,
    GroupCursors,
    KeyRemovals,
    KeySuffix,
    QueueRules,
    ScanRules,
    Suffix,
)
from corfu.client.appends.packing import AnyRecord, Submitted, positions_from
from corfu.client.appends.record_buffer import AnyBuffer, RecordBuffer
from corfu.embedded import history
from corfu.embedded.appender import LocalAppender
from corfu.embedded.context import LocalContext
from corfu.embedded.journal_writer import ENTRY_BYTES_TARGET, JournalWriter
from corfu.embedded.reader import LocalReader
from corfu.embedded.row_reader import RowReader
from corfu.embedded.stream_changes import StreamChanges
from corfu.errors import CorfuError, HasReadersError, UnavailableError, UnwrittenError
from corfu.formats.conditions import Condition, RowHashes
from corfu.formats.filters import Filter
from corfu.formats.labels import NewRecord
from corfu.formats.value import Value
from corfu.messages import (
    DONE_PREFIX,
    ErasureStatus,
    GuardedInfo,
    GuardedKind,
    HistoryBounds,
    LetterHold,
    StreamPolicy,
)
from corfu.refusals import reader_refusal
from corfu.runtime.event_loop import retrieve_error, shielded, wait_until_done
from corfu.scans.internal_rows import RunLookup, label_streams, streams_of, without_streams
from corfu.stats import AppendStats
from corfu.types import Offset, Position, StreamId

if TYPE_CHECKING:
    from corfu.embedded.expiry import LocalExpirer

TIMEOUT_S = 30.0
_QUEUE_BYTES_MAX = 16 << 20


class LocalBackend(Backend):
    """Backend for a folder that only this process writes.

    Appends are group-committed, and reads return only durable entries. `corfu.embedded` lists the
    parts to which it delegates.
    """

    start_expiry: Callable[[], LocalExpirer]
    """Returns the expirer, which runs from the first call on. `LocalLog` sets this."""

    def __init__(self, context: LocalContext, on_close: Callable[[], None]) -> None:
        self.known = self._context = context
        self._catalog = context.catalog
        self._names = context.names
        self._loop = context.loop
        self._on_close = on_close
        self._reader = LocalReader(context)
        self._writer = JournalWriter(context, self._reader.index)
        self._queue = self._writer.queue
        self._appender = LocalAppender(context, self._writer)
        self._changes = StreamChanges(context, self._reader.row_reader(TIMEOUT_S), self._writer)
        self.failures = self._appender.failures
        self.cache = context.cache
        self.codec = context.codec
        self.coordinator = context.coordinator
        self.queue_rules = QueueRules(_QUEUE_BYTES_MAX, is_ordered=False, groups_streams=False)
        self.known_ids = self._names.known
        self.guarded = self._names.guarded
        self.on_removed = []
        self.on_dropped = self._names.on_dropped

    @property
    def appending(self) -> bool:
        """Whether any record is queued or being committed."""
        return bool(self._writer.calls_in_commit) or self._queue.first() is not None

    def on_disk_error(self, error: OSError) -> None:
        """Fail all pending calls after a disk error, which leaves the disk's contents unknown."""
        self._writer.stop(f"the folder cannot be written: {error}")

    async def close(self, timeout_s: float) -> None:
        """See `Backend`."""
        self._context.is_closing = True
        self._context.wake()
        try:
            await self._writer.finish(timeout_s)
        finally:
            # Also if the caller is cancelled, because the log cannot be closed a second time.
            self._writer.stop("the log was closed")
            self._on_close()

    @property
    def appends(self) -> AppendStats:
        """See `Backend`."""
        return self._writer.stats

    # Names and groups.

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
        calls = [*self._queue, *self._writer.calls_in_commit]
        return (
            self._catalog.manifest.state_of(stream).is_hidden
            and self.coordinator.reader_of(name) is None
            and all(getattr(each, "stream", "") != name for call in calls for each in call.records)
        )

    async def release_name(self, name: str, deadline: float) -> None:
        """See `Backend`. The stream's id is then treated like that of a dropped table."""
        names = self._names
        async with self._appender.without_conditional_appends():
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
            raise HasReadersError(reader_refusal(group, "table"))
        if marker is None:
            return
        try:
            async with asyncio.timeout_at(deadline), self._appender.without_conditional_appends():
                await self._writer.wait_for_batch()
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
        await self._change(f"remove {name!r}", self._remove_group(name), deadline)

    async def _remove_group(self, name: str) -> None:
        # After a crash between the two steps, a new group skips the processed records. In the other
        # order, the old group would process some of them twice.
        async with self.coordinator.removal_lock:
            await self.coordinator.remove(name)
            if (done := self.guarded.get(DONE_PREFIX + name)) is not None:
                await self.drop_table(done, self.known.tail, self._loop.time() + TIMEOUT_S)

    async def group_cursors(self, name: str, deadline: float) -> GroupCursors | None:
        """See `Backend`."""
        return self.coordinator.cursors(name)

    # Appending.

    def is_appendable(self, name: str) -> bool:
        """See `Backend`."""
        return name in self._names.permanent

    def expect_conditions(self, name: str, stream: StreamId) -> None:
        """See `Backend`."""
        self._writer.pauses.add_stream(name, stream)

    def lock_rows(
        self, rows: RowHashes, lease_s: float, released: asyncio.Future[None]
    ) -> asyncio.Future[Offset | None] | None:
        """See `Backend`."""
        return self._appender.lock_rows(rows, released)

    async def wait_for_queue(self, records: Sequence[NewRecord], deadline: float) -> None:
        """See `Backend`."""
        if any(self.is_appendable(each.stream) for each in records):
            await self._appender.wait_for_queue(deadline)

    async def append_if(
        self,
        records: tuple[AnyRecord, ...],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None = None,
    ) -> tuple[Position, ...]:
        """See `Backend`."""
        assert slots is None, "only mirrors give slots, and their target is a cluster"
        return await self._appender.append_if(records, condition, deadline)

    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """See `Backend`."""
        # A call that is cancelled while still queued is dropped from the queue.
        return positions_from(await self._appender.enqueue(records, deadline).future, len(records))

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """See `Backend`."""
        submitted = self._queue.submit(record, deadline, ENTRY_BYTES_TARGET)
        return submitted or Submitted(
            self._appender.enqueue((record,), deadline, collecting=True), 0
        )

    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """See `Backend`."""
        return RecordBuffer(first, ENTRY_BYTES_TARGET, self._names.permanent)

    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """See `Backend`."""
        return self._appender.enqueue(buffer.records, deadline).future

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """See `Backend`."""
        return self._queue.remove_records(future, indexes)

    async def drain(self) -> None:
        """See `Backend`."""
        while self._queue.packed >= _QUEUE_BYTES_MAX:
            await shielded(self._context.progress)

    # Deleting.

    async def trim(self, end: Offset, deadline: float, *, force: bool = False) -> Offset:
        """See `Backend`. Journal files that hold nothing above the trim mark are freed."""
        if end > self.known.trim_mark:
            await self._change("trim", self._changes.trim_log(end, force=force), deadline)
        return max(end, self.known.trim_mark)

    @property
    def has_expiring_rows(self) -> bool:
        """Whether a table has a time limit."""
        return any(each.policy.expiry_s for each in self._catalog.manifest.streams.values())

    async def set_policy(self, stream: str, policy: StreamPolicy, deadline: float) -> None:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        if policy.expiry_s:
            self.start_expiry()
        await self._change("change a stream", self._changes.set_policy(id_, policy), deadline)

    async def delete_below(
        self, stream: str, start: Offset, deadline: float, *, hides: bool, force: bool = False
    ) -> Offset:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        changes, group = self._changes, self.coordinator.reader_of(stream)
        work = (
            changes.delete(id_, start, group)
            if hides
            else changes.trim_stream(id_, start, force=force)
        )
        await self._change("change a stream", work, deadline)
        return self._catalog.manifest.state_of(id_).start

    async def erase_key(
        self, stream: str, key: bytes, until: Offset, deadline: float, *, purges: bool
    ) -> None:
        """See `Backend`."""
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        work = self._changes.erase_key(stream, id_, key, until, self._purge_consumers)
        await self._change("erase a key", work, deadline)
        if purges:
            await self.purge(stream, deadline)

    async def purge(self, stream: str | None, deadline: float) -> None:
        """See `Backend`."""
        ids = await self.stream_ids(() if stream is None else (stream,), deadline, create=False)
        # The members' heartbeats also report what they have finished.
        await self._change("purge", self.coordinator.announce_purge(), deadline)
        purge_files = partial(self._writer.cleaner.purge, ids[0] if ids else None)
        try:
            if self.has_expiring_rows:
                if self._catalog.reserve.is_in_use:
                    # The disk is full, and the tombstones need room.
                    await self._change("purge", purge_files(), deadline)
                await self._change("purge", self.start_expiry().expire_now(stream), deadline)
        except CorfuError:
            # A table whose rows cannot expire must not keep other deleted records in the files.
            await self._change("purge", purge_files(), deadline)
            raise
        await self._change("purge", purge_files(), deadline)
        await self._change("purge", self._purge_consumers(), deadline)

    async def _purge_consumers(self) -> None:
        await self.coordinator.announce_purge()
        # Dead letters are conditional appends, so those in flight end first.
        async with self._appender.without_conditional_appends():
            pass

    async def without_internal(
        self, lists: AsyncGenerator[list[Value], None], run: RunLookup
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
        deleted = self._catalog.deleted_streams()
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
        created, catalog = self._names.creation_offset(stream), self._catalog
        # A stream that was created again after the loss of the names file has earlier records.
        created = min(created, catalog.start_of(stream))
        return HistoryBounds(created, catalog.manifest.state_of(stream).deleted_at)

    async def keep_history(self, name: str, deadline: float) -> None:
        """See `Backend`."""
        stream = self._names.known.get(name)
        if stream is None or stream in self._names.internal:
            return
        first = (await self.history_bounds(stream, deadline)).first_needed(Offset(0))
        if self._changes.needs_keeping(stream, first):
            await self._change("keep a history", self._changes.keep(stream, first), deadline)

    async def erasures(self, deadline: float) -> ErasureStatus:
        """See `Backend`. There are none, because an erasure waits for the members instead."""
        return ErasureStatus()

    async def key_removals(self, stream: StreamId, deadline: float) -> KeyRemovals:
        """See `Backend`. Readers apply an erasure at once, so none is pending."""
        manifest = self._catalog.manifest
        state = manifest.state_of(stream)
        is_compacted = state.policy.compacts or state.compacted_until > state.deleted_at
        return KeyRemovals(is_compacted, manifest.revision, {}, Offset(0))

    async def _reveal(self, ids: Sequence[StreamId], deadline: float) -> None:
        if deleted := [each for each in ids if self._catalog.manifest.state_of(each).is_hidden]:
            await self._change("create a stream", self._changes.reveal(deleted), deadline)

    async def _change(
        self, doing: str, work: Coroutine[object, object, None], deadline: float
    ) -> None:
        """Wait for a change of the folder, which continues if its caller gives up."""
        if self._context.is_stopped or self._context.is_closing:
            work.close()
            raise UnavailableError(f"{doing}: {self._context.stop_reason}")
        task = self._context.spawn(work)
        task.add_done_callback(retrieve_error)
        task.add_done_callback(lambda _: self._writer.cleaner.wake())
        if not await wait_until_done(task, deadline - self._loop.time()):
            why = "the disk did not answer in time; the change continues while the log is open"
            raise UnavailableError(f"{doing}: {why}", "unknown")
        if task.cancelled():
            raise UnavailableError(f"{doing}: {self._context.stop_reason}", "unknown")
        try:
            task.result()
        except OSError as error:
            raise UnavailableError(f"{doing}: {error.strerror or error}", "unknown") from error

    # Reading.

    @property
    def archived_until(self) -> Offset:
        """See `Backend`."""
        return self._reader.archived_until

    def _rows(self, deadline: float) -> RowReader:
        return self._reader.row_reader(deadline - self._loop.time())

    async def read(self, offset: Offset, deadline: float) -> Value:
        """See `Backend`."""
        if offset >= self.known.tail:
            raise UnwrittenError(offset)
        return await history.read_value(self._rows(deadline), offset)

    async def seek_archived(self, end: Offset, time_us: int, deadline: float) -> Offset:
        """See `Backend`."""
        return await history.seek(self._rows(deadline), end, time_us)

    async def find_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Offset | None:
        """See `Backend`."""
        return await self._rows(deadline).find_last(only, start, end)

    def scan(
        self,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None = None,
        rules: ScanRules = STRICT,
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        return self._reader.scan(start, end, timeout_s, only, rules)

    async def read_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Suffix | None:
        """See `Backend`."""
        return await self._reader.read_last(only, start, end, deadline - self._loop.time())

    async def read_last_of_keys(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> KeySuffix | None:
        """See `Backend`."""
        return await self._reader.read_last_of_keys(only, start, end, deadline - self._loop.time())
