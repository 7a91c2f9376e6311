"""The stream index of a unit that replaces another one."""

import asyncio

import pytest

from corfu.storage_units.storage.stream_index import PostingIndex
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more


@cluster_test(chains=2, units_per_chain=2, spares=1)
async def test_spare_indexes_what_it_copies_and_serves_it_by_key(world, monkeypatch):
    allowed, add_final = set(), PostingIndex.add_final

    def record_gaps(index, offsets):
        add_final(index, offsets)
        allowed.update(*index.gaps(offsets.start, offsets.stop))

    monkeypatch.setattr(PostingIndex, "add_final", record_gaps)
    orders = (await world.log()).stream("orders")
    offsets = [(await orders.append(b"%d" % n, key=f"{n % 7}")).offset for n in range(60)]
    world.units[1].kill()
    await asyncio.sleep(60)
    spare = world.units[-1].process.core
    own = {offset for offset in offsets if spare.store.unit_state.chain_position_of(offset)}
    indexed = {offset for file in spare.stream_index.files for offset in file.offsets}
    assert set() < own <= allowed & indexed
    orders = (await world.log()).stream("orders")
    assert [int(each.data) async for each in orders.scan(key="3")] == list(range(3, 60, 7))
    assert (await orders.last(key="2")).data == b"58"
