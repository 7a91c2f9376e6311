"""Making an epoch: reach the units, state the intent, seal, activate, install.

Sources: CORFU, NSDI 2012, section 3.3 (sealing a projection); Vertical Paxos (2009) for a
configuration that is chosen before and made active after the old one is stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from corfu.config import BLOCK_OFFSETS, WINDOW_OFFSETS_MAX
from corfu.layout import Layout, Leader, Segment, Unit
from corfu.messages import Block, Install, Installed, Probed, Reason, Refused, Seal, Sealed
from corfu.types import Epoch, Incarnation, Offset, SyncMode, UnitId

from .context import RetryWait, TermContext
from .machine import successor
from .planning import Survey, plan
from .state import ActivateLayout, ProposeLayout, ReplicaState, SealedUnit
from .views import Key, probe_of

# What the answers to a seal show: has a unit lost what it held?
#
# Pure. Compares each unit with what the sequencer recorded and with the later units of its chains:
# what a unit holds, every unit before it in the chain holds durably.


class SealProblem(NamedTuple):
    """Why a layout must not be activated. `lost`: the unit that has lost what it held, if one."""

    text: str
    lost: UnitId | None = None


def seal_problems(
    state: ReplicaState, layout: Layout, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    """Return why the layout must not be activated with these units; [] if it may.

    Args:
        state: The applied state; its active layout is the one before.
        layout: The pending intent's layout.
        sealed: The answers, by unit; they cover the chains that reach above closed_until.
    """
    return (
        _epochs_lost(state, sealed)
        + _tails_too_high(state, layout, sealed)
        + [
            problem
            for segment in layout.segments
            if segment.end is None or segment.end > state.closed_until
            for index in range(len(segment.chains))
            for problem in _chain_problems(state, segment, index, sealed)
        ]
    )


def _epochs_lost(state: ReplicaState, sealed: Mapping[UnitId, Sealed]) -> list[SealProblem]:
    # ActivateLayout says that the unit was durably sealed for that epoch; one that knows only an
    # older one has lost its disk's content, or got an old copy of it back.
    return [
        SealProblem(
            f"unit {before.unit} was sealed for epoch {before.epoch} and now says "
            f"{answer.epoch_before}: it has lost state",
            before.unit,
        )
        for before in state.sealed_for
        if (answer := sealed.get(before.unit)) is not None
        and answer.incarnation == before.incarnation
        and answer.epoch_before < before.epoch
    ]


def _tails_too_high(
    state: ReplicaState, layout: Layout, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    """Return which units hold offsets that were never granted."""
    high = [
        id_ for id_, answer in sorted(sealed.items()) if answer.local_tail > state.reserved_until
    ]
    chains = {
        index
        for index, chain in enumerate(layout.open_segment.chains)
        if any(id_ in chain for id_ in high)
    }
    if len(chains) > 1:
        # One unit may be damaged; several chains at once hold what this group granted and has
        # forgotten. To jump ahead would hide that.
        return [
            SealProblem(
                f"units {high} of several chains hold offsets above {state.reserved_until}: "
                "the sequencer has lost its own state"
            )
        ]
    return [
        SealProblem(f"unit {id_} holds offsets above {state.reserved_until}: damaged", id_)
        for id_ in high
    ]


def _chain_problems(
    state: ReplicaState, segment: Segment, index: int, sealed: Mapping[UnitId, Sealed]
) -> list[SealProblem]:
    chain = segment.chains[index]
    found: list[SealProblem] = []
    for position, earlier_id in enumerate(chain):
        earlier = sealed.get(earlier_id)
        # With doubt that it cannot name a unit may hold anything: the doubt is settled later.
        if earlier is None or earlier.doubt:
            continue
        for later_id in chain[position + 1 :]:
            later = sealed.get(later_id)
            if later is None:
                continue
            found += _compare(state, segment, index, earlier, later)
    return found


def _compare(
    state: ReplicaState, segment: Segment, index: int, earlier: Sealed, later: Sealed
) -> list[SealProblem]:
    """Return what the earlier unit lacks, or has otherwise, that the later one soundly holds."""
    blocks = {block.number: block for block in earlier.blocks}
    start = max(
        segment.start, state.closed_until, earlier.closed_until, earlier.trim_mark,
        later.closed_until,
    )  # fmt: skip
    for theirs in later.blocks:
        mask = _mask(segment, index, theirs.number, start)
        own = blocks.get(theirs.number)
        held = int.from_bytes(own.bitmap, "little") if own is not None else 0
        named = _named(own)
        lacking = int.from_bytes(theirs.bitmap, "little") & mask & ~held & ~named
        if lacking:
            offset = theirs.number * BLOCK_OFFSETS + (lacking & -lacking).bit_length() - 1
            return [
                SealProblem(
                    f"unit {earlier.unit} does not hold offset {offset}, which unit {later.unit} "
                    "after it in the chain holds: it has lost state",
                    earlier.unit,
                )
            ]
        if own is not None and own.bitmap == theirs.bitmap and own.digest != theirs.digest:
            return [
                SealProblem(
                    f"units {earlier.unit} and {later.unit} hold different values between "
                    f"{theirs.number * BLOCK_OFFSETS} and {(theirs.number + 1) * BLOCK_OFFSETS}"
                )
            ]
    return []


def _named(block: Block | None) -> int:
    """Return the offsets held damaged or in doubt, as a bitmap."""
    bits = 0
    if block is not None:
        for offset in block.named:
            place = offset - block.number * BLOCK_OFFSETS
            if 0 <= place < BLOCK_OFFSETS:
                bits |= 1 << place
    return bits


def _mask(segment: Segment, index: int, number: int, start: Offset) -> int:
    """Return which offsets of a block are the chain's, at or above `start`, as a bitmap."""
    step = len(segment.chains)
    first = number * BLOCK_OFFSETS
    end = first + BLOCK_OFFSETS if segment.end is None else min(first + BLOCK_OFFSETS, segment.end)
    begin = max(first, start)
    begin += (index - begin) % step
    bits = 0
    for offset in range(begin, end, step):
        bits |= 1 << (offset - first)
    return bits


