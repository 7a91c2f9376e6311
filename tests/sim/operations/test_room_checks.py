"""Operations that move data say how much space is missing, and leave room for appends."""

import asyncio
import re
import shutil
from types import SimpleNamespace

import pytest

from corfu.admin.archive_settings import ArchiveChange, plan_change
from corfu.admin.goal_client import set_goal
from corfu.admin.placement import start_placement
from corfu.archiver.stores.store import DiskFullError
from corfu.cluster.goals import GoalKind
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup.files import PREFIX
from corfu.tools.backup.stores import SharedFolder
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.cli.lifecycle.backup import writable_store
from corfu.tools.cli.reports import room_checks
from corfu.tools.mirror.state import MirrorSpec
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.salvage import Salvage
from corfu.tools.recovery.servers import RecoveryError
from corfu.tools.recovery.unit_folders import UnitFolders
from tests.sim.archive.cluster import archive_test
from tests.sim.backup import Source
from tests.sim.mirrors import contents, mirror_test, running
from tests.sim.shared_disks import SharedDisks

pytestmark = [pytest.mark.more, pytest.mark.rule("space-in-order")]


async def append_bytes(world, log, size):
    for _ in range(size // 20_000):
        await log.stream("s").append(world.rng.randbytes(20_000))


async def leave_free(host, size):
    host.disk.capacity_bytes = None if size is None else host.disk.used_bytes + size
    # An idle unit looks at its disk every 3 s, and the leader at the units every 2 s.
    await asyncio.sleep(6)


@archive_test(idle_archive=True)
async def test_archive_on_names_the_space_that_an_archiver_lacks(scenario):
    log = await scenario.log()
    await append_bytes(scenario, log, 1_000_000)
    assert (await plan_change(log, ArchiveChange(), 10)).room_warnings == ()
    await leave_free(scenario.archivers[0], 400_000)
    [warning] = (await plan_change(log, ArchiveChange(), 10)).room_warnings
    assert re.search(r"needs about [67]\d\d(\.\d)? .B more free disk", warning), warning


def test_archive_on_counts_what_evictions_free_on_a_shared_disk():
    async def body(world):
        log = await world.log()
        await append_bytes(world, log, 2_000_000)
        for machine in world.shared:
            machine.fill()
        await asyncio.sleep(3)
        assert (await plan_change(log, ArchiveChange(), 10)).room_warnings == ()

    SharedDisks(1).play(body)


@archive_test(archivers=2, spares=1)
async def test_longer_chains_need_room_for_the_further_copies_of_the_archive(scenario):
    log = await scenario.archive_on()
    await start_placement(log, 30, copies=1)
    for _ in range(8):
        await append_bytes(scenario, log, 20_000)
        await scenario.run_archive(log)
    goal = new_goal(GoalKind.SET_COPIES, parameters=(2, 2))
    await leave_free(scenario.archivers[1], 1000)
    refused = await set_goal(log.archive.cluster, goal, 10)
    assert not refused.accepted
    assert f"{scenario.archivers[1].address} needs about" in refused.reason
    await leave_free(scenario.archivers[1], None)
    assert (await set_goal(log.archive.cluster, goal, 10)).accepted


@mirror_test(unit_journal_bytes=128 << 10)
async def test_mirror_waits_before_the_writers_of_its_target_must(east, west):
    source, target, warnings = await east.log(), await west.log(), []
    await append_bytes(east, source, 20_000)
    await append_bytes(west, target, 3_000_000)
    await leave_free(west.units[0], west.units[0].disk.used_bytes // 7 + 200_000)
    async with running(east, west, MirrorSpec(("s",), (), "east."), warn=warnings.append):
        await asyncio.sleep(4)
        assert "more free disk" in warnings[-1]
        assert await contents(target, ["s"], "east.") == []
        await append_bytes(west, target, 40_000)
        await leave_free(west.units[0], None)
        await asyncio.sleep(5)
    assert await contents(target, ["s"], "east.") == await contents(source, ["s"])


@pytest.fixture
def printed(monkeypatch):
    monkeypatch.setattr(room_checks, "warn", (warnings := []).append)
    return warnings


@mirror_test(unit_journal_bytes=128 << 10)
async def test_mirror_says_first_how_much_is_missing(east, west, printed):
    source, target = await east.log(), await west.log()
    await source.stream("small").append(b"x")
    await append_bytes(east, source, 1_000_000)
    await leave_free(west.units[0], 500_000)
    await room_checks.check_mirror_room(source, target, ["small"], 0)
    await room_checks.check_mirror_room(source, target, ["s"], await source.tail() - 1)
    assert printed == []
    await room_checks.check_mirror_room(source, target, ["s"], 0)
    assert re.search(r"room for about [3-6]\d\d(\.\d)? kB more", printed.pop())


@archive_test()
async def test_mirror_estimate_counts_archived_and_newer_records(scenario):
    log = await scenario.archive_on()
    await append_bytes(scenario, log, 200_000)
    await scenario.run_archive(log)
    await append_bytes(scenario, log, 100_000)
    assert await room_checks._record_bytes(log, (), 0) == 300_000


@pytest.fixture
def backup_disk(tmp_path, monkeypatch):
    """The command's store on a disk of 4 MB, of which a backup must leave a quarter."""
    disk = SimpleNamespace(foreign_bytes=0)

    def usage(_folder):
        used = disk.foreign_bytes + sum(file.stat().st_size for file in tmp_path.iterdir())
        return SimpleNamespace(total=4_000_000, free=4_000_000 - used)

    async def without_thread(function, *arguments, **options):
        return function(*arguments, **options)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    monkeypatch.setattr(asyncio, "to_thread", without_thread)
    with writable_store(str(tmp_path)) as disk.store:
        yield disk


def test_backup_says_first_how_much_is_missing_and_continues_with_space(backup_disk):
    async def body(source):
        source.store, backup_disk.foreign_bytes = backup_disk.store, 2_900_000
        await append_bytes(source, log := await source.log(), 400_000)
        with pytest.raises(DiskFullError):
            await source.back_up()
        assert re.search(r"needs about 3\d\d(\.\d)? .B more", source.warnings.pop())
        assert source.store.free_bytes() >= 1_000_000
        backup_disk.foreign_bytes = 0
        assert (await source.back_up()).end == await log.tail()
        assert source.warnings == []

    Source().play(body)


def test_backup_and_salvage_refuse_archive_files_that_cannot_fit(backup_disk, tmp_path_factory):
    async def body(source):
        source.store, log = backup_disk.store, await source.archive_on()
        await append_bytes(source, log, 400_000)
        await source.run_archive(log)
        await append_bytes(source, log, 200_000)
        backup_disk.foreign_bytes = 2_700_000
        with pytest.raises(DiskFullError, match="needs about"):
            await source.back_up()

        archive = SharedFolder(tmp_path_factory.mktemp("archive"))
        for name, data in source.archivers[0].disk.copy().files.items():
            await archive.put(name, bytes(data))
        (unit := source.units[0]).kill()
        identity, settings = read_identity(unit.disk), source._unit_settings()
        folder = OfflineStore(unit.disk, identity, settings, None, has_lost_power=False)
        job = Salvage(UnitFolders([folder]), source.store, print, warn=source.warnings.append)
        backup_disk.foreign_bytes = 3_700_000
        with pytest.raises(RecoveryError, match="needs about"):
            await job.run(None, [archive], DirectoryHints(), 1000)
        assert await source.store.sizes(PREFIX) == {}
        backup_disk.foreign_bytes = 3_500_000
        with pytest.raises(DiskFullError):
            await job.run(None, [archive], DirectoryHints(), 1000)
        assert "needs about" in source.warnings.pop()

    Source().play(body)


def test_backup_without_room_deletes_its_expired_points(backup_disk):
    async def body(source):
        source.store, log = backup_disk.store, await source.log()
        for _ in range(4):
            await log.trim(await log.tail())
            await append_bytes(source, log, 200_000)
            await source.back_up(series_s=1)
            await asyncio.sleep(3)
        backup_disk.foreign_bytes = source.store.free_bytes() - 1_000_000
        await append_bytes(source, log, 20_000)
        with pytest.raises(DiskFullError):
            await source.back_up(series_s=1, keep_s=1)
        assert (await source.back_up(series_s=1, keep_s=1)).end == await log.tail()

    Source().play(body)


def test_backup_without_room_deletes_its_copies_of_replaced_archive_files(backup_disk, monkeypatch):
    monkeypatch.setattr("corfu.tools.backup.writer._MAKE_ROOM_S", 5.0)

    async def append_records(source, stream, count):
        for _ in range(count):
            await stream.append(source.entropy(50_000))

    async def body(source):
        source.store, log = backup_disk.store, await source.archive_on()
        writer = await source.writer(keep_s=3600)
        await writer.add_point()
        backup_disk.foreign_bytes = source.store.free_bytes() - 1_250_000
        await append_records(source, log.stream("dropped"), 8)
        await source.run_archive(log)
        for _ in range(2):
            with pytest.raises(DiskFullError):
                await writer.add_point()
        await log.stream("dropped").delete()
        await append_records(source, log.stream("kept"), 3)
        await source.run_archive(log)
        await asyncio.sleep(5)
        with pytest.raises(DiskFullError):
            await writer.add_point()
        assert (await writer.add_point()).end == await log.tail()

    Source(archiver={"file_bytes": 60_000}).play(body)
