"""Policies act within about a minute of their time, although the units keep an hour of the log."""

import asyncio

import pytest

from corfu.archiver.files.tail_samples import TailSamples
from corfu.messages import AgesAre, Retention
from tests.sim.archive.cluster import archive_test, read
from tests.sim.archived_topics import produce

LATE_S = 70


@pytest.mark.parametrize("time_s", [5, pytest.param(200, marks=pytest.mark.more)])
@archive_test()
async def test_retention_by_time_evicts_only_as_far_as_it_deletes(scenario, time_s):
    log = await scenario.archive_on(hot_s=3600)
    last = await log.stream("a").append(b"expires")
    await log.stream("a").retain(time=time_s)
    await log.stream("b").append(b"stays on the units")
    await asyncio.sleep(time_s - 2)
    assert await read(log, "a")
    await asyncio.sleep(LATE_S)
    assert not await read(await scenario.log(), "a")
    assert (await log.archive.status(scenario.deadline())).trim_mark == last.offset + 1


@pytest.mark.more
@archive_test()
async def test_retention_by_size_acts_on_time(scenario):
    log = await scenario.archive_on(hot_s=3600)
    for _ in range(50):
        await log.stream("a").append(bytes(1000))
    await log.stream("a").retain(size=10_000)
    await asyncio.sleep(LATE_S)
    assert 9 <= len(await read(await scenario.log(), "a")) <= 15


@pytest.mark.more
@archive_test(gateways=1)
async def test_topic_configs_act_on_time(scenario):
    await scenario.archive_on(hot_s=3600)
    compacts = {"cleanup.policy": "compact", "max.compaction.lag.ms": "5000"}
    for topic, configs, kept in (
        ("time", {"retention.ms": "5000"}, 0),
        ("size", {"retention.bytes": "4000"}, 2),
        ("compacted", compacts | {"delete.retention.ms": "70000"}, 1),
    ):
        await scenario.create(topic, 1, configs)
        for data in (*[bytes(5000)] * 5, None):
            await produce(scenario, (b"k", data, 0), topic=topic)
        await asyncio.sleep(LATE_S)
        assert len(await read(await scenario.log(), topic)) == kept, topic
    # A tombstone stays while it is the last record of its partition.
    await produce(scenario, (b"later", b"data", 0), topic="compacted")
    await asyncio.sleep(70 + LATE_S / 2)
    assert [each.key for each in await read(await scenario.log(), "compacted")] == [b"later"]


def test_worker_keeps_the_samples_that_the_sequencer_drops():
    samples = TailSamples()
    samples.refine(AgesAre(None, 30, ((10, 1), (20, 2), (30, 3)), Retention(0, 0, 0), 0))
    ages = samples.refine(AgesAre(None, 40, ((10, 1), (40, 4)), Retention(0, 0, 0), 0))
    assert ages.samples == ((10, 1), (20, 2), (30, 3), (40, 4))