_UNWANTED_LOOK_S = 0.02
"""How often it is looked whether those who do not answer are wanted still."""

_HAND_OVER_AFTER = 3
"""Failed attempts before a leader that others could replace with success makes room."""

_Attempt = Callable[[Unit], Awaitable[bool]]


class EpochMaker:
    """Makes one epoch after another, for one leading term."""

    def __init__(self, context: TermContext, detector: Detector) -> None:
        self._context = context
        self._detector = detector
        self._said: set[str] = set()

    def plan(self) -> tuple[Survey, ProposeLayout]:
        """Return how the units are now, and the layout to propose for that."""
        state, core = self._context.state, self._context.core
        survey = self.survey()
        proposal = plan(state, survey, Leader(core.identity.replica, core.ballot))
        return survey, self._located(proposal)

    def _located(self, proposal: ProposeLayout) -> ProposeLayout:
        return replace(proposal, units=tuple(map(self._context.located, proposal.units)))

    def survey(self) -> Survey:
        """Return how the units are now."""
        return self._detector.survey()

    def drops(self) -> bool:
        """Tell whether a unit is to be left out now."""
        return bool(self.survey().drop)

    async def make(self, reason: str) -> dict[UnitId, Sealed]:
        """Make a new epoch active; returns what its units answered to the seal.

        Goes on until it succeeds: a unit that cannot be sealed is left out as soon as the rules
        allow it, and waited for until then.
        """
        context = self._context
        context.log(f"a new epoch is needed: {reason}")
        backoff = RetryWait(context)
        while True:
            survey, proposal = self.plan()
            units = successor(context.state, proposal).chain_units(context.state.closed_until)
            # No intent before all answer, or epochs storm.
            if not await self._for_all(units, self._probe, "reached"):
                continue
            # That took its time. What is given up cannot be taken back, so it is looked at last:
            # a unit that answers by now is not gone.
            if self.plan()[1].abandoned != proposal.abandoned:
                continue
            # A name may have been found only now.
            outcome = await context.decide(self._located(proposal))
            intent = context.state.intent
            if not outcome.accepted or intent is None:
                context.log(f"the new layout was rejected: {outcome.reason}")
                await backoff.wait()
                continue
            sealed = await self._seal_chains(intent.layout)
            if sealed is not None and await self._activate(intent.layout, sealed):
                self._said.clear()
                self._detector.activated(survey)
                context.core.made_epoch(intent.layout.epoch, reason)
                self._tell(intent.layout, survey)
                return sealed
            await backoff.wait()

    def _tell(self, layout: Layout, survey: Survey) -> None:
        context = self._context
        chains = " ".join(
            "-".join(str(id_) for id_ in chain) for chain in layout.open_segment.chains
        )
        gone = sorted(survey.drop - {unit.id for unit in layout.units})
        without = f", without the units {gone}" if gone else ""
        context.log(f"epoch {layout.epoch} is active, chains {chains or 'none'}{without}")

    async def _probe(self, unit: Unit) -> bool:
        answer = await probe(self._context, unit, self._context.settings.seal_s)
        if isinstance(answer, Refused) and answer.reason is Reason.WRONG_INCARNATION:
            self._say(
                f"another folder than that of unit {unit.id} is at {unit.address}: start the one "
                f"with the incarnation {unit.incarnation.hex()}; in a new cluster, make the "
                "bootstrap anew with what the formats of the units have printed"
            )
        return isinstance(answer, Probed)

    async def _for_all(self, units: tuple[Unit, ...], attempt: _Attempt, what: str) -> bool:
        """Repeat `attempt` for each unit until it has succeeded once for all.

        Returns False as soon as a unit that lacks is no longer part of the plan.
        """
        context = self._context
        backoff = RetryWait(context)
        missing = units
        failures = 0
        while missing:
            missing = await self._attempt(missing, attempt)
            if not missing:
                return True
            if self._unwanted(missing):
                return False
            failures += 1
            names = ", ".join(f"{unit.id} at {unit.address}" for unit in missing)
            self._say(f"waiting: no epoch can be made before these units are {what}: {names}")
            if failures >= _HAND_OVER_AFTER:
                self._hand_over(missing)
            if await backoff.wait(until=partial(self._unwanted, missing)):
                return False
        return True

    async def _attempt(self, units: tuple[Unit, ...], attempt: _Attempt) -> tuple[Unit, ...]:
        """Attempt something at all units at once; return those where it failed.

        Ends early where it waits only for units that are no longer part of the plan.
        """
        tasks = {asyncio.ensure_future(attempt(unit)): unit for unit in units}
        try:
            pending = set(tasks)
            while pending:
                _, pending = await asyncio.wait(pending, timeout=_UNWANTED_LOOK_S)
                if pending and self._unwanted(tuple(tasks[each] for each in pending)):
                    break
            return tuple(u for task, u in tasks.items() if not task.done() or not task.result())
        finally:
            for task in tasks:
                task.cancel()

    def _unwanted(self, units: tuple[Unit, ...]) -> bool:
        """Tell whether one of these units would be no part of a layout planned now."""
        layout = successor(self._context.state, self.plan()[1])
        wanted = layout.chain_units(self._context.state.closed_until)
        return any(unit not in wanted for unit in units)

    def _hand_over(self, missing: tuple[Unit, ...]) -> None:
        """Stop leading if another replica reaches what this one cannot."""
        context, settings = self._context, self._context.settings
        within_s = settings.unit_silent_s
        now = context.now()
        unseen = [u for u in missing if not self._heard(u, now - within_s)]
        if any(context.core.views.reached_by_others(u, now, within_s) for u in unseen):
            context.log("other replicas reach units that this one does not: it hands over")
            rest_s = 4 * settings.election_s_max
            context.shell.run(context.core.step_down(now, rest_s))

    def _heard(self, unit: Unit, since: float) -> bool:
        seen = self._context.core.views.seen(unit)
        return seen is not None and seen.heard_at >= since

    async def seal(self, unit: Unit, epoch: Epoch) -> Sealed | Refused | None:
        """Seal a unit; None if it did not answer, or another incarnation did.

        One that refuses because it has lost what it held counts as dead from then on.
        """
        context = self._context
        seen = context.core.views.seen(unit)
        reply = (
            None if seen is None else await _seal_process(context, unit, seen.probed.session, epoch)
        )
        if seen is None or (isinstance(reply, Refused) and reply.reason is Reason.RESTARTED):
            # A seal is for one process, which its answer to a probe names. This one has not been
            # heard here yet.
            found = await probe(context, unit, context.settings.seal_s)
            reply = (
                await _seal_process(context, unit, found.session, epoch)
                if isinstance(found, Probed)
                else None
            )
        if isinstance(reply, Refused) and reply.reason is Reason.LOST_STATE:
            # It counts as dead, and is left out of the plan.
            self._detector.has_lost(unit.id)
            self._say(f"ALARM: unit {unit.id} refuses to be sealed: LOST_STATE")
        elif isinstance(reply, Refused) and reply.reason is not Reason.STALE_EPOCH:
            self._say(f"unit {unit.id} refuses to be sealed: {reply.reason.name}")
        return reply

    async def _seal_chains(self, layout: Layout) -> dict[UnitId, Sealed] | None:
        """Seal every unit of the chains that can still change; None: begin with a new intent."""
        sealed: dict[UnitId, Sealed] = {}
        stale: list[UnitId] = []

        async def attempt(unit: Unit) -> bool:
            reply = await self.seal(unit, layout.epoch)
            if isinstance(reply, Sealed):
                sealed[unit.id] = reply
            elif isinstance(reply, Refused) and reply.reason is Reason.STALE_EPOCH:
                # It was sealed higher, for an intent that replaced this one, or is to.
                stale.append(unit.id)
                return True
            return isinstance(reply, Sealed)

        units = layout.chain_units(self._context.state.closed_until)
        if not await self._for_all(units, attempt, "sealed"):
            return None
        if stale:
            self._context.log(f"units {stale} are sealed for a later epoch")
            return None
        return sealed

    async def _activate(self, layout: Layout, sealed: dict[UnitId, Sealed]) -> bool:
        context = self._context
        before = {unit.id for unit in context.state.active.units}
        intent = context.state.intent
        back = self.survey().answering & {*(intent.abandoned if intent else ())}
        if back:
            # Sealing may have taken long. An intent can still be replaced by one that keeps what
            # this unit holds; once it is active that is LOST.
            self._say(f"units {sorted(back)} were to be abandoned, and answer: not without them")
            return False
        problems = seal_problems(context.state, layout, sealed)
        if problems:
            # To activate would let a unit that has lost values decide about them.
            self._say("ALARM: " + "; ".join(problem.text for problem in problems))
            for problem in problems:
                if problem.lost is not None and problem.lost in before:
                    self._detector.has_lost(problem.lost)
            return False
        first = layout.first_offset
        window = min(2 * context.settings.window_offsets_min, WINDOW_OFFSETS_MAX)
        until = Offset(first + window) if layout.open_segment.chains else first
        units = tuple(SealedUnit(a.unit, a.incarnation) for a in sealed.values())
        outcome = await context.decide(ActivateLayout(layout.epoch, units, until))
        if not outcome.accepted:
            context.log(f"the activation was rejected: {outcome.reason}")
        return outcome.accepted

    def _say(self, text: str) -> None:
        """Log a text once, not at each retry."""
        if text not in self._said:
            self._said.add(text)
            self._context.log(text)


