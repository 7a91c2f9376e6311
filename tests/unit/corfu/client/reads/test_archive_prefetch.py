"""A scan by key reads ahead on the units while it reads the archive."""

import asyncio
from types import SimpleNamespace

from corfu.client.reads.archive_reader import _with_prefetch
from corfu.client.reads.chain_reader import EvictedError
from corfu.tools.lab.sim.machine.loop import FAILURE_GRACE_S, VirtualLoop
from corfu.types import Range


def test_eviction_during_a_slow_read_of_the_archive_leaves_no_unhandled_error():
    async def read_units(start, _end):
        if start == 10:
            raise EvictedError
        yield ["on the units"]

    async def run(units):
        await asyncio.sleep(2 * FAILURE_GRACE_S)
        yield ["archived"]
        async for values in units(15, 20):
            yield values

    async def scan():
        lists = _with_prefetch(SimpleNamespace(run=run), read_units, Range(10, 20))
        return [values async for values in lists]

    loop = VirtualLoop()
    assert loop.run(scan()) == [["archived"], ["on the units"]]
    loop.finish()
