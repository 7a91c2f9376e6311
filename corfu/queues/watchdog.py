"""`Watchdog`: enforces the timeout of the calls that `run` makes in its own process."""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from corfu.queues.jobs import Job
from corfu.queues.runner import JobRunner
from corfu.runtime.interruptible_call import InterruptibleCall, handling_signals, postpone_cpu_timer
from corfu.runtime.loggers import warn_always
from corfu.runtime.threads import BackgroundThread, repeating, thread_id

LOG_AFTER_S = 1.0
"""The stack of a call is logged this long after its deadline."""

STUCK_AFTER_S = 10.0
"""A call is stuck this long after its deadline. A slightly late one must not end its worker."""

_CHECK_S_MIN, _CHECK_S_MAX = 0.01, 0.5


@contextmanager
def enforcing_timeout(runner: JobRunner, on_stuck: Callable[[], None]) -> Iterator[None]:
    """Run a watchdog if the runner needs one. Any thread may call `on_stuck`, once."""
    if runner.timeout_s == math.inf or runner.uses_processes:
        yield
        return
    with handling_signals() as handles_signals:
        watchdog = Watchdog(runner, on_stuck, handles_signals=handles_signals)
        with repeating("corfu-watchdog", watchdog.check):
            yield


class Watchdog:
    """Interrupts overdue calls, and reports those that continue. Create it in `run`'s thread."""

    def __init__(
        self, runner: JobRunner, on_stuck: Callable[[], None], *, handles_signals: bool
    ) -> None:
        self._runner = runner
        self._on_stuck = on_stuck
        self._handles_signals = handles_signals
        self._run_thread = thread_id()
        self._checked_at = runner.now()
        self._late_s: dict[Job, float] = {}
        """For how long it has tried to end each overdue call."""

    def check(self) -> float:
        """Return the time until the next check. This needs a thread that no handler can block."""
        if self._handles_signals:
            postpone_cpu_timer()
        runner, calls = self._runner, self._runner.calls.copy()
        now, wait_s = runner.now(), runner.timeout_s
        stuck: dict[Job, float] = {}
        blocks_run = False
        # After the process was frozen, its calls must get their time to end.
        passed_s, self._checked_at = min(now - self._checked_at, 2 * _CHECK_S_MAX), now
        before, self._late_s = self._late_s, {}
        for job, call in calls.items():
            if now < call.deadline:
                wait_s = min(wait_s, call.deadline - now)
                continue
            late_s = self._late_s[job] = before[job] + passed_s if job in before else 0.0
            wait_s = min(wait_s, late_s / 10)
            is_in_run_thread = call.thread_id == self._run_thread
            call.interrupt(by_signal=self._handles_signals and is_in_run_thread)
            if before.get(job, 0.0) < LOG_AFTER_S <= late_s:
                self._log_stack(job, call)
            if late_s >= STUCK_AFTER_S:
                stuck[job] = call.deadline - runner.timeout_s
                blocks_run |= is_in_run_thread
        runner.stuck_count = len(stuck)
        # A call that blocks the event loop holds the slots of all its tasks.
        if stuck and (len(stuck) == runner.slot_count or blocks_run) and not runner.is_stuck:
            runner.give_up(stuck)
            self._on_stuck()
        return min(max(wait_s, _CHECK_S_MIN), _CHECK_S_MAX)

    def _log_stack(self, job: Job, call: InterruptibleCall) -> None:
        stack = traceback.StackSummary.extract((each, each.f_lineno) for each in call.frames())
        text = (
            "queue %s: job %s has timed out, and keeps its slot until its call ends: "
            "give the operation below its own timeout, or use processes=True\n%s"
        )
        arguments = self._runner.queue, job.position, "".join(stack.format()).rstrip()
        # The call may be holding the lock of a logging handler.
        BackgroundThread("corfu-warning", partial(warn_always, text, *arguments))
