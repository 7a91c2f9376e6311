"""The leader's checks and plan for the retirement of a chain. The planner carries it out."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from corfu.cluster.capacity import DiskSpace, SpaceLevel
from corfu.cluster.goals import Goal, GoalRecord
from corfu.cluster.maintenance import detached_units
from corfu.cluster.retirement import MOVE, REMOVED, retired_units, retirements, segments_with
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.model import AddGoal, ProposeLayout, ReplicaState
from corfu.sequencer.state.retirement import retirement_of
from corfu.sequencer.units.moves import bytes_to_copy, move_obstacle, moved_stripes
from corfu.sequencer.units.planner import GoalPreview, UnitSurvey, planned_chains, preview_goal
from corfu.sequencer.units.read_only import joining_units
from corfu.sequencer.units.retired import removed_units
from corfu.text.display import size_text
from corfu.types import UnitId

from .goal_drivers import LayoutGoalDriver
from .placement import server_counters

_POLL_S = 0.05


class RetirementDriver(LayoutGoalDriver):
    """Driver of RETIRE_CHAIN."""

    _logged: str | None = None

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the steps of a retirement, or why it would endanger entries or appends."""
        context = self._context
        # A new leader does not know the units' space yet.
        until = context.now() + context.settings.unit_silent_s
        while None in self._survey().spaces.values() and context.now() < until:
            await context.driver.sleep(_POLL_S)
        sizes = await self._journal_bytes() if MOVE in goal.parameters else {}
        survey = self._survey()
        # The monitored size of a journal is only accurate to a share of its disk.
        exact = {
            id_: space._replace(capacity=space.free + sizes[id_])
            for id_, space in survey.spaces.items()
            if space is not None and id_ in sizes
        }
        survey = replace(survey, spaces={**survey.spaces, **exact})
        return preview_retirement(context.state, survey, goal)

    async def _journal_bytes(self) -> dict[UnitId, int]:
        context = self._context
        units = [context.locate(unit) for unit in context.state.active.units]
        replies = await asyncio.gather(*(server_counters(context, unit.address) for unit in units))
        pairs = zip(units, replies, strict=True)
        return {
            unit.id: each["journal_bytes"]
            for unit, each in pairs
            if each and each.get("journal_bytes")
        }

    def steps_left(self, goal: Goal, /) -> tuple[str, ...]:
        """Return the remaining steps, after the reason why a move waits."""
        reason = self._why_move_waits(goal)
        return (*([f"the move waits: {reason}"] if reason else []), *super().steps_left(goal))

    async def advance(self, goal: Goal, /) -> None:
        """Log why a move waits."""
        reason = self._why_move_waits(goal)
        if reason is not None and reason != self._logged:
            self._context.log(
                f"the move of a retired chain's entries waits: {reason}; "
                "to keep the chain, run corfu chain retire UNIT --undo"
            )
        self._logged = reason

    def _why_move_waits(self, goal: Goal) -> str | None:
        state = self._context.state
        if goal.parameters != (MOVE,):
            return None
        spaces = self._survey().spaces
        for stripe in moved_stripes(state):
            if stripe.reached != stripe.segment.end and lacks_room(spaces.get(stripe.unit.id)):
                return f"unit {stripe.unit.id} is low on disk space: trim the log, or add a chain"
        return move_obstacle(state)


def retirement_step(state: ReplicaState, proposal: ProposeLayout) -> str | None:
    """Describe the step of a retirement that a changed layout takes, if any."""
    opened = {id_ for chain in state.active.open_segment.chains for id_ in chain}
    kept = {id_ for chains in proposal.chains_below for chain in chains for id_ in chain}
    emptied = (goal.units for goal in retirements(state.goals) if kept.isdisjoint(goal.units))
    steps = {
        "take no more appends": retired_units(state.goals) & opened,
        "serve no more entries": frozenset(id_ for units in emptied for id_ in units),
        "leave": removed_units(state),
    }
    return next((f"retired units {sorted(ids)} {step}" for step, ids in steps.items() if ids), None)


def lacks_room(space: DiskSpace | None) -> bool:
    """Return True if a unit is close to read-only."""
    return space is not None and space.missing_for_move(0) > 0


def known_retirement(state: ReplicaState, goal: Goal) -> GoalRecord | None:
    """Return a goal to wait for, if earlier ones do all that a request asks for."""
    found: list[GoalRecord] = []
    for id_ in goal.units:
        record = retirement_of(state, id_)
        if record is None or (MOVE in goal.parameters and not record.goal.parameters):
            return None
        found.append(record)
    return min(found, key=lambda each: (each.status, REMOVED in each.goal.parameters), default=None)


def preview_retirement(state: ReplicaState, survey: UnitSurvey, goal: Goal) -> GoalPreview:
    """Return the steps of a new retirement, or why it is refused."""
    after, outcome = apply(state, AddGoal(goal))
    if not outcome.accepted:
        return GoalPreview(outcome.reason, ())
    is_move = MOVE in goal.parameters
    refusal = _appends_refusal(after, survey) or (_move_refusal(after, survey) if is_move else None)
    if refusal is not None:
        return GoalPreview(refusal, ())
    preview = preview_goal(state, survey, goal, state.active.leader)
    added = {*retirements(after.goals)} - {*retirements(state.goals)}
    units = " ".join(map(str, sorted(id_ for each in added for id_ in each.units)))
    if is_move:
        size = max(bytes_to_copy(after, survey.spaces).values(), default=0)
        last = f"the units {units} can be removed; the others grow by up to about {size_text(size)}"
    else:
        last = f"the units {units} serve their entries until those are trimmed or evicted"
    return preview if preview.refusal else replace(preview, steps=(*preview.steps, last))


def _appends_refusal(state: ReplicaState, survey: UnitSurvey) -> str | None:
    detached = {unit.id for unit in detached_units(state.active)} - joining_units(state)
    for id_ in sorted(survey.leaving | detached):
        return f"unit {id_} is in maintenance: wait until it is back"
    opened = [c for c in planned_chains(state, survey).opened if not survey.dead.issuperset(c)]
    if not opened:
        return "no other chain can take appends: start its units, or add a chain"
    spaces = survey.spaces.items()
    full = {id_ for id_, space in spaces if space and space.level(is_open=True) is SpaceLevel.FULL}
    if not any(map(full.isdisjoint, opened)):
        return "all other chains are full: trim the log, or add a chain"
    return None


def _move_refusal(state: ReplicaState, survey: UnitSurvey) -> str | None:
    if (obstacle := move_obstacle(state)) is not None:
        return obstacle
    segments = segments_with(state.active, retired_units(state.goals))
    for chain in filter(None, (chain for segment in segments for chain in segment.chains)):
        if survey.dead.issuperset(chain):
            return f"no unit of the chain of unit {chain[0]} answers: start them"
    for id_ in sorted(survey.frozen | survey.doubtful):
        return f"unit {id_} is in doubt or saw a conflict: see corfu status"
    for id_, size in sorted(bytes_to_copy(state, survey.spaces).items()):
        space = survey.spaces.get(id_)
        if space is None or id_ in survey.dead:
            return f"unit {id_} does not answer: start it"
        if missing := space.missing_for_move(size):
            return (
                f"unit {id_} has {size_text(space.free)} of free disk, too little for about "
                f"{size_text(size)} of moved entries and a reserve for appends: trim the log, add "
                f"a chain, or omit --move. About {size_text(missing)} is missing"
            )
    return None
