"""Planning of the next layout: drop dead units, add spares, and merge equal segments.

No I/O. A plan is only a proposal: `propose` in `state/machine.py` decides whether it may follow the
active layout.

Units that have shared a chain stay together. The chains, over all segments, that are connected by
shared units form a *lineage*, whose newest chain is in the open segment, or else is read-only
(`read_only.py`). Rebuilds make the older chains of a lineage equal to the newest one, and segments
with equal chains are then merged. A unit that is drained, or is not in the newest chain, leaves a
closed segment only when the wanted number of other units hold all of its entries.

After placement repair has exchanged units between two chains, a unit belongs to one chain in the
open segment and to another in the closed ones. It copies its new chain while it still serves the
old one, and then changes chains in one epoch, because it cannot be in two chains of a segment.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.capacity import SpaceLevel
from corfu.cluster.goals import Goal, GoalKind, GoalStatus
from corfu.cluster.layout import Layout, Leader, Segment, Unit
from corfu.cluster.lineages import connected_units, locate_outside_chains
from corfu.cluster.maintenance import detached_units
from corfu.cluster.placement import Chain, Overlap, UnitLocation, location_of, overlap_of
from corfu.cluster.retirement import retired_units, retirements
from corfu.messages import OffsetRun
from corfu.sequencer.state.copies import copies_of
from corfu.sequencer.state.machine import (
    abandoned_units,
    active_goals,
    apply,
    drains_departed_unit,
    goal_record,
    is_rebuilt,
    reached,
    replacements,
)
from corfu.sequencer.state.model import (
    ActivateLayout,
    AddGoal,
    CloseUntil,
    EndGoal,
    ProposeLayout,
    Rebuilt,
    RecordRebuilt,
    ReplicaState,
    SealedUnit,
)
from corfu.sequencer.state.replication_factor import next_min_replicas, open_chain_units_min
from corfu.sequencer.state.retained import FinalRange
from corfu.sequencer.state.retained import joined as joined_ranges
from corfu.types import Offset, Range, UnitId

from .assignment import best_assignment
from .detached import held_chains, returning_spares, substitutes, with_returned
from .last_copies import former_unit_notes, lost_runs, with_last_copies
from .lineages import open_chain_indexes
from .moves import moved_stripes, restriped_chains
from .read_only import Spaces, chains_to_open, joining_units, size_rank, space_levels, space_refusal
from .retired import removed_units, retired_positions, with_retired_units
from .surplus import may_release, without_surplus
from .trimmed import merged_chains

# The input of a plan: the health of the units, as the leader sees it.


class UnitSurvey(Struct, frozen=True):
    """The leader's assessment of all storage units at one moment.

    Attributes:
        dead: Units of the layout that are unreachable or have lost their data.
        drop: The dead units that the next layout may leave out.
        spares: Registered units that reply and are usable, in order of preference.
        answering: Units of the layout that have recently replied to this leader.
        doubtful: Units of the layout with unresolved damage or doubt.
        frozen: Units of the layout that saw a Conflict.
        locations: The locations that units have reported. Others are known only by their address.
        leaving: Units that hand over their chains for maintenance.
        returning: Detached units that may rejoin their chains.
        expired: Detached units that are no longer waited for.
        retained: The final values that units and spares have from chains that they have left.
        returned: The units that have reported such values, also if they serve them again.
        knows_retained: Whether every running unit has had time to report those.
        down: The dead units of the chains that the next epoch leaves unsealed.
        spaces: The disk space of the live units and the spares.
    """

    dead: frozenset[UnitId]
    drop: frozenset[UnitId]
    spares: tuple[Unit, ...]
    answering: frozenset[UnitId] = frozenset()
    doubtful: frozenset[UnitId] = frozenset()
    frozen: frozenset[UnitId] = frozenset()
    locations: Mapping[UnitId, UnitLocation] = {}
    leaving: frozenset[UnitId] = frozenset()
    returning: frozenset[UnitId] = frozenset()
    expired: frozenset[UnitId] = frozenset()
    retained: tuple[Rebuilt, ...] = ()
    returned: frozenset[UnitId] = frozenset()
    knows_retained: bool = True
    down: frozenset[UnitId] = frozenset()
    spaces: Spaces = {}

    @property
    def healthy(self) -> frozenset[UnitId]:
        """The units and spares that answer, and have reported neither doubt nor a conflict."""
        running = self.answering.union(unit.id for unit in self.spares)
        return running - self.dead - self.doubtful - self.frozen


# The chains of the next open segment, from T on: the surviving units of the old chains, plus
# spares.
#
# A drained unit does not count towards a chain's length. It stays, or returns, only when no other
# unit is available, so a drain never shortens a chain, and a drain without a spare waits. In the
# open segment a drained unit is replaced immediately, because new entries need no copying. It keeps
# serving its old entries until other units hold them.


class PlannedChains(NamedTuple):
    """The newest chain of each lineage, those of them that take appends, and the spares used."""

    newest: tuple[Chain, ...]
    opened: tuple[Chain, ...]
    joined: frozenset[UnitId]


class OpenChainPlanner:
    """Forms the chains of the next open segment, and the read-only chains.

    `below` holds the chains of each existing segment, without the units that are dropped.
    """

    def __init__(
        self, state: ReplicaState, survey: UnitSurvey, below: tuple[tuple[Chain, ...], ...]
    ) -> None:
        self._state = state
        self._survey = survey
        self._below = below
        self._opened = [list(c) for c in below[-1] if not (c and survey.down.issuperset(c))]
        self._abandoned = frozenset(abandoned_units(state, survey.answering))
        kept = {id_ for chains in below for chain in chains for id_ in chain}
        # An abandoned unit may return as a new incarnation at any time. It must not rejoin the
        # layout before the goal has ended, or the goal would apply to the new incarnation.
        given_up = {id_ for g in active_goals(state, GoalKind.ABANDON_CHAIN) for id_ in g.units}
        detached = {unit.id for unit in detached_units(state.active)}
        self._in_maintenance = survey.leaving | (detached - survey.expired)
        barred = kept | given_up | {*state.drained} | self._in_maintenance
        left = [spare.id for spare in survey.spares if spare.id not in barred]
        self._joined = frozenset(left)
        self._joining = joining_units(state)
        self._outside: set[UnitId] = set()
        """The units of the lineages that are not in the active open segment."""
        self._retiring: frozenset[UnitId] = frozenset()
        self._replacements = replacements(state, self._joining)
        self._chain_goal = next(iter(active_goals(state, GoalKind.ADD_CHAIN)), None)
        named = {*self._replacements.values()}
        if self._chain_goal is not None:
            named.update(self._chain_goal.units)
        # A spare that a goal names is used elsewhere only if no other spare is left.
        self._named = frozenset(named)
        self._unused_spares = left
        units = (*state.active.units, *survey.spares)
        self._locations = {
            unit.id: survey.locations.get(unit.id) or location_of(unit.address) for unit in units
        }
        # A unit whose designated replacement is unavailable stays until that changes.
        available = survey.returning.union(left)
        self._staying = {old for old, new in self._replacements.items() if new not in available}

    def chains(self) -> PlannedChains:
        """Return the planned chains."""
        state = self._state
        self._add_outside_chains()
        self._gather_old_holders()
        retired = retired_positions(state, self._opened)
        self._return_detached()
        self._return_failed()
        self._opened = without_surplus(
            state, self._opened, self._survey.healthy, self._survey.locations
        )
        self._return_retired(retired)
        self._fill()
        self._open_new(state.wanted_chains - len(self._opened) - self._dead_lineages())
        self._reassign_spares()
        self._fill_from_closed_segments()
        return self._choose_open_chains()

    def _choose_open_chains(self) -> PlannedChains:
        newest: list[Chain] = []
        complete: dict[Chain, SpaceLevel] = {}
        for units, level in zip(self._opened, self._levels(), strict=True):
            chain = self._without_surplus_drained(units)
            if len(chain) >= open_chain_units_min(self._state) and self._retiring.isdisjoint(units):
                complete[chain] = level
            if chain in complete or self._stays_outside(units, level):
                newest.append(chain)
        opened = chains_to_open(self._state, complete, self._outside_units())
        joined = self._joined & {id_ for chain in newest for id_ in chain}
        return PlannedChains(tuple(newest), opened, joined)

    def _outside_units(self) -> set[UnitId]:
        """Return the units of the lineages outside the open segment, including new ones."""
        return {id_ for c in self._opened if not self._outside.isdisjoint(c) for id_ in c}

    def _levels(self) -> list[SpaceLevel]:
        """Return each chain's level. A unit in maintenance must have room for what it misses."""
        chains = [self._without_surplus_drained(chain) for chain in self._with_absent_units()]
        return space_levels(self._state, self._survey.spaces, chains, self._outside_units())

    def _with_absent_units(self) -> list[list[UnitId]]:
        absent = (self._in_maintenance - self._survey.returning).difference(*self._opened)
        units = (unit for unit in self._state.active.units if unit.id in absent)
        return with_returned(self._state, self._opened, units)

    def _stays_outside(self, chain: Sequence[UnitId], level: SpaceLevel) -> bool:
        lacks_space = level is not SpaceLevel.NORMAL and not self._outside.isdisjoint(chain)
        return lacks_space or not self._retiring.isdisjoint(chain)

    def _add_outside_chains(self) -> None:
        """Add the live lineages that are outside the open segment, at their former indexes."""
        state, survey = self._state, self._survey
        retired = retired_units(state.goals)
        for each in locate_outside_chains(
            state.active, state.wanted_chains, state.drained, retired
        ):
            kept = self._below[each.segment][each.position]
            if chain := [id_ for id_ in each.units if id_ in kept and id_ not in survey.dead]:
                self._opened.insert(each.position, chain)
                self._outside.update(chain)
        if not self._outside:
            return
        # A unit that has rejoined only the older segments still replaces its substitute.
        holders = {id_ for chains in self._below for chain in chains for id_ in chain}
        for id_ in sorted(holders.difference(survey.dead, state.drained, *self._opened)):
            returned = with_returned(state, self._opened, [state.active.unit(id_)])
            if any(id_ in chain and not self._outside.isdisjoint(chain) for chain in returned):
                self._opened = returned

    def _counts_as_copy(self, id_: UnitId) -> bool:
        return id_ not in self._state.drained or id_ in self._staying

    def _shortfall(self, chain: Iterable[UnitId]) -> int:
        return max(0, self._state.wanted_replicas - sum(map(self._counts_as_copy, chain)))

    def _gather_old_holders(self) -> None:
        """Bring back units that hold old entries but are no longer in the open segment."""
        state, opened = self._state, self._opened
        used = {id_ for chain in opened for id_ in chain}
        for chains in dict.fromkeys(reversed(self._below[:-1])):
            for index, chain in enumerate(chains):
                rest = [id_ for id_ in chain if id_ not in used and id_ not in self._survey.dead]
                if not rest:
                    continue
                lineage = open_chain_indexes(state, chains, opened)[index]
                if lineage is None and len(opened) < state.wanted_chains:
                    at = index if len(chains) == state.wanted_chains else len(opened)
                    opened.insert(at, rest)
                elif lineage is not None:
                    rest = self._join(opened[lineage], rest)
                else:
                    continue
                used.update(rest)

    def _return_detached(self) -> None:
        """Put the returning units in their former places, or else use them like spares."""
        state = self._state
        units = [u for u in detached_units(state.active) if u.id in self._survey.returning]
        self._opened = with_returned(state, self._opened, units)
        unplaced = {unit.id for unit in units}.difference(*self._opened)
        self._unused_spares[:0] = sorted(unplaced - self._joining.intersection(state.drained))

    def _return_failed(self) -> None:
        """Put spares back into the chains whose entries they retain, unless a goal needs them."""
        state, survey = self._state, self._survey
        free = (u for u in survey.spares if u.id in self._joined and u.id not in self._named)
        named = {id_ for goal in active_goals(state, *GoalKind) for id_ in goal.units}
        for unit in returning_spares(state, free, survey.retained):
            known = replace(state, rebuilt=state.rebuilt + survey.retained)
            opened = with_returned(known, self._opened, [unit])
            displaced = {unit.id}.union(*self._opened).difference(*opened)
            if displaced and self._overlap(opened) > self._overlap(self._opened):
                continue
            if displaced.isdisjoint({unit.id, *named, *(survey.returning - self._joining)}):
                self._opened = opened
                self._unused_spares.remove(unit.id)
                self._unused_spares += sorted(displaced & self._joined)

    def _return_retired(self, positions: dict[int, Goal]) -> None:
        """Keep the units of retired chains for these chains alone."""
        if not (named := retired_units(self._state.goals)):
            return
        placed = {id_ for chain in self._opened for id_ in chain}
        holders = {id_ for chains in self._below for chain in chains for id_ in chain}
        available = placed.union(self._unused_spares, holders - self._survey.dead)
        self._opened = with_retired_units(self._state, self._opened, positions, available)
        self._unused_spares = [id_ for id_ in self._unused_spares if id_ not in named]
        self._retiring = named.union(*(self._opened[at] for at in positions))

    def _join(self, lineage: list[UnitId], rest: list[UnitId]) -> list[UnitId]:
        """Append holders of old entries to a short chain; return the units that joined."""
        joining = [id_ for id_ in rest if self._counts_as_copy(id_)][: self._shortfall(lineage)]
        # Drained units join as placeholders, in case the chain is still short in the end.
        joining += [id_ for id_ in rest if not self._counts_as_copy(id_)]
        lineage += joining
        return joining

    def _fill(self) -> None:
        """Add spares to the chains that are too short, shortest chain first."""
        wanted = self._state.wanted_replicas
        least = open_chain_units_min(self._state)
        while self._unused_spares and (lacking := [c for c in self._opened if self._shortfall(c)]):
            read_only = self._read_only_shortfalls()
            if not (lacking := [chain for chain in lacking if read_only.get(tuple(chain)) != 0]):
                return
            # A short chain takes priority over one whose drained units still serve.
            short = min(
                lacking,
                key=lambda chain: (
                    len(chain) >= least or tuple(chain) in read_only,
                    min(len(chain), wanted),
                    -self._shortfall(chain),
                    self._added_overlap(chain, self._best_spare(chain)),
                ),
            )
            preferred = (self._replacements.get(id_) for id_ in short)
            spare = next((id_ for id_ in preferred if id_ in self._unused_spares), None)
            if spare is None:
                spare = self._best_spare(short)
            self._unused_spares.remove(spare)
            short.append(spare)

    def _read_only_shortfalls(self) -> dict[Chain, int]:
        """Return the units that each read-only chain lacks. It needs no substitutes."""
        if not self._outside:
            return {}
        chains = zip(self._opened, self._with_absent_units(), self._levels(), strict=True)
        return {
            tuple(chain): self._shortfall(whole)
            for chain, whole, level in chains
            if self._stays_outside(chain, level)
        }

    def _reassign_spares(self) -> None:
        """Revise the choice of spares for all chains together (rule `best-spares`)."""
        wanted = self._state.wanted_replicas
        free = self._joined - self._named - retired_units(self._state.goals)
        if all(map(free.isdisjoint, self._opened)):
            return
        copies = [list(filter(self._counts_as_copy, chain)) for chain in self._opened]

        def urgency(number: int, count: int) -> tuple[int, int] | None:
            chain = self._opened[number]
            is_open = self._outside.isdisjoint(chain) and not self._joined.issuperset(chain)
            with_drained = count + len(chain) - len(copies[number])
            return (min(with_drained, wanted), count) if is_open and count < wanted else None

        spares = [unit.id for unit in self._survey.spares if unit.id in free]
        best = best_assignment(copies, spares, self._locations, urgency)
        for chain, units in zip(self._opened, best, strict=True):
            chain[:] = [id_ for id_ in chain if id_ in units or id_ not in free]
            chain.extend(id_ for id_ in units if id_ not in chain)

    def _overlap(self, chains: Iterable[Sequence[UnitId]]) -> Overlap:
        return overlap_of((list(filter(self._counts_as_copy, c)) for c in chains), self._locations)

    def _fill_from_closed_segments(self) -> None:
        """Complete the open chains with units of other lineages, if nothing else will.

        Failures during an exchange can leave a unit in a closed chain that cannot release it until
        another open chain is complete, while that chain has no other unit to take.
        """
        state, opened = self._state, self._opened
        complete = len(opened) >= state.wanted_chains and not any(map(self._shortfall, opened))
        if complete or self._survey.dead or active_goals(state, GoalKind.ABANDON_CHAIN):
            return
        listed = {id_ for chains in self._below for chain in chains for id_ in chain}
        usable = set(filter(self._counts_as_copy, listed | self._joined))
        if len(usable) < state.wanted_chains * state.wanted_replicas:
            return
        if self._in_maintenance or self._closed_segments_will_change():
            return
        least = open_chain_units_min(state)
        self._opened = [c for c in opened if len(c) >= least or not self._retiring.isdisjoint(c)]
        self._unused_spares = sorted(usable.difference(self._retiring, *self._opened))
        self._fill()
        self._open_new(state.wanted_chains - len(self._opened))

    def _closed_segments_will_change(self) -> bool:
        """Return True if a rebuild is unfinished, or a unit can join or leave a closed chain."""
        state = self._state
        changing = _closed_chain_changes(state, state.active.open_segment.chains)
        return any(task.reached < task.end for task in rebuilds(state)) or any(
            _with_rebuilt_units(state, self._survey, segment, chains, changing, {}) != chains
            for segment, chains in zip(state.active.segments, self._below, strict=True)
        )

    def _best_spare(self, chain: Sequence[UnitId]) -> UnitId:
        """Return the best spare for a chain, preferring a zone and a machine without a copy."""
        peers = list(filter(self._counts_as_copy, chain)) or chain
        return min(
            self._unused_spares,
            key=lambda id_: (
                id_ in self._named,
                self._added_overlap(chain, id_),
                id_ not in self._joining,
                size_rank(self._survey.spaces, peers, id_),
            ),
        )

    def _added_overlap(self, chain: Sequence[UnitId], spare: UnitId) -> Overlap:
        # A drained unit is about to leave, so its machine is as good as any other.
        pairs = ((id_, spare) for id_ in chain if self._counts_as_copy(id_))
        return overlap_of(pairs, self._locations)

    def _open_new(self, count: int) -> None:
        """Create up to `count` new, empty chains from spares."""
        goal = self._chain_goal
        if goal is not None and count > 0:
            count -= 1
            registered = {unit.id for unit in self._state.registered}
            # The goal waits for named units that are registered but do not reply. It does not wait
            # for one that is no longer a spare, because that one was needed elsewhere.
            if registered.isdisjoint({*goal.units} - {*self._unused_spares}):
                self._begin([id_ for id_ in goal.units if id_ in self._unused_spares])
        for _ in range(count):
            self._begin([])

    def _begin(self, first: list[UnitId]) -> None:
        chain = first[: self._state.wanted_replicas]
        self._unused_spares = [id_ for id_ in self._unused_spares if id_ not in chain]
        while self._unused_spares and len(chain) < self._state.wanted_replicas:
            chain.append(self._best_spare(chain))
            self._unused_spares.remove(chain[-1])
        self._opened.append(chain)

    def _without_surplus_drained(self, chain: list[UnitId]) -> Chain:
        """Return the chain with only as many drained units as it needs for its wanted length."""
        room = self._shortfall(chain)
        formed: list[UnitId] = []
        for id_ in chain:
            if self._counts_as_copy(id_):
                formed.append(id_)
            elif room > 0:
                formed.append(id_)
                room -= 1
        return tuple(formed)

    def _dead_lineages(self) -> int:
        """Return how many lineages have old entries but no open chain, since all units died."""
        layout = self._state.active
        open_units = {id_ for chain in self._opened for id_ in chain}
        chains = {
            chain
            for segment in layout.segments
            for chain in segment.chains
            # An abandoned chain is replaced, unless it is retired.
            if not (self._abandoned.issuperset(chain) and self._retiring.isdisjoint(chain))
        }
        lineages = {frozenset(connected_units(layout, chain)) for chain in chains}
        return sum(lineage.isdisjoint(open_units) for lineage in lineages)


