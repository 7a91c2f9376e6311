"""The leader's driver for the goals that add, remove or replace sequencer replicas."""

from __future__ import annotations

from typing import NamedTuple

from corfu.cluster.goals import REPLICA_GOAL_KINDS, Goal
from corfu.cluster.layout import Replica
from corfu.config import LAYOUT_POLL_S
from corfu.messages import DirectoryIs, GetDirectory, GetStatus, StatusIs
from corfu.sequencer.paxos.proposer import majority
from corfu.sequencer.state.directory import required_version
from corfu.sequencer.state.goal_rules import active_goals
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.membership import (
    MembershipChange,
    PlannedChange,
    is_listed,
    planned_changes,
)
from corfu.sequencer.state.model import AddGoal, AddReplica, EndGoal, RemoveReplica, ReplicaState
from corfu.sequencer.units.planner import GoalPreview
from corfu.types import NO_INCARNATION, ReplicaId, Slot

from .context import TermContext
from .credentials import KeyDistributor

_REACHABLE_S = 1.0
"""A replica counts as live if it has acknowledged a heartbeat within this time."""

_ROUND_S = 0.5
"""Duration of a round of checks. It also keeps an append from waiting for two changes."""

_KNOWN_AFTER_S = 1.2 * LAYOUT_POLL_S
"""Time after its admission by which idle clients and spares know a replica."""


class _Round(NamedTuple):
    """A round of checks before a change, with its start and the leader's applied slot then.

    The remaining replicas must acknowledge a heartbeat during the round, and a new replica must
    store that slot. Source: Ongaro, Consensus: Bridging Theory and Practice (2014), section 4.2.1.
    """

    command: MembershipChange
    began_at: float
    slot: Slot


