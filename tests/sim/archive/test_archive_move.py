"""An active archive moves from the archivers' folders to an object store."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.archive_settings import ArchiveChange, apply_plan, plan_change
from corfu.admin.errors import AdminError
from corfu.admin.move import report_move, set_move, wait_until_moved
from corfu.admin.placement import set_retiring, start_placement
from corfu.archiver.files.data_file import FILE_HEAD
from corfu.archiver.stores.store import StoreError
from corfu.archiver.worker import mover
from corfu.errors import UnavailableError, UsageError
from corfu.messages import ArchiverHeartbeat, CommitArchiveMove, CommitManifest, ManifestCommit
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.sim.archive.cluster import fill, whole
from tests.sim.archive_store import URL, Bucket, bucket_test, data_of

SECRET = b"a value that is erased during the move"


async def in_folders(scenario, files=7):
    log = await scenario.archive_on()
    await start_placement(log, 30, copies=len(scenario.archivers))
    for number in range(files):
        await scenario.archived(log, "s", b"%d" % number)
    return log


async def change_store(log, store):
    await apply_plan(log, await plan_change(log, ArchiveChange(store=store), 30), 30)


async def moved(log):
    return await wait_until_moved(log, URL, 30, lambda _: None)


def folder_files(scenario):
    prefix = scenario.cluster.hex()
    return [n for host in scenario.archivers for n in host.disk.names() if n.startswith(prefix)]


def slow_puts(bucket, seconds):
    """Delay each upload. Return the list of the uploaded data files."""
    put, uploads = bucket.put, []

    async def slow_put(name, data, **options):
        await asyncio.sleep(seconds)
        uploads.extend([name] * name.endswith(".data"))
        await put(name, data, **options)

    bucket.put = slow_put
    return uploads


@bucket_test(archivers=3, archiver={"file_bytes": 3000})
async def test_archive_moves_while_clients_append_and_read(scenario):
    log = await scenario.archive_on()
    await fill(log)
    await scenario.run_archive(log)
    before, texts = await whole(log), set()
    slow_puts(scenario.bucket, 0.2)
    await change_store(log, URL)
    waiting = asyncio.create_task(wait_until_moved(log, URL, 30, texts.add))
    while not waiting.done():
        await log.append(b"." * 1000)
        assert (await whole(log))[: len(before)] == before
        await asyncio.sleep(2)
    assert await waiting == []
    assert any(text.endswith("B left") for text in texts)
    assert folder_files(scenario) == []
    everything = await whole(log)
    await scenario.run_archive(log)
    await scenario.restart_archivers()
    assert await whole(log) == everything
    with pytest.raises(UsageError, match="cannot be changed"):
        await change_store(log, "")


@pytest.mark.more
@bucket_test(archivers=2)
async def test_empty_archive_without_a_placement_moves_once_all_archivers_run(scenario):
    log = await scenario.archive_on()
    scenario.archivers[1].kill()
    await asyncio.sleep(6)
    await change_store(log, URL)
    with pytest.raises(UnavailableError, match="only 1 of 2 archivers run"):
        await moved(log)
    scenario.archivers[1].start()
    await moved(log)
    await scenario.archived(log, "s", b"first")
    assert await data_of(log, "s") == [b"first"]
    assert scenario.bucket.with_bytes(b"first")


@pytest.mark.more
@bucket_test(archivers=2, replicas=3, archiver={"merge_files": 100})
async def test_move_resumes_after_a_failover_without_uploading_again(scenario, monkeypatch):
    monkeypatch.setattr(mover, "_CONCURRENT_COUNT_MAX", 1)
    log = await in_folders(scenario)
    uploads = slow_puts(scenario.bucket, 1)
    await change_store(log, URL)
    await asyncio.sleep(9.5)
    assert 0 < len(uploads) < 7
    worker = next(host for host in scenario.archivers if host.process.archive.is_worker)
    for host in (worker, *scenario.leaders()):
        host.kill()
    await change_store(log, URL)
    assert await moved(log) == [worker.address]
    assert len(set(uploads)) == 7
    assert len(uploads) <= 8
    assert len(await data_of(log, "s")) == 7
    worker.start()
    await asyncio.sleep(5)
    assert await moved(log) == []
    assert folder_files(scenario) == []


@pytest.mark.more
@pytest.mark.rule("new-store-is-verified")
@bucket_test()
async def test_store_that_damages_files_never_gets_the_archive(scenario):
    log, bucket = await in_folders(scenario, 2), scenario.bucket
    files, put = scenario.data_files(), bucket.put
    bucket.put = lambda name, data, **_: put(name, data[::-1] if name in files else data)
    await change_store(log, URL)
    with pytest.raises(UnavailableError, match=r"not finished.*fails its digest"):
        await moved(log)
    assert scenario.data_files() == files
    await change_store(log, "")
    await asyncio.sleep(3)
    reply = await report_move(log, scenario.deadline())
    assert (reply.status.config.store, reply.members.move) == ("", ())
    assert not reply.archivers[0].problem
    assert await data_of(log, "s") == [b"0", b"1"]


@pytest.mark.more
@pytest.mark.rule("new-store-is-verified")
@bucket_test(archivers=2)
async def test_folder_restores_a_file_that_the_store_has_lost_since(scenario):
    log = await in_folders(scenario, 2)
    scenario.archivers[1].kill()
    await set_move(log, URL, scenario.deadline())
    await moved(log)
    scenario.bucket.remove(".data")
    scenario.archivers[1].start()
    await asyncio.sleep(5)
    assert folder_files(scenario) == []
    await scenario.restart_archivers()
    assert await data_of(log, "s") == [b"0", b"1"]


@pytest.mark.more
@bucket_test()
async def test_unusable_store_changes_nothing(scenario):
    log = await in_folders(scenario, 1)
    before = await report_move(log, scenario.deadline())

    async def refuse(*_, **__):
        raise StoreError("access denied")

    scenario.bucket.put = refuse
    with pytest.raises(AdminError, match=r"stays in the archivers' folders.*access denied"):
        await change_store(log, URL)
    after = await report_move(log, scenario.deadline())
    assert (after.status.config, after.members.move) == (before.status.config, ())


@pytest.mark.more
@pytest.mark.rule("store-changes-by-commit")
@bucket_test()
async def test_commits_of_a_former_worker_and_a_cancelled_move_are_refused(scenario):
    log = await in_folders(scenario, 1)
    scenario.archivers[0].kill()
    await set_move(log, URL, scenario.deadline())
    status = await log.archive.status(scenario.deadline())

    async def commit(kind, number, file, *store):
        message = kind(log.endpoint.new_request(), ManifestCommit(number, file, 0), *store)
        await log.archive.expect_report(message, scenario.deadline(), "commit")

    with pytest.raises(UsageError, match="current manifest is number"):
        await commit(CommitArchiveMove, status.number, status.manifest, URL)
    with pytest.raises(UsageError, match="no longer moving"):
        await commit(CommitArchiveMove, status.number + 1, status.manifest, "s3://earlier")
    scenario.archivers[0].start()
    await moved(log)
    with pytest.raises(UsageError, match="current manifest is number"):
        await commit(CommitManifest, status.number + 1, status.manifest)


@pytest.mark.more
@bucket_test()
async def test_archiver_that_is_too_old_is_refused_and_takes_no_part_in_a_move(scenario):
    log = await in_folders(scenario, 1)
    old = replace(log.archive.archivers[0], id=bytes(16), version="0.1.1.dev20261231142953")
    message = ArchiverHeartbeat(log.endpoint.new_request(), old, False)
    with pytest.raises(UsageError, match=r"the archiver at .* runs a release before 0\.6"):
        await log.archive.expect_report(message, scenario.deadline(), "heartbeat")
    await set_move(log, URL, scenario.deadline())
    assert old.id not in {each.id for each in log.archive.archivers}


@pytest.mark.more
@bucket_test(archivers=2, archiver={"merge_files": 100, "file_bytes": 300})
async def test_purge_covers_the_store_during_a_move_and_the_folders_after_it(scenario):
    log, bucket = await in_folders(scenario, 0), scenario.bucket
    await log.stream("s").append(SECRET, key="k")
    for number in range(12):
        await scenario.archived(log, "s", b"%d" % number)
    slow_puts(bucket, 3)
    await set_move(log, URL, scenario.deadline())
    await asyncio.sleep(8)
    assert bucket.with_bytes(SECRET)
    await log.stream("s").erase_key("k", purge=True, timeout=60)
    assert (await report_move(log, scenario.deadline())).members.moves_to == URL
    assert not bucket.with_bytes(SECRET)

    next(host for host in scenario.archivers if not host.process.archive.is_worker).kill()
    await moved(log)
    with pytest.raises(UnavailableError, match="is down"):
        await log.stream("s").erase_key("other", purge=True, timeout=30)


@pytest.mark.more
@bucket_test()
async def test_purge_waits_for_the_upload_of_a_file_that_it_has_replaced(scenario):
    log, bucket = await in_folders(scenario, 0), scenario.bucket
    await log.stream("s").append(SECRET, key="k")
    for _ in range(6):
        await scenario.archived(log, "other", bytes(190_000))
    put = bucket.put

    async def slow_put(name, data, **options):
        await asyncio.sleep(20 if SECRET in data else 0)
        await put(name, data, **options)

    bucket.put = slow_put
    await set_move(log, URL, scenario.deadline())
    await asyncio.sleep(3)
    await log.stream("s").erase_key("k", purge=True, timeout=90)
    for _ in range(25):
        assert not bucket.with_bytes(SECRET)
        await asyncio.sleep(1)


@pytest.mark.more
@pytest.mark.rule("new-store-is-verified")
@bucket_test()
async def test_damaged_files_that_were_copied_beforehand_are_replaced(scenario):
    log, disk = await in_folders(scenario, 2), scenario.archivers[0].disk
    for name in folder_files(scenario):
        scenario.bucket.objects[name] = disk.read(name, 0, disk.size(name))[::-1]
    await set_move(log, URL, scenario.deadline())
    await moved(log)
    await scenario.restart_archivers()
    assert await data_of(log, "s") == [b"0", b"1"]


@pytest.mark.more
@bucket_test(archivers=3)
async def test_folder_of_a_retiring_archiver_is_awaited_until_it_is_replaced(scenario):
    log, down = await in_folders(scenario, 1), scenario.archivers[2]
    down.kill()
    await set_retiring(log, [down.address], 30, force=True)
    await set_move(log, URL, scenario.deadline())
    assert await moved(log) == [down.address]
    down.disk = SimDisk()
    down.start()
    await asyncio.sleep(5)
    assert await moved(log) == []


@pytest.mark.more
@bucket_test(archiver={"merge_files": 100})
async def test_small_files_are_copied_concurrently(scenario):
    log = await in_folders(scenario, 32)
    uploads, began = slow_puts(scenario.bucket, 1.0), scenario.loop.now
    await change_store(log, URL)
    assert await moved(log) == []
    assert scenario.loop.now - began < len(uploads) / 2


@pytest.mark.more
@bucket_test(archiver={"merge_files": 100, "file_bytes": 3000})
async def test_move_that_cannot_keep_up_says_so_and_ends_when_the_load_does(scenario):
    log = await in_folders(scenario, 0)

    async def write():
        while True:
            await scenario.archived(log, "s", scenario.rng.randbytes(3000))

    began = scenario.loop.now
    for _ in range(6):
        await scenario.archived(log, "s", scenario.rng.randbytes(3000))
    # Each file needs two uploads, which take a little longer than its cut.
    slow_puts(scenario.bucket, 0.6 * (scenario.loop.now - began) / 6)
    writing = asyncio.create_task(write())
    await change_store(log, URL)
    with pytest.raises(UnavailableError, match="faster than it is copied"):
        await moved(log)
    writing.cancel()
    assert await moved(log) == []


@pytest.mark.more
@bucket_test(archivers=2, units_per_chain=2)
async def test_moved_archive_expects_as_many_archivers_as_before(scenario):
    log = await in_folders(scenario, 1)
    await start_placement(log, 30, copies=1)
    await set_move(log, URL, scenario.deadline())
    await moved(log)
    assert (await log.archive.status(scenario.deadline())).config.copies == 2


def flipped(data, position):
    return data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


async def move_without_second_archiver(scenario):
    """Move an archive of two files. Return an admin's log, and the name of the first file."""
    log = await in_folders(scenario, 2)
    name = scenario.data_files()[0]
    scenario.archivers[1].kill()
    await set_move(log, URL, scenario.deadline())
    await moved(log)
    return log, name


