"""Objects that threads share. `.ci/newest` also runs these tests without the GIL."""

import asyncio
import math
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import pytest
from msgspec import Struct

import corfu
from corfu.groups.batch_iterator import BatchIterator
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.portability import is_free_threaded
from corfu.stats import INTERVAL_S, ThroughputCounter
from tests.integration.running import eventually, output_of

pytestmark = [pytest.mark.processes, pytest.mark.more]

THREADS = 8
TIMEOUT_S = 120


def in_parallel(*functions):
    """Call each function in its own thread, all at the same time, and return their results."""
    barrier = threading.Barrier(len(functions))

    def call(function):
        barrier.wait()
        return function()

    with ThreadPoolExecutor(len(functions)) as pool:
        return list(pool.map(call, functions))


def in_threads(function):
    return in_parallel(*(partial(function, number) for number in range(THREADS)))


@pytest.fixture(scope="module")
def cluster(shared_cluster):
    """A cluster. On free-threaded Python, no import may enable the GIL here or in a server."""
    yield shared_cluster
    if is_free_threaded():
        assert not sys._is_gil_enabled()
        logs = "".join(path.read_text() for path in shared_cluster.folder.rglob("*.log"))
        assert "does not support free-threaded Python" in logs
        assert "global interpreter lock" not in logs


@pytest.fixture(params=["cluster", "embedded"])
def log(request, cluster, tmp_path):
    if request.param == "cluster":
        opened = corfu.sync.connect(cluster.cluster, timeout=TIMEOUT_S)
    else:
        opened = corfu.sync.local(tmp_path, file_bytes=4 << 20)
    with opened:
        yield opened


def test_records_submitted_by_many_threads_are_at_their_positions(log):
    def write(number):
        futures = {}
        for index in range(1_000):
            data = b"%d %d" % (number, index)
            futures[log.stream("submitted").submit(data)] = data
            if index % 50 == 0:
                assert log.stats.records_appended <= THREADS * 1_000
        wait(futures)
        return [(future.result(), data) for future, data in futures.items()]

    written = sorted(each for part in in_threads(write) for each in part)
    assert [(each.position, each.data) for each in log.stream("submitted").scan()] == written


def test_transactions_of_many_threads_lose_no_update(log):
    table = log.table("counters")

    def increment(tx):
        tx.put(table, "count", str(int(tx.get(table, "count", 0)) + 1))

    in_threads(lambda _: [log.transact(increment) for _ in range(5)])
    assert int(table.get("count")) == 5 * THREADS


@pytest.mark.parametrize("kind", ["queue", "group"])
def test_parallel_handlers_get_every_record(log, kind):
    futures = [log.stream(kind).submit(b"", key=str(number)) for number in range(2_000)]
    positions, handled = {future.result() for future in futures}, set()

    def handle(record):
        handled.add(record.position)
        if len(handled) == len(positions):
            worker.stop()

    with getattr(log, kind)(kind, streams=[kind]) as worker:
        worker.run(handle, parallel=THREADS)
    assert handled == positions


def test_each_thread_may_have_an_event_loop_and_a_client(cluster):
    async def write(number):
        async with corfu.connect(cluster.cluster, timeout=TIMEOUT_S) as log:
            await asyncio.gather(*(log.stream("loops").append(str(number)) for _ in range(50)))

    in_threads(lambda number: asyncio.run(write(number)))
    lines = output_of(cluster, "read", "--stream", "loops").splitlines()
    assert len(lines) == 50 * THREADS


@pytest.mark.parametrize("is_locked", sorted({is_free_threaded(), True}))
def test_follow_may_be_closed_while_another_thread_reads_it(tmp_path, monkeypatch, is_locked):
    monkeypatch.setattr("corfu.sync.iterators.is_free_threaded", lambda: is_locked)
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        for _ in range(20):
            log.append_many([b""] * 1_000)
        for _ in range(20):
            records = log.follow(0)
            next(records)
            read, _ = in_parallel(partial(list, records), records.close)
            assert read == sorted(set(read))


class FencedRecord(Struct):
    slot: int = 0
    fence: int = 0


def test_batch_stopped_by_another_thread_reports_the_delivered_records():
    iterator, records = BatchIterator(time.monotonic, [0]), [FencedRecord()] * 20_000
    for _ in range(50):
        iterator.start(records, 0, math.inf)
        end, delivered = in_parallel(iterator.stop, partial(list, iterator))
        assert end == len(delivered)


def test_statistics_may_be_read_while_another_thread_counts():
    counter, count = ThroughputCounter(), 50_000

    def write():
        for number in range(count):
            counter.add_append(number * INTERVAL_S, 0, 1, 1)

    def read():
        while counter.entries < count:
            counter.rates(0, 0)
            counter.times(0)

    in_parallel(write, read)


def open_files():
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            yield os.readlink(link)


def test_removed_file_is_closed_while_the_thread_that_opened_it_is_idle(tmp_path):
    (path := tmp_path / "file").write_bytes(b"data")
    disk, results = FileDisk(tmp_path), SimpleQueue()
    worker = ThreadDiskWorker(disk, lambda call: call(), results.put)
    try:
        worker.fetch("file", 0, 4, results.put)
        assert results.get() == b"data"
        assert str(path) in open_files()
        disk.remove("file")
        eventually(lambda: f"{path} (deleted)" not in open_files())
    finally:
        worker.close()
        disk.close()
