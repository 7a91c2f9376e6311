"""Idle streams and slow writers cost the other streams of a Pulsar or Kinesis gateway nothing."""

import asyncio
import itertools
import random
from collections import Counter

import pytest

from corfu.api.backend import FollowerHandle
from corfu.client.reads import follower_index, followers
from corfu.errors import ConflictError
from corfu.formats.labels import RUNS_MAX
from corfu.formats.token_streams import streams_of_headers
from corfu.gateway.core.chunks import scan_kept
from corfu.gateway.pulsar.delivery import stored_queue
from corfu.gateway.pulsar.protocol.message_ids import LATEST
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.queues.rows import load_queues
from tests.sim.held_offsets import FAULTS, PROMPT_S, check_not_delayed, duration, hold_offset
from tests.sim.kinesis.site import data_of, kinesis_test
from tests.sim.pulsar_clients import gateway_test

pytestmark = pytest.mark.more

SHARED_S = followers.IDLE_S + 2.5
"""After this time without entries, a stream has moved to a shared scan."""
PAUSES = pytest.mark.parametrize("pause_s", [0.6, SHARED_S], ids=["active", "idle"])


class Readers:
    """Followers in one pool, and the offsets of the entries that each has received."""

    async def start(self, world, names):
        self.log, self.tasks, self.offsets = world.gateway_log(None), [], []
        await self.log.open()
        await self.log.internals.backend.stream_ids(names, world.deadline(), create=True)
        self.pool = self.log.internals.backend.followers
        for name in names:
            self.add(name)
        await asyncio.sleep(SHARED_S)
        return self

    def add(self, name):
        stream, offsets = self.log.directory.known[name], []

        async def follow():
            scan = scan_kept(self.log, [stream], 0, None, handle=FollowerHandle(stream))
            async for values in scan:
                for value in values:
                    if stream in streams_of_headers(value.headers):
                        assert all(each.startswith((b"x", b"held")) for each in value.records)
                        offsets.append(value.offset)

        self.offsets.append((name, offsets))
        self.tasks.append(asyncio.create_task(follow()))

    async def check(self):
        await asyncio.sleep(SHARED_S + 2)
        for name, offsets in self.offsets:
            stored = {each.position.offset async for each in self.log.stream(name).scan()}
            assert offsets == sorted(stored), name
        assert len(self.pool._idle) == len(self.tasks)


@pytest.mark.parametrize("seed", range(3))
@kinesis_test()
async def test_followers_get_each_entry_once_while_they_change_scans(world, seed, monkeypatch):
    for name, value in {"FILTER_STREAMS_MAX": 3, "IDLE_S": 0.002, "_ROUND_S": 0.005}.items():
        monkeypatch.setattr(followers, name, value)
    monkeypatch.setattr(followers, "_OFFSETS_PER_REPORT", 1)
    rng, names, writer = random.Random(seed), "abcdefg", await world.log()
    readers = await Readers().start(world, list(names))
    for _ in range(150):
        await asyncio.sleep(rng.expovariate(100))
        name, choice = rng.choice(names), rng.random()
        if choice < 0.05:
            await hold_offset(world, rng.choice(["stalled", "killed"]), name)
        elif choice < 0.1:
            readers.add(name)
        elif choice < 0.2:
            readers.pool.wake(readers.log.directory.known[name])
        else:
            await writer.append_many([writer.stream(n).record(b"x") for n in rng.sample(names, 2)])
    await readers.check()
    for task in readers.tasks:
        task.cancel()
    await asyncio.sleep(0.1)
    assert not any(scan.buffers for scan in readers.pool._shared)
    assert (readers.pool._idle, readers.pool._by_stream) == ({}, {})


@kinesis_test()
async def test_new_followers_of_idle_streams_share_a_scan_after_one_round(world):
    readers = await Readers().start(world, ["a", "b"])
    for name in "ab" * 10:
        readers.add(name)
    await asyncio.sleep(followers._ROUND_S + 0.1)
    assert len(readers.pool._idle) == 22


@kinesis_test()
async def test_large_and_interleaved_appends_wake_only_their_streams(world):
    readers = await Readers().start(world, list("abcd"))
    log = readers.log
    await log.stream("a").append(b"x" * (2 << 20))
    await log.append_many([log.stream(name).record(b"x") for name in "bc" * RUNS_MAX])
    await asyncio.sleep(0.1)
    assert [each.stream for each in readers.pool._idle] == [log.directory.known["d"]]
    await readers.check()


@kinesis_test()
async def test_unreadable_entry_fails_only_the_follower_of_its_stream(world, monkeypatch):
    readers = await Readers().start(world, ["good", "bad"])
    log, real = readers.log, follower_index.streams_of_headers

    def failing(headers, codec):
        if log.directory.known["bad"] in (streams := real(headers, codec)):
            raise ConflictError("unreadable")
        return streams

    monkeypatch.setattr(follower_index, "streams_of_headers", failing)
    for name in ("bad", "good"):
        await log.stream(name).append(b"x")
    with pytest.raises(ConflictError):
        await readers.tasks.pop()
    readers.offsets.pop()
    await readers.check()


async def work_of(log, cache, message):
    """Count a gateway's requests and decoded chunks during 250 messages, at 50 a second."""
    counts = Counter()
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in (log.endpoint, "new_request"), (cache, "add"):
            real = getattr(owner, name)
            patch.setattr(owner, name, lambda *a, n=name, f=real: counts.update([n]) or f(*a))
        await asyncio.sleep(SHARED_S)
        counts.clear()
        for _ in range(250):
            await asyncio.gather(message(), asyncio.sleep(0.02))
    return counts.total()


async def pulsar_message(gateway, consumer):
    (id_,) = await gateway.send(b"x")
    while (await consumer.connection.receive()).type is not Command.MESSAGE:
        pass
    await consumer.ack(id_)