async def _seal_process(
    context: TermContext, unit: Unit, session: Incarnation, epoch: Epoch
) -> Sealed | Refused | None:
    state = context.state
    message = Seal(
        context.shell.new_request(), epoch, unit.id, unit.incarnation, session,
        state.sealed_epoch(unit.id, unit.incarnation),
        state.trim_mark, state.closed_until, state.lost,
    )  # fmt: skip
    reply = await context.ask(unit.address, message, context.settings.seal_s)
    if isinstance(reply, Refused):
        return reply
    if not isinstance(reply, Sealed) or reply.epoch != epoch:
        return None
    if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
        return None
    return reply


async def probe(context: TermContext, unit: Unit, budget_s: float) -> Probed | Refused | None:
    """Probe a unit and note its answer; Refused if another incarnation is there, None if nobody."""
    asked_at = context.now()
    message = probe_of(unit, context.state, context.shell.new_request())
    reply = await context.ask(unit.address, message, budget_s)
    if not isinstance(reply, Probed):
        return reply if isinstance(reply, Refused) else None
    if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
        return None
    context.core.views.heard(reply, asked_at, context.now())
    return reply


async def install(context: TermContext, unit: Unit, layout: Layout) -> bool:
    """Install the active layout at a unit; returns if it said that it did."""
    state = context.state
    # Activated layouts only: a unit must never serve an epoch that could still be replaced.
    assert layout == state.active
    message = Install(
        context.shell.new_request(), unit.id, unit.incarnation, layout,
        state.trim_mark, state.closed_until, context.core.window_end, state.lost,
    )  # fmt: skip
    reply = await context.ask(unit.address, message, context.settings.seal_s)
    if isinstance(reply, Refused) and reply.reason in (Reason.OTHER_LAYOUT, Reason.SYNC_MODE):
        context.log(f"ALARM: unit {unit.id} refuses the layout: {reply.reason.name}")
    return (
        isinstance(reply, Installed)
        and reply.epoch == layout.epoch
        and (reply.unit, reply.incarnation) == (unit.id, unit.incarnation)
    )


