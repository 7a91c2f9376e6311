"""Goal drivers: the leader's checks, plan and steps for one kind of goal."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from corfu.cluster.goals import Goal
from corfu.cluster.layout import Leader
from corfu.sequencer.state.model import EndGoal
from corfu.sequencer.state.older_ranges import older_ranges
from corfu.sequencer.units.named_spares import placement_warning
from corfu.sequencer.units.planner import GoalPreview, UnitSurvey, preview_goal, steps_left

from .abandonment import stored_entry_refusal, waiting_unit_refusal
from .context import TermContext
from .down_chains import other_chain_refusal

_POLL_S = 0.05


class GoalDriver(Protocol):
    """The leader's part of one kind of goal, for one term."""

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the steps of a new goal, which may be malformed, or why it is refused."""

    def steps_left(self, goal: Goal, /) -> tuple[str, ...]:
        """Return the remaining steps of a submitted goal, as text."""

    async def advance(self, goal: Goal, /) -> None:
        """Take the next step of an active goal that is not yet reached."""

    def is_complete(self, goal: Goal, /) -> bool:
        """Return True if a goal that the replicated state has reached may end."""


class LayoutGoalDriver:
    """Driver of a goal that the layout planner carries out."""

    def __init__(self, context: TermContext, survey: Callable[[], UnitSurvey]) -> None:
        self._context = context
        self._survey = survey

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the outcome of running the planner ahead with the goal."""
        state = self._context.state
        survey = self._survey()
        preview = preview_goal(state, survey, goal, self._leader())
        warning = None if preview.refusal else placement_warning(state, survey, goal)
        return preview if warning is None else replace(preview, steps=(*preview.steps, warning))

    def steps_left(self, _goal: Goal, /) -> tuple[str, ...]:
        """Return the remaining steps of all active goals."""
        return steps_left(self._context.state, self._survey(), self._leader())

    async def advance(self, _goal: Goal, /) -> None:
        """Do nothing, because every layout plan reads the goals from the replicated state."""

    def is_complete(self, _goal: Goal, /) -> bool:
        """Return True, because the layout alone decides."""
        return True

    def _leader(self) -> Leader:
        core = self._context.core
        return Leader(core.identity.replica, core.ballot)


class AbandonmentDriver(LayoutGoalDriver):
    """Driver of ABANDON_CHAIN."""

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return what the goal would lose, or refuse it if some unit still has those entries."""
        context = self._context
        while not (survey := self._survey()).knows_retained:
            await context.driver.sleep(_POLL_S)
        older = older_ranges(context.state, context.core.directory)
        preview = preview_goal(context.state, survey, goal, self._leader(), older)
        if preview.refusal is not None:
            return preview
        refusal = waiting_unit_refusal(context, goal.units)
        refusal = refusal or other_chain_refusal(context, survey, goal.units)
        refusal = refusal or await stored_entry_refusal(context, preview.lost)
        return preview if refusal is None else GoalPreview(refusal, ())

    async def advance(self, goal: Goal, /) -> None:
        """Cancel the goal if one of its units replies, since that unit has not lost its entries."""
        context = self._context
        if context.state.intent is not None:
            return
        if back := sorted({*goal.units} & self._survey().answering):
            detail = f"unit {back[0]} answers"
            await context.decide(EndGoal(goal.id, done=False, detail=detail))
            context.log(f"ALARM: the {goal} is cancelled: {detail}")
