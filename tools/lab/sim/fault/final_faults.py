"""Faults of several steps, which need more time than the random faults have.

They run one at a time after a seed's other checks, in the cluster that its random faults have left.
Each does nothing unless it applies to that cluster, and checks its own outcome.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from corfu.errors import LostError, UnavailableError
from corfu.journal.execute import execute_all
from corfu.runtime.key_manager import read_rules, rules_operations
from corfu.sequencer.paxos.proposer import majority
from corfu.sequencer.process import ReplicaProcess
from corfu.tools.lab.sim.archive.admin import end_log_retention
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.recovery import expect_recovery, newest_state, wait_for_redundancy
from corfu.tools.lab.sim.machine.disk import FolderCopy
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import FINAL_KINDS, Options
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Position, UnitId

from .base import FaultFunction, Faults
from .client_processes import open_log

RULES = {
    "second-cluster": "no stream gets an id while a majority of the replicas is stopped",
    "blank-majority": "replicas that were formatted again do not vote while their units run",
    "surviving-copy": "a record is readable while a unit with a provably final copy has its disk",
    "retired": "a retired archiver that starts again owns no file",
    "unnamed": "a rebuild names each stream in which it brings back an erased or deleted record",
}

TIMEOUT_S = 60.0
"""Time limit of a call. The leader may first wait for `boot_grace_s` and `change_gap_s`."""

_SHARE = 0.5
_CLOSING_S = 9.0
"""The longest time for which slow writers delay the closing of an offset, with a margin."""


def with_some_final_faults(options: Options, seed: int) -> Options:
    """Give each final fault to some of the seeds."""
    rng = generator("final kinds", seed)
    return replace(options, final_kinds=tuple(k for k in FINAL_KINDS if rng.random() < _SHARE))


async def run_final_faults(world: World, faults: dict[str, FaultFunction]) -> None:
    """Run those of the faults that the options name."""
    limit_s = world.options.settle_s + 2 * TIMEOUT_S
    for kind in filter(faults.__contains__, world.options.final_kinds):
        world.note("nemesis", "final fault", kind)
        async with expect_recovery(world, f"not recovered from {kind}", limit_s):
            async with await open_log(world) as log:
                await end_log_retention(log, log.endpoint.now() + TIMEOUT_S)
            await faults[kind](generator(kind, world.seed))
            await wait_for_redundancy(world)
        world.check()


async def check_readable(world: World, position: Position, data: bytes) -> None:
    """Raise RuleBroken unless a new client gets a record."""
    async with await open_log(world) as log:
        try:
            record = await log.read(position, timeout=TIMEOUT_S)
        except (LostError, UnavailableError) as error:
            world.check()
            raise RuleBroken(f"surviving-copy: {error}") from error
    if record.data != data:
        raise RuleBroken(f"surviving-copy: {data!r} has become {record}")


class FinalFaults(Faults):
    """The final faults of replicas and units. Create this before the servers start."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._first_replica = world.replicas[0]
        self._blank_folders = {host.name: host.disk.copy() for host in world.replicas}

    async def blank_first_replica(self, rng: random.Random) -> None:
        """Format the only original replica of a grown cluster again, and pause the others."""
        world, first = self._world, self._first_replica
        others = [host for host in world.replicas if host is not first]
        if world.options.replicas > 1 or first not in world.replicas or not others:
            return
        world.count("blank_first_replica")
        async with await open_log(world) as log:
            folder = self._start_blank(first)
            # The first heartbeat stops it, so most runs pause the others at once.
            if (delay_s := rng.uniform(-9, 3)) > 0:
                await asyncio.sleep(delay_s)
            for host in others:
                host.pause()
            with suppress(UnavailableError):
                deadline = log.endpoint.now() + rng.uniform(1, 6)
                (id_,) = await log.directory.stream_ids(("final-new",), deadline, create=True)
                raise RuleBroken(f"second-cluster: {first.name} has assigned stream id {id_}")
        first.kill()
        first.disk.restore(folder)
        for host in world.replicas:
            host.resume()
            host.start()

    async def blank_majority(self, rng: random.Random) -> None:
        """Format most of the original replicas again, and start them while the others are down."""
        world, count = self._world, majority(len(self._blank_folders))
        originals = [host for host in world.replicas if host.name in self._blank_folders]
        if len(originals) < count:
            return
        world.count("blank_majority")
        for host in world.replicas:
            host.kill()
        folders = [(host, self._start_blank(host)) for host in rng.sample(originals, count)]
        await asyncio.sleep(rng.uniform(1, 4))
        for host, folder in folders:
            if isinstance(host.process, ReplicaProcess) and host.process.core.paxos.votes:
                raise RuleBroken(f"blank-majority: {host.name} has founded the cluster again")
            host.kill()
            host.disk.restore(folder)
        for host in world.replicas:
            host.start()

    def _start_blank(self, host: Host) -> FolderCopy:
        """Format an original replica again and start it. Return its previous folder."""
        host.kill()
        folder, rules = host.disk.copy(), read_rules(host.disk)
        host.disk.restore(self._blank_folders[host.name])
        if rules is not None:
            # The operator may have required keys since, and formats the folder accordingly.
            execute_all(host.disk, rules_operations(rules))
        host.start()
        assert isinstance(host.process, ReplicaProcess)
        # The auditors would take its decisions for those of the cluster.
        host.process.core._learner.watch = None
        return folder

    async def restart_beside_dead_chain(self, rng: random.Random) -> None:
        """Stop a unit while another chain is down. It returns after the rest of its chain fails."""
        world = self._world
        chains = newest_state(world).active.open_segment.chains
        if len(chains) < 2 or len(chains[0]) < 2:
            return
        world.count("restart_beside_dead_chain")
        self._kill(dead := rng.choice(chains))
        while any(dead[0] in each for each in newest_state(world).active.open_segment.chains):  # noqa: ASYNC110
            await asyncio.sleep(0.25)
        async with await open_log(world) as log:
            position = await log.append(data := rng.randbytes(8), timeout=TIMEOUT_S)
        closing_s = _CLOSING_S + 2 * world.options.sequencer.hole_sweep_s
        await asyncio.sleep(closing_s)
        restarted = rng.choice(self._chain_at(position))
        if generator("killed before closing", world.seed).random() < 0.5:
            position, restarted = await self._append_and_kill_head(data, position)
            await asyncio.sleep(closing_s)
        elif rng.random() < 0.5:
            await world.units[restarted - 1].stop()
        self._kill([restarted])
        await asyncio.sleep(rng.uniform(0, 6))
        self._kill(failed := set(self._chain_at(position)) - {restarted})
        await asyncio.sleep(rng.uniform(0, 4))
        for id_, host in enumerate(world.units, 1):
            if id_ not in failed:
                host.start()
        await check_readable(world, position, data)
        world.start()

    async def _append_and_kill_head(self, data: bytes, closed: Position) -> tuple[Position, UnitId]:
        """Kill the head of a new record's chain while its offset is open; return both.

        Another unit may not yet have journalled the confirmation, and could not serve the record.
        """
        async with await open_log(self._world) as log:
            position = await log.append(data, timeout=TIMEOUT_S)
            # A bound ends at the first hole, and a scan fills the holes.
            async for _ in log.scan(closed.offset, position.offset + 1):
                pass
            self._kill([head := self._chain_at(position)[0]])
        return position, head

    def _chain_at(self, position: Position) -> tuple[UnitId, ...]:
        layout = newest_state(self._world).active
        return layout.segment_of(position.offset).chain_of(position.offset)

    def _kill(self, units: Iterable[UnitId]) -> None:
        for id_ in sorted(units):
            self._world.units[id_ - 1].kill()
