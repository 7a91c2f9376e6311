"""The limits of `run` with real threads, processes and signals."""

import asyncio
import json
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar

import pytest

import corfu
from corfu.queues import work_queue
from corfu.runtime.interrupts import observe_stop_signals
from corfu.tools.cli.local.processes import pause_process
from tests.integration.queues import handler_worker
from tests.integration.queues.local_runs import append, both_apis, results, run
from tests.integration.running import alive, eventually

pytestmark = [pytest.mark.processes, pytest.mark.more]

TENANT = ContextVar("tenant")


@pytest.fixture(autouse=True)
def _slow_claims_awaited(monkeypatch):
    monkeypatch.setattr(work_queue, "_CLAIM_WAIT_S", handler_worker.CLAIM_WAIT_S)


@contextmanager
def started(folder, api, jobs, **options):
    """Yield a worker's process once it has started `parallel` jobs."""
    append(folder, jobs)
    argv = sys.executable, "-P", handler_worker.__file__, folder, api, json.dumps(options)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(argv, start_new_session=True, **pipes) as worker:
        try:
            for _ in range(options.get("parallel", 1)):
                assert worker.stdout.readline() == b"start\n"
            yield worker
        finally:
            if worker.poll() is None:
                os.killpg(worker.pid, signal.SIGKILL)


def output(worker):
    """Return the lines of a worker, once it and all its descendants have ended."""
    return worker.communicate(timeout=60)[0].split()


@pytest.mark.rule("queue-call-keeps-claim")
@both_apis
@pytest.mark.parametrize("parallel", [1, 2])
def test_timed_out_thread_keeps_its_slot_and_job_until_it_ends(tmp_path, api, parallel):
    running, seen = [], []

    def handle(job):
        running.append(job.data)
        seen.append(running.copy())
        try:
            while job:
                with suppress(Exception):
                    time.sleep(0.3)
        finally:
            running.remove(job.data)

    append(tmp_path, jobs := [b"a", b"b", b"c"])
    # After a stall, the idle timeout can end the worker before a retry is delivered.
    for _ in range(3):
        if len(seen) < 6:
            run(tmp_path, api, handle, tries=2, parallel=parallel, timeout=0.1, backoff=0)
    assert (len(seen), max(map(len, seen)), running) == (6, parallel, [])
    assert all(len(set(each)) == len(each) for each in seen)
    error = b"TimeoutError: the job did not finish in 0.1 s"
    assert results(tmp_path) == (0, dict.fromkeys(jobs, error))


def test_async_call_that_blocks_beyond_its_timeout_fails(tmp_path):
    async def handle(_job):
        time.sleep(0.05)  # noqa: ASYNC251

    append(tmp_path, [b"a"])
    run(tmp_path, "async", handle, timeout=0.01)
    assert results(tmp_path)[1][b"a"].startswith(b"TimeoutError")


async def stop_without_lag(log, member):
    """An idle timeout could end the member early on a busy machine."""
    while await log.group_lag("g"):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    member.stop()


def run_consumer(folder, kind, handle, **options):
    """Call `run` of the async API's queue or group, with dead letters after one try."""

    async def main():
        async with corfu.local(folder) as log:
            if kind == "queue":
                async with log.queue("q", **handler_worker.OPTIONS) as queue:
                    await queue.run(handle, **options)
            else:
                async with log.group("g", streams=["jobs"]) as member:
                    stopping = asyncio.create_task(stop_without_lag(log, member))
                    await member.run(handle, dead="dead", **options)
                    await stopping

    asyncio.run(main())


def append_to_many_slots(folder, count):
    with corfu.sync.local(folder, file_bytes=4 << 20) as log:
        stream = log.stream("jobs")
        stream.append_many([stream.record(b"", key=str(number)) for number in range(count)])


both_kinds = pytest.mark.parametrize("kind", ["queue", "group"])


@both_apis
def test_function_without_parallel_runs_in_the_callers_thread(tmp_path, api):
    def handle(job):
        database.execute("insert into jobs values (?)", (job.data,))

    append(tmp_path, [b"a", b"b"])
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table jobs (data)")
        run(tmp_path, api, handle, timeout=60)
        assert database.execute("select * from jobs").fetchall() == [(b"a",), (b"b",)]


@both_kinds
def test_function_with_parallel_runs_in_that_many_threads(tmp_path, kind):
    threads, all_started = [], threading.Barrier(3)

    def handle(_):
        all_started.wait(30)
        threads.append(threading.current_thread())

    append_to_many_slots(tmp_path, 6)
    run_consumer(tmp_path, kind, handle, parallel=3)
    assert (len(threads), len(set(threads))) == (6, 3)
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


