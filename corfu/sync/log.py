"""`SyncLog` and `SyncStream`: a log and its streams with blocking methods."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar, TypeVarTuple, overload

from corfu.api.policy_arguments import Duration
from corfu.errors import UsageError
from corfu.fastpath import native
from corfu.formats.labels import NewRecord
from corfu.log import EARLIEST, LATEST, Edge, Log, LogStats, OnLost, Place
from corfu.places import checked_record, checked_timeout
from corfu.read_batch import Batch
from corfu.runtime.event_loop import wait_until_done
from corfu.runtime.exit_handlers import at_exit
from corfu.runtime.lazy_module import LazyModule
from corfu.scans.arrow import load_pyarrow
from corfu.streams import GivenHeaders, Stream, StreamRecord, checked_keys
from corfu.sync.appender import BlockingAppender, new_appender
from corfu.sync.arrow import ArrowScan
from corfu.sync.iterators import blocking, resolved_start
from corfu.sync.submitter import Submitter
from corfu.sync.thread import LogThread, run_blocking
from corfu.types import Offset, Position, Record, State

if TYPE_CHECKING:
    from pyarrow import RecordBatch, Table

    from corfu import member as members
    from corfu.backlog import statistics
    from corfu.sync import member as sync_member
    from corfu.sync import tables as sync_tables
    from corfu.sync import work_queue as sync_queue
    from corfu.transactional import transactions
else:
    members = LazyModule("corfu.member")
    statistics = LazyModule("corfu.backlog.statistics")
    sync_member = LazyModule("corfu.sync.member")
    sync_tables = LazyModule("corfu.sync.tables")
    sync_queue = LazyModule("corfu.sync.work_queue")
    transactions = LazyModule("corfu.transactional.transactions")

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_STOP_S = 1.0
"""Time to wait for a log's thread at program exit, after the log has been closed."""

_open_logs: set[SyncLog] = set()
"""The logs to close at program exit."""


