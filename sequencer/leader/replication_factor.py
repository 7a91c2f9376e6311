"""The leader's driver for SET_COPIES: its checks, and the scrub before copies are released."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from corfu.cluster.archive_room import placement_refusal
from corfu.cluster.goals import CopiesChange, Goal, GoalKind, GoalStatus
from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import detached_units
from corfu.cluster.retirement import retired_units
from corfu.health.summary import percent
from corfu.messages import Scrub, ScrubIs
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.archive_placement import placement_of
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.machine import active_goals, apply, goal_record
from corfu.sequencer.state.model import AddGoal, LowerCopies, ReplicaState
from corfu.sequencer.state.replication_factor import copies_change, units_of_longer_chains
from corfu.sequencer.units.planner import GoalPreview, UnitSurvey, rebuilds, run_ahead
from corfu.sequencer.units.read_only import joining_units, space_refusal
from corfu.text.display import counted
from corfu.types import GoalId, Offset, UnitId

from .context import TermContext
from .goal_drivers import LayoutGoalDriver

_POLL_S = 0.2


class CopiesDriver(LayoutGoalDriver):
    """Driver of SET_COPIES. The planner changes the chains."""

    def __init__(self, context: TermContext, survey: Callable[[], UnitSurvey]) -> None:
        super().__init__(context, survey)
        self._scrubbed_for: GoalId | None = None
        self._reports: dict[UnitId, ScrubIs] = {}

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the steps of a change, or why the cluster cannot complete it."""
        survey = await self._complete_survey()
        state = self._context.state
        with_goal, outcome = apply(state, AddGoal(goal))
        if not outcome.accepted:
            return GoalPreview(outcome.reason, ())
        change = copies_change(with_goal)
        assert change is not None
        if refusal := _health_refusal(state, survey, change):
            return GoalPreview(refusal, ())
        adds_copies = change.copies > change.previous_copies
        released = self._context.core.maintenance_handler.released(self._context.now())
        expected = {*released} - {unit.id for unit in (*state.active.units, *survey.spares)}
        if adds_copies and expected and _spares_refusal(state, survey, change):
            refusal = f"unit {min(expected)} is about to become a spare"
            return GoalPreview(refusal, (), is_retriable=True)
        end, steps = self._run_ahead(with_goal, goal)
        record = goal_record(end, goal.id)
        if record is None or record.status is not GoalStatus.DONE:
            refusal = _why_stuck(state, survey, end, change)
        elif adds_copies:
            refusal = _spares_refusal(state, survey, change)
            refusal = refusal or space_refusal(state, survey.spaces, end.active)
            refusal = refusal or self._archive_refusal(change.copies)
        if refusal is not None:
            return GoalPreview(refusal, ())
        archive_steps = _archive_steps(self._context.core.directory, change)
        return GoalPreview(None, (*steps, *_consequences(state, end, change), *archive_steps))

    def _archive_refusal(self, copies: int) -> str | None:
        """Return which archiver has no room, because the archive's copies follow the chains'."""
        core = self._context.core
        if (placement := placement_of(core.directory)) is None:
            return None
        archivers = core.archive_handler.archivers(self._context.now())
        return placement_refusal(archivers, placement, replace(placement, copies=copies))

    async def _complete_survey(self) -> UnitSurvey:
        """Return a survey, after a short wait for units that have not reported to this leader."""
        context = self._context
        until = context.now() + context.settings.unit_silent_s
        while True:
            survey = self._survey()
            known = (id_ in survey.locations and survey.spaces.get(id_) for id_ in survey.healthy)
            if all(known) or context.now() >= until:
                return survey
            await context.driver.sleep(_POLL_S)

    def steps_left(self, goal: Goal, /) -> tuple[str, ...]:
        """Return the remaining steps of all active goals."""
        return self._run_ahead(self._context.state, goal)[1]

    def _run_ahead(self, state: ReplicaState, goal: Goal) -> tuple[ReplicaState, tuple[str, ...]]:
        lowered, _ = apply(state, LowerCopies(goal.id))
        end, steps = run_ahead(lowered, self._survey(), self._leader())
        units = units_of_longer_chains(state.active, lowered.wanted_replicas)
        if not units or lowered.wanted_replicas == state.wanted_replicas:
            return end, steps
        scrub = f"units {_ids(units)} scrub their entries, and repair any damage"
        if self._scrubbed_for == goal.id and (reports := self._reports.values()):
            done = min(percent(each.bytes_done, each.bytes_total) for each in reports)
            scrub += f": {done} %, {counted(sum(each.left for each in reports), 'damaged offset')}"
        return end, (scrub, *steps)

    async def advance(self, goal: Goal, /) -> None:
        """Start the scrub of a goal that lowers the copies, once in each term."""
        copies = CopiesChange(*goal.parameters).copies
        if copies < self._context.state.wanted_replicas and self._scrubbed_for != goal.id:
            self._scrubbed_for = goal.id
            self._reports = {}
            self._context.spawn(self._lower_after_scrub(goal, copies), "scrub for fewer copies")

    def is_complete(self, _goal: Goal, /) -> bool:
        """Return True if no unit is still copying, which one may be for a replaced goal."""
        # The move of a retired chain may wait for a long time.
        return all(task.moved_from for task in rebuilds(self._context.state))

    async def _lower_after_scrub(self, goal: Goal, copies: int) -> None:
        """Rule `scrubbed-before-fewer`: a surplus unit may have an entry's only intact copy."""
        context = self._context
        passes: dict[Unit, int] = {}
        while goal in active_goals(context.state, GoalKind.SET_COPIES):
            layout = context.state.active
            units = map(layout.unit, sorted(units_of_longer_chains(layout, copies)))
            intact = await asyncio.gather(*(self._is_intact(unit, passes) for unit in units))
            if all(intact) and context.state.active.segments == layout.segments:
                await context.decide(LowerCopies(goal.id))
                return
            await context.driver.sleep(_POLL_S)
        if self._scrubbed_for == goal.id:
            # A late copy of its request may add the replaced goal again.
            self._scrubbed_for = None

    async def _is_intact(self, unit: Unit, passes: dict[Unit, int]) -> bool:
        """Start or poll a unit's scrub; return True if it has ended and no damage is left.

        `passes` has the number of passes that each unit reports once its scrub has ended.
        """
        context = self._context
        request = Scrub(context.driver.new_request(), unit.id, unit.incarnation, unit not in passes)
        reply = await context.ask(unit.address, request, context.settings.seal_s)
        if not isinstance(reply, ScrubIs):
            self._reports.pop(unit.id, None)
            return False
        self._reports[unit.id] = reply
        if reply.passes >= passes.setdefault(unit, reply.passes + reply.running):
            return not (reply.left or reply.doubt)
        if not reply.running:
            del passes[unit]  # the unit has restarted
        return False


