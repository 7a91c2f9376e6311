"""A request needs few queries and decodes each archived entry once, whatever its size."""

import asyncio
import random
from collections import Counter

import pytest

from corfu.archiver import process, queries
from corfu.archiver.files import entries
from corfu.archiver.reads import partition_reads
from corfu.client.reads.archive_reader import ArchiveReader
from corfu.formats import archived_entry
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import partition_queries, read_cache
from corfu.gateway.kafka.handlers.offsets import EARLIEST, MAX_TIMESTAMP
from corfu.gateway.kafka.state.errors import Code
from tests.sim.archive.cluster import archive_test
from tests.sim.archive_store import bucket_test
from tests.sim.kafka_partitions import batch, batches_in, broker_of, fetch_all, restart
from tests.sim.kinesis.site import kinesis_test
from tests.sim.pulsar_site import Site

pytestmark = pytest.mark.more

PARTITIONS, ROUNDS = range(40), 3
BACKLOG = {n: [b"%a" % [n, round_] for round_ in range(ROUNDS)] for n in PARTITIONS}


@pytest.fixture
def counts(monkeypatch):
    """Count the queries about partitions, and the first and repeated decodings of entries."""
    counted, answer, decoded = Counter(), process.ArchiverProcess._answer, entries._decoded

    offsets = set()

    def counting_answer(self, query, page_bytes):
        offsets.clear()
        if "Partition" in (name := type(query).__name__):
            counted[name] += 1
        return answer(self, query, page_bytes)

    def counting_decoded(row, codec):
        counted["repeated" if row.offset in offsets else "entries"] += 1
        offsets.add(row.offset)
        return decoded(row, codec)

    monkeypatch.setattr(process.ArchiverProcess, "_answer", counting_answer)
    monkeypatch.setattr(entries, "_decoded", counting_decoded)
    return counted


async def produce_round(scenario, round_, partitions=PARTITIONS):
    kind = m.ProduceRequest
    parts = [kind.Partition(n, memoryview(batch([n, round_], times=[round_]))) for n in partitions]
    reply = await scenario.ask(kind(None, -1, 30_000, [kind.Topic("t", parts)]))
    assert not any(each.error_code for each in reply.responses[0].partition_responses)


async def write_backlog(scenario):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t", len(PARTITIONS))
    for round_ in range(ROUNDS):
        await produce_round(scenario, round_)
    return log


async def read_backlog(scenario, **options):
    offsets, found = dict.fromkeys(PARTITIONS, 0), {n: [] for n in PARTITIONS}
    while offsets:
        for part in await fetch_all(scenario, offsets, max_wait_ms=500, **options):
            for record in (record for each in batches_in(part) for record in each):
                found[part.partition_index].append(record.value)
                offsets[part.partition_index] = record.offset + 1
            if offsets[part.partition_index] == part.high_watermark:
                del offsets[part.partition_index]
    return found


async def offsets_at(scenario, time_ms):
    kind = m.ListOffsetsRequest
    parts = [kind.Partition(n, timestamp=time_ms) for n in PARTITIONS]
    reply = await scenario.ask(kind(topics=[kind.Topic("t", parts)]))
    return {each.offset for each in reply.topics[0].partitions}


@archive_test(gateways=1)
async def test_partitions_of_a_request_share_queries_and_entries(scenario, counts):
    log = await write_backlog(scenario)
    await scenario.run_archive(log)
    counts.clear()
    assert await read_backlog(scenario) == BACKLOG
    # The gateway may divide a Produce request between two entries.
    assert ROUNDS <= counts.pop("entries") <= 2 * ROUNDS
    assert counts == {"ReadPartitions": 1}
    counts.clear()
    assert await offsets_at(scenario, EARLIEST) == {0}
    assert counts == {"ReadPartitions": 1}
    for time_ms, offset in ((1, 1), (MAX_TIMESTAMP, ROUNDS - 1)):
        counts.clear()
        assert await offsets_at(scenario, time_ms) == {offset}
        assert counts.pop("entries") <= 2
        assert counts == Counter(ReadPartitions=time_ms == MAX_TIMESTAMP, SeekPartitions=1)
    counts.clear()
    kind, tail = m.DeleteRecordsRequest, await log.tail()
    reply = await scenario.ask(kind([kind.Topic("t", [kind.Partition(n, 1) for n in PARTITIONS])]))
    assert {each.low_watermark for each in reply.topics[0].partitions} == {1}
    assert counts == {"ReadPartitions": 1}
    assert await log.tail() - tail <= 4


