"""Kafka gateways beside native writers that hold offsets open. Delays are in virtual time."""

import asyncio
from collections import defaultdict
from contextlib import aclosing
from functools import partial
from itertools import count

import pytest

from corfu.formats.disk_reserve import Reserve
from corfu.formats.value import Value
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import open_offsets, replay
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.recovery import BrokerSettings, RecoveringReplayer
from corfu.gateway.kafka.broker.topics import add_partitions, create_topic, delete_topic
from corfu.gateway.kafka.state.commands import DeleteRecords, SkipCopies, apply_entry
from corfu.gateway.kafka.state.model import GatewayState
from corfu.tools.lab.sim.gateway.kafka import canonical_bytes
from corfu.tools.lab.sim.gateway.kafka_transactions import Producer
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.types import State
from tests.planted.planting import edit, plant
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.harness import as_test
from tests.sim.kafka_partitions import batch, broker_of, consume, fetch, produce
from tests.sim.kafka_transactions import client, started
from tests.unit.gateway.kafka.command_harness import CODEC

pytestmark = pytest.mark.more

HOLD_S = 0.08
STEADY_DISK = DiskLatency(sync_s_max=0.3e-3, stall_probability=0)
BUSY = BrokerSettings(page_extents=4, checkpoint_work=20, checkpoint_poll_s=0.1)


class Writer:
    """A native writer that can stop between its token request and its write."""

    @classmethod
    async def open(cls, scenario, stream):
        self = cls()
        log, _, self._tasks = scenario.client()
        self._network, self._address = scenario.network, scenario.client_addresses[-1]
        await self._tasks.run(asyncio.ensure_future, log.open())
        self._stream = log.stream(stream)
        await self.append(b"first")
        return self

    def append(self, data=b"held"):
        async def append():
            return await self._stream.append(data)

        return self._tasks.run(asyncio.ensure_future, append())

    async def hold(self):
        self._network.pause(self._address)
        self.appended = self.append()
        await asyncio.sleep(0.001)
        self._tasks.pause()

    def resume(self):
        self._tasks.resume()
        self._network.resume(self._address)

    def kill(self):
        self._tasks.kill()
        self._network.close(self._address)


async def replayed_in_order(log, packed, end):
    state = GatewayState.unpack(packed)
    async with aclosing(log.heads(state.at, end, whole=[state.streams.notes])) as heads:
        async for values in heads:
            for value in values:
                apply_entry(state, state.parse_entry(value, CODEC))
    return state


async def check_is_prefix(log, first, state):
    packed = canonical_bytes(state)
    is_prefix = canonical_bytes(await replayed_in_order(log, first, state.at)) == packed
    assert is_prefix


async def requests_of(scenario):
    """Return functions by name, each of which makes requests and checks their results."""
    line = (await scenario.leader("t")).connect()
    group = (await scenario.coordinator("g")).connect()
    prompt, slow = await started(scenario), Producer(client(scenario), "slow", 2, "slow")
    await slow.start()

    async def deliver(n):
        assert await produce(line, batch(n)) == [n]
        assert (await fetch(line, n)).records

    async def commit(n):
        kind = m.OffsetCommitRequest
        await group.ask(kind("g", topics=[kind.Topic("t", [kind.Partition(0, n)])]))
        found = await group.ask(m.OffsetFetchRequest(groups=[m.OffsetFetchRequest.Group("g")]))
        assert found.groups[0].topics[0].partitions[0].committed_offset == n

    async def transact(producer):
        await producer.write(0, b"x")
        await producer.commit_offset(1)
        await producer.end(commits=True)

    def produce_slowly(partition):
        own = client(scenario)
        return lambda n: own.produce("slow", partition, [batch(n)])

    lister = client(scenario)
    return {
        "deliver": deliver,
        "commit": commit,
        "transaction": lambda _: transact(prompt),
        "list offsets": lambda _: lister.offset(0, -1, "t"),
        "metadata": lambda _: scenario.ask(m.MetadataRequest(None, False)),
        "slow transaction": lambda _: transact(slow),
        # More partitions than a gateway has entries in flight.
        **{f"slow {n}": produce_slowly(n) for n in range(10)},
    }