@both_kinds
def test_function_may_return_an_awaitable_and_then_needs_no_threads(tmp_path, kind):
    done, threads, all_started = [], [], asyncio.Barrier(3)

    async def work(job):
        await all_started.wait()
        done.append(job.position)

    def handle(job):
        threads.append(threading.current_thread())
        return work(job)

    append_to_many_slots(tmp_path, 150)
    run_consumer(tmp_path, kind, handle, parallel=3)
    assert (len(set(done)), threads[-1]) == (150, threading.current_thread())


@both_kinds
def test_function_is_called_once_whatever_the_text_of_its_error(tmp_path, kind):
    calls = []

    def handle(job):
        calls.append(job.position)
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        raise RuntimeError("no running event loop")

    append_to_many_slots(tmp_path, 4)
    run_consumer(tmp_path, kind, handle, parallel=2)
    assert len(calls) == len(set(calls)) == 4


def run_in_any_loop(work):
    loop = asyncio.get_event_loop()
    return loop.create_task(work) if loop.is_running() else loop.run_until_complete(work)


@both_kinds
@pytest.mark.parametrize(
    "wrap",
    [
        lambda work: asyncio.get_running_loop().create_task(work),
        lambda work: asyncio.gather(work),
        lambda work: asyncio.create_task(work),
        run_in_any_loop,
    ],
    ids=["get_running_loop", "gather", "create_task", "is_running"],
)
def test_function_that_needs_the_loop_moves_there_and_uses_no_try(tmp_path, kind, wrap, caplog):
    done, made, all_started = [], [], asyncio.Barrier(3)

    async def work(job):
        await all_started.wait()
        done.append(job.position)

    def handle(job):
        made.append(coroutine := work(job))
        return wrap(coroutine)

    append_to_many_slots(tmp_path, 6)
    run_consumer(tmp_path, kind, handle, parallel=3)
    for each in made:
        each.close()
    assert len(done) == len(set(done)) == 6
    assert caplog.text.count("declare it `async`") == 1


@both_kinds
def test_function_that_tries_to_run_a_loop_fails_once_and_stays_in_threads(tmp_path, kind):
    threads = []

    def handle(_):
        threads.append(threading.current_thread())
        asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))

    append_to_many_slots(tmp_path, 6)
    run_consumer(tmp_path, kind, handle, parallel=2)
    assert len(threads) == 6
    assert threading.current_thread() not in threads


@pytest.mark.parametrize(
    ("kind", "options"),
    [("queue", {}), ("queue", {"processes": True}), ("group", {}), ("group", {"parallel": 2})],
)
def test_error_that_cannot_be_printed_becomes_a_dead_letter(tmp_path, kind, options):
    append(tmp_path, [b"unprintable"])
    run_consumer(tmp_path, kind, handler_worker.handle, **options)
    with corfu.sync.local(tmp_path) as log:
        (letter,) = log.stream("dead").scan()
    reason = dict(letter.headers)["corfu.error"]
    assert reason == b"UnprintableError: <its __str__ raised IndexError>"


def test_function_that_submits_to_the_async_log_moves_to_the_loop(tmp_path):
    async def main():
        async with corfu.local(tmp_path) as log, log.queue("q", **handler_worker.OPTIONS) as queue:
            await queue.run(lambda _: log.submit(b""), parallel=2)

    append(tmp_path, [b""])
    asyncio.run(main())
    assert results(tmp_path) == (0, {})


def test_cancelled_member_waits_for_its_threads_and_finishes_their_records(tmp_path):
    started, cancelled, ended = threading.Event(), threading.Event(), []

    def handle(record):
        started.set()
        cancelled.wait(30)
        ended.append(record.position)

    async def main():
        async with corfu.local(tmp_path) as log, log.group("g", streams=["jobs"]) as member:
            running = asyncio.create_task(member.run(handle, parallel=2))
            await asyncio.to_thread(started.wait, 30)
            running.cancel()
            assert (await asyncio.wait([running], timeout=0.1))[1]
            cancelled.set()
            with pytest.raises(asyncio.CancelledError):
                await running

    append(tmp_path, [b""])
    asyncio.run(main())
    run_consumer(tmp_path, "group", ended.append)
    assert len(ended) == 1