class RebuildTask(Struct, frozen=True):
    """One rebuild: `unit` must copy the entries of one chain in the segment `[start, end)`.

    The chain has the index `chain` among the segment's `chains` chains, and consists of the units
    `sources`. The range `[start, reached)` has been copied already.

    In a move, `chains` and `chain` describe the segment's future chains, and `moved_from` has its
    present ones. `sources` are then the units of all of those.
    """

    unit: Unit
    start: Offset
    end: Offset
    reached: Offset
    chains: int
    chain: int
    sources: Chain
    moved_from: tuple[Chain, ...] = ()

    def sources_of(self, offset: int) -> Chain:
        """Return the units that serve one of the task's offsets."""
        return self.moved_from[offset % len(self.moved_from)] if self.moved_from else self.sources


def plan(state: ReplicaState, survey: UnitSurvey, leader: Leader) -> ProposeLayout:
    """Return the next layout to propose."""
    proposal = _plan_chains(state, survey, leader)
    if (restriped := _restriping(state, survey, proposal)) is not None:
        return restriped
    if not (survey.dead or proposal.abandoned):
        # A merge has its own epoch: if a unit leaves, older tools compare chains by their index.
        if not changes(state, proposal):
            return replace(proposal, chains_below=merged_chains(state))
        return proposal
    running = (survey.answering - survey.dead) | {unit.id for unit in survey.spares}
    if proposal.abandoned and not survey.knows_retained:
        # Rule `last-copy-serves`: the abandonment waits, as it does for units that answer.
        waiting = replace(survey, answering=survey.answering.union(proposal.abandoned))
        return _plan_chains(state, waiting, leader)
    return with_last_copies(state, proposal, survey.retained, dead=survey.dead, running=running)


