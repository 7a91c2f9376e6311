"""A short idle timeout does not mistake unread jobs for an empty queue."""

import asyncio

import pytest

from corfu.tools.lab.sim.fault.base import restart_if_running
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.queues.workers import ack_all, with_jobs, worker

IDLE_S = 0.1


@pytest.mark.more
@pytest.mark.parametrize("seed", range(8))
def test_worker_gets_evicted_jobs_just_after_an_election(seed):
    async def run(scenario):
        await scenario.archive_on()
        await scenario.run_archive(await with_jobs(scenario, 3))
        for replica in scenario.replicas:
            restart_if_running(replica)
        async with worker(await scenario.log(), idle_timeout=IDLE_S) as queue:
            assert await ack_all(queue) == [0, 1, 2]
        now = asyncio.get_running_loop().time
        async with worker(await scenario.log(), idle_timeout=IDLE_S) as queue:
            began = now()
            assert await ack_all(queue) == []
            assert now() - began < 3 * IDLE_S

    ArchiveScenario(seed=seed).play(run)
