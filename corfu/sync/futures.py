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
from bisect import bisect_left, insort
from collections.abc import Callable, Sized
from concurrent.futures import Future, InvalidStateError
from concurrent.futures._base import CANCELLED, FINISHED, PENDING, RUNNING
from copy import copy
from typing import Any

from corfu.client.appends.record_buffer import AnyBuffer
from corfu.client.appends.unobserved import FailedCall, UnobservedFailures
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

    @property
    def _waiters(self) -> Sized:
        """The waiting threads, as in `threading.Condition`."""
        return () if self._variable is None else self._variable._waiters  # type: ignore[attr-defined]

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
    """

    __slots__ = (
        *("_cancel", "_failed", "_failures", "_lock", "_new_condition", "_outcome", "_resolved"),
        *("_watched", "_watched_indexes", "_withdrawn", "append", "appended", "buffer", "count"),
        *("first", "offset", "timeout"),
    )

    def __init__(
        self,
        buffer: AnyBuffer | None,
        timeout: float | None,
        cancel: Callable[[SubmittedBatch, int], bool],
        failures: UnobservedFailures,
    ) -> None:
        """Create a pending batch.

        Args:
            buffer: The records, or None for one record that is not appended from a buffer.
            timeout: The timeout of the append.
            cancel: Has the event loop call `withdraw` for a record, and returns the result.
            failures: Counts the records if the append fails.
        """
        self.buffer = buffer
        self.timeout = timeout
        self.count = 1
        self.append: asyncio.Future[Position] | None = None
        self.appended = self.first = 0
        self.offset = Offset(0)
        self._cancel = cancel
        self._failures = failures
        self._failed: FailedCall | None = None
        self._lock = new_reentrant_lock()
        self._outcome: Position | BaseException | None = None
        self._resolved = 0
        """Futures below this index are done."""
        self._watched: dict[int, SubmittedFuture] = {}
        """The unresolved futures that have their own state, by index."""
        self._watched_indexes: list[int] = []
        """Heap of the keys of `_watched`."""
        self._new_condition = threading.Condition if uses_gevent() else _LazyCondition
        self._withdrawn: list[int] = []
        """Sorted indexes of the cancelled records that were removed from the call."""

    def future(self, index: int) -> SubmittedFuture:
        """Return a new future of the record at `index`. Call it once for each record."""
        future = SubmittedFuture.__new__(SubmittedFuture)
        future._batch, future._index = self, index
        return future

    def withdraw(self, index: int, remove: Callable[[int | None], bool]) -> bool:
        """Remove a record from the call, in the event loop. Return False if it is too late.

        `remove` takes its index among the remaining records, or None if it is the only one. It
        returns False if the record is already in an entry.
        """
        if self._is_withdrawn(index):
            return True
        is_last = len(self._withdrawn) + 1 == self.count
        if not remove(None if is_last else self._index_in_call(index)):
            return False
        insort(self._withdrawn, index)
        return True

    def complete(
        self, outcome: Position | BaseException | None, run: RunCallback = operator.call
    ) -> None:
        """Resolve the futures in order: with the first position, or with an error.

        The outcome is None if all records were withdrawn.
        """
        assert outcome is not None or len(self._withdrawn) == self.count
        if isinstance(outcome, Position):
            self.offset, self.first = outcome
        elif outcome is not None:
            self._failed = self._failures.add(outcome, self.count - len(self._withdrawn))
        self._outcome, self.buffer, self.append = outcome, None, None
        run(self._resolve_all)

    def _resolve_all(self) -> None:
        is_contiguous = isinstance(self._outcome, Position)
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
                if self._withdrawn and self._is_withdrawn(index):
                    # Later records have moved up in the entry.
                    is_contiguous = False
                    Future.cancel(future)
                else:
                    future._finish(None if self._failed is None else self._new_error())
            except InvalidStateError:
                # The program has resolved the future itself.
                is_contiguous = False
            except BaseException as error:  # noqa: BLE001 - such as `gevent.Timeout` in a callback
                interruption = error
        if interruption is not None:
            raise interruption

    def observe(self, index: int) -> None:
        """Record that the program has seen the error of the record at `index`."""
        if self._failed is not None:
            self._failed.observe(index)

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
            else:
                # Without the GIL, a reader must not see the state before the exception.
                if self._failed is not None:
                    attributes["_exception"] = self._new_error()
                state["_state"] = FINISHED
            # One step, because other threads read the attributes without this lock.
            attributes |= state

    def position_of(self, index: int) -> Position | None:
        """Return the position of the record at `index`, or None unless the append succeeded."""
        outcome = self._outcome
        if not isinstance(outcome, Position):
            return None
        return _new_tuple(Position, (outcome.offset, outcome.index + self._index_in_call(index)))

    def _index_in_call(self, index: int) -> int:
        return index - bisect_left(self._withdrawn, index)

    def _is_withdrawn(self, index: int) -> bool:
        place = bisect_left(self._withdrawn, index)
        return self._withdrawn[place : place + 1] == [index]

    def _new_error(self) -> BaseException:
        """Return an exception for one future, so that the futures do not share a traceback."""
        assert isinstance(self._outcome, BaseException)
        return self._outcome if self.count == 1 else copy(self._outcome)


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
    _exception: BaseException | None = None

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
        except BaseException as error:
            if error is self._exception:
                batch.observe(self._index)
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """See `concurrent.futures.Future`."""
        if self._index < self._batch.appended:
            return None
        failure = super().exception(timeout)
        self._batch.observe(self._index)
        return failure

    def _get_snapshot(self) -> tuple[bool, bool, Position | None, BaseException | None]:
        """Return the outcome for `asyncio.wrap_future`, which calls only this in Python 3.15."""
        if not self.done():
            return False, False, None, None
        if self.cancelled():
            return True, True, None, None
        failure = self.exception()
        return True, False, self.result() if failure is None else None, failure

    def cancel(self) -> bool:
        """Withdraw the record and return True, or return False if it may be appended."""
        if self.done():
            return self.cancelled()
        return self._batch._cancel(self._batch, self._index) and super().cancel()

    def _finish(self, error: BaseException | None) -> None:
        """Like `set_result` or `set_exception`, but create no position and no list of callbacks."""
        condition = self._condition
        with condition:
            if self._state not in (PENDING, RUNNING):
                raise InvalidStateError(self._state)
            if error is not None:
                self._exception = error
                if condition._waiters:
                    # A thread waits in `result` or `exception`, and `close` may end before it runs.
                    self._batch.observe(self._index)
            self._state = FINISHED
            for waiter in self._waiters:
                (waiter.add_result if error is None else waiter.add_exception)(self)
            condition.notify_all()
        if "_done_callbacks" in self.__dict__:
            self._invoke_callbacks()

    def _invoke_callbacks(self) -> None:
        if self._state == CANCELLED:
            # `wait` and `as_completed` count a cancelled future as done only after this call.
            self.set_running_or_notify_cancel()
        super()._invoke_callbacks()  # type: ignore[misc]


class FastPathFuture(SubmittedFuture):
    """A future that the fast path creates, and whose `result` it replaces with a native one."""

    __slots__ = ()

    _result_in_python = SubmittedFuture.result
