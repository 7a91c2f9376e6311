"""Resharding and enhanced fan-out of Kinesis gateways, also under faults, in simulation."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress

import pytest

from corfu.gateway.kinesis.catalog import StreamCatalog
from corfu.gateway.kinesis.handlers import subscriptions
from tests.sim.kinesis.site import (
    CBOR,
    HALF,
    Client,
    KinesisScenario,
    RefusedError,
    arn,
    data_of,
    kinesis_test,
    shard,
)
from tests.size import sized

pytestmark = pytest.mark.sized


@kinesis_test()
async def test_split_at_one_gateway_decides_the_next_put_and_read_at_another(scenario):
    client, other = await scenario.kinesis(), await scenario.kinesis("other")
    await client.create()
    await other.put(b"before")
    iterator = await other.iterator()
    await client.split(0)
    assert (await other.put(b"after"))["ShardId"] == shard(2)
    page = await other("GetRecords", ShardIterator=iterator)
    assert (data_of(page["Records"]), "NextShardIterator" in page) == ([b"before"], False)
    assert [(e["ShardId"], e["ParentShards"]) for e in page["ChildShards"]] == [
        (shard(1), [shard(0)]),
        (shard(2), [shard(0)]),
    ]
    assert await client.data(2) == [b"after"]
    assert await client.data(0, "LATEST") == []
    end = (await client.shards())[0]["SequenceNumberRange"]["EndingSequenceNumber"]
    assert await client.data(0, "AFTER_SEQUENCE_NUMBER", StartingSequenceNumber=end) == []


@kinesis_test()
async def test_reader_at_a_gateway_that_has_not_seen_a_split_stops_at_the_boundary(scenario):
    client, other = await scenario.kinesis(), await scenario.kinesis("other")
    await client.create()
    for _ in range(3):
        await client.put(b"before")
    iterator = await other.iterator()
    await client.split(0)
    await client.put(b"after")
    assert data_of(await other.read(iterator)) == [b"before"] * 3


@pytest.mark.more
@kinesis_test()
async def test_invalid_splits_and_merges_change_nothing(scenario):
    client = await scenario.kinesis()
    await client.create(shards=3)
    await client.split(0, "1")
    before = await client.shards()
    for number, at, expected in (
        (0, "5", "ResourceInUse"),
        (9, "5", "ResourceNotFound"),
        (4, "1", "InvalidArgument"),
        (4, HALF, "InvalidArgument"),
    ):
        fields = {"ShardToSplit": shard(number), "NewStartingHashKey": at}
        assert await client.error("SplitShard", StreamName="s", **fields) == f"{expected}Exception"
    for pair in ((3, 1), (1, 1)):
        fields = {"ShardToMerge": shard(pair[0]), "AdjacentShardToMerge": shard(pair[1])}
        error = await client.error("MergeShards", StreamName="s", **fields)
        assert error == "InvalidArgumentException"
    assert await client.shards() == before


@pytest.mark.more
@kinesis_test(archivers=1)
async def test_boundaries_survive_the_compaction_of_the_table(scenario):
    log = await scenario.archive_on()
    client = await scenario.kinesis()
    await client.create()
    await client.put(b"parent")
    await client.split(0)
    await client.put(b"child")
    between = await log.tail()
    await client("AddTagsToStream", StreamName="s", Tags={"later": "version"})
    before = await client.shards()
    await scenario.run_archive(log)
    late = await scenario.kinesis("late")
    assert await late.shards() == before
    assert (await late.data(0), await late.data(2)) == ([b"parent"], [b"child"])

    # The only version of the row that is left lies beyond the offset that this catalog needs.
    service = late.host.app.service
    lagging = StreamCatalog(service.log, service.catalog.table, "raise")
    await late.host.spawn(lagging.reach(between, scenario.deadline()))
    assert lagging.row("s") == service.catalog.row("s")


@pytest.mark.more
@kinesis_test()
async def test_consumers_are_registered_listed_and_block_deletion(scenario):
    client = await scenario.kinesis()
    await client.create()
    first, _ = await client.register("a"), await client.register("b")
    stream = {"StreamARN": arn("s")}
    for operation, fields, expected in (
        ("RegisterStreamConsumer", stream | {"ConsumerName": "a"}, "ResourceInUse"),
        ("DeleteStream", stream, "ResourceInUse"),
        ("DescribeStreamConsumer", stream, "InvalidArgument"),
        ("DescribeStreamConsumer", {"ConsumerARN": first + "0"}, "ResourceNotFound"),
    ):
        assert await client.error(operation, **fields) == f"{expected}Exception"
    described = await client("DescribeStreamConsumer", **stream, ConsumerName="a")
    assert described["ConsumerDescription"]["ConsumerARN"] == first
    page = await client("ListStreamConsumers", **stream, MaxResults=1)
    rest = await client("ListStreamConsumers", **stream, NextToken=page["NextToken"])
    assert [each["ConsumerName"] for each in page["Consumers"] + rest["Consumers"]] == ["a", "b"]

    subscription = await client.subscribe(first)
    await subscription.event()
    await client("DeregisterStreamConsumer", ConsumerARN=first)
    assert (await subscription.event()).name == "ResourceNotFoundException"
    assert await subscription.event() is None
    await client("DeleteStream", **stream, EnforceConsumerDeletion=True)


@kinesis_test()
async def test_subscription_pushes_records_at_once_and_ends_with_its_children(scenario):
    client, writer = Client((await scenario.kinesis()).host, CBOR), await scenario.kinesis("other")
    await writer.create()
    await writer.put(b"old")
    subscription = await client.subscribe(await client.register())
    assert data_of((await subscription.event()).value["Records"]) == [b"old"]
    for data in (b"1", b"2"):
        await asyncio.sleep(1.3)
        await writer.put(data)
        began = scenario.loop.now
        assert data_of((await subscription.event()).value["Records"]) == [data]
        assert scenario.loop.now - began < 0.005
    await writer.split(0)
    last = (await subscription.event()).value
    assert (len(last["ChildShards"]), "ContinuationSequenceNumber" in last) == (2, False)
    assert await subscription.event() is None
    assert client.host.app.service.followers.subscriptions == 0


@pytest.mark.more
@kinesis_test()
async def test_idle_subscription_has_heartbeats_whose_numbers_skip_no_record(scenario):
    client = await scenario.kinesis()
    await client.create()
    consumer = await client.register()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subscriptions, "SUBSCRIPTION_S", 11)
        subscription, times = await client.subscribe(consumer, 0, "LATEST"), []
        while event := await subscription.event():
            times.append(scenario.loop.now)
            number = event.value["ContinuationSequenceNumber"]
    assert [each - times[0] for each in times] == pytest.approx([0, 4.5, 9], abs=0.13)
    await client.put(b"next")
    for type_ in ("AT_SEQUENCE_NUMBER", "AFTER_SEQUENCE_NUMBER"):
        subscription = await client.subscribe(consumer, 0, type_, SequenceNumber=number)
        assert data_of((await subscription.event()).value["Records"]) == [b"next"]
        subscription.hang_up()
    await asyncio.sleep(0.1)
    assert client.host.app.service.followers.subscriptions == 0


@pytest.mark.more
@kinesis_test()
async def test_subscription_fails_while_the_cluster_is_down(scenario):
    client = await scenario.kinesis()
    await client.create()
    subscription = await client.subscribe(await client.register())
    await subscription.event()
    scenario.replicas[0].kill()
    assert (await subscription.event()).name == "InternalFailureException"


class Workload:
    """Writers, reshardings, and readers that finish parents before children, as KCL does."""

    def __init__(self, scenario, clients, seed):
        self.scenario, self.clients, self.rng = scenario, clients, random.Random(seed)
        self.acknowledged, self.is_running = {}, True
        self.read = {"poll": {}, "subscribe": {}}

    async def retried(self, call):
        while True:
            try:
                return await call(self.rng.choice(self.clients))
            except RefusedError as error:
                if error.type not in ("Disconnected", "InternalFailureException"):
                    raise
            await asyncio.sleep(0.1)

    async def write(self, writer):
        count = 0
        while self.is_running:
            pairs = [(f"{writer}.{self.rng.randrange(4)}", b"%d" % (count + n)) for n in range(3)]
            count += len(pairs)
            while pairs:
                reply = await self.retried(lambda client, left=pairs: client.put_many(left))
                for result in reply["Records"][: len(pairs) - reply["FailedRecordCount"]]:
                    self.acknowledged[result["ShardId"], result["SequenceNumber"]] = pairs.pop(0)
            await asyncio.sleep(self.rng.uniform(0, 0.4))

    async def reshard(self):
        while self.is_running:
            await self.retried(lambda client: client.scale(self.rng.randint(1, 3)))
            await asyncio.sleep(self.rng.uniform(0.2, 2))

    async def disturb(self):
        hosts = [client.host for client in self.clients]
        for kind in self.rng.sample(["kill", "pause", "unit", "leader"], 4):
            await asyncio.sleep(1)
            host, pause_s = self.rng.choice(hosts), self.rng.uniform(0.3, 2)
            if kind == "pause":
                host.group.pause()
                await asyncio.sleep(pause_s)
                host.group.resume()
                continue
            servers = self.scenario.units if kind == "unit" else self.scenario.leaders()
            victim = host if kind == "kill" else self.rng.choice(servers or self.scenario.replicas)
            victim.kill()
            await asyncio.sleep(pause_s)
            await victim.start() if kind == "kill" else victim.start()
        await asyncio.sleep(1)
        self.is_running = False

    async def consume(self, mode, consumer):
        finished, started = defaultdict(asyncio.Event), {shard(0)}

        async def read_shard(id_, parents):
            for parent in parents:
                await finished[parent].wait()
            reading = self.poll if mode == "poll" else self.subscribe
            async for page in reading(int(id_[8:]), consumer):
                for record in page["Records"]:
                    place = id_, record["SequenceNumber"]
                    assert place not in self.read[mode]
                    self.read[mode][place] = record["PartitionKey"], record["Data"]
            finished[id_].set()
            for child in page["ChildShards"]:
                if child["ShardId"] not in started:
                    started.add(child["ShardId"])
                    group.create_task(read_shard(child["ShardId"], child["ParentShards"]))

        async with asyncio.TaskGroup() as group:
            group.create_task(read_shard(shard(0), ()))

    async def poll(self, number, _consumer):
        iterator = await self.retried(lambda client: client.iterator(number))
        while iterator:
            fields = {"ShardIterator": iterator, "Limit": self.rng.randint(2, 30)}
            page = await self.retried(lambda client, fields=fields: client("GetRecords", **fields))
            yield page
            if (iterator := page.get("NextShardIterator")) and not page["MillisBehindLatest"]:
                await asyncio.sleep(0.3)

    async def subscribe(self, number, consumer):
        start = {"type_": "TRIM_HORIZON"}
        while True:
            events = await self.retried(lambda c, at=start: c.subscribe(consumer, number, **at))
            while (event := await events.event()) and event.name == "SubscribeToShardEvent":
                yield event.value
                if "ChildShards" in event.value:
                    return
                at = event.value["ContinuationSequenceNumber"]
                start = {"type_": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": at}


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 2, 60)))
def test_readers_get_the_logs_records_once_and_in_key_order_despite_faults(seed):
    async def test_body(scenario):
        clients = [await scenario.kinesis(f"kinesis{n}") for n in range(3)]
        await clients[0].create()
        consumer, work = await clients[0].register(), Workload(scenario, clients, seed)
        readers = asyncio.gather(*(work.consume(mode, consumer) for mode in work.read))
        await asyncio.gather(work.disturb(), work.reshard(), *map(work.write, range(2)))
        stored = [(e.key.decode(), e.data) async for e in (await scenario.log()).stream("s").scan()]
        for _ in range(100):
            if not readers.done() and any(len(each) < len(stored) for each in work.read.values()):
                await asyncio.sleep(0.5)
        readers.cancel()
        with suppress(asyncio.CancelledError):
            await readers
        assert len(work.acknowledged) > 20
        for read in work.read.values():
            assert work.acknowledged.items() <= read.items()
            # A stable sort keeps the order within each key.
            assert sorted(read.values(), key=lambda e: e[0]) == sorted(stored, key=lambda e: e[0])

    options = {"replicas": 3, "chains": 2, "units_per_chain": 2}
    KinesisScenario(archivers=0, seed=seed, **options).play(test_body)