def test_each_blocking_call_has_its_own_copy_of_the_context(tmp_path):
    seen = []

    def handle(*_):
        seen.append(TENANT.set("call").old_value)
        if len(seen) in (60, 90):
            member.stop()

    TENANT.set("program")
    for api, parallel in (("sync", 1), ("sync", 2), ("async", 2)):
        append(tmp_path, [b""] * 10)
        run(tmp_path, api, handle, parallel=parallel)
    with corfu.sync.local(tmp_path) as log:
        with log.group("run", streams=["jobs"]) as member:
            member.run(handle, parallel=2)
        with log.group("process", streams=["jobs"]) as member:
            member.process(handle)
    assert seen == ["program"] * 90


def test_signal_observers_restore_the_handler_in_any_order():
    calls = []
    before = signal.signal(signal.SIGTERM, own := lambda *_: calls.append("program"))
    first, second = (observe_stop_signals(lambda n=n: calls.append(n)) for n in (1, 2))
    first.__enter__()
    with second:
        first.__exit__(None, None, None)
        signal.raise_signal(signal.SIGTERM)
    assert signal.signal(signal.SIGTERM, before) is own
    assert calls == [2, "program"]


@pytest.mark.parametrize(
    ("api", "options", "number"),
    [
        ("sync", {"parallel": 1, "timeout": 100}, signal.SIGINT),
        ("sync", {"parallel": 4}, signal.SIGINT),
        ("sync", {"parallel": 4}, signal.SIGTERM),
        ("async", {"parallel": 1}, signal.SIGINT),
        ("async", {"parallel": 4}, signal.SIGINT),
        ("thread", {"parallel": 1}, signal.SIGINT),
        ("sync", {"parallel": 2, "processes": True}, signal.SIGINT),
        ("async", {"parallel": 2, "processes": True}, signal.SIGINT),
    ],
)
def test_signal_to_the_process_group_uses_no_try_and_runs_finally(tmp_path, api, options, number):
    count = options["parallel"]
    jobs = [b"subprocess"] * (count if api == "thread" else 10)
    with started(tmp_path, api, jobs, **options) as worker:
        os.killpg(worker.pid, number)
        assert output(worker) == [b"finally:subprocess"] * count
    assert results(tmp_path) == (len(jobs), {})


@both_apis
@pytest.mark.parametrize("processes", [False, True])
def test_second_ctrl_c_ends_the_remaining_calls(tmp_path, api, processes):
    jobs = [b"gil" if processes else b"loop"] * 2
    with started(tmp_path, api, jobs, parallel=2, processes=processes) as worker:
        worker.send_signal(signal.SIGINT)
        assert b"waiting for the calls in progress (2)" in worker.stderr.readline()
        worker.send_signal(signal.SIGINT)
        assert output(worker) == ([] if processes else [b"finally:loop"] * 2)
    assert results(tmp_path)[1] == {}


@pytest.mark.parametrize("api", ["sync", "async"])
def test_processes_stop_any_handler_and_report_each_outcome(tmp_path, api):
    jobs = [b"gil", b"subprocess", b"crash", b"error", b"retry", b"async", b"good"]
    with started(tmp_path, api, jobs, processes=True, timeout=2) as worker:
        assert {b"finally:subprocess", b"finally:good"} < set(output(worker))
    errors = {
        **dict.fromkeys(jobs[:2], b"TimeoutError: the job did not finish in 2 s"),
        b"crash": b"ProcessDiedError: the handler's process was killed by signal 9",
        b"error": b"ValueError: bad",
        b"retry": b"retried in each of 1 tries",
        b"async": b"awaited",
    }
    assert (worker.returncode, results(tmp_path)) == (0, (0, errors))


def test_process_of_a_frozen_worker_ends_after_its_timeout(tmp_path):
    with started(tmp_path, "sync", [b"sleep"], processes=True, timeout=1) as worker:
        pause_process(worker.pid)
        child = int(worker.stdout.readline())
        eventually(lambda: alive(child), lambda is_alive: not is_alive)


def test_processes_end_with_a_killed_worker(tmp_path):
    with started(tmp_path, "sync", [b"gil"], processes=True) as worker:
        worker.kill()
        assert output(worker) == []


def test_handler_that_a_process_cannot_import_is_refused_and_uses_no_try(tmp_path):
    program = f"""
import corfu.sync
def handle(job): pass
with corfu.sync.local({str(tmp_path)!r}) as log, log.queue("q", **{handler_worker.OPTIONS}) as q:
    q.run(handle, processes=True)
"""
    append(tmp_path, [b""])
    argv = sys.executable, "-Pc", program
    errors = subprocess.run(argv, capture_output=True, timeout=60, check=False).stderr
    assert b"define the handler at the top level of a file" in errors
    assert results(tmp_path) == (1, {})
