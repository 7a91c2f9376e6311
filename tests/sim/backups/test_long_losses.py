"""Archives, backups, restores and salvages pass a long lost range in one step."""

import asyncio

import pytest

import corfu
from corfu.cluster.layout import with_skip
from corfu.errors import LostError
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup import restore
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.salvage import Salvage
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import Range
from tests.sim.backup import Restored, Source, ignore

pytestmark = [pytest.mark.more, pytest.mark.rule("gaps-are-ranges")]


class RestoredSource(Restored, Source):
    """A restored cluster that is backed up again."""


@pytest.fixture
def world(monkeypatch):
    """A cluster in which the billions of offsets between two records are lost."""

    async def write(source):
        await (await source.log()).stream("s").append(b"before")
        await source.back_up()

    source = Source(archivers=0)
    source.play(write)
    with monkeypatch.context() as patch:
        patch.setattr(restore, "with_skip", lambda *own, **_: with_skip(*own, is_lost=True))
        world = RestoredSource(source, chains=2)
    world.store = SimObjectStore(world)
    world.lost = Range(world.plan.tail, world.first_offset)
    assert world.lost.end - world.lost.start > 1 << 30
    return world


async def salvage(world):
    for host in (*world.hosts, *world.archivers):
        host.kill()
    settings, disks = world._unit_settings(), [host.disk for host in world.units]
    stores = [
        OfflineStore(e, read_identity(e), settings, None, has_lost_power=False) for e in disks
    ]
    return await Salvage(UnitFolders(stores), world.store, ignore).run(
        None, (), DirectoryHints(), 1000
    )


async def check(world, lost, kept=(b"before", b"after"), *, has_names=True):
    log, middle = await world.log(), (lost.start + lost.end) // 2
    for source in (log, log.stream("s")) if has_names else (log,):
        assert tuple([e.data async for e in source.scan(corfu.EARLIEST, on_lost="skip")]) == kept
        with pytest.raises(LostError):
            await anext(source.scan(middle, middle + 10))
    for offset in (lost.start, lost.start + 1, middle, lost.end - 1):
        with pytest.raises(LostError):
            await log.read(offset)


@pytest.mark.parametrize("how", ["backup", "archive", "salvage"])
def test_long_lost_range_stays_lost(world, how):
    async def save(_):
        log = await world.log()
        await log.stream("s").append(b"after")
        if how == "archive":
            await world.run_archive(await world.archive_on())
            assert world.states()[0].trim_mark > world.lost.end
        await check(world, world.lost)
        await asyncio.sleep(3)
        if how == "salvage":
            assert (await salvage(world)).lost == (world.lost,)
        else:
            await world.back_up()

    world.play(save)
    Restored(world, chains=3).play(
        lambda restored: check(restored, world.lost, has_names=how != "salvage")
    )


def test_restore_to_an_offset_within_a_long_lost_range(world):
    async def save(_):
        await (await world.log()).stream("s").append(b"after")
        await world.back_up()

    world.play(save)
    lost = Range(world.lost.start, world.lost.end // 2)
    Restored(world, offset=lost.end).play(lambda restored: check(restored, lost, (b"before",)))
