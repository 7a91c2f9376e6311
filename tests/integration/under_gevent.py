"""A program that uses `corfu.sync` under gevent: `under_gevent.py connect|local WHERE`."""

# ruff: noqa: E402 - the patches come first

from gevent import monkey

monkey.patch_all()

import asyncio
import concurrent.futures
import gc
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial

import gevent
import gevent.queue

import corfu.sync

KIND, WHERE = sys.argv[1:]
open_log = partial(getattr(corfu.sync, KIND), WHERE)
sleep_without_yielding = monkey.get_original("time", "sleep")


def concurrently(function, count):
    return [each.get() for each in [gevent.spawn(function, number) for number in range(count)]]


def appends_proceed_while_a_follower_waits(log, stream):
    records = stream.follow(log.tail())
    follower = gevent.spawn(lambda: [next(records).position for _ in range(500)])
    assert sorted(concurrently(lambda n: stream.append(str(n)), 500)) == follower.get()
    # Django refuses database calls in a thread with a running event loop.
    assert asyncio._get_running_loop() is None


def follower_survives_a_timeout_and_a_kill(log, stream):
    records = stream.follow(log.tail())
    with gevent.Timeout(0.02, False):
        next(records)
    waiting = gevent.spawn(next, records)
    gevent.sleep(0.02)
    waiting.kill()
    assert stream.append("x") == next(records).position


def futures_resolve_in_order(log, stream):
    futures, called = [stream.submit(b"x") for _ in range(2000)], gevent.queue.Queue()
    for future in futures:
        future.add_done_callback(called.put)
    assert [called.get() for _ in futures] == futures
    assert not concurrent.futures.wait([stream.submit(b"x") for _ in range(10)]).not_done
    assert len(set(concurrently(lambda _: stream.submit(b"x").result(), 200))) == 200


def cancelled_records_are_not_appended(log, stream):
    start = log.tail()
    futures = [stream.submit(b"%d" % number) for number in range(50)]
    concurrently(lambda number: futures[2 * number].cancel(), 25)
    kept = [future.result() for future in futures if not future.cancelled()]
    assert [record.position for record in stream.scan(start)] == kept


def interrupted_callback_leaves_other_futures_working(log, stream):
    def interrupt(_):
        raise gevent.GreenletExit

    first, second = stream.submit(b"x"), stream.submit(b"x")
    first.add_done_callback(interrupt)
    assert second.result() < stream.submit(b"x").result()


def appends_proceed_while_no_greenlet_yields(log, stream):
    before = log.stats.records_appended
    stream.submit(b"x")
    while log.stats.records_appended == before:
        sleep_without_yielding(0.005)


def group_handlers_run_in_parallel(log, stream):
    seen = []

    def handle(record):
        seen.append(record.position)
        while len(seen) < 2:
            time.sleep(0.005)
        if len(seen) == 50:
            member.stop()

    with log.group(stream.name, streams=[stream.name]) as member:
        running = gevent.spawn(member.run, handle, parallel=4)
        positions = concurrently(lambda n: stream.append("x", key=str(n)), 50)
        running.get()
    assert sorted(seen) == sorted(positions)


def signal_handler_calls_the_log_and_stops_a_member(log, stream):
    with log.group(stream.name, streams=[stream.name]) as member:
        signal.signal(signal.SIGALRM, lambda *_: (log.append("stopping"), member.stop()))
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        assert list(member) == []


def greenlets_share_a_queue(log, stream):
    seen = []

    def work(_):
        for job in queue:
            time.sleep(0.001)
            job.ack()
            seen.append(job.position)
            if len(seen) == 50:
                queue.stop()

    with log.queue(stream.name, streams=[stream.name]) as queue:
        workers = gevent.spawn(concurrently, work, 5)
        positions = stream.append_many(["x"] * 50)
        workers.get()
    assert sorted(seen) == positions