@archive_test(gateways=1)
async def test_requests_for_starts_share_a_query_only_if_they_arrived_before_it(scenario, counts):
    await scenario.run_archive(log := await write_backlog(scenario))
    line, kind = scenario.gateways[0].connect(), m.ListOffsetsRequest
    parts, send, frames = [kind.Partition(n, timestamp=EARLIEST) for n in PARTITIONS], line.send, []
    line.send = frames.append
    asked = [line.ask(kind(topics=[kind.Topic("t", [each])])) for each in parts]
    counts.clear()
    send((data := b"".join(frames))[:-1])
    replies = await asyncio.gather(*asked[:-1])
    assert {each.topics[0].partitions[0].offset for each in replies} == {0}
    assert counts == {"ReadPartitions": 1}
    await log.stream("t").trim(await log.tail())
    send(data[-1:])
    assert (await asked[-1]).topics[0].partitions[0].offset == ROUNDS


@archive_test(gateways=1)
async def test_repetitions_of_a_deletion_share_a_write(scenario, monkeypatch):
    await write_backlog(scenario)
    kind, writes, write = m.DeleteRecordsRequest, [], broker_of(scenario).write
    monkeypatch.setattr(broker_of(scenario), "write", lambda e: writes.append(e) or write(e))
    parts = [kind.Partition(0, 1), kind.Partition(0, 99), kind.Partition(1, 2)] * 5
    reply = await scenario.ask(kind([kind.Topic("t", parts)]))
    assert [each.low_watermark for each in reply.topics[0].partitions] == [1, -1, 2] * 5
    assert len(writes) == 2


@archive_test(gateways=1)
async def test_small_fetch_after_a_seek_decodes_few_rows_in_one_query(
    scenario, counts, monkeypatch
):
    log, rng = await scenario.archive_on(hot_s=3600), random.Random(1)
    await scenario.create("t", 4)
    for round_ in range(150):
        await produce_round(scenario, round_, rng.sample(range(4), rng.randint(2, 4)))
    seeks = [{n: rng.randrange(90) for n in rng.sample(range(4), 3)} for _ in range(20)]

    async def fetched(offsets, **limits):
        parts = await fetch_all(scenario.gateways[0].connect(), offsets, max_wait_ms=500, **limits)
        return [b"".join(each.records) for each in parts]

    before = [await fetched(each, room=200) for each in seeks]
    await scenario.run_archive(log)
    decode = archived_entry._decode_details
    monkeypatch.setattr(
        archived_entry, "_decode_details", lambda e: counts.update(["rows"]) or decode(e)
    )
    counts.clear()
    assert all(await fetched({0: 10, 1: 90}, max_bytes=400))
    await asyncio.sleep(0.1)
    assert counts.pop("entries") <= counts.pop("rows") < 40
    assert counts == {"ReadPartitions": 1}
    # A block's entries are cached from its second fetch on.
    for _ in range(3):
        counts.clear()
        assert [await fetched(each, room=200) for each in seeks] == before
    assert counts == {"ReadPartitions": len(seeks)}


