"""What the next layout should be: without the dead, with spares in their place, and merged.

Pure. A plan is only a proposal; `propose` in `machine` decides which layout may follow. Units that
stood in a chain together stay together: the chains that a unit stands in, over all segments, belong
to one group, whose newest chain is in the open segment. So a group's chains grow equal by
rebuilding, and segments with equal chains are merged. A unit that is drained, or that the newest
chain has no place for, leaves a closed segment only when others hold all that it holds, and as many
as are wanted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from corfu.goals import Goal, GoalKind, GoalStatus
from corfu.layout import Layout, Leader, Segment, Unit
from corfu.sequencer.state.machine import (
    abandoned_units,
    active_goals,
    apply,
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
    RecordRebuilt,
    ReplicaState,
    SealedUnit,
)
from corfu.types import Offset, Range, UnitId

# How the units are, as the leader sees them: what a plan goes by. Values only.

Chain = tuple[UnitId, ...]


class UnitSurvey(Struct, frozen=True):
    """What the leader found out about the units.

    Attributes:
        dead: Units of the layout that are not there, or have lost what they held.
        drop: Those of them that the next layout may leave out.
        spares: Registered units that answer and could be used, in the order of their use.
        answering: Units of the layout that have answered this leader just now.
        doubtful: Units of the layout with damage or doubt that is not settled.
        frozen: Units of the layout that saw a Conflict.
    """

    dead: frozenset[UnitId]
    drop: frozenset[UnitId]
    spares: tuple[Unit, ...]
    answering: frozenset[UnitId] = frozenset()
    doubtful: frozenset[UnitId] = frozenset()
    frozen: frozenset[UnitId] = frozenset()


# Which chains the next layout opens, from T on: the old ones as far as they live, and spares.
#
# Pure. Units that are drained count for nothing here: they stay, or come back, only where there is
# nobody else. So a drain never makes a chain shorter, and one for which there is no spare waits.
# They are exchanged here at once, for new entries need no copying, and serve their old entries
# until others hold them.


class OpenChainPlanner:
    """Forms the chains from T on; `below` are those of each segment, without the dead."""

    def __init__(
        self, state: ReplicaState, survey: UnitSurvey, below: tuple[tuple[Chain, ...], ...]
    ) -> None:
        self._state = state
        self._survey = survey
        self._below = below
        self._opened = [list(chain) for chain in below[-1]]
        self._abandoned = frozenset(abandoned_units(state, survey.answering))
        kept = {id_ for chains in below for chain in chains for id_ in chain}
        # A unit that is given up may answer as a new incarnation at any time. It must not stand in
        # the layout again before the goal has ended, or the goal would be about that one.
        given_up = {id_ for g in active_goals(state, GoalKind.ABANDON_CHAIN) for id_ in g.units}
        barred = kept | given_up | {*state.drained}
        left = [spare.id for spare in survey.spares if spare.id not in barred]
        self._joined = frozenset(left)
        self._replacements = replacements(state)
        self._chain_goal = next(iter(active_goals(state, GoalKind.ADD_CHAIN)), None)
        named = {*self._replacements.values()}
        if self._chain_goal is not None:
            named.update(self._chain_goal.units)
        # What a goal names goes elsewhere only if nobody else is left.
        self._named = frozenset(named)
        self._unused_spares = left
        units = (*state.active.units, *survey.spares)
        self._hosts = {unit.id: unit.address.host for unit in units}
        # Who is to be replaced by a unit that is not there stays until that one is.
        self._staying = {old for old, new in self._replacements.items() if new not in left}

    def chains(self) -> tuple[tuple[Chain, ...], frozenset[UnitId]]:
        """Return the chains, and which of their units are spares."""
        state = self._state
        self._gather_old_holders()
        self._fill()
        self._open_new(state.wanted_chains - len(self._opened) - self._dead_lineages())
        formed = [self._without_surplus_drained(chain) for chain in self._opened]
        chosen = tuple(chain for chain in formed if len(chain) >= state.active.min_replicas)
        return chosen, self._joined & {id_ for chain in chosen for id_ in chain}

    def _counts_as_copy(self, id_: UnitId) -> bool:
        return id_ not in self._state.drained or id_ in self._staying

    def _shortfall(self, chain: Iterable[UnitId]) -> int:
        return max(0, self._state.wanted_replicas - sum(map(self._counts_as_copy, chain)))

    def _gather_old_holders(self) -> None:
        """Bring back who holds old entries of a chain and stands in the open segment no more."""
        state, opened = self._state, self._opened
        used = {id_ for chain in opened for id_ in chain}
        for chains in reversed(self._below[:-1]):
            for index, chain in enumerate(chains):
                rest = [id_ for id_ in chain if id_ not in used and id_ not in self._survey.dead]
                if not rest:
                    continue
                lineage = open_chain_indexes(state, chains, opened)[index]
                if connected_units(state.active, chain).isdisjoint(
                    id_ for c in opened for id_ in c
                ) and (len(opened) < state.wanted_chains):
                    at = index if len(chains) == state.wanted_chains else len(opened)
                    opened.insert(at, rest)
                elif lineage is not None:
                    rest = self._join(opened[lineage], rest)
                else:
                    continue
                used.update(rest)

    def _join(self, lineage: list[UnitId], rest: list[UnitId]) -> list[UnitId]:
        """Put old holders at the end of a chain that lacks some; return those that joined."""
        joining = [id_ for id_ in rest if self._counts_as_copy(id_)][: self._shortfall(lineage)]
        # Drained ones hold the place of those that will still lack in the end.
        joining += [id_ for id_ in rest if not self._counts_as_copy(id_)]
        lineage += joining
        return joining

    def _fill(self) -> None:
        """Give spares to the chains that lack units, the shortest first."""
        wanted = self._state.wanted_replicas
        while self._unused_spares and (lacking := [c for c in self._opened if self._shortfall(c)]):
            # A chain that is short goes before one whose drained units still serve.
            short = min(
                lacking, key=lambda chain: (min(len(chain), wanted), -self._shortfall(chain))
            )
            preferred = (self._replacements.get(id_) for id_ in short)
            spare = next((id_ for id_ in preferred if id_ in self._unused_spares), None)
            if spare is None:
                spare = self._best_spare(short)
            self._unused_spares.remove(spare)
            short.append(spare)

    def _best_spare(self, chain: Sequence[UnitId]) -> UnitId:
        """Return who is to join a chain: if it can be, somebody on a machine without a copy."""
        taken = {self._hosts[id_] for id_ in chain}
        return min(
            self._unused_spares, key=lambda id_: (id_ in self._named, self._hosts[id_] in taken)
        )

    def _open_new(self, count: int) -> None:
        """Begin chains of which nobody holds an entry, as there is none."""
        goal = self._chain_goal
        if goal is not None and count > 0:
            count -= 1
            registered = {unit.id for unit in self._state.registered}
            # It waits for those that are known and do not answer; one that is no spare any more
            # was needed elsewhere.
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
        """Return the chain with so many of its drained units as are needed for its width."""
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
        """Return how many groups have old entries and no chain that is open: all are dead."""
        layout = self._state.active
        open_units = {id_ for chain in self._opened for id_ in chain}
        chains = {
            chain
            for segment in layout.segments
            for chain in segment.chains
            # What is given up is waited for by nobody.
            if not self._abandoned.issuperset(chain)
        }
        lineages = {frozenset(connected_units(layout, chain)) for chain in chains}
        return sum(lineage.isdisjoint(open_units) for lineage in lineages)


def open_chain_indexes(
    state: ReplicaState, chains: Sequence[Chain], opened: Sequence[Sequence[UnitId]]
) -> list[int | None]:
    """Return for each chain of a segment the number of the open chain that is of its group."""
    found: list[int | None] = []
    for chain in chains:
        places = (
            number
            for near in (set(chain), connected_units(state.active, chain))
            for number, each in enumerate(opened)
            if not near.isdisjoint(each)
        )
        found.append(next(places, None))
    # All that a chain shared with its newest one may be gone. Then its place tells the group, or
    # else what no other chain of the segment belongs to.
    free = [number for number in range(len(opened)) if number not in found]
    alone = [index for index, number in enumerate(found) if number is None and chains[index]]
    for index in sorted(alone, key=lambda each: each not in free):
        if len(opened) < max(len(chains), state.wanted_chains) or not free:
            # As long as a chain is missing, it may be this one.
            break
        found[index] = free.pop(free.index(index) if index in free else 0)
    return found


def connected_units(layout: Layout, chain: Chain) -> set[UnitId]:
    """Return the units that stand in a chain with these, or with such a unit, and so on."""
    connected, chains = set(chain), [set(c) for segment in layout.segments for c in segment.chains]
    while more := [
        each for each in chains if not each.isdisjoint(connected) and not each <= connected
    ]:
        connected.update(*more)
    return connected


class RebuildTask(Struct, frozen=True):
    """`unit` is to get what chain `chain` of `chains`, the units `sources`, has in a segment.

    All of `[start, reached)` is done.
    """

    unit: Unit
    start: Offset
    end: Offset
    reached: Offset
    chains: int
    chain: int
    sources: Chain


def plan(state: ReplicaState, survey: UnitSurvey, leader: Leader) -> ProposeLayout:
    """Return the layout to propose."""
    active = state.active
    abandoned = abandoned_units(state, survey.answering)
    below = tuple(
        tuple(_without(chain, survey, abandoned) for chain in segment.chains)
        for segment in active.segments
    )
    opened, joined = OpenChainPlanner(state, survey, below).chains()
    spares = {unit.id: unit for unit in survey.spares if unit.id in joined}
    listed = {unit.id: unit for unit in active.units}
    below = tuple(
        _with_rebuilt_units(state, survey, segment, chains, opened, spares)
        for segment, chains in zip(active.segments, below, strict=True)
    )
    below_ids = {id_ for chains in below for chain in chains for id_ in chain}
    ids = below_ids | {id_ for chain in opened for id_ in chain}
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


def changes(state: ReplicaState, proposal: ProposeLayout) -> bool:
    """Tell whether a proposal has other chains, or other units, than the active layout."""
    active = state.active
    before = (tuple(segment.chains for segment in active.segments), active.open_segment.chains)
    if (proposal.chains_below, proposal.open_chains) != before:
        return True
    keys = {(unit.id, unit.incarnation) for unit in active.units}
    return {(unit.id, unit.incarnation) for unit in proposal.units} != keys


def _without(chain: Chain, survey: UnitSurvey, abandoned: Chain) -> Chain:
    # What is given up goes by an operator's word, also the last one.
    chain = tuple(id_ for id_ in chain if id_ not in abandoned)
    # Never the last one, nor the last living one for the sake of a dead one: a chain keeps its
    # units until one of those that hold its entries answers.
    if all(id_ in survey.dead for id_ in chain):
        return chain
    return tuple(id_ for id_ in chain if id_ not in survey.drop)


def _with_rebuilt_units(
    state: ReplicaState,
    survey: UnitSurvey,
    segment: Segment,
    chains: tuple[Chain, ...],
    opened: tuple[Chain, ...],
    spares: Mapping[UnitId, Unit],
) -> tuple[Chain, ...]:
    """Return the chains with those at their ends that now hold all they have."""
    if segment.end is None:
        return chains
    # A spare has rebuilt nothing yet, though an earlier incarnation under its id may have.
    keys = {unit.id: (unit.id, unit.incarnation) for unit in state.active.units}
    changing = _chain_changes(state, segment.chains, opened)
    grown: list[Chain] = []
    for index, chain in enumerate(chains):
        joining = tuple(
            id_
            for id_ in changing[index].joining
            if id_ not in spares and id_ in keys and is_rebuilt(state, keys[id_], segment, index)
        )
        # What is given up stays given up: nobody joins a chain of which nothing is left.
        leaving = changing[index].leaving
        grown.append(_exchange_units(state, survey, chain, joining, leaving) if chain else ())
    return tuple(grown)


def _exchange_units(
    state: ReplicaState,
    survey: UnitSurvey,
    chain: Chain,
    joining: Chain,
    leaving: frozenset[UnitId],
) -> Chain:
    """Return a closed chain with those that join it, and without those that can leave now.

    None goes before as many others as are wanted hold all that the chain holds, and answer, and
    no head is in doubt that it might help to settle.
    """
    if any(id_ in survey.doubtful for id_ in chain):
        return chain + joining
    healthy = [id_ for id_ in chain + joining if id_ not in leaving | survey.dead]
    room = max(0, state.wanted_replicas - len(healthy))
    serving = [id_ for id_ in chain if id_ in leaving][:room]
    kept = tuple(id_ for id_ in chain if id_ not in leaving or id_ in serving)
    # A chain always keeps a unit of those before: the last of them goes an epoch later, when the
    # others stand in the chain.
    return (kept or chain[:1]) + joining


class _ChainChange(NamedTuple):
    """Who is to join an old chain, having copied what it holds, and who is to leave it then."""

    joining: Chain
    leaving: frozenset[UnitId]


def _chain_changes(
    state: ReplicaState, chains: tuple[Chain, ...], opened: tuple[Chain, ...]
) -> list[_ChainChange]:
    """Return for each old chain how it is to become its group's newest chain."""
    taken = {id_ for chain in chains for id_ in chain}
    drained = frozenset(state.drained)
    found: list[_ChainChange] = []
    for chain, number in zip(chains, open_chain_indexes(state, chains, opened), strict=True):
        lineage: Chain = () if number is None else opened[number]
        leaving = drained
        if len({*lineage} - drained) >= state.wanted_replicas:
            # Who is not needed in the newest chain is needed as a spare, perhaps.
            leaving |= frozenset(chain) - frozenset(lineage)
        joining = [id_ for id_ in lineage if id_ not in taken | drained] if chain else []
        joining = joining[: max(0, state.wanted_replicas - len({*chain} - leaving))]
        taken.update(joining)
        found.append(_ChainChange(tuple(joining), leaving))
    return found


