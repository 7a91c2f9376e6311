"""Simulated operator who sets goals during the faults, using the code of the admin commands.

Some commands are interrupted, repeated or undone. The operator also destroys the disks of a chain,
and then abandons the units that the status names.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Coroutine, Sequence

from msgspec.structs import replace

from corfu.admin.goal_client import set_goal, watch
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.cluster.layout import Layout
from corfu.errors import UnavailableError
from corfu.messages import GoalIs, Transfer, Transferring
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.state.model import ReplicaState
from corfu.tools.lab.history.options import LostChain
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.machine_faults import agreed_layout, is_serving
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import Host, World
from corfu.types import GoalId, Incarnation, Offset, UnitId

from .advice import wait_for_advice

_COMMAND_S = 4.0
_WATCH_TIMEOUT_S = 20.0
_ABANDONS_MAX = 2
_JOINING_MAX = 2


def newest_core(world: World) -> ReplicaCore | None:
    """Return the running replica that has applied the most commands, or None."""
    processes = [host.process for host in world.replicas]
    cores = [process.core for process in processes if isinstance(process, ReplicaProcess)]
    return max(cores, key=lambda core: core.paxos.applied, default=None)


def newest_state(world: World) -> ReplicaState | None:
    """Return the state of the running replica that has applied the most commands, or None."""
    best = newest_core(world)
    return None if best is None else best.state


class Operator:
    """Issues random admin commands until `finish`. All of its goals must then be reached."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("operator", world.seed)
        self._cluster, self._group = world.admin()
        self._kinds: dict[str, Callable[[], Coroutine[object, object, None]]] = {
            "drain": self._drain,
            "replace": self._replace,
            "add_chain": self._add_chain,
            "abandon": self._abandon,
            "replace_replica": self._replace_replica,
            "transfer": self._transfer,
        }
        self._task: asyncio.Task[None] | None = None
        self._ending = False
        self._abandons = 0
        self._abandoned: list[tuple[float, frozenset[UnitId], Layout]] = []
        self._past_layouts: list[Layout] = []
        """The layouts up to each abandonment. Later ones omit its chain once that is trimmed."""
        self._seen: ReplicaState | None = None

    def begin(self) -> None:
        """Start issuing commands."""
        self._task = self._group.create_task(self._run(), "operator")

    def stop_commands(self) -> None:
        """Begin no further command. After the faults, nobody would restart a unit that it wipes."""
        self._ending = True

    async def finish(self) -> None:
        """Stop issuing commands, and wait until every goal is reached or cancelled."""
        assert self._task is not None
        self.stop_commands()
        await self._task
        await self._group.create_task(self._cancel_excess_drains(), "operator")
        await self._stop_unused_joiners()
        while any(record.status is GoalStatus.ACTIVE for record in self._state().goals):
            await asyncio.sleep(0.25)
            self._world.check()

    async def _stop_unused_joiners(self) -> None:
        """Shut down the replicas that were formatted to join but that no goal refers to."""
        for host in list(self._world.joining):
            await asyncio.sleep(1.0)
            wanted = {
                record.goal.replica.address
                for record in self._state().goals
                if record.goal.replica is not None and record.status is not GoalStatus.CANCELLED
            }
            if host in self._world.joining and host.address not in wanted:
                host.kill()
                self._world.joining.remove(host)

    def lost_chains(self) -> tuple[LostChain, ...]:
        """Return the ranges that layouts mark as lost, checking that each was abandoned."""
        layouts = (*self._past_layouts, self._state().active)
        return tuple(
            lost
            for segment in dict.fromkeys(each for layout in layouts for each in layout.segments)
            for index, chain in enumerate(segment.chains)
            if not chain and segment.end is not None
            for lost in self._abandoned_ranges(
                segment.start, segment.end, len(segment.chains), index
            )
        )

    def _abandoned_ranges(
        self, start: Offset, end: Offset, chains: int, index: int
    ) -> list[LostChain]:
        """Return the abandoned ranges of an empty chain, split as the layouts were at the time."""
        found: list[LostChain] = []
        while start < end:
            abandoned = [
                (since, layout.segment_of(start).end)
                for since, units, layout in self._abandoned
                if len(layout.segment_of(start).chains) == chains
                and {*layout.segment_of(start).chains[index]} <= units
                and layout.segment_of(start).chains[index]
            ]
            if not abandoned:
                raise RuleBroken(f"chain {index} of [{start}, {end}) is lost but was not abandoned")
            since, until = abandoned[0]
            until = end if until is None else min(until, end)
            found.append(LostChain(start, until, chains, index, since))
            start = until
        return found

    # Commands.

    async def _run(self) -> None:
        world = self._world
        while not self._ending:
            with contextlib.suppress(UnavailableError):
                await self._cluster.open(_COMMAND_S)
                break
        while not self._ending:
            await asyncio.sleep(self._rng.expovariate(1 / world.options.goal_gap_s))
            self._seen = newest_state(world) or self._seen
            # No goal can be chosen until some replica has run.
            if not self._ending and self._seen is not None:
                await self._kinds[self._rng.choice(world.options.goals)]()

    async def _drain(self) -> None:
        state = self._state()
        units = state.active.units if self._rng.random() < 0.9 else state.registered
        if units:
            await self._submit(self._goal(GoalKind.DRAIN_UNIT, self._rng.choice(units).id))

    async def _replace(self) -> None:
        state = self._state()
        if state.registered and state.active.units:
            old = self._rng.choice(state.active.units).id
            new = self._rng.choice(state.registered).id
            if old != new:
                await self._submit(self._goal(GoalKind.REPLACE_UNIT, old, new))

    async def _add_chain(self) -> None:
        state = self._state()
        width = state.wanted_replicas
        spares = [unit.id for unit in state.registered if unit.id not in state.drained]
        # Like a careful operator, require enough units for all chains once all drains finish.
        units = len(self._world.units) - len(state.drained)
        if len(spares) >= width and units >= (state.wanted_chains + 1) * width:
            chosen = self._rng.sample(spares, width)
            await self._submit(self._goal(GoalKind.ADD_CHAIN, *chosen))

    async def _abandon(self) -> None:
        world = self._world
        if self._abandons >= _ABANDONS_MAX:
            return
        layout = agreed_layout(world)
        if layout is None or not layout.epoch or not layout.open_segment.chains:
            return
        units = self._rng.choice(layout.open_segment.chains)
        if not self._loses_only_whole_chains(layout, frozenset(units)):
            return
        self._abandons += 1
        self._abandoned.append((world.loop.now, frozenset(units), layout))
        world.count("lost chain")
        for id_ in units:
            host = world.units[id_ - 1]
            # The disks are replaced, so each unit returns freshly formatted, as a new incarnation.
            world.wipe(host)
            if self._rng.random() < 0.5:
                host.start()
        await self._abandon_as_advised({e.incarnation for e in layout.units if e.id in units})
        state = self._state()
        self._past_layouts += (*state.history, state.active)

    async def _abandon_as_advised(self, lost: set[Incarnation]) -> None:
        """Follow the status and the runbook until no chain consists of lost disks."""
        world = self._world

        def lost_ids() -> frozenset[UnitId]:
            return frozenset(e.id for e in self._state().active.units if e.incarnation in lost)

        def are_lost(units: Sequence[UnitId | str]) -> bool:
            return bool(units) and lost_ids().issuperset(map(int, units))

        def has_lost_chain() -> bool:
            segments = self._state().active.segments
            return any(are_lost(chain) for each in segments for chain in each.chains)

        while named := await wait_for_advice(world, "chain abandon", has_lost_chain, are_lost):
            goal = self._goal(GoalKind.ABANDON_CHAIN, *(UnitId(int(each)) for each in named))
            await self._cancel_goals_of(lost_ids())
            await self._set_goal(goal, dry_run=True)
            reply = await self._submit_abandonment(goal)
            if reply is not None and reply.accepted and reply.record is not None:
                await self._wait_for_goal(reply.record.goal.id)
            else:
                await asyncio.sleep(0.5)

    async def _submit_abandonment(self, goal: Goal) -> GoalIs | None:
        """Submit an abandonment, and follow the advice of the refusals that protect a copy."""
        stopped: list[Host] = []
        while (reply := await self._set_goal(goal)) is not None:
            if stopped and "has not reported whether" in reply.reason:
                # The leader counts a stopped unit as running for `unit_silent_s`.
                await asyncio.sleep(0.5)
                continue
            if (named := re.match(r"unit (\d+) stores entries", reply.reason)) is None:
                break
            stopped.append(self._world.units[int(named[1]) - 1])
            stopped[-1].kill()
        for host in stopped:
            host.start()
        return reply

    async def _replace_replica(self) -> None:
        world, state = self._world, self._state()
        source = newest_core(world)
        if source is None or len(world.joining) >= _JOINING_MAX:
            return
        old = self._rng.choice(state.replicas).id
        new = world.join_replica(source)
        goal = Goal(GoalId(world.entropy(16)), GoalKind.REPLACE_REPLICA, (), new, old)
        await self._submit(goal)

    async def _transfer(self) -> None:
        to = self._rng.choice(self._state().replicas).id
        message = Transfer(self._cluster.endpoint.new_request(), to)
        deadline = self._cluster.endpoint.now() + _COMMAND_S
        with contextlib.suppress(UnavailableError):
            reply = await self._cluster.ask_leader(message, deadline, "transfer", _COMMAND_S)
            if isinstance(reply, Transferring):
                self._world.count("transfer")

    async def _cancel_goals_of(self, units: frozenset[UnitId]) -> None:
        """Cancel the active goals that involve any of the given lost units."""
        for record in self._state().goals:
            goal = record.goal
            if record.status is not GoalStatus.ACTIVE or goal.kind is GoalKind.ABANDON_CHAIN:
                continue
            if not units.isdisjoint(goal.units):
                await self._set_goal(goal, undo=True)

    async def _submit(self, goal: Goal) -> None:
        """Submit a goal as a person might: as a dry run, interrupted, repeated or undone."""
        rng, world = self._rng, self._world
        if rng.random() < 0.2:
            await self._set_goal(goal, dry_run=True)
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.choice((0.01, 0.5, _COMMAND_S))):
                reply = await self._set_goal(goal)
                if reply is not None and reply.accepted:
                    world.count(f"goal {goal.kind.name.lower()}")
                if reply is not None and reply.record is not None and rng.random() < 0.5:
                    await self._wait_for_goal(reply.record.goal.id)
        if rng.random() < 0.3:
            # A repeated command has a new goal id. The leader must match it to the first one.
            again = replace(goal, id=GoalId(world.entropy(16)))
            await self._set_goal(again)
        if rng.random() < 0.25:
            await asyncio.sleep(rng.uniform(0, 2))
            reply = await self._set_goal(goal, undo=True)
            if reply is not None and reply.accepted:
                world.count("goal undone")

    async def _set_goal(
        self, goal: Goal, *, dry_run: bool = False, undo: bool = False
    ) -> GoalIs | None:
        try:
            reply = await set_goal(self._cluster, goal, _COMMAND_S, dry_run=dry_run, undo=undo)
        except UnavailableError:
            return None
        what = "undo " if undo else "dry run of " if dry_run else ""
        result = "accepted" if reply.accepted else f"refused: {reply.reason}"
        self._world.note("operator", f"{what}{goal}", result)
        return reply

    async def _wait_for_goal(self, id_: GoalId) -> None:
        with contextlib.suppress(UnavailableError):
            await watch(self._cluster, id_, lambda status: None, _WATCH_TIMEOUT_S)

    async def _cancel_excess_drains(self) -> None:
        """Cancel drains until there are enough units for all chains. All units are up by now."""
        world = self._world
        while True:
            state = self._state()
            units = len(world.units) - len(state.drained)
            if not state.drained or units >= state.wanted_chains * state.wanted_replicas:
                return
            gone = self._rng.choice(state.drained)
            await self._set_goal(self._goal(GoalKind.DRAIN_UNIT, gone), undo=True)
            await asyncio.sleep(0.25)

    def _goal(self, kind: GoalKind, *units: UnitId) -> Goal:
        return Goal(GoalId(self._world.entropy(16)), kind, units)

    # Observing the cluster.

    def _state(self) -> ReplicaState:
        self._world.promote()
        self._seen = newest_state(self._world) or self._seen
        assert self._seen is not None
        return self._seen

    def _loses_only_whole_chains(self, layout: Layout, gone: frozenset[UnitId]) -> bool:
        """Return True if every chain either loses all of its units or keeps a serving one."""
        return all(
            {*chain} <= gone
            or any(is_serving(self._world, layout, id_) for id_ in chain if id_ not in gone)
            for segment in layout.segments
            for chain in segment.chains
        )
