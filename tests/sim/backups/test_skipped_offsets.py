"""Restores and promotions reuse no position, Kafka offset or fence. Copies refuse other writers."""

import asyncio

import pytest

from corfu.backlog.statistics import group_lag
from corfu.cluster.skips import PULSAR_OFFSET_END, SKIPPED_MIN, first_number
from corfu.errors import JunkError, UsageError
from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.monitor import group_statuses
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.messages import GetGroup
from corfu.sequencer.state.groups import highest_fence
from corfu.tools.lab.sim.gateway.kafka_transactions import Producer
from corfu.tools.mirror.history import Predecessor
from corfu.tools.mirror.state import MirrorSpec
from corfu.tools.mirror.status import mirror_states
from tests.sim.archived_topics import commit, consume, produce
from tests.sim.backup import Restored, Source
from tests.sim.kafka_partitions import broker_of
from tests.sim.kafka_transactions import client
from tests.sim.mirrors import catch_up, data_of, mirror_test, promote
from tests.sim.pulsar_clients import Gateway

pytestmark = pytest.mark.rule("skip-lost-numbers")

SPEC = MirrorSpec(("t",), ("g",), "")


def fence_of(scenario):
    return highest_fence(scenario.leaders()[0].process.core.directory)


async def read_group(log):
    async with log.group("g", streams=["t"], idle_timeout=1) as member:
        return [record.data async for record in member]


async def lag_of(log):
    """Return the group's lag in records and in offsets."""
    lag = await group_lag(log.internals, "g", log.internals.deadline(None))
    request = GetGroup(log.endpoint.new_request(), "g")
    reply = await log.directory.ask(request, log.internals.deadline(None), "get the group")
    return lag.records, reply.summary.lag_offsets


def kafka_lag(scenario):
    (group,) = group_statuses(broker_of(scenario).state)
    return {number: lag for (_, number), lag in group.lag.items()}


async def back_up_and_go_on(scenario):
    """Return the last position and the highest fence, both from after the backup."""
    log = await scenario.log()
    await log.stream("t").append(b"kept")
    await read_group(log)
    await scenario.back_up()
    for _ in range(3):
        last = await log.stream("t").append(b"lost")
        await read_group(log)
    return last, fence_of(scenario)


class RestoredSource(Restored, Source):
    """A restored cluster that has a backup of its own."""

    def __init__(self, source, **options):
        super().__init__(source, **options)
        self.store.objects = {}


def test_second_restore_and_restore_of_a_restore_continue_above_all_earlier_clusters():
    source = Source(chains=2, archivers=0)
    reached = [source.play(back_up_and_go_on)]

    async def check(restored):
        log = await restored.log()
        assert fence_of(restored) > max(fence for _, fence in reached)
        new = await log.stream("t").append(b"new")
        assert max(last for last, _ in reached) < new
        assert new.offset < PULSAR_OFFSET_END
        assert await read_group(log) == [b"new"]
        assert b"lost" not in await data_of(log, "t")
        return await back_up_and_go_on(restored)

    first = RestoredSource(source, archivers=0)
    reached.append(first.play(check))
    second = RestoredSource(source, archivers=0, now=first.loop.now, chains=3)
    reached.append(second.play(check))
    third = RestoredSource(second, archivers=0, chains=2)
    third.play(check)
    assert len(third.plan.skipped(third.first_offset)) == 2


@pytest.mark.parametrize("hot_s", [None, 0])
def test_readers_rebuilds_and_the_archiver_pass_the_skipped_range_at_once(hot_s):
    async def write(source):
        log = await (source.log() if hot_s is None else source.archive_on(hot_s=hot_s))
        await log.stream("t").append(b"read", key="k")
        await read_group(log)
        await log.stream("t").append(b"unread", key="old")
        await source.back_up()
        # The range then has more than 2^32 offsets.
        return await log.stream("t").append(b"lost"), source.loop.now + 10**6

    source = Source(chains=2)
    lost, now = source.play(write)

    async def check(restored):
        log, expected = await restored.log(), [b"read", b"unread", b"new"]
        followers = log.follow(0), log.stream("t").follow(lost)
        await asyncio.sleep(1)
        between = log.internals.wall_time()
        new = await log.stream("t").append(b"new", key="k")
        assert new.offset > 2**32
        assert [(await anext(followers[0])).data for _ in expected] == expected
        assert (await anext(followers[1])).position == new
        with pytest.raises(JunkError):
            await log.read(lost)
        records, offsets = await lag_of(log)
        assert (records, offsets < 10_000) == (2, True)
        assert (await log.directory.retention(restored.deadline(), measure=True)).held_bytes
        restored.units[0].kill()
        await asyncio.sleep(30)
        layout = restored.leaders()[0].process.core.state.active
        assert {len(chain) for each in layout.segments for chain in each.chains} == {2}
        if hot_s is not None:
            await restored.run_archive(log)
            assert restored.leaders()[0].process.core.state.trim_mark > new.offset
            log = await restored.log()
        assert await data_of(log, "t") == [each.data async for each in log.scan()] == expected
        assert (await log.stream("t").last(key="old")).data == b"unread"
        assert (await log.stream("t").last(key="k")).data == b"new"
        since = await log.internals.scanner.seek(round(between * 1e6), restored.deadline())
        assert [each.data async for each in log.stream("t").scan(since)] == [b"new"]
        assert await read_group(log) == [b"unread", b"new"]

    Restored(source, now=now, chains=2, units_per_chain=2, spares=1).play(check)


