"""`log.stats`: totals, rates, latencies and failure counts."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.messages import Message, Read, Write
from corfu.stats import INTERVAL_S, ThroughputCounter
from corfu.types import Address, Offset, Position
from tests.unit.corfu.client_world import DROP, Drop, FakeCluster, junk_at, make_layout, run

pytestmark = pytest.mark.usefixtures("each_way")

RECORDS = [b"one", b"three", b""]


def test_stats_count_what_was_appended_and_read() -> None:
    async def test(_: FakeCluster, log: LogClient) -> None:
        assert log.stats == corfu.LogStats()
        await log.append_many(RECORDS)
        position = await log.append(b"four")
        await asyncio.gather(*(log.submit(b"12") for _ in range(5)))
        stats = log.stats
        assert (stats.entries_appended, stats.records_appended, stats.bytes_appended) == (3, 9, 22)
        assert (stats.entries_under_way, stats.bytes_under_way) == (0, 0)
        assert stats.records_read == 0

        await log.read(position)
        assert log.stats.bytes_read == 4
        await log.read(0)
        assert [record.data async for record in log.scan()] == [*RECORDS, b"four", *[b"12"] * 5]
        stats = log.stats
        assert (stats.entries_read, stats.records_read, stats.bytes_read) == (5, 13, 34)
        # Only records that were delivered to the program count.
        start, end = Position(Offset(0), 1), Position(Offset(2), 2)
        assert len([record async for record in log.scan(start, end)]) == 5
        assert log.stats.records_read - stats.records_read == 5
        assert log.stats.bytes_read - stats.bytes_read == 5 + 0 + 4 + 4

    run(test)


def test_stats_report_in_flight_appends_and_latencies() -> None:
    async def slow(_: Address, message: Message) -> None:
        if isinstance(message, Write):
            await asyncio.sleep(0.02)

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for _ in range(99):
            await log.append(b"quick")
        quick_s = log.stats.append_max_s
        cluster.script = slow
        appending = asyncio.create_task(log.append(b"slow"))
        await asyncio.sleep(0.01)
        assert (log.stats.entries_under_way, log.stats.records_appended) == (1, 99)
        assert log.stats.bytes_under_way >= len(b"slow")
        await appending
        stats = log.stats
        assert 0 < stats.append_p50_s <= stats.append_p99_s <= quick_s * 1.01
        assert stats.append_max_s == pytest.approx(0.02 + quick_s, rel=0.1)
        # A minute later, the slow append is no longer reported.
        await asyncio.sleep(60)
        assert (log.stats.append_max_s, log.stats.records_appended) == (0, 100)

    run(test)


def test_rates_are_those_of_the_last_seconds() -> None:
    async def test(_: FakeCluster, log: LogClient) -> None:
        for _ in range(200):
            await log.append(b"12345")
            await log.read(0)
            await asyncio.sleep(0.1)
        stats = log.stats
        assert stats.records_appended_per_s == pytest.approx(10, rel=0.1)
        assert stats.bytes_read_per_s == pytest.approx(50, rel=0.1)
        await asyncio.sleep(2 * INTERVAL_S)
        assert (log.stats.bytes_appended_per_s, log.stats.records_read_per_s) == (0, 0)

    run(test)


def test_stats_count_what_went_wrong() -> None:
    async def lossy(_: Address, message: Message) -> Drop | None:
        return DROP if isinstance(message, Read) and cluster.now() < silent_until else None

    async def test(_: FakeCluster, log: LogClient) -> None:
        nonlocal silent_until
        # Another client has filled the offset that the next entry gets.
        cluster.head[Offset(cluster.tail)] = cluster.held[Offset(cluster.tail)] = junk_at(0)
        await log.append(b"x")
        assert (log.stats.retries, log.stats.failovers) == (1, 0)
        cluster.layout = make_layout(epoch=2, first_offset=cluster.tail)
        await log.append(b"y")
        assert log.stats.failovers == 1
        retries, silent_until = log.stats.retries, cluster.now() + 1
        cluster.script = lossy
        async for _ in log.scan():
            pass
        assert log.stats.retries > retries

    silent_until = 0.0
    cluster = FakeCluster()
    run(test, cluster)


@pytest.mark.more
def test_stats_of_a_local_log_and_without_an_event_loop(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        log.append_many(RECORDS)
        log.read(0)
        stats = log.stats
        assert (stats.entries_appended, stats.records_appended, stats.bytes_appended) == (1, 3, 8)
        assert (stats.entries_read, stats.records_read, stats.bytes_read) == (1, 3, 8)
        assert 0 < stats.append_p50_s <= stats.append_max_s < 30
        assert stats.records_appended_per_s > 0
    with corfu.sync.local(tmp_path / "log") as log:
        assert [record.data for record in log.scan()] == RECORDS
        assert (log.stats.bytes_read, log.stats.bytes_appended) == (8, 0)


@pytest.mark.more
def test_stats_may_be_read_on_any_thread_and_after_a_fork(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path) as log:
        submitted = [log.submit(b"x") for _ in range(3000)]
        while not submitted[-1].done():
            assert log.stats.records_appended <= 3000
        assert log.stats.records_appended == 3000
        child = os.fork()
        if not child:
            # The child must not run pytest: it exits at once, and reports through its exit status.
            os._exit(0 if log.stats.records_appended == 0 else 1)
        assert os.waitpid(child, 0)[1] == 0


def test_merged_counters_equal_one_counter_of_everything() -> None:
    rng = random.Random(4)
    one, other, whole = ThroughputCounter(), ThroughputCounter(), ThroughputCounter()
    now = 3.0
    for _ in range(500):
        now += rng.expovariate(5)
        began, records, size = now - rng.random(), rng.randrange(1, 9), rng.randrange(100)
        rng.choice((one, other)).add_append(now, began, records, size)
        whole.add_append(now, began, records, size)
    intervals = [(s.number, s.records, s.bytes, list(s.times.items())) for s in other._intervals]
    both = one.plus(other.entries, other.records, other.bytes, intervals)
    assert (both.entries, both.records, both.bytes) == (500, whole.records, whole.bytes)
    assert both.rates(now, 0) == whole.rates(now, 0)
    assert both.times(now) == whole.times(now)
    # The original counter is unchanged.
    assert one.entries + other.entries == 500
