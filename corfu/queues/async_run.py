"""`AsyncRun`: one call of `WorkQueue.run`, with a task for each slot."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import NamedTuple, TypeVar

from corfu.api.context import OTHER_LOOP
from corfu.errors import UsageError
from corfu.groups.handler_calls import is_async_function, start_in_context
from corfu.queues.call_slots import ABORT_WAIT_S, REPORT_AFTER_S, CallSlot, new_slots
from corfu.queues.jobs import Job
from corfu.queues.runner import JobRunner
from corfu.runtime.event_loop import ThreadSafeEvent
from corfu.runtime.interrupts import CallInterrupted, DeferredExit
from corfu.runtime.loggers import warn_always

T = TypeVar("T")

YIELD_INTERVAL_S = 0.002
"""The longest time that a loop which never awaits can keep the worker's tasks from running."""

_WAIT_S_MAX = 1.0
"""The limit of each wait for a second Ctrl-C, since a signal does not always wake the loop."""

_AWAITABLE_RESULTS_MIN = 100
"""An ordinary function whose first calls all return awaitables counts as `async` after so many."""

_NO_LOOP_ERRORS = ("no running event loop", "There is no current event loop", OTHER_LOOP)


class _ThreadResult(NamedTuple):
    """A call in a thread whose job the event loop must finish."""

    job: Job
    context: Context
    deadline: float
    result: object = None
    error: BaseException | None = None


