"""Units that keep no closed block of their offset index in memory."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.storage_units.storage.index_pages import PAGES_PREFIX
from corfu.tools.lab.sim.fault.bit_rot import _scrub
from corfu.tools.lab.sim.limits import lowered_limits
from corfu.tools.lab.sim.options import Options
from tests.sim.unit_outages import scenario

pytestmark = pytest.mark.more

PAGED = {"unit": replace(Options().unit, offset_index_bytes_max=0), "unit_journal_bytes": 64 << 10}


@pytest.fixture(autouse=True)
def _small_blocks():
    limits = (
        "index.INDEX_BLOCK_OFFSETS=4",
        "index_pages.FILE_BLOCKS=2",
        "index_pages.REPLY_BLOCKS_MAX=2",
    )
    with lowered_limits(Options(limits=tuple(f"storage_units.storage.{each}" for each in limits))):
        yield


def names(host, prefix):
    return [name for name in host.disk.names() if name.startswith(prefix)]


async def paged_out(world, host):
    await world.until(lambda: host.process.core.store.index.resident_bytes() <= 32)


@scenario(**PAGED)
async def test_rebuild_scrub_and_trim_work_on_paged_out_blocks(world):
    await paged_out(world, world.units[0])
    world.units[2].kill()
    await world.until(lambda: all(4 in chain for chain in world.chains))
    await world.check_records()
    spare = world.units[3]
    await paged_out(world, spare)
    spare.disk.remove(removed := names(spare, "index-")[0])
    driver = world.client()[1]
    driver.link.cluster = world.cluster
    await _scrub(driver, spare)
    await world.until(lambda: removed in spare.disk.names())
    await paged_out(world, spare)
    assert not spare.process.core.store.damage.found
    first = names(spare, PAGES_PREFIX)[0]
    await world.append()
    await world.writer.trim(max(world.records).offset)
    await world.until(lambda: not {first, removed} & set(spare.disk.names()))


@pytest.mark.rule("paged-out-is-unknown")
@scenario(**PAGED, units_per_chain=1, spares=0)
async def test_only_copy_restarts_and_serves_everything_after_losing_its_page_files(world):
    (host,) = world.units
    await paged_out(world, host)
    before = host.process
    for name in names(host, PAGES_PREFIX):
        host.disk.remove(name)
    await world.check_records()
    assert host.process is not before
    assert host.process.identity.incarnation == before.identity.incarnation


@scenario(**PAGED, units_per_chain=1, spares=0)
async def test_stream_index_is_rebuilt_and_read_through_paged_out_blocks(world):
    (host,) = world.units
    for number in range(60):
        await world.writer.stream(f"s{number % 5}").append(b"%d" % number, key=b"k%d" % number)
    await asyncio.sleep(4)
    host.kill()
    for name in names(host, "postings-"):
        host.disk.remove(name)
    host.start()
    await world.append()
    await world.until(lambda: not host.process.core.stream_index.counts()["unindexed_offsets"])
    await paged_out(world, host)
    stream = (await world.log()).stream("s1")
    assert [int(each.data) async for each in stream.scan()] == list(range(1, 60, 5))
    assert (await stream.last(key=b"k11")).data == b"11"


@scenario(**PAGED, units_per_chain=1, spares=0)
async def test_pages_stay_in_memory_while_the_disk_is_nearly_full(world, monkeypatch):
    (host,) = world.units
    with monkeypatch.context() as patch:
        patch.setattr(type(host.disk), "free_bytes", lambda _: 1000)
        host.kill()
        host.start()
        await world.check_records()
        assert not names(host, PAGES_PREFIX)
    await paged_out(world, host)
