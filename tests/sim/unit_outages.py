"""A simulated cluster with old records, for tests of units that leave and return."""

import asyncio
import contextlib

from corfu.cluster.maintenance import detached_units
from corfu.tools.lab.sim.checks.recovery import missing_redundancy, newest_state
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.cluster import ClusterScenario
from tests.sim.harness import as_test

OLD_RECORDS, OLD_RECORD = 40, b"o" * 5000
OLD_BYTES = OLD_RECORDS * len(OLD_RECORD)


class Scenario(ClusterScenario):
    """A cluster with old records, a client and an operator."""

    async def prepare(self):
        self.writer = await self.log()
        self.records = {}
        for _ in range(OLD_RECORDS):
            await self.append(OLD_RECORD)
        self.operator, _ = self.admin()
        await self.operator.open(5)
        await asyncio.sleep(2)

    async def append(self, data=b"new"):
        self.records[await self.writer.append(data, timeout=20)] = data

    @property
    def layout(self):
        return newest_state(self).active

    @property
    def chains(self):
        return [segment.chains[0] for segment in self.layout.segments]

    @property
    def detached(self):
        return [unit.id for unit in detached_units(self.layout)]

    @property
    def copied(self):
        return sum(h.process.core.rebuild_copied_bytes for h in self.replicas if h.running)

    async def until(self, condition, seconds=30):
        deadline = self.within(seconds)
        while not condition():
            assert self.loop.time() < deadline
            await asyncio.sleep(0.01)

    async def recovered(self, seconds=30):
        await self.until(lambda: missing_redundancy(self) is None, seconds)
        await self.check_records()

    async def check_records(self):
        reader = await self.log()
        assert {each.position: each.data async for each in reader.scan()} == self.records

    @contextlib.asynccontextmanager
    async def appending(self, gap_s=0.02):
        """Append all the time, and check that no append takes 100 ms."""
        pauses, goes_on = [], True

        async def append():
            while goes_on:
                began = self.loop.time()
                await self.append()
                pauses.append((self.loop.time() - began, began))
                await asyncio.sleep(gap_s)

        task = asyncio.ensure_future(append())
        yield
        await asyncio.sleep(0.3)
        goes_on = False
        await task
        assert max(pauses)[0] < 0.1, max(pauses)


def scenario(**options):
    options = {
        "units_per_chain": 3,
        "spares": 1,
        "latency": DiskLatency(stall_probability=0, sync_s_max=0.002),
        "change_gap_s": 1.0,
        "snapshot_slots": 1000,
        **options,
    }

    def run(test_body):
        async def whole(world):
            await world.prepare()
            await test_body(world)

        Scenario(**options).play(whole)

    return as_test(run)
