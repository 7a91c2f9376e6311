"""Kafka gateways that serve before they have loaded what was appended while none ran."""

import asyncio
from dataclasses import replace

import pytest

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.replay import StateReplayer
from corfu.gateway.kafka.handlers import metadata
from corfu.gateway.kafka.state.errors import Code
from corfu.messages import KeyHash, Shape
from corfu.tools.lab.sim.gateway.kafka import canonical_bytes
from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from tests.sim.archive.cluster import archive_test
from tests.sim.gateways import scenario_test
from tests.sim.kafka.forced_trim import release_and_trim
from tests.sim.kafka_admin import about
from tests.sim.kafka_partitions import batch, broker_of, consume, fetch, numbered, produce

pytestmark = pytest.mark.more

LOAD_DELAY_S = 20
SETTINGS = BrokerSettings(skipped_offsets_min=20, load_delay_s=LOAD_DELAY_S, page_extents=8)


async def append(log, *values):
    """Append values to "t", each followed by records of another stream."""
    for value in values:
        await log.stream("t").append(b"%d" % value, key="k")
        for _ in range(15):
            await log.stream("other").append(b"x", key="k")


async def add_gateway(scenario, settings=SETTINGS):
    scenario.gateways.append(host := GatewayHost(scenario, f"g{len(scenario.gateways)}", settings))
    host.start()
    await scenario.settled()
    return host.gateway.broker


async def restart_after(scenario, work):
    scenario.gateways[0].kill()
    await work
    await asyncio.sleep(5)
    scenario.gateways[0].start()
    await scenario.settled()
    assert not broker_of(scenario).is_loaded()


async def records(scenario):
    """Return the offset and value of each record of "t"."""
    found = []
    for number in range(len((await scenario.ask(about("t"))).topics[0].partitions)):
        found += await consume((await scenario.leader("t", number)).connect(), 0, number)
    return [(each.offset, int(each.value)) for each in found]


def consecutive(count):
    return [(n, n) for n in range(count)]


async def check_loads_like_ordered_replay(scenario, log):
    ordered = StateReplayer(log)
    replay = asyncio.create_task(ordered.run())
    await asyncio.sleep(LOAD_DELAY_S)
    await ordered.catch_up()
    for host in scenario.gateways:
        await (broker := host.gateway.broker).catch_up()
        assert (broker.is_loaded(), broker.state.era) == (True, 1)
        assert canonical_bytes(broker.state) == canonical_bytes(ordered.state)
    replay.cancel()


@pytest.mark.parametrize("count", [1, 2])
@archive_test(archivers=0)
async def test_first_gateways_serve_a_topic_before_they_have_loaded_the_others(scenario, count):
    await append(log := await scenario.log(), 0, 1)
    brokers = [await add_gateway(scenario) for _ in range(count)]
    await append(log, 2)
    assert await records(scenario) == consecutive(3)
    await scenario.create("new")
    await append(log, 3)
    assert await records(scenario) == consecutive(4)
    assert not any(each.is_loaded(log.directory.known["other"]) for each in brokers)
    await check_loads_like_ordered_replay(scenario, log)
    assert all(len(each.levels[0]) < 8 for each in brokers[0].state.topic("other").partitions)


@archive_test(archivers=0)
async def test_first_gateway_counts_from_the_trim_mark(scenario):
    await append(log := await scenario.log(), 9)
    await log.trim(await log.tail())
    await append(log, 0, 1)
    assert not (await add_gateway(scenario)).is_loaded()
    assert await records(scenario) == consecutive(2)


@scenario_test(settings=replace(SETTINGS, floor_step=4))
async def test_restarted_gateway_keeps_the_offsets_and_producers_of_skipped_batches(scenario):
    await scenario.create("t")
    assert await produce(scenario, numbered(0), numbered(1)) == [0, 1]
    await restart_after(scenario, append(log := await scenario.log(), 2, 3))
    assert await produce(scenario, numbered(1), batch(4)) == [1, 4]
    assert await records(scenario) == consecutive(5)
    await check_loads_like_ordered_replay(scenario, log)
    assert broker_of(scenario)._replayer.checkpoints.pointer.floor >= 30


