"""The leader's handling of operator goals: submit, preview, cancel and complete them.

Asynchronous, using only the ports. Goals that concern storage units need no driving here: every
layout plan reads them from the replicated state, whichever replica leads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.cluster_features import first_missing
from corfu.generations import generation_of
from corfu.goals import Goal, GoalKind, GoalRecord, GoalStatus
from corfu.layout import Leader, Replica
from corfu.messages import (
    DirectoryIs,
    GetDirectory,
    GetLogBounds,
    GetStatus,
    GoalIs,
    Rejected,
    Rejection,
    SetGoal,
    StatusIs,
)
from corfu.sequencer.paxos.proposer import majority
from corfu.sequencer.state.machine import (
    active_goals,
    apply,
    cancel_problem,
    find_replaceable,
    goal_record,
    is_listed,
    reached,
    still_holds,
)
from corfu.sequencer.state.model import AddGoal, EndGoal, ReplaceReplica
from corfu.sequencer.units.planner import GoalPreview, UnitSurvey, preview_goal, steps_left
from corfu.types import Address, RequestId

from .abandonment import stored_entry_refusal, waiting_unit_refusal
from .context import TermContext
from .credentials import KeyDistributor

_POLL_S = 0.05
_DRAINS = (GoalKind.DRAIN_UNIT, GoalKind.REPLACE_UNIT)


class GoalHandler:
    """Handles `SetGoal` requests and completes goals, for one leader term."""

    def __init__(
        self, context: TermContext, survey: Callable[[], UnitSurvey], keys: KeyDistributor
    ) -> None:
        self._context = context
        self._survey = survey
        self._begun_at = context.now()
        self._replacer = ReplicaReplacer(context, keys)
        self._requests: dict[RequestId, asyncio.Task[None]] = {}

    def close(self) -> None:
        """Cancel the requests in progress; their senders retry at the next leader."""
        for task in self._requests.values():
            task.cancel()

    def handle(self, request: SetGoal, sender: Address) -> None:
        """Handle a request in the background, ignoring retransmissions while it is in progress."""
        context = self._context
        if request.request in self._requests:
            return
        if len(self._requests) >= context.settings.waiting_max:
            epoch = context.state.active.epoch
            busy = Rejected(request.request, epoch, Rejection.BUSY, "too many wait")
            context.driver.send(sender, busy)
            return
        task = context.spawn(self._answer(request, sender), "goal")
        self._requests[request.request] = task

    async def advance(self) -> None:
        """Advance every active goal: complete it if reached, or cancel it if it is invalid."""
        context = self._context
        for goal in active_goals(context.state, *GoalKind):
            state = context.state
            if reached(state, goal):
                if goal.replica is not None and not self._replacer.is_voting(goal.replica):
                    continue
                detail = f"reached in epoch {state.active.epoch}"
                outcome = await context.decide(EndGoal(goal.id, done=True, detail=detail))
                if outcome.accepted:
                    context.log(f"the {goal} is done")
            elif goal.kind is GoalKind.REPLACE_REPLICA:
                await self._replacer.advance(goal)
            elif goal.kind is GoalKind.ABANDON_CHAIN and state.intent is None:
                # The operator was mistaken: a unit that replies has not lost its entries.
                back = sorted({*goal.units} & self._survey().answering)
                if back:
                    detail = f"unit {back[0]} answers"
                    await context.decide(EndGoal(goal.id, done=False, detail=detail))
                    context.log(f"ALARM: the {goal} is called off: {detail}")

    async def _answer(self, request: SetGoal, sender: Address) -> None:
        try:
            await self._wait_for_views()
            reply = await (self._cancel(request) if request.undo else self._submit(request))
            self._context.driver.send(sender, reply)
        finally:
            del self._requests[request.request]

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

    def _leader(self) -> Leader:
        core = self._context.core
        return Leader(core.identity.replica, core.ballot)

    async def _submit(self, request: SetGoal) -> GoalIs:
        """Submit a goal, or report the progress of an equal one that was submitted earlier."""
        context, goal = self._context, request.goal
        known = self._known(goal)
        if known is not None:
            left = (
                self._replacer.steps_left(goal)
                if goal.kind is GoalKind.REPLACE_REPLICA
                else steps_left(context.state, self._survey(), self._leader())
            )
            return GoalIs(request.request, True, "", left, known)
        if goal.kind is GoalKind.REPLACE_REPLICA:
            preview = await self._replacer.preview_goal(goal)
        elif goal.kind is GoalKind.ABANDON_CHAIN:
            preview = await self._preview_abandonment(goal)
        else:
            preview = preview_goal(context.state, self._survey(), goal, self._leader())
        if preview.refusal is not None or request.dry_run:
            return self._preview_reply(request, preview)
        outcome = await context.decide(AddGoal(goal))
        if not outcome.accepted:
            return GoalIs(request.request, False, outcome.reason, (), None)
        context.log(f"an operator asks for the {goal}")
        record = goal_record(context.state, goal.id)
        return GoalIs(request.request, True, "", preview.steps, record)

    async def _preview_abandonment(self, goal: Goal) -> GoalPreview:
        context = self._context
        while not (survey := self._survey()).knows_retained:
            await context.driver.sleep(_POLL_S)
        preview = preview_goal(context.state, survey, goal, self._leader())
        if preview.refusal is not None:
            return preview
        refusal = waiting_unit_refusal(context, goal.units)
        refusal = refusal or await stored_entry_refusal(context, preview.lost)
        return preview if refusal is None else GoalPreview(refusal, ())

    def _preview_reply(self, request: SetGoal, preview: GoalPreview) -> GoalIs:
        accepted = preview.refusal is None
        return GoalIs(request.request, accepted, preview.refusal or "", preview.steps, None)

    def _known(self, goal: Goal) -> GoalRecord | None:
        """Return the goal with this id, or an equal goal that is active or still in effect."""
        state = self._context.state
        known = goal_record(state, goal.id)
        if known is not None:
            return known
        for record in reversed(state.goals):
            holds = record.status is GoalStatus.ACTIVE or (
                record.status is GoalStatus.DONE and still_holds(state, record.goal)
            )
            if holds and record.goal.same_request(goal):
                return record
        return None

    async def _cancel(self, request: SetGoal) -> GoalIs:
        """Cancel the goal that matches the request, and undo its effects."""
        context, state = self._context, self._context.state
        record = self._to_cancel(request.goal)
        if record is None:
            return GoalIs(request.request, False, f"there is no {request.goal}", (), None)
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
        state = self._context.state
        for record in reversed(state.goals):
            other = record.goal
            if record.status is GoalStatus.CANCELLED:
                continue
            # To cancel a drain or replacement, naming the outgoing unit is enough.
            both_drain = goal.kind in _DRAINS and other.kind in _DRAINS
            if other.same_request(goal) or (both_drain and goal.units[:1] == other.units[:1]):
                return record
        return None


# Membership change: replacing a sequencer replica.

_REACHABLE_S = 1.0
"""A replica counts as reachable if it was heard from within this time."""


class ReplicaReplacer:
    """Checks and carries out the replacement of a sequencer replica, for one leader term."""

    def __init__(self, context: TermContext, keys: KeyDistributor) -> None:
        self._context = context
        self._keys = keys
        self._logged = ""

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the steps that a new replacement goal would take, or why it is refused."""
        state = self._context.state
        _, outcome = apply(state, AddGoal(goal))
        if not outcome.accepted:
            return GoalPreview(outcome.reason, ())
        refusal = self._majority_refusal(goal) or await self._newcomer_refusal(goal)
        return GoalPreview(refusal, self.steps_left(goal))

    def steps_left(self, goal: Goal) -> tuple[str, ...]:
        """Return the remaining steps of a replacement goal, as text."""
        assert goal.replica is not None
        state, old, new = self._context.state, goal.replaced, goal.replica
        steps: list[str] = []
        if not is_listed(state.replicas, new):
            if old == self._context.core.identity.replica:
                steps.append(f"replica {old} is the leader, and transfers leadership first")
            steps.append(f"replica {new.id} at {new.address} takes the place of replica {old}")
            steps.append(f"replica {old} stops when it learns of the change")
        if not is_listed(state.active.replicas, new):
            steps.append("a new epoch informs clients and units; appends pause for well under 1 s")
        return (*steps, f"replica {new.id} copies the state and starts to vote")

    async def advance(self, goal: Goal) -> None:
        """Take the next step of a replacement goal that is not yet reached."""
        context, new = self._context, goal.replica
        assert new is not None
        state = context.state
        old = find_replaceable(state, goal.replaced)
        if old is None or is_listed(state.replicas, new):
            return  # the next term's epoch publishes the change
        if old.id == context.core.identity.replica:
            # The change would end this replica's own term, so another replica must carry it out.
            context.driver.run(context.core.hand_over(context.now()))
            return
        reason = self._majority_refusal(goal) or await self._newcomer_refusal(goal)
        if reason is not None:
            self._log_once(f"the {goal} waits: {reason}")
            return
        await context.decide(ReplaceReplica(old.id, old.incarnation, new))

    def is_voting(self, new: Replica) -> bool:
        """Return True if a replica votes: it is this leader, or has recently acknowledged it."""
        core, now = self._context.core, self._context.now()
        own = new.id == core.identity.replica
        return own or core.paxos.is_followed_by(new.id, now, _REACHABLE_S)

    def _majority_refusal(self, goal: Goal) -> str | None:
        """Return why the change could leave the cluster without a majority; else None."""
        state = self._context.state
        own = self._context.core.identity.replica
        others = [replica for replica in state.replicas if replica.id != goal.replaced]
        reachable = [
            replica for replica in others if replica.id == own or self._is_reachable(replica)
        ]
        # The new replica counts: it is reachable, and needs no vote to fetch the state.
        if len(reachable) + 1 < majority(len(others) + 1):
            silent = [replica.id for replica in others if replica not in reachable]
            return (
                f"replicas {silent} do not answer: the remaining replicas might not be a majority"
            )
        return None

    def _is_reachable(self, replica: Replica) -> bool:
        context = self._context
        heard = context.core.paxos.heard_at.get(replica.id)
        return heard is not None and context.now() - heard < _REACHABLE_S

    async def _newcomer_refusal(self, goal: Goal) -> str | None:
        """Return why the new replica cannot join; None if it can."""
        context, new = self._context, goal.replica
        assert new is not None
        answer = await context.ask(
            new.address, GetStatus(context.driver.new_request()), context.settings.seal_s
        )
        if not isinstance(answer, StatusIs):
            return f"replica {new.id} does not answer at {new.address}"
        if (answer.replica, answer.incarnation) != (new.id, new.incarnation):
            return f"another replica answers at {new.address}"
        if generation_of(context.state.last_epoch):
            bounds = GetLogBounds(context.driver.new_request())
            if await context.ask(new.address, bounds, context.settings.seal_s) is None:
                return f"replica {new.id} runs a version without recovery: upgrade it first"
        # Rule `replicas-know-all-commands`. While the goal is active, polls include its replica.
        if required := context.core.feature_handler.admission_version:
            ask = GetDirectory(context.driver.new_request())
            answer = await context.ask(new.address, ask, context.settings.seal_s)
            version = answer.version if isinstance(answer, DirectoryIs) else 0
            if version < required:
                missing = first_missing(version).title
                return f"replica {new.id} runs a version without {missing}: upgrade it first"
        return await self._keys.refusal(new)

    def _log_once(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            self._context.log(text)
