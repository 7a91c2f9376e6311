"""Manifests with pages: their copies, losses, backups and recovery."""

import asyncio

import pytest

from corfu.archiver.files import file_tree
from corfu.archiver.rebuild import ManifestRebuild
from corfu.errors import ArchiveFileError
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.cli.lifecycle.archive_abandon import _find_lost_file
from corfu.tools.cli.lifecycle.archive_rebuild import backup_source
from corfu.tools.recovery.archive import find_archive
from corfu.tools.recovery.servers import RecoveryError
from tests.sim.archive_store import BucketScenario, bucket_test, data_of
from tests.sim.backup import Restored, ignore

pytestmark = pytest.mark.more

SETTINGS = {"merge_files": 50, "scrub_rest_s": 20}
RECORDS = [b"record %d." % number for number in range(10)]


@pytest.fixture(autouse=True)
def small_nodes(monkeypatch):
    monkeypatch.setattr(file_tree, "NODE_ITEMS_MAX", 3)


async def filled(scenario, log, records=RECORDS):
    for record in records:
        await scenario.archived(log, "s", record)
    return log


def pages_in(names):
    return {name for name in names if name.endswith(".page")}


@pytest.mark.rule("manifest-is-whole")
@bucket_test(archivers=2, units_per_chain=2, archiver=SETTINGS)
async def test_archiver_has_all_pages_when_it_confirms_a_manifest(scenario):
    log = await filled(scenario, await scenario.archive_on(), RECORDS[:1])
    worker, peer = sorted(scenario.archivers, key=lambda each: not each.process.archive.is_worker)
    receive, lacking = peer.process.archive.copies.receive, set()

    async def checked(file, source, **options):
        await receive(file, source, **options)
        lacking.update(pages_in(worker.disk.names()) - pages_in(peer.disk.names()))

    peer.process.archive.copies.receive = checked
    await filled(scenario, log, RECORDS[1:])
    assert pages_in(peer.disk.names())
    assert not lacking
    await log.stream("s").delete()
    await scenario.run_archive(log)
    assert not pages_in([*worker.disk.names(), *peer.disk.names()])


@pytest.mark.parametrize("by_scrub", [True, False])
@bucket_test(archiver=SETTINGS)
async def test_lost_pages_are_stored_again_from_memory(scenario, by_scrub):
    log = await filled(scenario, await scenario.bucket_on())
    pages = pages_in(scenario.bucket.objects)
    scenario.bucket.remove(".page")
    await (asyncio.sleep(25) if by_scrub else ManifestRebuild(log, None, ignore).plan())
    assert pages_in(scenario.bucket.objects) == pages != set()


@pytest.mark.parametrize("from_backup", [True, False])
@bucket_test(archiver=SETTINGS)
async def test_rebuild_after_a_lost_page_loses_nothing(scenario, from_backup):
    log, bucket = await scenario.bucket_on(), scenario.bucket
    await log.stream("c").append(b"row", key="k")
    await log.stream("c").retain(compact=True)
    before = await scenario.manifest(await filled(scenario, log))
    assert (await find_archive([bucket], scenario.cluster)).manifest == before
    await scenario.back_up()
    bucket.remove(lost := min(pages_in(bucket.objects)))
    await scenario.restart_archivers()
    with pytest.raises(ArchiveFileError, match=f"{lost}.*corfu archive rebuild"):
        await data_of(log, "s", timeout=1)
    with pytest.raises(RecoveryError, match=lost):
        await find_archive([bucket], scenario.cluster)
    assert await _find_lost_file(log, lost) is None
    backup = await backup_source(scenario.store, log.cluster) if from_backup else None
    rebuild = ManifestRebuild(log, backup, ignore)
    await rebuild.apply(plan := await rebuild.plan())
    assert (plan.is_new, plan.is_verified) == (not from_backup, True)
    assert plan.manifest.compactions == before.compactions != {}
    await scenario.archived(log, "s", b"new")
    assert await data_of(log, "s") == [*RECORDS, b"new"]
    assert pages_in(bucket.objects) == {
        e.name for e in (await scenario.manifest(log)).files.pages()
    }


def test_restore_points_share_pages_that_are_verified_and_restored():
    async def back_up(source):
        log, store = await filled(source, await source.bucket_on(), RECORDS[:-1]), source.store
        await source.back_up()
        first = pages_in(store.objects)
        await filled(source, log, RECORDS[-1:])
        store.objects[min(first)] = bytes(len(store.objects[min(first)]))
        problems = await verify(store, await read_catalog(store), ignore)
        assert [each.name for each in problems] == [min(first)]
        await source.back_up()
        assert not await verify(store, await read_catalog(store), ignore)
        assert len(pages_in(store.objects) - first) <= 2 < len(first)

    async def check(restored):
        await (log := await restored.log()).stream("s").append(b"new")
        await restored.run_archive(log)
        assert await data_of(log, "s") == [*RECORDS, b"new"]

    (source := BucketScenario(archiver=SETTINGS)).play(back_up)
    Restored(source, archiver=SETTINGS).play(check)