@pytest.mark.rule("verified-before-dropped")
@pytest.mark.parametrize("is_own_damaged", [False, True])
@bucket_test(archivers=2)
async def test_folder_repairs_a_file_that_the_store_has_damaged_since(scenario, is_own_damaged):
    log, name = await move_without_second_archiver(scenario)
    intact = scenario.bucket.objects[name]
    scenario.bucket.objects[name] = flipped(intact, len(FILE_HEAD) + 1)
    if is_own_damaged:
        scenario.archivers[1].disk.flip(name, len(intact) - 1, 0)
    scenario.archivers[1].start()
    await asyncio.sleep(5)
    assert scenario.bucket.objects[name] == intact
    assert folder_files(scenario) == []
    await scenario.restart_archivers()
    assert await data_of(log, "s") == [b"0", b"1"]


@pytest.mark.rule("verified-before-dropped")
@pytest.mark.parametrize("fault", ["offline", "unreadable"])
@bucket_test(archivers=2)
async def test_folder_keeps_only_the_file_that_the_store_does_not_return(scenario, fault):
    _, name = await move_without_second_archiver(scenario)
    scenario.bucket.faults[name] = fault
    scenario.archivers[1].start()
    await asyncio.sleep(10)
    assert scenario.data_files(1) == [name]
    scenario.bucket.faults.clear()
    await asyncio.sleep(10)
    assert folder_files(scenario) == []


