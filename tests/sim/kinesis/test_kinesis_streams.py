"""Streams, shard listings, tags, retention and HTTP limits of Kinesis gateways, in simulation."""

import asyncio

import pytest

from corfu.admin.services import read_services
from corfu.gateway.core.http_exchange import BODY_S, STALL_S
from corfu.gateway.core.kinesis_rows import TABLE
from corfu.gateway.core.memory import STALLED_S
from corfu.gateway.kinesis import aggregates
from corfu.messages import REPORT_VALID_S, ServiceState, StreamPolicy
from corfu.transactional.tables import Table
from tests.sim.kafka.turns import calls_per_turn
from tests.sim.kinesis.site import (
    CBOR,
    JSON,
    Client,
    Exchange,
    RefusedError,
    arn,
    error_of,
    kinesis_test,
    shard,
)
from tests.unit.gateway.kinesis.aggregation import aggregate

INVALID, NOT_FOUND = "InvalidArgumentException", "ResourceNotFoundException"
IN_USE, THROTTLED = "ResourceInUseException", "ProvisionedThroughputExceededException"


async def summary(client, name="s"):
    return (await client("DescribeStreamSummary", StreamARN=arn(name)))["StreamDescriptionSummary"]


@kinesis_test()
async def test_streams_are_created_once_listed_in_pages_and_deleted(scenario):
    client, other = await scenario.kinesis(), await scenario.kinesis("other")
    log = await scenario.log()
    racing = (each.error("CreateStream", StreamName="b", ShardCount=3) for each in (client, other))
    assert set(await asyncio.gather(*racing)) == {None, IN_USE}
    await client("CreateStream", StreamName="c", StreamModeDetails={"StreamMode": "ON_DEMAND"})
    await log.stream("a").append(b"native")
    await log.stream("n" * 129).create()
    for fields, expected in (
        ({"StreamName": "a"}, IN_USE),
        ({"StreamName": ".."}, INVALID),
        ({"StreamName": "x", "RecordDistributionStrategy": "AUTO"}, INVALID),
        ({"StreamName": "x", "ShardCount": 10**15}, "LimitExceededException"),
    ):
        assert await client.error("CreateStream", **fields) == expected
    first = await other("ListStreams", Limit=2)
    rest = await client("ListStreams", NextToken=first["NextToken"])
    assert [(e["StreamNames"], e["HasMoreStreams"]) for e in (first, rest)] == [
        (["a", "b"], True),
        (["c"], False),
    ]
    assert (await client("DescribeLimits"))["OpenShardCount"] == 4 + 3 + 4
    await other(
        "UpdateStreamMode", StreamARN=arn("b"), StreamModeDetails={"StreamMode": "ON_DEMAND"}
    )
    assert (await summary(client, "b"))["StreamModeDetails"] == {"StreamMode": "ON_DEMAND"}
    page = await client("DescribeStream", StreamName="b", Limit=1, ExclusiveStartShardId=shard(0))
    assert [each["ShardId"] for each in page["StreamDescription"]["Shards"]] == [shard(1)]
    assert page["StreamDescription"]["HasMoreShards"]
    assert await client.error("DescribeStream", StreamName="b", StreamARN=arn("c")) == INVALID
    assert await client.error("DescribeStream") == INVALID

    await client("DeleteStream", StreamName="a")
    assert (await other("ListStreams"))["StreamNames"] == ["b", "c"]
    assert await other.error("DeleteStream", StreamName="a") == NOT_FOUND
    assert [record.data async for record in log.stream("a").scan()] == [b"native"]


@pytest.mark.more
@kinesis_test()
async def test_stream_whose_gateway_died_after_writing_its_row_is_completed_by_another(scenario):
    client, other = await scenario.kinesis(), await scenario.kinesis("other")
    catalog = client.host.app.service.catalog
    update = catalog.update

    async def update_then_hang(*arguments):
        await update(*arguments)
        await asyncio.Future()

    catalog.update = update_then_hang
    client.begin("CreateStream", StreamName="s", ShardCount=2)
    await asyncio.sleep(1)
    client.host.kill()
    assert (await other("ListStreams"))["StreamNames"] == ["s"]
    assert (await other.put(b"x"))["ShardId"] == shard(1)


