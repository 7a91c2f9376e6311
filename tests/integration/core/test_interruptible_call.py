"""An interruption ends loops and waits, and leaks no lock."""

import logging
import queue
import re
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context

import pytest

from corfu.runtime import interruptible_call
from corfu.runtime.interruptible_call import (
    CallInterrupted,
    InterruptibleCall,
    handling_signals,
    postpone_cpu_timer,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

both_ways = pytest.mark.parametrize("by_signal", [False, True], ids=["hook", "signal"])


@contextmanager
def interrupted(*, by_signal, after_s=0.0):
    """Yield a call that another thread keeps interrupting."""
    call = InterruptibleCall(copy_context(), time.monotonic() + after_s, time.monotonic)
    ended = threading.Event()

    def interrupt():
        while not ended.wait(0.001):
            call.interrupt(by_signal=by_signal)

    with handling_signals() as handles_signals:
        assert handles_signals
        (thread := threading.Thread(target=interrupt, daemon=True)).start()
        try:
            yield call
        finally:
            ended.set()
            thread.join()


def log_forever(lock):
    logger = logging.Logger("rows")
    logger.addHandler(handler := logging.Handler())
    handler.emit, handler.lock = id, lock
    while True:
        logger.info("row")


def acquire_before_try(lock):
    for _ in range(10**12):
        lock.acquire()
        try:
            abs(0)
        finally:
            lock.release()


def catch_inside_with(lock):
    while True:
        with lock:
            try:
                int("x")
            except ValueError:
                abs(0)


def loop_of_try_inside_with(lock):
    with lock:
        while True:
            try:
                abs(0)
            except ValueError:
                break


def conditional_loop_inside_with(lock):
    with lock:
        while lock:
            if not lock:
                abs(0)


def wait_for_condition(lock):
    condition = threading.Condition(lock)
    while True:
        with condition:
            condition.wait(0.001)


def empty_loop_inside_with(lock):
    with lock:
        while True:
            pass


def comprehension_inside_with(lock):
    with lock:
        while [each for each in range(50) if each > 40]:
            abs(0)


def empty_loop(_lock):
    while True:
        pass


@both_ways
@pytest.mark.parametrize(
    "work",
    [
        log_forever,
        acquire_before_try,
        catch_inside_with,
        loop_of_try_inside_with,
        conditional_loop_inside_with,
        wait_for_condition,
        empty_loop_inside_with,
        comprehension_inside_with,
        empty_loop,
    ],
)
def test_loop_is_ended_and_releases_its_lock(monkeypatch, work, by_signal):
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 0)
    tracer = sys.gettrace()
    for _ in range(10):
        lock = threading.Lock()
        with interrupted(by_signal=by_signal) as call, pytest.raises(CallInterrupted):
            call.run(work, lock)
        assert not lock.locked()
    assert sys.gettrace() is tracer


def test_contended_lock_is_not_leaked_when_its_wait_ends_beside_a_signal(monkeypatch):
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 0.02)
    lock, ended = threading.Lock(), threading.Event()

    def contend():
        while not ended.is_set():
            with lock:
                time.sleep(0.002)
            time.sleep(0)

    (thread := threading.Thread(target=contend, daemon=True)).start()
    for _ in range(30):
        with interrupted(by_signal=True) as call, pytest.raises(CallInterrupted):
            call.run(acquire_before_try, lock)
        assert lock.acquire(timeout=5)
        lock.release()
    ended.set()
    thread.join()


def wait_for_lock():
    (lock := threading.Lock()).acquire()
    lock.acquire()


def receive():
    first, second = socket.socketpair()
    with first, second:
        first.recv(1)


@pytest.mark.parametrize(
    "wait",
    [
        lambda: time.sleep(1000),
        lambda: threading.Event().wait(),
        lambda: queue.SimpleQueue().get(),
        lambda: subprocess.run(["/bin/sleep", "1000"], check=True),
        lambda: subprocess.run(["/bin/sleep", "1000"], check=True, timeout=1000),
        receive,
        # Later versions could leak the lock, so they let this wait continue.
        *([wait_for_lock] if sys.version_info < (3, 13) else []),
    ],
)
def test_signal_ends_a_wait(wait):
    with interrupted(by_signal=True, after_s=0.05) as call, pytest.raises(CallInterrupted):
        call.run(wait)


def test_timer_ends_a_function_that_holds_the_gil(monkeypatch):
    monkeypatch.setattr(interruptible_call, "_CPU_TIMER_S", 0.02)
    call = InterruptibleCall(copy_context(), 0, time.monotonic)
    with handling_signals():
        postpone_cpu_timer()
        with pytest.raises(CallInterrupted):
            call.run(lambda: re.match("(a+)+b", "a" * 100))


@both_ways
def test_cleanup_after_an_interruption_finishes(monkeypatch, by_signal):
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 0)
    steps = []

    def work():
        try:
            empty_loop(None)
        finally:
            for step in range(5):
                time.sleep(0.005)
                steps.append(step)

    with interrupted(by_signal=by_signal) as call, pytest.raises(CallInterrupted):
        call.run(work)
    assert len(steps) == 5


def slow_cleanup(lock):
    for _ in range(10):
        time.sleep(0.003)
    lock.release()


def release_in_finally(lock):
    lock.acquire()
    try:
        abs(0)
    finally:
        with suppress(OSError):
            slow_cleanup(lock)


def release_in_except(lock):
    lock.acquire()
    try:
        int("x")
    except ValueError as error:
        slow_cleanup(lock)
        abs(id(error))


def release_in_exit(lock):
    lock.acquire()
    with ExitStack() as stack:
        stack.callback(slow_cleanup, lock)


@both_ways
@pytest.mark.parametrize("work", [release_in_finally, release_in_except, release_in_exit])
def test_deadline_in_slow_cleanup_ends_the_call_only_afterwards(monkeypatch, work, by_signal):
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 0)
    lock = threading.Lock()

    def work_and_loop():
        work(lock)
        empty_loop(lock)

    with interrupted(by_signal=by_signal) as call, pytest.raises(CallInterrupted):
        call.run(work_and_loop)
    assert not lock.locked()


def test_short_loop_of_an_overdue_call_finishes(monkeypatch):
    monkeypatch.setattr(interruptible_call, "LOOP_S_MIN", 30)
    locks = [threading.Lock() for _ in range(5)]

    def work():
        try:
            all(map(type(locks[0]).acquire, locks))
            time.sleep(0.02)
        finally:
            for lock in locks:
                lock.release()

    with interrupted(by_signal=False) as call:
        call.run(work)
    assert not any(lock.locked() for lock in locks)
