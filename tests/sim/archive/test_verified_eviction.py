"""An eviction waits until the archivers have read its files from the store."""

import asyncio

import pytest

from corfu.admin.placement import start_placement, wait_until_placed
from corfu.archiver.copies import verification
from corfu.archiver.files import file_tree
from corfu.archiver.stores.store import StoreError
from corfu.errors import UnavailableError
from corfu.formats.archive_results import VerifiedRange
from corfu.sequencer.leader.archive import ArchiveManager
from corfu.sequencer.leader.eviction_limits import verified_until
from tests.health import texts
from tests.sim.archive.derived_files import HOT_S, PLACES, cut, remove_files, status_of
from tests.sim.archive.placement import health_of, placed_archive, placed_test, write
from tests.sim.archive_store import URL, bucket_test, data_of

pytestmark = [pytest.mark.more, pytest.mark.rule("evict-only-intact")]


def damage_files(scenario, suffix):
    for name, data in scenario.bucket.objects.items():
        if name.endswith(suffix):
            scenario.bucket.objects[name] = data[:20] + b"XXXXXXXX" + data[28:]
    for host in scenario.archivers:
        for name in host.disk.names():
            if name.endswith(suffix):
                host.disk.flip(name, 20, 0)


async def archived_log(scenario, store, files=1):
    """Return a log with files that the archivers have reported, and that are not evicted."""
    log = await scenario.archive_on(hot_s=HOT_S, store=store)
    for _ in range(files):
        await log.stream("a").append(b"kept")
        await log.stream("b").append(b"deleted")
        await cut(scenario, log)
    await asyncio.sleep(5)
    assert (await status_of(scenario, log)).trim_mark == 0
    return log


async def evict(scenario, log, mark=None):
    mark = mark or (await status_of(scenario, log)).archived
    await log.archive.request_eviction(mark, scenario.deadline())
    assert await log.archive.wait_for(lambda s: s.trim_mark >= mark, scenario.deadline())


async def stored_records(scenario):
    await scenario.restart_archivers()
    return await data_of(await scenario.log(), "a")


@PLACES
@pytest.mark.parametrize("fault", [remove_files, damage_files])
@bucket_test(archivers=2)
async def test_file_that_is_lost_just_before_a_deletion_is_cut_again(scenario, store, fault):
    log = await archived_log(scenario, store)
    fault(scenario, ".data")
    await log.stream("b").delete()
    assert await stored_records(scenario) == [b"kept"]


@PLACES
@pytest.mark.parametrize("suffix", [".manifest", ".page"])
@bucket_test()
async def test_damaged_manifest_is_stored_again_first(scenario, store, suffix, monkeypatch):
    monkeypatch.setattr(file_tree, "NODE_ITEMS_MAX", 3)
    log = await archived_log(scenario, store, files=4)
    damage_files(scenario, suffix)
    await evict(scenario, log)
    assert await stored_records(scenario) == 4 * [b"kept"]


@bucket_test(archivers=2)
async def test_large_eviction_reads_each_file_once_in_steps(scenario, monkeypatch):
    monkeypatch.setattr(verification, "_STEP_FILES", 1)
    log = await archived_log(scenario, URL, files=3)
    root = (await status_of(scenario, log)).manifest.name
    names = [file.name for file in (await scenario.manifest(log)).files]
    scenario.bucket.reads.clear()
    await evict(scenario, log)
    assert scenario.bucket.reads == [each for name in names for each in (root, name)]


@bucket_test(archiver={"block_bytes": 1})
async def test_later_steps_within_a_file_verify_only_their_blocks(scenario):
    log = await scenario.archive_on(hot_s=HOT_S, store=URL)
    at = [(await log.stream("a").append(b"record %d" % n)).offset for n in range(4)]
    await cut(scenario, log)
    await evict(scenario, log, at[1])
    objects, (name,) = scenario.bucket.objects, scenario.bucket.with_bytes(b"record 0")
    objects[name] = objects[name].replace(b"record 3", b"XXXXXXXX")
    await evict(scenario, log, at[3])
    await log.archive.request_eviction(at[3] + 1, scenario.deadline())
    await asyncio.sleep(5)
    assert (await status_of(scenario, log)).trim_mark == at[3]
    assert (await health_of(scenario, log)).problems


@pytest.mark.parametrize(("store", "seconds_max"), [("", 2), (URL, 9)])
@bucket_test(archivers=3)
async def test_eviction_proceeds_with_one_archiver_down(scenario, store, seconds_max):
    log = await archived_log(scenario, store)
    next(each for each in scenario.archivers if each.process.archive.is_worker).kill()
    async with asyncio.timeout(seconds_max):
        await evict(scenario, log)
    assert await stored_records(scenario) == [b"kept"]


