"""What a Kafka gateway and an archiver pay for other gateways' entries and for a large state."""

import asyncio
import zlib
from collections import Counter
from itertools import pairwise

import pytest

from corfu.archiver.worker import cutter
from corfu.client.reads.poll import HeadPoller
from corfu.client.reads.subscription import ChainSubscription
from corfu.formats.labels import BatchLabel
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import checkpoints, replay
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.state.commands import ClaimSlots, DeleteTopic
from tests.sim.archive.cluster import archive_test
from tests.sim.archived_topics import consume
from tests.sim.gateways import scenario_test
from tests.sim.held_offsets import hold_offset
from tests.sim.kafka_partitions import batch, broker_of, numbered, produce


def record_calls(monkeypatch, owner, name):
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or real(*given))
    return calls


async def produce_in_turn(scenario, rounds):
    """Send single records to the three partitions of "t", one every 3 ms."""
    lines = [(await scenario.leader("t", number)).connect() for number in range(3)]
    for offset in rounds:
        for number, line in enumerate(lines):
            assert await produce(line, batch("x"), partition=number) == [offset]
            await asyncio.sleep(0.003)


async def append_batches(broker, count):
    """Append one entry with this many batches to partition 0 of "t"."""
    topic, data = broker.state.topic("t"), batch("x")
    fence = broker.fence(topic.slot(0))
    label = BatchLabel(0, 0, topic.stream, topic.generation, 0, fence, 1, len(data), 0)
    await broker.writer.append([(label, data)] * count)


@pytest.mark.more
@scenario_test(5)
async def test_any_number_of_gateways_share_partitions_evenly(scenario):
    await scenario.create("t", 600)
    for count in (5, 4, 3):
        state = broker_of(scenario).state
        led = Counter(state.leaders[state.topic("t").slot(number)] for number in range(600))
        assert all(abs(each - 600 / count) <= 1 for each in led.values()), led
        scenario.gateways[count - 1].kill()
        await scenario.settled()


@pytest.mark.more
@scenario_test(3)
async def test_busy_gateway_reads_once_for_each_own_append(scenario, monkeypatch):
    await scenario.create("t", 3)
    polls = record_calls(monkeypatch, HeadPoller, "poll")
    prefetches = record_calls(monkeypatch, HeadPoller, "take_prefetched")
    pushes = record_calls(monkeypatch, ChainSubscription, "_on_reply")
    await produce_in_turn(scenario, range(10))
    polls.clear()
    prefetches.clear()
    pushes.clear()
    await produce_in_turn(scenario, range(10, 30))
    assert 50 <= len(prefetches) <= 60
    assert len(polls) + len(pushes) <= 15
    await asyncio.sleep(0.3)
    polls.clear()
    await asyncio.sleep(1)
    assert not polls
    assert len({host.gateway.broker.state.pack() for host in scenario.gateways}) == 1


@pytest.mark.more
@scenario_test(3)
async def test_burst_of_appends_stops_prefetching(scenario, monkeypatch):
    line, _ = await pause_replay(scenario)
    prefetches = record_calls(monkeypatch, HeadPoller, "prefetch")
    for offset in range(10, 30):
        assert await produce(line, batch("x")) == [offset]
    assert 0 < len(prefetches) < 10


@pytest.mark.more
@scenario_test()
async def test_own_deferred_batch_does_not_prevent_polls(scenario):
    await scenario.create("t")
    await hold_offset(scenario, "killed", "t")
    for offset in range(2):
        assert await produce(scenario, batch("x")) == [offset]
    assert broker_of(scenario)._may_poll()


async def pause_replay(scenario):
    """Return a connection to the leader of partition 0, and its broker, which is between polls."""
    await scenario.create("t", 3)
    host = await scenario.leader("t", 0)
    await produce_in_turn(scenario, range(10))
    return host.connect(), host.gateway.broker


@pytest.mark.more
@pytest.mark.parametrize("change", ["native record", "claim", "deletion"])
@scenario_test(3)
async def test_result_reflects_prefetched_entries(scenario, monkeypatch, change):
    line, broker = await pause_replay(scenario)
    monkeypatch.setattr(replay, "_NEEDED_POLL_S", 1.0)
    await produce_in_turn(scenario, [10])
    other, topic = (await scenario.leader("t", 1)).gateway.broker, broker.state.topic("t")
    slot, read_until, data = topic.slot(0), broker.state.at, numbered(0)
    if change == "native record":
        for number in range(8):
            await other.log.stream("t").append(b"native", key=b"%d" % number)
        await other.catch_up()
        assert (expected := other.state.topic("t").partitions[0].end) > 11
    elif change == "claim":
        await other.write(ClaimSlots(other.node, other.member, ((slot, slot + 1, 1 << 62),)))
        expected = "NOT_LEADER_OR_FOLLOWER"
    else:
        await other.write(DeleteTopic(topic.generation))
        expected = "UNKNOWN_TOPIC_OR_PARTITION"
    prefetches = record_calls(monkeypatch, HeadPoller, "take_prefetched")
    assert broker.state.at == read_until
    assert await produce(line, data) == [expected]
    # After a claim, the batch gets no token, so it has no result to derive.
    assert bool(prefetches) == (change != "claim")