# Who is dead, and who of them may be left out of the next layout.
#
# The rules are pure; `Detector` applies them to what this leader and the other replicas see. It
# decides how soon something is done, never what is true: a living unit that is dropped by mistake
# costs a rebuild, and nothing else.


class Condition(Struct, frozen=True):
    """How a unit is.

    Attributes:
        dead: A majority of replicas miss it, or it has lost what it held.
        silent_s: For how long the leader has not heard it.
        doubt: It is a head with damage or doubt that is not settled.
        frozen: It saw a Conflict.
        unreachable: Next units of its chains that it cannot reach, though the leader can.
    """

    dead: bool
    silent_s: float
    doubt: bool
    frozen: bool
    unreachable: tuple[UnitId, ...] = ()


def droppable(
    layout: Layout,
    conditions: Mapping[UnitId, Condition],
    *,
    second_s: float,
    boot_grace_s: float,
) -> frozenset[UnitId]:
    """Return which of the dead units the next layout may leave out.

    Args:
        layout: The active layout.
        conditions: Of each of its units.
        second_s: So long must a unit be silent that goes together with another of its chain.
        boot_grace_s: So long must one be silent that is needed to settle another's doubt.
    """
    dead = {id_ for id_, condition in conditions.items() if condition.dead}
    chosen: set[UnitId] = set()
    # The one that is gone for longest first.
    for id_ in sorted(dead, key=lambda each: (-conditions[each].silent_s, each)):
        condition = conditions[id_]
        mates = {mate for chain in _chains_of(layout, id_) for mate in chain} - {id_}
        # What a Conflict has left behind only an operator may judge.
        if condition.frozen:
            continue
        # The doubt of a head is settled by what the others of its chain hold: this one, too.
        if any(conditions[mate].doubt for mate in mates) and condition.silent_s < boot_grace_s:
            continue
        # One at a time: several that are missed at once are more likely a broken network.
        if mates & chosen and condition.silent_s < second_s:
            continue
        # With no living unit beside it, it goes from no chain.
        if any(not dead.issuperset(chain) for chain in _chains_of(layout, id_)):
            chosen.add(id_)
    return frozenset(chosen)


