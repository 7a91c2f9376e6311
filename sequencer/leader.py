"""What a leader does after its election: makes an epoch, grants, keeps the epoch's units together.

Async over ports only. The process starts `LeaderTerm.run` when this replica's ballot has won and
cancels it when the ballot is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from corfu.layout import Goal, GoalKind, GoalRecord, GoalStatus, Layout, Leader, Replica, Unit
from corfu.messages import (
    GATEWAYS_VERSION,
    DirectoryIs,
    GetDirectory,
    GetStatus,
    GoalIs,
    Rejected,
    Rejection,
    Sealed,
    SetGoal,
    StatusIs,
    Trim,
    TrimReached,
)
from corfu.types import Address, Offset, RequestId, UnitId

from .context import RetryWait, TermContext
from .epochs import Detector, EpochMaker, install
from .key_desk import KeyTerm
from .machine import (
    active_goals,
    apply,
    cannot_be_cancelled,
    goal_record,
    is_listed,
    member_of,
    reached,
    still_holds,
)
from .member import GoalAsked, RetentionAsked, StateChanged, ToldOfTerm, TrimAsked, UnitsChanged
from .planning import Foreseen, Survey, changes, foresee, steps_left
from .repair import DoubtResolver, Rebuilder
from .retaining import Retainer
from .roles import majority
from .state import AddGoal, EndGoal, ReplaceReplica
from .trimming import Closer, Trimming, heads_of
from .views import Key, Seen

INSTALL_S = 0.3
"""How long a new epoch waits for its installs before it grants tokens all the same."""

_INSTALL_GRACE_S = 1.0
_WATCHES_PER_PROBE = 2
_LOOK_S = 1.0
"""How often a leader looks what to change while nothing has: some changes wait for their time."""

_TRIMMED_MAX = 256
"""Answers to trims that are kept, for requests that are repeated."""


class ServedEpoch:
    """One active epoch of this term: installs, closes, resolves doubt, rebuilds, watches."""

    def __init__(
        self,
        context: TermContext,
        layout: Layout,
        sealed: Mapping[UnitId, Sealed],
        maker: EpochMaker,
        goals: GoalDesk,
        noticed: asyncio.Event,
    ) -> None:
        self._context = context
        self._maker = maker
        self._goals = goals
        self._noticed = noticed
        self.layout = layout
        self._sealed = sealed
        self._sessions = {id_: answer.session for id_, answer in sealed.items()}
        self.closer = Closer(context, layout)
        self._begun_at = context.now()
        self._installed_at: dict[Key, float] = {}
        self._resolved_at: dict[UnitId, float] = {}
        self._doubted_at: dict[UnitId, float] = {}
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self) -> str:
        """Serve the epoch; returns why another one is needed."""
        context = self._context
        try:
            installs = [
                self._start(self._install(unit), f"install {unit.id}") for unit in self.layout.units
            ]
            await self._wait_for_installs(installs)
            context.shell.run(context.core.begin_granting(context.now()))
            self._start(self.closer.run(), "close")
            self._start(self.closer.watch(), "look what to close")
            self._start(Rebuilder(context, self.layout).run(), "rebuild")
            heads = heads_of(self.layout)
            for unit in self.layout.units:
                if unit.id in heads:
                    self._start(self._resolve_doubt(unit), f"resolve doubt {unit.id}")
            return await self._watch()
        finally:
            for task in self._tasks:
                task.cancel()

    def _start(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._context.spawn(coroutine, name)
        self._tasks.append(task)
        return task

    async def _wait_for_installs(self, installs: list[asyncio.Task[None]]) -> None:
        needed = {u.id for u in self.layout.chain_units(self._context.state.closed_until)}
        chosen = [
            task for unit, task in zip(self.layout.units, installs, strict=True)
            if unit.id in needed
        ]  # fmt: skip
        if chosen:
            await asyncio.wait(chosen, timeout=INSTALL_S)

    async def _install(self, unit: Unit) -> None:
        """Install the layout at a unit, for ever until it has it; stragglers are sealed first."""
        context = self._context
        backoff = RetryWait(context)
        sealed = unit.id in self._sealed
        while True:
            if not sealed:
                answer = await self._maker.seal(unit, self.layout.epoch)
                if isinstance(answer, Sealed):
                    sealed = True
                    # The first one: a process that comes after it serves nothing of this epoch.
                    self._sessions.setdefault(unit.id, answer.session)
            # Not before it is known which process was sealed, or nobody would miss that one.
            if sealed and await install(context, unit, self.layout):
                self._installed_at[(unit.id, unit.incarnation)] = context.now()
                return
            sealed = False
            await backoff.wait()

    async def _resolve_doubt(self, unit: Unit) -> None:
        """Resolve a head's doubt, if it has any."""
        answer = self._sealed.get(unit.id)
        doubtful = answer is not None and (
            answer.doubt or any(block.named for block in answer.blocks)
        )
        seen = self._context.core.views.seen(unit)
        if doubtful or (seen is not None and seen.probed.doubt):
            resolver = DoubtResolver(self._context, self.layout, unit, self._sealed)
            if not await resolver.run():
                # No later epoch could tell more: wait for an operator, not for another seal.
                self._context.log(f"ALARM: unit {unit.id} keeps damage that nobody can repair")
                return
        self._resolved_at[unit.id] = self._context.now()

    async def _watch(self) -> str:
        """Return why a new epoch is needed, once one is."""
        context = self._context
        units = self.layout.chain_units(Offset(0))
        while True:
            await self._goals.advance()
            self._noticed.clear()
            for unit in units:
                reason = self._needs_epoch(unit)
                if reason is not None:
                    return reason
            reason = self._needs_other_chains()
            if reason is not None:
                return reason
            busy = context.core.views.needs_watching or active_goals(context.state, *GoalKind)
            pause_s = context.settings.probe_s / _WATCHES_PER_PROBE if busy else _LOOK_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._noticed.wait()

    def _needs_other_chains(self) -> str | None:
        """Return why the chains should change, None if they should not, or not yet."""
        context = self._context
        survey, proposal = self._maker.plan()
        if not changes(context.state, proposal):
            return None
        stood = {id_ for s in self.layout.segments for chain in s.chains for id_ in chain}
        remaining = {id_ for s in proposal.chains_below for chain in s for id_ in chain}
        opened = {id_ for chain in self.layout.open_segment.chains for id_ in chain}
        gone = sorted(survey.drop & (stood - remaining | opened))
        if gone:
            return f"units {gone} are dead"
        if proposal.abandoned:
            return f"units {list(proposal.abandoned)} are abandoned"
        # While appends are refused nothing is gained by waiting.
        refused = not self.layout.open_segment.chains and proposal.open_chains
        if refused or context.now() - self._begun_at >= context.settings.change_gap_s:
            return "units can join, or chains be merged"
        return None

    def _needs_epoch(self, unit: Unit) -> str | None:
        seen = self._context.core.views.seen(unit)
        if seen is None:
            return None
        if self._context.located(unit) != unit:
            return f"unit {unit.id} is at another address"
        # A probe from before the install tells of the restart that this epoch was made for.
        installed_at = self._installed_at.get((unit.id, unit.incarnation))
        since = self._begun_at + _INSTALL_GRACE_S if installed_at is None else installed_at
        if seen.probed.restarted and seen.asked_at >= since:
            return f"unit {unit.id} has restarted"
        # A folder as old as to know of no epoch at all tells of no restart: it is new to itself.
        if self._sessions.get(unit.id, seen.probed.session) != seen.probed.session:
            return f"unit {unit.id} has restarted"
        return self._keeps_doubt(unit, seen)

    def _keeps_doubt(self, unit: Unit, seen: Seen) -> str | None:
        """Return why a head's new damage needs an epoch, None if there is none, or not yet."""
        resolved_at = self._resolved_at.get(unit.id)
        if resolved_at is None or not seen.probed.doubt or seen.asked_at < resolved_at:
            self._doubted_at.pop(unit.id, None)
            return None
        # A head that can name what it lost copies it without stopping anybody.
        since = self._doubted_at.setdefault(unit.id, seen.asked_at)
        if seen.asked_at - since < self._context.settings.mend_s:
            return None
        return f"unit {unit.id} is in doubt"


