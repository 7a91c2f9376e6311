"""Simulated operator who adds, removes and moves sequencer replicas during the faults."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace

from corfu.admin.goal_client import set_goal
from corfu.client.cluster import Cluster
from corfu.cluster.goals import REPLICA_GOAL_KINDS, Goal, GoalKind
from corfu.cluster.layout import Replica
from corfu.errors import UnavailableError
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.state.goal_rules import active_goals
from corfu.sequencer.state.membership import is_listed, planned_changes
from corfu.sequencer.state.model import ReplicaState
from corfu.tools.lab.sim.fault.client_processes import repeat_on_error
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import ADDRESS_KINDS, Options
from corfu.tools.lab.sim.world import World
from corfu.types import GoalId

from .operator import newest_core

CHANGE_SHARE = 0.3
"""Fraction of the eligible seeds in which the number of replicas changes."""

FAULTS_S_PER_COUNT = 2.0
"""Minimum duration of the faults for each change of that number."""

_NEXT_COUNTS = {1: (1, 3, 3), 3: (1, 5), 5: (3,)}
_COMMAND_S = 2.0
_POLL_S = 0.1
_RETURN_SHARE = 0.3
_UNDO_SHARE = 0.15


def with_some_replica_changes(options: Options, seed: int) -> Options:
    """Let some seeds change their number of replicas."""
    rng = generator("replica counts", seed)
    # The operator identifies a replica by its address.
    moves_addresses = not {*ADDRESS_KINDS}.isdisjoint(options.kinds)
    if moves_addresses or rng.random() >= CHANGE_SHARE:
        return options
    first = rng.choice(_NEXT_COUNTS[options.replicas])
    # A disaster needs a majority that it can lose.
    returns = rng.random() < _RETURN_SHARE or (options.disasters and first == 1)
    counts = (first, options.replicas) if returns else (first,)
    return replace(options, replica_counts=counts)


class ReplicaChanges:
    """Brings the cluster to each size of `replica_counts`. At the same size, it moves a replica."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("replica changes", world.seed)
        self._task: asyncio.Task[None] | None = None
        self._joining: Replica | None = None
        """The replica that was last formatted."""

    def begin(self) -> None:
        """Start the changes, if the run has any."""
        if self._world.options.replica_counts:
            cluster, group = self._world.admin()
            self._task = group.create_task(self._run(cluster), "replica changes")

    async def finish(self) -> None:
        """Wait until all changes are complete."""
        if self._task is not None:
            await self._task
            self._world.promote()

    async def _run(self, cluster: Cluster) -> None:
        world = self._world
        await repeat_on_error(lambda: cluster.open(_COMMAND_S), UnavailableError)
        before = world.options.replicas
        for count in world.options.replica_counts:
            moved = self._rng.choice(cluster.layout.replicas) if count == before else None
            await self._reach(cluster, count, moved)
            world.count(f"replicas from {before} to {count}")
            before = count
        cluster.close()

    async def _reach(self, cluster: Cluster, count: int, moved: Replica | None) -> None:
        """Submit goals until the cluster has `count` replicas, without `moved`."""
        while True:
            await asyncio.sleep(_POLL_S)
            self._world.promote()
            core = newest_core(self._world)
            if core is None or not self._world.leaders():
                continue
            if (goal := self._next_goal(core, count, moved)) is not None:
                await self._submit(cluster, goal)
            elif not active_goals(core.state, *REPLICA_GOAL_KINDS):
                self._stop_removed(core.state)
                await cluster.refresh()
                return

    def _next_goal(self, core: ReplicaCore, count: int, moved: Replica | None) -> Goal | None:
        planned = [core.state, *(each.state for each in planned_changes(core.state))][-1]
        id_ = GoalId(self._rng.randbytes(16))
        if len(planned.replicas) > count:
            old = self._rng.choice(planned.replicas)
            return Goal(id_, GoalKind.REMOVE_REPLICA, (), None, old.id)
        if len(planned.replicas) < count:
            return Goal(id_, GoalKind.ADD_REPLICA, (), self._new_replica(core, planned))
        if moved is not None and is_listed(planned.replicas, moved):
            new = self._new_replica(core, planned)
            return Goal(id_, GoalKind.REPLACE_REPLICA, (), new, moved.id)
        return None

    def _new_replica(self, core: ReplicaCore, planned: ReplicaState) -> Replica:
        if self._joining is None or is_listed((*planned.replicas, *planned.removed), self._joining):
            self._joining = self._world.join_replica(core)
        return self._joining

    async def _submit(self, cluster: Cluster, goal: Goal) -> None:
        with contextlib.suppress(UnavailableError):
            reply = await set_goal(cluster, goal, _COMMAND_S)
            self._world.note("operator", str(goal), reply.reason or "accepted")
            if reply.accepted and self._rng.random() < _UNDO_SHARE:
                await asyncio.sleep(self._rng.uniform(0, 0.8))
                reply = await set_goal(cluster, goal, _COMMAND_S, undo=True)
                self._world.note("operator", f"undo {goal}", reply.reason or "accepted")

    def _stop_removed(self, state: ReplicaState) -> None:
        """Stop the removed replicas as soon as the commands are done, as `corfu deploy` does."""
        for replica in state.removed:
            host = self._world.host_at[replica.address]
            host.kill()
            self._world.retire(host)
