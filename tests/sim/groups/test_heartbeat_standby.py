"""The standby that repeats the heartbeats of a process whose handler holds the GIL."""

import asyncio

import pytest

from corfu.client.heartbeat_runner import HeartbeatRunner
from corfu.groups.heartbeat import repeat_heartbeat
from tests.sim.archive.cluster import archive_test
from tests.sim.frozen import hold_the_gil
from tests.sim.queues.workers import with_jobs, worker

pytestmark = [pytest.mark.more, pytest.mark.rule("standby-only-repeats")]

cluster_test = archive_test(archivers=0)


class Machine(HeartbeatRunner):
    """A process, and a standby that runs while the process is paused."""

    def __init__(self, scenario):
        super().__init__(scenario.loop.time)
        self.scenario, self.process = scenario, scenario.loop.group("member")
        self.pending, self.repeated = None, 0
        self.standby = asyncio.create_task(self._repeat())

    def start(self, work):
        async def main():
            return await work(await self.scenario.open_client(False, self)[0].open(timeout=20))

        return self.process.run(asyncio.create_task, main())

    def new_standby(self, _cluster):
        return self

    def put(self, heartbeat, delay_s, interval_s):
        self.pending = heartbeat, self.now() + delay_s, interval_s

    def close(self):
        self.pending = None

    async def _repeat(self):
        cluster = (await self.scenario.log()).internals.backend.cluster
        while await asyncio.sleep(0.1, True):
            if self.pending is not None and self.now() >= self.pending[1]:
                heartbeat, _, interval_s = self.pending
                self.put(heartbeat, interval_s, interval_s)
                self.repeated += 1
                await repeat_heartbeat(cluster, heartbeat)


@pytest.mark.parametrize("kind", ["group", "queue"])
@cluster_test
async def test_record_stays_with_its_busy_process_under_a_new_leader(scenario, kind):
    log, machine, started = await with_jobs(scenario, 1), Machine(scenario), asyncio.Event()

    async def handle(_record):
        assert not started.is_set()
        started.set()
        await hold_the_gil(scenario, machine.process, 25)

    async def work(own):
        async with getattr(own, kind)("q", streams=["jobs"], idle_timeout=28) as consumer:
            await consumer.run(handle)

    busy = machine.start(work)
    await started.wait()
    other = asyncio.create_task(work(log))
    await asyncio.sleep(5)
    (leader,) = scenario.leaders()
    leader.kill()
    leader.start()
    await other
    assert machine.repeated > 15
    busy.cancel()
    machine.standby.cancel()


@cluster_test
async def test_standby_sends_nothing_for_an_idle_worker_or_in_an_outage(scenario):
    await with_jobs(scenario, 0)
    machine = Machine(scenario)

    async def work(own):
        async with worker(own):
            await asyncio.sleep(25)

    working = machine.start(work)
    await asyncio.sleep(12)
    for replica in scenario.replicas:
        replica.kill()
    await asyncio.sleep(8)
    for replica in scenario.replicas:
        replica.start()
    await working
    assert (machine.repeated, machine.pending) == (0, None)
    machine.standby.cancel()
