"""The leader's handling of operator goals: submit, preview, cancel and complete them.

Asynchronous, using only the ports. What differs between the kinds of goal is in their drivers.
"""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.goals import REPLICA_GOAL_KINDS, Goal, GoalKind, GoalRecord, GoalStatus
from corfu.messages import (
    GoalIs,
    SetGoal,
)
from corfu.sequencer.handlers.requests import BusyError
from corfu.sequencer.state.machine import (
    active_goals,
    cancel_problem,
    goal_record,
    reached,
    still_holds,
)
from corfu.sequencer.state.model import AddGoal, EndGoal
from corfu.sequencer.state.retirement import retirement_of
from corfu.sequencer.units.planner import GoalPreview, UnitSurvey

from .context import TermContext
from .credentials import KeyDistributor
from .goal_drivers import AbandonmentDriver, GoalDriver, LayoutGoalDriver
from .membership import MembershipDriver
from .replication_factor import CopiesDriver
from .retirement import RetirementDriver, known_retirement

_POLL_S = 0.05
_DRAINS = (GoalKind.DRAIN_UNIT, GoalKind.REPLACE_UNIT)


class GoalHandler:
    """Handles `SetGoal` requests and completes goals, for one leader term."""

    def __init__(
        self, context: TermContext, survey: Callable[[], UnitSurvey], keys: KeyDistributor
    ) -> None:
        self._context = context
        self._begun_at = context.now()
        self._drivers: dict[GoalKind, GoalDriver] = {
            **dict.fromkeys(GoalKind, LayoutGoalDriver(context, survey)),
            GoalKind.SET_COPIES: CopiesDriver(context, survey),
            GoalKind.ABANDON_CHAIN: AbandonmentDriver(context, survey),
            GoalKind.RETIRE_CHAIN: RetirementDriver(context, survey),
            **dict.fromkeys(REPLICA_GOAL_KINDS, MembershipDriver(context, keys)),
        }

    async def answer(self, request: SetGoal) -> GoalIs:
        """Submit or cancel a goal, or plan either. Raises BusyError."""
        await self._wait_for_views()
        return await (self._cancel(request) if request.undo else self._submit(request))

    async def advance(self) -> None:
        """Advance every active goal: complete it if reached, or cancel it if it is invalid."""
        context = self._context
        for goal in active_goals(context.state, *GoalKind):
            driver = self._drivers[goal.kind]
            if not reached(context.state, goal):
                await driver.advance(goal)
            elif driver.is_complete(goal):
                detail = f"reached in epoch {context.state.active.epoch}"
                outcome = await context.decide(EndGoal(goal.id, done=True, detail=detail))
                if outcome.accepted:
                    context.log(f"the {goal} is done")

    async def _wait_for_views(self) -> None:
        """Wait until every unit has replied to this leader, or has had enough time to."""
        context = self._context
        until = self._begun_at + context.settings.unit_silent_s
        while context.now() < until:
            state = context.state
            if all(
                context.core.tracker.last_reply(u) for u in (*state.active.units, *state.registered)
            ):
                return
            await context.driver.sleep(_POLL_S)

    async def _submit(self, request: SetGoal) -> GoalIs:
        """Submit a goal, or report the progress of an equal one that was submitted earlier."""
        context, goal = self._context, request.goal
        known = self._known(goal)
        if known is not None:
            left = self._drivers[known.goal.kind].steps_left(known.goal)
            return GoalIs(request.request, True, "", left, known)
        preview = await self._drivers[goal.kind].preview_goal(goal)
        if preview.refusal is not None and preview.is_retriable:
            raise BusyError(preview.refusal)
        if preview.refusal is not None or request.dry_run:
            return self._preview_reply(request, preview)
        outcome = await context.decide(AddGoal(goal))
        if not outcome.accepted:
            return GoalIs(request.request, False, outcome.reason, (), None)
        context.log(f"an operator asks for the {goal}")
        record = goal_record(context.state, goal.id)
        return GoalIs(request.request, True, "", preview.steps, record)

    def _preview_reply(self, request: SetGoal, preview: GoalPreview) -> GoalIs:
        accepted = preview.refusal is None
        return GoalIs(request.request, accepted, preview.refusal or "", preview.steps, None)

    def _known(self, goal: Goal) -> GoalRecord | None:
        """Return the goal with this id, or an equal goal that is active or still in effect."""
        state = self._context.state
        known = goal_record(state, goal.id)
        if known is not None:
            return known
        if goal.kind is GoalKind.RETIRE_CHAIN:
            return known_retirement(state, goal)
        for record in reversed(state.goals):
            holds = record.status is GoalStatus.ACTIVE or (
                record.status is GoalStatus.DONE and still_holds(state, record.goal)
            )
            if holds and record.goal.same_request(goal):
                return record
        return None

    async def _cancel(self, request: SetGoal) -> GoalIs:
        """Cancel the goals that match the request, and undo their effects."""
        goal = request.goal
        records = [self._to_cancel(goal)]
        if goal.kind is GoalKind.RETIRE_CHAIN:
            records = [retirement_of(self._context.state, id_) for id_ in goal.units]
        if self._context.core.admin_changes.is_repeated(request.request) and not any(records):
            # The previous leader has cancelled the goal, but has not stored its reply.
            ended = (each for each in reversed(self._context.state.goals) if _undoes(goal, each))
            if (last := next(ended, None)) is not None:
                return GoalIs(request.request, True, "", (f"the {last.goal} is lifted",), last)
        reply = GoalIs(request.request, False, f"there is no {goal}", (), None)
        steps: tuple[str, ...] = ()
        for record in dict.fromkeys(filter(None, records)):
            reply = await self._cancel_record(request, record)
            steps += reply.steps
            if not reply.accepted:
                break
        return GoalIs(request.request, reply.accepted, reply.reason, steps, reply.record)

    async def _cancel_record(self, request: SetGoal, record: GoalRecord) -> GoalIs:
        context, state = self._context, self._context.state
        reason = cancel_problem(state, record)
        steps: tuple[str, ...] = (f"the {record.goal} is lifted",)
        if record.goal.kind in _DRAINS:
            steps += (f"unit {record.goal.units[0]} may be used again",)
        if reason is not None or request.dry_run:
            return GoalIs(request.request, reason is None, reason or "", steps, record)
        end = EndGoal(record.goal.id, done=False, detail="lifted by an operator")
        outcome = await context.decide(end)
        if outcome.accepted:
            context.log(f"an operator lifts the {record.goal}")
        return GoalIs(
            request.request, outcome.accepted, outcome.reason, steps,
            goal_record(context.state, record.goal.id),
        )  # fmt: skip

    def _to_cancel(self, goal: Goal) -> GoalRecord | None:
        records = reversed(self._context.state.goals)
        standing = (each for each in records if each.status is not GoalStatus.CANCELLED)
        return next((each for each in standing if _undoes(goal, each)), None)


def _undoes(goal: Goal, record: GoalRecord) -> bool:
    """Return True if the cancellation of `goal` refers to a record."""
    other = record.goal
    # To cancel a drain or replacement, naming the outgoing unit is enough.
    both_drain = goal.kind in _DRAINS and other.kind in _DRAINS
    return other.same_request(goal) or (both_drain and goal.units[:1] == other.units[:1])
