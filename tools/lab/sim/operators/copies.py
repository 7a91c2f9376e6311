"""Simulated operator who changes the number of copies and `min_replicas` during the faults."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from corfu.admin.goal_client import set_goal
from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.retirement import retired_units
from corfu.errors import UnavailableError
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.replication_factor import copies_change
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import repeat_on_error
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.types import GoalId

from .operator import newest_state

COPIES_SHARE = 0.28
"""Fraction of the eligible seeds in which the number of copies changes."""

_COMMAND_S = 4.0
_MOST_COPIES = 4


def with_some_copies_changes(options: Options, seed: int) -> Options:
    """Let an operator change the copies in some seeds."""
    rng = generator("copies options", seed)
    if rng.random() >= COPIES_SHARE:
        return options
    return replace(options, copies_changes=rng.randint(1, 4))


class CopiesOperator:
    """Makes up to `Options.copies_changes` changes, each of which may replace the one before."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("copies", world.seed)
        self._cluster, process = world.admin()
        self._is_ending = False
        self._task = process.create_task(self._run(), "copies operator")

    async def finish(self) -> None:
        """Stop making changes, and wait until the last one is complete."""
        self._is_ending = True
        await self._task

    async def _run(self) -> None:
        options, rng = self._world.options, self._rng
        await repeat_on_error(lambda: self._cluster.open(_COMMAND_S), UnavailableError)
        left = options.copies_changes
        while not self._is_ending:
            await asyncio.sleep(rng.uniform(0, 0.1 + options.seconds / options.copies_changes / 2))
            state = newest_state(self._world)
            if left and state is not None:
                counts = range(1, min(self._possible_copies(state), _MOST_COPIES) + 1)
                weights = [0.3 if each == state.wanted_replicas else each for each in counts]
                left -= await self._change(rng.choices(counts, weights)[0])
        await self._complete()

    async def _complete(self) -> None:
        """Wait for the last change. Lower the copies if other goals have taken its spares."""
        while True:
            state = newest_state(self._world)
            if state is not None:
                if (change := copies_change(state)) is None:
                    # A recovery discards the goal that was in progress, and says so.
                    if "lost majority" not in self._world.faults:
                        _check_values(state)
                    return
                if change.copies > (possible := self._possible_copies(state)):
                    await self._change(possible)
            await asyncio.sleep(0.25)
            self._world.check()

    def _possible_copies(self, state: ReplicaState) -> int:
        unused = retired_units(state.goals).difference(unit.id for unit in state.active.units)
        units = len(self._world.units) - len(unused.union(state.drained))
        return max(1, units // state.wanted_chains)

    async def _change(self, copies: int) -> bool:
        """Request a number of copies; return True if the request is known to be accepted."""
        world, rng = self._world, self._rng
        values = (copies, rng.choice((min(2, copies), rng.randint(1, copies))))
        goal = Goal(GoalId(rng.randbytes(16)), GoalKind.SET_COPIES, (), parameters=values)
        try:
            reply = await set_goal(self._cluster, goal, _COMMAND_S)
        except UnavailableError:
            return False
        world.note("operator", str(goal), reply.reason or "accepted")
        if reply.accepted:
            world.count("goal set_copies")
        return reply.accepted


def _check_values(state: ReplicaState) -> None:
    """Check that the cluster has the values of its last change."""
    goals = [record.goal for record in state.goals if record.goal.kind is GoalKind.SET_COPIES]
    values = (state.wanted_replicas, state.active.min_replicas)
    if goals and goals[-1].parameters[:2] != values:
        raise RuleBroken(f"copies: the {goals[-1]} has ended with the values {values}")
