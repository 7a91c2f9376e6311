"""Cancellations, timeouts and closes of the blocking API: every outcome matches the log."""

from __future__ import annotations

import concurrent.futures
import os
import random
import signal
import threading
import time
from contextlib import contextmanager

import pytest

import corfu.sync
from corfu.client.settings import ClientSettings
from corfu.errors import AppendError, CorfuError
from tests.outcomes import CALLS, Writes, check_close, take_result
from tests.size import sized

pytestmark = [pytest.mark.processes, pytest.mark.more]

SESSIONS = sized(6, 12, 100)


def transaction(tx, table, change):
    tx.get(table, b"shared")
    change(tx)


def seconds(rng):
    return 10 ** rng.uniform(-4, -1)


def call_until_closed(log, writes):
    for _ in range(20):
        write = writes.new(writes.rng.choice(CALLS))
        timeout = writes.rng.choice((None, seconds(writes.rng)))
        try:
            write.succeed(writes.call(log, write, timeout, transaction))
        except CorfuError as error:
            write.fail(error)


def run_session(log, writes):
    """Write from several threads, cancel some futures, and close the log meanwhile."""
    rng, futures, error = writes.rng, [], None

    def submit_to(name):
        return (log if name is None else log.stream(name)).submit

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        callers = [pool.submit(call_until_closed, log, writes) for _ in range(3)]
        for _ in range(10):
            timeout = rng.choice((None, seconds(rng)))
            futures += [writes.submit(submit_to, timeout) for _ in range(rng.choice((1, 20)))]
            time.sleep(seconds(rng) / 10)
            for write, future in rng.choices(futures[-20:], k=5):
                if future.cancel():
                    write.outcome = "not_applied"
        try:
            log.close(timeout=rng.choice((None, 0, seconds(rng))))
        except AppendError as raised:
            error = raised
    for each in callers:
        each.result()
    for write, future in futures:
        assert future.cancelled() == (write.outcome == "not_applied")
        if not future.cancelled():
            take_result(write, future)
    check_close(error, [write for write, _ in futures])


@contextmanager
def pausing(pids, rng):
    """Keep pausing one of these processes for a moment."""
    ended = threading.Event()

    def pause():
        while not ended.wait(seconds(rng)):
            os.kill(pid := rng.choice(pids), signal.SIGSTOP)
            ended.wait(2 * seconds(rng))
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=pause)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@pytest.mark.parametrize("seed", range(2))
def test_outcomes_match_an_embedded_log(tmp_path, seed):
    writes = Writes(random.Random(seed), 1_100_000)
    for _ in range(SESSIONS):
        run_session(corfu.sync.local(tmp_path, file_bytes=4 << 20), writes)
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        assert writes.check(log.scan())["applied"]


def test_outcomes_match_a_cluster(shared_cluster):
    writes, settings = Writes(random.Random(0), 1_100_000), ClientSettings(entries_in_flight_max=2)
    pids = [each["pid"] for each in shared_cluster.processes if each["role"] != "archiver"]
    with corfu.sync.connect(shared_cluster.cluster) as reader:
        start = reader.tail()
        with pausing(pids, random.Random(1)):
            for _ in range(SESSIONS):
                run_session(corfu.sync.connect(shared_cluster.cluster, settings=settings), writes)
        assert writes.check(reader.scan(start))["applied"]
