"""Test harness: a simulated cluster with a writer that stalls."""

import asyncio
import itertools

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import as_test

STALL_S = 0.1


class Stalls(ClusterScenario):
    """A cluster with one writer whose process runs only for moments."""

    def __init__(self, **options):
        super().__init__(
            **{
                "units_per_chain": 2,
                "network": RELIABLE_NETWORK,
                "latency": DiskLatency(stall_probability=0),
                **options,
            }
        )
        self.acknowledged, self.writers, self.writes = [], [], True

    async def start_writer(self, write, tasks=1):
        self.prompt = await self.log()
        await self.prompt.table("rows").put("sum", b"0")
        self.writer, _, self.process = self.client()
        await self.process.run(asyncio.ensure_future, self.writer.open(timeout=20))
        numbers = itertools.count()

        async def work():
            while self.writes:
                number = next(numbers)
                await write(self.writer, b"%d" % number)
                self.acknowledged.append(number)

        self.writers = [self.process.run(asyncio.ensure_future, work()) for _ in range(tasks)]
        await asyncio.sleep(0.03)

    def stall(self, stall_s=STALL_S):
        async def repeat():
            while True:
                self.process.pause()
                await asyncio.sleep(stall_s)
                self.process.resume()
                await asyncio.sleep(1e-6)

        self.stalling = asyncio.ensure_future(repeat())

    def end_stalls(self):
        self.stalling.cancel()
        self.process.resume()

    async def finish(self):
        self.writes = False
        self.end_stalls()
        await asyncio.gather(*self.writers)

    async def longest_wait_s(self, seconds=1.5):
        """Return how long a reader of the whole log waits, at most, for the granted offsets."""
        waits, until, start = [], self.within(seconds), await self.prompt.tail()
        while (began := self.loop.time()) < until:
            end = await self.prompt.tail()
            async for _ in self.prompt.scan(start, end):
                pass
            start = end
            waits.append(self.loop.time() - began)
            await asyncio.sleep(0.037)
        return max(waits)


def stalls_test(**options):
    """Run a test with the Python fallback, and then with the fast path."""
    return as_test(
        lambda body: [Stalls(native_share=share, **options).play(body) for share in (0.0, 1.0)]
    )


async def append(log, data):
    await log.stream("reports").append(data)


async def put(log, data):
    await log.table("rows").put(data, data)