@pytest.mark.parametrize("evicts", [False, True])
def test_kafka_offsets_continue_above_the_lost_ones_and_commits_stay_valid(evicts):
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await source.create("t", 3)
        for partition in (0, 0, 1):
            await produce(source, (None, b"old", 1), partition=partition)
        await commit(source, {0: 1, 1: 1, 2: 0})
        if evicts:
            await source.run_archive(log)
        await source.back_up()

    options = {"settings": BrokerSettings(page_extents=2)}
    source = Source(1, **options)
    source.play(write)

    async def check(restored):
        floor, old, new = first_number(restored.first_offset), (None, b"old"), (None, b"new")
        assert await consume(restored, 1) == {1: old}
        assert kafka_lag(restored) == {0: 1, 1: 0, 2: 0}
        await restored.create("later")
        for topic, partition in (("t", 0), ("t", 1), ("t", 2), ("later", 0)):
            await produce(restored, (*new, 1), topic=topic, partition=partition)
        assert kafka_lag(restored) == {0: 2, 1: 1, 2: 1}
        for _ in range(2):
            assert await consume(restored, 1) == {1: old, floor: new}
            # A consumer may have stored an offset of the lost cluster elsewhere.
            assert await consume(restored, 50, partition=1) == {floor: new}
            assert await consume(restored, floor, partition=2) == {floor: new}
            assert await consume(restored, floor, topic="later") == {floor: new}
            await restored.run_archive(await restored.log())

    Restored(source, 1, **options).play(check)


def test_point_of_a_clock_before_1970_is_restored():
    async def write(source):
        await source.create("t", 1)
        await produce(source, (None, b"old", 1))
        assert (await source.back_up(skew_s=-86400)).time_ms < 0

    async def check(restored):
        assert await consume(restored, 0) == {0: (None, b"old")}

    source = Source(1)
    source.play(write)
    Restored(source, 1).play(check)


@mirror_test(gateways=(1, 1), chains=2)
async def test_promotion_and_failback_continue_above_the_source(east, west):
    await east.create("t")
    last, offset, fence, expected = None, 0, 0, []
    for source, target, name in ((east, west, "east"), (west, east, "west")):
        log, copy = await source.log(), await target.log()
        for _ in range(50):
            await log.stream("other").append(b"not mirrored")
        await produce(source, (None, b"copied", 1))
        expected.append(b"copied")
        await read_group(log)
        await commit(source, {0: max(await consume(source)) + 1})
        if name == "east":
            await catch_up(source, target, SPEC)
        else:
            await catch_up(source, target, name=name, predecessor=Predecessor("east", True))
        last = await log.stream("other").append(b"after the last copy")
        offset, fence = max(await consume(source)), fence_of(source)
        follower = copy.stream("t").follow(await copy.tail())
        await asyncio.gather(promote(target, name), promote(target, name))
        new = await copy.stream("t").append(b"new")
        expected.append(b"new")
        assert last.offset + SKIPPED_MIN // 2 < new.offset < PULSAR_OFFSET_END
        assert (await anext(follower)).position == new
        assert await read_group(copy) == [b"new"]
        assert fence_of(target) > fence
        assert max(await consume(target)) > offset + SKIPPED_MIN
        assert kafka_lag(target) == {0: 1}
        assert await data_of(copy, "t") == expected
        await asyncio.sleep(10)
        assert target.leaders()[0].process.core.state.closed_until > new.offset