def _restriping(
    state: ReplicaState, survey: UnitSurvey, proposal: ProposeLayout
) -> ProposeLayout | None:
    """Return the layout that removes retired chains, if that is the only change that is due."""
    if not retirements(state.goals) or survey.leaving or changes(state, proposal):
        return None
    chains = restriped_chains(state, survey.dead | survey.doubtful | survey.frozen)
    if chains is None or _repairs(state, rebuild_targets(state, survey)):
        return None
    # Rule `restriped-before-leaving`: all units stay listed.
    return replace(proposal, chains_below=chains)


def _without_removed_units(state: ReplicaState, survey: UnitSurvey) -> UnitSurvey:
    """Return a survey in which the units of removed chains are not taken for detached ones."""
    removed = removed_units(state)
    return replace(survey, returning=survey.returning - removed, expired=survey.expired | removed)


def planned_chains(state: ReplicaState, survey: UnitSurvey) -> PlannedChains:
    """Return the open and the read-only chains that a survey leads to."""
    below = _excluding(_surviving_chains(state, survey), survey.leaving)
    return OpenChainPlanner(state, _without_removed_units(state, survey), below).chains()


def rebuild_targets(state: ReplicaState, survey: UnitSurvey) -> tuple[Chain, ...]:
    """Return the active open chains and the read-only chains; () if no chain is read-only."""
    layout = state.active
    if len(layout.open_segment.chains) >= state.wanted_chains:
        return ()
    targets = list(layout.open_segment.chains)
    listed = {unit.id for unit in layout.units}
    planned = planned_chains(state, replace(survey, spares=()))
    for number, chain in enumerate(planned.newest):
        if chain not in planned.opened and listed.difference(*targets).issuperset(chain):
            targets.insert(number, chain)
    return tuple(targets) if len(targets) > len(layout.open_segment.chains) else ()