@archive_test(gateways=1)
async def test_searches_on_the_units_share_a_read(scenario, monkeypatch):
    await write_backlog(scenario)
    await restart(scenario)
    reads, read = [], read_cache.read_stored_records
    monkeypatch.setattr(read_cache, "read_stored_records", lambda *a: reads.append(a) or read(*a))
    assert await offsets_at(scenario, 1) == {1}
    assert 0 < len(reads) <= 2


@archive_test(gateways=1)
async def test_native_entry_is_split_among_its_partitions_once(scenario, counts, monkeypatch):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t", len(PARTITIONS))
    await log.append_many([log.stream("t").record(b"%d" % n, key=str(n)) for n in range(200)])
    await scenario.run_archive(log)
    split = entries.native_slices
    monkeypatch.setattr(entries, "native_slices", lambda *a: counts.update(["splits"]) or split(*a))
    counts.clear()
    assert sum(map(len, (await read_backlog(scenario)).values())) == 200
    assert counts == {"ReadPartitions": 1, "entries": 1, "splits": 1}


@archive_test()
async def test_scan_of_a_small_share_of_each_entry_gets_only_its_records(scenario, monkeypatch):
    log = await scenario.archive_on(hot_s=3600)
    streams = [log.stream(f"s{number}") for number in range(20)]
    for round_ in range(3):
        await log.append_many(
            [e.record(bytes(500), key=k) for k in (None, str(round_)) for e in streams]
        )
    records = [each async for each in streams[7].scan()]
    await scenario.run_archive(log)
    sizes, decode = [], ArchiveReader.decode
    monkeypatch.setattr(
        ArchiveReader, "decode", lambda *a: sizes.append(len(a[1].rows)) or decode(*a)
    )
    assert [each async for each in streams[7].scan()] == records
    assert 3000 < sum(sizes) < 4000
    inner = streams[7].scan(records[1].position, records[5].position)
    assert [each async for each in inner] == records[1:5]


@archive_test(gateways=1, archiver={"cache_bytes": 2000})
async def test_small_results_skip_no_batch_of_interleaved_blocks(scenario, monkeypatch):
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create("t", len(PARTITIONS))
    for round_ in range(9):
        # Entries with one batch go to their partition's blocks, and the others to shared ones.
        for partitions in ([round_ % 2], [2, 1 - round_ % 2], [3 + round_]):
            await produce_round(scenario, round_, partitions)
        if round_ % 4 == 0:
            await scenario.run_archive(log)
    expected = {n: [b"%a" % [n, r] for r in range(9) if n < 3 or n == 3 + r] for n in PARTITIONS}
    monkeypatch.setattr(queries, "_PAGE_BYTES_MIN", 300)
    monkeypatch.setattr(partition_queries, "PARTITIONS_PER_QUERY_MAX", 7)
    for room in (1, 200, 10_000):
        assert await read_backlog(scenario, room=room) == expected
    assert await offsets_at(scenario, 5) == {5, 0, -1}


@archive_test(gateways=1, archivers=3, keys="on")
async def test_combined_query_fails_over(scenario, counts):
    await scenario.run_archive(await write_backlog(scenario))
    host, archive = scenario.archivers[0], broker_of(scenario).log.archive
    archive._preferred = host.address
    host.kill()
    counts.clear()
    assert await read_backlog(scenario) == BACKLOG
    assert (counts["ReadPartitions"], counts["ReadPartition"]) == (1, 0)


@archive_test(gateways=1)
async def test_eviction_does_not_repeat_searches_that_the_archive_has_answered(
    scenario, counts, monkeypatch
):
    await scenario.run_archive(log := await write_backlog(scenario))
    kind = read_cache.ArchivedPartitions
    seek = kind.seek

    async def seek_during_eviction(self, seeks):
        if not counts["SeekPartitions"]:
            await produce_round(scenario, ROUNDS)
            await scenario.run_archive(log)
        return await seek(self, seeks)

    monkeypatch.setattr(kind, "seek", seek_during_eviction)
    assert await offsets_at(scenario, 1) == {1}
    assert counts["SeekPartitions"] == 1


