"""`AsyncRun`: one call of `WorkQueue.run`, with a task for each slot."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple, TypeVar

from corfu.groups.handler_calls import (
    CallContext,
    LoopNeededError,
    ThreadPolicy,
    is_simulated,
    start_in_context,
)
from corfu.queues.call_slots import ABORT_WAIT_S, REPORT_AFTER_S, CallSlot, new_slots
from corfu.queues.jobs import Job
from corfu.queues.runner import JobRunner
from corfu.queues.watchdog import enforcing_timeout
from corfu.runtime.call_thread import CallThread
from corfu.runtime.event_loop import ThreadSafeEvent
from corfu.runtime.interruptible_call import CallInterrupted, InterruptibleCall
from corfu.runtime.interrupts import DeferredExit

T = TypeVar("T")

YIELD_INTERVAL_S = 0.002
"""The longest time that a loop which never awaits can keep the worker's tasks from running."""

_WAIT_S_MAX = 1.0
"""The limit of each wait for a second Ctrl-C, since a signal does not always wake the loop."""


class _ThreadResult(NamedTuple):
    """A call in a thread whose job the event loop must finish."""

    job: Job
    context: CallContext
    result: object = None
    error: BaseException | None = None


class AsyncRun:
    """Calls a handler in the event loop, or in a thread for each slot."""

    def __init__(self, runner: JobRunner) -> None:
        self._runner = runner
        self._slots = new_slots(runner)
        self._loop = asyncio.get_running_loop()
        self._policy = ThreadPolicy(f"queue {runner.queue}", runner.handle, runner.parallel)
        self._yield_at = 0.0
        self._deferred_exit = DeferredExit(self._schedule_exit)

    async def run(self) -> None:
        """See `WorkQueue.run`."""
        runner = self._runner
        ended = ThreadSafeEvent()
        with ExitStack() as stack:
            if not is_simulated():
                stack.enter_context(runner.observing_signals(self._deferred_exit))
                stack.enter_context(enforcing_timeout(runner, ended.notify))
            tasks = [asyncio.create_task(self._work(slot)) for slot in self._slots]
            asyncio.gather(*tasks, return_exceptions=True).add_done_callback(lambda _: ended.set())
            try:
                await ended.wait()
            except asyncio.CancelledError:
                await self._cancel(tasks)
                raise
            finally:
                # `asyncio.run` would wait for the tasks of stuck calls.
                for task in tasks if runner.is_stuck else ():
                    asyncio.tasks._unregister_task(task)
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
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
            while not (self._runner.is_stuck or all(task.done() for task in tasks)):
                await asyncio.wait(tasks, timeout=_WAIT_S_MAX)
        except (asyncio.CancelledError, KeyboardInterrupt, SystemExit):
            self._abort()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=ABORT_WAIT_S)
            raise

    def _abort(self) -> None:
        self._runner.abort()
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
        runner, event, thread = self._runner, ThreadSafeEvent(), CallThread()
        try:
            while not runner.is_stopped():
                if runner.uses_processes and not slot.is_ready:
                    await self._in_thread(thread, slot.prepare)
                if (job := runner.poll() or await runner.wait_for_job(event)) is None:
                    break
                if runner.uses_processes or self._policy.uses_threads:
                    await self._call_in_thread(slot, thread, job)
                    continue
                await self._call_in_loop(job, runner.begin(job, in_thread=False))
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
                await self._in_thread(thread, slot.close)
            thread.close()
            runner.end_slot()

    async def _call_in_loop(self, job: Job, context: CallContext, result: object = None) -> None:
        """Call the handler unless its `result` is given, await that, and finish the job."""
        runner = self._runner
        try:
            if result is None:
                result = context.run(runner.handle, job)
            if result is not None and inspect.isawaitable(result):
                if isinstance(context, InterruptibleCall):
                    await self._await_until_deadline(context, result)
                elif (rest := start_in_context(context, result)) is not None:
                    await rest
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the job is retried, or this raises it
            self._on_error(job, error)
        else:
            runner.finish(job, None)

    async def _await_until_deadline(self, call: InterruptibleCall, work: Awaitable[object]) -> None:
        call.awaited = work
        if (rest := start_in_context(call, work)) is None:
            return
        limit = asyncio.timeout(None)

        def cancel() -> None:
            # If it was blocking the event loop and has been interrupted, it is now cleaning up.
            if not call.is_interrupted:
                call.is_interrupted = True
                limit.reschedule(self._loop.time())

        left_s = call.deadline - self._runner.now()
        timer = self._loop.call_later(left_s, cancel) if left_s < math.inf else None
        try:
            async with limit:
                await rest
        except Exception as error:
            if limit.expired():
                raise CallInterrupted from error
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def _on_error(self, job: Job, error: BaseException) -> None:
        task = asyncio.current_task()
        assert task is not None
        # Otherwise the handler has only awaited something that was cancelled.
        if isinstance(error, asyncio.CancelledError) and task.cancelling():
            self._runner.abandon(job)
            raise error
        self._runner.finish(job, error)

    async def _call_in_thread(self, slot: CallSlot, thread: CallThread, first: Job) -> None:
        context = self._runner.begin(first, in_thread=True)
        last = await self._in_thread(thread, partial(self._call_buffered, slot, first, context))
        if last is None:
            return
        job, context, result, error = last
        if isinstance(error, LoopNeededError):
            self._runner.abandon(job, release=True)
        elif not inspect.isawaitable(result):
            self._runner.finish(job, error)
        else:
            if self._runner.is_cancelled and (task := asyncio.current_task()) is not None:
                task.cancel()
            await self._call_in_loop(job, context, result)

    def _call_buffered(
        self, slot: CallSlot, job: Job, context: CallContext
    ) -> _ThreadResult | None:
        """Handle a job and the buffered ones, until one needs the event loop. Runs in a thread."""
        runner = self._runner
        while True:
            try:
                result = self._policy.call(slot.call, job, context)
            except BaseException as error:  # noqa: BLE001 - the slot's task handles it
                return _ThreadResult(job, context, error=error)
            if (result is not None and inspect.isawaitable(result)) or job in runner.retried:
                return _ThreadResult(job, context, result)
            runner.finish(job, None)
            must_prepare = runner.uses_processes and not slot.is_ready
            if must_prepare or (following := runner.poll()) is None:
                return None
            job, context = following, runner.begin(following, in_thread=True)

    async def _in_thread(self, thread: CallThread, work: Callable[[], T]) -> T:
        """Return the result of blocking work. A cancellation only stops the worker."""
        call = thread.start_call(work)
        while not call.ended.is_set():
            try:
                await call.ended.wait()
            except asyncio.CancelledError:
                self._runner.stop()
        return call.result()
