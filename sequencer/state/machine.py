"""The replicated state machine: the effect of each command on the state.

`apply` is a pure function of (state, command), so replicas that applied the same commands hold
equal states. The file has the rules for layouts (`propose` and `activate`), then for goals, and
finally `apply`, with one case per command.
"""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.cluster.goals import REPLICA_GOAL_KINDS, Goal, GoalKind, GoalRecord, GoalStatus
from corfu.cluster.layout import (
    Layout,
    Segment,
    Unit,
    join_ranges,
    problems,
    segments_in,
    with_skip,
)
from corfu.cluster.lineages import outside_chains
from corfu.cluster.retirement import retired_units, retirements
from corfu.cluster.skips import SKIP_END_MAX
from corfu.config import WINDOW_OFFSETS_MAX
from corfu.types import OFFSET_MAX, Epoch, Incarnation, Offset, Range, UnitId

from .closing import is_closed, unclosed_chains, with_closed
from .copies import copy_problems, with_copies
from .goal_rules import GoalRules
from .goal_rules import active_goals as active_goals
from .goal_rules import goal_record as goal_record
from .membership import MembershipRules, change_membership, move_replica
from .model import (
    ACCEPTED,
    ActivateLayout,
    ActivateLiveChains,
    ActivateWithBounds,
    AddGoal,
    AddReplica,
    ApplyResult,
    CloseLiveChains,
    CloseUntil,
    DeclareLost,
    EndGoal,
    Intent,
    LeftUnit,
    LowerCopies,
    MoveReplica,
    Noop,
    ProposeLayout,
    ProposeWithSkip,
    RaiseTrimMark,
    Rebuilt,
    RecordRebuilt,
    RegisterUnit,
    RemoveReplica,
    ReplaceReplica,
    ReplicaState,
    ReserveOffsets,
    SealedFor,
    StateCommand,
    past_layouts,
    rejected,
)
from .replication_factor import CopiesRules, lower_copies, next_min_replicas
from .restriping import may_restripe
from .retirement import RetirementRules, with_updated_retirements, writable_chain_count
from .unsealed import units_to_seal, unsealed_units

# Layout succession: the rules for ProposeLayout and ActivateLayout.
#
# They maintain three invariants. An epoch number never has two layouts. Every offset below T stays
# on units that hold whatever was acknowledged at it. A unit that has left never returns with its
# old data. Source: Vertical Paxos and CORFU's auxiliary (NSDI 2012, section 2.2) reconfigure in the
# same way, by sealing the old configuration before the next one is used.

UnitKey = tuple[UnitId, Incarnation]


def propose(state: ReplicaState, command: ProposeLayout) -> tuple[ReplicaState, ApplyResult]:
    """Apply ProposeLayout: validate the layout and make it the intent, replacing a pending one."""
    # A layout computed from a stale state must not pass because a number happens to match.
    if command.based_on != state.active.epoch:
        return rejected(state, f"epoch {command.based_on} is not active")
    if command.last_epoch != state.last_epoch:
        return rejected(state, f"the last epoch is {state.last_epoch}")
    leader = command.leader
    if leader.ballot.replica != leader.replica:
        return rejected(state, "the leader's ballot is another replica's")
    if leader.replica not in {replica.id for replica in state.replicas}:
        return rejected(state, "the leader is not a member")
    layout = successor(state, command)
    reason = _first(
        _below_problems(state, command),
        copy_problems(state, command),
        problems(layout),
        _unit_problems(state, command),
        _open_problems(state, command),
    )
    if reason is not None:
        return rejected(state, reason)
    intent = Intent(layout, command.abandoned, command.conflicted)
    return replace(state, intent=intent, last_epoch=layout.epoch), ACCEPTED


