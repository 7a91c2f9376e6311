"""Simulated operator who retires chains during the faults, and moves their entries."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.retirement import MOVE, REMOVED, is_retirement, retired_units, retirements
from corfu.errors import UnavailableError
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.retirement import newest_chains
from corfu.tools.lab.sim.fault.client_processes import repeat_on_error
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import GoalId, UnitId

from .operator import newest_state

RETIREMENT_SHARE = 0.38
"""Fraction of the eligible seeds in which chains are retired. They need several chains."""

RETIREMENT_FAULTS_S = 2.5
"""Minimum duration of the faults in such a seed. A move takes several epochs."""

_COMMAND_S = 4.0


def with_some_retirements(options: Options, seed: int) -> Options:
    """Let an operator retire chains in some of the seeds with several chains."""
    rng = generator("retirement options", seed)
    if rng.random() >= RETIREMENT_SHARE or options.chains < 2:
        return options
    return replace(options, retirements=rng.randint(1, 3))


class RetirementOperator:
    """Issues `Options.retirements` commands, and finally has every retired chain removed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("retirement", world.seed)
        self._cluster, process = world.admin()
        self._is_ending = False
        self._task = process.create_task(self._run(), "retirement operator")

    async def finish(self) -> None:
        """Stop retiring chains, and wait until no segment has a retired one."""
        self._is_ending = True
        await self._task

    async def _run(self) -> None:
        world, rng = self._world, self._rng
        await repeat_on_error(lambda: self._cluster.open(_COMMAND_S), UnavailableError)
        left = world.options.retirements
        gap_s_max = max(world.options.seconds, RETIREMENT_FAULTS_S) / (left + 1)
        while not self._is_ending:
            await asyncio.sleep(rng.uniform(0, gap_s_max))
            state = newest_state(world)
            if left and state is not None and (chains := newest_chains(state)):
                units = [rng.choice(rng.choice(chains)) for _ in range(rng.choice((1, 1, 2)))]
                undo = units[0] in retired_units(state.goals) and rng.random() < 0.5
                left -= await self._request(units, move=rng.random() < 0.7, undo=undo)
        await self._complete()

    async def _complete(self) -> None:
        world = self._world
        while (state := newest_state(world)) is None or retirements(state.goals):
            # A move waits for space.
            for host in world.units:
                host.disk.reports_full = False
            if state is not None:
                units = sorted(retired_units(state.goals))
                await self._request(units, move=True, undo=not self._can_move(state))
            await asyncio.sleep(0.5)
            world.check()
        for record in filter(is_retirement, state.goals):
            if REMOVED in record.goal.parameters:
                world.count("chain removed")

    def _can_move(self, state: ReplicaState) -> bool:
        """Return False if other commands have left too few units, or an abandoned chain."""
        usable = len(self._world.units) - len(retired_units(state.goals).union(state.drained))
        remaining = state.wanted_chains - len(retirements(state.goals))
        has_lost = not all(state.active.chains_from(state.trim_mark))
        return usable >= remaining * state.wanted_replicas and not has_lost

    async def _request(self, units: Iterable[UnitId], *, move: bool, undo: bool) -> bool:
        """Retire chains, or undo that; return True if the request is known to be accepted."""
        id_ = GoalId(self._rng.randbytes(16))
        goal = Goal(id_, GoalKind.RETIRE_CHAIN, tuple(units), parameters=(MOVE,) if move else ())
        try:
            reply = await set_goal(self._cluster, goal, _COMMAND_S, undo=undo)
        except UnavailableError:
            return False
        option = " --undo" if undo else " --move" if move else ""
        self._world.note("operator", f"{goal}{option}", reply.reason or "accepted")
        return reply.accepted
