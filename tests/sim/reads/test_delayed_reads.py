"""Delays across interfaces, and how much is read for delays in random order."""

import asyncio
import random

import pytest

from corfu.formats.due_times import due_header
from corfu.gateway.core import chunks
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.queues.read_planner import ReadPlanner
from corfu.queues.reading import QueueReader
from tests.sim.archive.cluster import archive_test
from tests.sim.pulsar_clients import TOPIC, gateway_test
from tests.sim.queues.workers import ack_all, worker

pytestmark = pytest.mark.more


def count_reread_offsets(monkeypatch):
    """Return a list that gets the number of offsets of each read of parked records."""
    scans, real = [], ReadPlanner.on_read
    monkeypatch.setattr(ReadPlanner, "on_read", lambda *a: scans.append(a[1]) or real(*a))
    read = QueueReader._read

    def counted(reader, positions):
        scans.append(len({each.offset for each in positions}))
        return read(reader, positions)

    monkeypatch.setattr(QueueReader, "_read", counted)
    return scans


def shuffled(count):
    return random.Random(1).sample(range(count), count)


async def append_delayed(stream, dues, per_entry, size=1):
    records = [
        stream.record(b"%*d" % (size, n), headers=[due_header(e)]) for n, e in enumerate(dues)
    ]
    for first in range(0, len(records), per_entry):
        await stream.append_many(records[first : first + per_entry])


@gateway_test()
async def test_native_queue_obeys_and_counts_the_delay_of_a_pulsar_message(gateway):
    log = await gateway.scenario.log()
    due = int(log.internals.wall_time()) + 6
    await gateway.send(b"1", deliver_at_time=due * 1000)
    await gateway.send(b"2", deliver_at_time=2**63 - 1)
    await gateway.send(b"3")
    async with worker(log, streams=[TOPIC], idle_timeout=8) as queue:
        found = [(e.data, log.internals.wall_time() >= due) async for e in queue if not e.ack()]
    assert found == [(b"3", False), (b"1", True)]
    assert (await log.queue_stats("q")).delayed == 1


@pytest.mark.parametrize("type_", [SubType.SHARED, SubType.KEY_SHARED])
@gateway_test()
async def test_subscription_reads_only_the_entries_that_are_due(gateway, monkeypatch, type_):
    scans, loop = count_reread_offsets(monkeypatch), gateway.scenario.loop
    stream, turns, start = (await gateway.scenario.log()).stream(TOPIC), shuffled(40), loop.now + 20
    await append_delayed(stream, [start + n + 100 * (n >= 8) for n in turns], 1, size=20_000)
    consumer = await gateway.subscribe(type_)
    await asyncio.sleep(start + 9 - loop.now)
    assert [turns[int(each.data[0])] for each in await consumer.deliveries()] == [*range(8)]
    assert sum(scans) == 8


@gateway_test()
async def test_overdue_messages_share_their_reads_even_without_a_cache(gateway, monkeypatch):
    scans, start = count_reread_offsets(monkeypatch), gateway.scenario.loop.now + 5
    stream = (await gateway.scenario.log()).stream(TOPIC)
    await append_delayed(stream, [start + n / 1000 for n in shuffled(500)], 100)
    consumer = await gateway.subscribe(SubType.SHARED)
    assert await consumer.data() == b""
    consumer.connection.close()
    monkeypatch.setattr(chunks, "CACHE_S", -1)
    await asyncio.sleep(6)
    found = await (await gateway.subscribe(SubType.SHARED)).deliveries()
    assert [int(each.data[0]) for each in found] == [*range(500)]
    assert 5 <= sum(scans) <= 10


@archive_test(archivers=0)
async def test_prefetching_worker_claims_the_due_jobs_of_an_entry_together(scenario, monkeypatch):
    scans, log = count_reread_offsets(monkeypatch), await scenario.log()
    start = log.internals.wall_time() + 15
    dues = [start + n / 1000 + 100 * (n >= 1900) for n in shuffled(2000)]
    await append_delayed(log.stream("jobs"), dues, 40, size=500)
    async with worker(log) as queue:
        assert await ack_all(queue) == []
    await asyncio.sleep(15)
    async with worker(log) as queue:
        assert sorted(await ack_all(queue)) == [n for n, e in enumerate(dues) if e < start + 100]
    assert sum(scans) < 200
