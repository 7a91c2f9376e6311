"""A lost manifest is rebuilt from the files or a backup, and every risk is named."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.archiver import queries
from corfu.archiver.copies.remote_files import RemoteFiles
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.rebuild import ManifestRebuild
from corfu.errors import ArchiveFileError, LostError, UnavailableError, UsageError
from corfu.tools.cli.lifecycle.archive_rebuild import backup_source
from tests.sim.archive.cluster import archive_test, fill, whole
from tests.sim.archive_store import Bucket, bucket_test, data_of
from tests.sim.archived_topics import consume, produce
from tests.sim.backup import ignore

pytestmark = [pytest.mark.more, pytest.mark.rule("rebuild-is-checked")]


LIMIT = {"retention.bytes": "10000"}


async def lose_manifest(scenario):
    scenario.bucket.remove(".manifest")
    await scenario.restart_archivers()


async def rebuilt(scenario, *, from_backup=False, **options):
    log = await scenario.log()
    backup = await backup_source(scenario.store, log.cluster) if from_backup else None
    rebuild = ManifestRebuild(log, backup, ignore)
    await rebuild.apply(plan := await rebuild.plan(**options))
    return plan


@bucket_test()
async def test_rebuild_leaves_out_replaced_files_and_keeps_deletions(scenario):
    log, bucket, stale = await scenario.bucket_on(), scenario.bucket, {}
    for _ in range(3):
        await fill(log, rounds=4)
        await scenario.run_archive(log)
        stale |= bucket.objects
    await log.stream("a").retain(compact=True)
    await scenario.run_archive(log)
    await log.stream("b").delete()
    expected = await whole(await scenario.log())
    scenario.archivers[0].kill()
    bucket.objects |= stale
    await lose_manifest(scenario)
    with pytest.raises(ArchiveFileError, match="corfu archive rebuild"):
        await data_of(log, "a", timeout=1)
    plan = await rebuilt(scenario)
    assert (plan.is_verified, plan.lost, plan.revived) == (True, None, [])
    assert len(plan.unlisted) >= 3
    assert await whole(await scenario.log()) == expected
    await scenario.archived(log, "c", b"new")
    assert await data_of(log, "c") == [b"new"]


@pytest.mark.parametrize("stale_files", [1, 2])
@bucket_test(archiver={"merge_files": 50})
async def test_record_whose_tombstone_was_dropped_never_returns_silently(scenario, stale_files):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await (stream := log.stream("s")).append(b"kept", key="kept")
    await stream.retain(compact=True, tombstones=1)
    await scenario.run_archive(log)
    for key in "ab"[:stale_files]:
        await stream.append(b"secret", key=key)
        await scenario.run_archive(log)
    stale = dict(bucket.objects)
    for key in "ab":
        await stream.append(None, key=key)
    for _ in range(3):
        await scenario.run_archive(log)
    assert await data_of(log, "s") == [b"kept"]
    bucket.objects |= stale
    await lose_manifest(scenario)
    plan = await rebuilt(scenario)
    has_returned = b"secret" in await data_of(log, "s", on_lost="skip")
    assert has_returned == bool(plan.revived) == (not plan.is_verified) == (stale_files > 1)


@bucket_test()
async def test_rebuild_without_one_data_file_marks_a_loss(scenario):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    for data in (b"first", b"second", b"third"):
        await scenario.archived(log, "s", data)
    (name,) = bucket.with_bytes(b"second")
    bucket.objects[name] = bucket.objects[name][:-3]
    await lose_manifest(scenario)
    with pytest.raises(UsageError, match=f"{name} is damaged.*move it away"):
        await rebuilt(scenario)
    bucket.remove(name)
    with pytest.raises(UsageError, match="cannot be assumed to be complete"):
        await rebuilt(scenario, assumes_complete=True)
    assert (await rebuilt(scenario)).lost
    with pytest.raises(LostError):
        await data_of(log, "s")
    assert await data_of(log, "s", on_lost="skip") == [b"first", b"third"]
    await lose_manifest(scenario)
    assert (await rebuilt(scenario)).is_verified
    with pytest.raises(LostError):
        await data_of(log, "s")


@pytest.mark.parametrize("later", [(), (b"later",)])
@bucket_test(archivers=2, units_per_chain=2, archiver={"file_bytes": 1 << 20})
async def test_emptied_folders_are_filled_from_a_backup(scenario, later):
    log, large = await scenario.archive_on(), [bytes([n]) * 10_000 for n in range(60)]
    await scenario.archived(log, "s", *large)
    point = await scenario.back_up()
    if later:
        await scenario.archived(log, "s", *later)
    for host in scenario.archivers:
        for name in host.disk.names():
            if name.endswith((".data", ".manifest")):
                host.disk.remove(name)
    await scenario.restart_archivers()
    plan = await rebuilt(scenario, from_backup=True)
    assert max(file.size for file in plan.copied) > 512 << 10
    assert plan.lost == ((point.archived, await log.tail()) if later else None)
    assert scenario.data_files(0) == scenario.data_files(1)
    assert await data_of(log, "s", on_lost="skip" if later else "raise") == large
    await scenario.archived(log, "s", b"new")
    await scenario.back_up()


@bucket_test()
async def test_manifest_in_memory_is_stored_again_and_an_intact_one_is_not_replaced(scenario):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await scenario.archived(log, "s", b"record")
    before = dict(bucket.objects)
    bucket.remove(".manifest")
    plan = await rebuilt(scenario)
    assert bucket.objects == before
    empty = replace(plan.manifest, number=plan.manifest.number + 1, files=FileTree())
    archiver = RemoteFiles(log, scenario.archivers[0].address)
    with pytest.raises(UnavailableError, match="is intact"):
        await archiver.put(*empty.stored(scenario.cluster), replaces=plan.status.manifest.name)
    (name,) = bucket.with_bytes(b"record")
    file, data = empty.stored(scenario.cluster)
    for wrong in (name, "identity"):
        with pytest.raises(UnavailableError, match=wrong):
            await archiver.put(replace(file, name=wrong), data)
    bucket.remove(name)
    assert (await rebuilt(scenario)).missing == [name]


@bucket_test()
async def test_manifest_of_an_earlier_version_is_complete_only_if_assumed(scenario):
    log = await scenario.bucket_on()
    await scenario.archived(log, "s", b"record")
    await scenario.commit(log, await scenario.manifest(log), as_old_worker=True)
    await lose_manifest(scenario)
    assert (await ManifestRebuild(log, None, ignore).plan()).lost
    assert not (await rebuilt(scenario, assumes_complete=True)).is_verified
    assert await data_of(log, "s") == [b"record"]


@bucket_test(gateways=1)
async def test_rebuild_keeps_kafka_offsets_and_names_a_topic_with_lost_cutoffs(scenario):
    log = await scenario.bucket_on()
    await scenario.create("t", 2, LIMIT)
    await produce(scenario, (None, b"quiet", 1), partition=1)
    for _ in range(30):
        await produce(scenario, (None, bytes(1000), 1))
    await scenario.run_archive(log)
    await lose_manifest(scenario)
    plan = await rebuilt(scenario)
    assert (plan.is_verified, plan.has_lost_cutoffs, len(plan.revived)) == (True, True, 1)
    assert await consume(scenario, partition=1) == {0: (None, b"quiet")}
    assert list(await consume(scenario, 28)) == [28, 29]


@pytest.mark.parametrize("kept", [0, 2])
@bucket_test(gateways=1)
async def test_rebuild_keeps_the_starts_of_partitions_or_names_their_loss(scenario, kept):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await scenario.create("t", 1)
    for _ in range(3):
        await produce(scenario, (None, b"deleted", 1))
    await scenario.run_archive(log)
    await log.stream("t").trim(await log.tail())
    for _ in range(kept):
        await produce(scenario, (None, b"kept", 1))
    await scenario.run_archive(log)
    assert not bucket.with_bytes(b"deleted")
    for _ in range(2):
        await lose_manifest(scenario)
        assert not (await rebuilt(scenario)).may_lack_starts
        await scenario.restart_archivers()
        assert (await consume(scenario, 2)).name == "OFFSET_OUT_OF_RANGE"
        assert list(await consume(scenario, 3)) == [3, 4][:kept]
    (name,) = [name for name in bucket.objects if name.endswith(".starts")]
    bucket.objects[name] = bucket.objects[name][:-1]
    await lose_manifest(scenario)
    assert (await rebuilt(scenario)).may_lack_starts


@archive_test(archiver={"file_bytes": 64 << 20})
async def test_reads_are_repeated_if_the_archiver_drops_their_results(scenario, monkeypatch):
    log = await scenario.archive_on()
    for _ in range(12):
        await log.append(scenario.entropy(50_000))
    await scenario.run_archive(log)
    host = scenario.archivers[0]
    name = max(scenario.data_files(0), key=host.disk.size)
    stored = host.disk.read(name, 0, host.disk.size(name))
    monkeypatch.setattr(queries, "_RESULTS_MAX", 1)
    archiver = RemoteFiles(log, host.address)
    reads = (archiver.get(name, 0, len(stored)) for _ in range(4))
    assert await asyncio.gather(*reads) == [stored] * 4


@pytest.mark.rule("one-store-for-all")
@bucket_test(archivers=2)
async def test_rebuild_is_refused_while_the_archivers_see_different_buckets(scenario):
    log = await scenario.bucket_on()
    await scenario.archived(log, "s", b"first")
    lost = (await log.archive.status(scenario.deadline())).manifest
    await lose_manifest(scenario)
    (copy := Bucket()).objects = dict(scenario.bucket.objects)
    scenario.archivers[1].kill()
    scenario.archivers[1].start()
    scenario.archivers[1].process._open_store = lambda _: copy
    await asyncio.sleep(2)
    with pytest.raises(UnavailableError, match="sees a different bucket"):
        await rebuilt(scenario)
    assert (await log.archive.status(scenario.deadline())).manifest == lost
    await scenario.restart_archivers()
    await rebuilt(scenario)
    assert await data_of(log, "s") == [b"first"]