def _surviving_chains(state: ReplicaState, survey: UnitSurvey) -> tuple[tuple[Chain, ...], ...]:
    abandoned = abandoned_units(state, survey.answering)
    below = [segment.chains for segment in state.active.segments]
    return _map_chains(below, lambda chain: _without(chain, survey, abandoned))


def _map_chains(
    below: Sequence[tuple[Chain, ...]], change: Callable[[Chain], Chain]
) -> tuple[tuple[Chain, ...], ...]:
    """Change each chain of each segment, only once for segments with equal chains."""
    changed = {chains: tuple(map(change, chains)) for chains in set(below)}
    return tuple(changed[chains] for chains in below)


def _plan_chains(state: ReplicaState, survey: UnitSurvey, leader: Leader) -> ProposeLayout:
    active = state.active
    abandoned = abandoned_units(state, survey.answering)
    below = _surviving_chains(state, survey)
    newest, opened, joined = planned_chains(state, survey)
    # Rule `detached-once-closed`: at an open offset, the unit could keep a value that loses.
    detaching = frozenset(
        id_
        for id_ in survey.leaving
        if id_ not in {unit.id for unit in active.chain_units(state.closed_until_of(id_))}
    )
    below = _excluding(below, detaching)
    spares = {unit.id: unit for unit in survey.spares if unit.id in joined}
    listed = {unit.id: unit for unit in active.units}
    changing = _closed_chain_changes(state, newest)
    below = tuple(
        _with_rebuilt_units(state, survey, segment, chains, changing, spares)
        for segment, chains in zip(active.segments, below, strict=True)
    )
    below_ids = {id_ for chains in below for chain in chains for id_ in chain}
    ids = below_ids | {id_ for chain in newest for id_ in chain}
    ids |= (detaching & listed.keys() | _staying_detached(state, survey)).difference(abandoned)
    return ProposeLayout(
        based_on=active.epoch,
        last_epoch=state.last_epoch,
        leader=leader,
        units=tuple(spares.get(id_) or listed[id_] for id_ in sorted(ids)),
        chains_below=below,
        open_chains=opened,
        abandoned=abandoned,
        conflicted=(),
    )