def rebuilds(state: ReplicaState) -> tuple[RebuildTask, ...]:
    """Return what is to be copied so that the active layout's old chains can grow, in order."""
    layout = state.active
    found: list[RebuildTask] = []
    for segment in layout.segments:
        if segment.end is None:
            continue
        changing = _chain_changes(state, segment.chains, layout.open_segment.chains)
        found += [
            RebuildTask(
                layout.unit(id_), segment.start, segment.end,
                _reached(state, layout, id_, segment, index), len(segment.chains), index,
                segment.chains[index],
            )
            for index, change in enumerate(changing)
            for id_ in change.joining
        ]  # fmt: skip
    return tuple(found)


def _reached(
    state: ReplicaState, layout: Layout, id_: UnitId, segment: Segment, index: int
) -> Offset:
    place = (id_, layout.unit(id_).incarnation, len(segment.chains), index)
    for done in state.rebuilt:
        if (done.unit, done.incarnation, done.chains, done.chain) == place and (
            done.start <= segment.start < done.end
        ):
            assert segment.end is not None
            return min(done.end, segment.end)
    return segment.start


# What a goal will do, before anything is done: the epochs that it takes, and why it cannot be.
#
# Pure. The steps are not described by hand: the state machine and the planning themselves are run
# ahead, from the state and the units as they are now, until nothing changes any more. So what is
# told is what will happen, if nothing else does.

