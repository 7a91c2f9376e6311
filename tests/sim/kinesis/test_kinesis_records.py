"""Puts and reads through Kinesis gateways, in a simulated cluster."""

import asyncio
import hashlib

import cbor2
import pytest

from corfu.errors import MissingCodecError, TrimmedError
from corfu.formats.value import Value
from corfu.gateway.core.chunks import CACHE_S
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.types import State
from tests.sim.kinesis.site import CBOR, HALF, JSON, Client, arn, data_of, kinesis_test, shard
from tests.unit.gateway.kinesis.aggregation import aggregate

LOW, HIGH = "a", "b"
"""Partition keys whose hash keys are in the lower and the upper half."""


@pytest.mark.parametrize("content_type", [JSON, CBOR])
@kinesis_test()
async def test_records_are_read_from_the_shard_and_with_the_number_of_their_put(
    scenario, content_type
):
    writer = Client((await scenario.kinesis()).host, content_type)
    reader = Client((await scenario.kinesis("other")).host, content_type)
    await writer.create(shards=3)
    pairs = [(f"ключ{n}", bytes([n]) * n) for n in range(40)]
    results = (await writer.put_many(pairs))["Records"]
    found = {}
    for number in range(3):
        records = await reader.read(await reader.iterator(number))
        numbers = [each["SequenceNumber"] for each in records]
        assert numbers == sorted(set(numbers))
        for each in records:
            digest = hashlib.md5(each["PartitionKey"].encode()).digest()
            assert int.from_bytes(digest) * 3 >> 128 == number
            found[shard(number), each["SequenceNumber"]] = each["PartitionKey"], each["Data"]
    assert [found[each["ShardId"], each["SequenceNumber"]] for each in results] == pairs
    assert len(found) == 40
    unit = 1000 if content_type == CBOR else 1
    assert records[0]["ApproximateArrivalTimestamp"] / unit == pytest.approx(
        scenario.loop.now, abs=1
    )


@pytest.mark.more
@kinesis_test()
async def test_each_iterator_type_starts_at_its_position(scenario):
    client = await scenario.kinesis()
    await client.create()
    await client.put(b"old")
    await asyncio.sleep(100)
    await client.put(b"recent")
    await asyncio.sleep(5)
    time = scenario.loop.now - 1
    put = await client.put_many([("k", b"1"), ("k", b"2"), ("k", b"3")])
    at = {"StartingSequenceNumber": put["Records"][1]["SequenceNumber"]}
    assert await client.data() == [b"old", b"recent", b"1", b"2", b"3"]
    assert await client.data(0, "AT_SEQUENCE_NUMBER", **at) == [b"2", b"3"]
    assert await client.data(0, "AFTER_SEQUENCE_NUMBER", **at) == [b"3"]
    assert await client.data(0, "AT_TIMESTAMP", Timestamp=time) == [b"1", b"2", b"3"]
    assert len(await client.data(0, "AT_TIMESTAMP", Timestamp=0)) == 5
    tagged = cbor2.CBORTag(1, int(time * 1000))
    assert len(await Client(client.host, CBOR).data(0, "AT_TIMESTAMP", Timestamp=tagged)) == 3
    (listed,) = await client.shards()
    first = listed["SequenceNumberRange"]["StartingSequenceNumber"]
    assert len(await client.data(0, "AFTER_SEQUENCE_NUMBER", StartingSequenceNumber=first)) == 5


@kinesis_test()
async def test_latest_iterator_gets_the_records_put_before_its_first_use(scenario):
    client = await scenario.kinesis()
    await client.create()
    await client.put(b"before")
    iterator = await client.iterator(0, "LATEST")
    await client.put(b"after")
    assert data_of(await client.read(iterator)) == [b"after"]


@kinesis_test()
async def test_limit_pages_within_an_entry_and_each_iterator_works_at_any_gateway(scenario):
    clients = [await scenario.kinesis("a"), await scenario.kinesis("b")]
    await clients[0].create(shards=2)
    await clients[0].put_many([((LOW, HIGH)[n % 2], b"%d" % n) for n in range(10)])
    iterator, pages = await clients[1].iterator(), []
    for turn in range(4):
        page = await clients[turn % 2]("GetRecords", ShardIterator=iterator, Limit=2)
        pages.append((b"".join(data_of(page["Records"])), page["MillisBehindLatest"] > 0))
        iterator = page["NextShardIterator"]
    assert pages == [(b"02", True), (b"46", True), (b"8", False), (b"", False)]


