"""Archives, backups, restores and salvages pass a long lost range in one step."""

import asyncio
from itertools import islice

import pytest
from msgspec.structs import replace

import corfu
from corfu.archiver.worker import cutter
from corfu.archiver.worker.range_planner import RangePlanner
from corfu.client.reads import chain_reader
from corfu.cluster.layout import join_ranges, with_skip
from corfu.errors import LostError
from corfu.formats.value import Value
from corfu.messages import GetLostEnd
from corfu.storage_units.storage.identity import read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup import restore
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.salvage import Salvage
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import Range, State
from tests.sim.backup import Restored, Source, ignore

pytestmark = [pytest.mark.more, pytest.mark.rule("gaps-are-ranges")]


class RestoredSource(Restored, Source):
    """A restored cluster that is backed up again."""


@pytest.fixture(autouse=True)
def limit_measured_blocks(monkeypatch):
    """Fail if an archiver measures each block of a lost range."""
    blocks, size_of = iter(range(1000)), RangePlanner._size_of

    def counted(self, offsets):
        assert next(blocks, None) is not None, "an archiver visits the blocks of a lost range"
        return size_of(self, offsets)

    monkeypatch.setattr(RangePlanner, "_size_of", counted)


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


def unit_folders(world):
    for host in (*world.hosts, *world.archivers):
        host.kill()
    settings, disks = world._unit_settings(), [host.disk for host in world.units]
    stores = [
        OfflineStore(e, read_identity(e), settings, None, has_lost_power=False) for e in disks
    ]
    return UnitFolders(stores)


async def salvage(world):
    job = Salvage(unit_folders(world), world.store, ignore)
    return await job.run(None, (), DirectoryHints(), 1000)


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


@pytest.fixture
def recorded(world, monkeypatch):
    """Like `world`, but only the units record the range, as they do after a power loss."""

    async def save(_):
        await (await world.log()).stream("s").append(b"after")
        await world.back_up()

    world.play(save)
    monkeypatch.setattr(restore, "_ABANDONED_MAX", 0)
    restored = RestoredSource(world, chains=2)
    restored.store, restored.lost = SimObjectStore(restored), world.lost
    listed = iter(range(200_000))

    def counted(*fields):
        assert next(listed, None) is not None, "a reader visits the offsets of a lost range"
        return Value(*fields)

    monkeypatch.setattr(chain_reader, "Value", counted)
    return restored


@pytest.mark.parametrize("how", ["read", "backup", "archive"])
def test_long_range_that_only_the_units_record_is_passed(recorded, how):
    lost = recorded.lost

    async def steps(_):
        log = await recorded.log()
        assert all(all(each.chains) for each in log.archive.cluster.layout.segments)
        if how == "backup":
            await recorded.back_up()
            return
        if how == "archive":
            await recorded.run_archive(await recorded.archive_on())
            assert recorded.states()[0].trim_mark > lost.end
        await check(recorded, lost)
        stream = log.stream("s")
        follow = stream.follow(corfu.EARLIEST, on_lost="skip")
        assert [(await anext(follow)).data for _ in range(2)] == [b"before", b"after"]
        if how == "read":
            end = (lost.start + lost.end) // 2
            values = [e async for each in log.internals.backend.scan(0, end, 5.0) for e in each]
            assert sum(e.offset_count for e in values if e.state is State.LOST) == end - lost.start

    recorded.play(steps)
    if how == "backup":
        Restored(recorded).play(lambda restored: check(restored, lost))


def test_archiver_passes_a_long_range_with_files_of_few_rows(recorded, monkeypatch):
    monkeypatch.setattr(cutter, "ROW_COST_BYTES", 100 * cutter.ROW_COST_BYTES)

    async def steps(_):
        await recorded.run_archive(await recorded.archive_on())
        assert recorded.states()[0].trim_mark > recorded.lost.end
        await check(recorded, recorded.lost)

    recorded.play(steps)


def test_scan_continues_if_the_units_ignore_the_request_for_a_lost_end(recorded):
    start = recorded.lost.end - 6000

    async def steps(_):
        log = await recorded.log()
        await log.append(b"new")
        for host in recorded.units:
            del host.process.core._handlers[GetLostEnd]
        scan = log.stream("s").scan(start, on_lost="skip")
        assert [each.data async for each in scan] == [b"after"]

    recorded.play(steps)


def test_salvage_passes_a_long_segment_without_a_folder(world):
    async def steps(_):
        await (await world.log()).stream("s").append(b"after")
        await asyncio.sleep(3)
        folders = unit_folders(world)
        segments = (
            replace(each, chains=((98,), (99,))) if each.start == world.lost.start else each
            for each in folders.layout.segments
        )
        folders.layout = replace(folders.layout, segments=tuple(segments))
        rows = list(islice(folders.rows(0), 30_000))
        assert b"after" in b"".join(row.entry or b"" for row in rows)
        lost = [row.offsets for row in rows if row.entry is None]
        assert join_ranges(lost) == (world.lost,)

    world.play(steps)