_EPOCHS_MAX = 24
"""Epochs looked ahead; a goal takes two or three, many at once a few more."""


class GoalPreview(Struct, frozen=True):
    """What stating a goal would lead to: why it is refused, or what will happen, in words."""

    refusal: str | None
    steps: tuple[str, ...]


def preview_goal(
    state: ReplicaState, survey: UnitSurvey, goal: Goal, leader: Leader
) -> GoalPreview:
    """Return what becomes of a goal that is stated now, or was stated before."""
    with_goal, outcome = apply(state, AddGoal(goal))
    if not outcome.accepted:
        return GoalPreview(outcome.reason, ())
    refusal = _units_refusal(state, survey, goal)
    if refusal is not None:
        return GoalPreview(refusal, ())
    end, steps = _simulate(with_goal, survey, leader)
    record = goal_record(end, goal.id)
    if record is None or record.status is not GoalStatus.DONE:
        return GoalPreview(_why_stuck(state, survey, end, goal), steps)
    return GoalPreview(None, (*steps, *_final_steps(state, goal)))


def steps_left(state: ReplicaState, survey: UnitSurvey, leader: Leader) -> tuple[str, ...]:
    """Return what is still to happen, as things stand, in words."""
    return _simulate(state, survey, leader)[1]


def _units_refusal(state: ReplicaState, survey: UnitSurvey, goal: Goal) -> str | None:
    """Return what forbids the goal in the units that it names, or stand beside them."""
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            return _peers_refusal(state, survey, goal.units[0]) or _spares_refusal(
                survey, goal.units[1:]
            )
        case GoalKind.ADD_CHAIN:
            return _spares_refusal(survey, goal.units)
        case GoalKind.ABANDON_CHAIN:
            return _abandon_refusal(state, survey, goal)
        case GoalKind.REPLACE_REPLICA:
            raise AssertionError("what becomes of it is not told by running ahead")