@pytest.mark.more
@kinesis_test()
async def test_each_shard_filter_selects_its_shards(scenario):
    async def numbers(type_, **more):
        listed = await client.shards(ShardFilter={"Type": type_, **more})
        return [int(each["ShardId"][8:]) for each in listed]

    client, log = await scenario.kinesis(), await scenario.log()
    await client.create()
    await asyncio.sleep(1)
    await client.split(0)
    between, offset = scenario.loop.now + 1, await log.tail()
    await client.put(b"x")
    await asyncio.sleep(2)
    await client(
        "MergeShards", StreamName="s", ShardToMerge=shard(2), AdjacentShardToMerge=shard(1)
    )
    assert await numbers("FROM_TRIM_HORIZON") == [0, 1, 2, 3]
    assert await numbers("AT_TRIM_HORIZON") == await numbers("AT_TIMESTAMP", Timestamp=0) == [0]
    assert await numbers("AT_LATEST") == [3]
    assert await numbers("AFTER_SHARD_ID", ShardId=shard(1)) == [2, 3]
    assert await numbers("AT_TIMESTAMP", Timestamp=between) == [1, 2]
    assert await numbers("FROM_TIMESTAMP", Timestamp=between) == [1, 2, 3]
    merged = (await client.shards(ExclusiveStartShardId=shard(2)))[0]
    assert (merged["ParentShardId"], merged["AdjacentParentShardId"]) == (shard(2), shard(1))
    since = {"Type": "FROM_TIMESTAMP", "Timestamp": between}
    first = await client("ListShards", StreamName="s", ShardFilter=since, MaxResults=2)
    rest = await Client(client.host, CBOR)("ListShards", NextToken=first["NextToken"])
    assert ([e["ShardId"] for e in rest["Shards"]], "NextToken" in rest) == ([shard(3)], False)
    for type_ in ("AFTER_SHARD_ID", "AT_TIMESTAMP"):
        assert (
            await client.error("ListShards", StreamName="s", ShardFilter={"Type": type_}) == INVALID
        )

    await log.trim(offset, force=True)
    assert await numbers("AT_TRIM_HORIZON") == await numbers("AT_TIMESTAMP", Timestamp=0) == [1, 2]
    await client.split(3)
    assert [each.number for each in client.host.app.service.catalog.row("s").shards] == [
        1,
        2,
        3,
        4,
        5,
    ]


@pytest.mark.more
@kinesis_test()
async def test_concurrent_tag_changes_at_two_gateways_all_count(scenario):
    clients = [await scenario.kinesis("a"), await scenario.kinesis("b")]
    client = clients[0]
    await client.create(Tags={"first": ""})
    await asyncio.gather(
        *(clients[n % 2]("AddTagsToStream", StreamName="s", Tags={f"t{n}": "v"}) for n in range(6))
    )
    await client("RemoveTagsFromStream", StreamName="s", TagKeys=["t0", "absent"])
    await client("UntagResource", ResourceARN=arn("s"), TagKeys=["t5"])
    page = await client("ListTagsForStream", StreamName="s", ExclusiveStartTagKey="first", Limit=3)
    assert ([each["Key"] for each in page["Tags"]], page["HasMoreTags"]) == (
        ["t1", "t2", "t3"],
        True,
    )
    many = {str(n): "" for n in range(46)}
    assert await client.error("TagResource", ResourceARN=arn("s"), Tags=many) == INVALID
    consumer = await client.register()
    await client("TagResource", ResourceARN=consumer, Tags={"own": "1"})
    listed = await clients[1]("ListTagsForResource", ResourceARN=consumer)
    assert listed["Tags"] == [{"Key": "own", "Value": "1"}]
    assert len((await client("ListTagsForResource", ResourceARN=arn("s")))["Tags"]) == 5