class LeaderTerm:
    """What a replica does while its ballot leads."""

    def __init__(self, context: TermContext, keys: KeyTerm) -> None:
        self._context = context
        self._keys = keys
        self._noticed = asyncio.Event()
        self._wishes = self._current_wishes()
        self._served: ServedEpoch | None = None
        self._trims: dict[RequestId, asyncio.Task[None]] = {}
        self._trimmed: OrderedDict[RequestId, TrimReached] = OrderedDict()
        self._maker = EpochMaker(context, Detector(context, keys.may_join))
        self._goals = GoalDesk(context, self._maker.survey, keys)
        self._retainer = Retainer(context)
        self._out: frozenset[int] = frozenset()
        """The chains of which was told that they take no appends."""

    async def run(self) -> None:
        """Make an epoch and serve it, again and again, until cancelled."""
        context = self._context
        maker = self._maker
        backoffs: dict[str, tuple[RetryWait, float]] = {}
        reason = "a new leader"
        try:
            while True:
                sealed = await maker.make(reason)
                self._served = ServedEpoch(
                    context, context.state.active, sealed, maker, self._goals, self._noticed
                )
                reason = await self._served.run()
                if context.state.active.epoch and maker.drops():
                    # No backoff: the dead unit already blocks appends, and each unit can be dropped
                    # only once.
                    continue
                # At once the first time; a unit that restarts all the time must not stop all
                # clients all the time. Units that restart one after the other are no such case.
                backoff, last = backoffs.get(reason, (RetryWait(context, eager=True), -math.inf))
                if context.now() - last >= context.settings.stable_s:
                    backoff.reset()
                backoffs[reason] = (backoff, context.now())
                await backoff.wait()
        finally:
            for task in self._trims.values():
                task.cancel()
            self._goals.close()

    def end(self) -> None:
        """Stop at once what must not run in the next term, also if `run` never began."""
        self._retainer.close()

    def told(self, what: ToldOfTerm) -> None:
        """Take what the core tells of the term."""
        match what:
            case UnitsChanged():
                self._keys.look()
                self._tell_of_outage()
                self._noticed.set()
            case StateChanged():
                self._keys.look()
                self._retainer.look()
                wishes = self._current_wishes()
                if wishes != self._wishes:
                    # Layouts are made for these.
                    self._wishes = wishes
                    self._noticed.set()
            case TrimAsked(request, sender):
                self._begin_trim(request, sender)
            case GoalAsked(request, sender):
                self._goals.ask(request, sender)
            case RetentionAsked(request, sender):
                self._retainer.ask(request, sender)

    def _tell_of_outage(self) -> None:
        outage = self._context.core.outage
        if outage.chains == self._out:
            return
        self._out = outage.chains
        if outage.chains:
            self._context.log(
                f"ALARM: the units {list(outage.missing)} do not answer, and no epoch can be made "
                f"without them: {len(outage.chains)} of {outage.among} chains take no appends"
            )
        else:
            self._context.log("all chains take appends again")

    def _current_wishes(self) -> tuple[object, ...]:
        state = self._context.state
        return state.registered, state.rebuilt, state.goals, state.drained

    def _begin_trim(self, request: Trim, sender: Address) -> None:
        """Trim for a client, in the background; a repeated request changes nothing."""
        if request.request in self._trims:
            return
        if request.request in self._trimmed:
            # The answer was lost. Done again, it would count nothing: all is freed by now.
            self._context.shell.send(sender, self._trimmed[request.request])
            return
        if len(self._trims) >= self._context.settings.waiting_max:
            return
        task = self._context.spawn(self._trim(request, sender), "trim")
        self._trims[request.request] = task

    async def _trim(self, request: Trim, sender: Address) -> None:
        try:
            reached = await Trimming(self._context, self._closer).run(request)
            self._trimmed[request.request] = reached
            if len(self._trimmed) > _TRIMMED_MAX:
                self._trimmed.popitem(last=False)
            self._context.shell.send(sender, reached)
        finally:
            del self._trims[request.request]

    def _closer(self) -> Closer | None:
        return None if self._served is None else self._served.closer