def _excluding(
    below: tuple[tuple[Chain, ...], ...], units: frozenset[UnitId]
) -> tuple[tuple[Chain, ...], ...]:
    return _map_chains(below, lambda chain: tuple(id_ for id_ in chain if id_ not in units))


def _staying_detached(state: ReplicaState, survey: UnitSurvey) -> set[UnitId]:
    """Return the detached units that stay listed even if the plan puts them in no chain.

    A returning unit without a place becomes a spare, unless a chain of it lacks live units.
    """
    survey = _without_removed_units(state, survey)
    return {
        unit.id
        for unit in detached_units(state.active)
        if unit.id not in survey.expired
        and (
            unit.id not in survey.returning
            or any(map(survey.dead.issuperset, held_chains(state, unit)))
        )
    }


def changes(state: ReplicaState, proposal: ProposeLayout) -> bool:
    """Return True if a proposal differs from the active layout in its chains or units."""
    active = state.active
    before = (tuple(segment.chains for segment in active.segments), active.open_segment.chains)
    if (proposal.chains_below, proposal.open_chains) != before or copies_of(proposal):
        return True
    if next_min_replicas(state, proposal) != active.min_replicas:
        return True
    keys = {(unit.id, unit.incarnation) for unit in active.units}
    return {(unit.id, unit.incarnation) for unit in proposal.units} != keys


def _without(chain: Chain, survey: UnitSurvey, abandoned: Chain) -> Chain:
    # An abandoned unit is removed on the operator's request, even if it is the last one.
    chain = tuple(id_ for id_ in chain if id_ not in abandoned)
    # Never drop the last unit, or keep a dead unit in place of the last live one: a chain keeps all
    # its units until one that holds its entries replies.
    if all(id_ in survey.dead for id_ in chain):
        return chain
    return tuple(id_ for id_ in chain if id_ not in survey.drop)


def _with_rebuilt_units(
    state: ReplicaState,
    survey: UnitSurvey,
    segment: Segment,
    chains: tuple[Chain, ...],
    closed_changes: _ClosedChanges,
    spares: Mapping[UnitId, Unit],
) -> tuple[Chain, ...]:
    """Return a segment's chains with the fully rebuilt units appended."""
    if segment.end is None:
        return chains
    changing = closed_changes[segment.chains]
    if not any(change.joining or change.leaving for change in changing):
        return chains
    # A spare has rebuilt nothing yet, although an earlier incarnation with its id may have.
    keys = {unit.id: (unit.id, unit.incarnation) for unit in state.active.units}
    rebuilt = [
        tuple(
            id_
            for id_ in change.joining
            if id_ not in spares and id_ in keys and is_rebuilt(state, keys[id_], segment, index)
        )
        for index, change in enumerate(changing)
    ]
    waiting: set[UnitId] = set()
    healthy = survey.healthy
    while True:
        grown: list[Chain] = []
        for chain, ready, change in zip(chains, rebuilt, changing, strict=True):
            joining = tuple(id_ for id_ in ready if id_ not in waiting)
            staying = tuple(id_ for id_ in chain + joining if id_ not in change.leaving)
            releases = may_release(state, segment, staying, healthy)
            leaving = change.leaving if releases else frozenset()
            # An abandoned chain stays empty: no unit joins it.
            grown.append(_exchange_units(state, survey, chain, joining, leaving) if chain else ())
        # A unit that its old chain still needs cannot join its new one yet. That may keep another
        # unit in the new chain, so repeat (rule `move-keeps-copies`).
        places = Counter(id_ for chain in grown for id_ in chain)
        twice = {id_ for id_, count in places.items() if count > 1}
        if not twice:
            return tuple(grown)
        waiting |= twice