def broken_links(
    layout: Layout, conditions: Mapping[UnitId, Condition], accused: Mapping[UnitId, UnitId]
) -> dict[UnitId, UnitId]:
    """Return who is to go because two living units cannot reach each other, and by whose word.

    Args:
        layout: The active layout.
        conditions: Of each of its units.
        accused: Whom a unit's word has cost its place before.
    """
    found: dict[UnitId, UnitId] = {}
    for id_, condition in conditions.items():
        for other in condition.unreachable:
            seen = conditions.get(other)
            if condition.dead or seen is None or seen.dead or not _follows(layout, id_, other):
                continue
            # The later one goes: what it holds, the other one holds as well. But a unit that
            # no longer reaches two different ones in a row has lost its own link.
            before = accused.get(id_)
            found[id_ if before is not None and before != other else other] = id_
    return found


def _follows(layout: Layout, id_: UnitId, other: UnitId) -> bool:
    return any(
        other in chain[chain.index(id_) + 1 :]
        for segment in layout.segments
        for chain in segment.chains
        if id_ in chain
    )


def _chains_of(layout: Layout, id_: UnitId) -> Iterator[tuple[UnitId, ...]]:
    for segment in layout.segments:
        for chain in segment.chains:
            if id_ in chain:
                yield chain


class Detector:
    """What one leading term finds out about the units."""

    def __init__(self, context: TermContext, may_join: Callable[[Unit], bool]) -> None:
        self._context = context
        self._may_join = may_join
        self._lost: set[Key] = set()
        self._accused: dict[UnitId, UnitId] = {}

    def has_lost(self, unit: UnitId) -> None:
        """Note that a unit's answer to a seal shows that it has lost what it held."""
        found = self._context.state.active.unit(unit)
        self._lost.add((found.id, found.incarnation))

    def activated(self, survey: Survey) -> None:
        """Note by whose word units were left out of the layout that is active now."""
        listed = {unit.id for unit in self._context.state.active.units}
        for gone, word in self._links().items():
            if gone in survey.drop:
                self._accused[word] = gone
        self._accused = {word: gone for word, gone in self._accused.items() if word in listed}

    def survey(self) -> Survey:
        """Return how the units are now."""
        layout, settings = self._context.state.active, self._context.settings
        conditions = {unit.id: self._condition(unit) for unit in layout.units}
        links = broken_links(layout, conditions, self._accused)
        for id_ in links:
            known = conditions[id_]
            conditions[id_] = Condition(True, known.silent_s, known.doubt, known.frozen)
        drop = droppable(
            layout,
            conditions,
            second_s=settings.second_dead_s,
            boot_grace_s=settings.boot_grace_s,
        )
        dead = frozenset(id_ for id_, condition in conditions.items() if condition.dead)
        return Survey(
            dead,
            drop,
            self._spares(),
            answering=frozenset(unit.id for unit in layout.units if self._answers(unit)),
            doubtful=frozenset(id_ for id_, condition in conditions.items() if condition.doubt),
            frozen=frozenset(id_ for id_, condition in conditions.items() if condition.frozen),
        )

    def _answers(self, unit: Unit) -> bool:
        context = self._context
        seen = context.core.views.seen(unit)
        return seen is not None and context.now() - seen.heard_at <= context.settings.unit_silent_s

    def _links(self) -> dict[UnitId, UnitId]:
        layout = self._context.state.active
        conditions = {unit.id: self._condition(unit) for unit in layout.units}
        return broken_links(layout, conditions, self._accused)

    def _condition(self, unit: Unit) -> Condition:
        context = self._context
        now, views, settings = context.now(), context.core.views, context.settings
        lost = (unit.id, unit.incarnation) in self._lost
        silent_s = views.silent_s(unit, now)
        seen = views.seen(unit)
        dead = lost or context.core.is_dead(unit, now)
        if seen is None:
            return Condition(dead, silent_s, doubt=False, frozen=False)
        unreachable = views.unreachable(seen, now) if silent_s < settings.unit_silent_s else ()
        return Condition(dead, silent_s, seen.probed.doubt, seen.probed.frozen, unreachable)

    def _spares(self) -> tuple[Unit, ...]:
        """Return the registered units that answer this leader and may hold the cluster's data."""
        context = self._context
        now, views, state = context.now(), context.core.views, context.state
        usable: list[Unit] = []
        for unit in state.registered:
            seen = views.seen(unit)
            if seen is None or views.silent_s(unit, now) > context.settings.unit_silent_s:
                continue
            weaker = (
                state.active.sync is SyncMode.ALWAYS and seen.probed.sync is not SyncMode.ALWAYS
            )
            if not weaker and not seen.probed.frozen and self._may_join(unit):
                usable.append(unit)
        # Who has more of the old entries has less to copy.
        return tuple(sorted(usable, key=lambda unit: (-self._tail(unit), unit.id)))

    def _tail(self, unit: Unit) -> int:
        seen = self._context.core.views.seen(unit)
        return 0 if seen is None else int(seen.probed.local_tail)
