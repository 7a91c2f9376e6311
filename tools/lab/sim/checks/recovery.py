"""Waits until the servers of a simulation have recovered from all faults, and checks them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from corfu.cluster.goals import GoalStatus
from corfu.cluster.maintenance import detached_units
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.state.retirement import newest_chains
from corfu.storage_units.process import UnitProcess
from corfu.tools.lab.sim.fault.bit_rot import BitRot
from corfu.tools.lab.sim.operators.placement import placement_problem
from corfu.tools.lab.sim.world import World
from corfu.types import Incarnation, UnitId

from .invariants import RuleBroken
from .watchdog import expect_progress, report_remaining

PLACEMENT_WATCH_S = 4.0
"""Virtual seconds for which a converged placement must stay unchanged."""


def newest_state(world: World) -> ReplicaState:
    """Return the applied state with the newest layout."""
    states = world.states()
    if not states:
        world.check()
        raise RuleBroken("liveness: no replica is running")
    return max(states, key=lambda state: state.active.epoch)


def expect_recovery(
    world: World, problem: str, limit_s: float | None = None
) -> AbstractAsyncContextManager[None]:
    """Return a step in which each reached goal and each restored copy also counts as progress."""

    def describe() -> str:
        missing = missing_redundancy(world) or "redundancy is full"
        return f"liveness: {problem}: {missing}; tasks: {', '.join(world.loop.pending())}"

    return expect_progress(world, describe, partial(_remaining_recovery, world), limit_s)


def _remaining_recovery(world: World) -> tuple[int, ...]:
    """Return the numbers of active goals, of copies that chains lack, and of segments."""
    if not world.states():
        return ()
    state = newest_state(world)
    segments = state.active.segments
    chains = [chain for segment in segments for chain in segment.chains if chain]
    return (
        sum(record.status is GoalStatus.ACTIVE for record in state.goals),
        sum(max(0, state.wanted_replicas - len(chain)) for chain in chains),
        len(segments),
    )


async def wait_for_redundancy(world: World, on_wait: Callable[[], None] = lambda: None) -> None:
    """Wait until every chain of every segment has its full width, and is well placed."""
    while (missing := missing_redundancy(world)) is not None:
        on_wait()
        await asyncio.sleep(0.25)
        world.check()
        world.loop.note("lacking", missing)


async def check_placement_stays(world: World) -> None:
    """Check that the leader moves no more copies once the placement has converged."""
    if not world.locations:
        return
    await wait_for_redundancy(world)
    before = newest_state(world).active.open_segment.chains
    await asyncio.sleep(PLACEMENT_WATCH_S)
    after = newest_state(world).active.open_segment.chains
    if after != before:
        raise RuleBroken(f"placement: the chains {before} became {after} without a fault")


async def wait_for_repair(world: World, bit_rot: BitRot) -> None:
    """Scrub repeatedly until no unit has damaged records."""

    def describe() -> str:
        return f"liveness: damage is not repaired: {', '.join(bit_rot.unrepaired())}"

    async with expect_progress(world, describe):
        await bit_rot.scrub()
        while damaged := bit_rot.unrepaired():
            report_remaining("damaged records", len(damaged))
            await asyncio.sleep(0.5)
            await bit_rot.scrub()


def missing_redundancy(world: World) -> str | None:
    """Describe why the cluster has not yet recovered, or return None."""
    state = newest_state(world)
    width, layout = state.wanted_replicas, state.active
    if state.intent is not None:
        return "an intent is pending"
    if any(record.status is GoalStatus.ACTIVE for record in state.goals):
        return "a goal is not reached"
    if planned := _in_maintenance(world, state):
        return f"units {planned} are in maintenance"
    if drained := [unit.id for unit in layout.units if unit.id in state.drained]:
        return f"units {drained} are drained"
    if len(layout.open_segment.chains) + _read_only_count(world, state) < state.wanted_chains:
        return f"{len(layout.open_segment.chains)} open chains"
    if silent := _not_voting(world, state):
        return f"replicas {silent} do not vote"
    if (waits := _waiting_unit(world)) is not None:
        return waits
    # A wiped unit is a new incarnation. The leader takes a while to miss the old one.
    if gone := sorted({(u.id, u.incarnation) for u in layout.units} - _serving(world)):
        return f"units {[id_ for id_, _ in gone]} are not serving"
    for segment in layout.segments:
        for chain in segment.chains:
            # An abandoned chain stays empty. The history checker is given the lost ranges.
            if len(chain) < width and (
                chain or not (world.options.goals or world.options.disasters)
            ):
                return f"chain {chain} of the segment at {segment.start}"
    waits_for_room = any(host.disk.reports_full for host in world.units)
    return None if waits_for_room else placement_problem(state, world.locations)


def _read_only_count(world: World, state: ReplicaState) -> int:
    """Return the number of chains that are outside the open segment because of a full disk."""
    full = {number for number, host in enumerate(world.units, 1) if host.disk.reports_full}
    outside = newest_chains(state)[len(state.active.open_segment.chains) :]
    return sum(not full.isdisjoint(chain) for chain in outside)


def _in_maintenance(world: World, state: ReplicaState) -> list[UnitId]:
    """Return the units that are detached, are handing over, or have an unexpired window."""
    found = {unit.id for unit in detached_units(state.active)}
    for host in world.leaders():
        assert isinstance(host.process, ReplicaProcess)
        windows = host.process.core.maintenance_handler.windows
        found.update(windows.leaving, (u for u, at in windows.expiries.items() if at > host.clock))
    return sorted(found)


def _waiting_unit(world: World) -> str | None:
    """Describe a unit that is still waiting for a message from the cluster, or return None."""
    for host in world.units:
        if not isinstance(host.process, UnitProcess):
            continue
        if not host.process.serves:
            return f"{host.name} waits to be dropped"
        # The unit has just restarted and awaits their notices, or the writes never completed.
        # Nobody can confirm an entry outside its chains: that stays hidden until a rebuild or trim.
        store = host.process.core.store
        if any(map(store.unit_state.chain_position_of, store.tentative.offsets())):
            return f"{host.name} still has tentative entries"
    return None


def _serving(world: World) -> set[tuple[UnitId, Incarnation]]:
    """Return the id and incarnation of each serving unit."""
    identities = [
        host.process.identity
        for host in world.units
        if isinstance(host.process, UnitProcess) and host.process.serves
    ]
    return {(identity.unit, identity.incarnation) for identity in identities}


def _not_voting(world: World, state: ReplicaState) -> list[int]:
    """Return the replicas that are down, do not vote, or have not learned the current epoch."""
    there = {
        (host.process.core.identity.replica, host.process.core.identity.incarnation)
        for host in world.replicas
        if isinstance(host.process, ReplicaProcess)
        and host.process.core.paxos.votes
        and host.process.core.state.active.epoch == state.active.epoch
    }
    return [each.id for each in state.replicas if (each.id, each.incarnation) not in there]


def compare_replicas(world: World) -> None:
    """Check that replicas that have applied the same number of commands have equal states."""
    seen: dict[int, tuple[int, str]] = {}
    for host in world.replicas:
        process = host.process
        assert isinstance(process, ReplicaProcess)
        applied, digest = process.core.paxos.applied, process.core.state.digest()
        digest ^= process.core.directory.digest
        if applied in seen and seen[applied][0] != digest:
            raise RuleBroken(f"{host.name} and {seen[applied][1]} differ at slot {applied}")
        seen[applied] = (digest, host.name)