def restart_with(host, bucket):
    """Restart an archiver with an endpoint at which the archive's URL names `bucket`."""
    host.kill()
    host.start()
    host.process._open_store = lambda _: bucket


@pytest.mark.rule("one-store-for-all")
@bucket_test(archivers=2)
async def test_different_buckets_are_refused_before_a_move_begins(scenario):
    log = await in_folders(scenario, 1)
    restart_with(scenario.archivers[1], other := Bucket())
    await asyncio.sleep(2)
    with pytest.raises(AdminError, match=r"stays in the archivers' folders.*different bucket"):
        await change_store(log, URL)
    assert scenario.bucket.objects == other.objects == {}


@pytest.mark.rule("one-store-for-all")
@bucket_test(archivers=2)
async def test_move_is_committed_only_once_all_archivers_see_the_same_bucket(scenario):
    log = await in_folders(scenario, 2)
    other = next(host for host in scenario.archivers if not host.process.archive.is_worker)
    restart_with(other, Bucket())
    await set_move(log, URL, scenario.deadline())
    with pytest.raises(UnavailableError, match="different bucket"):
        await moved(log)
    assert (await log.archive.status(scenario.deadline())).config.store == ""
    restart_with(other, scenario.bucket)
    await asyncio.sleep(10)
    assert await moved(log) == []
    assert await data_of(log, "s") == [b"0", b"1"]


@pytest.mark.rule("one-store-for-all")
@pytest.mark.parametrize("files_before", [0, 1])
@bucket_test(archivers=2, archiver={"file_bytes": 3000})
async def test_archiver_that_starts_with_another_bucket_gets_no_file(scenario, files_before):
    log = await scenario.bucket_on()
    await asyncio.sleep(3)
    if files_before:
        await scenario.archived(log, "s", b"first")
    host = next(host for host in scenario.archivers if not host.process.archive.is_worker)
    restart_with(host, other := Bucket())
    await asyncio.sleep(5)
    await fill(log)
    records = await whole(log)
    await scenario.run_archive(log, purges=False)
    await asyncio.sleep(5)
    assert other.objects == {}
    assert await whole(log) == records
    await log.archive.report(scenario.deadline())
    problems = {each.address: each.problem for each in log.archive.archivers if each.problem}
    assert list(problems) == [host.address]
    assert "different bucket" in problems[host.address]