def successor(state: ReplicaState, command: ProposeLayout) -> Layout:
    """Return the layout that the command describes, without validating it."""
    # No token at or above `first` was granted, and none will be before the activation, because
    # ReserveOffsets is rejected while an intent is pending. It is T, unless the command skips.
    first = state.reserved_until
    assert state.intent is None or state.intent.layout.first_offset >= first
    skip_end = command.first_offset if isinstance(command, ProposeWithSkip) else first
    skipped = Range(first, max(first, min(skip_end, SKIP_END_MAX)))
    segments: list[Segment] = []
    for old, chains in zip(state.active.segments, command.chains_below, strict=False):
        # Keep the old bounds: an offset's chain is found through its segment, so moving a bound
        # would move data. The open segment closes at T, not at the tail, since tokens up to T may
        # have been granted.
        segments.append(Segment(old.start, first if old.end is None else old.end, chains))
    segments = with_copies(segments, command)
    segments.append(Segment(first, None, command.open_chains))
    return Layout(
        cluster=state.cluster,
        # The state machine numbers epochs, including intents, so that none has two layouts.
        epoch=Epoch(state.last_epoch + 1),
        first_offset=skipped.end,
        leader=command.leader,
        replicas=state.replicas,
        units=command.units,
        sync=state.active.sync,
        min_replicas=next_min_replicas(state, command),
        segments=with_skip(segments, skipped),
    )


def _first(*lists: list[str]) -> str | None:
    for found in lists:
        if found:
            return found[0]
    return None


def _unit_problems(state: ReplicaState, command: ProposeLayout) -> list[str]:
    """Return a problem for each unit that must not be in the new layout."""
    found: list[str] = []
    old = {(u.id, u.incarnation) for u in state.active.units}
    registered = {(u.id, u.incarnation) for u in state.registered}
    left = {(gone.unit, gone.incarnation) for gone in state.left}
    gone_ids = {*command.abandoned, *command.conflicted}
    for unit in command.units:
        key = (unit.id, unit.incarnation)
        # A unit that has left may hold a value that lost, so it never returns with its data.
        if key in left:
            found.append(f"unit {unit.id}: this incarnation left the layout")
        elif key not in old and key not in registered:
            found.append(f"unit {unit.id}: this incarnation is not registered")
        elif unit.id in gone_ids and key in old:
            found.append(f"unit {unit.id} is both abandoned and listed")
    return found


def is_trimmed(state: ReplicaState, segment: Segment) -> bool:
    """Return True if all offsets of a segment are below the trim mark."""
    return segment.end is not None and segment.end <= state.trim_mark


def _below_problems(state: ReplicaState, command: ProposeLayout) -> list[str]:
    """Return the problems with the chains of the offsets below T."""
    found: list[str] = []
    if len(command.chains_below) != len(state.active.segments):
        return ["the segments below T are not those of the active layout"]
    following = (*command.chains_below[1:], command.open_chains)
    for old, chains, next_chains in zip(
        state.active.segments, command.chains_below, following, strict=True
    ):
        # Rule `trimmed-segments-merge`: every unit receives the trim mark with this layout, and so
        # can answer for these offsets without ever having stored them.
        if is_trimmed(state, old) and chains == next_chains:
            continue
        if may_restripe(state, command, old, chains):
            continue
        end = state.reserved_until if old.end is None else old.end
        # An offset's chain is the offset modulo the number of chains.
        if len(chains) != len(old.chains):
            found.append(f"the segment at {old.start} changes its number of chains")
            continue
        for index, after in enumerate(chains):
            bounds = Segment(old.start, end, old.chains)
            reason = _chain_problem(state, command, bounds, index, after)
            if reason is not None:
                found.append(f"the segment at {old.start}: {reason}")
    return found


def _chain_problem(
    state: ReplicaState,
    command: ProposeLayout,
    bounds: Segment,
    index: int,
    after: tuple[UnitId, ...],
) -> str | None:
    """Return why `after` cannot replace chain `index` of the closed segment `bounds`."""
    before = bounds.chains[index]
    if not after:
        # The entries of a chain of abandoned units are LOST. Otherwise some unit must keep them. An
        # empty chain stays empty.
        given_up = all(id_ in command.abandoned for id_ in before)
        return None if given_up else f"the chain {before} would lose all its units"
    old_keys = _keys(before, state.active.units)
    new_keys = _keys(after, command.units)
    if new_keys is None or old_keys is None:
        return f"the chain {after} names a unit that is not listed"
    # Survivors come first, in their old order. Whatever a unit holds, every earlier unit of the
    # chain holds durably. The first survivor therefore holds everything that was acknowledged, and
    # a read at the last one never returns a value that the others lack.
    kept = [key for key in new_keys if key in old_keys]
    if not kept or new_keys[: len(kept)] != kept:
        return f"the chain {after} keeps no leading part of {before}"
    if [key for key in old_keys if key in kept] != kept:
        return f"the chain {after} changes the order of {before}"
    # New units join only at the end, and only when fully rebuilt, since the last unit serves reads.
    for unit, incarnation in new_keys[len(kept) :]:
        if not is_rebuilt(state, (unit, incarnation), bounds, index):
            return f"unit {unit} is not rebuilt"
    return None


