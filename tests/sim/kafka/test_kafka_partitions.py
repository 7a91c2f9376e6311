"""Produce, Fetch and offset requests against complete gateways in virtual time."""

import asyncio
import random
import sys

import pytest
from msgspec.structs import replace

from corfu.formats.batches import BATCH_BYTES_MAX, Codec, make_batch
from corfu.formats.compression import Compression
from corfu.formats.labels import partition_of, slot_of
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import read_cache as cache
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.broker.scheduler import SliceScheduler, WorkBudget
from corfu.gateway.kafka.handlers import fetch as fetching
from corfu.gateway.kafka.handlers.offsets import EARLIEST, LATEST, MAX_TIMESTAMP
from corfu.gateway.kafka.state import partitions
from corfu.gateway.kafka.state.errors import Code
from tests.sim.gateways import OPTIONS, scenario_test
from tests.sim.kafka_partitions import (
    batch,
    batches_in,
    broker_of,
    consume,
    fetch,
    fetch_all,
    lose,
    natively,
    numbered,
    produce,
    producing,
    restart,
    result,
)
from tests.sim.kafka_transactions import consumed, started

PAGED = BrokerSettings(page_extents=3)


def offsets_in(answer):
    return [record.offset for each in batches_in(answer) for record in each]


async def numbers(asker, offset=0, **more):
    """Consume a partition in which each record holds its own offset."""
    records = await consume(asker, offset, **more)
    assert [int(each.value) for each in records] == [each.offset for each in records]
    return [each.offset for each in records]


async def listed(asker, time_ms, partition=0, version=None, **more):
    part = m.ListOffsetsRequest.Partition(partition, timestamp=time_ms)
    request = m.ListOffsetsRequest(topics=[m.ListOffsetsRequest.Topic("t", [part])], **more)
    (answer,) = (await asker.ask(request, version)).topics[0].partitions
    return answer.error_code.name if answer.error_code else (answer.offset, answer.timestamp)


async def delete(asker, offset):
    topic = m.DeleteRecordsRequest.Topic("t", [m.DeleteRecordsRequest.Partition(0, offset)])
    (answer,) = (await asker.ask(m.DeleteRecordsRequest([topic]))).topics[0].partitions
    return answer.error_code.name if answer.error_code else answer.low_watermark


def extents_of(scenario):
    return broker_of(scenario).state.topic("t").partitions[0].extents()


# Produce.