@pytest.mark.more
@kinesis_test()
async def test_foreign_sequence_numbers_and_iterators_are_refused(scenario):
    client = await scenario.kinesis()
    await client.create(shards=2)
    own = int((await client.put(b"x", LOW))["SequenceNumber"])
    other = (await client.put(b"x", HIGH))["SequenceNumber"]
    amazons = "49590338271490256608559692538361571095921575989136588898"
    fields = {"StreamName": "s", "ShardId": shard(0), "ShardIteratorType": "AT_SEQUENCE_NUMBER"}
    for number in (other, amazons, str(own + (2 << 69)), "0", "9" * 129, None):
        error = await client.error("GetShardIterator", **fields, StartingSequenceNumber=number)
        assert error == "InvalidArgumentException"
    iterator = await client.iterator()
    for text in ("x", "é", "AAAA", iterator[:8] + iterator[12:]):
        assert await client.error("GetRecords", ShardIterator=text) == "InvalidArgumentException"
    error = await client.error("GetRecords", ShardIterator=iterator, StreamARN=arn("t"))
    assert error == "InvalidArgumentException"


@kinesis_test()
async def test_recreated_stream_has_no_old_records_and_refuses_old_iterators(scenario):
    client, other = await scenario.kinesis(), await scenario.kinesis("other")
    await client.create()
    number = (await other.put(b"old"))["SequenceNumber"]
    iterator = await client.iterator()
    await client("DeleteStream", StreamName="s")
    for _ in range(2):
        error = await other.error("PutRecord", StreamName="s", Data=b"", PartitionKey="k")
        assert error == "ResourceNotFoundException"
    assert await client.error("GetRecords", ShardIterator=iterator) == "ResourceNotFoundException"
    await client.create()
    await other.put(b"new")
    assert await client.error("GetRecords", ShardIterator=iterator) == "ResourceNotFoundException"
    assert await client.data() == [b"new"]
    fields = {"ShardIteratorType": "AT_SEQUENCE_NUMBER", "StartingSequenceNumber": number}
    error = await client.error("GetShardIterator", StreamName="s", ShardId=shard(0), **fields)
    assert error == "InvalidArgumentException"