def _keys(chain: tuple[UnitId, ...], units: tuple[Unit, ...]) -> list[UnitKey] | None:
    incarnations = {unit.id: unit.incarnation for unit in units}
    if any(id_ not in incarnations for id_ in chain):
        return None
    return [(id_, incarnations[id_]) for id_ in chain]


def is_rebuilt(state: ReplicaState, key: UnitKey, bounds: Segment, index: int) -> bool:
    """Return True if a unit holds all entries of chain `index` in the closed segment `bounds`."""
    assert bounds.end is not None
    place = (*key, len(bounds.chains), index)
    return any(
        (done.unit, done.incarnation, done.chains, done.chain) == place
        for done in state.rebuilt
        if bounds.end <= done.end and done.start <= bounds.start
    )


def _open_problems(state: ReplicaState, command: ProposeLayout) -> list[str]:
    """Return the problems with the chains from T on."""
    if not all(map(retired_units(state.goals).isdisjoint, command.open_chains)):
        return ["an open chain has a retired unit"]
    shortest = next_min_replicas(state, command)
    # No entry may be acknowledged with fewer copies than configured.
    return [
        f"the open chain {chain} has fewer than {shortest} units"
        for chain in command.open_chains
        if len(chain) < shortest
    ]


def activate(state: ReplicaState, command: ActivateLayout) -> tuple[ReplicaState, ApplyResult]:
    """Apply ActivateLayout: the pending intent becomes the active layout."""
    intent = state.intent
    if intent is None or intent.layout.epoch != command.epoch:
        return rejected(state, f"the intent of epoch {command.epoch} is not pending")
    layout = intent.layout
    sealed = {(unit.unit, unit.incarnation) for unit in command.sealed}
    # Every write passes through all units of its chain, so one sealed unit prevents writes of older
    # epochs from completing there. All units are sealed, so that each can serve the new epoch.
    # At closed offsets nothing can change, and no seal is needed.
    down: frozenset[UnitId] = frozenset()
    if isinstance(command, ActivateLiveChains):
        down = frozenset(u.id for u in layout.units if (u.id, u.incarnation) not in sealed)
    for unit in units_to_seal(state, layout, down):
        if (unit.id, unit.incarnation) not in sealed:
            return rejected(state, f"unit {unit.id} is not sealed")
    if not _first_window_allowed(layout, command.window_until):
        return rejected(state, "the first window does not fit the layout")
    after = _activated(state, intent, sealed, command)
    return with_updated_retirements(after, state.active), ACCEPTED


def _first_window_allowed(layout: Layout, until: Offset) -> bool:
    # Offsets without a chain could never be filled, and closed_until would be stuck at them.
    if not layout.open_segment.chains:
        return until == layout.first_offset
    first = layout.first_offset
    return first <= until <= min(first + WINDOW_OFFSETS_MAX, OFFSET_MAX)