class SyncLog:
    """A log with blocking methods. See `corfu.Log` for their guarantees and errors."""

    def __init__(self, open_log: Callable[[], Awaitable[Log]], *, traced: bool = False) -> None:
        """Open a log in a new background thread. Called by `connect` and `local`."""
        self._close_lock = threading.Lock()
        self._traced = traced
        """Whether each submitted record is appended by a call of its own, which gives it a span."""
        self._streams: dict[str, SyncStream] = {}
        self._closing: asyncio.Task[object] | None = None
        self._thread = LogThread()
        try:
            self._log = self._thread.wait(_awaited(open_log))
        except BaseException:
            self._thread.stop()
            raise
        self._submitter = Submitter(
            self._log.internals,
            self._thread.loop,
            self._thread.check,
            self._thread.run_callback,
            self._thread.ask_loop,
        )
        self._thread.before_call = self._submitter.flush
        self._appender: BlockingAppender | None = None
        self._bind_fast_path(self, None)
        _open_logs.add(self)
        if not traced:
            try:
                self._appender = self._thread.wait(
                    new_appender(self._log, self._thread, self._submitter)
                )
            except BaseException:
                self.close()
                raise

    def _bind_fast_path(self, handle: SyncLog | SyncStream, stream: str | None) -> None:
        """Replace a handle's `submit` with the fast path's, which falls back on it."""
        if (module := native()) is not None and not self._traced:
            vars(handle)["submit"] = self._submitter.fast_path(module, stream, handle.submit)

    def stream(self, name: str) -> SyncStream:
        """See `Log.stream`."""
        self._thread.check()
        stream = self._log.stream(name)
        if name not in self._streams:
            self._streams[name] = SyncStream(self, stream)
        return self._streams[name]

    def table(self, name: str, *, on_lost: OnLost = "raise") -> sync_tables.SyncTable:
        """See `Log.table`."""
        self._thread.check()
        return sync_tables.SyncTable(
            self._thread, self._log.internals, self._log.table(name, on_lost=on_lost)
        )

    def transact(
        self,
        function: Callable[[sync_tables.SyncTransaction, *Ts], T],
        *args: *Ts,
        timeout: float | None = None,
    ) -> T:
        """See `Log.transact`. Calls `function` in this thread, with a `SyncTransaction`."""
        self._log.internals.check_write()
        caller = sync_tables.BlockingCaller(self._thread)
        result: T = run_blocking(
            transactions.run_transaction(self._log.internals, caller, function, args, timeout)
        )
        return result

    def drop_group(self, name: str, *, timeout: float | None = None) -> None:
        """See `Log.drop_group`."""
        self._thread.call(self._log.drop_group(name, timeout=timeout))

    def drop_queue(self, name: str, *, timeout: float | None = None) -> None:
        """See `Log.drop_queue`."""
        self._thread.call(self._log.drop_queue(name, timeout=timeout))

    def streams(self, *, timeout: float | None = None) -> list[str]:
        """See `Log.streams`."""
        return self._thread.call(self._log.streams(timeout=timeout))

    def append(self, data: bytes | str, *, timeout: float | None = None) -> Position:
        """See `Log.append`."""
        appender = self._appender
        if appender and (position := appender.try_append(None, data, None, None, None, timeout)):
            return position
        return self._thread.call(self._log.append(data, timeout=timeout))

    def append_many(
        self,
        records: Sequence[bytes | str | NewRecord],
        *,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> list[Position]:
        """See `Log.append_many`."""
        return self._thread.call(
            self._log.append_many(records, unchanged_since=unchanged_since, timeout=timeout)
        )

    def submit(
        self, data: bytes | str, *, timeout: float | None = None
    ) -> concurrent.futures.Future[Position]:
        """Start appending one record, and return a future of its position.

        See `Log.submit`. The future's `cancel` returns True only if it has withdrawn the record,
        which is then never appended. It returns False once the record is in an entry, and always if
        the log is traced.
        """
        self._thread.check()
        self._log.internals.check_write()
        if self._traced:
            return self._submitter.submit_call(self._log.append(data, timeout=timeout))
        try:
            record = checked_record(data)
        except UsageError as error:
            return self._submitter.failed(error.with_traceback(None))
        return self._submitter.submit(record, timeout)

    def drain(self) -> None:
        """See `Log.drain`."""
        self._thread.check()
        self._log.internals.check()
        if self._traced or not self._submitter.has_room():
            self._thread.call(self._log.drain())

    @overload
    def read(
        self, place: Position, *, raw: bool = False, timeout: float | None = None
    ) -> Record: ...

    @overload
    def read(
        self, place: int, *, raw: bool = False, timeout: float | None = None
    ) -> tuple[Record, ...]: ...

    def read(
        self, place: Place, *, raw: bool = False, timeout: float | None = None
    ) -> Record | tuple[Record, ...]:
        """See `Log.read`."""
        if isinstance(place, Position):
            return self._thread.call(self._log.read(place, raw=raw, timeout=timeout))
        return self._thread.call(self._log.read(place, raw=raw, timeout=timeout))

    @overload
    def scan(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        timeout: float | None = ...,
    ) -> Generator[Record, None, None]: ...

    @overload
    def scan(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> Generator[StreamRecord, None, None]: ...

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        timeout: float | None = None,
    ) -> Generator[Record | StreamRecord, None, None]:
        """See `Log.scan`."""
        return self._iterate(
            self._log.scan, start, end, streams=streams, on_lost=on_lost, raw=raw, timeout=timeout
        )

    @overload
    def scan_batches(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        timeout: float | None = ...,
    ) -> Generator[Batch, None, None]: ...

    @overload
    def scan_batches(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> Generator[list[StreamRecord], None, None]: ...

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        timeout: float | None = None,
    ) -> Generator[Batch | list[StreamRecord], None, None]:
        """See `Log.scan_batches`."""
        return self._iterate(
            self._log.scan_batches,
            start,
            end,
            streams=streams,
            on_lost=on_lost,
            raw=raw,
            timeout=timeout,
        )

    @overload
    def follow(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        idle_timeout: float | None = ...,
    ) -> Generator[Record, None, None]: ...

    @overload
    def follow(
        self,
        start: Place | Edge = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        idle_timeout: float | None = ...,
    ) -> Generator[StreamRecord, None, None]: ...

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        idle_timeout: float | None = None,
    ) -> Generator[Record | StreamRecord, None, None]:
        """See `Log.follow`. From LATEST, the call waits up to a second for the tail."""
        return self._iterate(
            self._log.follow,
            self._resolved(start),
            streams=streams,
            on_lost=on_lost,
            raw=raw,
            idle_timeout=idle_timeout,
        )

    @overload
    def follow_batches(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        idle_timeout: float | None = ...,
    ) -> Generator[Batch, None, None]: ...

    @overload
    def follow_batches(
        self,
        start: Place | Edge = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        idle_timeout: float | None = ...,
    ) -> Generator[list[StreamRecord], None, None]: ...

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        idle_timeout: float | None = None,
    ) -> Generator[Batch | list[StreamRecord], None, None]:
        """See `Log.follow_batches`."""
        return self._iterate(
            self._log.follow_batches,
            self._resolved(start),
            streams=streams,
            on_lost=on_lost,
            raw=raw,
            idle_timeout=idle_timeout,
        )

    def scan_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> ArrowScan:
        """See `Log.scan_arrow`. DuckDB, Polars and pandas accept the result; see `ArrowScan`."""
        self._thread.check()
        return ArrowScan(self._thread, self._log, start, end, streams, on_lost, timeout)

    def follow_arrow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> Generator[RecordBatch, None, None]:
        """See `Log.follow_arrow`."""
        return self._iterate(
            self._log.follow_arrow,
            self._resolved(start),
            streams=streams,
            on_lost=on_lost,
            idle_timeout=idle_timeout,
        )

    def _resolved(self, start: Place | Edge) -> Place | Edge:
        return resolved_start(self._thread, self._log.internals, start)

    def _iterate(
        self, read: Callable[..., AsyncGenerator[Any, None]], *places: object, **options: object
    ) -> Generator[Any, None, None]:
        """Return a blocking iterator over a scan or follow, which validates its arguments."""
        self._thread.check()
        return blocking(self._thread, read(*places, **options))

    def to_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Table:
        """See `Log.to_arrow`."""
        # Importing pyarrow would block the log's thread.
        load_pyarrow()
        return self._thread.call(
            self._log.to_arrow(start, end, streams=streams, on_lost=on_lost, timeout=timeout)
        )

    def group(
        self,
        group: str,
        *,
        streams: Iterable[str],
        start: Place | Edge | datetime = EARLIEST,
        on_slots: members.OnSlots | None = None,
        on_lost: OnLost = "raise",
        on_trimmed: OnLost = "raise",
        name: str | None = None,
        idle_timeout: float | None = None,
    ) -> sync_member.SyncMember:
        """See `Log.group`."""
        self._thread.check()
        member = self._log.group(
            group,
            streams=streams,
            start=start,
            on_slots=on_slots,
            on_lost=on_lost,
            on_trimmed=on_trimmed,
            name=name,
            idle_timeout=idle_timeout,
        )
        return sync_member.SyncMember(self._thread, member)

    def queue(
        self,
        queue: str,
        *,
        streams: Iterable[str],
        tries: int | None = None,
        dead: str | None = None,
        start: Place | Edge | datetime = EARLIEST,
        on_lost: OnLost = "raise",
        name: str | None = None,
        idle_timeout: float | None = None,
        prefetch: bool = True,
    ) -> sync_queue.SyncWorkQueue:
        """See `Log.queue`."""
        self._thread.check()
        worker = self._log.queue(
            queue,
            streams=streams,
            tries=tries,
            dead=dead,
            start=start,
            on_lost=on_lost,
            name=name,
            idle_timeout=idle_timeout,
            prefetch=prefetch,
        )
        return sync_queue.SyncWorkQueue(self._thread, worker)

    def queue_stats(self, queue: str) -> statistics.QueueStats:
        """See `Log.queue_stats`."""
        return self._thread.call(self._log.queue_stats(queue))

    def group_lag(self, group: str) -> int:
        """See `Log.group_lag`."""
        return self._thread.call(self._log.group_lag(group))

    def cancel_job(self, queue: str, position: Position) -> bool:
        """See `Log.cancel_job`."""
        return self._thread.call(self._log.cancel_job(queue, position))

    def replay_dead_letters(
        self, queue: str, positions: Iterable[Position] | None = None, *, dead: str | None = None
    ) -> int:
        """See `Log.replay_dead_letters`."""
        # The iterable may be a scan of this log, which must not run in the log's thread.
        chosen = None if positions is None else list(positions)
        return self._thread.call(self._log.replay_dead_letters(queue, chosen, dead=dead))

    def seek(self, time: float | datetime, *, timeout: float | None = None) -> Offset:
        """See `Log.seek`."""
        return self._thread.call(self._log.seek(time, timeout=timeout))

    @property
    def client_id(self) -> str:
        """See `Log.client_id`."""
        return self._log.client_id

    @property
    def stats(self) -> LogStats:
        """See `Log.stats`."""
        return self._log.stats

    def tail(self, *, linearizable: bool = True, timeout: float | None = None) -> Offset:
        """See `Log.tail`."""
        return self._thread.call(self._log.tail(linearizable=linearizable, timeout=timeout))

    def fill(self, offset: int, *, timeout: float | None = None) -> State:
        """See `Log.fill`."""
        return self._thread.call(self._log.fill(offset, timeout=timeout))

    def trim(
        self, offset: int | Edge, *, force: bool = False, timeout: float | None = None
    ) -> Offset:
        """See `Log.trim`."""
        return self._thread.call(self._log.trim(offset, force=force, timeout=timeout))

    def purge(self, stream: str | None = None, *, timeout: float | None = None) -> None:
        """See `Log.purge`."""
        self._thread.call(self._log.purge(stream, timeout=timeout))

    def close(self, *, timeout: float | None = None) -> None:
        """See `Log.close`. This also stops the background thread."""
        self._close(checked_timeout(timeout, at_once=True), None, None)

    def _close(
        self, timeout_s: float | None, stop_s: float | None, leaving: BaseException | None
    ) -> None:
        with self._close_lock:
            if self._thread.closed:
                return
            self._thread.closed = True
        self._submitter.close_batches()
        _open_logs.discard(self)
        if self._thread.is_forked:
            # After a fork, the background thread exists only in the parent.
            return
        with self._log.internals.backend.failures.closing(leaving):
            try:
                self._thread.wait(self._close_in_loop(timeout_s))
            finally:
                try:
                    self._thread.wait(self._resolve_futures())
                finally:
                    self._thread.stop(stop_s)

    async def _close_in_loop(self, timeout_s: float | None) -> None:
        self._closing = asyncio.current_task()
        self._submitter.shut_down()
        await self._log._close(timeout_s)

    async def _resolve_futures(self) -> None:
        """Resolve all futures, also if Ctrl-C has cancelled `_close_in_loop` or prevented it."""
        if self._closing is None:
            await self._close_in_loop(0)
        else:
            await wait_until_done(self._closing)
        self._submitter.abandon()

    def _close_at_exit(self, timeout_s: float | None) -> None:
        """Close the log at program exit. Its `UnclosedLogGuard` then sets the exit status.

        Background threads stop after the exit handlers, so a later close would wait forever.
        """
        if self._thread.is_forked:
            # After a fork, the parent is responsible for the records that it submitted.
            return
        self._thread.exiting_thread = threading.current_thread()
        self._close(timeout_s, _STOP_S, SystemExit())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._close(None, None, error)


