"""`Submitter`: collects the records that any thread submits, and appends them in batches.

The program's threads add records to an open batch, and the event loop appends each batch with one
call. The loop is woken for the first record after a pause and for each full batch. While a batch is
in flight, it takes the open ones when that completes, or after a few milliseconds.
"""

from __future__ import annotations

import asyncio
import operator
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from types import ModuleType

from corfu.api.internals import LogInternals
from corfu.client.appends.packing import EARLIER_APPEND_FAILED, AnyRecord
from corfu.client.appends.record_buffer import AnyBuffer
from corfu.errors import AppendUnknownError, CorfuError, NotAppendedError
from corfu.runtime.threads import new_reentrant_lock
from corfu.sync.futures import RunCallback, SubmittedBatch, SubmittedFuture
from corfu.types import Position

Submit = Callable[..., Future[Position]]

_POLL_S = 0.002
"""While a batch is in flight, an open batch is taken after one to two of these intervals."""

_STREAMS_MAX = 16
"""Most streams that have a batch of their own. With more, the batches would be too small."""


class Submitter:
    """The queue between the threads that submit records and a log's event loop.

    Records keep the order of the calls. As in the log's own queue, those of different streams are
    grouped by stream while more than an entry's worth is unfinished, unless the log is ordered.
    """

    def __init__(
        self,
        log: LogInternals,
        loop: asyncio.AbstractEventLoop,
        check: Callable[[], None],
        run_callback: RunCallback = operator.call,
        ask_loop: Callable[[Callable[[], bool]], bool] = operator.call,
    ) -> None:
        """Create an empty queue. `check` raises UsageError if the log accepts no more calls.

        See `LogThread` for `run_callback` and `ask_loop`.
        """
        self._log = log
        self._backend = log.backend
        self._rules = log.backend.queue_rules
        self._loop = loop
        self._check = check
        self._run_callback = run_callback
        self._ask_loop = ask_loop
        self._lock = new_reentrant_lock()
        """Guards the following six fields. A signal handler may submit while it is held."""
        self._open: dict[str | None, SubmittedBatch] = {}
        """Batches that accept records: one for all streams under None, or else one per stream.

        The fast path adds records without the lock, in one step under the interpreter lock. So a
        batch is complete as soon as it is removed from here.
        """
        self._waiting: list[SubmittedBatch] = []
        """Batches whose append has not begun, including the open ones, in order."""
        self._is_woken = False
        self._is_polling = False
        self._has_backlog = False
        """Whether a batch has filled up since the last time that nothing was unfinished."""
        self._has_many_streams = False
        self._in_flight: dict[SubmittedBatch, int] = {}
        """Batches whose append has begun, in order, with their sizes in bytes."""
        self._bytes_in_flight = 0
        self._overdue: list[SubmittedBatch] = []
        """The batches that were open when the timer was set."""
        self._timer: asyncio.TimerHandle | None = None

    # Methods for any thread.

    def submit(self, record: AnyRecord, timeout: float | None) -> SubmittedFuture:
        """Queue a validated record, and return its future."""
        stream = None if isinstance(record, bytes) else record.stream
        with self._lock:
            batch = self._open.get(None) or self._open.get(stream)
            is_full = False
            if batch is not None and _is_same(batch.timeout, timeout):
                assert batch.buffer is not None
                if (index := batch.buffer.add(record)) is not None:
                    return batch.future(index)
                is_full = batch.buffer.is_full
            # `close` may have begun since the caller checked. It takes the lock to flush.
            self._check()
            # Wake first, so that Ctrl-C cannot leave a batch of which the loop knows nothing.
            if not self._is_woken and (is_full or not self._is_polling):
                self._loop.call_soon_threadsafe(self._on_woken)
                self._is_woken = True
            self._has_backlog |= is_full
            key = self._make_way(stream)
            batch = self._new_batch(self._backend.new_buffer(record), timeout)
            self._waiting.append(batch)
            self._open[key] = batch
        if is_full:
            # Release the interpreter lock. The loop would otherwise get it only every 5 ms, and the
            # cluster would be idle while this thread works.
            time.sleep(0)
        return batch.future(0)

    def submit_call(self, append: Coroutine[object, object, Position]) -> SubmittedFuture:
        """Run an `append` in a task of its own, in the caller's context, and return its future."""
        batch = self._new_batch(None, None)

        def begin() -> None:
            self._track(batch, self._loop.create_task(append), 0)

        self._loop.call_soon_threadsafe(begin)
        return batch.future(0)

    def failed(self, error: CorfuError) -> SubmittedFuture:
        """Return the future of a record that is invalid."""
        batch = self._new_batch(None, None)
        batch.complete(error)
        return batch.future(0)

    def fast_path(self, native: ModuleType, stream: str | None, fallback: Submit) -> Submit:
        """Return a native `submit` that adds to an open batch, or else calls `fallback`."""
        writer = native.BatchWriter(self._open, stream, fallback)
        submit: Submit = writer.submit_bare if stream is None else writer.submit
        return submit

    def has_records(self) -> bool:
        """Return False only if the append of every submitted record has begun."""
        with self._lock:
            return self._is_polling or bool(self._waiting)

    def has_room(self) -> bool:
        """Return True if the unfinished records are fewer bytes than `drain` allows."""
        size = self._bytes_in_flight
        for batch in self._waiting:
            if (buffer := batch.buffer) is not None:
                size += buffer.packed
        return size < self._rules.bytes_max

    def close_batches(self) -> None:
        """Stop the fast path from adding to the open batches, after a close or a fork."""
        self._open.clear()

    def _make_way(self, stream: str | None) -> str | None:
        """Close the batches that a new one must follow, and return its key in `_open`."""
        self._has_many_streams |= len(self._open) >= _STREAMS_MAX and stream not in self._open
        by_stream = self._has_backlog and self._rules.groups_streams and not self._has_many_streams
        if by_stream and stream is not None:
            self._open.pop(None, None)
            return stream
        self._open.clear()
        return None

    def _new_batch(self, buffer: AnyBuffer | None, timeout: float | None) -> SubmittedBatch:
        return SubmittedBatch(buffer, timeout, self._cancel, self._backend.failures)

    def _cancel(self, batch: SubmittedBatch, index: int) -> bool:
        return self._ask_loop(lambda: self._withdraw(batch, index))

    # Methods for the event loop's thread.

    def flush(self) -> None:
        """Begin to append all submitted records, so that they precede any later call."""
        if self._waiting:
            self._begin_waiting(everything=True)

    def shut_down(self) -> None:
        """Flush for the last time, after `check` has begun to raise."""
        self._begin_waiting(everything=True)

    def abandon(self) -> None:
        """Resolve the futures that are still pending, because the event loop is about to stop."""
        self._overdue = []
        waiting = self._take_waiting()
        for batch in list(self._in_flight):
            self._finish(batch)
        for batch in waiting:
            batch.complete(NotAppendedError("the log was closed"), self._run_callback)

    def _take_waiting(self) -> list[SubmittedBatch]:
        with self._lock:
            self._open.clear()
            waiting, self._waiting = self._waiting, []
        return [_close(batch) for batch in waiting]

    def _on_woken(self) -> None:
        with self._lock:
            self._is_woken = False
        self._begin_waiting(everything=not self._in_flight)

    def _on_timer(self) -> None:
        self._timer = None
        with self._lock:
            for key, batch in list(self._open.items()):
                if batch in self._overdue:
                    del self._open[key]
            self._overdue = []
        self._begin_waiting(everything=not self._in_flight)

    def _begin_waiting(self, *, everything: bool) -> None:
        """Begin to append the complete batches and, with `everything`, the open ones too."""
        if self._rules.is_ordered and self._in_flight:
            # The last append fails with any earlier one, and its callback may not have run yet.
            appends = (batch.append for batch in reversed(self._in_flight))
            last = next((each for each in appends if each and not each.cancelled()), None)
            if last is not None and _has_failed(last):
                self._fail_in_order()
        with self._lock:
            if everything:
                self._open.clear()
            still_open = self._open.values()
            complete = [batch for batch in self._waiting if batch not in still_open]
            self._waiting = [batch for batch in self._waiting if batch in still_open]
            self._is_polling = bool(complete or self._waiting)
            if not self._is_polling and not self._in_flight:
                self._has_backlog = self._has_many_streams = False
            if self._is_polling and self._timer is None:
                self._overdue = list(still_open)
                self._timer = self._loop.call_later(_POLL_S, self._on_timer)
        for batch in complete:
            self._begin(batch)

    def _begin(self, batch: SubmittedBatch) -> None:
        buffer = _close(batch).buffer
        assert buffer is not None
        size, batch.buffer = buffer.packed, None
        try:
            append = self._backend.begin_buffer(buffer, self._log.deadline(batch.timeout))
        except Exception as error:  # noqa: BLE001 - the futures raise it
            failure = error.with_traceback(None) if isinstance(error, CorfuError) else error
            batch.complete(failure, self._run_callback)
        else:
            self._track(batch, append, size)

    def _track(self, batch: SubmittedBatch, append: asyncio.Future[Position], size: int) -> None:
        batch.append = append
        self._in_flight[batch] = size
        self._bytes_in_flight += size
        append.add_done_callback(partial(self._on_appended, batch))

    def _on_appended(self, batch: SubmittedBatch, append: asyncio.Future[Position]) -> None:
        if batch not in self._in_flight:
            return
        if self._rules.is_ordered and _has_failed(append):
            self._fail_in_order()
        else:
            self._finish(batch)
        if not self._in_flight:
            self._begin_waiting(everything=True)

    def _finish(self, batch: SubmittedBatch) -> None:
        self._bytes_in_flight -= self._in_flight.pop(batch)
        append = batch.append
        assert append is not None
        if append.done() and not append.cancelled():
            batch.complete(append.exception() or append.result(), self._run_callback)
        elif append.cancelled() and not isinstance(append, asyncio.Task):
            batch.complete(None, self._run_callback)
        else:
            batch.complete(AppendUnknownError("the log was closed"), self._run_callback)

    def _fail_in_order(self) -> None:
        """Resolve a failed append and fail all records behind it, as ordered mode requires.

        This is one step, so a record that is submitted in response to the failure is not affected.
        """
        waiting = self._take_waiting()
        for batch in [each for each in self._in_flight if each.append and each.append.done()]:
            self._finish(batch)
        for batch in waiting:
            batch.complete(NotAppendedError(EARLIER_APPEND_FAILED), self._run_callback)

    def _withdraw(self, batch: SubmittedBatch, index: int) -> bool:
        """Remove a record from the log's queue. Return False if it is already in an entry."""
        self.flush()
        return batch.withdraw(index, partial(self._remove, batch.append))

    def _remove(self, append: asyncio.Future[Position] | None, index: int | None) -> bool:
        # The task of `submit_call` is not a queued call, so its record is never found.
        if append is None or append.done():
            return False
        is_queued = self._backend.remove_records(append, [] if index is None else [index])
        if is_queued and index is None:
            self._backend.withdraw(append)
        return is_queued


def _close(batch: SubmittedBatch) -> SubmittedBatch:
    """Count the records of a batch that is no longer open, and return it."""
    assert batch.buffer is not None
    batch.count = len(batch.buffer)
    return batch


def _has_failed(append: asyncio.Future[Position]) -> bool:
    return append.done() and not append.cancelled() and append.exception() is not None


def _is_same(timeout: object, other: object) -> bool:
    return timeout is other or (type(timeout) is type(other) and timeout == other)