async def write_two_files(scenario):
    """Return the names of a file with partition 0, and of one with a block for each other one."""
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await scenario.create("t", len(PARTITIONS))
    for number in PARTITIONS:
        await produce_round(scenario, 0, [number])
        if number in (0, PARTITIONS[-1]):
            await scenario.run_archive(log)
    return bucket.with_bytes(b"[0, 0]") + bucket.with_bytes(b"[1, 0]")


@bucket_test(gateways=1, archiver={"cache_bytes": 2000})
async def test_search_in_a_slow_store_continues_in_further_queries(scenario, monkeypatch):
    await write_two_files(scenario)
    await scenario.restart_archivers()
    monkeypatch.setattr(partition_reads, "_AHEAD_BYTES", 0)
    scenario.bucket.latency_s = 0.4
    assert await offsets_at(scenario, 0) == {0}


@bucket_test(gateways=1)
async def test_partitions_that_a_failing_one_has_postponed_are_served(scenario, monkeypatch):
    missing, _ = await write_two_files(scenario)
    scenario.bucket.faults[missing] = "missing"
    await scenario.restart_archivers()
    monkeypatch.setattr(partition_reads, "page_timer", lambda: lambda: True)
    assert await offsets_at(scenario, 0) == {-1, 0}
    assert any(each.records for each in await fetch_all(scenario, dict.fromkeys(PARTITIONS, 0)))


@pytest.mark.parametrize("fault", ["missing", "failing"])
@bucket_test(gateways=1)
async def test_bad_file_fails_only_its_partitions_and_others_share_a_download(scenario, fault):
    (bad, intact), bucket = await write_two_files(scenario), scenario.bucket
    bucket.faults[bad] = fault
    await scenario.restart_archivers()
    bucket.reads.clear()
    async with asyncio.timeout(2):
        parts = await fetch_all(scenario, dict.fromkeys(PARTITIONS, 0), max_wait_ms=500)
    assert [each.partition_index for each in parts if each.records] == list(PARTITIONS[1:])
    assert 0 < bucket.reads.count(intact) <= 2
    assert (await fetch_all(scenario, {0: 0}))[0].error_code is Code.KAFKA_STORAGE_ERROR


@kinesis_test(archivers=1)
async def test_partitions_of_a_pulsar_admin_request_share_round_trips(scenario):
    log, site = await scenario.archive_on(hot_s=3600), await Site.open(scenario)
    topic, earliest = "admin/v2/persistent/public/default/t", {"ledgerId": -1, "entryId": -1}
    assert (await site.rest("", "PUT", f"{topic}/partitions", 100))[0] == 204
    await log.append_many([log.stream("t").record(b"", key=str(n)) for n in range(50)])
    await scenario.run_archive(log)
    await site.rest("", "GET", f"{topic}/subscriptions")

    async def ask(method, path, body=None):
        new_request = site.service.log.endpoint.new_request
        before = new_request().sequence
        status, result = await site.rest("", method, f"{topic}/{path}", body)
        assert status in (200, 204)
        assert new_request().sequence - before < 40, path
        return result

    for request, has_backlog in (
        (("PUT", "subscription/s", earliest), True),
        (("POST", "subscription/s/skip_all"), False),
        (("POST", "subscription/s/resetcursor/0"), True),
        (("PUT", "compaction"), True),
    ):
        await ask(*request)
        stats = await ask("GET", "partitioned-stats")
        assert bool(stats["subscriptions"]["s"]["msgBacklog"]) == has_backlog
    await (await site.connect()).consume("t-partition-7")
    assert (await site.rest("", "DELETE", f"{topic}/subscription/s"))[0] == 412
    stats = await ask("GET", "partitioned-stats")
    assert all(each["subscriptions"] for each in stats["partitions"].values())
    await ask("DELETE", "subscription/s?force=true")
    assert await ask("GET", "subscriptions") == []