async def set_retention(client, direction, hours, name="s"):
    operation = f"{direction}StreamRetentionPeriod"
    return await client.error(operation, StreamName=name, RetentionPeriodHours=hours)


@pytest.mark.more
@kinesis_test()
async def test_retention_period_is_validated_and_reported_without_the_archive(scenario):
    client = await scenario.kinesis()
    await client.create()
    changes = [("Increase", 48), ("Increase", 30), ("Decrease", 23), ("Increase", 8761)]
    assert [await set_retention(client, *each) for each in changes] == [None, *[INVALID] * 3]
    assert await set_retention(client, "Decrease", 30) is None
    assert (await summary(client))["RetentionPeriodHours"] == 30


@pytest.mark.more
@kinesis_test(archivers=1)
async def test_retention_and_deletion_remove_only_records_of_streams_from_create_stream(scenario):
    async def policy(name):
        ids = await log.stream_ids(scenario.deadline())
        return (await log.archive.state_of(ids[name], scenario.deadline())).policy

    log = await scenario.archive_on()
    client = await scenario.kinesis()
    await log.stream("native").append(b"kept")
    for name in ("s", "special"):
        await client.create(name)
        await client.put(b"record", name=name)
    assert await policy("s") == StreamPolicy(inherits=False, time_s=24 * 3600)
    assert await set_retention(client, "Increase", 48) is None
    assert await set_retention(client, "Increase", 48, "native") == INVALID
    assert ((await policy("s")).time_s, await policy("native")) == (48 * 3600, StreamPolicy())
    await log.stream("special").retain(forever=True)
    assert await set_retention(client, "Decrease", 24, "special") == INVALID

    iterator = await client.iterator()
    await log.stream("s").retain(time=5)
    assert (await summary(client))["RetentionPeriodHours"] == 1
    await asyncio.sleep(12)
    await scenario.run_archive(log)
    await client.put(b"new")
    assert [each["Data"] for each in await client.read(iterator)] == [b"new"]

    for name in ("s", "special", "native"):
        await client("DeleteStream", StreamName=name)
    await scenario.run_archive(log)
    assert await log.streams() == ["native", "special"]
    for name in ("s", "native"):
        await client.create(name)
    assert await policy("native") == StreamPolicy()
    assert (await client("ListStreams"))["StreamNames"] == ["native", "s"]
    assert await log.streams() == ["native", "s", "special"]
    scan = log.scan(streams=["s", "special", "native"])
    assert [record.stream async for record in scan] == ["native", "special"]


@pytest.mark.more
@kinesis_test(archivers=1)
async def test_stream_that_a_native_group_reads_is_in_use_and_is_not_deleted(scenario):
    log, client = await scenario.archive_on(), await scenario.kinesis()
    await client.create()
    async with log.group("readers", streams=["s"]):
        with pytest.raises(RefusedError, match=r"400 ResourceInUseException: .* readers"):
            await client("DeleteStream", StreamName="s")
    assert (await summary(client))["StreamStatus"] == "ACTIVE"