@pytest.mark.more
@pytest.mark.parametrize("acks", [0, 1, -1])
@scenario_test(chains=2, settings=PAGED)
async def test_pipelined_batches_keep_their_order_and_share_entries(scenario, acks):
    await scenario.create("t", 2)
    line, asked = scenario.gateways[0].connect(), []
    for n in range(80):
        asked.append(line.ask(producing(batch(n // 2), n % 2, acks)))
        await asyncio.sleep(0.0001)
    if acks:
        assert list(map(result, await asyncio.gather(*asked))) == [n // 2 for n in range(80)]
    line.close()
    await asyncio.sleep(1)
    assert await numbers(scenario) == await numbers(scenario, partition=1) == list(range(40))
    assert 2 < len({record.position.offset for record in await natively(scenario)}) < 40


@scenario_test()
async def test_request_that_waits_for_fresh_state_is_not_overtaken(scenario):
    await scenario.create("t")
    line, first = scenario.gateways[0].connect(), producing(batch(0))
    first.topic_data.append(replace(first.topic_data[0], name="none"))
    answers = await asyncio.gather(*map(line.ask, [first, producing(batch(1))]))
    assert list(map(result, answers)) == [0, 1]
    (unknown,) = answers[0].responses[1].partition_responses
    assert unknown.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION


@scenario_test()
async def test_repeated_and_refused_batches_never_reach_native_readers(scenario):
    await scenario.create("t")
    line = scenario.gateways[0].connect()
    asked = [line.ask(producing(numbered(n))) for n in (0, 1, 0, 1, 3, 2, 2)]
    told = list(map(result, await asyncio.gather(*asked)))
    assert told == [0, 1, 0, 1, "OUT_OF_ORDER_SEQUENCE_NUMBER", 2, 2]
    assert [record.data for record in await natively(scenario)] == [b"0", b"1", b"2"]
    request = m.DescribeProducersRequest([m.DescribeProducersRequest.Topic("t", [0])])
    (producer,) = (await line.ask(request)).topics[0].partitions[0].active_producers
    assert (producer.producer_id, producer.last_sequence) == (7, 2)


@pytest.mark.more
@scenario_test(gateways=2)
async def test_next_leader_detects_duplicates_and_deposed_one_fences_no_producer(scenario):
    await scenario.create("t")
    old = await scenario.leader("t")
    (new,) = [host.connect() for host in scenario.gateways if host is not old]
    line = old.connect()
    assert await produce(new, numbered(0)) == ["NOT_LEADER_OR_FOLLOWER"]
    assert await produce(line, numbered(0)) == [0]
    old.pause()
    await scenario.settled()
    assert await produce(new, numbered(0), numbered(1)) == [0, 1]
    late = asyncio.gather(produce(line, numbered(2)), fetch(old.connect(), 2))
    await asyncio.sleep(0.01)
    old.resume()
    (produced,), fetched = await late
    assert produced == fetched.error_code.name == "NOT_LEADER_OR_FOLLOWER"


@scenario_test(unit_journal_bytes=4 << 20, datagram_bytes_max=60_000)
async def test_largest_batches_of_an_entry_pass_one_entry_each(scenario):
    await scenario.create("t", configs={"max.message.bytes": str(BATCH_BYTES_MAX)})
    fits, over = (make_batch([(None, bytes(BATCH_BYTES_MAX - n), (), 0)]) for n in (72, 71))
    assert len(fits) == BATCH_BYTES_MAX
    line = scenario.gateways[0].connect()
    answers = await asyncio.gather(*[line.ask(producing(each)) for each in (fits, over, fits)])
    assert list(map(result, answers)) == [0, "MESSAGE_TOO_LARGE", 1]
    assert [len(each.value) for each in await consume(scenario)] == [BATCH_BYTES_MAX - 72] * 2


@scenario_test()
async def test_batch_against_the_rules_is_refused_with_kafkas_code(scenario):
    await scenario.create("t", configs={"max.message.bytes": "200", "cleanup.policy": "compact"})
    keyed = (b"k", b"", (), 0)
    for request, version, code, indexes in [
        (producing(batch("x" * 200)), 9, "MESSAGE_TOO_LARGE", []),
        (producing(batch(1)[:-2] + b"2\0"), 9, "CORRUPT_MESSAGE", []),
        (producing(b""), 9, "INVALID_RECORD", []),
        (producing(make_batch([keyed, (None, b"", (), 0)])), 9, "INVALID_RECORD", [1]),
        (producing(make_batch([(b"k", b"", (), 2**50), keyed])), 9, "INVALID_TIMESTAMP", [0]),
        (producing(make_batch([keyed], is_transactional=True)), 9, "INVALID_RECORD", []),
        (producing(make_batch([keyed], codec=Codec.ZSTD)), 6, "UNSUPPORTED_COMPRESSION_TYPE", []),
        (producing(make_batch([keyed]), acks=2), 9, "INVALID_REQUIRED_ACKS", []),
        (producing(make_batch([keyed]), partition=-1), 9, "UNKNOWN_TOPIC_OR_PARTITION", []),
    ]:
        (answer,) = (await scenario.ask(request, version)).responses[0].partition_responses
        assert answer.error_code.name == code
        assert [each.batch_index for each in answer.record_errors] == indexes
    assert await natively(scenario) == []
    assert await delete(scenario, 0) == "POLICY_VIOLATION"


@scenario_test()
async def test_log_append_time_is_the_same_for_producers_consumers_and_native_readers(scenario):
    await scenario.create("t", configs={"message.timestamp.type": "LogAppendTime"})
    records = batch(0, 1, times=[5, 2**50], producer=7, epoch=0, sequence=0, codec=Codec.LZ4)
    now_ms = scenario.loop.now * 1000
    first = await scenario.ask(producing(records))
    time_ms = first.responses[0].partition_responses[0].log_append_time_ms
    assert time_ms == pytest.approx(now_ms, abs=2)
    await asyncio.sleep(1)
    assert await scenario.ask(producing(records)) == first
    got = await consume(scenario)
    assert [(each.timestamp_type, each.timestamp) for each in got] == [(1, time_ms)] * 2
    assert [record.time for record in await natively(scenario)] == [time_ms / 1000] * 2
    assert await listed(scenario, 6) == await listed(scenario, MAX_TIMESTAMP) == (0, time_ms)


# Fetch.


@scenario_test()
async def test_fetch_gives_whole_batches_and_only_the_first_above_a_limit(scenario):
    await scenario.create("t", 2)
    for partition in (0, 1):
        await produce(scenario, batch(0, 1), batch(2, 3), batch(4, 5), partition=partition)
    size = len(batch(0, 1))
    for limits, expected in [
        ({}, [[2, 3, 4, 5], [0, 1, 2, 3, 4, 5]]),
        ({"room": 1}, [[2, 3], []]),
        ({"room": 2 * size - 1}, [[2, 3], [0, 1]]),
        ({"max_bytes": 3 * size}, [[2, 3, 4, 5], [0, 1]]),
        ({"max_bytes": 0}, [[2, 3], []]),
    ]:
        assert list(map(offsets_in, await fetch_all(scenario, {0: 3, 1: 0}, **limits))) == expected
    answers = await fetch_all(scenario, {0: 7, 1: -1, 2: 0}, max_wait_ms=10**9)
    codes = [each.error_code for each in answers]
    assert codes == [*[Code.OFFSET_OUT_OF_RANGE] * 2, Code.UNKNOWN_TOPIC_OR_PARTITION]


@pytest.mark.more
@scenario_test()
async def test_fetch_waits_for_enough_bytes_or_its_time(scenario):
    await scenario.create("t")
    began = scenario.loop.now
    waiting = [
        asyncio.create_task(fetch(scenario, 0, max_wait_ms=3000, min_bytes=n))
        for n in (1, 100, 999)
    ]
    for n in range(2):
        await asyncio.sleep(1)
        await produce(scenario, batch(n))
        assert offsets_in(await waiting[n]) == list(range(n + 1))
        assert scenario.loop.now - began == pytest.approx(n + 1, abs=0.1)
    assert offsets_in(await waiting[2]) == [0, 1]
    # A long wait ends at the previous tick of 25 ms.
    assert 2.975 <= scenario.loop.now - began <= 3.01


@pytest.mark.more
@pytest.mark.parametrize("stops", [False, True])
@scenario_test()
async def test_waiting_fetch_ends_with_its_topic_or_leader(scenario, stops):
    await scenario.create("t")
    waiting = asyncio.create_task(fetch(scenario, 0, max_wait_ms=10**9))
    await asyncio.sleep(1)
    if stops:
        scenario.gateways[0].stop()
    else:
        await scenario.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(name="t")]))
    assert (await waiting).error_code == Code.NOT_LEADER_OR_FOLLOWER


@pytest.mark.more
@pytest.mark.parametrize("cache_bytes", [cache.CACHE_BYTES, 12_000])
@scenario_test(chains=2, settings=PAGED)
async def test_old_records_are_found_from_any_offset(scenario, cache_bytes, monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES", cache_bytes)
    monkeypatch.setattr(cache, "_LOAD_BYTES_MAX", cache_bytes // 16)
    monkeypatch.setattr(fetching, "_AHEAD_EXTENTS", cache_bytes // 3000)
    await scenario.create("t")
    await produce(scenario, *[batch(2 * n, 2 * n + 1, codec=Codec(n % 5)) for n in range(40)])
    await restart(scenario)
    assert len(extents_of(scenario)) < 9
    for offset in (79, 41, 0):
        assert await numbers(scenario, offset, room=300) == list(range(offset, 80))


@pytest.mark.more
@pytest.mark.parametrize("load_bytes", [500, 1 << 20])
@scenario_test(settings=PAGED)
async def test_read_ahead_does_not_starve_the_next_record(scenario, monkeypatch, load_bytes):
    """The later extents use up the budget of each load, or evict the first from the cache."""
    monkeypatch.setattr(cache, "CACHE_BYTES", 5000)
    monkeypatch.setattr(cache, "_LOAD_BYTES_MAX", load_bytes)
    monkeypatch.setattr(cache, "_READS_IN_FLIGHT_MAX", 1)
    await scenario.create("t")
    await (await scenario.log()).stream("t").append(b"0")
    await produce(scenario, *map(batch, range(1, 40)))
    await restart(scenario)
    async with asyncio.timeout(2):
        assert await numbers(scenario) == list(range(40))


@pytest.mark.more
@scenario_test(settings=PAGED)
async def test_entry_that_fills_the_cache_does_not_evict_its_index_pages(scenario, monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES", 5000)
    await scenario.create("t")
    await produce(scenario, batch("x" * 20_000), *map(batch, range(1, 40)))
    await restart(scenario)
    async with asyncio.timeout(2):
        assert offsets_in(await fetch(scenario, 0, room=1)) == [0]


@pytest.mark.more
@scenario_test()
async def test_records_behind_a_fetch_are_read_ahead(scenario):
    await scenario.create("t")
    await produce(scenario, *[batch("x" * 20_000)] * 4)
    await restart(scenario)
    assert offsets_in(await fetch(scenario, 0, room=1)) == [0]
    await asyncio.sleep(0.1)
    scenario.units[0].pause()
    assert offsets_in(await fetch(scenario, 1)) == [1, 2, 3]


@pytest.mark.more
@pytest.mark.parametrize("listed_bytes", [0, 1 << 20])
@scenario_test(native_share=1.0)
async def test_backlog_longer_than_the_cache_leaves_its_newest_entries(
    scenario, monkeypatch, listed_bytes
):
    monkeypatch.setattr(cache, "_LISTED_BATCH_BYTES_MAX", listed_bytes)
    monkeypatch.setattr(cache, "CACHE_BYTES", 500_000)
    await scenario.create("t")
    await produce(scenario, *[batch("x" * 20_000)] * 36)
    costs, charge = [], cache.ReadCache._charge
    monkeypatch.setattr(cache.ReadCache, "_charge", lambda *a: costs.append(a[1]) or charge(*a))
    assert len(await consume(scenario, room=1)) == 36
    assert 12 <= sum(costs) // 20_000 <= 20


@pytest.mark.more
@scenario_test()
async def test_only_writer_reads_few_entries_back_and_still_sees_other_writers(
    scenario, monkeypatch
):
    await scenario.create("t")
    line, log, read = scenario.gateways[0].connect(), await scenario.log(), []
    replayer, stream = broker_of(scenario)._replayer, log.stream("t")
    apply_all = replayer._apply_all
    monkeypatch.setattr(replayer, "_apply_all", lambda new: read.extend(new) or apply_all(new))
    await asyncio.sleep(1)
    assert await produce(line, *map(batch, range(60))) == list(range(60))
    await asyncio.sleep(0.1)
    assert len(read) < 10
    await produce(line, *map(batch, range(60, 80)))
    await stream.append(b"80")
    assert offsets_in(await fetch(line, 80, max_wait_ms=25)) == [80]


@pytest.mark.more
@scenario_test()
async def test_unreachable_units_make_a_consumer_retry(scenario):
    await scenario.create("t")
    await produce(scenario, batch(0))
    await restart(scenario)
    scenario.units[0].pause()
    assert (await fetch(scenario, 0)).error_code == Code.KAFKA_STORAGE_ERROR
    scenario.units[0].resume()
    await scenario.settled()
    assert await numbers(scenario) == [0]


@scenario_test(client=replace(OPTIONS.client, compression=Compression("zstd")))
async def test_compressed_native_entry_of_several_streams_is_packed_by_partition(scenario):
    log = await scenario.log()
    rows = [
        (b"%d" % n, None if n % 3 else b"x" * n, [("h", None), ("h", b"")], 1000 * (n - 2))
        for n in range(90)
    ]
    records = [
        log.stream(name).record(data, key=key, headers=headers, time=ms / 1000)
        for key, data, headers, ms in rows
        for name in ("t", "other")
    ]
    assert len({each.offset for each in await log.append_many(records)}) == 1
    await scenario.leader("t")
    shape = log.directory.placements["t"]
    for number in range(4):
        own = [row for row in rows if partition_of(slot_of(row[0], shape), 4) == number]
        got = await consume(scenario, partition=number)
        assert [
            (each.offset, each.key, each.value, each.headers, each.timestamp) for each in got
        ] == [(n, *row[:3], max(-1, row[3])) for n, row in enumerate(own)]
        assert await listed(scenario, MAX_TIMESTAMP, number) == (len(own) - 1, own[-1][3])


@pytest.mark.more
@scenario_test()
async def test_native_records_from_a_time_without_gateways_keep_offsets_through_a_trim(
    scenario, monkeypatch
):
    monkeypatch.setattr(partitions, "PAGE_EXTENTS_MAX", 8)
    await scenario.create("t")
    log, places = await scenario.log(), []

    async def append():
        places.extend([await log.stream("t").append(b"%d" % n) for n in range(17)])

    await restart(scenario, append())
    assert len(extents_of(scenario)) == 3
    await log.trim(places[3].offset)
    assert await listed(scenario, EARLIEST) == (3, -1)
    assert await numbers(scenario, 3) == list(range(3, 17))


@pytest.mark.more
@scenario_test(settings=PAGED)
async def test_lost_entries_are_skipped_and_a_lost_index_command_is_harmless(scenario, caplog):
    await scenario.create("t")
    await produce(scenario, *map(batch, range(22)))
    places = [record.position.offset for record in await natively(scenario)]
    await restart(scenario)
    lose(scenario, extents_of(scenario)[0].note.offset, places[19], places[21])
    assert await numbers(scenario, room=1) == [*range(19), 20]
    assert "consumers skip lost offsets 19 to 19 in partition 0 of t" in caplog.text


@pytest.mark.more
@scenario_test(settings=PAGED)
async def test_abort_far_behind_its_records_is_listed_and_never_guessed(scenario):
    await scenario.create("t")
    request = m.InitProducerIdRequest(transactional_id="x", transaction_timeout_ms=60_000)
    named = await scenario.ask(request)
    id_, epoch = named.producer_id, named.producer_epoch
    aborted = numbered(0, producer=id_, epoch=epoch, is_transactional=True)
    assert await produce(scenario, batch(0), aborted, *map(batch, range(2, 10))) == list(range(10))
    assert offsets_in(await fetch(scenario, 0, isolation_level=1)) == [0]
    assert await listed(scenario, LATEST, isolation_level=1) == (1, -1)
    waiting = asyncio.create_task(fetch(scenario, 1, isolation_level=1, max_wait_ms=10**9))
    await asyncio.sleep(1)
    await scenario.ask(m.EndTxnRequest("x", id_, epoch, committed=False))
    assert [each.is_control_batch for each in batches_in(await waiting)] == [False] * 9 + [True]
    await produce(scenario, *map(batch, range(11, 15)))
    await restart(scenario)
    answer = await fetch(scenario, 1, isolation_level=1, room=1)
    assert list(answer.aborted_transactions) == [m.FetchResponse.Aborted(id_, 1)]
    await restart(scenario)
    lose(scenario, next(each for each in extents_of(scenario) if each.end > 10).note.offset)
    answer = await fetch(scenario, 1, isolation_level=1, room=1)
    assert (answer.error_code, b"".join(answer.records)) == (Code.KAFKA_STORAGE_ERROR, b"")


@pytest.mark.more
@scenario_test()
async def test_marker_for_a_lost_batch_does_not_end_its_transaction(scenario):
    producer = await started(scenario)
    for commits in (False, True):
        for data in (b"first", b"lost", b"last"):
            await producer.write(0, data)
        await producer.end(commits=commits)
    extents = broker_of(scenario).state.topic(producer.topic).partitions[0].extents()
    await restart(scenario)
    lose(scenario, extents[1].at, extents[5].at)
    assert await consumed(scenario) == {4: b"first", 6: b"last"}


# Offsets.


@pytest.mark.more
@scenario_test(settings=PAGED)
async def test_start_follows_trims(scenario):
    await scenario.create("t")
    await produce(scenario, *map(batch, range(22)))
    log = await scenario.log()
    places = [*(record.position.offset for record in await natively(scenario)), await log.tail()]
    await restart(scenario)
    for start in (1, 13, 21, 22):
        await log.trim(places[start])
        assert await listed(scenario, EARLIEST) == (start, -1)
        assert (await fetch(scenario, start - 1)).error_code == Code.OFFSET_OUT_OF_RANGE
        assert (await fetch(scenario, start)).log_start_offset == start
        assert await numbers(scenario, start) == list(range(start, 22))
    assert await produce(scenario, batch(22)) == [22]


@pytest.mark.more
@pytest.mark.parametrize("count", [2, 10])
@scenario_test(settings=PAGED)
async def test_fetch_of_a_trimmed_entry_or_index_command_is_out_of_range(scenario, count):
    await scenario.create("t")
    await produce(scenario, *map(batch, range(count)))
    log = await scenario.log()
    end = await log.tail()
    await restart(scenario)
    await log.trim(end)
    assert (await fetch(scenario, 0)).error_code == Code.OFFSET_OUT_OF_RANGE


@pytest.mark.more
@scenario_test(settings=PAGED)
async def test_times_find_the_exact_record_among_those_not_deleted(scenario):
    await scenario.create("t")
    assert await listed(scenario, MAX_TIMESTAMP) == await listed(scenario, 0) == (-1, -1)
    rng = random.Random(1)
    times = [n + rng.randrange(20) for n in range(45)]
    times[9] = times[21] = 70
    for n in range(0, 45, 3):
        await produce(scenario, batch(n, n + 1, n + 2, times=times[n : n + 3], codec=Codec.GZIP))
    await restart(scenario)
    for start in (0, 10, 22):
        assert await delete(scenario, start) == start
        left = list(enumerate(times))[start:]
        assert await listed(scenario, MAX_TIMESTAMP) == max(left, key=lambda each: each[1])
        for time_ms in range(0, 75, 3):
            expected = next((each for each in left if each[1] >= time_ms), (-1, -1))
            assert await listed(scenario, time_ms) == expected
    assert await listed(scenario, MAX_TIMESTAMP, version=6) == "UNSUPPORTED_VERSION"


@pytest.mark.more
@scenario_test()
async def test_deleted_records_stay_deleted(scenario):
    await scenario.create("t")
    await produce(scenario, batch(0, 1, 2))
    assert [await delete(scenario, n) for n in (2, 1, 4, -2)] == [
        2,
        2,
        *["OFFSET_OUT_OF_RANGE"] * 2,
    ]
    await restart(scenario)
    assert (await fetch(scenario, 1)).error_code == Code.OFFSET_OUT_OF_RANGE
    assert await numbers(scenario, 2) == [2]
    assert await delete(scenario, -1) == 3
    assert await listed(scenario, EARLIEST) == await listed(scenario, LATEST) == (3, -1)
    part = m.OffsetForLeaderEpochRequest.Partition(0, leader_epoch=5)
    request = m.OffsetForLeaderEpochRequest([m.OffsetForLeaderEpochRequest.Topic("t", [part])])
    assert (await scenario.ask(request)).topics[0].partitions[0].end_offset == 3


@pytest.mark.more
@scenario_test(native_share=1.0)
async def test_fetches_share_a_batch_and_a_slow_read_ahead_keeps_no_answer_alive(scenario):
    await scenario.create("t")
    await produce(scenario, batch("x" * 5000), batch("y" * 5000))
    await restart(scenario)
    log, first = broker_of(scenario).log, next(iter(extents_of(scenario)))
    handler, _ = scenario.gateways[0].gateway._routes[m.FetchRequest]
    handler.__self__._cache._put_read(await log.entry_at(first.at), cache._LoadJob(0))
    scenario.units[0].pause()
    part = m.FetchRequest.Partition(0, partition_max_bytes=1 << 20)
    request = m.FetchRequest(topics=[m.FetchRequest.Topic("t", [part])])

    context = m.RequestContext(
        12, "", "", m.ClientSession(None, list), WorkBudget(SliceScheduler())
    )

    async def fetched():
        return (await handler(request, context)).responses[0].partitions[0].records[1].obj

    kept = await fetched()
    holders = sys.getrefcount(kept)
    for _ in range(5):
        assert await fetched() is kept
    assert sys.getrefcount(kept) == holders


@pytest.mark.more
@scenario_test(gateways=2)
async def test_isolated_gateway_redirects_its_consumers(scenario):
    await scenario.create("t")
    host = await scenario.leader("t", 0)
    (other,) = (each.gateway.broker.node for each in scenario.gateways if each is not host)
    line, about_t = host.connect(), m.MetadataRequest([m.MetadataRequest.Topic(name="t")])
    await produce(line, batch(0))
    scenario.network.isolate(host.address)
    await asyncio.sleep(4)
    # The cached record may have been deleted meanwhile. Both errors make clients refresh metadata.
    assert (await fetch(line, 0)).error_code is Code.KAFKA_STORAGE_ERROR
    assert (await fetch(line, 1)).error_code is Code.NOT_LEADER_OR_FOLLOWER
    told = await line.ask(about_t)
    assert [each.node_id for each in told.brokers] == [told.controller_id] == [other]
    assert told.topics[0].partitions[0].error_code is Code.LEADER_NOT_AVAILABLE
    scenario.network.rejoin(host.address)
    await asyncio.sleep(5)
    assert len((await line.ask(about_t)).brokers) == 2


@pytest.mark.more
@scenario_test(2)
async def test_series_of_list_offsets_sees_the_first_native_record(scenario, monkeypatch):
    await scenario.create("wide", 100)
    await scenario.create("t")
    host, log, kind = await scenario.leader("t"), await scenario.log(), m.ListOffsetsRequest
    line, broker = host.connect(), host.gateway.broker
    await log.directory.stream_ids(["t"], scenario.loop.now + 5, create=True)

    async def end_of(name, number):
        request = kind(topics=[kind.Topic(name, [kind.Partition(number, timestamp=-1)])])
        return (await line.ask(request, 1)).topics[0].partitions[0].offset

    async def apply_late(values, apply=broker._replayer._apply_all):
        await asyncio.sleep(0.05)
        return await apply(values)

    monkeypatch.setattr(broker._replayer, "_apply_all", apply_late)
    for number in range(100):
        await end_of("wide", number)
    await log.stream("t").append(b"native")
    assert await end_of("t", 0) == 1


@pytest.mark.more
@scenario_test()
async def test_direct_list_offsets_answers_like_its_fallback(scenario, monkeypatch):
    await scenario.create("t")
    await produce(scenario, batch(0), batch(1))
    manager, kind, dispatched = scenario.gateways[0].gateway.connections, m.ListOffsetsRequest, []
    line, handle = scenario.gateways[0].connect(), manager.handle
    manager.handle = lambda *given: dispatched.append(given) or handle(*given)

    async def ask_all():
        dispatched.clear()
        return [
            await line.ask(
                kind(topics=[kind.Topic("t", [kind.Partition(n, timestamp=at)])]), version
            )
            for version in range(1, 7)
            for n, at in ((0, -1), (0, -2), (1, -1))
        ]

    direct = await ask_all()
    assert 8 <= len(dispatched) < 14
    monkeypatch.setattr(broker_of(scenario).log.endpoint, "ask_once", lambda *_: asyncio.Future())
    assert await asyncio.wait_for(ask_all(), 0.5) == direct
    assert len(dispatched) == 18