@bucket_test()
async def test_new_leader_repeats_an_unfinished_verification(scenario):
    log = await archived_log(scenario, URL)
    (name,) = scenario.bucket.with_bytes(b"kept")
    scenario.bucket.faults[name] = "slow"
    with pytest.raises(UnavailableError, match="the deletion is stored"):
        await log.stream("b").delete(timeout=2)
    (leader,) = scenario.leaders()
    leader.kill()
    damage_files(scenario, ".data")
    leader.start()
    await asyncio.sleep(3)
    scenario.bucket.faults.clear()
    assert await log.archive.wait_for(lambda s: s.trim_mark > 0, scenario.deadline())
    assert await stored_records(scenario) == [b"kept"]


@bucket_test()
async def test_offline_file_is_retried_with_a_backoff(scenario):
    log = await archived_log(scenario, URL)
    (name,) = scenario.bucket.with_bytes(b"kept")
    scenario.bucket.faults[name] = "offline"
    scenario.bucket.reads.clear()
    await log.archive.request_eviction(await log.tail(), scenario.deadline())
    await asyncio.sleep(20)
    assert (await status_of(scenario, log)).trim_mark == 0
    assert scenario.bucket.reads.count(name) < 10
    scenario.bucket.faults.clear()
    await evict(scenario, log)


@bucket_test(archivers=2)
async def test_status_names_an_unreadable_file_while_an_eviction_waits(scenario):
    log = await archived_log(scenario, URL)
    (name,) = scenario.bucket.with_bytes(b"kept")
    scenario.bucket.faults[name] = "offline"
    await log.archive.request_eviction(await log.tail(), scenario.deadline())
    await asyncio.sleep(10)
    problems = texts((await health_of(scenario, log)).problems)
    assert ["eviction: " in each and name in each for each in problems] == [True, True]
    scenario.bucket.faults.clear()
    await evict(scenario, log)
    await asyncio.sleep(4)
    assert not (await health_of(scenario, log)).problems


@pytest.mark.parametrize(
    ("other", "mark"),
    [
        (VerifiedRange(1, 30, {"a": 0}), 30),
        (VerifiedRange(1, 30, {"a": 0, "c": 20}), 20),
        (VerifiedRange(1, 20, {"a": 0}), 20),
        (VerifiedRange(2, 30, {"merged": 0}), 10),
    ],
)
def test_results_combine_only_for_the_same_manifest_and_offsets(other, mark):
    assert verified_until([VerifiedRange(1, 30, {"b": 10, "c": 20}), other], 1) == mark


@bucket_test(archivers=2)
async def test_slow_store_is_verified_although_it_refuses_one_archiver(scenario):
    async def slow_get(name, *args, **options):
        await asyncio.sleep(12 if name.endswith(".data") else 0)
        return await get(name, *args, **options)

    async def refuse(*_, **__):
        raise StoreError("access denied")

    log, get = await archived_log(scenario, URL), scenario.bucket.get
    scenario.bucket.get = slow_get
    archives = (host.process.archive for host in scenario.archivers)
    next(each for each in archives if not each.is_worker).copies.verify = refuse
    await evict(scenario, log)


@placed_test(archivers=3, units_per_chain=2)
async def test_eviction_advances_beside_a_slow_archiver_while_manifests_change(
    scenario, monkeypatch
):
    async def slow_get(*args, fresh=False):
        await asyncio.sleep(3 if fresh else 0)
        return await get(*args, fresh=fresh)

    monkeypatch.setattr(ArchiveManager, "_lacks_space", lambda _: False)
    log, _ = await placed_archive(scenario, 4)
    archives = (host.process.archive for host in scenario.archivers)
    store = next(each for each in archives if not each.is_worker).copies.store
    end = await log.tail()
    get, store.get, marks = store.get, slow_get, []
    # Each verification takes longer than the last, because more files have been written meanwhile.
    while len(marks) < 100 or (marks[-1] == marks[50] and len(marks) < 600):
        await log.stream("a").append(scenario.rng.randbytes(1000))
        await asyncio.sleep(0.5)
        marks.append((await status_of(scenario, log)).trim_mark)
    assert end < marks[50] < marks[-1], marks


@placed_test(archivers=2, units_per_chain=1)
async def test_deletion_relies_on_the_copies_that_are_held_for_a_full_owner(scenario):
    log = await scenario.archive_on(hot_s=HOT_S)
    await start_placement(log, 10, copies=1)
    await wait_until_placed(log, 10)
    disk = scenario.archivers[1].disk
    disk.capacity_bytes = disk.used_bytes + 30_000
    kept = [scenario.rng.randbytes(1000) for _ in range(60)]
    for data in kept:
        await log.stream("kept").append(data)
    await write(scenario, log, 20)
    await cut(scenario, log)
    archived = (await status_of(scenario, log)).archived
    await log.stream("a").delete()
    assert (await status_of(scenario, log)).trim_mark >= archived
    assert [each.data async for each in log.stream("kept").scan()] == kept
