"""The leader's replies to requests about maintenance, and its distribution of the windows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import DURATION_S_MAX, attached_units, detached_units
from corfu.core.effects import Notify
from corfu.messages import (
    AnnounceStop,
    GetMaintenance,
    MaintenanceAction,
    MaintenanceIs,
    MaintenanceShared,
    Message,
    SetMaintenance,
    ShareMaintenance,
    StopAnnounced,
    UnitMaintenance,
)
from corfu.sequencer.events import MaintenanceChanged
from corfu.sequencer.handlers.maintenance import left_ms
from corfu.sequencer.handlers.requests import BusyError, RejectedError
from corfu.sequencer.state.membership import find_replica
from corfu.sequencer.state.model import ReplicaState
from corfu.sequencer.units.planner import UnitSurvey
from corfu.sequencer.units.read_only import joining_units
from corfu.sequencer.units.tracker import known_units
from corfu.text.display import duration_text
from corfu.types import ReplicaId, UnitId

from .context import RetryBackoff, TermContext
from .maintenance import MaintenancePolicy, open_chains, with_leaving


class MaintenanceRequests:
    """Handles the requests of operators and of stopping units, for one leader term."""

    def __init__(
        self, context: TermContext, policy: MaintenancePolicy, survey: Callable[[], UnitSurvey]
    ) -> None:
        self._context = context
        self._policy = policy
        self._survey = survey
        self._windows = context.core.maintenance_handler.windows
        self._sharing: list[asyncio.Task[None]] = []

    def close(self) -> None:
        """Stop sending the windows to the other replicas."""
        for task in self._sharing:
            task.cancel()

    def answer(self, request: AnnounceStop | SetMaintenance | GetMaintenance) -> Message:
        """Return the reply to a request. Its sender polls until the change has taken effect."""
        if isinstance(request, AnnounceStop):
            refusal = self._policy.refuse_stop(request.unit, request.session)
            return StopAnnounced(request.request, self._may_stop(request.unit), refusal)
        if not self._policy.is_settled:
            raise BusyError("the leader has just been elected")
        if isinstance(request, GetMaintenance):
            return self._report(request, self._survey())
        return self._set(request)

    def _set(self, request: SetMaintenance) -> Message:
        context, survey = self._context, self._survey()
        starts = request.action is MaintenanceAction.START
        refusal = _request_problem(context.state, request)
        if refusal is None and starts:
            survey, refusal = _preview_start(context.state, survey, request.units)
        if refusal is not None:
            raise RejectedError(refusal)
        if request.dry_run:
            return self._report(request, survey)
        duration_s = request.duration_ms / 1000 if starts else 0.0
        expiries = {u: at for u, at in self._windows.expiries.items() if u not in request.units}
        if request.action is not MaintenanceAction.END:
            expiries |= dict.fromkeys(request.units, context.now() + duration_s)
        self._policy.publish(expiries)
        change = f"starts {duration_text(duration_s)} of" if starts else "ends the"
        context.log(f"an operator {change} maintenance for units {sorted(request.units)}")
        return self._report(request, self._survey())

    def _may_stop(self, id_: UnitId) -> bool:
        state = self._context.state
        layouts = [state.active] if state.intent is None else [state.active, state.intent.layout]
        return all(unit.id != id_ for layout in layouts for unit in attached_units(layout))

    def _report(self, request: Message, survey: UnitSurvey) -> MaintenanceIs:
        context, policy, state = self._context, self._policy, self._context.state
        known = {unit.id: unit for unit in known_units(state)}
        ids = {unit.id for unit in detached_units(state.active)} - joining_units(state)
        ids |= policy.leaving
        ids.update(filter(policy.has_window, self._windows.expiries))
        units = tuple(self._unit_report(id_, known.get(id_), survey) for id_ in sorted(ids))
        return MaintenanceIs(
            request.request, units, open_chains(state, survey), context.core.rebuild_copied_bytes
        )

    def _unit_report(self, id_: UnitId, unit: Unit | None, survey: UnitSurvey) -> UnitMaintenance:
        policy, expiries = self._policy, self._windows.expiries
        expiry = expiries[id_] if unit is None else policy.expiry(unit)
        return UnitMaintenance(
            id_,
            requested=id_ in expiries,
            left_ms=left_ms(expiry, self._context.now()),
            may_stop=self._may_stop(id_),
            responds=unit is not None and policy.responds(unit, survey),
            refusal=policy.refusals.get(id_, ""),
        )

    def share_windows(self) -> None:
        """Exchange the windows with every other replica, if maintenance was ever used."""
        context = self._context
        self.close()
        if any(self._windows.revision) or detached_units(context.state.active):
            self._sharing = [
                context.spawn(self._share_with(replica.id), "share maintenance windows")
                for replica in context.state.replicas
                if replica.id != context.core.identity.replica
            ]

    async def _share_with(self, id_: ReplicaId) -> None:
        context = self._context
        backoff = RetryBackoff(context)
        while (replica := find_replica(context.state, id_)) is not None:
            table, to = self._windows.table(context.now()), context.core.paxos.address_of(replica)
            message = ShareMaintenance(context.driver.new_request(), table)
            reply = await context.ask(to, message, context.settings.seal_s)
            if isinstance(reply, MaintenanceShared):
                if self._windows.adopt(reply.table, context.now()):
                    context.driver.run([Notify(MaintenanceChanged())])
                return
            await backoff.wait()


def _request_problem(state: ReplicaState, request: SetMaintenance) -> str | None:
    known = {unit.id for unit in known_units(state)} | {gone.unit for gone in state.left}
    if not request.units:
        return "the request names no unit"
    if unknown := sorted({*request.units} - known):
        return f"unit {unknown[0]} is not known: see corfu unit ls"
    starts = request.action is MaintenanceAction.START
    if starts and not 0 < request.duration_ms <= 1000 * DURATION_S_MAX:
        return f"the duration must be above 0, and at most {DURATION_S_MAX // 86_400} days"
    return None


def _preview_start(
    state: ReplicaState, survey: UnitSurvey, ids: tuple[UnitId, ...]
) -> tuple[UnitSurvey, str | None]:
    """Return the survey with these units in maintenance, and why that is refused, if it is."""
    survey = replace(
        survey,
        spares=tuple(unit for unit in survey.spares if unit.id not in ids),
        returning=survey.returning.difference(ids),
    )
    units = [unit for unit in attached_units(state.active) if unit.id in ids]
    survey, refusals = with_leaving(state, survey, units)
    return survey, next(iter(refusals.values()), None)
