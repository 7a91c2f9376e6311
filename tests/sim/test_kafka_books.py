"""The books of gateways, without any desk, on a cluster in virtual time."""

import asyncio
import random

import pytest

from corfu.errors import UsageError
from corfu.labels import SLOTS, BatchLabel
from corfu.tools.kafka.books import Books, BooksSettings, FencedError
from corfu.tools.kafka.ledger import TopicConfigured
from corfu.tools.kafka.messages import Code, RefusedError
from corfu.tools.kafka.topics import configure_topic, delete_topic, find_topics, make_topic
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World

SETTINGS = BooksSettings(floor_step=1000, part_bytes=2000, chores_s=2.0, look_s=0.5)


class Process:
    """Books on a machine of their own."""

    def __init__(self, world, host, **more):
        self.world = world
        self.log, _, self.tasks = world.client()
        self.address = world.client_addresses[-1]
        self.books = Books(
            self.log,
            host,
            9092,
            rng=random.Random(world.entropy(8)),
            wall_ms=lambda: int(world.loop.now * 1000),
            settings=SETTINGS,
            **more,
        )
        self.task = self.do(self._run())

    async def _run(self):
        await self.log.open()
        await self.books.run()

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
        self.tasks.run(self.books.stop)
        await self.task

    async def leads(self, slots):
        await until(lambda: len(self.books._leading) == slots or self.task.done())
        if self.task.done():
            self.task.result()

    def ends(self, name="t"):
        return [each.end for each in self.books.ledger.topic(name).partitions]

    async def produce(self, count, name="t"):
        topic = self.books.ledger.topic(name)
        fence = self.books.fence(topic.slot(0)) or 0
        label = BatchLabel(0, 0, topic.stream, topic.generation, 0, fence, count, 5, 0)
        return (await self.books.append([(label, b"batch")]))[0]


async def until(holds):
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def start(world, host="a", slots=SLOTS, **more):
    process = Process(world, host, **more)
    await process.leads(slots)
    return process


async def agree(*processes):
    for each in processes:
        await each.books.catch_up()
    await until(lambda: len({each.books.ledger.at for each in processes}) == 1)
    assert len({each.books.ledger.pack() for each in processes}) == 1


def simulated(steps):
    """Make a test of what is done with a log, and a gateway whose topic "t" has 7 records."""

    def test():
        world = World(7, Options(replicas=1, chains=2, units_per_chain=1, spares=0))

        async def main():
            async with asyncio.timeout(200):
                first = await start(world)
                await make_topic(first.books, "t", 1, {"a": "b"})
                assert await first.produce(7) == 0
                await steps(world, await world.client()[0].open(), first)

        try:
            world.start()
            world.loop.run(main())
            world.check()
        finally:
            world.loop.close()

    return test


@simulated
async def test_gateway_that_stops_hands_over_at_once_and_gets_its_id_back(world, log, a):
    b = await start(world, "b", 512)
    await agree(a, b)
    assert [(node.id, node.host) for node in a.books.ledger.living()] == [(1, "a"), (2, "b")]
    began = world.loop.now
    await a.stop()
    await b.leads(SLOTS)
    assert world.loop.now - began < 0.6
    assert await b.produce(5000) == 7
    again = await start(world, "a", 512)
    assert again.books.node == 1
    await agree(again, b)


@simulated
async def test_frozen_gateway_that_wakes_writes_nothing_that_counts(world, log, a):
    topic = a.books.ledger.topic("t")
    a.freeze()
    note = a.do(a.books.write(TopicConfigured(topic.generation, {}, True), 5))
    batch = a.do(a.produce(1))
    b = await start(world, "b")
    a.wake()
    with pytest.raises(FencedError):
        await note
    assert await batch is Code.NOT_LEADER_OR_FOLLOWER
    await a.leads(512)
    await agree(a, b)
    assert (b.ends(), b.books.ledger.topic("t").configs) == ([7], {"a": "b"})
    assert [record.data async for record in log.scan()].count(b"batch") == 1


@simulated
async def test_node_id_of_a_living_gateway_is_refused_and_a_frozen_one_loses_it(world, log, a):
    with pytest.raises(UsageError, match="another gateway runs as node 1, at a:9092"):
        await start(world, "b", node=1)
    assert await a.produce(1) == 7
    a.freeze()
    b = await start(world, "b", node=1)
    a.wake()
    await a.leads(512)
    assert a.books.node == 2
    b.freeze()
    await start(world, "c", 512, node=1)
    b.wake()
    with pytest.raises(UsageError, match="another gateway runs as node 1, at c:9092"):
        await b.task


@simulated
async def test_trim_under_a_running_gateway_changes_nothing(world, log, a):
    await log.trim(await log.tail())
    b = await start(world, "b", 512)
    await agree(a, b)
    assert (b.ends(), b.books.ledger.topic("t").configs) == ([7], {"a": "b"})


@simulated
async def test_trim_while_no_gateway_runs_makes_offsets_jump_above_all_told(world, log, a):
    assert await a.produce(5000) == 7
    a.freeze()
    await log.trim(await log.tail())
    b = await start(world, "b")
    assert await b.produce(1) >= 5007
    a.wake()
    await a.leads(512)
    await agree(a, b)


@simulated
async def test_note_longer_than_an_entry_counts_whole(world, log, a):
    await configure_topic(a.books, a.books.ledger.topic("t"), {"a": None, "c": "d" * 9000})
    b = await start(world, "b", 512)
    assert b.books.ledger.topic("t").configs == {"c": "d" * 9000}


@simulated
async def test_native_streams_are_topics_until_deleted_and_begin_anew_when_made(world, log, a):
    await log.stream("empty").create()
    await log.append_many([log.stream("n").record(b"", key=b"%d" % n) for n in range(40)])
    await find_topics(a.books)
    assert (a.ends("empty"), sum(a.ends("n"))) == ([0] * 4, 40)
    with pytest.raises(RefusedError, match="already exists"):
        await make_topic(a.books, "n", 2, {})
    old = a.books.ledger.topic("n")
    await delete_topic(a.books, old)
    await log.stream("n").append(b"")
    await find_topics(a.books)
    assert a.books.ledger.topic("n") is None
    new = await make_topic(a.books, "n", 2, {})
    assert a.ends("n") == [0, 0]
    assert [a.books.ledger.topic_by_id(each.id) for each in (old, new)] == [None, new]