@scenario_test(settings=SETTINGS)
async def test_further_gateway_beside_a_loaded_one_skips_nothing(scenario):
    await broker_of(scenario)._replayer.checkpoint()
    await append(await scenario.log(), 0, 1)
    assert (await add_gateway(scenario)).is_loaded()


@scenario_test(settings=SETTINGS)
async def test_stream_with_a_shape_and_skipped_records_is_a_topic(scenario):
    log, shapes = await scenario.log(), {"t": Shape(4, KeyHash.NATIVE, False, 0)}
    await log.directory.shape_streams(shapes, log.internals.deadline(None))
    await restart_after(scenario, append(log, 0, 1))
    assert await records(scenario) == consecutive(2)


@archive_test(archivers=0)
async def test_streams_are_loaded_while_writers_keep_appending(scenario):
    await append(log := await scenario.log(), 0, 1)
    broker = await add_gateway(scenario)
    writers = asyncio.gather(*(append(log, *range(8)) for _ in range(4)))
    await broker._replayer.checkpoint()
    assert broker.is_loaded()
    assert not writers.done()
    await writers
    assert [offset for offset, _ in await records(scenario)] == list(range(34))


@archive_test()
async def test_archive_gets_the_offsets_of_records_that_were_skipped(scenario):
    await append(await scenario.log(), 0, 1)
    assert not (await add_gateway(scenario)).is_loaded()
    await scenario.run_archive(await scenario.archive_on())
    assert broker_of(scenario).has_evicted
    assert await records(scenario) == consecutive(2)


def stall_loads(monkeypatch, at):
    """Make the reads of an offset time out, as those of a hole on a full disk do."""
    heads = LogClient.heads

    async def stalling(log, start, end=None, **options):
        is_stalled = end is not None and start <= at < end
        async for values in heads(log, start, at if is_stalled else end, **options):
            yield values
        if is_stalled:
            raise UnavailableError("no answer in time")

    monkeypatch.setattr(LogClient, "heads", stalling)


@scenario_test(settings=SETTINGS)
async def test_stalled_load_resets_no_consumer_and_allows_a_trim(scenario, monkeypatch):
    await scenario.create("t")
    middle = await (log := await scenario.log()).tail() + 10
    await restart_after(scenario, append(log, 0, 1))
    stall_loads(monkeypatch, middle)
    assert (await fetch(scenario, 2)).error_code == Code.NOT_LEADER_OR_FOLLOWER
    await log.trim(middle, timeout=30)
    monkeypatch.undo()
    assert [(each.offset, each.value) for each in await consume(scenario, 1)] == [(1, b"1")]
    await check_loads_like_ordered_replay(scenario, log)


@scenario_test(settings=SETTINGS)
async def test_forced_trim_of_skipped_records_reuses_no_offset_and_keeps_new_topics(scenario):
    await scenario.create("t")
    middle = await (log := await scenario.log()).tail() + 10
    await restart_after(scenario, append(log, 0, 1))
    await scenario.create("new")
    assert await produce(scenario, batch(2)) == [2]
    await release_and_trim(log, middle)
    await asyncio.sleep(LOAD_DELAY_S)
    state = broker_of(scenario).state
    assert (state.era, "new" in state.names) == (2, True)
    assert (await produce(scenario, batch(3)))[0] > SETTINGS.floor_step


@scenario_test(gateways=1, settings=SETTINGS)
async def test_no_request_is_answered_from_a_state_that_was_rolled_back(scenario, monkeypatch):
    await restart_after(scenario, append(await scenario.log(), 0, 1, 2))
    await scenario.create("new", 1)
    host, replayer, discover = (
        scenario.gateways[0],
        broker_of(scenario)._replayer,
        metadata.discover_topics,
    )

    async def discover_and_roll_back(*given):
        await discover(*given)
        monkeypatch.setattr(replayer, "_load", lambda: asyncio.sleep(3))
        replayer._stop(0, "LOST")
        replayer._needs_all.set()
        await asyncio.sleep(1)

    monkeypatch.setattr(metadata, "discover_topics", discover_and_roll_back)
    for name in ("unknown", "new"):
        with pytest.raises(ConnectionError):
            await host.connect().ask(about(name))
        assert replayer.state.topic("new") is None
    await asyncio.sleep(5)
    assert (await scenario.ask(about("new"))).topics[0].error_code == Code.NONE
