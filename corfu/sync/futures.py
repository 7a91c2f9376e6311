"""The futures that the blocking `submit` returns, and the state that a batch of them shares.

A `concurrent.futures.Future` costs several microseconds to create and resolve, because it has its
own condition variable. A `SubmittedFuture` is only a batch and an index until the program needs
more: until it waits, cancels, adds a callback, or passes it to `wait` or `as_completed`. Even
then it creates only the attributes that are read, and `wait` needs just a lock, a state and a list.
"""

from __future__ import annotations

import _thread
import asyncio
import heapq
import operator
import threading
from bisect import bisect_left
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from concurrent.futures._base import CANCELLED, FINISHED, PENDING, RUNNING
from copy import copy
from typing import Any

from corfu.client.appends.record_buffer import AnyBuffer
from corfu.runtime.threads import new_reentrant_lock, unpatched, uses_gevent
from corfu.types import Offset, Position

RunCallback = Callable[[Callable[[], None]], None]
"""See `LogThread.run_callback`."""

_new_tuple = tuple.__new__


class _LazyCondition(unpatched(_thread, "RLock")):  # type: ignore[misc]
    """A reentrant lock that creates its condition variable only while a thread waits.

    Futures cannot share one, because concurrent calls of `wait` lock them in order of id.
    """

    _variable: threading.Condition | None = None

    def wait(self, timeout: float | None = None) -> bool:
        """See `threading.Condition`."""
        if self._variable is None:
            self._variable = threading.Condition(self)
        return self._variable.wait(timeout)

    def notify_all(self) -> None:
        """See `threading.Condition`."""
        if self._variable is not None:
            self._variable.notify_all()
            # It refers to this lock, and the cycle would last until a garbage collection.
            self._variable = None


class SubmittedBatch:
    """Submitted records that are appended with one call, and the outcome of that call.

    Attributes:
        buffer: The records, until the append begins.
        timeout: The `timeout` argument that all its records were submitted with.
        count: The number of records, including cancelled ones. Set when the append begins.
        append: The future of the first record's position, while the append is in progress.
        appended: Records below this index are in the entry at `offset`, from index `first` on, and
            their futures are resolved. Any thread may read these three without a lock.
        failure: The error of the append.
    """

    __slots__ = (
        *("_cancelled", "_lock", "_observed", "_on_cancel", "_on_unobserved", "_outcome"),
        *("_resolved", "_watched", "_withdrawn", "append", "appended", "buffer", "count"),
        *("_new_condition", "_watched_indexes", "failure", "first", "offset", "timeout"),
    )

    def __init__(
        self,
        buffer: AnyBuffer | None,
        timeout: float | None,
        on_cancel: Callable[[SubmittedBatch], None],
        on_unobserved: Callable[[BaseException], None],
    ) -> None:
        """Create a pending batch.

        Args:
            buffer: The records, or None for one record that is not appended from a buffer.
            timeout: The timeout of the append.
            on_cancel: Called in the program's thread when it has cancelled one of the futures.
            on_unobserved: Called if the batch is destroyed with a failure that was not retrieved
                from each of its futures.
        """
        self.failure: BaseException | None = None
        self.buffer = buffer
        self.timeout = timeout
        self.count = 1
        self.append: asyncio.Future[Position] | None = None
        self.appended = self.first = 0
        self.offset = Offset(0)
        self._on_cancel = on_cancel
        self._on_unobserved = on_unobserved
        self._lock = new_reentrant_lock()
        self._outcome: Position | BaseException | None = None
        self._resolved = 0
        """Futures below this index are done."""
        self._watched: dict[int, SubmittedFuture] = {}
        """The unresolved futures that have their own state, by index."""
        self._watched_indexes: list[int] = []
        """Heap of the keys of `_watched`."""
        self._new_condition = threading.Condition if uses_gevent() else _LazyCondition
        self._cancelled: list[int] = []
        """Indexes of cancelled records that `withdraw_cancelled` has not seen yet."""
        self._withdrawn: list[int] = []
        """Sorted indexes of the cancelled records that were removed from the call."""
        self._observed: set[int] = set()

    def future(self, index: int) -> SubmittedFuture:
        """Return a new future of the record at `index`. Call it once for each record."""
        future = SubmittedFuture.__new__(SubmittedFuture)
        future._batch, future._index = self, index
        return future

    def withdraw_cancelled(self, remove: Callable[[list[int]], bool]) -> bool:
        """Remove newly cancelled records from the call, if that is still possible.

        `remove` takes their sorted indexes among the remaining records, and returns False if the
        records are already in an entry.

        Returns:
            False if no record would remain. The caller must then withdraw the whole call.
        """
        with self._lock:
            cancelled, self._cancelled = sorted(self._cancelled), []
            if not cancelled:
                return True
            if len(cancelled) + len(self._withdrawn) == self.count:
                return False
        if remove([self._index_in_call(index) for index in cancelled]):
            self._withdrawn = sorted(self._withdrawn + cancelled)
        return True

    def complete(
        self, outcome: Position | BaseException | None, run: RunCallback = operator.call
    ) -> None:
        """Resolve the futures in order: with the first position, an error, or None to cancel."""
        self._outcome, self.buffer, self.append = outcome, None, None
        if isinstance(outcome, Position):
            self.offset, self.first = outcome
        else:
            self.failure = outcome
        run(self._resolve_all)

    def _resolve_all(self) -> None:
        is_contiguous = is_appended = isinstance(self._outcome, Position)
        interruption: BaseException | None = None
        indexes = self._watched_indexes
        while True:
            with self._lock:
                index = self._resolved = heapq.heappop(indexes) if indexes else self.count
                if is_contiguous:
                    self.appended = index
                if index == self.count:
                    break
                future = self._watched.pop(index)
            try:
                if is_appended:
                    future._set_appended()
                else:
                    self._fail(future)
            except InvalidStateError:
                # It was cancelled, so later records may have moved up in the entry.
                is_contiguous = False
            except BaseException as error:  # noqa: BLE001 - such as `gevent.Timeout` in a callback
                interruption = error
        if interruption is not None:
            raise interruption

    def lost(self) -> int:
        """Return how many records are not known to be appended, and count that as observed."""
        self._observed.update(range(self.count))
        return len(self._withdrawn) if isinstance(self._outcome, Position) else self.count

    def observe(self, index: int) -> None:
        """Record that the program has seen the outcome of the record at `index`."""
        self._observed.add(index)

    def watch(self, future: SubmittedFuture) -> None:
        """Give a future the state of an ordinary one, and resolve it now or in `complete`."""
        index, attributes = future._index, future.__dict__
        state: dict[str, object] = {
            "_condition": self._new_condition(),
            "_state": PENDING,
            "_waiters": [],
        }
        with self._lock:
            if "_state" in attributes:
                return
            if index >= self._resolved:
                self._watched[index] = future
                heapq.heappush(self._watched_indexes, index)
            elif isinstance(self._outcome, Position):
                state["_state"] = FINISHED
            else:
                failed: Future[Position] = Future()
                self._fail(failed)
                state = vars(failed)
                # Without the GIL, a reader must not see the state before the exception.
                state["_state"] = state.pop("_state")
            # One step, because other threads read the attributes without this lock.
            attributes |= state

    def position_of(self, index: int) -> Position | None:
        """Return the position of the record at `index`, or None unless the append succeeded."""
        outcome = self._outcome
        if not isinstance(outcome, Position):
            return None
        return _new_tuple(Position, (outcome.offset, outcome.index + self._index_in_call(index)))

    def cancel(self, index: int) -> None:
        """Have the record at `index` withdrawn, because its future was cancelled."""
        self.observe(index)
        with self._lock:
            self._cancelled.append(index)
        self._on_cancel(self)

    def _index_in_call(self, index: int) -> int:
        return index - bisect_left(self._withdrawn, index)

    def _fail(self, future: Future[Position]) -> None:
        """Give a future the batch's failure, or cancel it if there is none."""
        if self.failure is not None:
            # Each future gets its own exception object, so that they do not share a traceback.
            future.set_exception(self.failure if self.count == 1 else copy(self.failure))
        elif future.cancel() and not isinstance(future, SubmittedFuture):
            future.set_running_or_notify_cancel()

    def __del__(self) -> None:
        if self.failure is not None and len(self._observed) < self.count:
            self._on_unobserved(self.failure)


