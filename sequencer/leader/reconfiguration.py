"""Reconfiguration, which creates a new epoch: probe, propose, seal, activate, install.

Sources: CORFU, NSDI 2012, section 3.2.1 (sealing a projection); Vertical Paxos (2009), for a
configuration that is chosen first and activated only after the old one has been stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import asdict, replace

from corfu.cluster.layout import Layout, Leader, Unit
from corfu.cluster.placement import Chain, Move
from corfu.config import WINDOW_OFFSETS_MAX
from corfu.messages import Install, Installed, Probed, Reason, Refused, Seal, Sealed
from corfu.sequencer.handlers.outdated_state import LOST_OWN_STATE
from corfu.sequencer.state.commands import has_skipped
from corfu.sequencer.state.copies import copies_of
from corfu.sequencer.state.machine import successor
from corfu.sequencer.state.model import (
    ActivateLayout,
    ActivateLiveChains,
    ActivateWithBounds,
    Noop,
    ProposeLayout,
    ProposeWithSkip,
    SealedUnit,
)
from corfu.sequencer.state.unsealed import units_to_seal, unsealed_units
from corfu.sequencer.units.planner import UnitSurvey, plan
from corfu.sequencer.units.shared_addresses import with_distinct_addresses
from corfu.sequencer.units.tracker import probe_of
from corfu.types import Epoch, Incarnation, Offset, UnitId

from .archive import ask_to_use_archive
from .bounds import raised_bounds
from .context import RetryBackoff, TermContext
from .down_chains import why_chains_need_seals, with_down_chains
from .failure_detector import FailureDetector
from .maintenance import MaintenancePolicy
from .placement import PlacementRepair, with_move
from .restored_folder import find_forgotten_state
from .retained import RetainedTracker
from .return_grace import ReturnGrace
from .seal_check import seal_problems
from .space_monitor import SpaceMonitor

_PLAN_POLL_S = 0.02
"""How often a wait for silent units checks whether the plan still includes them."""

_LOCATIONS_S = 0.2
"""Longest delay of an epoch by units that have not reported their machine and zone."""

_Attempt = Callable[[Unit], Awaitable[bool]]


class Reconfigurator:
    """Creates the epochs of one leader term, one after another."""

    def __init__(
        self,
        context: TermContext,
        detector: FailureDetector,
        placement: PlacementRepair,
        retained: RetainedTracker,
        space: SpaceMonitor,
    ) -> None:
        self.space = space
        self._placement = placement
        self._context = context
        self._detector = detector
        self.retained = retained
        self.return_grace = ReturnGrace(context, retained)
        self.maintenance = MaintenancePolicy(context, detector.is_unusable)
        self._logged: set[str] = set()
        self._forgotten: str | None = None
        """What a unit knows and this replica has lost. The unit may not report it again."""
        self.skip_until = Offset(0)
        """The highest offset that a promotion has asked this leader to skip to."""

    @property
    def is_skip_due(self) -> bool:
        """Whether the next epoch must skip offsets."""
        return not has_skipped(self._context.state, self._context.core.directory, self.skip_until)

    def plan(self) -> tuple[UnitSurvey, ProposeLayout]:
        """Return the current assessment of the units, and the layout to propose for it."""
        state, core = self._context.state, self._context.core
        survey = self.space.without_small_spares(self.survey())
        proposal = plan(state, survey, Leader(core.identity.replica, core.ballot))
        if (move := self._placement.update(survey, proposal)) is not None:
            proposal = with_move(proposal, survey, move)
        return survey, self._with_current_addresses(proposal)

    def _with_current_addresses(self, proposal: ProposeLayout) -> ProposeLayout:
        segments = (*proposal.chains_below, proposal.open_chains)
        return replace(proposal, units=self._located(proposal.units, segments))

    def _located(
        self, units: Sequence[Unit], segments: Iterable[Sequence[Chain]]
    ) -> tuple[Unit, ...]:
        context = self._context
        replies = filter(None, map(context.core.tracker.last_reply, units))
        heard_at = {reply.probed.unit: reply.heard_at for reply in replies}
        return with_distinct_addresses([*map(context.locate, units)], segments, heard_at)

    def has_moved(self, unit: Unit) -> bool:
        """Return True if the next layout would list a unit of the active one at another address."""
        if self._context.locate(unit) == unit:
            return False
        layout = self._context.state.active
        return unit not in self._located(layout.units, (each.chains for each in layout.segments))

    def survey(self) -> UnitSurvey:
        """Return the current assessment of the units."""
        survey = replace(self._detector.survey(), locations=self._placement.tracker.locations)
        survey = replace(survey, spaces=self.space.spaces(survey.dead))
        survey = self.maintenance.apply(self.retained.apply(survey))
        return with_down_chains(self._context, survey, self._detector.is_unusable)

    @property
    def due_move(self) -> Move | None:
        """The placement move that the latest plan contains, if any."""
        return self._placement.move

    def has_droppable_unit(self) -> bool:
        """Return True if a dead unit may be dropped now."""
        return bool(self.survey().drop)

    async def create_epoch(self, reason: str) -> dict[UnitId, Sealed]:
        """Create and activate a new epoch; return the seal replies of its units.

        Retries until it succeeds. A unit that cannot be sealed is waited for until the failure
        detector allows dropping it, or its whole chain may stay unsealed.
        """
        context = self._context
        context.log(f"a new epoch is needed: {reason}")
        backoff = RetryBackoff(context)
        has_waited = False
        while True:
            survey, proposal = self.plan()
            lacks_locations = not has_waited and self._lacks_locations(survey, proposal)
            units = self._units_to_seal(survey, proposal)
            # Propose nothing until all units reply; otherwise each retry would use up an epoch.
            if not await self._retry_for_all(units, self.may_seal, "reached"):
                continue
            if lacks_locations:
                has_waited = True
                await self._wait_for_locations()
                continue
            if await self._has_lost_state(units):
                await backoff.wait()
                continue
            # Probing took time, and abandoning a unit is irreversible. Check again, since a unit
            # that replies by now must not be abandoned.
            latest = self.plan()[1]
            if (latest.abandoned, copies_of(latest)) != (proposal.abandoned, copies_of(proposal)):
                continue
            # A unit's host name may have been resolved only now.
            proposal = self._with_current_addresses(proposal)
            if self.is_skip_due and not copies_of(proposal):
                proposal = ProposeWithSkip(**asdict(proposal), first_offset=self.skip_until)
            outcome = await context.decide(proposal)
            intent = context.state.intent
            if not outcome.accepted or intent is None:
                context.log(f"the new layout was rejected: {outcome.reason}")
                await backoff.wait()
                continue
            before = context.state.active
            sealed = await self._seal_chains(intent.layout, survey.down)
            if sealed is not None and await self._activate(intent.layout, sealed):
                self._logged.clear()
                # The cause of a hand-over may have ended while this epoch was being created.
                self.maintenance.leaving |= survey.leaving
                self.return_grace.record_drops(before, survey.drop)
                self._detector.record_activation(survey)
                listed = (unit.id for unit in intent.layout.units)
                released = survey.answering.difference(listed, survey.dead, context.state.drained)
                context.core.maintenance_handler.record_released(sorted(released), context.now())
                context.core.record_epoch_reason(intent.layout.epoch, reason)
                self._log_activation(intent.layout, survey)
                return sealed
            await backoff.wait()

    def _lacks_locations(self, survey: UnitSurvey, proposal: ProposeLayout) -> bool:
        """Return True if a plan has chosen among spares without knowing where all units are."""
        state = self._context.state
        if len(state.registered) < 2 or all(map(state.listed, proposal.units)):
            return False
        units = {unit.id for unit in (*proposal.units, *survey.spares)} - survey.dead
        return not units <= survey.locations.keys()

    async def _wait_for_locations(self) -> None:
        """Wait briefly for the locations, which a new leader must request (rule `best-spares`)."""
        context = self._context
        until = context.now() + _LOCATIONS_S
        while self._lacks_locations(*self.plan()) and context.now() < until:
            await context.driver.sleep(_PLAN_POLL_S)

    async def _has_lost_state(self, units: tuple[Unit, ...]) -> bool:
        """Return True, with an alarm, if units know more than the replicas, such as a later epoch.

        Rule `lost-state-touches-nothing`: further intents would reach that epoch, and the intact
        units would then be sealed, and look damaged.
        """
        context = self._context
        replies = filter(None, map(context.core.tracker.last_reply, units))
        epochs = {reply.probed.unit: reply.probed.epoch for reply in replies}
        if max(epochs.values(), default=0) <= context.state.last_epoch:
            self._forgotten = self._forgotten or await find_forgotten_state(context, units)
            if self._forgotten is not None:
                self._log_once(f"ALARM: a unit is ahead ({self._forgotten}): {LOST_OWN_STATE}")
            return self._forgotten is not None
        # A leader that is merely deposed gets no command chosen.
        await context.decide(Noop())
        if ahead := [id_ for id_, epoch in epochs.items() if epoch > context.state.last_epoch]:
            self._log_once(f"ALARM: units {ahead} know a later epoch: {LOST_OWN_STATE}")
        return bool(ahead)

    def _log_activation(self, layout: Layout, survey: UnitSurvey) -> None:
        context = self._context
        chains = " ".join(
            "-".join(str(id_) for id_ in chain) for chain in layout.open_segment.chains
        )
        gone = sorted(survey.drop - {unit.id for unit in layout.units})
        without = f", without the units {gone}" if gone else ""
        context.log(f"epoch {layout.epoch} is active, chains {chains or 'none'}{without}")
        if unsealed := sorted(unsealed_units(context.state)):
            context.log(
                f"ALARM: the chains of units {unsealed} are down: reads of their offsets wait, and "
                f"nothing from offset {context.state.closed_until} on is trimmed or archived"
            )

    async def may_seal(self, unit: Unit) -> bool:
        """Return True if a unit answers a probe."""
        answer = await probe(self._context, unit, self._context.settings.seal_s)
        if isinstance(answer, Refused) and answer.reason is Reason.WRONG_INCARNATION:
            self._log_once(
                f"unit {unit.id} has the wrong folder at {unit.address}: start the one "
                f"with the incarnation {unit.incarnation.hex()}; in a new cluster, repeat the "
                "bootstrap with the output of corfu-storage format"
            )
        return isinstance(answer, Probed)

    async def _retry_for_all(self, units: tuple[Unit, ...], attempt: _Attempt, what: str) -> bool:
        """Retry `attempt` until it has succeeded once for every unit.

        Returns False as soon as a unit that has not succeeded is no longer part of the plan.
        """
        context = self._context
        backoff = RetryBackoff(context)
        missing = units
        while missing:
            missing = await self._attempt(missing, attempt)
            if not missing:
                return True
            if self._any_unplanned(missing):
                return False
            names = ", ".join(f"{unit.id} at {unit.address}" for unit in missing)
            self._log_once(f"waiting: no epoch can be made before these units are {what}: {names}")
            if (cause := why_chains_need_seals(context, self.survey())) is not None:
                self._log_once(f"the other chains cannot get a new epoch: {cause}")
            if await backoff.wait(until=partial(self._any_unplanned, missing)):
                return False
        return True

    async def _attempt(self, units: tuple[Unit, ...], attempt: _Attempt) -> tuple[Unit, ...]:
        """Run `attempt` for all units concurrently; return the units for which it failed.

        Stops early if a unit that is still pending is no longer part of the plan.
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
        """Return True if a layout planned now would need no seal from one of these units."""
        wanted = self._units_to_seal(*self.plan())
        return any(unit not in wanted for unit in units)

    def _units_to_seal(self, survey: UnitSurvey, proposal: ProposeLayout) -> tuple[Unit, ...]:
        state = self._context.state
        return units_to_seal(state, successor(state, proposal), survey.down)

    async def seal(self, unit: Unit, epoch: Epoch) -> Sealed | Refused | None:
        """Seal a unit; return None if it did not reply, or another incarnation did.

        A unit that refuses because it has lost its data counts as dead from then on.
        """
        context = self._context
        last_reply = context.core.tracker.last_reply(unit)
        reply = (
            None
            if last_reply is None
            else await _seal_process(context, unit, last_reply.probed.session, epoch)
        )
        if last_reply is None or (isinstance(reply, Refused) and reply.reason is Reason.RESTARTED):
            # A seal is addressed to one process (session) of the unit. Probe first, because this
            # leader has not heard from the current one.
            found = await probe(context, unit, context.settings.seal_s)
            reply = (
                await _seal_process(context, unit, found.session, epoch)
                if isinstance(found, Probed)
                else None
            )
        if isinstance(reply, Refused) and reply.reason is Reason.LOST_STATE:
            # The unit now counts as dead, and the next plan leaves it out.
            self._detector.mark_state_lost(unit.id)
            self._log_once(f"ALARM: unit {unit.id} refuses to be sealed: LOST_STATE")
        elif isinstance(reply, Refused) and reply.reason is not Reason.STALE_EPOCH:
            self._log_once(f"unit {unit.id} refuses to be sealed: {reply.reason.name}")
        return reply

    async def _seal_chains(
        self, layout: Layout, down: frozenset[UnitId]
    ) -> dict[UnitId, Sealed] | None:
        """Seal the live chains that can still change; return None if a new intent is needed."""
        sealed: dict[UnitId, Sealed] = {}
        stale: list[UnitId] = []

        async def attempt(unit: Unit) -> bool:
            reply = await self.seal(unit, layout.epoch)
            if isinstance(reply, Sealed):
                sealed[unit.id] = reply
            elif isinstance(reply, Refused) and reply.reason is Reason.STALE_EPOCH:
                # The unit is sealed for a higher epoch, whose intent has replaced this one or will.
                stale.append(unit.id)
                return True
            return isinstance(reply, Sealed)

        units = units_to_seal(self._context.state, layout, down)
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
            # Sealing may have taken long. An intent can still be replaced by one that keeps this
            # unit's entries, but after activation they are LOST.
            self._log_once(
                f"units {sorted(back)} respond again, so they are not abandoned: "
                "if their disks are gone, stop them first"
            )
            return False
        problems = seal_problems(context.state, layout, sealed)
        if problems:
            # Activating would let a unit that has lost values decide those offsets again.
            self._log_once("ALARM: " + "; ".join(problem.text for problem in problems))
            for problem in problems:
                if problem.lost is not None and problem.lost in before:
                    self._detector.mark_state_lost(problem.lost)
            return False
        first = layout.first_offset
        window = min(2 * context.settings.window_offsets_min, WINDOW_OFFSETS_MAX)
        until = Offset(first + window) if layout.open_segment.chains else first
        units = tuple(SealedUnit(a.unit, a.incarnation) for a in sealed.values())
        is_whole = all(
            unit.id in sealed for unit in units_to_seal(context.state, layout, frozenset())
        )
        kind = ActivateLayout if is_whole else ActivateLiveChains
        command = kind(layout.epoch, units, until)
        if bounds := tuple(raised_bounds(context.state, layout, sealed)):
            command = ActivateWithBounds(layout.epoch, units, until, bounds)
        outcome = await context.decide(command)
        if not outcome.accepted:
            context.log(f"the activation was rejected: {outcome.reason}")
        return outcome.accepted

    def _log_once(self, text: str) -> None:
        """Log a line once, instead of at every retry."""
        if text not in self._logged:
            self._logged.add(text)
            self._context.log(text)