# What the leader does about goals: answers who states one, and notes when one is reached.
#
# Async over ports only. That a goal goes on is not done here: every plan of a layout looks at the
# goals in the state, whoever leads.

_GOAL_LOOK_S = 0.05
_DRAINS = (GoalKind.DRAIN_UNIT, GoalKind.REPLACE_UNIT)


class GoalDesk:
    """Takes goals for one leading term."""

    def __init__(self, context: TermContext, survey: Callable[[], Survey], keys: KeyTerm) -> None:
        self._context = context
        self._survey = survey
        self._begun_at = context.now()
        self._members = MemberChange(context, keys)
        self._asked: dict[RequestId, asyncio.Task[None]] = {}

    def close(self) -> None:
        """Answer nobody any more: the next leader does."""
        for task in self._asked.values():
            task.cancel()

    def ask(self, request: SetGoal, sender: Address) -> None:
        """Answer in the background; a request that comes again while it is looked at is one."""
        context = self._context
        if request.request in self._asked:
            return
        if len(self._asked) >= context.settings.waiting_max:
            epoch = context.state.active.epoch
            busy = Rejected(request.request, epoch, Rejection.BUSY, "too many wait")
            context.shell.send(sender, busy)
            return
        task = context.spawn(self._answer(request, sender), "goal")
        self._asked[request.request] = task

    async def advance(self) -> None:
        """Go on with each goal; end those that are reached, and those that must not go on."""
        context = self._context
        for goal in active_goals(context.state, *GoalKind):
            state = context.state
            if reached(state, goal):
                if goal.replica is not None and not self._members.is_voting(goal.replica):
                    continue
                detail = f"reached in epoch {state.active.epoch}"
                outcome = await context.decide(EndGoal(goal.id, done=True, detail=detail))
                if outcome.accepted:
                    context.log(f"the {goal} is done")
            elif goal.kind is GoalKind.REPLACE_REPLICA:
                await self._members.advance(goal)
            elif goal.kind is GoalKind.ABANDON_CHAIN and state.intent is None:
                # The operator was wrong: what this unit holds is not gone.
                back = sorted({*goal.units} & self._survey().answering)
                if back:
                    detail = f"unit {back[0]} answers"
                    await context.decide(EndGoal(goal.id, done=False, detail=detail))
                    context.log(f"ALARM: the {goal} is called off: {detail}")

    async def _answer(self, request: SetGoal, sender: Address) -> None:
        try:
            await self._wait_for_views()
            reply = await (self._cancel(request) if request.undo else self._state(request))
            self._context.shell.send(sender, reply)
        finally:
            del self._asked[request.request]

    async def _wait_for_views(self) -> None:
        """Wait until this leader has heard the units, or they had time enough to be heard."""
        context = self._context
        until = self._begun_at + context.settings.unit_silent_s
        while context.now() < until:
            state = context.state
            if all(context.core.views.seen(u) for u in (*state.active.units, *state.registered)):
                return
            await context.shell.sleep(_GOAL_LOOK_S)

    def _leader(self) -> Leader:
        core = self._context.core
        return Leader(core.identity.replica, core.ballot)

    async def _state(self, request: SetGoal) -> GoalIs:
        """State a goal, or find the one that was stated before."""
        context, goal = self._context, request.goal
        known = self._known(goal)
        if known is not None:
            left = (
                self._members.steps_left(goal)
                if goal.kind is GoalKind.REPLACE_REPLICA
                else steps_left(context.state, self._survey(), self._leader())
            )
            return GoalIs(request.request, True, "", left, known)
        if goal.kind is GoalKind.REPLACE_REPLICA:
            foreseen = await self._members.foresee(goal)
        else:
            foreseen = foresee(context.state, self._survey(), goal, self._leader())
        if foreseen.refusal is not None or request.dry_run:
            return self._told(request, foreseen)
        outcome = await context.decide(AddGoal(goal))
        if not outcome.accepted:
            return GoalIs(request.request, False, outcome.reason, (), None)
        context.log(f"an operator asks for the {goal}")
        record = goal_record(context.state, goal.id)
        return GoalIs(request.request, True, "", foreseen.steps, record)

    def _told(self, request: SetGoal, foreseen: Foreseen) -> GoalIs:
        accepted = foreseen.refusal is None
        return GoalIs(request.request, accepted, foreseen.refusal or "", foreseen.steps, None)

    def _known(self, goal: Goal) -> GoalRecord | None:
        """Return the goal of this id, or one that wants the same and still holds."""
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
        """Cancel the goal that wants this, and undo what it changed."""
        context, state = self._context, self._context.state
        record = self._to_cancel(request.goal)
        if record is None:
            return GoalIs(request.request, False, f"there is no {request.goal}", (), None)
        reason = cannot_be_cancelled(state, record)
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
            # It is enough to say who was to go, whoever was to come.
            both_drain = goal.kind in _DRAINS and other.kind in _DRAINS
            if other.same_request(goal) or (both_drain and goal.units[:1] == other.units[:1]):
                return record
        return None