def _health_refusal(state: ReplicaState, survey: UnitSurvey, change: CopiesChange) -> str | None:
    """Return why a chain must not lose a unit now; None if all may."""
    if change.copies >= change.previous_copies:
        return None
    for id_ in sorted(units_of_longer_chains(state.active, change.copies)):
        if id_ in survey.frozen:
            return f"unit {id_} saw a conflict: first find out which unit of its chain is correct"
        if id_ in survey.doubtful:
            return f"unit {id_} is in doubt about its entries: wait until the doubt is resolved"
    return None


def _spares_refusal(state: ReplicaState, survey: UnitSurvey, change: CopiesChange) -> str | None:
    """Return how many units are missing, also for a chain that is being added; else None."""
    running = ({u.id for u in state.active.units} - survey.dead) | {u.id for u in survey.spares}
    usable = len(running.difference(state.drained))
    needed = state.wanted_chains * change.copies
    if usable >= needed:
        return None
    return (
        f"{counted(state.wanted_chains, 'chain')} of {counted(change.copies, 'unit')} cannot be "
        f"formed from {counted(usable, 'usable unit')}: start "
        f"{counted(needed - usable, 'more spare')}"
    )


def _why_stuck(
    state: ReplicaState, survey: UnitSurvey, end: ReplicaState, change: CopiesChange
) -> str:
    """Return why a change is not complete in `end`, where the planner has nothing left to do."""
    detached = {unit.id for unit in detached_units(state.active)} - joining_units(state)
    if away := survey.leaving | detached:
        return f"unit {min(away)} is in maintenance: wait until it has returned"
    if silent := {unit.id for unit in end.active.units if state.listed(unit)} - survey.answering:
        return f"unit {min(silent)} does not answer: start it, or wait until it has been replaced"
    if refusal := _spares_refusal(state, survey, change):
        return refusal
    for chain in end.active.chains_from(Offset(0)):
        if 0 < len(chain) < change.copies:
            return f"no spare is available for the chain of the units {_ids(chain)}"
    return "the chains cannot change yet: check corfu status, and try again"


def _archive_steps(directory: Directory, change: CopiesChange) -> tuple[str, ...]:
    """Describe the effect on the archive's files, whose copies follow those of the chains."""
    placement, config = placement_of(directory), config_of(directory)
    if placement is None or config is None:
        return ()
    if (copies := max(config.copies, change.copies)) == placement.copies:
        return ()
    return (f"the wanted copies of each archive file change from {placement.copies} to {copies}",)


def _consequences(state: ReplicaState, end: ReplicaState, change: CopiesChange) -> list[str]:
    """Describe the released units, and the failures that the cluster will not tolerate."""
    kept = {unit.id for unit in end.active.units}.union(end.drained, retired_units(end.goals))
    found = [
        f"unit {unit.id} becomes a spare" for unit in state.active.units if unit.id not in kept
    ]
    if change.copies == 1:
        found.append("note: with one copy, a damaged or lost disk loses entries")
    elif change.min_replicas == change.copies:
        found.append("note: a chain that loses a unit takes no appends until a spare replaces it")
    elif change.min_replicas == 1:
        found.append("note: after failures, an append may be acknowledged with only one copy")
    return found


def _ids(units: Iterable[UnitId]) -> str:
    return " ".join(map(str, sorted(units)))