@pytest.mark.more
@scenario_test(3)
async def test_lost_prefetch_is_read_again(scenario, monkeypatch):
    _, broker = await pause_replay(scenario)
    monkeypatch.setattr(broker.log.endpoint, "ask_once", lambda *_, **__: asyncio.Future())
    await produce_in_turn(scenario, range(10, 20))


@pytest.mark.more
@scenario_test(3)
async def test_polling_gateways_find_native_records_and_pass_open_offsets(scenario):
    await scenario.create("t", 3)
    await scenario.create("quiet")
    log, now = await scenario.log(), broker_of(scenario).now
    producing = asyncio.create_task(produce_in_turn(scenario, range(100)))
    await asyncio.sleep(0.3)
    await hold_offset(scenario, "killed", "other")
    await log.stream("quiet").append(b"native")
    began, brokers = now(), [host.gateway.broker for host in scenario.gateways]
    while not all(each.state.topic("quiet").partitions[0].end for each in brokers):
        assert now() - began < 0.15
        await asyncio.sleep(0.01)
    await producing


@pytest.mark.more
@scenario_test(settings=BrokerSettings(checkpoint_work=50, maintenance_s=1000))
async def test_batches_count_towards_the_next_checkpoint(scenario):
    await scenario.create("t")
    broker = broker_of(scenario)
    for count, is_due in ((1, False), (500, True), (1, False)):
        await append_batches(broker, count)
        end = broker.state.at
        await asyncio.sleep(2)
        assert ((await checkpoints.CheckpointStore(broker.log).refresh()).at >= end) == is_due


@pytest.mark.more
@scenario_test(settings=BrokerSettings(part_bytes=500))
async def test_stopping_gateway_finishes_a_slow_checkpoint(scenario, monkeypatch):
    await scenario.create("t")
    broker, store = broker_of(scenario), checkpoints.CheckpointStore(await scenario.log())
    real = checkpoints._compressed_parts

    async def slow_parts(*given):
        async for part in real(*given):
            await asyncio.sleep(1)
            yield part

    monkeypatch.setattr(checkpoints, "_compressed_parts", slow_parts)
    end = broker.state.at
    scenario.gateways[0].stop()
    await asyncio.sleep(4)
    assert (await store.refresh()).at < end
    await asyncio.sleep(6)
    assert (await store.refresh()).at >= end


@pytest.mark.more
@scenario_test()
async def test_request_for_one_topic_looks_up_no_other_table(scenario, monkeypatch):
    log, broker = await scenario.log(), broker_of(scenario)
    for name in "abc":
        await log.table(name).put("k", b"v")
    assert len((await scenario.ask(m.MetadataRequest(None))).topics) == 3
    for name in "ab":
        await log.table(name).drop()
    lookups = record_calls(monkeypatch, broker.log.guarded, "refresh")
    await scenario.create("a")
    assert {name for names, _ in lookups for name in names if ":" not in name} == {"a"}
    await asyncio.sleep(0.2)
    assert {e.name for e in (await scenario.ask(m.MetadataRequest(None))).topics} == {"a", "c"}


async def test_checkpoint_is_serialized_in_slices():
    taken, seen = [], [0]

    async def compress():
        pieces = (taken.append(n) or bytes([n % 256]) * 4000 for n in range(200))
        return [part async for part, _ in checkpoints._compressed_parts(pieces, 900_000)]

    task = asyncio.create_task(compress())
    while not task.done():
        await asyncio.sleep(0)
        seen.append(len(taken))
    assert max(after - before for before, after in pairwise(seen)) < 50
    assert zlib.decompress(*task.result())[::4000] == bytes(range(200))


@pytest.mark.more
@archive_test(gateways=1)
async def test_cut_counts_the_batches_of_its_entries(scenario, monkeypatch):
    monkeypatch.setattr(cutter, "_BATCH_COST_BYTES", 64 << 20)
    await scenario.create("t")
    for _ in range(4):
        await append_batches(broker_of(scenario), 3)
    builds = record_calls(monkeypatch, cutter.Cutter, "_files")
    await scenario.run_archive(await scenario.archive_on())
    assert max(len(offsets.spans) for *_, offsets, _ in builds) == 1
    assert list(await consume(scenario)) == list(range(12))