class _OnFirstUse:
    """An attribute that `Future.__init__` would set, and that `SubmittedBatch.watch` sets here."""

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, future: SubmittedFuture | None, _owner: type) -> object:
        if future is None:
            return self
        future._batch.watch(future)
        return future.__dict__[self._name]


class _Default:
    """An attribute that is computed from its future unless it was set."""

    def __init__(self, compute: Callable[[SubmittedFuture], object]) -> None:
        self._compute = compute

    def __get__(self, future: SubmittedFuture | None, _owner: type) -> object:
        return self if future is None else self._compute(future)


class SubmittedFuture(Future[Position]):
    """The future of one submitted record. Created by `SubmittedBatch.future`."""

    __slots__ = ("_batch", "_index")

    _batch: SubmittedBatch
    _index: int

    # The attributes of `Future`. `wait` and `as_completed` use the first three directly.
    _condition: Any = _OnFirstUse()
    _state: Any = _OnFirstUse()
    _waiters: Any = _OnFirstUse()
    _result: Any = _Default(lambda future: future._batch.position_of(future._index))
    _done_callbacks = _Default(lambda future: vars(future).setdefault("_done_callbacks", []))
    _exception = None

    def done(self) -> bool:
        """See `concurrent.futures.Future`."""
        return self._index < self._batch.appended or super().done()

    def result(self, timeout: float | None = None) -> Position:
        """See `concurrent.futures.Future`."""
        batch = self._batch
        if self._index < batch.appended:
            return _new_tuple(Position, (batch.offset, batch.first + self._index))
        try:
            return super().result(timeout)
        except BaseException:
            if self.done():
                batch.observe(self._index)
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """See `concurrent.futures.Future`."""
        if self._index < self._batch.appended:
            return None
        failure = super().exception(timeout)
        self._batch.observe(self._index)
        return failure

    def _set_appended(self) -> None:
        """Do what `set_result` does, without creating the position or the list of callbacks."""
        condition = self._condition
        with condition:
            if self._state not in (PENDING, RUNNING):
                raise InvalidStateError(self._state)
            self._state = FINISHED
            for waiter in self._waiters:
                waiter.add_result(self)
            condition.notify_all()
        if "_done_callbacks" in self.__dict__:
            self._invoke_callbacks()

    def _invoke_callbacks(self) -> None:
        if self._state == CANCELLED:
            self._batch.cancel(self._index)
            # `wait` and `as_completed` count a cancelled future as done only after this call.
            self.set_running_or_notify_cancel()
        super()._invoke_callbacks()  # type: ignore[misc]


class FastPathFuture(SubmittedFuture):
    """A future that the fast path creates, and whose `result` it replaces with a native one."""

    __slots__ = ()

    _result_in_python = SubmittedFuture.result
