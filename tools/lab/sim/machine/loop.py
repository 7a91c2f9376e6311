"""Deterministic asyncio event loop in virtual time, with one thread and no I/O.

It runs ordinary asyncio code (tasks, futures, timeouts, queues) and replaces only the clock and the
selector. When no callback is ready, time jumps to the next timer. Calls that need a thread, a
socket or a subprocess raise `SimulationError`.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import heapq
import struct
import threading
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar, TypeVarTuple, Unpack

import xxhash

from corfu.errors import CorfuError, PortableError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


ROUNDING_S = 1e-9
"""Upper bound on the rounding error of converting a time between two clocks and back."""


class Timer(asyncio.TimerHandle):
    """Timer that tracks whether it is in the heap. Only then is its cancellation counted."""

    __slots__ = ("queued",)
    queued: bool

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[object, ...],
        loop: VirtualLoop,
        context: contextvars.Context | None,
    ) -> None:
        # The fields of both base classes, whose constructors would take 3 % of a run.
        self._context = contextvars.copy_context() if context is None else context
        self._loop, self._when, self._callback, self._args = loop, when, callback, args
        self._cancelled = self._scheduled = False
        self._repr = self._source_traceback = None


class Clock:
    """Monotonic clock that reads `local` at virtual time `real` and runs at speed `rate`."""

    __slots__ = ("_local", "_real", "rate")

    def __init__(self, real: float, local: float, rate: float) -> None:
        self._real = real
        self._local = local
        self.rate = rate

    def local(self, real: float) -> float:
        """Return this clock's reading at the virtual time `real`."""
        return self._local + (real - self._real) * self.rate

    def real(self, local: float) -> float:
        """Return a virtual time at which this clock reads at least `local`. It must not be frozen.

        The result is never early, even after rounding. Otherwise a task that sleeps until a local
        time would wake too soon and sleep again, forever, at the same virtual time.
        """
        return self._real + (local - self._local) / self.rate + ROUNDING_S


class ProcessTasks:
    """The callbacks and tasks of one simulated process, which are paused and killed together.

    Anything scheduled from within the group belongs to it, through a context variable. While the
    group is paused, its due callbacks are deferred, as under SIGSTOP. Once it is killed, none of
    its code runs again, not even a `finally` block, as after SIGKILL.
    """

    __slots__ = (
        "_loop",
        "busy",
        "clock",
        "context",
        "deferred",
        "frozen",
        "killed",
        "name",
        "paused",
    )

    def __init__(self, loop: VirtualLoop, name: str) -> None:
        self._loop = loop
        self.name = name
        self.paused = False
        self.busy = False
        self.killed = False
        self.clock: Clock | None = None
        self.deferred: list[asyncio.Handle] = []
        self.frozen: list[Timer] = []
        self.context = contextvars.Context()
        self.context.run(GROUP.set, self)

    def run(self, function: Callable[[Unpack[Ts]], T], *args: *Ts) -> T:
        """Call `function` in this process's context. Call it only from outside the process."""
        return self.context.copy().run(function, *args)

    def create_task(self, work: Coroutine[object, object, T], name: str) -> asyncio.Task[T]:
        """Start a task in this process. Call it only from outside the process."""
        return self.run(lambda: self._loop.create_task(work, name=name))

    def pause(self) -> None:
        """Defer every callback that becomes due from now on."""
        self.paused = True

    def resume(self) -> None:
        """Resume after `pause`, and run the deferred callbacks in order."""
        self.paused = False
        self._run_deferred()

    def set_busy(self, busy: bool) -> None:
        """Defer callbacks as `pause` does, because the process is using its CPU; or stop that."""
        self.busy = busy
        if not busy:
            self._run_deferred()

    def _run_deferred(self) -> None:
        deferred, self.deferred = self.deferred, []
        self._loop.requeue(deferred)

    def set_clock(self, rate: float) -> None:
        """Make the process's monotonic clock run at speed `rate` from now on. 0 freezes it.

        The process's timers follow its clock, so none of them fires while the clock is frozen.
        """
        now = self._loop.now
        local = now if self.clock is None else self.clock.local(now)
        self.clock = Clock(now, local, rate)
        self._loop.skewed = True
        if rate:
            frozen, self.frozen = self.frozen, []
            for timer in frozen:
                self._loop.push(timer, self.clock.real(timer.when()))

    def kill(self) -> None:
        """End the process between two of its callbacks."""
        self.killed = True
        self.deferred.clear()
        self.frozen.clear()
        self._loop.abandon(self)


GROUP: contextvars.ContextVar[ProcessTasks | None] = contextvars.ContextVar("group", default=None)