async def next_records(subscription):
    while not (records := (await subscription.event()).value["Records"]):
        pass
    return data_of(records)


async def subscribed(client, name):
    await client.create(name)
    return await client.subscribe(await client.register(name=name), type_="LATEST")


IDLE_COUNTS = pytest.mark.parametrize("count", [100, pytest.param(1000, marks=pytest.mark.long)])


@IDLE_COUNTS
@gateway_test()
async def test_idle_pulsar_topics_add_little_work(gateway, count):
    service, consumer = gateway.host.service, await gateway.subscribe()
    measured = service.log, service.batches, lambda: pulsar_message(gateway, consumer)
    alone = await work_of(*measured)
    idle = [await gateway.reader(LATEST, topic=f"idle-{n}") for n in range(count)]
    assert await work_of(*measured) <= 1.2 * alone
    await gateway.send(b"first", topic="idle-70")
    assert await idle[70].data() == b"first"


@IDLE_COUNTS
@kinesis_test()
async def test_idle_kinesis_streams_add_little_work(world, count):
    client = await world.kinesis()
    service, busy = client.host.app.service, await subscribed(client, "s")

    async def message():
        await client.put(b"x")
        await next_records(busy)

    alone = await work_of(service.log, service.cache, message)
    for n in range(count):
        await client.create(f"idle-{n}")
    consumers = [await client.register(name=f"idle-{n}") for n in range(count)]
    idle = [await client.subscribe(each, type_="LATEST") for each in consumers]
    assert await work_of(service.log, service.cache, message) <= 1.2 * alone
    await client.put(b"first", name="idle-70")
    assert await next_records(idle[70]) == [b"first"]


@gateway_test()
async def test_idle_pulsar_topic_stores_its_cursor_and_answers_an_unknown_ack(gateway, monkeypatch):
    monkeypatch.setattr(stored_queue, "_CURSOR_LAG_MAX", 20)
    consumer, log = await gateway.subscribe(), await gateway.scenario.log()
    await asyncio.sleep(SHARED_S)
    for _ in range(200):
        await asyncio.gather(log.append(b"x"), asyncio.sleep(0.03))
    await asyncio.sleep(SHARED_S)
    (queue,) = load_queues(gateway.host.service.loaded_topics()[0].rows.items()).values()
    assert queue.cursor.offset > 100
    (foreign,) = await gateway.send(b"x", topic="other")
    assert await duration(consumer.ack(foreign)) < PROMPT_S


@kinesis_test()
async def test_idle_kinesis_subscriber_advances_and_learns_of_a_split_at_once(world):
    client, second, log = await world.kinesis(), await world.kinesis("second"), await world.log()
    subscription, numbers = await subscribed(client, "s"), []
    for _ in range(4):
        async with asyncio.timeout(5):
            numbers.append(int((await subscription.event()).value["ContinuationSequenceNumber"]))
        await log.append(b"x")
    assert numbers == sorted(set(numbers))
    await second.split(0)
    async with asyncio.timeout(PROMPT_S):
        assert len((await subscription.event()).value["ChildShards"]) == 2


@FAULTS
@PAUSES
@gateway_test()
async def test_pulsar_send_delivery_and_ack_pass_a_writer_of_another_topic(gateway, fault, pause_s):
    consumer, other = await gateway.subscribe(), await gateway.subscribe(topic="other")
    await check_not_delayed(
        gateway.scenario, fault, lambda: pulsar_message(gateway, consumer), pause_s=pause_s
    )
    assert await other.data() == (b"xheld" if fault == "stalled" else b"x") * 3


@FAULTS
@pytest.mark.parametrize("request_", ["subscribe", "seek", "last_id", "backlog"])
@gateway_test()
async def test_pulsar_requests_pass_a_writer_of_another_topic(gateway, fault, request_):
    consumer, numbers = await gateway.subscribe(), itertools.count()
    await gateway.subscribe(topic="other")
    await gateway.send(b"x")
    operations = {
        "subscribe": lambda: gateway.subscribe(topic=f"new-{next(numbers)}"),
        "seek": lambda: consumer.seek(message_publish_time=gateway.host.service.wall_ms()),
        "last_id": consumer.last_id,
        "backlog": gateway.backlog,
    }
    await check_not_delayed(gateway.scenario, fault, operations[request_])


@FAULTS
@PAUSES
@kinesis_test()
async def test_kinesis_put_and_delivery_pass_a_writer_of_another_stream(world, fault, pause_s):
    client = await world.kinesis()
    own, other = await subscribed(client, "s"), await subscribed(client, "other")

    async def message():
        await client.put(b"x")
        assert await next_records(own) == [b"x"]

    await check_not_delayed(world, fault, message, pause_s=pause_s)
    for data in ([b"x", b"held"] if fault == "stalled" else [b"x"]) * 3:
        assert await next_records(other) == [data]


@FAULTS
@kinesis_test()
async def test_kinesis_readers_that_wait_for_a_writer_leave_room_for_others(world, fault):
    client, iterators = await world.kinesis(), []
    for name in ("s", "other"):
        await client.create(name)
    for _ in range(20):
        iterators.append(await client.iterator(type_="LATEST", name="other"))
        await client.put(b"x")
    await hold_offset(world, fault, "other")
    await client.put(b"last", name="other")
    waiting = asyncio.gather(*map(client.read, iterators))
    await asyncio.sleep(PROMPT_S)
    async with asyncio.timeout(PROMPT_S):
        assert await client.data(type_="AT_TIMESTAMP", Timestamp=0) == [b"x"] * 20
    expected = [b"held"] * (fault == "stalled") + [b"last"]
    assert list(map(data_of, await waiting)) == [expected] * 20
