"""`BlockingRun`: one call of `SyncWorkQueue.run`, with a thread for each slot."""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from corfu.groups.handler_calls import refuse_coroutine
from corfu.queues.call_slots import ABORT_WAIT_S, REPORT_AFTER_S, CallSlot, new_slots
from corfu.queues.jobs import Job
from corfu.queues.runner import JobRunner
from corfu.queues.watchdog import enforcing_timeout
from corfu.runtime.interrupts import DeferredExit
from corfu.runtime.threads import Mailbox, new_mailbox
from corfu.sync.member import BlockingEvent
from corfu.sync.thread import LogThread

_WAIT_S_MAX = 1.0
"""The limit of each wait between the threads, since a thread can miss a message at Ctrl-C."""


class BlockingRun:
    """Calls a handler in the calling thread, or in other threads that it supervises."""

    def __init__(self, thread: LogThread, runner: JobRunner) -> None:
        self._thread = thread
        self._runner = runner
        self._slots = new_slots(runner)
        self._is_inline = runner.parallel == 1 and not runner.uses_processes
        self._active: set[CallSlot] = set()
        """The slots whose loops have not ended. `Thread.join` is unreliable after Ctrl-C."""
        self._requests: Mailbox[Mailbox[None] | None] = new_mailbox()
        """Wakes the supervisor, which replies to each mailbox."""
        self._deferred_exit = DeferredExit(self._schedule_exit)

    def run(self) -> None:
        """See `SyncWorkQueue.run`."""
        runner = self._runner
        with (
            runner.observing_signals(self._deferred_exit),
            enforcing_timeout(runner, partial(self._requests.put, None)),
        ):
            if self._is_inline:
                self._work(self._slots[0])
            else:
                try:
                    self._run_threads()
                finally:
                    # Other calls remain only after a second Ctrl-C, wherever that was raised.
                    if self._active and not runner.is_stuck:
                        self._abort()
        runner.raise_failure()

    def _run_threads(self) -> None:
        try:
            for slot in self._slots:
                self._start(slot)
            self._supervise()
        except BaseException:
            self._interrupt()
            raise

    def _start(self, slot: CallSlot) -> None:
        # The thread adds its own slot, so that nothing waits for one that Ctrl-C has prevented.
        started: Mailbox[None] = new_mailbox()

        def work() -> None:
            self._active.add(slot)
            started.put(None)
            self._work(slot)

        _start_thread(work)
        started.get()

    def _interrupt(self) -> None:
        self._runner.cancel()
        for slot in self._slots:
            slot.interrupt()
        self._supervise(REPORT_AFTER_S)
        self._runner.report_waiting()
        self._supervise()

    def _abort(self) -> None:
        self._runner.abort()
        for slot in self._slots:
            slot.abort()
        self._supervise(ABORT_WAIT_S)

    def _schedule_exit(self) -> bool:
        """Have the supervisor raise the error of a second Ctrl-C. See `DeferredExit`."""
        if self._runner.is_cancelled:
            self._requests.put(None)
        return self._runner.is_cancelled

    def _supervise(self, seconds: float = math.inf) -> None:
        """Wait until all loops have ended or are stuck, for at most `seconds`."""
        runner = self._runner
        until = runner.now() + seconds
        while self._active and not runner.is_stuck and (now := runner.now()) < until:
            self._deferred_exit.raise_pending()
            with suppress(queue.Empty):
                wait_s = min(until - now, _WAIT_S_MAX)
                if (reply := self._requests.get(timeout=wait_s)) is not None:
                    reply.put(None)

    def _work(self, slot: CallSlot) -> None:
        runner = self._runner
        wait = partial(runner.wait_for_job, BlockingEvent())
        try:
            while not runner.is_stopped():
                if runner.uses_processes and not slot.is_ready:
                    slot.prepare()
                if (job := runner.poll() or self._thread.run_here(wait())) is None:
                    break
                self._call(slot, job)
        except BaseException as error:  # noqa: BLE001 - such as SystemExit; `run` raises it
            runner.fail(error)
        finally:
            try:
                slot.close()
            finally:
                runner.end_slot()
                self._active.discard(slot)
                self._requests.put(None)

    def _call(self, slot: CallSlot, job: Job) -> None:
        runner, failure = self._runner, None
        try:
            context = runner.begin(job, in_thread=not self._is_inline)
            if (result := slot.call(job, context)) is not None:
                refuse_coroutine(result)
        except BaseException as error:  # noqa: BLE001 - the job is retried, or `finish` raises it
            failure = error
        if not (self._is_inline or runner.is_stuck) and (
            failure is not None or job in runner.retried
        ):
            self._wait_for_signal_handlers()
        runner.finish(job, failure)

    def _wait_for_signal_handlers(self) -> None:
        """Let the supervisor run, which Python does only after the handlers of pending signals.

        A terminal sends Ctrl-C to subprocesses too, so a call can fail before those have run.
        """
        reply: Mailbox[None] = new_mailbox()
        self._requests.put(reply)
        with suppress(queue.Empty):
            reply.get(timeout=_WAIT_S_MAX)


def _start_thread(work: Callable[[], None]) -> None:
    threading.Thread(target=copy_context().run, args=(work,), name="corfu-job", daemon=True).start()
