"""A stored folder whose stream `old` precedes the gateways, and whose stream `new` follows them."""

import asyncio

import pytest

import corfu
from corfu.messages import SlotMapping
from tests.integration.releases import on_free_ports, unpacked
from tests.integration.running import dev

pytestmark = [pytest.mark.processes, pytest.mark.more]


async def stored_slots(cluster, name):
    async with corfu.connect(cluster) as log:
        await log.stream(name).append(b"v", key="user-1")
        batches = log.internals.scanner.read_streams(
            [name], 0, follow=False, mapping=SlotMapping.STORED
        )
        return [record.slot async for batch in batches for record in batch.records]


def test_key_stays_in_the_slot_of_its_stored_record(tmp_path):
    with dev(on_free_ports(unpacked("key_placement", tmp_path) / "log")) as cluster:
        old, new = (asyncio.run(stored_slots(cluster.cluster, name)) for name in ("old", "new"))
    assert (old, new) == ([457] * 2, [0] * 2)