def _activated(
    state: ReplicaState, intent: Intent, sealed: set[UnitKey], command: ActivateLayout
) -> ReplicaState:
    layout = intent.layout
    listed = {(unit.id, unit.incarnation) for unit in layout.units}
    before = {(old.unit, old.incarnation): old.epoch for old in state.sealed_for}
    sealed_for: list[SealedFor] = []
    for unit in layout.units:
        key = (unit.id, unit.incarnation)
        epoch = layout.epoch if key in sealed else before.get(key)
        if epoch is not None:
            sealed_for.append(SealedFor(unit.id, unit.incarnation, epoch))
    no_bound = {*intent.abandoned, *intent.conflicted}
    bounds = {unit.id: state.closed_until_of(unit.id) for unit in state.active.units}
    if isinstance(command, ActivateWithBounds):
        bounds.update(command.bounds)
    left = tuple(
        # Below its bound, this unit holds the same values as the rest of its chain. Above, it
        # may hold values that lose. After a Conflict or an abandonment, none of its data counts.
        LeftUnit(u.id, u.incarnation, None if u.id in no_bound else bounds[u.id])
        for u in state.active.units
        if (u.id, u.incarnation) not in listed
    )
    return replace(
        state,
        active=layout,
        intent=None,
        reserved_until=max(state.reserved_until, command.window_until),
        registered=tuple(u for u in state.registered if (u.id, u.incarnation) not in listed),
        sealed_for=tuple(sealed_for),
        left=state.left + left,
        rebuilt=_still_needed(state, layout),
        history=past_layouts(state),
    )


def _still_needed(state: ReplicaState, layout: Layout) -> tuple[Rebuilt, ...]:
    """Return the rebuild records whose unit is in the layout, but not yet in the rebuilt chain."""
    listed = {(unit.id, unit.incarnation) for unit in layout.units}
    # A move records the stripes that a segment will have.
    is_moving = bool(active_goals(state, GoalKind.RETIRE_CHAIN))
    return tuple(
        done
        for done in state.rebuilt
        if (done.unit, done.incarnation) in listed
        and any(
            done.unit not in segment.chains[done.chain]
            if len(segment.chains) == done.chains
            else is_moving
            for segment in segments_in(layout.segments, done.start, done.end)
            if segment.end is not None
        )
    )


# Goals: which may be submitted, when one is reached, and what cancelling it undoes.
#
# A goal never changes a layout by itself. `units/planner.py` reads the goals and proposes layouts,
# which `propose` validates without regard to goals.

ENDED_KEPT = 32
"""Number of ended goals that are kept, to answer repeated commands."""

GOALS_MAX = 256
"""Maximum number of active goals."""

_DRAINS = (GoalKind.DRAIN_UNIT, GoalKind.REPLACE_UNIT)
_COUNTS: dict[GoalKind, tuple[int, int]] = {
    GoalKind.DRAIN_UNIT: (1, 1),
    GoalKind.REPLACE_UNIT: (2, 2),
    GoalKind.ADD_CHAIN: (1, 64),
    GoalKind.ABANDON_CHAIN: (1, 64),
}
"""The minimum and maximum number of units that a goal of each kind names."""

_RULES: dict[GoalKind, GoalRules] = {
    **dict.fromkeys(REPLICA_GOAL_KINDS, MembershipRules()),
    GoalKind.SET_COPIES: CopiesRules(),
    GoalKind.RETIRE_CHAIN: RetirementRules(),
}
"""The rules of the goal kinds that have their own modules."""


def add_goal(state: ReplicaState, command: AddGoal) -> tuple[ReplicaState, ApplyResult]:
    """Apply AddGoal."""
    goal = command.goal
    if goal_record(state, goal.id) is not None:
        return state, ACCEPTED
    reason = _conflict(state, goal) or _goal_problem(state, goal)
    if reason is not None:
        return rejected(state, reason)
    record = GoalRecord(goal, GoalStatus.ACTIVE, "")
    if rules := _RULES.get(goal.kind):
        return rules.on_added(replace(state, goals=(*state.goals, record)), goal), ACCEPTED
    drained = state.drained
    if goal.kind in _DRAINS:
        drained = tuple(sorted({*drained, goal.units[0]}))
    wanted = state.wanted_chains + (goal.kind is GoalKind.ADD_CHAIN)
    return (
        replace(state, goals=(*state.goals, record), drained=drained, wanted_chains=wanted),
        ACCEPTED,
    )


