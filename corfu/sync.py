"""The blocking API, for programs without an event loop.

    with corfu.sync.connect("127.0.0.1:9700") as log:
        position = log.append(b"hello")
        for record in log.scan():
            ...

Each log runs an event loop in one background thread, and may be called from any thread. Ctrl-C
during a call has the same effect as cancelling the async call.

A program may exit without closing its logs. They are then closed at exit, which waits for submitted
records up to the timeout of `close`, and reports on stderr any that were not appended.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import inspect
import math
import os
import queue
import threading
import time
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Sequence,
)
from datetime import datetime
from types import TracebackType
from typing import Generic, Self, TypeVar, overload

import corfu.client.connecting
import corfu.embedded.opening
from corfu.client.settings import ClientSettings
from corfu.compression import CodecName, Compression
from corfu.config import LinkSettings
from corfu.errors import UsageError
from corfu.keys import AccessKey
from corfu.labels import NewRecord
from corfu.log import EARLIEST, LATEST, Edge, Log, LogStats, OnLost, Place
from corfu.member import HandlerJob, Member, NotAwaitedError, OnSlots, RecordHandler, Worker
from corfu.opening import Dictionary, Tracing
from corfu.read_batch import Batch
from corfu.runtime.event_loop import shut_down_loop
from corfu.runtime.key_files import KeyFile
from corfu.runtime.program import print_error
from corfu.streams import GivenHeaders, Stream, StreamRecord
from corfu.types import Offset, Position, Record, State
from corfu.whole_log import check_not_raw


class SubmittedFuture(concurrent.futures.Future[Position]):
    """The future that `SyncLog.submit` returns. Reports a failure that was never retrieved."""

    def __init__(self, on_unobserved: Callable[[BaseException], None]) -> None:
        """`on_unobserved` is called if the future is destroyed with an unretrieved failure."""
        super().__init__()
        self._on_unobserved = on_unobserved
        self._failure: BaseException | None = None

    def begin(
        self, loop: asyncio.AbstractEventLoop, appending: Coroutine[object, object, Position]
    ) -> None:
        """Start the append. Must be called in the event loop's thread."""
        task = loop.create_task(appending)
        task.add_done_callback(self._complete)

        def ended(future: concurrent.futures.Future[Position]) -> None:
            if future.cancelled():
                loop.call_soon_threadsafe(task.cancel)

        self.add_done_callback(ended)

    def _complete(self, appended: asyncio.Task[Position]) -> None:
        if appended.cancelled():
            self.cancel()
        if not self.set_running_or_notify_cancel():
            return
        self._failure = appended.exception()
        if self._failure is None:
            self.set_result(appended.result())
        else:
            self.set_exception(self._failure)

    def result(self, timeout: float | None = None) -> Position:
        """See `concurrent.futures.Future`."""
        try:
            return super().result(timeout)
        finally:
            if self.done():
                self._failure = None

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """See `concurrent.futures.Future`."""
        failure = super().exception(timeout)
        self._failure = None
        return failure

    def __del__(self) -> None:
        if self._failure is not None:
            self._on_unobserved(self._failure)


T = TypeVar("T")

_STOP_S = 1.0
"""Time to wait for a log's thread at program exit, after the log has been closed."""

_open_logs: set[SyncLog] = set()
"""The logs to close at program exit."""