# A change of the members: what forbids it, and doing it.

_HEARD_S = 1.0
"""A replica that was heard within this time is there."""


class MemberChange:
    """Replaces a replica, for one leading term."""

    def __init__(self, context: TermContext, keys: KeyTerm) -> None:
        self._context = context
        self._keys = keys
        self._said = ""

    async def foresee(self, goal: Goal) -> Foreseen:
        """Return what would be done for a goal that is stated now, or why it is refused."""
        state = self._context.state
        _, outcome = apply(state, AddGoal(goal))
        if not outcome.accepted:
            return Foreseen(outcome.reason, ())
        refusal = self._majority_refusal(goal) or await self._newcomer_refusal(goal)
        return Foreseen(refusal, self.steps_left(goal))

    def steps_left(self, goal: Goal) -> tuple[str, ...]:
        """Return what is still to happen for a goal, in words."""
        assert goal.replica is not None
        state, old, new = self._context.state, goal.replaced, goal.replica
        steps: list[str] = []
        if not is_listed(state.replicas, new):
            if old == self._context.core.identity.replica:
                steps.append(f"replica {old}, which leads, hands over to another")
            steps.append(f"replica {new.id} at {new.address} takes the place of replica {old}")
            steps.append(f"replica {old} ends when it hears of it")
        if not is_listed(state.active.replicas, new):
            steps.append("a new epoch tells clients and units; appends wait for it, well below 1 s")
        return (*steps, f"replica {new.id} gets the state, and votes")

    async def advance(self, goal: Goal) -> None:
        """Do what is next for a goal that is not reached."""
        context, new = self._context, goal.replica
        assert new is not None
        state = context.state
        old = member_of(state, goal.replaced)
        if old is None or is_listed(state.replicas, new):
            return  # the epoch of the next leading term publishes it
        if old.id == context.core.identity.replica:
            # Its own term would end with the change, and it could go on with nothing.
            context.shell.run(context.core.hand_over(context.now()))
            return
        reason = self._majority_refusal(goal) or await self._newcomer_refusal(goal)
        if reason is not None:
            self._say(f"the {goal} waits: {reason}")
            return
        await context.decide(ReplaceReplica(old.id, old.incarnation, new))

    def is_voting(self, new: Replica) -> bool:
        """Tell whether a member votes: it leads, or has lately followed this leader."""
        core, now = self._context.core, self._context.now()
        own = new.id == core.identity.replica
        return own or core.group.is_followed_by(new.id, now, _HEARD_S)

    def _majority_refusal(self, goal: Goal) -> str | None:
        """Return why the group could be without a majority after the change."""
        state = self._context.state
        own = self._context.core.identity.replica
        others = [member for member in state.replicas if member.id != goal.replaced]
        there = [member for member in others if member.id == own or self._hears(member)]
        # The new one counts: it answers, and needs nobody's vote to get the state.
        if len(there) + 1 < majority(len(state.replicas)):
            silent = [member.id for member in others if member not in there]
            return f"replicas {silent} do not answer: no majority would be sure to be left"
        return None

    def _hears(self, member: Replica) -> bool:
        context = self._context
        heard = context.core.group.heard_at.get(member.id)
        return heard is not None and context.now() - heard < _HEARD_S

    async def _newcomer_refusal(self, goal: Goal) -> str | None:
        """Return what is wrong with the replica that is to come."""
        context, new = self._context, goal.replica
        assert new is not None
        answer = await context.ask(
            new.address, GetStatus(context.shell.new_request()), context.settings.seal_s
        )
        if not isinstance(answer, StatusIs):
            return f"replica {new.id} does not answer at {new.address}"
        if (answer.replica, answer.incarnation) != (new.id, new.incarnation):
            return f"another replica answers at {new.address}"
        if context.core.directory.is_open:
            ask = GetDirectory(context.shell.new_request())
            answer = await context.ask(new.address, ask, context.settings.seal_s)
            if not isinstance(answer, DirectoryIs):
                return f"replica {new.id} runs a version without streams: upgrade it first"
            if context.core.directory.has_gateways and answer.version < GATEWAYS_VERSION:
                return f"replica {new.id} runs a version without Kafka gateways: upgrade it first"
        return await self._keys.refusal(new)

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            self._context.log(text)