def _peers_refusal(state: ReplicaState, survey: UnitSurvey, outgoing: UnitId) -> str | None:
    peers = {id_ for _, chain in _chains_of(state.active, outgoing) for id_ in chain}
    for id_ in sorted(peers & survey.frozen):
        return f"unit {id_} saw a conflict: find out first which of its chain is right"
    for id_ in sorted(peers & survey.doubtful):
        return f"unit {id_} is in doubt about what it holds: wait until that is settled"
    return None


def _spares_refusal(survey: UnitSurvey, incoming: tuple[UnitId, ...]) -> str | None:
    spares = {unit.id for unit in survey.spares}
    for id_ in incoming:
        if id_ not in spares:
            return f"unit {id_} does not answer, or cannot serve this cluster"
    return None


def _abandon_refusal(state: ReplicaState, survey: UnitSurvey, goal: Goal) -> str | None:
    for id_ in goal.units:
        if id_ in survey.answering:
            return f"unit {id_} answers: nothing to abandon"
    for segment in state.active.segments:
        for index, chain in enumerate(segment.chains):
            if segment.end is None or not chain or not {*chain} <= {*goal.units}:
                continue
            for unit in state.active.units:
                key = (unit.id, unit.incarnation)
                if unit.id not in goal.units and is_rebuilt(state, key, segment, index):
                    return f"unit {unit.id} holds all that chain {_name(chain)} held, and joins it"
    return None