class SyncLog:
    """A log with blocking methods. See `corfu.Log` for their guarantees and errors."""

    def __init__(self, open_log: Callable[[], Awaitable[Log]]) -> None:
        """Open a log in a new background thread. Called by `connect` and `local`."""
        self._pid = os.getpid()
        self._closed = False
        self._exiting_thread: threading.Thread | None = None
        """The thread that runs the exit handlers, once the program is exiting."""
        self._close_lock = threading.Lock()
        self._submitted: set[concurrent.futures.Future[Position]] = set()
        """The futures of submitted records that are still pending."""
        self._reported_unobserved = False
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="corfu", daemon=True)
        self._thread.start()
        try:
            self._log = self._wait(_awaited(open_log))
        except BaseException:
            self._stop()
            raise
        _open_logs.add(self)

    def stream(self, name: str) -> SyncStream:
        """See `Log.stream`."""
        self._check()
        return SyncStream(self, self._log.stream(name))

    def append(self, data: bytes, *, timeout: float | None = None) -> Position:
        """See `Log.append`."""
        return self._call(self._log.append(data, timeout=timeout))

    def append_many(
        self, records: Sequence[bytes | NewRecord], *, timeout: float | None = None
    ) -> list[Position]:
        """See `Log.append_many`."""
        return self._call(self._log.append_many(records, timeout=timeout))

    def submit(
        self, data: bytes, *, timeout: float | None = None
    ) -> concurrent.futures.Future[Position]:
        """Start appending one record, and return a future of its position.

        See `Log.submit`. Cancelling the future has the same effect as cancelling `Log.append`. If
        the program never retrieves a future's failure, the first such failure of the log is printed
        on stderr.
        """
        self._check()
        return self._begin(self._log.append(data, timeout=timeout))

    def _begin(self, appending: Coroutine[object, object, Position]) -> SubmittedFuture:
        future = SubmittedFuture(self._report_unobserved)
        self._submitted.add(future)
        future.add_done_callback(self._submitted.discard)
        self._loop.call_soon_threadsafe(future.begin, self._loop, appending)
        return future

    def drain(self) -> None:
        """See `Log.drain`."""
        self._call(self._log.drain())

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
            return self._call(self._log.read(place, raw=raw, timeout=timeout))
        return self._call(self._log.read(place, raw=raw, timeout=timeout))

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
        if streams is None:
            return _one_by_one(
                self.scan_batches(start, end, on_lost=on_lost, raw=raw, timeout=timeout)
            )
        check_not_raw(raw)
        return _one_by_one(
            self.scan_batches(start, end, streams=streams, on_lost=on_lost, timeout=timeout)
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
        self._check()
        scan = self._log.scan_batches
        if streams is None:
            return self._iterate(scan(start, end, on_lost=on_lost, raw=raw, timeout=timeout))
        check_not_raw(raw)
        return self._iterate(scan(start, end, streams=streams, on_lost=on_lost, timeout=timeout))

    @overload
    def follow(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
    ) -> Generator[Record, None, None]: ...

    @overload
    def follow(
        self, start: Place | Edge = ..., *, streams: Iterable[str], on_lost: OnLost = ...
    ) -> Generator[StreamRecord, None, None]: ...

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
    ) -> Generator[Record | StreamRecord, None, None]:
        """See `Log.follow`. LATEST is resolved at the first call of `next`."""
        if streams is None:
            return _one_by_one(self.follow_batches(start, on_lost=on_lost, raw=raw))
        check_not_raw(raw)
        return _one_by_one(self.follow_batches(start, streams=streams, on_lost=on_lost))

    @overload
    def follow_batches(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
    ) -> Generator[Batch, None, None]: ...

    @overload
    def follow_batches(
        self, start: Place | Edge = ..., *, streams: Iterable[str], on_lost: OnLost = ...
    ) -> Generator[list[StreamRecord], None, None]: ...

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
    ) -> Generator[Batch | list[StreamRecord], None, None]:
        """See `Log.follow_batches`."""
        self._check()
        if streams is None:
            return self._iterate(self._log.follow_batches(start, on_lost=on_lost, raw=raw))
        check_not_raw(raw)
        return self._iterate(self._log.follow_batches(start, streams=streams, on_lost=on_lost))

    def group(
        self,
        group: str,
        *,
        streams: Iterable[str],
        start: Place | Edge | datetime = EARLIEST,
        on_slots: OnSlots | None = None,
        on_lost: OnLost = "raise",
        on_trimmed: OnLost = "raise",
        name: str | None = None,
    ) -> SyncMember:
        """See `Log.group`."""
        self._check()
        member = self._log.group(
            group,
            streams=streams,
            start=start,
            on_slots=on_slots,
            on_lost=on_lost,
            on_trimmed=on_trimmed,
            name=name,
        )
        return SyncMember(self, member)

    def seek(self, time: float | datetime, *, timeout: float | None = None) -> Offset:
        """See `Log.seek`."""
        return self._call(self._log.seek(time, timeout=timeout))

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
        return self._call(self._log.tail(linearizable=linearizable, timeout=timeout))

    def fill(self, offset: int, *, timeout: float | None = None) -> State:
        """See `Log.fill`."""
        return self._call(self._log.fill(offset, timeout=timeout))

    def trim(self, offset: int | Edge, *, timeout: float | None = None) -> Offset:
        """See `Log.trim`."""
        return self._call(self._log.trim(offset, timeout=timeout))

    def close(self, *, timeout: float | None = None) -> None:
        """See `Log.close`. This also stops the background thread."""
        self._close(timeout, None)

    def _close(self, timeout: float | None, stop_s: float | None) -> None:
        with self._close_lock:
            if self._closed:
                return
            self._closed = True
        _open_logs.discard(self)
        if os.getpid() != self._pid:
            # After a fork, the background thread exists only in the parent.
            return
        try:
            self._wait(self._log.close(timeout=timeout))
        finally:
            self._stop(stop_s)

    def _close_at_exit(self) -> None:
        """Close the log at program exit, and report submitted records that were not appended.

        Background threads stop after the exit handlers, so a later close would wait forever.
        """
        if os.getpid() != self._pid:
            # After a fork, the parent is responsible for the records that it submitted.
            return
        self._exiting_thread = threading.current_thread()
        submitted = list(self._submitted)
        failure: BaseException | None = None
        try:
            self._close(None, _STOP_S)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - nobody is left to catch it
            failure = error
        lost = 0
        for future in submitted:
            if not future.done() or future.cancelled():
                lost += 1
            elif (append_error := future.exception()) is not None:
                failure, lost = append_error, lost + 1
        if lost:
            were = "record was" if lost == 1 else "records were"
            why = f": {failure}" if str(failure or "") else ""
            print_error(f"corfu: the program ended before {lost} submitted {were} appended{why}")

    def _report_unobserved(self, failure: BaseException) -> None:
        """Print an unretrieved failure. Only once, since later ones may have the same cause."""
        if not self._reported_unobserved:
            self._reported_unobserved = True
            print_error(
                f"corfu: a submitted record failed, and its future was never checked: {failure}"
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _check(self) -> None:
        if os.getpid() != self._pid:
            raise UsageError("this log was opened before a fork: open one in each process")
        if self._closed:
            self._block_if_exiting()
            raise UsageError("the log is closed")

    def _block_if_exiting(self) -> None:
        """Block forever if the program is exiting and this is not the exiting thread.

        Python is about to stop this thread anyway. Raising an error would only print a traceback.
        """
        if self._exiting_thread not in (None, threading.current_thread()):
            threading.Event().wait()

    def _call(self, work: Coroutine[object, object, T]) -> T:
        try:
            self._check()
        except UsageError:
            work.close()
            raise
        return self._wait(work)

    def _wait(self, work: Coroutine[object, object, T]) -> T:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            # Usually Ctrl-C. Cancelling is harmless if the call itself failed.
            future.cancel()
            self._block_if_exiting()
            raise

    def _iterate(self, batches: AsyncGenerator[T, None]) -> Generator[T, None, None]:
        cursor = _Cursor(batches)
        try:
            while (batch := self._call(cursor.next())) is not None:
                yield batch
        finally:
            if not self._closed and threading.current_thread() is not self._thread:
                self._call(cursor.close())

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
            # Clean up unclosed generators and their tasks.
            shut_down_loop(self._loop)
            self._loop.run_until_complete(self._loop.shutdown_default_executor())
        finally:
            self._loop.close()

    def _stop(self, budget_s: float | None = None) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(budget_s)


class SyncStream:
    """A stream with blocking methods. Created by `SyncLog.stream`. See `corfu.Stream`."""

    def __init__(self, log: SyncLog, stream: Stream) -> None:
        self._log = log
        self._stream = stream

    def __repr__(self) -> str:
        return f"<SyncStream {self.name!r}>"

    @property
    def name(self) -> str:
        """See `Stream.name`."""
        return self._stream.name

    def create(self, *, timeout: float | None = None) -> None:
        """See `Stream.create`."""
        self._log._call(self._stream.create(timeout=timeout))

    def record(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
    ) -> NewRecord:
        """See `Stream.record`."""
        return self._stream.record(data, key=key, headers=headers, time=time)

    def append(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> Position:
        """See `Stream.append`."""
        return self._log._call(
            self._stream.append(data, key=key, headers=headers, time=time, timeout=timeout)
        )

    def append_many(
        self, records: Sequence[bytes | NewRecord], *, timeout: float | None = None
    ) -> list[Position]:
        """See `Stream.append_many`."""
        return self._log._call(self._stream.append_many(records, timeout=timeout))

    def submit(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> concurrent.futures.Future[Position]:
        """See `Stream.submit` and `SyncLog.submit`."""
        self._log._check()
        # Copy in the caller's thread: the caller may change its headers or buffer right away.
        own = self._stream.record(data, key=key, headers=headers, time=time)
        return self._log._begin(
            self._stream.append(
                own.data, key=own.key, headers=own.headers, time=time, timeout=timeout
            )
        )

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Generator[StreamRecord, None, None]:
        """See `Stream.scan`."""
        return _one_by_one(self.scan_batches(start, end, on_lost=on_lost, timeout=timeout))

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> Generator[list[StreamRecord], None, None]:
        """See `Stream.scan_batches`."""
        return self._log.scan_batches(
            start, end, streams=[self.name], on_lost=on_lost, timeout=timeout
        )

    def follow(
        self, start: Place | Edge = LATEST, *, on_lost: OnLost = "raise"
    ) -> Generator[StreamRecord, None, None]:
        """See `Stream.follow`. LATEST is resolved at the first call of `next`."""
        return _one_by_one(self.follow_batches(start, on_lost=on_lost))

    def follow_batches(
        self, start: Place | Edge = LATEST, *, on_lost: OnLost = "raise"
    ) -> Generator[list[StreamRecord], None, None]:
        """See `Stream.follow_batches`."""
        return self._log.follow_batches(start, streams=[self.name], on_lost=on_lost)


class SyncMember:
    """A consumer group member with blocking methods. See `corfu.Member`.

    Handlers and `on_slots` run in the program's threads, never in the log's background thread, so
    they may call the log.
    """

    def __init__(self, log: SyncLog, member: Member) -> None:
        self._log = log
        self._member = member

    @property
    def slots(self) -> frozenset[int]:
        """See `Member.slots`."""
        return self._member.slots

    def cursor(self, slot: int) -> Position:
        """See `Member.cursor`."""
        return self._member.cursor(slot)

    def __iter__(self) -> Iterator[StreamRecord]:
        worker = self._worker()
        self._member._loop_with(worker)
        return worker

    def done(self) -> None:
        """See `Member.done`."""
        self._member.done()

    def stop(self) -> None:
        """See `Member.stop`."""
        self._member.stop()

    def run(
        self, handle: RecordHandler, *, parallel: int = 1, tries: int = 1, dead: str | None = None
    ) -> None:
        """See `Member.run`. Calls `handle` in this thread and in `parallel - 1` other threads.

        Threads cannot be cancelled. A handler whose record is skipped keeps running, and Ctrl-C
        waits for the handlers in the other threads.
        """
        self._member._begin_run(handle, parallel, tries, dead)
        job = HandlerJob(handle, tries, dead, [self._worker() for _ in range(parallel)], [])
        threads: list[threading.Thread] = []

        def work(worker: Worker) -> None:
            try:
                _blocking(worker.work(job))
            except BaseException as error:  # noqa: BLE001 - such as SystemExit; raised below
                job.failures.append(error)

        try:
            if dead is not None:
                self._log.stream(dead).create()
            for worker in job.workers[1:]:
                thread = threading.Thread(target=work, args=(worker,), daemon=True)
                thread.start()
                threads.append(thread)
            _blocking(job.workers[0].work(job))
        finally:
            job.halt()
            self._member._running = False
            for thread in threads:
                thread.join()
        if job.failures:
            self._log._block_if_exiting()
            raise job.failures[0]

    def __enter__(self) -> Self:
        self._log._call(self._member.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if os.getpid() != self._log._pid:
            return
        try:
            _blocking(self._member._release_slots(self._worker()))
        finally:
            if not self._log._closed:
                self._log._call(self._member._exit(failed=error is not None))

    def _worker(self) -> _BlockingWorker:
        return _BlockingWorker(self._log, self._member)


class _BlockingEvent:
    def __init__(self) -> None:
        self._signals: queue.SimpleQueue[None] = queue.SimpleQueue()

    def notify(self) -> None:
        self._signals.put(None)

    async def wait_and_clear(self) -> None:
        self._signals.get()


class _BlockingWorker(Worker):
    """A `Worker` that blocks its thread instead of awaiting, so it needs no event loop."""

    def __init__(self, log: SyncLog, member: Member) -> None:
        super().__init__(member, _BlockingEvent(), math.inf)
        self._log = log

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> StreamRecord:
        try:
            return _blocking(self.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None
        except UsageError:
            self._log._block_if_exiting()
            raise

    async def _await_result(self, result: object) -> None:
        if inspect.iscoroutine(result):
            result.close()
            raise NotAwaitedError("corfu.sync cannot call an `async` function: pass a normal one")

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - in no event loop

    async def _in_loop(self, work: Coroutine[object, object, None]) -> None:
        self._log._call(work)


def _blocking(work: Coroutine[object, object, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking worker has waited for an event loop")


class _Cursor(Generic[T]):
    """Serializes the calls on an async iterator that runs in the event loop's thread.

    A cancelled step may still be unwinding when the next step or the close arrives.
    """

    def __init__(self, batches: AsyncGenerator[T, None]) -> None:
        self._batches = batches
        self._lock = asyncio.Lock()

    async def next(self) -> T | None:
        async with self._lock:
            return await anext(self._batches, None)

    async def close(self) -> None:
        async with self._lock:
            await self._batches.aclose()


def connect(
    cluster: str | None = None,
    *,
    key: KeyFile | AccessKey | None = None,
    ordered: bool = False,
    large: bool = False,
    timeout: float | None = None,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    cache_bytes: int | None = None,
    settings: ClientSettings | None = None,
    link: LinkSettings | None = None,
    tracing: Tracing = False,
) -> SyncLog:
    """Open the log of a running cluster. See `corfu.connect`."""
    opening = corfu.client.connecting.connect(
        cluster,
        key=key,
        ordered=ordered,
        large=large,
        timeout=timeout,
        compression=compression,
        dictionary=dictionary,
        cache_bytes=cache_bytes,
        settings=settings,
        link=link,
        tracing=tracing,
    )
    return SyncLog(lambda: opening)


def local(
    path: str | os.PathLike[str],
    *,
    file_bytes: int = 32 << 20,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    tracing: Tracing = False,
) -> SyncLog:
    """Open the embedded log in a folder. See `corfu.local`."""
    opening = corfu.embedded.opening.local(
        path,
        file_bytes=file_bytes,
        compression=compression,
        dictionary=dictionary,
        tracing=tracing,
    )
    return SyncLog(lambda: opening)


async def _awaited(open_log: Callable[[], Awaitable[Log]]) -> Log:
    return await open_log()


def _close_open_logs() -> None:
    for log in list(_open_logs):
        log._close_at_exit()


# Runs before Python stops daemon threads, and after exit handlers that the program registers later.
atexit.register(_close_open_logs)


def _one_by_one(batches: Generator[Iterable[T], None, None]) -> Generator[T, None, None]:
    try:
        for batch in batches:
            yield from batch
    finally:
        batches.close()


__all__ = ["SyncLog", "SyncMember", "SyncStream", "connect", "local"]