@pytest.mark.parametrize("prefix", ["", "east."])
@mirror_test(gateways=(1, 1))
async def test_only_the_promotion_of_a_standby_skips_in_topics_that_are_no_copies(
    east, west, prefix
):
    await east.create("t")
    await west.create("earlier")
    await catch_up(east, west, MirrorSpec(("t",), (), prefix))
    await promote(west)
    floor = first_number((await mirror_states(await west.log()))["east"].first_offset)
    await west.create("later")
    others = 0 if prefix else floor
    for topic, first in ((prefix + "t", floor), ("earlier", others), ("later", others)):
        await produce(west, (None, b"new", 1), topic=topic)
        assert await consume(west, first, topic=topic) == {first: (None, b"new")}


@pytest.mark.rule("copy-has-one-writer")
@mirror_test(gateways=(1, 1))
async def test_copy_refuses_other_writers_until_its_promotion(east, west):
    log, copy = await east.log(), await west.log()
    await east.create("t")
    await west.create("local")
    await log.table("rows").put("k", b"original")
    await copy.stream("s").append(b"with a cached id")
    await log.stream("s").append(b"x" * (3 << 20))
    await catch_up(east, west, MirrorSpec(("t", "s", "rows"), (), ""))
    writes = (
        lambda: copy.stream("s").append(b"own"),
        lambda: copy.stream("s").append(b"x" * (3 << 20)),
        lambda: copy.table("rows").put("k", b"own"),
        lambda: copy.transact(lambda tx: tx.append("t", b"own")),
    )
    kind, batch = m.ProduceRequest, memoryview(make_batch([(None, b"own", (), 1)]))
    topics = [kind.Topic(name, [kind.Partition(0, batch)]) for name in ("t", "local")]
    for _ in range(2):
        for write in writes:
            with pytest.raises(UsageError, match="fail over with corfu mirror promote east"):
                await write()
        reply = await west.ask(kind(None, -1, 30_000, topics))
        refused, accepted = (each.partition_responses[0] for each in reply.responses)
        assert (refused.error_code, accepted.error_code) == (Code.POLICY_VIOLATION, Code.NONE)
        assert "corfu mirror promote" in refused.error_message
        leader = west.leaders()[0]
        leader.kill()
        leader.start()
        await asyncio.sleep(5)
    calls = [copy.stream(name).append(b"own") for name in ("other", "s", "other")]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(each, Exception) for each in results] == [False, True, False]
    assert len(await data_of(copy, "s")) == 2
    await promote(west)
    for write in writes:
        await write()
    await produce(west, (None, b"own", 1))
    assert await data_of(copy, "t") == [b"own", b"own"]


@pytest.mark.rule("copy-has-one-writer")
@mirror_test(gateways=(1, 1))
async def test_copy_refuses_a_transactional_batch_before_its_commit(east, west):
    await east.create("t")
    await catch_up(east, west, MirrorSpec(("t",), (), ""))
    producer = Producer(client(west), "a", 2, "t")
    await producer.start()
    id_, epoch = producer.by
    batch = make_batch(
        [(None, b"own", (), 1)], producer=id_, epoch=epoch, sequence=0, is_transactional=True
    )
    kind = m.ProduceRequest
    for _ in range(2):
        topics = [kind.Topic("t", [kind.Partition(0, memoryview(batch))])]
        (topic,) = (await west.ask(kind("a", -1, 30_000, topics))).responses
        assert topic.partition_responses[0].error_code == Code.POLICY_VIOLATION
        assert "corfu mirror promote east" in topic.partition_responses[0].error_message
    await promote(west)
    await producer.write(0, b"own")
    await producer.end(commits=True)
    assert await data_of(await west.log(), "t") == [b"own"]


@pytest.mark.rule("copy-has-one-writer")
@mirror_test()
async def test_pulsar_and_kinesis_producers_get_a_permanent_error_from_a_copy(east, west):
    await (await east.log()).stream("t").append(b"copied")
    await catch_up(east, west, MirrorSpec(("t",), (), ""))
    pulsar, kinesis = Gateway(west), await west.kinesis("kinesis")
    await pulsar.restart()
    with pytest.raises(PulsarError, match="corfu mirror promote east") as refusal:
        await pulsar.send(b"own")
    assert refusal.value.code is ServerError.NOT_ALLOWED_ERROR
    error = await kinesis.error("PutRecord", StreamName="t", PartitionKey="k", Data=b"own")
    assert error == "InvalidArgumentException"
    await promote(west)
    await pulsar.restart()
    await pulsar.send(b"own")
    assert await data_of(await west.log(), "t") == [b"copied", b"own"]
