"""The batches of the blocking `submit` on a simulated cluster that loses its leader."""

from __future__ import annotations

import asyncio
import random

import pytest

from corfu.client.settings import ClientSettings
from corfu.errors import NotAppendedError
from corfu.fastpath import native
from corfu.formats.compression import Compression
from tests.sim.filtered_reads import run
from tests.size import sized
from tests.submitting import Submitting

pytestmark = pytest.mark.sized


@pytest.mark.more
@pytest.mark.parametrize("native_share", [0.0, 1.0])
@pytest.mark.parametrize("seed", range(sized(2, 4, 200)))
def test_outcome_of_each_future_matches_the_log(seed, native_share):
    rng, ordered = random.Random(seed), seed % 2 == 0

    async def steps(world, _writer, reader):
        writer = await world.client(ordered=ordered)[0].open()
        sync = Submitting(writer, native() if native_share else None)
        submits = {name: sync.to(name) for name in (None, "a", "b", "c")}
        futures, timeout = {}, None
        for burst in range(30):
            if burst == 10:
                world.leaders()[0].kill()
            if rng.random() < 0.2:
                timeout = rng.choice([None, 0.05])
            names = rng.sample(list(submits), rng.randint(1, 3))
            for name in rng.choices(names, k=rng.choice([1, 5, 60])):
                data, labels = b"%060d" % len(futures), {"key": b"k"} if name else {}
                futures[data] = name, submits[name](data, timeout=timeout, **labels)
            await asyncio.sleep(rng.choice([0, 0.001, 0.05]))
            rng.choice(list(futures.values())[-40:])[1].cancel()
        while not all(future.done() for _, future in futures.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        records = [record async for record in reader.scan()]
        stored = {record.data: record.position for record in records}
        assert len(stored) == len(records) > 0
        positions = []
        for data, (_, future) in futures.items():
            if future.cancelled():
                assert data not in stored
            elif future.exception(0) is None:
                assert stored[data] == future.result(0)
                positions.append(stored[data])
            elif isinstance(future.exception(0), NotAppendedError):
                assert data not in stored
        await writer.close()
        assert not ordered or positions == sorted(positions)

    codec = Compression("zstd" if seed % 3 == 0 else None)
    client = ClientSettings(entry_bytes_target=2048, compression=codec)
    run(steps, seed, client=client, native_share=native_share, chains=1)