async def _seal_process(
    context: TermContext, unit: Unit, session: Incarnation, epoch: Epoch
) -> Sealed | Refused | None:
    # Rule `stop-entry`. A process serves nothing before its seal, so it need not store this.
    if context.core.directory.has_archive and not await ask_to_use_archive(context, unit, session):
        return None
    state = context.state
    message = Seal(
        context.driver.new_request(), epoch, unit.id, unit.incarnation, session,
        state.sealed_epoch(unit.id, unit.incarnation),
        state.trim_mark, state.closed_until_of(unit.id), state.lost,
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
    """Probe a unit and record its reply.

    Returns Refused if another incarnation is at its address, and None if there is no reply.
    """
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
    """Install the active layout at a unit; return True if the unit acknowledged it."""
    state = context.state
    # Only activated layouts: a unit must never serve an epoch that could still be replaced.
    assert layout == state.active
    message = Install(
        context.driver.new_request(), unit.id, unit.incarnation, layout,
        state.trim_mark, state.closed_until_of(unit.id), context.core.window_end, state.lost,
    )  # fmt: skip
    reply = await context.ask(unit.address, message, context.settings.seal_s)
    if isinstance(reply, Refused) and reply.reason in (Reason.OTHER_LAYOUT, Reason.SYNC_MODE):
        context.log(f"ALARM: unit {unit.id} refuses the layout: {reply.reason.name}")
    return (
        isinstance(reply, Installed)
        and reply.epoch == layout.epoch
        and (reply.unit, reply.incarnation) == (unit.id, unit.incarnation)
    )