def _exchange_units(
    state: ReplicaState,
    survey: UnitSurvey,
    chain: Chain,
    joining: Chain,
    leaving: frozenset[UnitId],
) -> Chain:
    """Return a closed chain with the joining units, and without those that may leave now.

    No unit leaves until the wanted number of other live units hold all of the chain's entries, and
    none leaves while it might be needed to resolve a head's doubt.
    """
    if any(id_ in survey.doubtful for id_ in chain):
        return chain + joining
    healthy = [id_ for id_ in chain + joining if id_ not in leaving | survey.dead]
    room = max(0, state.wanted_replicas - len(healthy))
    serving = [id_ for id_ in chain if id_ in leaving][:room]
    kept = tuple(id_ for id_ in chain if id_ not in leaving or id_ in serving)
    # A chain always keeps one of its previous units. The last of them leaves one epoch later, when
    # the new units are in the chain.
    return (kept or chain[:1]) + joining


class _ChainChange(NamedTuple):
    """The units that join an old chain once they are rebuilt, and those that then leave it."""

    joining: Chain
    leaving: frozenset[UnitId]


_ClosedChanges = Mapping[tuple[Chain, ...], list[_ChainChange]]


def _closed_chain_changes(state: ReplicaState, opened: tuple[Chain, ...]) -> _ClosedChanges:
    """Return the changes of the closed segments, by their chains.

    Outages leave many segments with equal chains, and token requests wait while the leader plans.
    """
    distinct = {segment.chains for segment in state.active.segments[:-1]}
    return {chains: _chain_changes(state, chains, opened) for chains in distinct}


def _chain_changes(
    state: ReplicaState, chains: tuple[Chain, ...], opened: tuple[Chain, ...]
) -> list[_ChainChange]:
    """Return, for each old chain, the changes that make it equal to its newest chain."""
    drained = frozenset(state.drained)
    if all(chain in opened for chain in chains):
        return [_ChainChange((), drained)] * len(chains)
    lineages = [
        () if at is None else opened[at] for at in open_chain_indexes(state, chains, opened)
    ]
    leaving = [
        # A unit that is not in the newest chain is freed, as it may be needed elsewhere.
        drained | (frozenset(chain) - frozenset(lineage))
        if len({*lineage} - drained) >= state.wanted_replicas
        else drained
        for chain, lineage in zip(chains, lineages, strict=True)
    ]
    staying = {id_ for chain, gone in zip(chains, leaving, strict=True) for id_ in {*chain} - gone}
    # Rule `substitute-copies-nothing`.
    staying |= substitutes(state, opened)
    found: list[_ChainChange] = []
    for chain, lineage, gone in zip(chains, lineages, leaving, strict=True):
        joining = [id_ for id_ in lineage if id_ not in staying | drained] if chain else []
        joining = joining[: max(0, state.wanted_replicas - len({*chain} - gone))]
        found.append(_ChainChange(tuple(joining), gone))
    return found


def rebuilds(state: ReplicaState, targets: tuple[Chain, ...] = ()) -> tuple[RebuildTask, ...]:
    """Return the rebuilds that the closed segments of the active layout need, in order.

    Those of read-only chains are included only with the result of `rebuild_targets`. Moves wait
    until no chain needs a repair (rule `move-yields`).
    """
    return _repairs(state, targets) or tuple(
        RebuildTask(
            unit, segment.start, segment.end, reached, chains, chain,
            tuple(id_ for each in segment.chains for id_ in each), segment.chains,
        )
        for unit, segment, chains, chain, reached in moved_stripes(state)
        if segment.end is not None
    )  # fmt: skip


def _repairs(state: ReplicaState, targets: tuple[Chain, ...]) -> tuple[RebuildTask, ...]:
    layout = state.active
    changing = _closed_chain_changes(state, targets or layout.open_segment.chains)
    found: list[RebuildTask] = []
    for segment in layout.segments:
        if segment.end is None:
            continue
        found += [
            RebuildTask(
                layout.unit(id_), segment.start, segment.end,
                _reached(state, layout, id_, segment, index), len(segment.chains), index,
                segment.chains[index],
            )
            for index, change in enumerate(changing[segment.chains])
            for id_ in change.joining
        ]  # fmt: skip
    return tuple(found)


def _reached(
    state: ReplicaState, layout: Layout, id_: UnitId, segment: Segment, index: int
) -> Offset:
    place = (id_, layout.unit(id_).incarnation, len(segment.chains), index)
    for done in state.rebuilt:
        if done.start <= segment.start < done.end and (
            (done.unit, done.incarnation, done.chains, done.chain) == place
        ):
            assert segment.end is not None
            return min(done.end, segment.end)
    return segment.start


# Goal previews: the steps that a goal will take, or why it cannot be reached.
#
# The steps are found by running the real state machine and planner ahead, from the current state
# and unit health, until nothing changes. A preview is therefore exact unless something else happens
# in the meantime.

_EPOCHS_MAX = 24
"""Maximum epochs simulated. One goal takes two or three; concurrent goals take a few more."""


class GoalPreview(Struct, frozen=True):
    """The predicted outcome of a goal: a reason for refusing it, its steps, and what it loses."""

    refusal: str | None
    steps: tuple[str, ...]
    lost: tuple[OffsetRun, ...] = ()
    is_retriable: bool = False
    """Whether the cause of the refusal ends by itself within seconds."""


