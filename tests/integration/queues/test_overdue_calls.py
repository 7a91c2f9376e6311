"""Calls that outlast their timeout: those that can be ended, and workers that are stuck."""

import asyncio
import json
import logging
import threading
import time
from contextlib import suppress
from contextvars import copy_context
from types import SimpleNamespace

import pytest

import corfu
from corfu.errors import StuckWorkerError
from corfu.queues import watchdog, work_queue
from corfu.runtime.interruptible_call import InterruptibleCall
from tests.integration import running
from tests.integration.queues import handler_worker
from tests.integration.queues.local_runs import append, both_apis, results, run

pytestmark = [pytest.mark.processes, pytest.mark.more]

TIMED_OUT = b"TimeoutError: the job did not finish in 0.05 s"


@pytest.fixture(autouse=True)
def _slow_claims_awaited(monkeypatch):
    monkeypatch.setattr(work_queue, "_CLAIM_WAIT_S", handler_worker.CLAIM_WAIT_S)


@pytest.fixture
def release(monkeypatch):
    """An event for which handlers wait. They are soon stuck."""
    monkeypatch.setattr(watchdog, "LOG_AFTER_S", 0.1)
    monkeypatch.setattr(watchdog, "STUCK_AFTER_S", 0.3)
    yield (event := threading.Event())
    event.set()


@both_apis
def test_worker_survives_the_timeouts_of_handlers_that_log(tmp_path, api):
    logger = logging.Logger("rows")
    logger.addHandler(logging.FileHandler("/dev/null"))

    def handle(_job):
        while True:
            logger.info("row")

    append(tmp_path, jobs := [b"%d" % number for number in range(12)])
    run(tmp_path, api, handle, parallel=4, timeout=0.05)
    logger.handlers[0].close()
    assert results(tmp_path) == (0, dict.fromkeys(jobs, TIMED_OUT))


@both_apis
def test_timeout_ends_a_wait_in_the_main_thread(tmp_path, api):
    append(tmp_path, [b"a", b"b"])
    run(tmp_path, api, lambda _: time.sleep(1000), timeout=0.05)
    assert results(tmp_path) == (0, {b"a": TIMED_OUT, b"b": TIMED_OUT})


def test_async_call_that_blocks_is_interrupted_and_may_await_its_cleanup(tmp_path):
    cleaned = []

    async def handle(job):
        try:
            time.sleep(1000)  # noqa: ASYNC251
        finally:
            await asyncio.sleep(0.05)
            cleaned.append(job.data)

    append(tmp_path, [b"a"])
    run(tmp_path, "async", handle, timeout=0.05)
    assert (cleaned, results(tmp_path)) == ([b"a"], (0, {b"a": TIMED_OUT}))


@both_apis
def test_run_raises_once_stuck_calls_hold_all_slots(tmp_path, api, release, caplog):
    def wait_for_release(_job):
        release.wait(60)

    append(tmp_path, [b"a", b"b", b"c"])
    with pytest.raises(StuckWorkerError, match="processes=True"):
        run(tmp_path, api, wait_for_release, parallel=2, timeout=0.05)
    assert results(tmp_path) == (1, {b"a": TIMED_OUT, b"b": TIMED_OUT})
    running.eventually(lambda: caplog.text.count("in wait_for_release") == 2)


@both_apis
def test_stuck_call_leaves_the_other_slots_working_and_does_not_hang_the_end(
    tmp_path, api, release
):
    done = []

    def handle(job):
        release.wait(60) if job.data == b"stuck" else done.append(job.data)

    append(tmp_path, [b"stuck", b"a", b"b"])
    with pytest.raises(StuckWorkerError):
        run(tmp_path, api, handle, tries=2, parallel=2, timeout=0.05, backoff=0)
    with corfu.sync.local(tmp_path) as log:
        assert (set(done), log.queue_stats("q").delayed) == ({b"a", b"b"}, 1)


def test_time_in_which_the_process_was_frozen_makes_no_call_stuck(monkeypatch):
    monkeypatch.setattr(watchdog, "LOG_AFTER_S", 1000)
    times, stuck = [0.0], []
    calls = {"job": InterruptibleCall(copy_context(), 1, lambda: times[-1])}
    runner = SimpleNamespace(
        calls=calls, now=lambda: times[-1], timeout_s=1, slot_count=1, is_stuck=False, give_up=id
    )
    dog = watchdog.Watchdog(runner, lambda: stuck.append(times[-1]), handles_signals=False)
    for now in (60, *range(120, 130)):
        times.append(now)
        dog.check()
    assert stuck == [129]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_async_call_that_ignores_its_cancellation_is_stuck(tmp_path, release, caplog):
    async def ignore_cancellations():
        while not release.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)

    append(tmp_path, [b"a"])
    with pytest.raises(StuckWorkerError):
        run(tmp_path, "async", lambda _: ignore_cancellations(), timeout=0.05)
    assert results(tmp_path) == (0, {b"a": TIMED_OUT})
    running.eventually(lambda: "in ignore_cancellations" in caplog.text)


@both_apis
def test_worker_that_is_stuck_in_the_callers_thread_is_shown_and_then_raises(
    shared_cluster, api, release
):
    address, name, errors = shared_cluster.cluster, f"stuck-{api}", []
    options = {"timeout": 0.05, "backoff": 1000}

    def handle(job):
        if job.data == b"stuck":
            release.wait(60)

    async def work_async():
        async with corfu.connect(address) as log, log.queue(name, streams=[name]) as queue:
            await queue.run(handle, **options)

    def work():
        try:
            if api == "async":
                asyncio.run(work_async())
            with corfu.sync.connect(address) as log, log.queue(name, streams=[name]) as queue:
                queue.run(handle, **options)
        except StuckWorkerError as error:
            errors.append(error)

    def show(*options):
        return running.succeeded(running.corfu("queue", "show", name, *options, cluster=address))

    with corfu.sync.connect(address) as log:
        log.stream(name).append_many([b"short"] * 100 + [b"stuck"] + [b"short"] * 100)
        with log.queue(name, streams=[name]):
            pass
        (thread := threading.Thread(target=work, daemon=True)).start()
        running.eventually(
            lambda: [e["stuck"] for e in json.loads(show("-o", "json"))["workers"]] == [True]
        )
        assert "stuck\n" in show().replace(" ", "")
        running.eventually(
            lambda: log.queue_stats(name), lambda e: (e.waiting, e.running) == (100, 1)
        )
        release.set()
        thread.join(60)
        assert (len(errors), log.queue_stats(name).delayed) == (1, 1)