def _simulate(
    state: ReplicaState, survey: UnitSurvey, leader: Leader
) -> tuple[ReplicaState, tuple[str, ...]]:
    """Make epochs and rebuild until nothing changes; returns the last state, and what happened."""
    steps: list[str] = []
    state = _end_reached(state)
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
        # Room for a write, or the next epoch would begin where this one does.
        until = Offset(layout.first_offset + (1 if layout.open_segment.chains else 0))
        state, outcome = apply(state, ActivateLayout(layout.epoch, sealed, until))
        if not outcome.accepted:
            break
        steps += _describe_changes(before, state)
        state = _end_reached(state)
    return state, tuple(steps)


def _end_reached(state: ReplicaState) -> ReplicaState:
    """Return the state with every goal ended that is reached, as a leader does at once."""
    for goal in active_goals(state, *GoalKind):
        if reached(state, goal):
            state, _ = apply(state, EndGoal(goal.id, done=True, detail=""))
    return state


def _rebuild_all(state: ReplicaState, survey: UnitSurvey) -> tuple[ReplicaState, list[str]]:
    """Close what is old, and copy what can be copied."""
    steps: list[str] = []
    state, _ = apply(state, CloseUntil(state.active.epoch, state.active.first_offset))
    for each in rebuilds(state):
        # Nobody is left to copy from, or the one to copy to is not there.
        if survey.dead.issuperset(each.sources) or each.unit.id in survey.dead:
            continue
        place = (each.unit.id, each.unit.incarnation, each.reached, each.end)
        done = RecordRebuilt(state.active.epoch, *place, each.chains, each.chain)
        if each.reached < each.end:
            state, outcome = apply(state, done)
            if outcome.accepted:
                steps.append(
                    f"unit {each.unit.id} gets what chain {_name(each.sources)} holds in "
                    f"{_range(each.start, each.end)}"
                )
    return state, steps