class AsyncRun:
    """Calls a handler in the event loop, or in threads if its limits need that."""

    def __init__(self, runner: JobRunner) -> None:
        self._runner = runner
        self._slots = new_slots(runner)
        self._loop = asyncio.get_running_loop()
        self._is_simulated = getattr(self._loop, "is_simulated", False)
        """A simulation has neither threads nor signals."""
        has_limits = runner.parallel > 1 or runner.timeout_s < math.inf
        may_block = not (is_async_function(runner.handle) or self._is_simulated)
        self._wants_threads = runner.uses_processes or (has_limits and may_block)
        self._needs_loop = False
        """Whether the handler has failed in a thread because that has no event loop."""
        self._awaitables_left: float = _AWAITABLE_RESULTS_MIN
        self._threads = ThreadPoolExecutor(runner.parallel, "corfu-job")
        self._yield_at = 0.0
        self._deferred_exit = DeferredExit(self._schedule_exit)

    async def run(self) -> None:
        """See `WorkQueue.run`."""
        runner = self._runner
        with nullcontext() if self._is_simulated else runner.observing_signals(self._deferred_exit):
            tasks = [asyncio.create_task(self._work(slot)) for slot in self._slots]
            ended = asyncio.gather(*tasks, return_exceptions=True)
            ended.add_done_callback(lambda _: self._threads.shutdown(wait=False))
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError:
                await self._cancel(tasks)
                raise
        runner.raise_failure()

    async def _cancel(self, tasks: list[asyncio.Task[None]]) -> None:
        self._runner.cancel()
        for slot, task in zip(self._slots, tasks, strict=True):
            slot.interrupt()
            # `asyncio.run` cancels all tasks. A second cancellation would end a `finally` block.
            if not task.cancelling():
                task.cancel()
        try:
            if (await asyncio.wait(tasks, timeout=REPORT_AFTER_S))[1]:
                self._runner.report_waiting()
            while not all(task.done() for task in tasks):
                await asyncio.wait(tasks, timeout=_WAIT_S_MAX)
        except (asyncio.CancelledError, KeyboardInterrupt, SystemExit):
            self._abort()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=ABORT_WAIT_S)
            raise

    def _abort(self) -> None:
        self._runner.cancel()
        for slot in self._slots:
            slot.abort()

    def _schedule_exit(self) -> bool:
        """Have a callback of the loop raise the error of a signal handler. See `DeferredExit`."""
        if not self._loop.is_running():
            return False
        # A second cancellation may not follow, or may reach `run` together with the first.
        if self._runner.stop_signals > 1 or self._runner.is_cancelled:
            self._loop.call_soon_threadsafe(self._abort)
        self._loop.call_soon_threadsafe(self._deferred_exit.raise_pending)
        return True

    async def _work(self, slot: CallSlot) -> None:
        runner, event = self._runner, ThreadSafeEvent()
        try:
            while not runner.is_stopped():
                if runner.uses_processes and not slot.is_ready:
                    await self._in_thread(slot, slot.prepare)
                if (job := runner.poll() or await runner.wait_for_job(event)) is None:
                    break
                if self._wants_threads and self._awaitables_left > 0 and not self._needs_loop:
                    await self._call_in_thread(slot, job)
                    continue
                await self._call_in_loop(job, copy_context(), runner.begin(job))
                if runner.active_at > self._yield_at:
                    await asyncio.sleep(0)
                    self._yield_at = runner.now() + YIELD_INTERVAL_S / runner.parallel
        except (asyncio.CancelledError, GeneratorExit):
            raise
        except BaseException as error:
            runner.fail(error)
            if isinstance(error, KeyboardInterrupt):
                raise
        finally:
            if runner.uses_processes:
                await self._in_thread(slot, slot.close)

    async def _call_in_loop(
        self, job: Job, context: Context, deadline: float, result: object = None
    ) -> None:
        """Call the handler unless its `result` is given, await that, and finish the job."""
        runner = self._runner
        try:
            if result is None:
                result = context.run(runner.handle, job)
            if result is None or not inspect.isawaitable(result):
                self._on_blocking_call()
            elif (rest := start_in_context(context, result)) is not None:
                await (rest if deadline == math.inf else self._await_until(deadline, rest))
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the job is retried, or this raises it
            self._on_error(job, error)
        else:
            runner.finish(job, None)

    async def _await_until(self, deadline: float, work: Awaitable[None]) -> None:
        limit = asyncio.timeout(deadline - self._runner.now())
        try:
            async with limit:
                await work
        except Exception as error:
            if limit.expired():
                raise CallInterrupted from error
            raise

    def _on_error(self, job: Job, error: BaseException) -> None:
        task = asyncio.current_task()
        assert task is not None
        # Otherwise the handler has only awaited something that was cancelled.
        if isinstance(error, asyncio.CancelledError) and task.cancelling():
            self._runner.abandon(job)
            raise error
        self._runner.finish(job, error)

    def _on_blocking_call(self) -> None:
        self._awaitables_left = math.inf
        if self._needs_loop and self._wants_threads:
            self._wants_threads = False
            warn_always(
                "queue %s: the handler uses the event loop, so its calls can neither run in "
                "parallel nor be interrupted: declare it `async`",
                self._runner.queue,
            )

    async def _call_in_thread(self, slot: CallSlot, first: Job) -> None:
        calls = partial(self._call_buffered, slot, first, self._runner.begin(first))
        if (last := await self._in_thread(slot, calls)) is None:
            return
        job, context, deadline, result, error = last
        if isinstance(error, RuntimeError | UsageError) and str(error).startswith(_NO_LOOP_ERRORS):
            # Such as `lambda job: asyncio.gather(...)`, which is not the job's failure.
            self._needs_loop = True
            self._runner.abandon(job, release=True)
        elif not inspect.isawaitable(result):
            self._runner.finish(job, error)
        else:
            self._awaitables_left -= 1
            if self._runner.is_cancelled and (task := asyncio.current_task()) is not None:
                task.cancel()
            await self._call_in_loop(job, context, deadline, result)

    def _call_buffered(self, slot: CallSlot, job: Job, deadline: float) -> _ThreadResult | None:
        """Handle a job and the buffered ones, until one needs the event loop. Runs in a thread."""
        runner = self._runner
        while True:
            context = copy_context()
            try:
                result = slot.call(job, context, deadline)
            except BaseException as error:  # noqa: BLE001 - the slot's task handles it
                return _ThreadResult(job, context, deadline, error=error)
            if (result is not None and inspect.isawaitable(result)) or job in runner.retried:
                return _ThreadResult(job, context, deadline, result)
            self._awaitables_left = math.inf
            runner.finish(job, None)
            must_prepare = runner.uses_processes and not slot.is_ready
            if must_prepare or (following := runner.poll()) is None:
                return None
            job, deadline = following, runner.begin(following)

    async def _in_thread(self, slot: CallSlot, work: Callable[[], T]) -> T:
        """Return the result of blocking work. A cancellation only stops the worker."""
        future = self._loop.run_in_executor(self._threads, copy_context().run, work)
        while not future.done():
            left_s = slot.enforce_timeout()
            try:
                await asyncio.wait([future], timeout=None if left_s == math.inf else left_s)
            except asyncio.CancelledError:
                self._runner.stop()
        return future.result()