def _conflict(state: ReplicaState, goal: Goal) -> str | None:
    """Return why the goal conflicts with an active one; None if it does not."""
    active = [record.goal for record in state.goals if record.status is GoalStatus.ACTIVE]
    if len(active) >= GOALS_MAX:
        return f"at most {GOALS_MAX} goals can be active: wait for one to end"
    for other in active:
        shared = sorted({*goal.units} & {*other.units})
        if shared:
            return f"unit {shared[0]} is part of an active goal: {other}"
        single = goal.kind not in (*_DRAINS, GoalKind.ADD_REPLICA, GoalKind.REMOVE_REPLICA)
        # A change of the copies replaces the active one.
        if single and other.kind is goal.kind and goal.kind is not GoalKind.SET_COPIES:
            return f"only one such goal can be active: wait for the {other}"
    return None


def _goal_problem(state: ReplicaState, goal: Goal) -> str | None:
    """Return why the goal is invalid in this state; None if it is valid."""
    if rules := _RULES.get(goal.kind):
        return rules.problem(state, goal)
    if goal.feature is not None:
        return "this version does not support such a goal"
    least, most = _COUNTS[goal.kind]
    if not least <= len(goal.units) <= most or len({*goal.units}) != len(goal.units):
        return "it names the wrong number of units, or one unit twice"
    listed = {unit.id for unit in state.active.units}
    registered = {unit.id for unit in state.registered}
    unknown = [id_ for id_ in goal.units if id_ not in listed | registered]
    if unknown and not drains_departed_unit(state, goal):
        gone = unknown[0] in {unit.unit for unit in state.left}
        return f"unit {unknown[0]} {'left the layout' if gone else 'is not known'}"
    match goal.kind:
        case GoalKind.REPLACE_UNIT:
            return _spares_problem(state, goal.units[1:])
        case GoalKind.ADD_CHAIN:
            least, most = state.active.min_replicas, state.wanted_replicas
            if not least <= len(goal.units) <= most:
                return f"a chain has at least {least} units here, and at most {most}"
            return _spares_problem(state, goal.units)
        case GoalKind.ABANDON_CHAIN:
            return _abandon_problem(state, goal.units)
        case _:
            return None


def drains_departed_unit(state: ReplicaState, goal: Goal) -> bool:
    """Return True for the drain of a unit that has left the layout, and has not returned."""
    present = {unit.id for unit in (*state.active.units, *state.registered)}
    departed = {gone.unit for gone in state.left} - present
    return goal.kind is GoalKind.DRAIN_UNIT and not departed.isdisjoint(goal.units)


def _spares_problem(state: ReplicaState, incoming: tuple[UnitId, ...]) -> str | None:
    listed = {unit.id for unit in state.active.units}
    for id_ in incoming:
        if id_ in listed:
            return f"unit {id_} is not a spare: it is in the layout"
        if id_ in state.drained:
            return f"unit {id_} is drained: undo that first"
        if id_ in retired_units(state.goals):
            return f"unit {id_} belongs to a retired chain: undo that first"
    return None


def _abandon_problem(state: ReplicaState, gone: tuple[UnitId, ...]) -> str | None:
    listed = {unit.id for unit in state.active.units}
    for id_ in gone:
        if id_ not in listed:
            return f"unit {id_} is not in any chain"
    chains = (chain for segment in state.active.segments for chain in segment.chains)
    # A unit that is merely dead is dropped automatically, without loss of data.
    if not any(chain and {*chain} <= {*gone} for chain in chains):
        return "no chain consists only of these units"
    return None


def end_goal(state: ReplicaState, command: EndGoal) -> tuple[ReplicaState, ApplyResult]:
    """Apply EndGoal: mark a goal as done, or cancel it."""
    record = goal_record(state, command.id)
    if record is None:
        return rejected(state, "there is no such goal")
    if command.done:
        if record.status is GoalStatus.DONE:
            return state, ACCEPTED
        if record.status is not GoalStatus.ACTIVE or not reached(state, record.goal):
            return rejected(state, "the goal is not reached")
        return _ended(state, record, GoalStatus.DONE, command.detail), ACCEPTED
    if record.status is GoalStatus.CANCELLED:
        return state, ACCEPTED
    reason = cancel_problem(state, record)
    if reason is not None:
        return rejected(state, reason)
    if rules := _RULES.get(record.goal.kind):
        state = rules.on_cancelled(state, record)
    elif record.goal.kind in _DRAINS:
        gone = record.goal.units[0]
        state = replace(state, drained=tuple(id_ for id_ in state.drained if id_ != gone))
    elif record.goal.kind is GoalKind.ADD_CHAIN:
        state = replace(state, wanted_chains=state.wanted_chains - 1)
    return _ended(state, record, GoalStatus.CANCELLED, command.detail), ACCEPTED


