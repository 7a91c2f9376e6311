"""The gateway's broker, without request handlers, on a simulated cluster."""

import asyncio
import random
from itertools import accumulate

import pytest

from corfu.errors import AppendUnknownError, ConflictError, UsageError
from corfu.formats.entry import encode_entry
from corfu.formats.labels import SLOTS, BatchLabel, Label, encode_headers
from corfu.formats.value import Value
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.replay import StateReplayer
from corfu.gateway.kafka.broker.topics import (
    configure_topic,
    create_topic,
    delete_topic,
    discover_topics,
)
from corfu.gateway.kafka.broker.writer import FencedError
from corfu.gateway.kafka.state.commands import ConfigureTopic, RaiseLevel, encode_command
from corfu.gateway.kafka.state.errors import Code, NewerFormatError, RefusedError
from corfu.gateway.kafka.state.levels import LATEST_LEVEL
from corfu.gateway.kafka.state.topics import PARTITIONS_MAX
from corfu.messages import KeyHash, Shape
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import State
from tests.sim.harness import play
from tests.sim.kafka.forced_trim import release_and_trim

OPTIONS = Options(
    replicas=1, units_per_chain=1, spares=0, sequencer=SequencerSettings(sample_s=0.5)
)
SETTINGS = BrokerSettings(
    floor_step=1000, part_bytes=2000, maintenance_s=2.0, checkpoint_poll_s=0.5
)


class Process:
    """A broker on its own simulated machine."""

    def __init__(self, world, host, **more):
        self.world = world
        self.log, _, self.tasks = world.client()
        self.address = world.client_addresses[-1]
        self.broker = Broker(
            self.log,
            host,
            9092,
            rng=random.Random(world.entropy(8)),
            settings=SETTINGS,
            **more,
        )
        self.task = self.do(self._run())

    async def _run(self):
        await self.log.open()
        await self.broker.run()

    def do(self, work):
        return self.tasks.run(asyncio.ensure_future, work)

    def kill(self):
        self.tasks.kill()
        self.world.network.close(self.address)

    def freeze(self):
        self.tasks.pause()
        self.world.network.isolate(self.address)

    def wake(self):
        self.tasks.resume()
        self.world.network.rejoin(self.address)

    async def stop(self):
        self.tasks.run(self.broker.stop)
        await self.task

    async def leads(self, slots):
        await until(lambda: len(self.broker._leading) == slots or self.task.done())
        if self.task.done():
            self.task.result()

    def ends(self, name="t"):
        return [each.end for each in self.broker.state.topic(name).partitions]

    async def produce(self, count, name="t"):
        topic = self.broker.state.topic(name)
        fence = self.broker.fence(topic.slot(0)) or 0
        label = BatchLabel(0, 0, topic.stream, topic.generation, 0, fence, count, 5, 0)
        return (await self.broker.writer.append([(label, b"batch")]))[0]


async def until(holds):
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def start(world, host="a", slots=SLOTS, **more):
    process = Process(world, host, **more)
    await process.leads(slots)
    return process


async def agree(*processes):
    for each in processes:
        await each.broker.catch_up()
    await until(lambda: len({each.broker.state.at for each in processes}) == 1)
    assert len({each.broker.state.pack() for each in processes}) == 1


def lose(process, offset):
    """Make an offset appear LOST to a gateway that has not read it yet."""
    heads = process.log.heads

    async def without(*args, **more):
        async for values in heads(*args, **more):
            yield [Value(offset, State.LOST) if each.offset == offset else each for each in values]

    process.log.heads = without


def simulated(steps):
    """Turn a function into a test with a log and a gateway whose topic "t" has 7 records."""

    def test():
        world = World(7, OPTIONS)

        async def main():
            async with asyncio.timeout(200):
                first = await start(world)
                await create_topic(first.broker, "t", 1, {"a": "b"})
                assert await first.produce(7) == 0
                await steps(world, await world.client()[0].open(), first)

        play(world, main())

    return test


@pytest.mark.more
@simulated
async def test_gateway_that_stops_hands_over_at_once_and_gets_its_id_back(world, log, a):
    b = await start(world, "b", 512)
    await agree(a, b)
    assert [(node.id, node.host) for node in a.broker.state.live_nodes()] == [(1, "a"), (2, "b")]
    began = world.loop.now
    await a.stop()
    await b.leads(SLOTS)
    assert world.loop.now - began < 0.6
    assert await b.produce(5000) == 7
    again = await start(world, "a", 512)
    assert again.broker.node == 1
    await agree(again, b)