class SyncStream:
    """A stream with blocking methods. Created by `SyncLog.stream`. See `corfu.Stream`."""

    def __init__(self, log: SyncLog, stream: Stream) -> None:
        self._log = log
        self._stream = stream
        log._bind_fast_path(self, stream.name)

    def __repr__(self) -> str:
        return f"<SyncStream {self.name!r}>"

    @property
    def name(self) -> str:
        """See `Stream.name`."""
        return self._stream.name

    def create(self, *, timeout: float | None = None) -> None:
        """See `Stream.create`."""
        self._log._thread.call(self._stream.create(timeout=timeout))

    def retain(
        self,
        *,
        time: Duration | None = None,
        size: int | None = None,
        forever: bool = False,
        until_finished: bool = False,
        compact: bool = False,
        tombstones: Duration | None = None,
        max_compaction_lag: Duration | None = None,
        timeout: float | None = None,
    ) -> None:
        """See `Stream.retain`."""
        self._log._thread.call(
            self._stream.retain(
                time=time,
                size=size,
                forever=forever,
                until_finished=until_finished,
                compact=compact,
                tombstones=tombstones,
                max_compaction_lag=max_compaction_lag,
                timeout=timeout,
            )
        )

    def trim(
        self, offset: int | Edge, *, force: bool = False, timeout: float | None = None
    ) -> Offset:
        """See `Stream.trim`."""
        return self._log._thread.call(self._stream.trim(offset, force=force, timeout=timeout))

    def delete(self, *, force: bool = False, timeout: float | None = None) -> None:
        """See `Stream.delete`."""
        self._log._thread.call(self._stream.delete(force=force, timeout=timeout))

    def erase_key(
        self,
        key: bytes | str,
        *,
        before: int | Edge = LATEST,
        purge: bool = False,
        timeout: float | None = None,
    ) -> Offset:
        """See `Stream.erase_key`."""
        return self._log._thread.call(
            self._stream.erase_key(key, before=before, purge=purge, timeout=timeout)
        )

    def record(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
    ) -> NewRecord:
        """See `Stream.record`."""
        return self._stream.record(data, key=key, headers=headers, time=time, delay=delay)

    def append(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> Position:
        """See `Stream.append`."""
        appender = self._log._appender if delay is None and unchanged_since is None else None
        if appender and (
            position := appender.try_append(self.name, data, key, headers, time, timeout)
        ):
            return position
        return self._log._thread.call(
            self._stream.append(
                data,
                key=key,
                headers=headers,
                time=time,
                delay=delay,
                unchanged_since=unchanged_since,
                timeout=timeout,
            )
        )

    def append_many(
        self,
        records: Sequence[bytes | str | NewRecord],
        *,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> list[Position]:
        """See `Stream.append_many`."""
        return self._log._thread.call(
            self._stream.append_many(records, unchanged_since=unchanged_since, timeout=timeout)
        )

    def submit(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> concurrent.futures.Future[Position]:
        """See `Stream.submit` and `SyncLog.submit`."""
        self._log._thread.check()
        self._log._log.internals.check_write()
        # Copy in the caller's thread: the caller may change its headers or buffer right away.
        own = self._stream.record(data, key=key, headers=headers, time=time)
        if not self._log._traced:
            return self._log._submitter.submit(own, timeout)
        return self._log._submitter.submit_call(
            self._stream.append(
                own.data, key=own.key, headers=own.headers, time=time, timeout=timeout
            )
        )

    def read(self, position: Position, *, timeout: float | None = None) -> StreamRecord:
        """See `Stream.read`."""
        return self._log._thread.call(self._stream.read(position, timeout=timeout))

    @overload
    def last(
        self,
        count: None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> StreamRecord | None: ...

    @overload
    def last(
        self,
        count: int,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> list[StreamRecord]: ...

    def last(
        self,
        count: int | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> StreamRecord | list[StreamRecord] | None:
        """See `Stream.last`."""
        search = self._stream.last(count, key=key, on_lost=on_lost, timeout=timeout)
        return self._log._thread.call(search)

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Generator[StreamRecord, None, None]:
        """See `Stream.scan`."""
        return self._log._iterate(
            self._stream.scan, start, end, key=key, on_lost=on_lost, timeout=timeout
        )

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Generator[list[StreamRecord], None, None]:
        """See `Stream.scan_batches`."""
        return self._log._iterate(
            self._stream.scan_batches, start, end, key=key, on_lost=on_lost, timeout=timeout
        )

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> Generator[StreamRecord, None, None]:
        """See `Stream.follow`. From LATEST, the call waits up to a second for the tail."""
        return self._log._iterate(
            self._stream.follow,
            self._log._resolved(start),
            key=key,
            on_lost=on_lost,
            idle_timeout=idle_timeout,
        )

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> Generator[list[StreamRecord], None, None]:
        """See `Stream.follow_batches`."""
        return self._log._iterate(
            self._stream.follow_batches,
            self._log._resolved(start),
            key=key,
            on_lost=on_lost,
            idle_timeout=idle_timeout,
        )

    def scan_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> ArrowScan:
        """See `SyncLog.scan_arrow`."""
        thread, keys = self._log._thread, checked_keys(key)
        thread.check()
        return ArrowScan(thread, self._log._log, start, end, [self.name], on_lost, timeout, keys)

    def follow_arrow(
        self,
        start: Place | Edge = LATEST,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> Generator[RecordBatch, None, None]:
        """See `Stream.follow_arrow`."""
        return self._log._iterate(
            self._stream.follow_arrow,
            self._log._resolved(start),
            key=key,
            on_lost=on_lost,
            idle_timeout=idle_timeout,
        )

    def to_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        key: bytes | str | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Table:
        """See `Stream.to_arrow`."""
        # Importing pyarrow would block the log's thread.
        load_pyarrow()
        return self._log._thread.call(
            self._stream.to_arrow(start, end, key=key, on_lost=on_lost, timeout=timeout)
        )


async def _awaited(open_log: Callable[[], Awaitable[Log]]) -> Log:
    return await open_log()


def _close_open_logs() -> None:
    timeout_s: float | None = None
    for log in list(_open_logs):
        try:
            log._close_at_exit(timeout_s)
        except KeyboardInterrupt:
            timeout_s = 0


# Runs before Python stops daemon threads, and after exit handlers that the program registers later.
at_exit(_close_open_logs)


def _after_fork() -> None:
    """Make `submit` in the child reach the check that refuses it."""
    for log in _open_logs:
        log._submitter.close_batches()


os.register_at_fork(after_in_child=_after_fork)