@pytest.mark.more
@kinesis_test()
async def test_unreadable_row_fails_only_its_stream(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create("s")
    await client.create("t")
    await Table(log.internals, TABLE, "raise").put("s", b'{"format":2}')
    assert await client.error("ListShards", StreamName="s") == "InternalFailureException"
    assert len(await client.shards("t")) == 1


@kinesis_test()
async def test_unsupported_and_malformed_requests_are_refused_by_name(scenario):
    client = await scenario.kinesis()
    with pytest.raises(
        RefusedError, match=r"400 UnknownOperationException: .* StartStreamEncryption"
    ):
        await Client(client.host, CBOR)("StartStreamEncryption", StreamName="s")
    headers, body = client.prepare("ListStreams")
    for changed, method, expected in (
        ({}, "GET", "UnknownOperationException"),
        ({"x-amz-target": "DynamoDB_20120810.ListStreams"}, "POST", "UnknownOperationException"),
        ({"content-type": "text/plain\xff"}, "POST", "SerializationException"),
        ({"content-type": f"{JSON}; charset=utf-8", "content-length": "²"}, "POST", None),
    ):
        assert await error_of(Exchange(client.host, headers | changed, [body], method)) == expected


@pytest.mark.more
@kinesis_test()
async def test_oversized_and_slow_bodies_are_refused_and_their_memory_is_returned(scenario):
    client = await scenario.kinesis(buffer_bytes_max=3 << 20)
    host, megabyte = client.host, b" " * (1 << 20)
    headers, _ = client.prepare("ListStreams")
    began = scenario.loop.now
    announced = Exchange(host, headers | {"content-length": str(10**12)}, [], is_complete=False)
    for exchange in (announced, Exchange(host, headers, [megabyte] * 5)):
        assert await error_of(exchange) == "ValidationException"
    assert scenario.loop.now == began

    slow = [Exchange(host, headers, [megabyte], is_complete=False) for _ in range(2)]
    slow[0].hang_up()
    assert await error_of(slow[1]) == "RequestTimeoutException"
    assert slow[1].status == 503
    assert scenario.loop.now - began == pytest.approx(BODY_S, abs=0.1)

    slow = [Exchange(host, headers, [megabyte], is_complete=False) for _ in range(3)]
    await asyncio.sleep(1)
    assert await client.error("ListStreams") is None
    large = [b"{}", megabyte[2:]]
    assert await error_of(Exchange(host, headers, large)) == THROTTLED
    await asyncio.sleep(STALLED_S)
    assert await error_of(Exchange(host, headers, large)) is None
    assert [each.held_bytes for each in host.app.budgets] == [0, 0]


@pytest.mark.more
@kinesis_test()
async def test_readers_that_stall_hold_bounded_memory_and_are_dropped(scenario):
    client = await scenario.kinesis(buffer_bytes_max=700_000)
    await client.create()
    await client.put(bytes(300_000))
    iterator = await client.iterator()
    stalled = client.begin("GetRecords", ShardIterator=iterator)
    stalled.has_room.clear()
    await asyncio.sleep(1)
    assert await client.error("GetRecords", ShardIterator=iterator) == THROTTLED
    await client.put(b"writers are not affected")
    await asyncio.sleep(STALLED_S)
    assert stalled.is_over
    assert len(await client.read(iterator)) == 2
    stalled = client.begin("GetRecords", ShardIterator=iterator)
    stalled.has_room.clear()
    await asyncio.sleep(STALL_S - 1)
    assert not stalled.is_over
    await asyncio.sleep(2)
    assert stalled.is_over


@pytest.mark.more
@kinesis_test()
async def test_large_aggregate_is_unpacked_in_many_turns(scenario, monkeypatch):
    client, data = await scenario.kinesis(), [b"%d" % n for n in range(9000)]
    await client.create()
    numbers = calls_per_turn(scenario, monkeypatch, aggregates, "_varint")
    await client.put(aggregate([("k", None, each) for each in data]))
    assert max(numbers) < sum(numbers) / 10
    assert await client.data() == data


@pytest.mark.more
@kinesis_test()
async def test_leader_lists_a_gateway_with_its_counters_until_it_dies(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create()
    await client.put(b"data")
    await client.data()
    await client.error("ListShards", StreamName="missing")
    await asyncio.sleep(2.5)
    (service,) = await read_services(log)
    gateway = service.report.kinesis
    counters = gateway.counters
    assert (gateway.url, counters.requests, counters.refused) == ("http://kinesis", 5, 1)
    assert (counters.bytes_put, counters.records_read, counters.bytes_read) == (5, 1, 5)
    client.host.kill()
    await asyncio.sleep(REPORT_VALID_S)
    assert [each.state for each in await read_services(log)] == [ServiceState.SILENT]
