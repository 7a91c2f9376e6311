"""While the units have a record, the archive's copy is written again if it is lost."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.archiver.rebuild import ManifestRebuild
from corfu.archiver.stores.store import StoreError
from corfu.errors import LostError, UnavailableError
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.sim.archive.cluster import fill, whole
from tests.sim.archive.derived_files import HOT_S, PLACES, cut, remove_files, status_of
from tests.sim.archive_store import URL, bucket_test, data_of
from tests.sim.archived_topics import consume, produce
from tests.sim.backup import ignore

pytestmark = [pytest.mark.more, pytest.mark.rule("archive-is-derived")]


async def rebuilt(scenario):
    rebuild = ManifestRebuild(await scenario.log(), None, ignore)
    await rebuild.apply(plan := await rebuild.plan())
    return plan


@PLACES
@bucket_test(archivers=2)
async def test_files_that_vanish_from_running_archivers_are_cut_again_in_a_minute(scenario, store):
    log = await scenario.archive_on(hot_s=HOT_S, store=store)
    await fill(log, rounds=5)
    expected = await whole(log)
    await cut(scenario, log)
    remove_files(scenario, ".data")
    await asyncio.sleep(60)
    assert any("had no file: cut again" in line for host in scenario.archivers for line in host.log)
    await scenario.run_archive(log)
    await scenario.restart_archivers()
    assert await whole(await scenario.log()) == expected


@pytest.mark.rule("evict-only-intact")
@PLACES
@bucket_test()
async def test_deletion_evicts_nothing_while_no_archiver_has_the_file(scenario, store):
    log = await scenario.archive_on(hot_s=HOT_S, store=store)
    await log.stream("a").append(b"kept")
    await log.stream("b").append(b"deleted")
    await cut(scenario, log)
    scenario.archivers[0].kill()
    remove_files(scenario, ".data")
    await asyncio.sleep(6)
    with pytest.raises(UnavailableError, match="the deletion is stored"):
        await log.stream("b").delete()
    await asyncio.sleep(10)
    assert (await status_of(scenario, log)).trim_mark == 0
    scenario.archivers[0].start()
    await scenario.run_archive(log)
    assert (await data_of(log, "a"), await data_of(log, "b")) == ([b"kept"], [])


@bucket_test()
async def test_rebuild_after_the_loss_of_the_only_folder_gives_up_only_evicted_records(scenario):
    log = await scenario.archive_on(hot_s=HOT_S)
    await scenario.archived(log, "s", b"evicted")
    mark = (await status_of(scenario, log)).trim_mark
    await log.stream("s").append(b"on the units")
    end = await cut(scenario, log)
    host = scenario.archivers[0]
    host.kill()
    host.disk = SimDisk()
    host.start()
    await asyncio.sleep(8)
    plan = await rebuilt(scenario)
    assert (plan.lost, plan.recut) == ((0, mark), (mark, end))
    await scenario.run_archive(log)
    with pytest.raises(LostError):
        await data_of(log, "s")
    assert await data_of(log, "s", on_lost="skip") == [b"on the units"]


@bucket_test(archiver={"file_bytes": 2000, "block_bytes": 1000})
async def test_placeholder_for_many_files_is_cut_in_steps_with_the_same_kafka_offsets(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    await fill(log, rounds=12)
    expected = await whole(log)
    await cut(scenario, log)
    before = await kafka_offsets(scenario, log)
    remove_files(scenario, ".data", ".manifest")
    await scenario.restart_archivers()
    assert (await rebuilt(scenario)).lost is None
    await scenario.run_archive(log)
    assert await whole(await scenario.log()) == expected
    assert await kafka_offsets(scenario, log) == before


@bucket_test(gateways=1)
async def test_topic_that_is_cut_again_keeps_its_offsets(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    await scenario.create("t", 1)
    for number in range(3):
        await produce(scenario, (None, b"%d" % number, 1))
        await cut(scenario, log)
    expected = await consume(scenario)
    remove_files(scenario, ".data")
    await scenario.restart_archivers()
    await scenario.run_archive(log)
    assert (list(expected), await consume(scenario)) == ([0, 1, 2], expected)


@bucket_test()
async def test_abandoned_file_loses_only_its_evicted_offsets(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    await log.stream("s").append(b"evicted")
    other = await log.stream("other").append(b"x")
    await log.stream("s").append(b"on the units")
    await cut(scenario, log)
    await log.stream("other").trim(other.offset + 1)
    await asyncio.sleep(3)
    (name,) = scenario.bucket.with_bytes(b"on the units")
    assert scenario.bucket.with_bytes(b"evicted") == [name]
    scenario.bucket.remove(name)
    await scenario.restart_archivers()
    await log.archive.abandon(name, scenario.deadline())
    await scenario.run_archive(log)
    assert await data_of(log, "s", on_lost="skip") == [b"on the units"]


@bucket_test()
async def test_trim_beyond_a_lost_file_leaves_no_missing_file(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    await log.stream("s").append(b"trimmed")
    end = await cut(scenario, log)
    scenario.archivers[0].kill()
    remove_files(scenario, ".data")
    await log.trim(end)
    scenario.archivers[0].start()
    await scenario.archived(log, "s", b"new")
    assert await data_of(log, "s") == [b"new"]
    assert not scenario.archivers[0].process.archive.copies.local.missing


@bucket_test()
async def test_unverified_rebuild_names_the_streams_that_an_erasure_may_have_changed(scenario):
    log = await scenario.bucket_on()
    # The records share a file, so the erasure must rewrite it and cannot just remove it.
    await log.stream("s").append_many([log.stream("s").record(b"personal", key="ann"), b"kept"])
    await scenario.archived(log, "later", b"unrelated")
    stale = dict(scenario.bucket.objects)
    await log.stream("s").erase_key("ann")
    scenario.bucket.objects = stale
    remove_files(scenario, ".manifest")
    await scenario.restart_archivers()
    plan = await ManifestRebuild(log, None, ignore).plan()
    assert (await log.directory.streams(scenario.deadline()))["s"] in plan.revived


async def numbered_stream(scenario, log, *, files=2):
    """Archive the records 0, 1, 2 ... of one key, five to a file. Return their positions."""
    positions = []
    for _ in range(files):
        for _ in range(5):
            data = b"record %d." % len(positions)
            positions.append(await log.stream("t").append(data, key="k"))
        await cut(scenario, log)
    return positions


async def kafka_offsets(scenario, log):
    """Return the Kafka offset that the archive's files have for each log offset's last span."""
    files = (await scenario.manifest(log)).files
    catalog = scenario.archivers[0].process.archive._recutter._catalog
    rows = [row async for run in catalog.runs(list(files), lambda _: True) for row in run.rows()]
    return {row.offset: span.offset for row in rows for span in row.details.spans}


@bucket_test()
async def test_counted_cut_ignores_a_partition_start_that_lies_beyond_it(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    positions = await numbered_stream(scenario, log)
    (key,) = (manifest := await scenario.manifest(log)).partition_ends.keys() - {(0, 0)}
    (name,) = scenario.bucket.with_bytes(b"record 0.")
    await scenario.commit(log, replace(manifest, partition_starts={key: 7}))
    scenario.bucket.remove(name)
    with pytest.raises(UnavailableError, match="the deletion is stored"):
        await log.stream("t").trim(positions[7].offset)
    await scenario.restart_archivers()
    await scenario.run_archive(log)
    assert (await scenario.manifest(log)).partition_starts == {key: 7}
    assert list((await kafka_offsets(scenario, log)).values()) == [7, 8, 9]


@bucket_test(gateways=1)
async def test_counted_offsets_that_consumers_have_seen_are_restored_exactly(scenario):
    scenario.gateways[0].kill()
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    positions = await numbered_stream(scenario, log)
    before = await kafka_offsets(scenario, log)
    await log.stream("other").create()
    await log.stream("other").trim(positions[2].offset)
    scenario.gateways[0].start()
    await scenario.settled()
    (name,) = scenario.bucket.with_bytes(b"record 0.")
    remove_files(scenario, ".data")
    await scenario.restart_archivers()
    await log.archive.abandon(name, scenario.deadline())
    await scenario.run_archive(log)
    assert await kafka_offsets(scenario, log) == dict(list(before.items())[2:])


@pytest.mark.rule("evict-only-intact")
@bucket_test(archivers=2)
async def test_nothing_is_evicted_while_the_bucket_cannot_be_listed(scenario):
    async def fail(*_, **__):
        raise StoreError("the bucket does not exist")

    log = await scenario.archive_on(hot_s=90, store=URL)
    await log.stream("s").append(b"kept")
    end = await cut(scenario, log)
    await asyncio.sleep(3)
    scenario.bucket.sizes = fail
    await asyncio.sleep(120)
    assert (await status_of(scenario, log)).trim_mark == 0
    del scenario.bucket.sizes
    assert await log.archive.wait_for(lambda s: s.trim_mark >= end, scenario.deadline())
