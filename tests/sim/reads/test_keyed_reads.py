"""`scan(key=)`, `follow(key=)` and `last` in a simulated cluster: their results and their cost."""

import asyncio
from itertools import count
from random import Random

import pytest

from corfu import Compression, LostError, TrimmedError, UnavailableError, UnknownStreamError
from corfu.admin.goal_client import set_goal
from corfu.client.settings import ClientSettings
from corfu.cluster.goals import Goal, GoalKind
from corfu.formats.batches import Codec
from corfu.formats.entry import encode_entry
from corfu.formats.filters import key_filter
from corfu.formats.labels import Label, encode_headers, slot_of
from corfu.tools.cli.data.reading import last_place
from corfu.tools.console.records import records_json
from corfu.tools.lab.sim.gateway import kafka_transactions
from tests.filtering import put, token
from tests.keyed_reads import append_keys, check_keys, listed
from tests.sim import pulsar_clients
from tests.sim.archive.cluster import archive_test, lose_the_chain
from tests.sim.filtered_reads import run
from tests.sim.harness import before_next_call
from tests.sim.inspection import values
from tests.sim.kafka_transactions import started
from tests.sim.kinesis.site import kinesis_test
from tests.sim.large_appends import KEY, run_large
from tests.unit.corfu.batching import RECORDS, entry_of

ROUND_TRIP_S = 0.02


def record_requests(log, delay_s=0.0):
    """Delay each of a client's requests, and return the list that collects their names."""
    names, ask = [], log.endpoint.ask

    async def delayed(to, message, budget_s):
        names.append(type(message).__name__)
        await asyncio.sleep(delay_s)
        return await ask(to, message, budget_s)

    log.endpoint.ask = delayed
    return names


async def check_indexed(log, name):
    """Check that the units' index has no entry of a stream as a candidate for an absent key."""
    only = key_filter([log.directory.known[name]], [b"absent"])
    backend, deadline = log.internals.backend, log.internals.deadline(None)
    assert (await backend.read_last(only, 0, await log.tail(), deadline)).value is None


async def first_call(world, call):
    """Return the result of a new client's first call, and its sequential round trips."""
    async with await world.client()[0].open() as log:
        record_requests(log, ROUND_TRIP_S)
        began = world.loop.now
        return await call(log), int((world.loop.now - began) / ROUND_TRIP_S)


@pytest.mark.more
@pytest.mark.parametrize(("chains", "codec"), [(1, None), (2, "zstd")])
def test_reads_by_key_equal_a_scan_before_and_after_trims(chains, codec):
    async def steps(_world, writer, reader):
        await append_keys(writer)
        requests = record_requests(reader)
        for mark in (0, 9, 12):
            await writer.trim(mark)
            assert len(await check_keys(reader.stream("s"))) == 2 * (12 - mark)
        assert {"ReadKeyed", "ReadLast"} <= set(requests)
        with pytest.raises(TrimmedError):
            await listed(reader.stream("s").scan(0, key="k1"))
        with pytest.raises(UnknownStreamError):
            await reader.stream("missing").last()

    run(steps, chains=chains, client=ClientSettings(compression=Compression(codec)))


@pytest.mark.more
def test_follower_skips_another_key_of_its_hash_slot():
    other = next(key for n in count() if slot_of(key := b"%d" % n) == slot_of(b"k"))

    async def steps(_world, writer, reader):
        stream = writer.stream("s")
        await stream.append(b"old", key="k")
        found = asyncio.create_task(listed(reader.stream("s").follow(key="k", idle_timeout=0.5)))
        for keys in ([other], [other, b"k"], [b"k", other]):
            await asyncio.sleep(0.1)
            await stream.append_many([stream.record(key, key=key) for key in keys])
        assert [each.data for each in await found] == [b"k", b"k"]
        await check_keys(reader.stream("s"))

    run(steps, chains=1)


@pytest.mark.more
def test_kafka_batches_are_read_by_key_whatever_their_partition():
    async def steps(_world, writer, reader):
        await writer.stream("s").append(b"native", key="lamp")
        own = writer.directory.known["s"]
        for slot, codec in ((0, Codec.NONE), (256, Codec.GZIP), (768, Codec.ZSTD)):
            parts = (own, slot, RECORDS), (99, 0, RECORDS), (own, 512, RECORDS[:1])
            await writer.append_entry(entry_of(*parts, codec=codec))
        assert len(await check_keys(reader.stream("s"))) == 13
        for key, rows in (("user-9", 6), ("", 3), ("lamp", 1)):
            table = await reader.stream("s").to_arrow(key=key)
            assert table["key"].to_pylist() == [key.encode()] * rows

    run(steps)


@pytest.mark.more
@archive_test(1, archivers=0)
async def test_aborted_and_open_kafka_transactions_are_not_read(scenario):
    producer = await started(scenario)
    for data in (b"committed", b"aborted", b"open"):
        await producer.write_rows(0, [(b"k", data, (), 0)])
        if data != b"open":
            await producer.end(commits=data == b"committed")
    await asyncio.sleep(1)
    log = await scenario.log()
    records = await check_keys(log.stream(kafka_transactions.TOPIC))
    await check_indexed(log, kafka_transactions.TOPIC)
    assert [(each.key, each.data) for each in records] == [(b"k", b"committed")]