class MembershipDriver:
    """Checks and carries out membership changes, one at a time, for one leader term."""

    def __init__(self, context: TermContext, keys: KeyDistributor) -> None:
        self._context = context
        self._keys = keys
        self._round: _Round | None = None
        self._waiting: tuple[Goal, str] | None = None
        """The goal whose next change was last postponed, and the reason."""

    async def preview_goal(self, goal: Goal) -> GoalPreview:
        """Return the steps that a new goal would take, or why it is refused."""
        state, outcome = apply(self._context.state, AddGoal(goal))
        if not outcome.accepted:
            return GoalPreview(outcome.reason, ())
        first = next(change for change in planned_changes(state) if change.goal == goal)
        refusal = self._majority_refusal(first, _REACHABLE_S)
        if refusal is None and goal.replica is not None:
            refusal = await self._newcomer_refusal(goal, Slot(0))
        return GoalPreview(refusal, self._steps(state, goal))

    def steps_left(self, goal: Goal, /) -> tuple[str, ...]:
        """Return the remaining steps of a goal, after the reason why the changes wait, if any."""
        state = self._context.state
        steps = self._steps(state, goal)
        if self._waiting is not None:
            waiting, reason = self._waiting
            if waiting in active_goals(state, *REPLICA_GOAL_KINDS):
                return (f"the {waiting} waits: {reason}", *steps)
        return steps

    def _steps(self, state: ReplicaState, goal: Goal) -> tuple[str, ...]:
        steps: list[str] = []
        for command in (each.command for each in planned_changes(state) if each.goal == goal):
            if self._removes_leader(command):
                steps.append(
                    f"replica {goal.replaced} is the leader, and transfers leadership first"
                )
            steps += _describe(command)
        if steps or state.replicas != state.active.replicas:
            steps.append("a new epoch informs clients and units; appends pause for well under 1 s")
        elif goal.replica is not None:
            steps.append(f"replica {goal.replica.id} starts to vote")
        return tuple(steps)

    async def advance(self, goal: Goal, /) -> None:
        """Propose the next change of a goal, if earlier goals have none and the checks pass."""
        context = self._context
        change = next(planned_changes(context.state), None)
        if change is None or change.goal != goal:
            return
        if not change.result.accepted:
            # The goal relied on an earlier one that was cancelled.
            await context.decide(EndGoal(goal.id, done=False, detail=change.result.reason))
            return
        if self._round is None or self._round.command != change.command:
            self._begin_round(change.command, context.core.paxos.applied)
        elif context.now() - self._round.began_at >= _ROUND_S:
            await self._end_round(change, self._round)

    def is_complete(self, goal: Goal, /) -> bool:
        """Return True if the old replica may be stopped, and the new one votes or has left."""
        context = self._context
        if not context.core.paxos.is_membership_durable:
            return False
        if goal.replica is None or not is_listed(context.state.replicas, goal.replica):
            return True
        return self._is_voting(goal.replica.id, _REACHABLE_S)

    def _begin_round(self, command: MembershipChange, slot: Slot) -> None:
        self._round = _Round(command, self._context.now(), slot)

    async def _end_round(self, change: PlannedChange, round_: _Round) -> None:
        context = self._context
        command = change.command
        reason = self._discovery_refusal(command)
        if reason is None and not isinstance(command, RemoveReplica):
            reason = await self._newcomer_refusal(change.goal, round_.slot)
        within_s = min(context.now() - round_.began_at, _REACHABLE_S)
        reason = reason or self._majority_refusal(change, within_s)
        # The slot stays, because a replica with slow snapshots might never store a later one.
        self._begin_round(command, round_.slot)
        if reason is not None:
            if self._waiting != (change.goal, reason):
                self._waiting = change.goal, reason
                context.log(f"the {change.goal} waits: {reason}")
        elif self._removes_leader(command):
            # The change would end this replica's own term, so another replica must carry it out.
            context.driver.run(context.core.hand_over(context.now(), self._successor(within_s)))
        elif context.core.paxos.is_membership_durable:
            await context.decide(command)

    def _removes_leader(self, command: MembershipChange) -> bool:
        own = self._context.core.identity.replica
        return not isinstance(command, AddReplica) and command.old == own

    def _successor(self, within_s: float) -> ReplicaId | None:
        """Return a live replica that no goal removes; None if any follower has to do."""
        state = self._context.state
        leaving = {goal.replaced for goal in active_goals(state, *REPLICA_GOAL_KINDS)}
        staying = (each.id for each in state.replicas if each.id not in leaving)
        return next((id_ for id_ in staying if self._is_voting(id_, within_s)), None)

    def _is_voting(self, id_: ReplicaId, within_s: float) -> bool:
        """Return True if a replica is this leader, or has recently acknowledged it."""
        core = self._context.core
        now = self._context.now()
        return id_ == core.identity.replica or core.paxos.is_followed_by(id_, now, within_s)

    def _majority_refusal(self, change: PlannedChange, within_s: float) -> str | None:
        """Return why a change could leave no live majority (rule `live-majority-remains`)."""
        members = self._context.state.replicas
        after = change.state.replicas
        # A new replica counts as live here, because `_newcomer_refusal` checks it.
        silent = [
            each.id
            for each in after
            if is_listed(members, each) and not self._is_voting(each.id, within_s)
        ]
        if len(after) - len(silent) >= majority(len(after)):
            return None
        return (
            f"replicas {silent} do not answer: the remaining replicas might not be a majority; "
            "start them, or remove or replace them first"
        )

    def _discovery_refusal(self, command: MembershipChange) -> str | None:
        """Return why clients may still need a live replica (rule `clients-know-a-replica`)."""
        if isinstance(command, AddReplica) or not self._is_voting(command.old, _REACHABLE_S):
            return None
        core = self._context.core
        own = core.state.replica(core.identity.replica)
        # The history is bounded, so only the first epoch proves that this replica was never added.
        oldest = next(iter(core.state.history), core.state.active)
        is_initial = oldest.epoch == 1 and is_listed(oldest.replicas, own)
        if is_initial or self._context.now() - core.paxos.joined_at >= _KNOWN_AFTER_S:
            return None
        return f"idle clients need {_KNOWN_AFTER_S:g} s to learn of replica {own.id}"

    async def _newcomer_refusal(self, goal: Goal, slot: Slot) -> str | None:
        """Return why the new replica, which must have stored `slot`, cannot join; else None."""
        context = self._context
        new = goal.replica
        assert new is not None
        answer = await context.ask(
            new.address, GetStatus(context.driver.new_request()), context.settings.seal_s
        )
        if not isinstance(answer, StatusIs):
            return f"replica {new.id} does not answer at {new.address}"
        if (answer.replica, answer.incarnation) != (new.id, new.incarnation):
            return f"another replica answers at {new.address}"
        refusal = await self._version_refusal(new) or await self._keys.refusal(new)
        if refusal is None and answer.snapshot < slot:
            # Rule `caught-up-before-admission`.
            return f"replica {new.id} has not stored the state yet"
        return refusal

    async def _version_refusal(self, new: Replica) -> str | None:
        """Rule `replicas-know-all-commands`."""
        context = self._context
        ask = GetDirectory(context.driver.new_request())
        answer = await context.ask(new.address, ask, context.settings.seal_s)
        version = answer.version if isinstance(answer, DirectoryIs) else 0
        if version >= (required := required_version(context.core.directory)):
            return None
        return f"replica {new.id} has version {version}, and needs {required}: upgrade it first"


def _describe(command: MembershipChange) -> list[str]:
    """Return the steps of one command, for a plan."""
    steps: list[str] = []
    if isinstance(command, RemoveReplica):
        steps.append(f"replica {command.old} leaves the cluster")
    else:
        new = command.new
        steps.append(f"replica {new.id} copies the state, without voting")
        if isinstance(command, AddReplica):
            return [*steps, f"replica {new.id} at {new.address} becomes a voting member"]
        steps.append(f"replica {new.id} at {new.address} takes the place of replica {command.old}")
    if command.incarnation != NO_INCARNATION:
        steps.append(f"replica {command.old} stops when it learns of the change")
    return steps
