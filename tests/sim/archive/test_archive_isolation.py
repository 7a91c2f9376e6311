"""A slow, missing or abandoned file affects only its own streams, and a start reads few files."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.archiver.files.data_file import FileWriter
from corfu.errors import ArchiveFileError, LostError, UnavailableError
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.gateway.kafka import messages as m
from tests.sim.archive.cluster import whole
from tests.sim.archive_store import BucketScenario, bucket_test, data_of
from tests.sim.archived_topics import consume, produce

pytestmark = [pytest.mark.more, pytest.mark.rule("own-streams-only")]

NO_INLINE = {"inline_summary_bytes": 0}


async def break_file(scenario, data, fault="missing"):
    (name,) = scenario.bucket.with_bytes(data)
    scenario.bucket.faults[name] = fault
    await scenario.restart_archivers()
    return name


@pytest.mark.parametrize(
    ("fault", "archiver"),
    [
        ("missing", {}),
        ("slow", {}),
        ("slow", NO_INLINE),
        ("offline", {"summary_bytes": 0, **NO_INLINE}),
    ],
)
def test_unreadable_file_stops_neither_reads_nor_policies_of_other_streams(fault, archiver):
    async def play(scenario):
        log, bucket = await scenario.bucket_on(), scenario.bucket
        await log.table("users").put("ada", "old name")
        await scenario.archived(log, "clicks", b"first click", b"second click")
        await scenario.archived(log, "orders", b"order")
        await scenario.archived(log, "scratch", b"expired")
        name = await break_file(scenario, b"first click", fault)
        blocked = [asyncio.create_task(data_of(log, "clicks", timeout=8)) for _ in range(20)]
        await asyncio.sleep(3)
        assert await data_of(log, "orders", timeout=0.5) == [b"order"]
        errors = await asyncio.gather(*blocked, return_exceptions=True)
        assert {type(e) for e in errors} == {
            UnavailableError if fault == "slow" else ArchiveFileError
        }
        assert all(name in str(each) for each in errors)

        await log.stream("clicks").retain(compact=True)
        await log.stream("scratch").retain(time=1)
        await log.table("users").put("ada", "new name")
        run = await log.archive.request_run(scenario.deadline(), purges=True)
        await asyncio.sleep(30)
        assert not bucket.with_bytes(b"expired") + bucket.with_bytes(b"old name")
        assert await log.table("users").get("ada") == b"new name"
        # The run could not compact the clicks. It is not finished, and commits nothing more.
        report = await log.archive.report(scenario.deadline())
        assert name in report.archivers[0].problem
        await asyncio.sleep(12)
        status = await log.archive.status(scenario.deadline())
        assert (status.number, status.finished_run) == (report.status.number, run.number - 1)
        bucket.faults.clear()
        await scenario.run_archive(log)
        assert len(await data_of(log, "clicks")) == 2

    BucketScenario(archiver=archiver).play(play)


@bucket_test(archiver=NO_INLINE)
async def test_abandoned_file_is_lost_only_for_its_streams_until_they_are_trimmed(scenario):
    log = await scenario.bucket_on()
    await log.table("users").put("ada", "1")
    await scenario.archived(log, "orders", b"order")
    clicks = [await log.stream("clicks").append(b"click") for _ in range(5)]
    await scenario.run_archive(log)
    await log.archive.abandon(await break_file(scenario, b"click"), scenario.deadline())
    await scenario.run_archive(log)
    log = await scenario.log()
    assert await data_of(log, "orders") == [b"order"]
    assert await data_of(log, "orders", start=clicks[1], end=clicks[3]) == []
    assert await log.table("users").get("ada") == b"1"
    for read in (data_of(log, "clicks"), whole(log)):
        with pytest.raises(LostError):
            await read
    await log.trim(clicks[1].offset)
    await scenario.run_archive(log)
    with pytest.raises(LostError):
        await data_of(log, "clicks", start=clicks[2], end=clicks[3])
    await log.stream("clicks").trim(await log.tail())
    assert await data_of(log, "clicks") == []


@bucket_test()
async def test_table_names_its_missing_file_and_blocks_no_other_table(scenario):
    log, follower = await scenario.bucket_on(), await scenario.log()
    await log.table("prices").put("mug", "5")
    await log.table("users").put("bob", "1")
    await scenario.archived(log, "jobs", b"job")
    assert await follower.table("prices").get("mug")
    assert await follower.table("users").get("bob")
    await log.table("users").put("ada", "lovelace" * 10)
    await scenario.run_archive(log)
    name = await break_file(scenario, b"lovelace")
    for client in (follower, await scenario.log()):
        failing = asyncio.create_task(client.table("users").get("ada", timeout=4))
        await asyncio.sleep(0.2)
        assert await client.table("prices").get("mug", timeout=1) == b"5"
        with pytest.raises(ArchiveFileError, match=name):
            await failing

    async def handle(tx, _record):
        await tx.get(log.table("users"), "ada")

    with pytest.raises(ArchiveFileError, match=name):
        async with asyncio.timeout(100), log.group("g", streams=["jobs"]) as member:
            await member.process(handle, dead="dead")
    scenario.loop.call_later(1, scenario.bucket.faults.clear)
    assert await follower.table("users").get("ada", timeout=4)


@bucket_test()
async def test_table_that_loads_from_a_slow_file_delays_no_other_table(scenario):
    log = await scenario.bucket_on()
    await log.table("prices").put("mug", "5")
    await scenario.archived(log, "jobs", b"job")
    await log.table("users").put("ada", "lovelace" * 10)
    await scenario.run_archive(log)
    await break_file(scenario, b"lovelace", "slow")
    client = await scenario.log()
    loading = asyncio.create_task(client.table("users").items(timeout=200))
    await asyncio.sleep(0.5)
    await log.table("users").put("bob", "written during the load")
    assert await client.table("prices").get("mug", timeout=1) == b"5"
    assert not loading.done()
    scenario.bucket.faults.clear()
    assert sorted(dict(await loading)) == [b"ada", b"bob"]


@bucket_test(gateways=1, archiver=NO_INLINE)
async def test_fetches_that_need_a_missing_file_do_not_delay_another_topic(scenario):
    log = await scenario.bucket_on()
    await scenario.create("clicks", 20)
    await scenario.create("t", 1)
    for partition in range(20):
        await produce(scenario, (None, b"click", 1), topic="clicks", partition=partition)
    await scenario.run_archive(log)
    await produce(scenario, (None, b"order", 1))
    await scenario.run_archive(log)
    await break_file(scenario, b"click")
    kind = m.FetchRequest
    parts = [kind.Partition(n, fetch_offset=0, partition_max_bytes=3000) for n in range(20)]
    await scenario.ask(kind(500, 1, topics=[kind.Topic("clicks", parts)]))
    async with asyncio.timeout(2):
        assert await consume(scenario) == {0: (None, b"order")}


@bucket_test()
async def test_first_read_after_a_start_with_15000_files_takes_under_five_seconds(scenario):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await scenario.archived(log, "orders", b"order")
    manifest = await scenario.manifest(log)
    writer = FileWriter(1000)
    writer.add(Row(manifest.files[0].start, NO_DETAILS, bytes(150_000)), ((999, 1),), 0)
    (new,) = await writer.finish()
    file = new.named(scenario.cluster, 1, 400)
    names = [f"{scenario.cluster.hex()}-{1:012}-{n:016x}.data" for n in range(15_000)]
    bucket.objects |= dict.fromkeys(names, new.data)
    files = [replace(file, stored=replace(file.stored, name=name)) for name in names]
    await scenario.commit(log, replace(manifest, files=manifest.files.edited(files)))
    bucket.latency_s, bucket.reads = 0.03, []
    async with asyncio.timeout(5):
        await scenario.restart_archivers(0)
        assert await data_of(log, "orders") == [b"order"]
    await asyncio.sleep(3)
    assert len(bucket.reads) < 10


@bucket_test()
async def test_manifest_of_an_earlier_version_gains_outlines(scenario):
    log = await scenario.bucket_on()
    await scenario.archived(log, "clicks", b"click")
    await scenario.archived(log, "orders", b"order")
    await scenario.commit(log, before := await scenario.manifest(log), as_old_worker=True)
    await break_file(scenario, b"click")
    with pytest.raises(ArchiveFileError):
        await data_of(log, "clicks", timeout=2)
    scenario.bucket.faults.clear()
    await asyncio.sleep(15)
    assert (await scenario.manifest(log)).files == before.files