@pytest.mark.more
@simulated
async def test_writes_of_a_resumed_frozen_gateway_have_no_effect(world, log, a):
    topic = a.broker.state.topic("t")
    a.freeze()
    note = a.do(a.broker.write(ConfigureTopic(topic.generation, {}, True), 5))
    batch = a.do(a.produce(1))
    b = await start(world, "b")
    a.wake()
    with pytest.raises(FencedError):
        await note
    assert await batch is Code.NOT_LEADER_OR_FOLLOWER
    await a.leads(512)
    await agree(a, b)
    assert (b.ends(), b.broker.state.topic("t").configs) == ([7], {"a": "b"})
    assert [record.data async for record in log.scan(raw=True)].count(b"batch") == 1


async def append_after_a_suspension(world, log, a, data):
    topic = a.broker.state.topic("t")
    fence = a.broker.fence(topic.slot(0))
    label = BatchLabel(0, 0, topic.stream, topic.generation, 0, fence, 1, len(data), 0)
    a.freeze()
    a.tasks.set_clock(0.0)
    late = a.do(a.broker.writer.append([(label, data)]))
    b = await start(world, "b")
    a.tasks.set_clock(1.0)
    a.wake()
    assert await late == [Code.NOT_LEADER_OR_FOLLOWER]
    await agree(a, b)
    assert not any([record.data == data async for record in log.scan(raw=True)])


@pytest.mark.rule("claims-fence-tokens")
@simulated
async def test_batch_of_a_gateway_whose_clock_was_suspended_gets_no_token(world, log, a):
    await append_after_a_suspension(world, log, a, b"late")


@pytest.mark.more
@pytest.mark.rule("claims-fence-tokens")
@simulated
async def test_large_batch_of_a_gateway_whose_clock_was_suspended_gets_no_token(world, log, a):
    await append_after_a_suspension(world, log, a, bytes(1_100_000))


@pytest.mark.more
@simulated
async def test_node_id_of_a_living_gateway_is_refused_and_a_frozen_one_loses_it(world, log, a):
    with pytest.raises(UsageError, match="another gateway runs as node 1, at a:9092"):
        await start(world, "b", node=1)
    assert await a.produce(1) == 7
    a.freeze()
    b = await start(world, "b", node=1)
    a.wake()
    await a.leads(512)
    assert a.broker.node == 2
    b.freeze()
    await start(world, "c", 512, node=1)
    b.wake()
    with pytest.raises(UsageError, match="another gateway runs as node 1, at c:9092"):
        await b.task


@pytest.mark.more
@simulated
async def test_trim_under_a_running_gateway_changes_nothing(world, log, a):
    await log.trim(await log.tail())
    b = await start(world, "b", 512)
    await agree(a, b)
    assert (b.ends(), b.broker.state.topic("t").configs) == ([7], {"a": "b"})


@pytest.mark.more
@simulated
async def test_trim_after_a_release_makes_offsets_jump_above_all_reported(world, log, a):
    assert await a.produce(5000) == 7
    a.freeze()
    await release_and_trim(log, await log.tail())
    b = await start(world, "b")
    assert await b.produce(1) >= 5007
    a.wake()
    await a.leads(512)
    await agree(a, b)


@pytest.mark.more
@simulated
async def test_command_longer_than_an_entry_is_applied_whole(world, log, a):
    await configure_topic(a.broker, a.broker.state.topic("t"), {"a": None, "c": "d" * 9000})
    b = await start(world, "b", 512)
    assert b.broker.state.topic("t").configs == {"c": "d" * 9000}


@pytest.mark.more
@simulated
async def test_native_streams_are_topics_until_deleted_and_restart_when_recreated(world, log, a):
    await log.stream("empty").create()
    await log.append_many([log.stream("n").record(b"", key=b"%d" % n) for n in range(40)])
    await discover_topics(a.broker)
    assert (a.ends("empty"), sum(a.ends("n"))) == ([0] * 4, 40)
    with pytest.raises(RefusedError, match="already exists"):
        await create_topic(a.broker, "n", 2, {})
    old = a.broker.state.topic("n")
    await delete_topic(a.broker, old)
    await log.stream("n").append(b"")
    await discover_topics(a.broker)
    assert a.broker.state.topic("n") is None
    new = await create_topic(a.broker, "n", 2, {})
    assert a.ends("n") == [0, 0]
    assert [a.broker.state.topic_by_id(each.id) for each in (old, new)] == [None, new]


@pytest.mark.more
@simulated
async def test_entry_lost_after_one_gateway_counted_it_changes_no_offset(world, log, a):
    b = Process(world, "b")
    lose(b, a.broker.state.at - 1)
    a.freeze()
    await asyncio.sleep(1.5)
    a.wake()
    await b.leads(512)
    await agree(a, b)
    assert (b.broker.state.era, b.ends()) == (2, [7])