def cancel_problem(state: ReplicaState, record: GoalRecord) -> str | None:
    """Return why a goal cannot be cancelled; None if it can."""
    goal, intent = record.goal, state.intent
    if rules := _RULES.get(goal.kind):
        return rules.cancel_problem(state, record)
    if goal.kind in _DRAINS:
        # A completed drain can be cancelled too, which makes the unit usable again.
        return None if goal.units[0] in state.drained else f"unit {goal.units[0]} is not drained"
    if record.status is not GoalStatus.ACTIVE:
        return "it is done"
    # An intent is never withdrawn, so a layout that the goal led to may still be activated.
    pending = [state.active] if intent is None else [state.active, intent.layout]
    if goal.kind is GoalKind.ADD_CHAIN:
        if any(len(each.open_segment.chains) >= writable_chain_count(state) for each in pending):
            return "the chain exists, or is about to be activated"
    elif intent is not None and not {*intent.abandoned}.isdisjoint(goal.units):
        return "the layout without these units is about to be active"
    return None


def reached(state: ReplicaState, goal: Goal) -> bool:
    """Return True if the active layout satisfies a goal."""
    listed = {unit.id for unit in state.active.units}
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            return goal.units[0] not in listed
        case GoalKind.ADD_CHAIN:
            return len(state.active.open_segment.chains) >= writable_chain_count(state)
        case GoalKind.ABANDON_CHAIN:
            return not _still_listed(state, goal)
        case _:
            return _RULES[goal.kind].is_reached(state, goal)


def still_holds(state: ReplicaState, goal: Goal) -> bool:
    """Return True if the effect of a completed goal still holds.

    Repeating its command then has nothing to do; the repeat may follow an interrupted first
    attempt.
    """
    listed = {unit.id for unit in state.active.units}
    registered = {unit.id for unit in state.registered}
    match goal.kind:
        case GoalKind.DRAIN_UNIT | GoalKind.REPLACE_UNIT:
            return goal.units[0] in state.drained
        case GoalKind.ADD_CHAIN:
            outside = outside_chains(state.active, state.wanted_chains, state.drained)
            chains = state.active.open_segment.chains + outside
            return any({*goal.units} <= {*chain} for chain in chains)
        case GoalKind.ABANDON_CHAIN:
            return (listed | registered).isdisjoint(goal.units)
        case _:
            return _RULES[goal.kind].still_holds(state, goal)


def _ended(
    state: ReplicaState, record: GoalRecord, status: GoalStatus, detail: str
) -> ReplicaState:
    """Return the state with the goal ended, keeping at most `ENDED_KEPT` ended goals."""
    goals = [each for each in state.goals if each is not record]
    goals.append(GoalRecord(record.goal, status, detail))
    ended = [
        each
        for each in goals
        # A drain's record stays while its unit is drained, or the drain could not be undone.
        if each.status is not GoalStatus.ACTIVE and not _is_needed(state, each)
    ]
    dropped = ended[: max(0, len(ended) - ENDED_KEPT)]
    return replace(state, goals=tuple(each for each in goals if each not in dropped))


def _is_needed(state: ReplicaState, record: GoalRecord) -> bool:
    goal = record.goal
    return bool(retirements([record])) or (
        goal.kind in _DRAINS and record.status is GoalStatus.DONE and goal.units[0] in state.drained
    )


# Queries for the planner.


def abandoned_units(state: ReplicaState, answering: frozenset[UnitId]) -> tuple[UnitId, ...]:
    """Return the units of the active layout that an operator has abandoned.

    A unit that still replies is excluded, whatever the operator requested.
    """
    return tuple(
        sorted(
            {
                id_
                for goal in active_goals(state, GoalKind.ABANDON_CHAIN)
                for id_ in _still_listed(state, goal)
                if id_ not in answering
            }
        )
    )


