"""A Fetch does no work for the partitions that have not changed, and still reports every change."""

import asyncio
import cProfile
import random

import pytest

from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers import fetch as fetching
from corfu.gateway.kafka.handlers import fetch_sessions
from corfu.gateway.kafka.state.commands import CreateTopic
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.garbage_collection import without_gc
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch, batches_in

ALWAYS_WIDE = BrokerSettings(wide_fetch_partitions=1)


async def produce(asker, topic, number):
    part = m.ProduceRequest.Partition(number, memoryview(batch(0)))
    request = m.ProduceRequest(acks=-1, topic_data=[m.ProduceRequest.Topic(topic, [part])])
    assert not (await asker.ask(request)).responses[0].partition_responses[0].error_code


async def fetch(line, offsets, version=None, **more):
    """Fetch from `{(topic, partition): offset}`, and return the responses by the same keys."""
    topics = {}
    for (topic, number), offset in offsets.items():
        part = m.FetchRequest.Partition(number, fetch_offset=offset, partition_max_bytes=1 << 20)
        topics.setdefault(topic, []).append(part)
    listed = [m.FetchRequest.Topic(*each) for each in topics.items()]
    response = await line.ask(m.FetchRequest(topics=listed, min_bytes=1, **more), version)
    found = [((t.topic, p.partition_index), p) for t in response.responses for p in t.partitions]
    assert sorted(each.topic for each in response.responses) == sorted(topics)
    assert sorted(key for key, _ in found) == sorted(offsets)
    return dict(found)


async def idle_consumer(scenario, offsets):
    line = scenario.gateways[0].connect()
    for _ in range(3):
        await fetch(line, offsets)
    return line


def registry_of(scenario):
    return scenario.gateways[0].gateway._routes[m.FetchRequest][0].__self__._sessions


@pytest.mark.parametrize(
    ("topics", "partitions"), [(2, 300), pytest.param(30, 1, marks=pytest.mark.more)]
)
@scenario_test()
async def test_work_for_a_record_is_independent_of_idle_partitions(
    scenario, monkeypatch, topics, partitions
):
    for topic in range(topics):
        await scenario.create(f"t{topic}", partitions)
    offsets = {(f"t{t}", n): 0 for t in range(topics) for n in range(partitions)}
    line, calls = await idle_consumer(scenario, offsets), []
    for owner, name in [
        (fetching, "find_led_partition"),
        (fetching.FetchHandler, "_offsets"),
        (fetching.IdlePartitions, "_encode"),
    ]:
        work = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args, f=work: calls.append(f) or f(*args))
    for key in random.Random(1).choices(list(offsets), k=5):
        # librdkafka rotates its list of partitions.
        first = next(iter(offsets))
        offsets[first] = offsets.pop(first)
        waiting = asyncio.ensure_future(fetch(line, offsets, max_wait_ms=3_000_000))
        await asyncio.sleep(0.1)
        calls.clear()
        await produce(scenario, *key)
        found = await asyncio.wait_for(waiting, 1)
        assert [each for each in found if found[each].records] == [key]
        assert 0 < len(calls) <= 7
        offsets[key] += 1


@pytest.mark.parametrize("limit", [pytest.param(12_000, marks=pytest.mark.more), 100_000])
@scenario_test(settings=ALWAYS_WIDE)
async def test_responses_equal_those_on_a_new_connection(scenario, monkeypatch, limit):
    monkeypatch.setattr(fetch_sessions, "SESSIONS_BYTES_MAX", limit)
    rng, log = random.Random(limit), await scenario.log()
    for name in "ab":
        await scenario.create(name, 4)
    offsets = {(name, n): 0 for name in "ab" for n in range(4)}
    line, version, isolation, most = scenario.gateways[0].connect(), 12, 0, 0
    for step in range(60):
        (name, number), asked = (key := rng.choice(list(offsets))), offsets
        match rng.randrange(12):
            case 0:
                asked = dict(rng.sample(list(offsets.items()), 6))
            case 1:
                offsets[key] = rng.randint(0, offsets[key] + 1)
            case 2:
                version, isolation = rng.randint(4, 12), rng.randrange(2)
            case 3:
                kind = m.DeleteRecordsRequest
                await scenario.ask(kind([kind.Topic(name, [kind.Partition(number, -1)])]))
            case 4:
                await log.stream(name).append(b"native")
                await asyncio.sleep(0.1)
            case 5 | 6 | 7:
                await produce(scenario, name, number)
        if step == 30:
            await log.trim(await log.tail())
            await scenario.gateways[0].gateway.broker.catch_up()
        if step == 45:
            await scenario.ask(m.DeleteTopicsRequest(topic_names=["b"]))
            await scenario.create("b", 4)
        found = await fetch(line, asked, version, isolation_level=isolation)
        assert found == await fetch(scenario, asked, version, isolation_level=isolation), step
        most = max(most, registry_of(scenario).bytes)
        for key, answer in found.items():
            offsets[key] = rng.randrange(4) if answer.error_code else answer.high_watermark
    assert 0 < most <= limit
    line.close()
    await asyncio.sleep(1)
    registry = registry_of(scenario)
    assert (registry.bytes, registry.by_client, registry._watchers) == (0, {}, {})