@pytest.mark.more
@simulated
async def test_entry_lost_with_all_gateways_that_counted_it_moves_later_offsets_above_the_floor(
    world, log, a
):
    lost = a.broker.state.at - 1
    assert await a.produce(3) == 7
    a.kill()
    b, c = Process(world, "b"), Process(world, "c")
    lose(b, lost)
    lose(c, lost)
    await b.leads(512)
    await c.leads(512)
    await agree(b, c)
    assert (b.broker.state.era, b.ends()) == (2, [SETTINGS.floor_step + 3])
    assert b.broker.state.topic("t").configs == {"a": "b"}


@pytest.mark.more
@simulated
async def test_trim_ahead_of_all_gateways_keeps_the_most_advanced_state(world, log, a):
    b = await start(world, "b", 512)
    b.freeze()
    await configure_topic(a.broker, a.broker.state.topic("t"), {"a": "c"})
    a.freeze()
    mark = (await log.stream("t").append(b"unseen")).offset + 1
    # The trim also waits for the gateways' caches, during which their sessions would end.
    trim = asyncio.ensure_future(release_and_trim(log, mark))
    await asyncio.sleep(0.3)
    b.wake()
    await asyncio.sleep(1)
    a.wake()
    await trim
    await agree(a, b)
    assert (b.ends(), b.broker.state.topic("t").configs) == ([SETTINGS.floor_step], {"a": "c"})


@pytest.mark.more
@simulated
async def test_checkpoint_torn_by_a_crash_is_not_read(world, log, a):
    await configure_topic(a.broker, a.broker.state.topic("t"), {"c": "d" * 20_000})
    before, pointer = a.broker.state.at, a.broker._replayer.checkpoints.pointer
    await a.broker._replayer.wait_until(before + 3)
    a.kill()
    b = await start(world, "b")
    assert b.broker._replayer.checkpoints.pointer == pointer
    assert (b.ends(), len(b.broker.state.topic("t").configs)) == ([7], 2)


@pytest.mark.more
@simulated
async def test_idle_gateway_appends_only_what_keeps_it_ahead_of_retention(world, log, a):
    await asyncio.sleep(3)
    tail = await log.tail()
    await asyncio.sleep(5)
    assert await log.tail() == tail
    await log.directory.set_retention(16, 0, log.endpoint.now() + 5)
    while a.broker.trim_mark <= tail:
        await asyncio.sleep(0.1)
        assert world.states()[0].trim_mark <= a.broker._replayer.checkpoints.pointer.at
    a.kill()
    b = await start(world, "b")
    assert (b.broker.state.era, b.ends()) == (1, [7])


@simulated
async def test_append_with_unknown_outcome_is_applied_exactly_once(world, log, a):
    begin, held = a.log.begin_entry, []

    def fail_once(lands):
        async def unknown(entry, deadline, condition):
            a.log.begin_entry = begin
            held.append(entry)
            if lands:
                await begin(entry, deadline, condition)
            raise AppendUnknownError("no answer")

        a.log.begin_entry = lambda *given: asyncio.create_task(unknown(*given))

    generation = a.broker.state.topic("t").generation
    for offset, lands in enumerate((True, False), 7):
        fail_once(lands)
        assert await a.produce(1) == offset
        fail_once(lands)
        assert await a.broker.write(ConfigureTopic(generation, {"a": "old"}, False))
    await a.broker.write(ConfigureTopic(generation, {"a": "new"}, False))
    await log.append_entry(held[-1])
    await a.broker.catch_up()
    assert (a.ends(), a.broker.state.topic("t").configs) == ([9], {"a": "new"})


@pytest.mark.more
@simulated
async def test_malformed_entries_are_skipped_and_a_newer_level_stops_the_gateway(world, log, a):
    notes = encode_headers([Label(a.broker.state.streams.notes)])
    native = encode_headers([Label(a.broker.state.topic("t").stream)])
    note = encode_command(ConfigureTopic(1, {}, False))
    for entry in (
        encode_entry([b"x"], 0, b"\x01nonsense"),
        encode_entry([b"x", b"y"], 0, native),
        encode_entry([note[:-1]], 0, notes),
        encode_entry([note], 0, notes)[:-1],
        encode_entry([note[:2] + b"\xff" + note[3:]], 0, notes),
        encode_entry([encode_command(RaiseLevel(LATEST_LEVEL + 2))], 0, notes),
    ):
        await log.append_entry(entry)
    assert await a.produce(1) == 7
    upgrade = encode_command(RaiseLevel(LATEST_LEVEL + 1))
    offset = await log.append_entry(encode_entry([upgrade], 0, notes))
    with pytest.raises(NewerFormatError, match=f"offset {offset} .* upgrade"):
        await a.task