def _still_listed(state: ReplicaState, goal: Goal) -> set[UnitId]:
    return {unit.id for unit in state.active.units} & {*goal.units}


def replacements(
    state: ReplicaState, joining: frozenset[UnitId] = frozenset()
) -> dict[UnitId, UnitId]:
    """Return the designated spare for each unit that is being replaced.

    A spare that is already in the layout is omitted: it has that place, or was needed for another.
    So is a spare that has left again, in which case any spare will do. The `joining` units are
    listed, but still count as spares.
    """
    registered = {unit.id for unit in state.registered}
    listed = {unit.id for unit in state.active.units}
    return {
        goal.units[0]: goal.units[1]
        for goal in active_goals(state, GoalKind.REPLACE_UNIT)
        if goal.units[1] in (registered - listed) | joining
    }


LOST_RANGES_MAX = 10_000
"""Maximum number of lost offset ranges. A disk that lost more should be abandoned."""

REGISTERED_MAX = 1_000
"""Maximum number of registered units outside the layout."""


def apply(state: ReplicaState, command: StateCommand) -> tuple[ReplicaState, ApplyResult]:  # noqa: C901 - one case each
    """Return the state after `command`, and whether it was accepted."""
    match command:
        case Noop():
            return state, ACCEPTED
        case ReserveOffsets():
            return _reserve(state, command)
        case ProposeLayout():
            return propose(state, command)
        case ActivateLayout():
            return activate(state, command)
        case CloseUntil():
            return _close(state, command)
        case RaiseTrimMark():
            return _trim(state, command)
        case RegisterUnit():
            return _register(state, command)
        case DeclareLost():
            return _declare_lost(state, command)
        case RecordRebuilt():
            return _record_rebuilt(state, command)
        case AddGoal():
            return add_goal(state, command)
        case EndGoal():
            return end_goal(state, command)
        case AddReplica() | RemoveReplica() | ReplaceReplica():
            return change_membership(state, command)
        case LowerCopies():
            return lower_copies(state, command)
        case MoveReplica():
            return move_replica(state, command)
        case _:
            assert_never(command)


def _reserve(state: ReplicaState, command: ReserveOffsets) -> tuple[ReplicaState, ApplyResult]:
    # While an intent is pending, reserved_until must not move. It is the T of the coming epoch, and
    # an offset reserved above it would be granted twice, once in each epoch.
    if state.intent is not None:
        return rejected(state, "a new layout is pending")
    # Epoch 0 was never activated, so no tokens may be granted in it.
    if not state.active.epoch or command.epoch != state.active.epoch:
        return rejected(state, f"epoch {command.epoch} is not active")
    # Compare the ballot, not the replica. In a later term, or after a restart, the same replica has
    # forgotten its grants and must create a new epoch first.
    if command.ballot != state.active.leader.ballot:
        return rejected(state, "another ballot leads the active epoch")
    if not state.active.open_segment.chains:
        return rejected(state, "the open segment has no chain")
    if not _window_allowed(state.reserved_until, command.until):
        return rejected(state, "the window is too large")
    until = max(state.reserved_until, command.until)
    return replace(state, reserved_until=until), ACCEPTED


def _window_allowed(reserved_until: Offset, until: Offset) -> bool:
    return until <= min(reserved_until + WINDOW_OFFSETS_MAX, OFFSET_MAX)


def _close(state: ReplicaState, command: CloseUntil) -> tuple[ReplicaState, ApplyResult]:
    # The command rests on replies from the tail units of one activated epoch. That epoch must still
    # be active, because the claim was verified only for its chains.
    if not state.active.epoch or command.epoch != state.active.epoch:
        return rejected(state, f"epoch {command.epoch} is not active")
    if command.until > state.reserved_until:
        return rejected(state, "offsets that were never granted cannot be closed")
    if not isinstance(command, CloseLiveChains):
        return with_closed(state, command.until), ACCEPTED
    unsealed, layout = unsealed_units(state), state.active
    down = (chain for chain in unclosed_chains(state, layout) if unsealed & {*chain})
    live = {unit.id for unit in layout.units}.difference(*down)
    return with_closed(state, state.closed_until, dict.fromkeys(live, command.until)), ACCEPTED