def preview_goal(
    state: ReplicaState,
    survey: UnitSurvey,
    goal: Goal,
    leader: Leader,
    older: Sequence[FinalRange] = (),
) -> GoalPreview:
    """Return the predicted outcome of a goal, which may be new or already submitted.

    `older` has the final ranges from before the history, for an abandonment.
    """
    with_goal, outcome = apply(state, AddGoal(goal))
    if not outcome.accepted:
        return GoalPreview(outcome.reason, ())
    refusal = _units_refusal(with_goal, survey, goal)
    if refusal is not None:
        return GoalPreview(refusal, ())
    end, steps = run_ahead(with_goal, survey, leader)
    record = goal_record(end, goal.id)
    if record is None or record.status is not GoalStatus.DONE:
        return GoalPreview(_why_stuck(state, survey, end, goal), steps)
    is_replacement = goal.kind in (GoalKind.DRAIN_UNIT, GoalKind.REPLACE_UNIT)
    if is_replacement and (refusal := space_refusal(state, survey.spaces, end.active)):
        return GoalPreview(refusal, ())
    lost = tuple(lost_runs(state, end.active)) if goal.kind is GoalKind.ABANDON_CHAIN else ()
    present = survey.answering.union(unit.id for unit in survey.spares)
    notes = former_unit_notes(state, lost, older, goal.units, present) if lost else []
    return GoalPreview(None, (*steps, *notes, *_final_steps(state, goal)), lost)


def steps_left(state: ReplicaState, survey: UnitSurvey, leader: Leader) -> tuple[str, ...]:
    """Return the remaining steps of all active goals, as text."""
    return run_ahead(state, survey, leader)[1]


def _units_refusal(state: ReplicaState, survey: UnitSurvey, goal: Goal) -> str | None:
    """Return why the health of the goal's units, or their peers, forbids it; else None."""
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            return _peers_refusal(state, survey, goal.units[0]) or _spares_refusal(
                survey, goal.units[1:]
            )
        case GoalKind.ADD_CHAIN:
            return _spares_refusal(survey, goal.units)
        case GoalKind.ABANDON_CHAIN:
            return _abandon_refusal(survey, goal)
        case GoalKind.RETIRE_CHAIN | GoalKind.SET_COPIES:
            return None  # their drivers check the units
        case GoalKind.REPLACE_REPLICA | GoalKind.ADD_REPLICA | GoalKind.REMOVE_REPLICA:
            raise AssertionError("the outcome of this goal cannot be predicted")


def _peers_refusal(state: ReplicaState, survey: UnitSurvey, outgoing: UnitId) -> str | None:
    detached = {unit.id for unit in detached_units(state.active)} - joining_units(state)
    if outgoing in survey.leaving | detached:
        return (
            f"unit {outgoing} is in maintenance: first run corfu maintenance end {outgoing} --force"
        )
    peers = {id_ for _, chain in _chains_of(state.active, outgoing) for id_ in chain}
    for id_ in sorted(peers & survey.frozen):
        return f"unit {id_} saw a conflict: first find out which unit of its chain is correct"
    for id_ in sorted(peers & survey.doubtful):
        return f"unit {id_} is in doubt about its entries: wait until the doubt is resolved"
    return None


def _spares_refusal(survey: UnitSurvey, incoming: tuple[UnitId, ...]) -> str | None:
    spares = {unit.id for unit in survey.spares}
    for id_ in incoming:
        if id_ not in spares:
            return f"unit {id_} does not answer, or cannot serve this cluster"
    return None


def _abandon_refusal(survey: UnitSurvey, goal: Goal) -> str | None:
    for id_ in goal.units:
        if id_ in survey.answering:
            return f"unit {id_} answers: nothing to abandon"
    return None


def run_ahead(
    state: ReplicaState, survey: UnitSurvey, leader: Leader
) -> tuple[ReplicaState, tuple[str, ...]]:
    """Simulate epochs and rebuilds until nothing changes; return the state and the steps."""
    steps: list[str] = []
    state = _end_reached(state)
    survey = replace(survey, knows_retained=True)
    for _ in range(_EPOCHS_MAX):
        state, copied = _rebuild_all(state, survey)
        steps += copied
        proposal = plan(state, survey, leader)
        if not changes(state, proposal):
            break
        before = state
        state, outcome = apply(state, proposal)
        if not outcome.accepted or state.intent is None:
            break
        layout = state.intent.layout
        sealed = tuple(SealedUnit(unit.id, unit.incarnation) for unit in layout.units)
        # Reserve one offset, or the next epoch would start at the same offset as this one.
        until = Offset(layout.first_offset + (1 if layout.open_segment.chains else 0))
        state, outcome = apply(state, ActivateLayout(layout.epoch, sealed, until))
        if not outcome.accepted:
            break
        steps += [
            f"unit {copy.unit} serves its copy of {_range(copy.start, copy.end)}"
            for copy in copies_of(proposal)
        ]
        steps += _describe_changes(before, state)
        joining = joining_units(state) - joining_units(before)
        survey = replace(survey, returning=survey.returning | joining)
        state = _end_reached(state)
    return state, tuple(steps)


def _end_reached(state: ReplicaState) -> ReplicaState:
    """Return the state with all reached goals ended, as a leader would end them."""
    for goal in active_goals(state, *GoalKind):
        if reached(state, goal):
            state, _ = apply(state, EndGoal(goal.id, done=True, detail=""))
    return state


