"""Placement repair: the leader moves copies to other machines and zones when it can.

A move changes only the open segment, through an ordinary ProposeLayout. The planner then rebuilds
the older segments, as it does after any replacement. Nothing here is replicated state: the state
machine validates the layout as usual, and a new leader continues from the active layout.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind
from corfu.cluster.maintenance import detached_units
from corfu.cluster.placement import (
    REPAIR_COUNTER,
    Move,
    Placement,
    Replacement,
    UnitLocation,
    after_move,
    improving_moves,
    location_of,
)
from corfu.cluster.retirement import retired_units
from corfu.health.summary import FREE_BYTES_MIN
from corfu.messages import CountsAre, GetCounts
from corfu.sequencer.state.machine import active_goals
from corfu.sequencer.state.model import ProposeLayout, ReplicaState
from corfu.sequencer.state.retirement import newest_chains
from corfu.sequencer.units.pins import pinned_units
from corfu.sequencer.units.planner import UnitSurvey, changes, rebuild_targets, rebuilds
from corfu.sequencer.units.tracker import known_units
from corfu.text.display import size_text
from corfu.types import Address, Epoch, Incarnation, UnitId

from .context import RetryBackoff, TermContext

Counters = Mapping[str, int]

_DELAY_S_MAX = 3600.0
"""Limit of the delay, which doubles each time that the same unit is moved into a chain."""

_MOVE_KEPT_S = 2 * _DELAY_S_MAX
"""How long after its last move a unit keeps its longer delay."""

_GROWTH_FACTOR = 1.25
"""Allowance for the entries that are appended while a unit copies a chain."""


class LocationTracker:
    """The location of each unit, which is requested once from each of its processes."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self._processes: dict[UnitId, tuple[Incarnation, Address]] = {}
        """Each unit's session and address. Until a move is accepted, another unit may be there."""
        self.locations: dict[UnitId, UnitLocation] = {}
        """The location of each unit, unless it has restarted since it reported one."""
        self.counters: dict[UnitId, Counters] = {}
        """The counters that each unit has reported last."""

    def refresh(self) -> None:
        """Start to query the units that are new, or have restarted or moved."""
        context = self._context
        # If an old incarnation is still in the layout, the registered one replaces it here.
        units = {unit.id: unit for unit in known_units(context.state)}
        replies = {id_: context.core.tracker.last_reply(unit) for id_, unit in units.items()}
        processes = {
            id_: (each.probed.session, context.locate(units[id_]).address)
            for id_, each in replies.items()
            if each is not None
        }
        for id_, process in processes.items():
            if self._processes.get(id_) != process:
                self.locations.pop(id_, None)
                context.spawn(self._query(id_, *process), f"locate unit {id_}")
        self._processes = processes

    async def _query(self, id_: UnitId, session: Incarnation, address: Address) -> None:
        context = self._context
        backoff = RetryBackoff(context)
        while True:
            counters = await server_counters(context, address)
            if self._processes.get(id_) != (session, address):
                return
            if counters is not None:
                self.locations[id_] = location_of(address, counters)
                self.counters[id_] = counters
                return
            await backoff.wait()