def _trim(state: ReplicaState, command: RaiseTrimMark) -> tuple[ReplicaState, ApplyResult]:
    # Never above closed_until: an undecided offset that one unit trimmed could still be decided,
    # and served, by another.
    mark = max(state.trim_mark, min(command.mark, state.closed_until))
    lost = tuple(Range(max(r.start, mark), r.end) for r in state.lost if r.end > mark)
    return replace(state, trim_mark=mark, lost=lost), ACCEPTED


def _register(state: ReplicaState, command: RegisterUnit) -> tuple[ReplicaState, ApplyResult]:
    unit = command.unit
    key = (unit.id, unit.incarnation)
    if key in {(u.id, u.incarnation) for u in state.active.units}:
        return rejected(state, "it is in the active layout")
    # An incarnation that has left may hold values that lost, so the unit returns only as a new one.
    if key in {(gone.unit, gone.incarnation) for gone in state.left}:
        return rejected(state, "this incarnation left the layout")
    # A unit has one folder, so an earlier registration with its id is obsolete.
    others = tuple(u for u in state.registered if u.id != unit.id)
    if len(others) >= REGISTERED_MAX:
        return rejected(state, "too many registered units")
    return replace(state, registered=(*others, unit)), ACCEPTED


def _declare_lost(state: ReplicaState, command: DeclareLost) -> tuple[ReplicaState, ApplyResult]:
    if not state.active.epoch or command.epoch != state.active.epoch:
        return rejected(state, f"epoch {command.epoch} is not active")
    for lost in command.ranges:
        if not lost.start < lost.end <= state.reserved_until:
            return rejected(state, f"[{lost.start}, {lost.end}) was never granted")
    mark = state.trim_mark
    above = [Range(max(r.start, mark), r.end) for r in command.ranges if r.end > mark]
    joined = join_ranges([*state.lost, *above])
    if len(joined) > LOST_RANGES_MAX:
        return rejected(state, "too many separate lost ranges")
    return replace(state, lost=joined), ACCEPTED


def losses_of(state: ReplicaState) -> int:
    """Return a digest that changes whenever offsets are declared lost; 0 if none are."""
    abandoned = sum(gone.bound is None for gone in state.left)
    if not (abandoned or state.lost):
        return 0
    numbers = (abandoned, *(offset for lost in state.lost for offset in lost))
    return xxh3_64_intdigest(b"".join(number.to_bytes(8, "little") for number in numbers))


def _record_rebuilt(
    state: ReplicaState, command: RecordRebuilt
) -> tuple[ReplicaState, ApplyResult]:
    if not state.active.epoch or command.epoch != state.active.epoch:
        return rejected(state, f"epoch {command.epoch} is not active")
    key = (command.unit, command.incarnation)
    if key not in {(u.id, u.incarnation) for u in state.active.units}:
        return rejected(state, "this incarnation is not in the active layout")
    # At open offsets the source chain can still change, so the copy may miss a value.
    offsets = Range(command.start, command.end)
    if offsets.start >= offsets.end or not is_closed(state, offsets, command.chains, command.chain):
        return rejected(state, "closed_until has not reached the segment's end")
    if not 0 <= command.chain < command.chains:
        return rejected(state, "there is no such chain")
    place = (*key, command.chains, command.chain)
    done = [r for r in state.rebuilt if (r.unit, r.incarnation, r.chains, r.chain) == place]
    others = tuple(r for r in state.rebuilt if (r.unit, r.incarnation, r.chains, r.chain) != place)
    ranges = [Range(command.start, command.end), *(Range(r.start, r.end) for r in done)]
    joined = tuple(
        Rebuilt(*key, start, end, command.chains, command.chain)
        for start, end in join_ranges(ranges)
    )
    return replace(state, rebuilt=others + joined), ACCEPTED