def queue_handlers_run_in_parallel(log, stream):
    seen = []

    def handle(job):
        seen.append(job.position)
        while len(seen) < 3:
            time.sleep(0.005)
        queue.stop()

    positions = stream.append_many(["x"] * 3)
    with log.queue(stream.name, streams=[stream.name]) as queue:
        queue.run(handle, parallel=3, timeout=60)
    assert sorted(seen) == positions


def queue_timeout_interrupts_a_greenlet(log, stream):
    ended = []

    def handle(job):
        try:
            time.sleep(1000) if job.deliveries == 1 else queue.stop()
        finally:
            ended.append(job.deliveries)

    stream.append("x")
    for parallel in (1, 2):
        with log.queue(f"{stream.name}{parallel}", streams=[stream.name]) as queue:
            queue.run(handle, parallel=parallel, timeout=0.1, backoff=0)
    assert ended == [1, 2, 1, 2]


def queue_timeout_interrupts_a_greenlet_that_never_yields(log, stream):
    def handle(job):
        while job.deliveries == 1:
            pass
        sleep_without_yielding(1000) if job.deliveries == 2 else queue.stop()

    stream.append("x")
    with log.queue(stream.name, streams=[stream.name]) as queue:
        queue.run(handle, parallel=2, timeout=0.1, backoff=0)


def transactions_and_processing_reach_a_watcher(log, stream):
    table = log.table("counts")
    table.create()
    watcher = gevent.spawn(any, (change.value == b"20" for change in table.watch()))

    def increment(tx, _):
        tx.put(table, "n", str(int(tx.get(table, "n", 0)) + 1))

    concurrently(partial(log.transact, increment), 10)
    with log.group(stream.name, streams=[stream.name]) as member:
        processing = gevent.spawn(member.process, increment)
        stream.append_many(["x"] * 10)
        watcher.get()
        member.stop()
        processing.get()
    assert table.get("n") == b"20"


def real_threads_call_the_log(log, stream):
    pool = gevent.get_hub().threadpool
    assert len(set(pool.map(stream.append, "abcd"))) == 4
    assert len(set(pool.map(lambda data: stream.submit(data).result(), "abcd"))) == 4
    assert stream.to_arrow().num_rows == 8


def close_ends_waits_and_resolves_futures(log, stream):
    def follow():
        with suppress(corfu.UsageError):
            list(stream.follow())

    follower = gevent.spawn(follow)
    gevent.sleep(0.02)
    future = stream.submit(b"x")
    log.close()
    assert future.done()
    follower.get()


def count_descriptors():
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


class ThreadRecorder(logging.Handler):
    def emit(self, record):
        logging_threads.add(threading.get_native_id())


logging_threads = set()
logging.basicConfig(handlers=[ThreadRecorder()], level=logging.DEBUG)
log = open_log()
for check in (
    appends_proceed_while_a_follower_waits,
    follower_survives_a_timeout_and_a_kill,
    futures_resolve_in_order,
    cancelled_records_are_not_appended,
    interrupted_callback_leaves_other_futures_working,
    appends_proceed_while_no_greenlet_yields,
    group_handlers_run_in_parallel,
    signal_handler_calls_the_log_and_stops_a_member,
    greenlets_share_a_queue,
    queue_handlers_run_in_parallel,
    queue_timeout_interrupts_a_greenlet,
    queue_timeout_interrupts_a_greenlet_that_never_yields,
    transactions_and_processing_reach_a_watcher,
    real_threads_call_the_log,
    close_ends_waits_and_resolves_futures,
):
    print(check.__name__, flush=True)  # noqa: T201
    log.stream(check.__name__).create()
    check(log, log.stream(check.__name__))

descriptors = count_descriptors()
for _ in range(2):
    open_log().close()
assert count_descriptors() <= descriptors
assert logging_threads == {threading.get_native_id()}

# The program exits with a member, a follower and an unfinished record.
log = open_log()
log.stream("exit").create()
gevent.spawn(list, log.group("exit", streams=["exit"]).__enter__())
gevent.spawn(list, log.follow())
gevent.sleep(0.02)
log.stream("exit").submit("unclosed")