@scenario_test(settings=ALWAYS_WIDE)
async def test_partition_listed_again_with_another_offset_is_answered_once(scenario):
    await scenario.create("t")
    await produce(scenario, "t", 0)
    line = await idle_consumer(scenario, {("t", 0): 1})
    parts = [m.FetchRequest.Partition(0, -1, offset, -1, 1 << 20) for offset in (1, 0, 1)]
    (topic,) = (await line.ask(m.FetchRequest(topics=[m.FetchRequest.Topic("t", parts)]))).responses
    assert [batches_in(each) for each in topic.partitions] == [[]]


@scenario_test(settings=ALWAYS_WIDE)
async def test_waiting_fetch_ends_when_an_idle_partition_is_deleted(scenario):
    await scenario.create("t")
    line = await idle_consumer(scenario, {("t", 0): 0})
    waiting = asyncio.ensure_future(fetch(line, {("t", 0): 0}, max_wait_ms=3_000_000))
    await asyncio.sleep(0.1)
    await scenario.ask(m.DeleteTopicsRequest(topic_names=["t"]))
    assert (await asyncio.wait_for(waiting, 1))["t", 0].error_code


@scenario_test(settings=ALWAYS_WIDE)
async def test_waiting_fetch_ends_when_idle_partitions_get_another_leader(scenario):
    await scenario.create("t", 8)
    offsets = {("t", n): 0 for n in range(8)}
    line = await idle_consumer(scenario, offsets)
    waiting = asyncio.ensure_future(fetch(line, offsets, max_wait_ms=3_000_000))
    await asyncio.sleep(0.1)
    scenario.gateways[0].gateway.broker.stop()
    codes = {each.error_code for each in (await asyncio.wait_for(waiting, 2)).values()}
    assert codes == {Code.NOT_LEADER_OR_FOLLOWER}


@pytest.mark.more
@scenario_test(gateways=2, settings=ALWAYS_WIDE)
async def test_isolated_gateway_redirects_the_consumers_of_idle_partitions(scenario):
    await scenario.create("t")
    host = await scenario.leader("t")
    line = host.connect()
    for _ in range(3):
        assert not (await fetch(line, {("t", 0): 0}))["t", 0].error_code
    scenario.network.isolate(host.address)
    await asyncio.sleep(4)
    assert (await fetch(line, {("t", 0): 0}))["t", 0].error_code is Code.NOT_LEADER_OR_FOLLOWER


@pytest.mark.more
@scenario_test()
async def test_calls_for_a_record_are_independent_of_consumers_of_idle_topics(scenario):
    await scenario.create("t")
    gateway = scenario.gateways[0]
    producer, consumer = gateway.connect(), gateway.connect()

    async def count_calls(offsets):
        with without_gc(), cProfile.Profile() as profile:
            for offset in offsets:
                fetched = fetch(consumer, {("t", 0): offset}, max_wait_ms=500)
                await asyncio.gather(fetched, produce(producer, "t", 0))
        return sum(e.callcount for e in profile.getstats() if "gateway/kafka/" in str(e.code))

    await count_calls(range(5))
    alone, names = await count_calls(range(5, 35)), [f"idle{n}" for n in range(1000)]
    broker = gateway.gateway.broker
    await asyncio.gather(
        *[broker.write(CreateTopic(name, 100 + n, 1)) for n, name in enumerate(names)]
    )
    waiting = [
        asyncio.ensure_future(fetch(gateway.connect(), {(name, 0): 0}, max_wait_ms=3000))
        for name in names
    ]
    await asyncio.sleep(1)
    assert await count_calls(range(35, 65)) < 1.05 * alone
    assert not any(each.done() for each in waiting)
    await asyncio.gather(*waiting)