@kinesis_test()
async def test_native_and_kinesis_clients_share_records(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    stream = log.stream("s")
    await stream.append(None, key=LOW, time=5.0)
    await stream.append(b"binary", key=b"\xff\xfe", headers={"kinesis.hash": "7"})
    await stream.append(b"invalid header", key=LOW, headers={"kinesis.hash": str(2**128)})
    await stream.append(b"no key", headers={"kinesis.hash": "7"})
    put = await client.put(b"explicit", HIGH, ExplicitHashKey="1")
    native = [record async for record in stream.scan()]
    assert (native[-1].key, native[-1].headers) == (b"b", (("kinesis.hash", b"1"),))
    assert (put["ShardId"], len(await client.shards())) == (shard(0), 4)
    records = await client.read(await client.iterator())
    assert [(each["PartitionKey"], each["Data"]) for each in records] == [
        (LOW, b""),
        ("//4=", b"binary"),
        (LOW, b"invalid header"),
        (str(native[3].slot), b"no key"),
        (HIGH, b"explicit"),
    ]
    assert records[0]["ApproximateArrivalTimestamp"] != 5.0

    guarded = await guarded_stream(log, "guarded")
    await guarded.append(b"native", key=LOW)
    await client.put_many([(LOW, b"put")], name="guarded")
    assert await client.data(name="guarded") == [b"native", b"put"]
    await log.table("table").put("k", "read only")
    for name, expected in (("table", "InvalidArgument"), ("missing", "ResourceNotFound")):
        error = await client.error("PutRecord", StreamName=name, Data=b"", PartitionKey="k")
        assert error == f"{expected}Exception"
    internal = await client.error("ListShards", StreamARN=arn("kinesis:streams"))
    assert internal == "ResourceNotFoundException"
    assert await log.streams() == ["guarded", "s", "table"]


@kinesis_test()
async def test_aggregate_is_unpacked_and_its_records_follow_their_own_keys(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create(shards=2)
    packed = aggregate([(LOW, None, b"1"), (HIGH, None, b"2"), (LOW, HALF, b"3")])
    damaged = packed[:-1] + b"?"
    put = await client.put_many([(LOW, packed), (LOW, damaged)])
    assert [each["ShardId"] for each in put["Records"]] == [shard(0), shard(0)]
    records = await client.read(await client.iterator())
    assert [(e["SequenceNumber"], e["Data"]) for e in records] == [
        (put["Records"][0]["SequenceNumber"], b"1"),
        (put["Records"][1]["SequenceNumber"], damaged),
    ]
    assert await client.data(1) == [b"2", b"3"]
    assert [record.key async for record in log.stream("s").scan()] == [b"a", b"b", b"a", b"a"]


@pytest.mark.more
@kinesis_test()
async def test_put_records_fails_from_the_first_failed_entry_on(scenario):
    client = Client((await scenario.kinesis()).host, CBOR)
    await client.create()
    backend = client.host.app.service.log.internals.backend
    append = backend.append

    async def append_then_stop_the_unit(*arguments):
        positions = await append(*arguments)
        scenario.units[0].kill()
        return positions

    backend.append = append_then_stop_the_unit
    put = await client.put_many([("k" * 256, b"%d" % n) for n in range(500)])
    codes = [each.get("ErrorCode") for each in put["Records"]]
    done = codes.count(None)
    assert 0 < done < 500
    assert codes == [None] * done + ["InternalFailure"] * put["FailedRecordCount"]
    error = await client.error("PutRecord", StreamName="s", Data=b"", PartitionKey="k")
    assert error == "InternalFailureException"


@pytest.mark.more
@kinesis_test()
async def test_dry_run_validates_and_writes_nothing(scenario):
    client = await scenario.kinesis()
    record = {"Data": b"x", "PartitionKey": "k"}
    error = await client.error("PutRecord", StreamName="s", **record, DryRun=True)
    assert error == "ResourceNotFoundException"
    await client.create()
    for operation, fields in (("PutRecord", record), ("PutRecords", {"Records": [record]})):
        error = await client.error(operation, StreamName="s", **fields, DryRun=True)
        assert error == "DryRunOperationException"
    assert await client.data() == []


@pytest.mark.more
@kinesis_test()
async def test_readers_of_all_shards_share_one_read_and_the_cache_is_freed(scenario):
    client = await scenario.kinesis()
    service = client.host.app.service
    await client.create(shards=8)
    await client.put_many([(str(n), b"x") for n in range(100)])
    iterators = [await client.iterator(number) for number in range(8)]
    before = service.log.stats.records_read
    found = await asyncio.gather(*map(client.read, iterators[:4]))
    found += [await client.read(each) for each in iterators[4:]]
    assert sum(map(len, found)) == 100
    assert 100 <= service.log.stats.records_read - before <= 101
    await asyncio.sleep(2 * CACHE_S)
    assert service.cache.size_bytes == 0


@pytest.mark.more
@kinesis_test()
async def test_trimmed_position_continues_at_the_trim_mark(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create()
    await client.put(b"trimmed")
    iterator = await client.iterator()
    assert data_of(await client.read(iterator)) == [b"trimmed"]
    await log.trim(await log.tail(), force=True)
    await client.put(b"kept")
    assert data_of(await client.read(iterator)) == [b"kept"]


@pytest.mark.more
@kinesis_test()
async def test_gateway_starts_after_a_trim_of_its_table_only_if_told_to_skip(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create(shards=2)
    await log.trim(await log.tail(), force=True)
    await client.put(b"kept", LOW)
    with pytest.raises(TrimmedError):
        await scenario.kinesis("strict")
    lenient = await scenario.kinesis("lenient", on_lost="skip")
    assert (len(await lenient.shards()), await lenient.data()) == (4, [b"kept"])


@pytest.mark.more
@kinesis_test()
async def test_lost_entry_is_skipped_and_counted(scenario):
    client = await scenario.kinesis()
    log = client.host.app.service.log
    await client.create()
    for data in (b"1", b"lost", b"2"):
        await client.put(data)
    scan = log.internals.scanner.joined_scan

    async def scan_with_loss(*arguments):
        async for values in scan(*arguments):
            yield [Value(e.offset, State.LOST) if b"lost" in list(e.records) else e for e in values]

    log.internals.scanner.joined_scan = scan_with_loss
    assert await client.data() == [b"1", b"2"]
    assert client.host.app.report("", "").kinesis.counters.lost_entries == 1


@kinesis_test()
async def test_gateway_reports_requests_that_keep_failing(scenario):
    client = await scenario.kinesis()
    log = client.host.app.service.log
    await client.create()
    await client.put(b"compressed")

    async def scan_without_dictionary(*_):
        raise MissingCodecError(1, "", 7)
        yield

    log.internals.scanner.joined_scan = scan_without_dictionary
    for _ in range(8):
        with pytest.raises(Exception, match="zstd dictionary"):
            await client.data()
        await asyncio.sleep(5)
    assert log.tasks.oldest.age_s >= 30
    assert "zstd dictionary" in log.tasks.oldest.obstacle
