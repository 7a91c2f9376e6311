"""A second Ctrl-C ends the calls of `run`, wherever Python handles the signal."""

import asyncio
import gc
import logging
import math
import signal
import sys
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest

from corfu.queues import async_run
from corfu.queues.jobs import Job, JobBuffer, Outcomes
from corfu.queues.runner import JobRunner, JobSource, RunOptions
from corfu.runtime import interruptible_call
from corfu.runtime.interruptible_call import CallInterrupted
from corfu.runtime.loggers import LOG
from corfu.sync import queue_run

pytestmark = [pytest.mark.processes, pytest.mark.more]

DEADLINE_S = 30


@pytest.fixture(autouse=True)
def _waits_shortened(monkeypatch):
    for module in (async_run, queue_run):
        monkeypatch.setattr(module, "REPORT_AFTER_S", 0)
        monkeypatch.setattr(module, "_WAIT_S_MAX", 0.001)
        monkeypatch.setattr(module, "ABORT_WAIT_S", DEADLINE_S)
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 0)
    # Python discards an exception that is raised in a finalizer.
    gc.disable()
    yield
    gc.enable()


def press_ctrl_c(frame):
    signal.getsignal(signal.SIGINT)(signal.SIGINT, frame)


class Worker:
    """A worker with two calls that run until they are interrupted, and one more buffered job."""

    def __init__(self):
        self.started, self.interrupted = [], []
        self.outcomes, buffer, stopped = Outcomes(time.time, time.monotonic), JobBuffer(), []
        jobs = [Job(SimpleNamespace(position=n), 1, 0, self.outcomes) for n in range(3)]
        buffer.fill([], jobs, math.inf)
        context = SimpleNamespace(
            options=SimpleNamespace(name="q"),
            now=time.monotonic,
            buffer=buffer,
            outcomes=self.outcomes,
        )
        # Python functions of this file would count as the program's code.
        source = JobSource(context, None, partial(stopped.append, True), partial(bool, stopped))
        self.runner = JobRunner(source, RunOptions(self.handle, 2, 0, None, False))

    def handle(self, job):
        deadline = time.monotonic() + DEADLINE_S
        try:
            self.started.append(job)
            while time.monotonic() < deadline:
                time.sleep(0.001)
        except CallInterrupted:
            self.interrupted.append(job)
            raise

    def check(self, run, tracer=None):
        """Press Ctrl-C once both calls run, and then trace the main thread's function calls."""

        def interrupt_if_started():
            if len(self.started) == 2 and not self.runner.stop_signals:
                try:
                    press_ctrl_c(None)
                finally:
                    sys.settrace(tracer)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        usual_tracer = sys.gettrace()
        try:
            with pytest.raises(KeyboardInterrupt):
                run(self.runner, interrupt_if_started)
        finally:
            sys.settrace(usual_tracer)
        assert len(self.started) == len(self.interrupted) == len(self.outcomes.releases) == 2


def run_blocking(runner, interrupt_if_started):
    def now():
        if not runner.stop_signals and threading.current_thread() is threading.main_thread():
            interrupt_if_started()
        return time.monotonic()

    runner.now = now
    queue_run.BlockingRun(None, runner).run()


async def work(runner, interrupt_if_started):
    def poll():
        interrupt_if_started()
        if not runner.stop_signals:
            asyncio.get_running_loop().call_later(0.001, poll)

    poll()
    await async_run.AsyncRun(runner).run()


def run_in_main_task(*arguments):
    asyncio.run(work(*arguments))


def run_in_task_group(*arguments):
    async def main():
        async with asyncio.TaskGroup() as group:
            group.create_task(work(*arguments))

    asyncio.run(main())


def interrupt_at_call(run, number):
    """Press Ctrl-C again in a function call. Return the names of the functions up to that one."""
    called = []

    def trace(frame, *_):
        # This file's coroutines are only resumed, and Python handles no signal at that point.
        if frame.f_globals is globals():
            return
        called.append(frame.f_code.co_name)
        if len(called) == number:
            sys.settrace(None)
            press_ctrl_c(frame)

    Worker().check(run, trace)
    return called


@pytest.mark.parametrize("run", [run_blocking, run_in_main_task, run_in_task_group])
def test_second_ctrl_c_in_any_function_ends_the_calls(run, monkeypatch):
    monkeypatch.setattr(LOG, "propagate", False)
    monkeypatch.setattr(LOG, "handlers", [logging.NullHandler(), logging.StreamHandler()])
    number = 1
    # These further calls include the warning and the wait after it.
    while "report_waiting" not in interrupt_at_call(run, number)[:-100]:
        number += 1


@pytest.mark.parametrize("run", [run_blocking, run_in_main_task])
def test_second_ctrl_c_in_the_programs_log_filter_ends_the_calls(run, monkeypatch):
    def interrupt(record):
        if "waiting for the calls" in record.msg:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(LOG, "filters", [interrupt])
    Worker().check(run)


def test_second_ctrl_c_interrupts_a_callback_that_blocks_the_loop():
    def run(runner, interrupt_if_started):
        def block():
            interrupt_if_started()
            if runner.stop_signals:
                signal.raise_signal(signal.SIGINT)
                continued.append(True)

        run_in_main_task(runner, block)

    continued = []
    Worker().check(run)
    assert not continued


def test_call_that_begins_after_an_abort_is_interrupted():
    runner = Worker().runner
    runner.abort()
    call = runner.begin(Job(None, 1, 0, None), in_thread=True)
    with pytest.raises(CallInterrupted):
        call.run(pytest.fail, "the handler was called")
