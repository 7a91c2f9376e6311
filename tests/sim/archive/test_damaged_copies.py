"""A data file of which every copy is damaged."""

import asyncio

import pytest

from corfu.archiver.copies.copies import Copies
from corfu.archiver.files.data_file import decode_footer
from corfu.errors import ArchiveFileError
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.lifecycle.archive_abandon import _find_lost_file
from tests.sim.archive.cluster import archive_test, fill, read, whole
from tests.sim.archive.placement import copies_of, placed_archive, read_through
from tests.sim.backup import Restored, Source


def largest_file(scenario):
    """Return a data file, its content, and the positions of its blocks."""
    host = scenario.archivers[0]
    files = host.process.archive._follower.latest.manifest.files
    file = max(files, key=lambda each: each.stored.size)
    data = bytes(host.disk.read(file.name, 0, file.stored.size))
    return file, data, [block.position for block in decode_footer(file, data[file.footer_at :])]


def damage(scenario, file, *positions):
    """Damage each archiver's copy at its own positions, and restart it to empty its caches."""
    for host, own in zip(scenario.archivers, positions, strict=True):
        host.kill()
        for position in own:
            host.disk.flip(file.name, position, 1)
        host.start()


def copies(scenario, file):
    return {bytes(host.disk.read(file.name, 0, file.stored.size)) for host in scenario.archivers}


@pytest.mark.parametrize("part", ["head", "block", "footer"])
@archive_test(archivers=2, units_per_chain=2)
async def test_copies_with_damage_in_different_parts_repair_each_other(scenario, part):
    log, records = await placed_archive(scenario, 20)
    file, data, blocks = largest_file(scenario)
    position = {"head": 0, "block": blocks[0], "footer": file.footer_at + 5}[part]
    damage(scenario, file, [position], [blocks[1]])
    await asyncio.sleep(10)
    assert copies(scenario, file) == {data}
    assert not any(copies_of(host).local.missing for host in scenario.archivers)
    assert await read(log, "a") == records


@archive_test(archivers=2, units_per_chain=2)
async def test_read_finds_the_intact_blocks_of_a_file_that_cannot_be_repaired(scenario):
    log, records = await placed_archive(scenario, 20)
    file, data, blocks = largest_file(scenario)
    damage(scenario, file, [blocks[0], blocks[-1]], [blocks[1], blocks[-1]])
    await asyncio.sleep(10)
    end = decode_footer(file, data[file.footer_at :])[-1].contents.first
    intact = [each for each in records if each.position.offset < end]
    assert len(blocks) > 2
    assert await read_through(log, scenario.archivers[0], end=end) == intact
    with pytest.raises(ArchiveFileError, match=file.name):
        await read(log, "a")


@archive_test(archivers=2, units_per_chain=2)
async def test_file_that_is_not_yet_repaired_cannot_be_abandoned(scenario, monkeypatch):
    log, _ = await placed_archive(scenario, 20)
    file, _, blocks = largest_file(scenario)
    monkeypatch.setattr(Copies, "fetch", lambda *_, **__: asyncio.Event().wait())
    for host, position in zip(scenario.archivers, blocks, strict=False):
        host.disk.flip(file.name, position, 1)
    with pytest.raises(CommandError, match="the archivers can repair it"):
        await _find_lost_file(log, file.name)


def test_backup_takes_each_block_from_a_copy_that_has_it_intact():
    async def write(source):
        log = await source.archive_on()
        await fill(log)
        await source.run_archive(log)
        records = await whole(log)
        file, _, blocks = largest_file(source)
        for host, position in zip(source.archivers, blocks, strict=False):
            host.disk.flip(file.name, position, 1)
        await source.back_up()
        return records

    async def everything(scenario):
        return await whole(await scenario.log())

    source = Source(archivers=2, units_per_chain=2)
    records = source.play(write)
    assert Restored(source).play(everything) == records


@archive_test(archivers=3, units_per_chain=2)
async def test_owner_reads_its_intact_blocks_beside_an_archiver_without_a_copy(scenario):
    log, records = await placed_archive(scenario, 20)
    files = scenario.archivers[0].process.archive._follower.latest.manifest.files
    file = max(files, key=lambda each: each.stored.size)
    owners = [h for n, h in enumerate(scenario.archivers) if file.name in scenario.data_files(n)]
    data = bytes(owners[0].disk.read(file.name, 0, file.stored.size))
    blocks = [block.position for block in decode_footer(file, data[file.footer_at :])]
    for host, own in zip(owners, blocks[:2], strict=True):
        host.kill()
        for position in (own, blocks[-1]):
            host.disk.flip(file.name, position, 1)
        host.start()
    await asyncio.sleep(10)
    log.archive._in_order_of_preference = lambda: [owners[0].address]
    end = records[10].position.offset
    assert [each async for each in log.stream("a").scan(0, end=end)] == records[:10]