def _describe_changes(before: ReplicaState, after: ReplicaState) -> list[str]:
    """Return what one new epoch changes, in words."""
    steps: list[str] = []
    old, new = before.active, after.active
    if old.open_segment.chains != new.open_segment.chains:
        chains = " ".join(map(_name, new.open_segment.chains)) or "no chain"
        steps.append(f"new entries go to {chains} instead of {_open(old)}")
    for segment in old.segments:
        end = new.first_offset if segment.end is None else segment.end
        for chain in _gone_chains(segment, new):
            mark = max(segment.start, after.trim_mark)
            if mark < end:
                steps.append(f"LOST: all that chain {_name(chain)} held in {_range(mark, end)}")
    listed = {unit.id for unit in new.units}
    steps += [f"unit {unit.id} leaves" for unit in old.units if unit.id not in listed]
    if len(new.segments) < len(old.segments):
        steps.append("old segments with equal chains are merged")
    return steps


def _gone_chains(segment: Segment, new: Layout) -> list[Chain]:
    """Return the chains of a segment that have no unit in the new layout."""
    there = new.segment_of(segment.start)
    if len(there.chains) != len(segment.chains) or there.end is None:
        return []
    return [old for old, now in zip(segment.chains, there.chains, strict=True) if old and not now]


def _why_stuck(state: ReplicaState, survey: UnitSurvey, end: ReplicaState, goal: Goal) -> str:
    """Return why a goal is not reached though all that can be done was."""
    count = len(survey.spares)
    match goal.kind:
        case GoalKind.ADD_CHAIN:
            return (
                f"only {len(end.active.open_segment.chains)} of {end.wanted_chains} chains would "
                f"take appends, with {count} spares"
            )
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            outgoing = goal.units[0]
            if any(outgoing in chain for chain in end.active.open_segment.chains):
                return f"no spare is there to take the place of unit {outgoing}"
            for segment, chain in _chains_of(state.active, outgoing):
                if survey.dead.issuperset(chain):
                    return (
                        f"unit {outgoing} does not answer, nor does another that holds what chain "
                        f"{_name(chain)} holds from offset {segment.start} on"
                    )
            return f"too few units are left for the old entries of unit {outgoing}"
        case _:
            return f"the {goal} would not come to an end"


def _final_steps(state: ReplicaState, goal: Goal) -> tuple[str, ...]:
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            outgoing = goal.units[0]
            step = f"unit {outgoing} is not used any more, and can be switched off"
            if outgoing not in {unit.id for unit in state.active.units}:
                return (f"unit {outgoing} is a spare: it is not used any more",)
            return (step,)
        case GoalKind.ABANDON_CHAIN:
            return ("the units abandoned return only when they are formatted anew",)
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


# Which chains take no appends because a whole chain is gone. Pure.
#
# A chain that lacks a unit goes on without it in a new epoch. That needs the seal of every chain
# that can still change; while one has no unit left that could give it, all chains stay as they are,
# and one of which any unit is missing brings no write to its end.


class Outage(Struct, frozen=True):
    """The chains of the open segment that take no appends.

    Attributes:
        chains: Their indexes.
        chain_count: How many chains the open segment has.
        missing: The units that do not answer, of all chains that can still change.
    """

    chains: frozenset[int] = frozenset()
    chain_count: int = 0
    missing: tuple[UnitId, ...] = ()

    @property
    def is_total(self) -> bool:
        """Tell whether no chain is left."""
        return bool(self.chains) and len(self.chains) == self.chain_count

    def next_range(self, start: Offset, count: int) -> Range:
        """Return the first offsets from `start` on that other chains have, in a row.

        At most `count`; there must be another chain.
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


def find_outage(layout: Layout, closed_until: Offset, is_dead: Callable[[Unit], bool]) -> Outage:
    """Return which chains take no appends: none, as long as a new epoch can be made."""
    units = layout.chain_units(closed_until)
    dead = frozenset(unit.id for unit in units if is_dead(unit))
    if not dead or not any(
        chain and dead.issuperset(chain)
        for segment in layout.segments
        if segment.end is None or segment.end > closed_until
        for chain in segment.chains
    ):
        return NO_OUTAGE
    chains = layout.open_segment.chains
    out = frozenset(number for number, chain in enumerate(chains) if not dead.isdisjoint(chain))
    return Outage(out, len(chains), tuple(sorted(dead)))