def _rebuild_all(state: ReplicaState, survey: UnitSurvey) -> tuple[ReplicaState, list[str]]:
    """Simulate closing the old offsets and running every rebuild that is possible."""
    steps: list[str] = []
    state, _ = apply(state, CloseUntil(state.active.epoch, state.active.first_offset))
    moved: list[Rebuilt] = []
    for each in rebuilds(state, rebuild_targets(state, survey)):
        # Every source is dead, or the target is.
        if survey.dead.issuperset(each.sources) or each.unit.id in survey.dead:
            continue
        place = (each.unit.id, each.unit.incarnation, each.reached, each.end)
        done = RecordRebuilt(state.active.epoch, *place, each.chains, each.chain)
        if each.reached < each.end and each.moved_from:
            # A move has a task for each unit and segment, too many to apply one by one.
            moved.append(Rebuilt(*place, each.chains, each.chain))
        elif each.reached < each.end:
            state, outcome = apply(state, done)
            if outcome.accepted:
                steps.append(
                    f"unit {each.unit.id} copies the entries of chain {_name(each.sources)} at "
                    f"{_range(each.start, each.end)}"
                )
    if moved:
        state = replace(state, rebuilt=tuple(joined_ranges((*state.rebuilt, *moved))))
        units = " ".join(map(str, sorted({copy.unit for copy in moved})))
        offsets = _range(min(copy.start for copy in moved), max(copy.end for copy in moved))
        steps.append(f"the units {units} copy their shares of the entries at {offsets}")
    return state, steps


def _describe_changes(before: ReplicaState, after: ReplicaState) -> list[str]:
    """Return the changes that one new epoch makes, as text."""
    steps: list[str] = []
    old, new = before.active, after.active
    if old.open_segment.chains != new.open_segment.chains:
        chains = " ".join(map(_name, new.open_segment.chains)) or "no chain"
        steps.append(f"new entries go to {chains} instead of {_open(old)}")
    if old.min_replicas != new.min_replicas:
        steps.append(f"min_copies changes from {old.min_replicas} to {new.min_replicas}")
    for run in lost_runs(before, new):
        segment = old.segment_of(run.start)
        start = max(segment.start, new.segment_of(run.start).start, before.trim_mark)
        chain = segment.chain_of(run.start)
        steps.append(f"LOST: all entries of chain {_name(chain)} at {_range(start, run.end)}")
    listed = {unit.id for unit in new.units}
    steps += [f"unit {unit.id} leaves" for unit in old.units if unit.id not in listed]
    if len(new.segments) < len(old.segments):
        steps.append("old segments with equal chains are merged")
    return steps


def _why_stuck(state: ReplicaState, survey: UnitSurvey, end: ReplicaState, goal: Goal) -> str:
    """Return why a goal is still not reached at the end of the simulation."""
    count = len(survey.spares)
    match goal.kind:
        case GoalKind.ADD_CHAIN:
            return (
                f"only {len(end.active.open_segment.chains)} of {end.wanted_chains} chains would "
                f"take appends, with {count} spares"
            )
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            outgoing = goal.units[0]
            if any(outgoing in chain for chain in planned_chains(end, survey).newest):
                return f"no spare is available to replace unit {outgoing}"
            for segment, chain in _chains_of(state.active, outgoing):
                if survey.dead.issuperset(chain):
                    return (
                        f"unit {outgoing} does not answer, nor does another that holds what chain "
                        f"{_name(chain)} holds from offset {segment.start} on"
                    )
            return f"too few units are left for the old entries of unit {outgoing}"
        case _:
            return f"the {goal} would never complete"


def _final_steps(state: ReplicaState, goal: Goal) -> tuple[str, ...]:
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            outgoing = goal.units[0]
            step = f"unit {outgoing} is not used any more, and can be switched off"
            if drains_departed_unit(state, goal):
                return (f"unit {outgoing} has left the layout: it is not used if it returns",)
            if outgoing not in {unit.id for unit in state.active.units}:
                return (f"unit {outgoing} is a spare: it is not used any more",)
            return (step,)
        case GoalKind.ABANDON_CHAIN:
            return ("abandoned units can rejoin only after they are reformatted",)
        case _:
            return ()


def _chains_of(layout: Layout, id_: UnitId) -> list[tuple[Segment, Chain]]:
    return [
        (segment, chain) for segment in layout.segments for chain in segment.chains if id_ in chain
    ]


def _name(chain: Chain) -> str:
    return "-".join(str(id_) for id_ in chain)


def _open(layout: Layout) -> str:
    return " ".join(map(_name, layout.open_segment.chains)) or "no chain"


def _range(start: Offset, end: Offset) -> str:
    return f"offsets {start} to {end - 1}"


# Outages: chains that accept no appends because some chain has lost all its units.
#
# A chain that loses a unit normally continues without it in a new epoch. A chain without a live
# unit prevents new epochs, unless they may leave it unsealed (`state/unsealed.py`). Until one does,
# any chain with a missing unit cannot complete writes.


class Outage(Struct, frozen=True):
    """The chains of the open segment that accept no appends.

    Attributes:
        chains: The indexes of those chains.
        chain_count: The number of chains in the open segment.
        missing: The dead units of all chains that can still change.
    """

    chains: frozenset[int] = frozenset()
    chain_count: int = 0
    missing: tuple[UnitId, ...] = ()

    @property
    def is_total(self) -> bool:
        """Whether no chain accepts appends."""
        return bool(self.chains) and len(self.chains) == self.chain_count

    def next_range(self, start: Offset, count: int) -> Range:
        """Return the first consecutive offsets from `start` on that belong to working chains.

        The range has at most `count` offsets. At least one chain must be working.
        """
        if not self.chains:
            return Range(start, Offset(start + count))
        while start % self.chain_count in self.chains:
            start = Offset(start + 1)
        end = start + 1
        while end < start + count and end % self.chain_count not in self.chains:
            end += 1
        return Range(start, Offset(end))


NO_OUTAGE = Outage()


def find_outage(layout: Layout, unclosed: list[Chain], is_dead: Callable[[Unit], bool]) -> Outage:
    """Return the current outage; `NO_OUTAGE` if every chain that can change has a live unit."""
    ids = {id_ for chain in unclosed for id_ in chain}
    dead = frozenset(unit.id for unit in layout.units if unit.id in ids and is_dead(unit))
    if not dead or not any(chain and dead.issuperset(chain) for chain in unclosed):
        return NO_OUTAGE
    chains = layout.open_segment.chains
    out = frozenset(number for number, chain in enumerate(chains) if not dead.isdisjoint(chain))
    return Outage(out, len(chains), tuple(sorted(dead)))