async def longest_delays(scenario, fault):
    """Run all requests beside writers of the topic "slow", and check states and checkpoints."""
    await scenario.create("t")
    await scenario.create("slow", 10)
    log, broker, requests = await scenario.log(), broker_of(scenario), await requests_of(scenario)
    # A writer that has stalled may switch to relayed appends, so each is used once. Together they
    # outlast a checkpoint, which may wait for its poll and then for two hole timeouts.
    writers = [await Writer.open(scenario, "slow") for _ in range(20)]
    await broker.catch_up()
    first, delays, parts = broker.state.pack(), defaultdict(float), set()
    checkpoints = [host.gateway.broker._replayer.checkpoints for host in scenario.gateways]

    async def repeat(name):
        for n in count():
            began = broker.now()
            await requests[name](n)
            delays[name] = max(delays[name], broker.now() - began)
            await asyncio.sleep(0.05 if "slow" in name else 0.011)
            if not writers:
                return

    clients = asyncio.gather(*map(repeat, requests))
    while writers:
        writer = writers.pop()
        if fault is None:
            await writer.append()
        else:
            await writer.hold()
            scenario.loop.call_later(HOLD_S, getattr(writer, fault))
        await asyncio.sleep(HOLD_S / 2)
        parts.add(max(each.pointer.last_part for each in checkpoints))
    await clients
    states = [await checkpoints[0].read(part) for part in sorted(parts)[1:]]
    assert states, "no checkpoint was written while offsets were open"
    for state in states:
        await check_is_prefix(log, first, state)
    await asyncio.sleep(2)
    for host in scenario.gateways:
        await host.gateway.broker.catch_up()
        await check_is_prefix(log, first, host.gateway.broker.state)
    return delays


@pytest.mark.parametrize(("gateways", "chains"), [(1, 1), (2, 2)])
def test_writers_that_always_hold_an_offset_delay_only_their_topic(gateways, chains):
    def measure(fault):
        scenario = Scenario(gateways, settings=BUSY, chains=chains, latency=STEADY_DISK)
        return scenario.play(lambda _: longest_delays(scenario, fault))

    prompt = measure(None)
    for fault in "resume", "kill":
        delays = measure(fault)
        for name, delay in delays.items():
            if "slow" in name:
                assert delay > HOLD_S / 2, (fault, name)
            else:
                assert delay < 2 * prompt[name], (fault, name)


class HeldOffset:
    """An open offset of the topic "t", followed by a batch of "t" and one of "other".

    The gateway's read of that offset returns only after `release`.
    """

    async def begin(self, scenario, patch):
        self.scenario, self.log, self.broker = scenario, await scenario.log(), broker_of(scenario)
        self.replayer, self._released = self.broker._replayer, scenario.loop.create_future()
        await scenario.create("t")
        await scenario.create("other")
        self.writer = await Writer.open(scenario, "t")
        await self.broker.catch_up()
        self.first, self.offset = self.broker.state.pack(), await self.log.tail()
        read_final = open_offsets.read_final

        async def delayed(log, offset, whole):
            state = await self._released if offset == self.offset else None
            return await read_final(log, offset, whole) if state is None else Value(offset, state)

        patch.setattr(open_offsets, "read_final", delayed)
        await self.writer.hold()
        self.produced = asyncio.ensure_future(produce(scenario, batch(*range(20))))
        await asyncio.sleep(0.01)
        assert await self.produce_other() == 0
        assert list(self.replayer.deferred.open) == [self.offset]
        self.writer.resume()
        await self.writer.appended

    async def produce_other(self):
        return (await client(self.scenario).produce("other", 0, [batch(0)]))[0]

    def release(self, state=None):
        self._released.set_result(state)


def held_test(**settings):
    def run(test_body):
        async def whole(scenario):
            with pytest.MonkeyPatch.context() as patch:
                await (held := HeldOffset()).begin(scenario, patch)
                await test_body(held)

        Scenario(settings=BrokerSettings(**settings)).play(whole)

    return as_test(run)


@held_test()
async def test_end_offset_includes_a_completed_append_that_replay_has_passed(held):
    end = asyncio.ensure_future(client(held.scenario).offset(0, -1, "t"))
    await asyncio.sleep(0.1)
    held.release()
    assert (await end, await held.produced) == (22, [2])


@held_test()
async def test_changes_of_other_topics_pass_the_open_offset(held):
    broker = held.broker
    await held.log.table("rows").put("key", b"value")
    topic = await create_topic(broker, "new", 1, {})
    await add_partitions(broker, topic, 2)
    await delete_topic(broker, topic)
    await held.produce_other()
    assert broker.state.topic("rows").is_read_only
    assert held.replayer.deferred.open
    held.release()
    await broker.catch_up()
    await check_is_prefix(held.log, held.first, broker.state)


@held_test()
async def test_barrier_waits_for_the_open_offset(held):
    written = asyncio.ensure_future(held.broker.write(SkipCopies(())))
    await asyncio.sleep(0.1)
    assert not written.done()
    held.release()
    await written
    await check_is_prefix(held.log, held.first, held.broker.state)


