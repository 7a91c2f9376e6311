"""The empty offsets of a salvage, which are junk only with proof."""

import asyncio

import pytest

from corfu.sequencer.leader.trim import OffsetCloser
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.tools.recovery.unit_folders import UnitFolders
from tests.sim.cluster import cluster_test, leave_hole

pytestmark = [pytest.mark.more, pytest.mark.rule("junk-needs-proof")]

SHAPE = {"replicas": 1, "units_per_chain": 1, "network": RELIABLE_NETWORK}


async def append(log, count):
    return {(await log.append(b"x")).offset for _ in range(count)}


def salvaged(world):
    """Return the folders of all units, and their offsets with entries and those that are LOST."""
    for host in world.hosts:
        host.kill()
    settings = world._unit_settings()
    folders = UnitFolders(
        [
            OfflineStore(host.disk, read_identity(host.disk), settings, None, has_lost_power=False)
            for host in world.units
        ]
    )
    rows = list(folders.rows(folders.offsets.start))
    lost = {at for row in rows if row.entry is None for at in range(*row.offsets)}
    return folders, {row.offset for row in rows} - lost, lost


@pytest.mark.parametrize("has_later_epoch", [False, True])
@cluster_test(**SHAPE, chains=2)
async def test_entries_that_an_old_copy_of_a_chain_lacks_are_lost(world, has_later_epoch):
    log, second = await world.log(), world.units[1]
    acknowledged = await append(log, 6)
    copy = second.disk.copy()
    missed = {offset for offset in await append(log, 21) if offset % 2}
    second.kill()
    if has_later_epoch:
        await asyncio.sleep(8)
        acknowledged |= await append(log, 3)
    second.disk.restore(copy)
    folders, found, lost = salvaged(world)
    assert missed <= lost
    assert acknowledged <= found
    assert all(offset % 2 for offset in lost)
    assert (
        f"units 2 may be old copies, so their empty offsets from {min(lost)} " in folders.notes()[0]
    )


@cluster_test(**SHAPE, chains=2)
async def test_unused_tokens_of_a_sealed_epoch_are_junk(world, monkeypatch):
    monkeypatch.setattr(OffsetCloser, "_close", lambda *_: asyncio.sleep(1))
    log, (replica,) = await world.log(), world.replicas
    acknowledged = await append(log, 5)
    replica.kill()
    replica.start()
    acknowledged |= await append(log, 4)
    folders, found, lost = salvaged(world)
    assert any(folders._folders[0].read(at) is None for at in range(0, max(found), 2))
    assert (found, lost, folders.notes()) == (acknowledged, set(), [])


@pytest.mark.parametrize("before", [2, 3])
@cluster_test(**SHAPE, chains=2)
async def test_hole_in_a_folder_that_reaches_the_end_of_the_log_is_junk(world, before):
    log = await world.log()
    acknowledged = await append(log, before)
    hole = leave_hole(world, log)
    acknowledged |= await append(log, 3)
    folders, found, lost = salvaged(world)
    assert folders._folders[hole % 2].read(hole) is None
    assert (found, lost) == (acknowledged, set())


async def stop_units(world):
    world.leader.kill()
    for host in world.units:
        await host.stop()


@cluster_test(**SHAPE, chains=2)
async def test_unwritten_last_offset_of_a_cleanly_stopped_unit_is_junk(world):
    log = await world.log()
    acknowledged = await append(log, 2)
    hole = leave_hole(world, log)
    acknowledged |= await append(log, 1)
    await stop_units(world)
    folders, found, lost = salvaged(world)
    assert folders._folders[hole % 2].read(hole) is None
    assert (found, lost, folders.notes()) == (acknowledged, set(), [])


@cluster_test(**SHAPE, chains=2)
async def test_old_copy_that_was_started_and_stopped_cleanly_proves_nothing(world):
    log, second = await world.log(), world.units[1]
    await append(log, 6)
    copy = second.disk.copy()
    written = await append(log, 6)
    await asyncio.sleep(10)
    written |= await append(log, 7)
    await stop_units(world)
    second.disk.restore(copy)
    second.start()
    await asyncio.sleep(1)
    await second.stop()
    _, _, lost = salvaged(world)
    assert lost == {offset for offset in written if offset % 2}