@pytest.mark.more
@pulsar_clients.gateway_test()
async def test_pulsar_messages_are_read_by_their_partition_keys(gateway):
    await gateway.send([(b"a", b"1"), (b"b", b"2"), (b"a", b"3")])
    await gateway.send(b"4", partition_key=b"b", ordering_key=b"a")
    log = await gateway.scenario.log()
    records = await check_keys(log.stream(pulsar_clients.TOPIC))
    await check_indexed(log, pulsar_clients.TOPIC)
    assert [each.key for each in records] == [b"a", b"b", b"a", b"b"]


@pytest.mark.more
@kinesis_test()
async def test_kinesis_records_are_read_by_their_partition_keys(scenario):
    client, log = await scenario.kinesis(), await scenario.log()
    await client.create("s", shards=3)
    await client.put_many([("a", b"1"), ("ключ", b"2")], name="s")
    await client(
        "PutRecord", StreamName="s", PartitionKey="a", Data=b"3", ExplicitHashKey=str(2**127)
    )
    records = await check_keys(log.stream("s"))
    await check_indexed(log, "s")
    assert sorted(each.key.decode() for each in records) == ["a", "a", "ключ"]


@pytest.mark.more
def test_large_appends_are_read_by_key():
    async def steps(_world, writer, reader):
        stream = await append_keys(writer, 3)
        await stream.append_many([stream.record(b"large", key=key) for key in (KEY, "k1")])
        await stream.append(b"small", key="k2")
        assert len(await check_keys(reader.stream("s"))) == 9

    run_large(steps)


@pytest.mark.more
def test_last_waits_for_a_slow_writer_and_fills_a_hole():
    async def steps(_world, writer, reader):
        await writer.stream("s").append(b"old", key="k")
        slow, _ = await token(writer), await token(writer)
        last = asyncio.create_task(reader.stream("s").last(key="k"))
        await asyncio.sleep(0.05)
        headers = encode_headers([Label(writer.directory.known["s"], slot_of(b"k"), b"k")])
        await put(writer, encode_entry([b"slow"], 0, headers), slow)
        assert (await last).data == b"slow"

    run(steps)


@pytest.mark.more
def test_last_fails_in_time_if_a_chain_that_may_have_the_record_is_down():
    async def steps(world, writer, reader):
        await append_keys(writer, 4)
        await reader.stream("s").last()
        for host in world.units[2:4]:
            host.pause()
        began = world.loop.now
        with pytest.raises(UnavailableError):
            await reader.stream("s").last(key="k2", timeout=2)
        assert world.loop.now - began < 3

    run(steps)


@pytest.mark.more
@archive_test(archivers=0, chains=2, units_per_chain=1, spares=1)
async def test_last_reports_only_a_loss_after_its_record(scenario):
    log = await scenario.log()
    stream = log.stream("s")
    for data in (b"lost", b"kept", b"lost"):
        await stream.append(data, key="k")
    await lose_the_chain(scenario, log)
    await stream.append(b"later", key="other")
    assert (await stream.last(key="other")).data == b"later"
    with pytest.raises(LostError):
        await stream.last(key="k")
    with pytest.raises(LostError):
        await listed(stream.scan(key="k"))
    assert (await stream.last(key="k", on_lost="skip")).data == b"kept"


@pytest.mark.more
@archive_test()
async def test_reads_by_key_equal_a_scan_of_an_archive_with_policies(scenario):
    log = await scenario.archive_on(hot_s=3600)
    stream, counts = await append_keys(log), []
    tail = await log.tail()
    for change in (
        stream.create,
        lambda: stream.retain(compact=True),
        lambda: stream.trim(tail - 2, force=True),
        stream.delete,
    ):
        await change()
        await scenario.run_archive(log)
        counts.append(len(await check_keys((await scenario.log()).stream("s"))))
    assert 24 == counts[0] > counts[1] > counts[2] > counts[3] == 0


@pytest.mark.more
@pytest.mark.rule("history-is-no-snapshot")
@pytest.mark.parametrize("deletion", ["compaction", "stream trim", "log trim"])
@archive_test()
async def test_last_finds_a_record_that_replaces_its_result_during_the_call(scenario, deletion):
    log, reader = await scenario.archive_on(hot_s=3600), await scenario.log()
    stream = log.stream("s")
    await stream.append(b"old", key="k")

    async def replace_record():
        position = await stream.append(b"new", key="k")
        if deletion == "compaction":
            await stream.retain(compact=True)
            await scenario.run_archive(log)
        else:
            await (log if deletion == "log trim" else stream).trim(position.offset)

    before_next_call(reader.internals.backend, "read_last", replace_record)
    assert (await reader.stream("s").last(key="k", timeout=200)).data == b"new"