@held_test(floor_step=4)
async def test_deferred_batches_stay_below_the_floor(held):
    broker, checkpoints, headroom = held.broker, held.replayer.checkpoints, []
    for _ in range(30):
        await held.log.stream("t").append(b"x")
    await held.produce_other()
    broker.on_replayed.append(
        lambda _: headroom.append(checkpoints.pointer.floor - broker.state.highest)
    )
    held.release()
    await broker.catch_up()
    assert broker.state.highest == 52
    assert min(headroom) >= 0


@held_test()
async def test_checkpoint_includes_deferred_entries_without_pausing_replay(held):
    end, checkpoints = held.broker.state.at, held.replayer.checkpoints
    written = asyncio.ensure_future(held.replayer.checkpoint_now(Reserve.STATE))
    assert await held.produce_other() == 1
    held.release()
    await written
    assert checkpoints.pointer.at == end
    stored = await checkpoints.read(checkpoints.pointer.last_part)
    await check_is_prefix(held.log, held.first, stored)


@held_test()
async def test_checkpoint_ends_at_an_offset_that_stays_open(held):
    await held.replayer.checkpoint_now(Reserve.TRIM)
    checkpoints = held.replayer.checkpoints
    assert checkpoints.pointer.at == held.offset
    assert (await checkpoints.read(checkpoints.pointer.last_part)).pack() == held.first


@pytest.mark.parametrize("state", [State.LOST, State.TRIMMED])
@held_test()
async def test_unreadable_open_offset_rebuilds_the_state_with_all_deferred_records(held, state):
    broker, floor = held.broker, held.replayer.checkpoints.pointer.floor
    deletion = asyncio.ensure_future(broker.write(DeleteRecords(broker.state.names["t"], 0, 1)))
    await asyncio.sleep(0.1)
    held.release(state)
    assert await held.produced == ["REQUEST_TIMED_OUT"]
    await held.scenario.settled()
    assert deletion.exception().outcome == "unknown"
    assert (broker.state.era, broker.state.topic("t").partitions[0].start) == (2, 1)
    # The rebuild reads the offset again, and finds its record in this test.
    assert [each.offset for each in await consume(held.scenario, 1)] == [*range(floor, floor + 21)]
    assert await held.produce_other() == floor


@held_test()
async def test_gateway_that_loads_an_older_checkpoint_leads_only_after_catching_up(held):
    broker, ends = held.broker, []
    state = await replayed_in_order(held.log, held.first, held.offset + 1)
    pointer = await held.replayer._write(state, Reserve.STATE)
    await held.replayer.checkpoints.update(lambda _: pointer)
    broker.on_slots.append(lambda *_: ends.append(broker.state.topic("other").partitions[0].end))
    held.release(State.TRIMMED)
    await held.scenario.settled()
    assert (broker.state.era, ends) == (1, [1, 1])
    await check_is_prefix(held.log, held.first, broker.state)


@scenario_test()
async def test_entry_outside_its_token_makes_the_gateway_replay_from_the_checkpoint(
    scenario, monkeypatch
):
    await scenario.create("t")
    writer, broker = await Writer.open(scenario, "t"), broker_of(scenario)
    first = broker.state.pack()
    monkeypatch.setattr(replay, "open_streams", lambda _: frozenset([999]))
    await writer.hold()
    assert await produce(scenario, batch(0)) == [1]
    writer.resume()
    await scenario.settled()
    await check_is_prefix(await scenario.log(), first, broker.state)


_REBUILD = partial(
    test_unreadable_open_offset_rebuilds_the_state_with_all_deferred_records, state=State.LOST
)
BUGS = {
    "incomplete-checkpoint": (
        edit(RecoveringReplayer, "_complete_copy", ("complete(copy, unapplied)", "pass")),
        test_checkpoint_includes_deferred_entries_without_pausing_replay,
    ),
    "deferred-above-the-floor": (
        edit(replay.StateReplayer, "_apply_ready", ("self._is_below_floor(first.parsed)", "True")),
        test_deferred_batches_stay_below_the_floor,
    ),
    "stale-end-offset": (
        edit(replay.StateReplayer, "catch_up", ("= resources()", "= ()")),
        test_end_offset_includes_a_completed_append_that_replay_has_passed,
    ),
    "leader-with-an-older-state": (
        edit(Broker, "_claim", ("self._replayer.replaced_at", "0")),
        test_gateway_that_loads_an_older_checkpoint_leads_only_after_catching_up,
    ),
    "rebuild-below-the-floor": (
        edit(RecoveringReplayer, "_complete_at_floor", ("draft.skip_partitions_to(floor)", "pass")),
        _REBUILD,
    ),
    "rebuild-drops-deferred-entries": (
        edit(RecoveringReplayer, "_complete_at_floor", ("self.deferred.unapplied()", "()")),
        _REBUILD,
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_fails_its_test(name):
    bug, test = BUGS[name]
    with plant([bug]), pytest.raises(AssertionError):
        test()
