"""Making an epoch: reach the units, state the intent, seal, activate, install.

Sources: CORFU, NSDI 2012, section 3.3 (sealing a projection); Vertical Paxos (2009) for a
configuration that is chosen before and made active after the old one is stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from corfu.config import WINDOW_OFFSETS_MAX
from corfu.layout import Layout, Leader, Unit
from corfu.messages import Install, Installed, Probed, Reason, Refused, Seal, Sealed
from corfu.sequencer.state.machine import successor
from corfu.sequencer.state.model import ActivateLayout, ProposeLayout, SealedUnit
from corfu.sequencer.units.planner import UnitSurvey, plan
from corfu.sequencer.units.tracker import probe_of
from corfu.types import Epoch, Incarnation, Offset, UnitId

from .context import RetryBackoff, TermContext
from .failure_detector import FailureDetector
from .seal_check import seal_problems

_PLAN_POLL_S = 0.02
"""How often it is looked whether those who do not answer are wanted still."""

_HAND_OVER_AFTER = 3
"""Failed attempts before a leader that others could replace with success makes room."""

_Attempt = Callable[[Unit], Awaitable[bool]]


class Reconfigurator:
    """Makes one epoch after another, for one leading term."""

    def __init__(self, context: TermContext, detector: FailureDetector) -> None:
        self._context = context
        self._detector = detector
        self._logged: set[str] = set()

    def plan(self) -> tuple[UnitSurvey, ProposeLayout]:
        """Return how the units are now, and the layout to propose for that."""
        state, core = self._context.state, self._context.core
        survey = self.survey()
        proposal = plan(state, survey, Leader(core.identity.replica, core.ballot))
        return survey, self._with_current_addresses(proposal)

    def _with_current_addresses(self, proposal: ProposeLayout) -> ProposeLayout:
        return replace(proposal, units=tuple(map(self._context.locate, proposal.units)))

    def survey(self) -> UnitSurvey:
        """Return how the units are now."""
        return self._detector.survey()

    def has_droppable_unit(self) -> bool:
        """Tell whether a unit is to be left out now."""
        return bool(self.survey().drop)

    async def create_epoch(self, reason: str) -> dict[UnitId, Sealed]:
        """Make a new epoch active; returns what its units answered to the seal.

        Goes on until it succeeds: a unit that cannot be sealed is left out as soon as the rules
        allow it, and waited for until then.
        """
        context = self._context
        context.log(f"a new epoch is needed: {reason}")
        backoff = RetryBackoff(context)
        while True:
            survey, proposal = self.plan()
            units = successor(context.state, proposal).chain_units(context.state.closed_until)
            # No intent before all answer, or epochs storm.
            if not await self._retry_for_all(units, self._probe, "reached"):
                continue
            # That took its time. What is given up cannot be taken back, so it is looked at last:
            # a unit that answers by now is not gone.
            if self.plan()[1].abandoned != proposal.abandoned:
                continue
            # A name may have been found only now.
            outcome = await context.decide(self._with_current_addresses(proposal))
            intent = context.state.intent
            if not outcome.accepted or intent is None:
                context.log(f"the new layout was rejected: {outcome.reason}")
                await backoff.wait()
                continue
            sealed = await self._seal_chains(intent.layout)
            if sealed is not None and await self._activate(intent.layout, sealed):
                self._logged.clear()
                self._detector.record_activation(survey)
                context.core.record_epoch_reason(intent.layout.epoch, reason)
                self._log_activation(intent.layout, survey)
                return sealed
            await backoff.wait()

    def _log_activation(self, layout: Layout, survey: UnitSurvey) -> None:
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
            self._log_once(
                f"another folder than that of unit {unit.id} is at {unit.address}: start the one "
                f"with the incarnation {unit.incarnation.hex()}; in a new cluster, make the "
                "bootstrap anew with what the formats of the units have printed"
            )
        return isinstance(answer, Probed)

    async def _retry_for_all(self, units: tuple[Unit, ...], attempt: _Attempt, what: str) -> bool:
        """Repeat `attempt` for each unit until it has succeeded once for all.

        Returns False as soon as a unit that lacks is no longer part of the plan.
        """
        context = self._context
        backoff = RetryBackoff(context)
        missing = units
        failures = 0
        while missing:
            missing = await self._attempt(missing, attempt)
            if not missing:
                return True
            if self._any_unplanned(missing):
                return False
            failures += 1
            names = ", ".join(f"{unit.id} at {unit.address}" for unit in missing)
            self._log_once(f"waiting: no epoch can be made before these units are {what}: {names}")
            if failures >= _HAND_OVER_AFTER:
                self._hand_over(missing)
            if await backoff.wait(until=partial(self._any_unplanned, missing)):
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
                _, pending = await asyncio.wait(pending, timeout=_PLAN_POLL_S)
                if pending and self._any_unplanned(tuple(tasks[each] for each in pending)):
                    break
            return tuple(u for task, u in tasks.items() if not task.done() or not task.result())
        finally:
            for task in tasks:
                task.cancel()

    def _any_unplanned(self, units: tuple[Unit, ...]) -> bool:
        """Tell whether one of these units would be no part of a layout planned now."""
        layout = successor(self._context.state, self.plan()[1])
        wanted = layout.chain_units(self._context.state.closed_until)
        return any(unit not in wanted for unit in units)

    def _hand_over(self, missing: tuple[Unit, ...]) -> None:
        """Stop leading if another replica reaches what this one cannot."""
        context, settings = self._context, self._context.settings
        within_s = settings.unit_silent_s
        now = context.now()
        unseen = [u for u in missing if not self._replied_since(u, now - within_s)]
        if any(context.core.tracker.reached_by_others(u, now, within_s) for u in unseen):
            context.log("other replicas reach units that this one does not: it hands over")
            rest_s = 4 * settings.election_s_max
            context.driver.run(context.core.step_down(now, rest_s))

    def _replied_since(self, unit: Unit, since: float) -> bool:
        last_reply = self._context.core.tracker.last_reply(unit)
        return last_reply is not None and last_reply.heard_at >= since

    async def seal(self, unit: Unit, epoch: Epoch) -> Sealed | Refused | None:
        """Seal a unit; None if it did not answer, or another incarnation did.

        One that refuses because it has lost what it held counts as dead from then on.
        """
        context = self._context
        last_reply = context.core.tracker.last_reply(unit)
        reply = (
            None
            if last_reply is None
            else await _seal_process(context, unit, last_reply.probed.session, epoch)
        )
        if last_reply is None or (isinstance(reply, Refused) and reply.reason is Reason.RESTARTED):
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
            self._detector.mark_state_lost(unit.id)
            self._log_once(f"ALARM: unit {unit.id} refuses to be sealed: LOST_STATE")
        elif isinstance(reply, Refused) and reply.reason is not Reason.STALE_EPOCH:
            self._log_once(f"unit {unit.id} refuses to be sealed: {reply.reason.name}")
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
        if not await self._retry_for_all(units, attempt, "sealed"):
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
            self._log_once(
                f"units {sorted(back)} were to be abandoned, and answer: not without them"
            )
            return False
        problems = seal_problems(context.state, layout, sealed)
        if problems:
            # To activate would let a unit that has lost values decide about them.
            self._log_once("ALARM: " + "; ".join(problem.text for problem in problems))
            for problem in problems:
                if problem.lost is not None and problem.lost in before:
                    self._detector.mark_state_lost(problem.lost)
            return False
        first = layout.first_offset
        window = min(2 * context.settings.window_offsets_min, WINDOW_OFFSETS_MAX)
        until = Offset(first + window) if layout.open_segment.chains else first
        units = tuple(SealedUnit(a.unit, a.incarnation) for a in sealed.values())
        outcome = await context.decide(ActivateLayout(layout.epoch, units, until))
        if not outcome.accepted:
            context.log(f"the activation was rejected: {outcome.reason}")
        return outcome.accepted

    def _log_once(self, text: str) -> None:
        """Log a text once, not at each retry."""
        if text not in self._logged:
            self._logged.add(text)
            self._context.log(text)


async def _seal_process(
    context: TermContext, unit: Unit, session: Incarnation, epoch: Epoch
) -> Sealed | Refused | None:
    state = context.state
    message = Seal(
        context.driver.new_request(), epoch, unit.id, unit.incarnation, session,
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
    message = probe_of(unit, context.state, context.driver.new_request())
    reply = await context.ask(unit.address, message, budget_s)
    if not isinstance(reply, Probed):
        return reply if isinstance(reply, Refused) else None
    if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
        return None
    context.core.tracker.record_reply(reply, asked_at, context.now())
    return reply


async def install(context: TermContext, unit: Unit, layout: Layout) -> bool:
    """Install the active layout at a unit; returns if it said that it did."""
    state = context.state
    # Activated layouts only: a unit must never serve an epoch that could still be replaced.
    assert layout == state.active
    message = Install(
        context.driver.new_request(), unit.id, unit.incarnation, layout,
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