@pytest.mark.more
def test_reads_by_key_do_not_transfer_the_history_of_a_hot_key():
    async def steps(_world, writer, reader):
        stream = reader.stream("s")
        cold = await writer.stream("s").append(b"cold", key="cold")
        for number in range(300):
            await writer.stream("s").append(b"%1000d" % number, key="hot")
        assert int((await stream.last(key="hot")).data) == 299
        assert reader.endpoint.counters().bytes_in < 30_000
        assert [int(each.data) for each in await stream.last(3, key="hot")] == [297, 298, 299]
        assert (await stream.last(key="cold")).position == cold
        assert await last_place(reader, 1, "raise", ["s"], keys=[b"cold"]) == cold
        assert values(await records_json(reader, {"stream": "s", "key": "cold"})) == [b"cold"]
        assert reader.endpoint.counters().bytes_in < 30_000

    run(steps)


@pytest.mark.more
@archive_test()
async def test_last_records_do_not_transfer_the_evicted_history_before_them(scenario):
    log, random = await scenario.archive_on(hot_s=3600), Random(0)
    stream = log.stream("s")
    places = [await stream.append(random.randbytes(3000), key=f"{n % 4}") for n in range(200)]
    await scenario.run_archive(log)
    reader = await scenario.log()
    records = await reader.stream("s").last(5, key="0")
    assert [each.position for each in records] == places[::4][-5:]
    assert reader.internals.backend.archived_until > places[-1].offset
    assert reader.endpoint.counters().bytes_in < 40_000


@pytest.mark.more
def test_kafka_batches_of_other_keys_are_not_transferred():
    async def steps(_world, writer, reader):
        await writer.stream("s").create()
        own = writer.directory.known["s"]
        for number in range(100):
            rows = [(b"%d" % number, Random(number).randbytes(1000), (), 0)]
            await writer.append_entry(entry_of((own, 0, rows), codec=Codec(number % 5)))
        for key in (b"0", b"1", b"2", b"3", b"4"):
            assert (await reader.stream("s").last(key=key)).key == key
        assert len(await listed(reader.stream("s").scan(key="50"))) == 1
        assert reader.endpoint.counters().bytes_in < 20_000

    run(steps)


@pytest.mark.more
def test_first_read_takes_two_round_trips_with_many_segments_and_chains():
    async def steps(world, writer, _reader):
        cluster = writer.internals.backend.cluster
        await writer.table("t").put("k", b"v")
        await writer.stream("s").append(b"first", key="first")
        await asyncio.sleep(3)
        for spare in (2, 3, 4):
            goal = Goal(bytes([spare]) * 16, GoalKind.ADD_CHAIN, (spare,))
            assert (await set_goal(cluster, goal, 5)).accepted
            await asyncio.sleep(15)
            await append_keys(writer, 4)
        assert len(cluster.layout.segments) == 4
        records = await check_keys(writer.stream("s"))
        assert await first_call(world, lambda log: listed(log.stream("s").scan())) == (records, 2)
        assert await first_call(world, lambda log: log.stream("s").last()) == (records[-1], 2)
        # The closed segments are asked together, after the open one.
        assert await first_call(world, lambda log: log.stream("s").last(key="first")) == (
            records[0],
            3,
        )
        table, round_trips = await first_call(
            world, lambda log: log.internals.backend.find_guarded("t", world.loop.now + 5)
        )
        assert (table.name, round_trips) == ("t", 1)

    run(steps, chains=1, units_per_chain=1, spares=3)


@pytest.mark.more
@archive_test()
async def test_scan_by_key_reads_the_units_while_it_reads_the_archive(scenario):
    log = await scenario.archive_on(hot_s=3600)
    stream = log.stream("s")
    await stream.append(b"archived", key="k")
    await scenario.run_archive(log)
    await stream.append(b"hot", key="k")
    records = await listed(stream.scan(key="k"))
    assert [each.data for each in records] == [b"archived", b"hot"]

    requests = record_requests(log, 0.2)
    began = scenario.loop.now
    assert await listed(stream.scan(key="k")) == records
    assert requests.count("ReadKeyed") == 1
    assert scenario.loop.now - began < 3 * 0.2

    # The prefetched record is evicted before the scan reaches it.
    scan = stream.scan(key="k")
    first = await anext(scan)
    await scenario.run_archive(log)
    assert [first, *await listed(scan)] == records


@pytest.mark.more
def test_scan_by_key_receives_only_its_records_of_a_large_entry():
    async def steps(_world, writer, reader):
        stream, counters = writer.stream("s"), reader.endpoint.link.counters
        for count_ in (200, 10):
            await stream.append_many(
                [stream.record(bytes([n]) * 500, key=f"k{n % 100}") for n in range(count_)]
            )
        wanted = [each for each in await listed(stream.scan()) if each.key == b"k7"]
        before = counters.bytes_in
        assert await listed(reader.stream("s").scan(key="k7")) == wanted
        assert counters.bytes_in - before <= 20_000
        assert await listed(reader.stream("s").scan(wanted[1].position, key="k7")) == wanted[1:]

    run(steps)