@pytest.mark.more
@simulated
async def test_compacted_topics_and_retention_are_mutually_exclusive(world, log, a):
    compact, deadline = {"cleanup.policy": "compact"}, log.endpoint.now() + 60
    topic = await create_topic(a.broker, "c", 1, compact)
    with pytest.raises(UsageError, match="compact"):
        await log.directory.set_retention(600, 0, deadline)
    await delete_topic(a.broker, topic)
    # This is what remains if a gateway dies before it writes its command.
    left = Shape(9, KeyHash.CRC32, True, a.broker.state.at)
    await log.directory.shape_streams({"t": left, "never": left}, deadline)
    await asyncio.sleep(3 * SETTINGS.maintenance_s + 1)
    await log.directory.set_retention(600, 0, deadline)
    assert (list(a.broker.state.names), a.log.directory.shapes["t"].partitions) == (["t"], 1)
    with pytest.raises(RefusedError) as refused:
        await configure_topic(a.broker, a.broker.state.topic("t"), compact)
    assert refused.value.code is Code.POLICY_VIOLATION


@pytest.mark.more
@simulated
async def test_topic_made_at_two_gateways_at_once_has_the_shape_of_the_first(world, log, a):
    b = await start(world, "b", 512)
    both = create_topic(a.broker, "n", 2, {}), create_topic(b.broker, "n", 3, {})
    ends = await asyncio.gather(*both, return_exceptions=True)
    (made,) = [each for each in ends if not isinstance(each, RefusedError)]
    await log.directory.streams(log.endpoint.now() + 5)
    assert log.directory.shapes["n"].partitions == len(made.partitions)


@pytest.mark.more
@simulated
async def test_read_only_replayer_has_the_state_after_a_trim(world, log, a):
    await log.trim(await log.tail())
    follower = StateReplayer(log)
    following = asyncio.create_task(follower.run())
    await follower.catch_up()
    assert follower.state.topics == a.broker.state.topics
    following.cancel()


@pytest.mark.more
@simulated
async def test_large_state_is_not_rewritten_for_a_few_changes(world, log, a):
    await configure_topic(a.broker, a.broker.state.topic("t"), {"c": "d" * 20_000})
    await asyncio.sleep(3)
    tail = await log.tail()
    await a.produce(1)
    await asyncio.sleep(3)
    assert await log.tail() == tail + 1


@pytest.mark.more
@simulated
async def test_malformed_checkpoint_is_an_error_until_a_gateway_writes_the_next(world, log, a):
    offset = (await log.append(b"no checkpoint")).offset
    await a.broker._replayer.checkpoints.update(lambda pointer: pointer._replace(last_part=offset))
    with pytest.raises(ConflictError, match=f"checkpoint at offset {offset} is malformed"):
        await start(world, "b")
    await a.stop()
    assert (await start(world, "b")).ends() == [7]


@simulated
async def test_topic_beyond_the_total_partition_limit_is_refused(world, log, a):
    a.broker.state.partition_count = PARTITIONS_MAX - 2
    with pytest.raises(RefusedError, match="at most 100,000 partitions"):
        await asyncio.gather(*(create_topic(a.broker, name, 2, {}) for name in "xy"))
    assert len(a.broker.state.topics) == 2


@pytest.mark.more
@simulated
async def test_gateway_reads_awaited_entries_immediately_and_others_rarely(world, log, a):
    b = await start(world, "b", 512)
    await agree(a, b)
    leader, other = (a, b) if a.broker.fence(a.broker.state.topic("t").slot(0)) else (b, a)
    for unit in world.units:
        unit.set_disk_latency(DiskLatency(stall_probability=0))
    await asyncio.sleep(0.1)
    before, began, count = other.log.endpoint.counters().frames_out, world.loop.now, 0
    while world.loop.now < began + 0.2:
        await leader.produce(1)
        count += 1
    # One read of each of the two chains in 10 ms.
    assert other.log.endpoint.counters().frames_out - before <= 42 < count
    await other.broker.catch_up()
    assert other.ends() == [7 + count]
    await asyncio.sleep(0.1)
    for number in range(1, 6):
        await log.stream("t").append(b"native")
        await asyncio.sleep(0.001)
        assert leader.ends() == [7 + count + number]


@pytest.mark.more
@simulated
async def test_many_new_topics_ask_the_directory_a_few_at_a_time(world, log, a):
    ask, steps = a.log.directory.ask, []

    async def counted(*args):
        steps.append(1)
        answer = await ask(*args)
        steps.append(-1)
        return answer

    a.log.directory.ask = counted
    await asyncio.gather(*(create_topic(a.broker, f"n{n}", 1, {}) for n in range(30)))
    assert max(accumulate(steps)) < 10
