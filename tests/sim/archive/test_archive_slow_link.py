"""An archive in a bucket behind a link of 5 Mbit/s, with the default sizes and timeouts."""

import asyncio
import random

import pytest

from corfu.archiver.copies.copies import read_file
from corfu.archiver.files.manifest import Manifest
from corfu.tools.lab.sim.machine.object_store import STORE_URL, SimObjectStore
from tests.sim.archive.cluster import ArchiveScenario

pytestmark = pytest.mark.more

BYTES_PER_S, PART_BYTES = 625_000, 32 << 10
RECORDS, RECORD_BYTES = 120, 100_000


class SlowStore(SimObjectStore):
    """Concurrent downloads share the link."""

    def __init__(self, world):
        super().__init__(world)
        self._link = asyncio.Lock()

    async def put(self, name, data, *, frees_space=False):
        await asyncio.sleep(len(data) / BYTES_PER_S)
        await super().put(name, data)

    async def get(self, name, position, length, *, fresh=False):
        for at in range(0, length, PART_BYTES):
            async with self._link:
                await asyncio.sleep(min(PART_BYTES, length - at) / BYTES_PER_S)
        return await super().get(name, position, length)


def test_readers_and_backups_use_most_of_a_slow_link():
    stores = {STORE_URL: None}
    sizes = {"file_bytes": 64 << 20, "block_bytes": 256 << 10, "cut_s": 600}
    scenario = ArchiveScenario(archiver=sizes, stores=stores)
    store = stores[STORE_URL] = SlowStore(scenario)
    records = [random.Random(n).randbytes(RECORD_BYTES) for n in range(RECORDS)]
    transfer_s = RECORDS * RECORD_BYTES / BYTES_PER_S

    async def scan(log, name):
        return [record.data async for record in log.scan(streams=[name], timeout=10)]

    async def body(_):
        log = await scenario.archive_on(store=STORE_URL)
        for number, data in enumerate(records):
            await log.stream("a" if number < 80 else "bcde"[number % 4]).append(data)
        await scenario.run_archive(log)
        async with asyncio.timeout(1.6 * transfer_s):
            assert await scan(log, "a") == records[:80]
            found = await asyncio.gather(*(scan(log, name) for name in "bcde"))
            assert found == [records[80 + n :: 4] for n in range(4)]
        own = (await log.archive.status(scenario.deadline())).manifest
        async with asyncio.timeout(1.6 * transfer_s):
            manifest = Manifest.decode(
                own, store.objects[own.name], lambda e: store.objects[e.name]
            )
            for file in manifest.files:
                data = await read_file(log, log.archive.archivers[0].address, file.stored)
                assert data == store.objects[file.name]

    scenario.play(body)
