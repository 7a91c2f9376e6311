"""The leader's driver for the replacement of a sequencer replica."""

from __future__ import annotations

from corfu.cluster_features import first_missing
from corfu.generations import generation_of
from corfu.goals import Goal
from corfu.layout import Replica
from corfu.messages import (
    DirectoryIs,
    GetDirectory,
    GetLogBounds,
    GetStatus,
    StatusIs,
)
from corfu.sequencer.paxos.proposer import majority
from corfu.sequencer.state.machine import (
    apply,
    find_replaceable,
    is_listed,
)
from corfu.sequencer.state.model import AddGoal, ReplaceReplica
from corfu.sequencer.units.planner import GoalPreview

from .context import TermContext
from .credentials import KeyDistributor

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

    def is_complete(self, goal: Goal) -> bool:
        """Return True once the new replica votes."""
        assert goal.replica is not None
        return self.is_voting(goal.replica)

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