class PlacementRepair:
    """Decides when to move copies, for one leader term (rule `placement-converges`).

    A move starts only when the cluster has been at full redundancy, with the same units, for
    `placement_delay_s`. The previous move is therefore complete, also in the older segments.
    """

    def __init__(self, context: TermContext, wake: Callable[[], None]) -> None:
        self._context = context
        self._wake = wake
        self.tracker = LocationTracker(context)
        self._observed: tuple[Epoch, Placement] | None = None
        self._stable_since = math.inf
        self._check_at = math.inf
        self.move: Move | None = None
        """The move to propose, valid while `_observed` describes the cluster."""
        self._moved_in: dict[UnitId, tuple[int, float]] = {}
        """For each unit: how often it was recently moved into a chain, and when last."""

    def update(self, survey: UnitSurvey, proposal: ProposeLayout) -> Move | None:
        """Track how long the cluster has been stable; return the move to add to the proposal."""
        context = self._context
        self.tracker.refresh()
        observed, now = self._stable_placement(survey, proposal), context.now()
        if observed != self._observed:
            self._observed, self._stable_since, self.move = observed, now, None
            self._check_at = now + context.settings.placement_delay_s
            context.core.placement_bytes_needed = {}
        if observed is not None and now >= self._check_at:
            self._check_at = math.inf
            if moves := improving_moves(observed[1]):
                context.spawn(self._choose(observed, moves), "choose a move")
        return self.move

    def _stable_placement(
        self, survey: UnitSurvey, proposal: ProposeLayout
    ) -> tuple[Epoch, Placement] | None:
        """Return the epoch and its placement; None unless a move may start."""
        state = self._context.state
        if not self._context.settings.repair_placement or not is_stable(state, survey, proposal):
            return None
        # A move could put the two ends of a broken link into one chain.
        if self._context.core.network_handler.faults(self._context.now()).broken:
            return None
        chains = state.active.open_segment.chains
        members = [unit.id for unit in state.active.units]
        barred = retired_units(state.goals).union(members, state.drained)
        spares = tuple(sorted({unit.id for unit in survey.spares} - barred))
        known = self.tracker.locations
        if any(id_ not in known for id_ in (*members, *spares)):
            return None
        locations = {id_: known[id_] for id_ in (*members, *spares)}
        return state.active.epoch, Placement(chains, spares, locations, pinned_units(state))

    async def _choose(self, observed: tuple[Epoch, Placement], moves: list[Move]) -> None:
        """Choose the best move that can start now, or else schedule another attempt."""
        context, stable_since = self._context, self._stable_since
        ready = await self._all_replicas_repair()
        counters = await self._unit_counters(observed[1]) if ready else None
        if observed != self._observed or stable_since != self._stable_since:
            return
        self._check_at = context.now() + context.settings.placement_delay_s
        if counters is None:
            return
        for move in moves:
            if not space_needed(context.state, move, counters):
                self._report_space({})
                if context.now() - stable_since >= self._delay_s(move):
                    self._start(move)
                return
        self._report_space(space_needed(context.state, moves[0], counters))

    async def _all_replicas_repair(self) -> bool:
        """Return True if every replica responds, and could complete a move as the next leader."""
        context = self._context
        others = [r for r in context.state.replicas if r.id != context.core.identity.replica]
        replies = await asyncio.gather(*(server_counters(context, each.address) for each in others))
        return all(each is not None and each.get(REPAIR_COUNTER) for each in replies)

    async def _unit_counters(self, placement: Placement) -> dict[UnitId, Counters] | None:
        """Return the counters of the placement's units; None if one does not respond."""
        context = self._context
        known = known_units(context.state)
        units = [context.locate(unit) for unit in known if unit.id in placement.locations]
        replies = await asyncio.gather(*(server_counters(context, unit.address) for unit in units))
        found = {unit.id: each for unit, each in zip(units, replies, strict=True) if each}
        return found if found.keys() == placement.locations.keys() else None

    def _report_space(self, needed: dict[UnitId, int]) -> None:
        context = self._context
        for id_ in sorted(needed.keys() - context.core.placement_bytes_needed.keys()):
            context.log(
                f"placement repair waits until unit {id_} has {size_text(needed[id_])} of free "
                "disk: add space or a spare, or trim the log"
            )
        context.core.placement_bytes_needed = needed

    def _recent_moves(self, id_: UnitId) -> int:
        count, at = self._moved_in.get(id_, (0, -math.inf))
        return count if self._context.now() - at < _MOVE_KEPT_S else 0

    def _delay_s(self, move: Move) -> float:
        """Return the delay of a move, which is longer if its units keep leaving their chains."""
        delay_s = self._context.settings.placement_delay_s
        count = max(self._recent_moves(each.incoming) for each in move)
        return max(delay_s, min(delay_s * 2.0 ** min(count, 32), _DELAY_S_MAX))

    def _start(self, move: Move) -> None:
        now = self._context.now()
        for each in move:
            self._moved_in[each.incoming] = self._recent_moves(each.incoming) + 1, now
        self.move, self._check_at = move, math.inf
        self._wake()


def is_stable(state: ReplicaState, survey: UnitSurvey, proposal: ProposeLayout) -> bool:
    """Return True if all chains are complete and healthy, and no other change is in progress."""
    chains = newest_chains(state)
    return (
        len(chains) >= state.wanted_chains
        and all(len(chain) >= state.wanted_replicas for chain in chains)
        and all(unit.id in survey.answering for unit in state.active.units)
        and not (survey.dead or survey.doubtful or survey.frozen)
        and not (survey.leaving or detached_units(state.active))
        and not active_goals(state, *GoalKind)
        and not changes(state, proposal)
        and not rebuilds(state, rebuild_targets(state, survey))
    )


def with_move(proposal: ProposeLayout, survey: UnitSurvey, move: Move) -> ProposeLayout:
    """Return the proposal with a move in its open chains. Older segments keep all their units."""
    joining = {each.incoming for each in move} - {unit.id for unit in proposal.units}
    units = (*proposal.units, *(unit for unit in survey.spares if unit.id in joining))
    return replace(
        proposal,
        units=tuple(sorted(units, key=lambda unit: unit.id)),
        open_chains=after_move(proposal.open_chains, move),
    )


def space_needed(
    state: ReplicaState, move: Move, counters: Mapping[UnitId, Counters]
) -> dict[UnitId, int]:
    """Return the free bytes needed by each incoming unit that has fewer (rule `move-must-fit`)."""
    needed = {each.incoming: _bytes_needed(state, each, counters) for each in move}
    return {
        id_: size for id_, size in needed.items() if counters[id_].get("disk_free_bytes", 0) < size
    }


def _bytes_needed(
    state: ReplicaState, replacement: Replacement, counters: Mapping[UnitId, Counters]
) -> int:
    chain = state.active.open_segment.chains[replacement.chain]
    # A unit may also store entries of a chain that it has left, so the smallest one is the closest.
    size = min(counters[id_].get("journal_bytes", 0) for id_ in chain)
    if _is_returning(state, replacement):
        size = max(0, size - counters[replacement.incoming].get("journal_bytes", 0))
    return math.ceil(_GROWTH_FACTOR * size) + FREE_BYTES_MIN


def _is_returning(state: ReplicaState, replacement: Replacement) -> bool:
    """Return True if the incoming unit was last in this chain, so that its entries are reused."""
    current = state.active.open_segment.chains[replacement.chain]
    for layout in (state.active, *reversed(state.history)):
        for chain in layout.open_segment.chains:
            if replacement.incoming in chain:
                return not {*chain}.isdisjoint(current)
    return False


async def server_counters(context: TermContext, server: Address) -> Counters | None:
    """Return a server's counters; None if it does not respond."""
    request = GetCounts(context.driver.new_request())
    reply = await context.ask(server, request, context.settings.seal_s)
    if not isinstance(reply, CountsAre):
        return None
    return {count.name: count.value for count in reply.counts}