Part = bytes | str | int | float | None
"""Argument of `VirtualLoop.note`: a value whose `repr` is the same in every run."""

Trace = Callable[[float, str, str], None]
"""Trace hook, called with the virtual time in seconds, an event kind and a description."""

FAILURE_GRACE_S = 30.0
"""Virtual seconds for which a failed task's exception may stay unretrieved."""

_CLOSED = "Event loop is closed"
_COMPACT_MIN = 256
_pack_time = struct.Struct("<d").pack


class SimulationError(PortableError, RuntimeError):
    """The simulated program did something that cannot be simulated, or does not terminate."""


class SimulationStalled(SimulationError):  # noqa: N818 - reports print this name
    """Deadlock: nothing is scheduled, but the main task has not finished.

    Attributes:
        pending: Names of the waiting tasks, in order of creation.
    """

    def __init__(self, now: float, pending: list[str]) -> None:
        super().__init__(f"deadlock at {now:.6f} s; waiting tasks: {', '.join(pending)}")
        self.pending = pending


class VirtualLoop(asyncio.BaseEventLoop):
    """Deterministic event loop whose `time()` is virtual and starts at 0.

    Timers with equal deadlines fire in order of creation. An exception that escapes a callback ends
    `run`, which raises it. The same happens to a task's exception that is not retrieved within
    `FAILURE_GRACE_S`, or before the run ends or stalls.

    Attributes:
        events: Number of callbacks run so far.
        events_max: Number of callbacks after which `run` raises SimulationError, or None.
        now: True virtual time. `time()` returns it as read on the calling process's clock.
        skewed: Whether any process has its own clock.
        trace: Hook for a human-readable trace, or None.
    """

    is_simulated = True
    """Makes `WorkQueue.run` use neither threads nor signals."""

    def __init__(self, *, events_max: int | None = None) -> None:
        super().__init__()
        self.events = 0
        self.events_max = events_max
        self.trace: Trace | None = None
        self.now = 0.0
        self.skewed = False
        self._own_thread = threading.get_ident()
        self._queue: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, Timer]] = []
        self._calls = 0
        self._cancelled_timers = 0
        self._task_count = 0
        # A dict keeps insertion order, which asyncio's own WeakSet of tasks does not.
        self._live: dict[asyncio.Task[object], ProcessTasks | None] = {}
        self._abandoned: list[asyncio.Task[object]] = []
        self._failed: dict[asyncio.Task[object], ProcessTasks | None] = {}
        self._failure: BaseException | None = None
        self._digest = xxhash.xxh3_64()
        self.set_debug(False)
        # Every future and handle asks for this, and `bool()` is the fastest way to return False.
        vars(self)["get_debug"] = bool
        self.set_exception_handler(_store_failure)

    def run(self, main: Coroutine[object, object, T]) -> T:
        """Run `main` to completion and return its result. Other tasks are left as they are.

        Raises:
            SimulationStalled: `main` can never finish.
            BaseException: Any exception of `main`, a callback or an un-awaited task.
        """
        result = self.run_until_complete(self.create_task(main, name="main"))
        self._raise_failures()
        return result

    def finish(self) -> None:
        """Cancel every task, oldest first, run until all have ended, and close the loop.

        Raises:
            BaseException: Any exception of an un-awaited task. The loop is still closed.
        """
        try:
            if self._live:
                self.run(self._cancel_all())
        finally:
            self.close()

    def note(self, *parts: Part) -> None:
        """Add the current time and `parts` to the trace hash, which identifies the run."""
        digest = self._digest
        digest.update(_pack_time(self.now))
        for part in parts:
            if isinstance(part, bytes):
                digest.update(part)
            else:
                digest.update(repr(part).encode())

    def trace_hash(self) -> int:
        """Return the 64-bit hash of everything passed to `note` so far."""
        return self._digest.intdigest()

    def pending(self) -> list[str]:
        """Return the names of the tasks that have not ended, oldest first."""
        return [task.get_name() for task in self._live]

    def group(self, name: str) -> ProcessTasks:
        """Return a new process group."""
        return ProcessTasks(self, name)

    # The asyncio event loop interface.

    def time(self) -> float:
        """Return the virtual time in seconds, as read on the running process's clock."""
        return self._time_of(None) if self.skewed else self.now

    def call_soon(
        self,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Run `callback` in the next iteration, after the callbacks that are already ready."""
        if self._closed:  # type: ignore[attr-defined]
            raise RuntimeError(_CLOSED)
        handle = asyncio.Handle(callback, args, self, context)
        self._queue.append(handle)
        return handle

    def call_soon_threadsafe(
        self,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Like `call_soon`, but raise SimulationError if called from another thread."""
        if self._own_thread != threading.get_ident():
            raise SimulationError("a simulation must not be called from another thread")
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self,
        delay: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run `callback` in `delay` seconds, by the clock of the process it belongs to."""
        now = self._time_of(context) if self.skewed else self.now
        return self.call_at(now + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        """Run `callback` at `when`, by the clock of the process it belongs to.

        If that time has passed, it runs in the next iteration.
        """
        if self._closed:  # type: ignore[attr-defined]
            raise RuntimeError(_CLOSED)
        handle = Timer(when, callback, args, self, context)
        if self.skewed:
            self._push_local(handle)
        else:
            self.push(handle, when)
        return handle

    def push(self, timer: Timer, when: float) -> None:
        """Schedule a timer for the virtual time `when`."""
        timer.queued = True
        self._calls += 1
        heapq.heappush(self._timers, (when, self._calls, timer))

    def requeue(self, handles: list[asyncio.Handle]) -> None:
        """Run deferred callbacks in the next iteration."""
        self._queue.extend(handles)

    def _push_local(self, timer: Timer) -> None:
        """Schedule a timer for the moment when its process's clock reaches its deadline."""
        group = timer._context.get(GROUP)
        if group is None or (clock := group.clock) is None:
            self.push(timer, timer.when())
        elif clock.rate:
            self.push(timer, clock.real(timer.when()))
        elif not timer.cancelled():
            timer.queued = False
            group.frozen.append(timer)

    def _time_of(self, context: contextvars.Context | None) -> float:
        """Return the time on the clock of the process of `context`, or of the running one."""
        group = GROUP.get() if context is None else context.get(GROUP)
        return self.now if group is None or group.clock is None else group.clock.local(self.now)

    def create_task(
        self,
        coro: Generator[asyncio.Future[object] | None, None, T] | Coroutine[object, object, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
    ) -> asyncio.Task[T]:
        """Start a task. Unnamed tasks are numbered per loop, so names are deterministic."""
        if self.is_closed():
            raise RuntimeError(_CLOSED)
        self._task_count += 1
        label = f"task-{self._task_count}" if name is None else str(name)
        task: asyncio.Task[T] = asyncio.Task(coro, loop=self, name=label, context=context)
        self._live[task] = GROUP.get() if context is None else context.get(GROUP)
        task.add_done_callback(self._task_ended)
        return task

    def close(self) -> None:
        """Drop everything that is scheduled. Unfinished tasks are never resumed."""
        left = [*self._live, *self._abandoned]
        self._live.clear()
        self._abandoned.clear()
        self._queue.clear()
        self._timers.clear()
        super().close()
        outer = asyncio._get_running_loop()
        # Otherwise asyncio would create a real loop, with sockets, if a `finally` asks for one.
        asyncio._set_running_loop(self)
        try:
            for task in left:
                _close(task)
        finally:
            asyncio._set_running_loop(outer)

    # Loop iterations.

    def _run_once(self) -> None:
        """Run iterations until `stop()`. The asyncio original runs only one per call."""
        queue = self._queue
        while True:
            self._collect_due()
            events_max = self.events_max
            if events_max is not None and self.events >= events_max:
                raise SimulationError(f"limit reached: {self.events} events at {self.now:.6f} s")
            # As in asyncio, callbacks scheduled during an iteration run in the next one.
            for _ in range(len(queue)):
                handle = queue.popleft()
                if handle._cancelled:
                    continue
                group = handle._context.get(GROUP)  # type: ignore[attr-defined]
                if group is not None and (group.paused or group.busy or group.killed):
                    if not group.killed:
                        group.deferred.append(handle)
                    continue
                self.events += 1
                # Avoid handle._run(), which would log an exception and continue.
                handle._context.run(handle._callback, *handle._args)  # type: ignore[attr-defined]
            if self._failure is not None:
                self._raise_failures()
            if self._stopping:  # type: ignore[attr-defined]
                return

    def _collect_due(self) -> None:
        """Move due timers to the ready queue. If nothing is ready, jump to the next timer."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            self._cancelled_timers -= 1
            heapq.heappop(timers)[2].queued = False
        if not self._queue and not self._stopping:  # type: ignore[attr-defined]
            if not timers:
                self._raise_failures()
                raise SimulationStalled(self.now, self.pending())
            self.now = max(self.now, timers[0][0])
        while timers and timers[0][0] <= self.now:
            handle = heapq.heappop(timers)[2]
            handle.queued = False
            if handle._cancelled:
                self._cancelled_timers -= 1
            elif self.skewed and self._is_early(handle):
                # Its process's clock was slowed, or stopped, after the timer was set.
                self._push_local(handle)
            else:
                self._queue.append(handle)

    def _is_early(self, timer: Timer) -> bool:
        group = timer._context.get(GROUP)
        clock = None if group is None else group.clock
        return clock is not None and clock.local(self.now) < timer.when() - ROUNDING_S

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        if not (isinstance(handle, Timer) and handle.queued):
            return
        self._cancelled_timers += 1
        timers = self._timers
        if self._cancelled_timers > _COMPACT_MIN and self._cancelled_timers * 2 > len(timers):
            # Modify in place: `_collect_due` holds this list. Keys are unique, so the order stays.
            timers[:] = [timer for timer in timers if not timer[2].cancelled()]
            heapq.heapify(timers)
            # The handle is marked as cancelled only after this call, so it is still in the heap.
            self._cancelled_timers = 1

    def abandon(self, group: ProcessTasks) -> None:
        """Stop tracking a killed process's tasks, but keep references to them.

        Garbage collection would run their `finally` blocks.
        """
        gone = [task for task, owner in self._live.items() if owner is group]
        for task in gone:
            del self._live[task]
        self._abandoned += gone

    def _task_ended(self, task: asyncio.Task[object]) -> None:
        group = self._live.pop(task, None)
        if not task.cancelled() and task._log_traceback:
            # Keep a reference, because the timing of garbage collection is not deterministic. The
            # grace period is long: code that gathers several tasks may retrieve the first failure
            # only after the last task has ended.
            self._failed[task] = group
            self.call_later(FAILURE_GRACE_S, self._raise_if_unretrieved, task)

    def _raise_if_unretrieved(self, task: asyncio.Task[object]) -> None:
        """Raise a failed task's exception, unless it has been retrieved by now."""
        group = self._failed.pop(task, None)
        if group is not None and group.killed:
            return
        if task._log_traceback:
            failure = task.exception()
            if failure is not None:
                raise failure

    def _raise_failures(self) -> None:
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise failure
        for task in list(self._failed):
            self._raise_if_unretrieved(task)

    async def _cancel_all(self) -> None:
        own = asyncio.current_task()
        tasks = [task for task in self._live if task is not own]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _store_failure(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
    """Exception handler: store the first error, which is raised at the end of the iteration."""
    if isinstance(loop, VirtualLoop) and loop._failure is None:
        failure = context.get("exception")
        if not isinstance(failure, BaseException):
            failure = SimulationError(str(context.get("message")))
        loop._failure = failure


def _refusal(name: str) -> Callable[..., None]:
    def refuse(*_args: object, **_options: object) -> None:
        raise SimulationError(f"{name}: a simulation has no threads, sockets or subprocesses")

    return refuse


for _name in (
    "add_reader",
    "add_signal_handler",
    "add_writer",
    "connect_accepted_socket",
    "connect_read_pipe",
    "connect_write_pipe",
    "create_connection",
    "create_datagram_endpoint",
    "create_server",
    "create_unix_connection",
    "create_unix_server",
    "getaddrinfo",
    "getnameinfo",
    "remove_reader",
    "remove_signal_handler",
    "remove_writer",
    "run_in_executor",
    "sendfile",
    "set_default_executor",
    "shutdown_asyncgens",
    "sock_accept",
    "sock_connect",
    "sock_recv",
    "sock_recv_into",
    "sock_recvfrom",
    "sock_recvfrom_into",
    "sock_sendall",
    "sock_sendfile",
    "sock_sendto",
    "start_tls",
    "subprocess_exec",
    "subprocess_shell",
):
    setattr(VirtualLoop, _name, _refusal(_name))


class _Abandoned(BaseException):
    """Thrown into the tasks of a closed loop to unwind them."""


def _close(task: asyncio.Task[Any]) -> None:
    """Unwind a task that will never be resumed.

    This is done now and not at garbage collection, so that errors can be ignored when a `finally`
    block of the task uses the closed loop.
    """
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    coroutine = task.get_coro()
    if asyncio.iscoroutine(coroutine):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)
            # `close` alone does not unwind an async generator that the task is awaiting.
            # StopIteration means that the task caught the closed loop's error and returned.
            # CancelledError comes from a generator whose cancellation was in progress.
            # CorfuError comes from a log that the unwinding of another task has closed.
            ends = RuntimeError, StopIteration, _Abandoned, asyncio.CancelledError, CorfuError
            with contextlib.suppress(*ends):
                coroutine.throw(_Abandoned())
            # The traceback keeps new coroutines alive. Drop it while warnings are still ignored.
            with contextlib.suppress(RuntimeError):
                coroutine.close()
