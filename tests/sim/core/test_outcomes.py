"""Cancellations, timeouts and closes under faults: every reported outcome matches the log."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

import pytest

from corfu.client.settings import ClientSettings
from corfu.errors import AppendError, CorfuError
from corfu.fastpath import native
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.outcomes import CALLS, Writes, check_close, take_result
from tests.sim.embedded.logs import Folder
from tests.sim.harness import play
from tests.size import sized
from tests.submitting import Submitting

pytestmark = pytest.mark.sized

SEEDS = range(sized(2, 8, 200))
SESSIONS = 6
LARGE_BYTES = 1_100_000


async def transaction(tx, table, change):
    await tx.get(table, b"shared")
    change(tx)


class Session:
    """One opened log, with random writes and cancellations, and then one kind of close."""

    def __init__(self, log, writes, module):
        self._log, self._writes, self._rng = log, writes, writes.rng
        self._blocking = Submitting(log, module)
        self._tasks, self._futures, self._unobserved = [], [], []

    def _seconds(self):
        """Return a time from a fraction of a round trip to that of a failover."""
        return 10 ** self._rng.uniform(-4, 0.5)

    async def run(self):
        steps = [self._call] * 4 + [self._submit, self._submit_blocking, self._cancel_future]
        for _ in range(self._rng.choice((3, 15, 40))):
            self._rng.choice(steps)(self._rng.choice((None, self._seconds())))
            if self._rng.random() < 0.5:
                await asyncio.sleep(self._seconds() / 20)
        await self._close()

    def _call(self, timeout):
        write = self._writes.new(self._rng.choice(CALLS))

        async def call():
            try:
                write.succeed(await self._writes.call(self._log, write, timeout, transaction))
            except CorfuError as error:
                write.fail(error)

        self._tasks.append(task := asyncio.create_task(call()))
        if self._rng.random() < 0.3:
            asyncio.get_running_loop().call_later(self._seconds() / 10, task.cancel)

    def _submit(self, timeout):
        def submit_to(name):
            return (self._log if name is None else self._log.stream(name)).submit

        for _ in range(self._rng.choice((1, 10))):
            write, submitted = self._writes.submit(submit_to, timeout)
            if self._rng.random() < 0.7:
                submitted.add_done_callback(lambda done, write=write: take_result(write, done))
            else:
                self._unobserved.append((write, submitted))

    def _submit_blocking(self, timeout):
        for _ in range(self._rng.choice((1, 10))):
            self._futures.append(self._writes.submit(self._blocking.to, timeout))

    def _cancel_future(self, _timeout):
        for write, future in self._futures[-10:]:
            if self._rng.random() < 0.5 and future.cancel():
                write.outcome = "not_applied"

    async def _close(self):
        how, error = self._rng.choice(("default", "timeout", "cancel")), None
        self._blocking.submitter.shut_down()
        timeout = self._rng.choice((0, self._seconds() / 10)) if how == "timeout" else None
        try:
            async with asyncio.timeout(self._seconds() / 10 if how == "cancel" else None):
                await self._log.close(timeout=timeout)
        except AppendError as raised:
            error = raised
        except TimeoutError:
            await asyncio.sleep(0.001)
            error = self._log.internals.backend.failures.error()
        async with asyncio.timeout(self._log.internals.timeout_s + 1):
            ended = await asyncio.gather(*self._tasks, return_exceptions=True)
        assert all(isinstance(each, asyncio.CancelledError | None) for each in ended), ended
        for write, future in self._futures:
            assert future.cancelled() == (write.outcome == "not_applied")
        submitted = self._unobserved + [each for each in self._futures if not each[1].cancelled()]
        for write, future in submitted:
            take_result(write, future)
            assert how != "default" or "the log was closed" not in str(write.error)
        check_close(error, [write for write, _ in submitted])


async def disturb_cluster(world, rng):
    """Cause one fault after another, until cancelled."""
    network, settings = world.network, world.network.settings
    while True:
        await asyncio.sleep(rng.choice((0.01, 0.1, 1.0)) * rng.random())
        host, client = rng.choice(world.hosts), world.client_addresses[-1]
        match rng.choice(("kill", "pause", "isolate", "replies", "loss")):
            case "kill":
                rng.choice([host, *world.leaders()]).kill()
            case "pause":
                host.pause()
            case "isolate":
                network.isolate(client)
            case "replies":
                network.block([host.address], [client])
            case "loss":
                network.settings = replace(settings, loss=0.2, duplicate=0.1, delay_s_max=0.02)
        try:
            await asyncio.sleep(rng.choice((0.05, 0.5, 4.0)) * rng.random())
        finally:
            network.heal()
            network.settings = settings
            for each in world.hosts:
                each.resume()
                each.start()


@pytest.mark.parametrize("native_share", [0.0, 1.0])
@pytest.mark.parametrize("seed", SEEDS)
def test_outcomes_match_a_cluster(seed, native_share):
    rng = random.Random(seed)
    client = ClientSettings(entries_in_flight_max=rng.choice((2, 256)))
    options = Options(
        units_per_chain=2, chains=rng.choice((1, 2)), native_share=native_share, client=client
    )
    world, writes = World(seed, options), Writes(rng, LARGE_BYTES)

    async def main():
        async with world.client()[0] as reader:
            await reader.open()
            faults = asyncio.create_task(disturb_cluster(world, rng))
            for _ in range(SESSIONS):
                log = await world.client(ordered=rng.random() < 0.5)[0].open()
                await Session(log, writes, native() if native_share else None).run()
            faults.cancel()
            # A delayed write must not arrive later either.
            await asyncio.sleep(5)
            return writes.check([record async for record in reader.scan()])

    assert play(world, main())["applied"]


@pytest.mark.parametrize("seed", SEEDS)
def test_outcomes_match_an_embedded_log(seed):
    rng = random.Random(seed)
    writes = Writes(rng, LARGE_BYTES)

    async def main(folder):
        for _ in range(SESSIONS):
            log = await folder.log()
            folder.worker.latency = DiskLatency(stall_probability=0.2, stall_s_max=1.0)
            await Session(log, writes, None).run()
        return writes.check([record async for record in (await folder.log()).scan()])

    assert Folder(file_bytes=2 << 20, seed=seed).play(main)["applied"]
