"""Mixed jobs in worker processes that join, stop, are killed, or run an older release."""

import asyncio
import itertools
import random
import signal
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from corfu import connect
from corfu.fastpath import native
from corfu.queues.table import QueueTable
from corfu.queues.view import QueueView
from tests.integration.queues import queue_worker
from tests.integration.queues.senders import sender_processes
from tests.integration.releases import old_environment
from tests.integration.running import SMALL_SHAPE, alive, environment, local_cluster, until

pytestmark = [pytest.mark.processes, pytest.mark.more]


class Site:
    """A queue, its producer and its workers."""

    def __init__(self, folder, servers, log):
        self.folder, self.servers, self.cluster, self.log = folder, servers, servers.cluster, log
        self.files, self.positions = {}, []

    async def start(self, mode, **variables):
        file, env = self.folder / f"starts-{len(self.files)}", environment(self.cluster) | variables
        argv = sys.executable, "-P", queue_worker.__file__, str(file), mode
        worker = await asyncio.create_subprocess_exec(
            *argv, env=env, stdout=asyncio.subprocess.PIPE
        )
        self.files[worker] = file
        assert await asyncio.wait_for(worker.stdout.readline(), 120) == b"ready\n"
        return worker

    async def stop(self, worker):
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), 120) == 0

    async def append(self, jobs):
        data = [f"{n} {job}".encode() for n, job in enumerate(jobs, len(self.positions))]
        self.positions += await self.log.stream("jobs").append_many(data)

    def starts(self, workers=None):
        files = (self.files[each] for each in (self.files if workers is None else workers))
        return Counter(int(n) for file in files for n in file.read_bytes().split())

    async def view(self):
        return QueueView(await QueueTable(self.log.internals, "q").rows())

    async def wait_for_jobs(self, but=()):
        async def unfinished():
            view = await self.view()
            return tuple(n for n, at in enumerate(self.positions) if view.is_unfinished(at))

        await until(unfinished, lambda found: found == but, seconds=240)


@asynccontextmanager
async def queue_site(folder, *settings, **shape):
    async with (
        local_cluster(folder / "log", settings=settings, **SMALL_SHAPE | shape) as cluster,
        connect(cluster.cluster, key=cluster.key, timeout=60) as log,
    ):
        await log.stream("jobs").create()
        site = Site(folder, cluster, log)
        try:
            yield site
        finally:
            for worker in site.files:
                if worker.returncode is None:
                    worker.kill()
                await worker.wait()


async def produce(site, rng, seconds, longest_s):
    """Append jobs that wait, block the event loop, hold the GIL or fail once, and bursts."""
    end, limits = time.monotonic() + seconds, {"wait": 1, "block": 0.2, "gil": 0.1, "flaky": 0}
    for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
        jobs = [f"{k} {longest_s * most / 1000 ** rng.random():.4f}" for k, most in limits.items()]
        jobs += ["wait 0"] * (600 if number % 20 == 2 else 3)
        await site.append(rng.sample(jobs, len(jobs)))
        await asyncio.sleep(max(0.3, longest_s / 15))


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kills", [False, True], ids=["stops", "kills"])
@pytest.mark.parametrize("seconds", [4, pytest.param(600, marks=pytest.mark.long)])
async def test_only_the_jobs_of_killed_workers_run_twice(tmp_path, seconds, kills):
    rng, modes = random.Random(seconds), itertools.cycle(("async", "threads", "loop"))
    longest_s, killed = min(15, seconds / 2), []
    async with queue_site(tmp_path, f"member_dead_s={10 if seconds > 10 else 6}") as site:
        live = [await site.start(next(modes)) for _ in range(3)]
        async with asyncio.TaskGroup() as tasks:
            producer = tasks.create_task(produce(site, rng, seconds, longest_s))
            while not producer.done():
                await asyncio.sleep(rng.uniform(0.2, longest_s / 2))
                worker = live.pop(rng.randrange(len(live)))
                if kills and (not killed or rng.random() < 0.5):
                    worker.kill()
                    killed.append(worker)
                else:
                    tasks.create_task(site.stop(worker))
                live.append(await site.start(next(modes)))
        await site.wait_for_jobs()
        await asyncio.gather(*map(site.stop, live))
        assert sorted(site.starts()) == list(range(len(site.positions)))
        assert max((site.starts() - site.starts(killed)).values()) == 1
        assert [each async for each in site.log.stream("dead").scan()] == []


async def test_blocked_event_loop_holds_back_neither_acks_nor_prefetched_jobs(tmp_path):
    async with queue_site(tmp_path) as site:
        await site.append(["block 0"] * 500 + ["block 1000"] + ["block 0"] * 1500)
        blocked = await site.start("async")
        await until(lambda: 500 in site.starts())
        await site.start("threads")
        await site.wait_for_jobs(but=(500,))
        assert site.starts() == Counter(range(2001))
        assert blocked.returncode is None


@pytest.mark.rule("standby-only-repeats")
@pytest.mark.parametrize("fast_path", ["on", "off"])
async def test_job_that_holds_the_gil_moves_only_once_its_worker_is_stopped(tmp_path, fast_path):
    async with queue_site(
        tmp_path, "member_dead_s=8", sequencers=3, keys=True, failover=True
    ) as site:
        variables = {"CORFU_KEY": str(site.servers.key), "CORFU_FAST_PATH": fast_path}
        await site.append(["gil 1000"])
        busy = await site.start("loop", **variables)
        await until(site.starts)
        other = await site.start("loop", **variables)
        senders = sender_processes(busy.pid)
        assert len(senders) == (fast_path == "off" or native() is None)
        leader = site.log.internals.backend.cluster.layout.leader.replica
        site.servers.process("sequencer", leader).signal(signal.SIGKILL)
        await asyncio.sleep(14)
        assert site.starts() == {0: 1}
        busy.send_signal(signal.SIGSTOP)
        await until(lambda: site.starts([other]))
        busy.kill()
        await until(lambda: not any(map(alive, senders)))


async def test_workers_are_upgraded_and_rolled_back_beside_those_of_the_last_release(tmp_path):
    old = {name: old_environment()[name] for name in ("PYTHONPATH", "CORFU_FAST_PATH")}

    async def run_jobs(*workers):
        """Run batches of jobs until each worker has had some. A new one must first join."""
        first = len(site.positions)

        async def idle_workers():
            await site.append(["wait 0", "wait 0.001", "flaky 0"] * 60)
            await site.wait_for_jobs()
            return [each for each in workers if max(site.starts([each]), default=-1) < first]

        await until(idle_workers, lambda idle: not idle, seconds=240)

    async with queue_site(tmp_path, "member_dead_s=4") as site:
        await run_jobs(before := await site.start("loop", **old))
        await site.append(["wait 0.01"] * 100)
        await run_jobs(before, new := await site.start("threads"))
        await site.append(["wait 0.01"] * 100)
        await site.stop(before)
        await run_jobs(new)
        assert site.starts() == Counter(range(len(site.positions)))
        last = len(site.positions) + 400
        await site.append(["wait 0"] * 400 + ["gil 1"] + ["wait 0"] * 1000)
        await until(lambda: last in site.starts())
        new.kill()
        await run_jobs(await site.start("loop", **old))
        assert sorted(site.starts()) == list(range(len(site.positions)))
