"""The leader's decisions on which units leave their chains for maintenance, and which return.

A hand-over takes two epochs. The first removes the unit from the open segment. Once its segments
are closed, the second detaches it. The return also takes two: the unit replaces its substitute in
the open segment, copies what it missed, and joins the older segments. A unit with high packet loss
leaves and returns in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from corfu.cluster.goals import GoalKind
from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import attached_units, detached_units
from corfu.cluster.placement import Chain
from corfu.core.effects import Notify
from corfu.sequencer.events import MaintenanceChanged
from corfu.sequencer.state.copies import copies_of
from corfu.sequencer.state.machine import active_goals
from corfu.sequencer.state.model import ProposeLayout, ReplicaState
from corfu.sequencer.units.admission import without_faulty_units
from corfu.sequencer.units.detached import held_chains, returning_spares
from corfu.sequencer.units.planner import UnitSurvey, plan, planned_chains, rebuilds
from corfu.sequencer.units.read_only import joining_units
from corfu.types import Incarnation, UnitId

from .context import TermContext

_UNSERVING_S = 10.0
"""A unit that registers for this long without answering probes is waiting to be dropped."""


class MaintenancePolicy:
    """Adds the maintenance of units to each survey, for one leader term."""

    def __init__(self, context: TermContext, is_unusable: Callable[[Unit], bool]) -> None:
        self._context = context
        self._is_unusable = is_unusable
        self._handler = context.core.maintenance_handler
        self._began_at = context.now()
        self.leaving: frozenset[UnitId] = frozenset()
        """The units that are handing over, as of the latest survey."""
        self.refusals: dict[UnitId, str] = {}
        """Why units cannot hand over, as of the latest survey."""
        self._refused_stops: dict[UnitId, tuple[Incarnation, str]] = {}
        """The session of each unit that was told to stop without a hand-over, and the reason."""

    @property
    def is_settled(self) -> bool:
        """Whether this leader has had time to hear from the units and the other replicas."""
        return self._context.now() - self._began_at >= self._context.settings.unit_silent_s

    def apply(self, survey: UnitSurvey) -> UnitSurvey:
        """Return the survey with the units that leave, return, or are no longer waited for."""
        state = self._context.state
        detached = detached_units(state.active)
        joining = joining_units(state)
        expired = frozenset(unit.id for unit in detached if self._has_expired(unit, survey))
        ready = [
            unit for unit in detached if unit.id not in expired and self.responds(unit, survey)
        ]
        everyone = replace(
            survey,
            spares=tuple(unit for unit in survey.spares if not self._handler.is_stopping(unit)),
            returning=frozenset(unit.id for unit in ready),
            expired=expired,
        )
        survey = replace(
            everyone,
            spares=tuple(unit for unit in everyone.spares if not self.has_window(unit.id)),
            returning=frozenset(
                unit.id
                for unit in ready
                if ((self.is_settled or unit.id in joining) and not self.has_window(unit.id))
                or _has_last_copy(state, survey, unit)
            ),
        )
        # Rule `maintenance-yields`.
        if survey != everyone and _chain_count(state, survey) < _chain_count(state, everyone):
            survey = everyone
        faults = self._context.core.network_handler.faults(self._context.now())
        avoided = faults.lossy if self._context.settings.replace_slow_units else ()
        lossy = {UnitId(each.server.id) for each in avoided if not each.server.is_replica}
        survey = without_faulty_units(state, survey, faults.broken, lossy)
        survey, self.refusals = with_leaving(state, survey, self._units_to_leave(lossy))
        self.leaving = survey.leaving
        if self.is_settled:
            # An expired window matters only while its unit is detached.
            expiries, ids = self._handler.windows.expiries, {unit.id for unit in detached}
            self.publish({u: at for u, at in expiries.items() if u in ids or self.has_window(u)})
        return survey

    def publish(self, expiries: Mapping[UnitId, float]) -> None:
        """Set the windows. They are stored and shared, together with the current hand-overs."""
        windows, leaving = self._handler.windows, tuple(sorted(self.leaving))
        if (expiries, leaving) != (windows.expiries, windows.leaving):
            windows.change(expiries, leaving, self._context.state.active.epoch)
            self._context.driver.run([Notify(MaintenanceChanged())])

    def refuse_stop(self, id_: UnitId, session: Incarnation) -> str:
        """Return why a process must stop without a hand-over, or "" if it should wait.

        A refusal is final, because the process exits. A later hand-over would detach its successor.
        """
        # A unit that must stay in its chains is needed until the others have handed over.
        if id_ in self.refusals and not self.leaving:
            self._refused_stops[id_] = session, self.refusals[id_]
        refused_session, reason = self._refused_stops.get(id_, (None, ""))
        return reason if refused_session == session else ""

    def _awaits_hand_over(self, unit: Unit) -> bool:
        if not self._handler.is_stopping(unit):
            return False
        reply = self._context.core.tracker.last_reply(unit)
        refused_session, _ = self._refused_stops.get(unit.id, (None, ""))
        return reply is None or reply.probed.session != refused_session

    def has_window(self, id_: UnitId) -> bool:
        """Return True if an operator has put a unit into maintenance, which has not expired."""
        expiry = self._handler.windows.expiries.get(id_)
        return expiry is not None and self._context.now() < expiry

    def responds(self, unit: Unit, survey: UnitSurvey) -> bool:
        """Return True if a unit answers probes, and is not about to stop."""
        is_alive = self._context.is_responsive(unit) and unit.id not in survey.dead
        return is_alive and not self._handler.is_stopping(unit)

    def expiry(self, unit: Unit) -> float:
        """Return the time until which a unit's place is kept if it stays silent."""
        context, now = self._context, self._context.now()
        heard_at = now - context.core.tracker.silent_s(unit, now)
        return self._handler.windows.expiries.get(unit.id, heard_at + context.settings.stop_grace_s)

    def _has_expired(self, unit: Unit, survey: UnitSurvey) -> bool:
        context = self._context
        if self._is_unusable(unit):
            return True
        if unit.id not in survey.dead:
            return False
        if any(reformatted.id == unit.id for reformatted in context.state.registered):
            return True
        # Rule `os-mode-reboot`: such a unit answers no probe until it has been dropped.
        is_waiting = context.core.tracker.registering_s(unit) >= _UNSERVING_S
        is_late = self.is_settled and context.now() >= self.expiry(unit)
        has_failed = unit.id in joining_units(context.state) and not self.has_window(unit.id)
        return (is_waiting or is_late or has_failed) and not _has_last_copy(
            context.state, survey, unit
        )

    def _units_to_leave(self, lossy: Collection[UnitId]) -> list[Unit]:
        """Return the units that should hand over, beginning with those that have started to."""
        layout = self._context.state.active
        opened = {id_ for chain in layout.open_segment.chains for id_ in chain}
        # Followers rarely probe, so a new leader does not know at first which spares are up.
        context = self._context
        knows_spares = self.is_settled or all(map(context.is_responsive, context.state.registered))
        found = [
            unit
            for unit in attached_units(layout)
            if (self._awaits_hand_over(unit) and (knows_spares or unit.id not in opened))
            or ((self.has_window(unit.id) or unit.id in lossy) and self.is_settled)
            # If a hand-over ended halfway, the substitute would copy everything.
            or unit.id in self.leaving.union(self._handler.windows.leaving) - opened
        ]
        return sorted(found, key=lambda unit: (unit.id in opened, unit.id not in self.leaving))


def with_leaving(
    state: ReplicaState, survey: UnitSurvey, units: Iterable[Unit]
) -> tuple[UnitSurvey, dict[UnitId, str]]:
    """Return the survey with those units that may hand over, and why the others may not."""
    refusals: dict[UnitId, str] = {}
    for unit in units:
        after = replace(survey, leaving=survey.leaving | {unit.id})
        if (refusal := _leave_refusal(state, survey, after, unit)) is None:
            survey = after
        else:
            refusals[unit.id] = refusal
    return survey, refusals


def _leave_refusal(
    state: ReplicaState, before: UnitSurvey, after: UnitSurvey, unit: Unit
) -> str | None:
    name, chains = f"unit {unit.id}", held_chains(state, unit)
    goals = active_goals(state, *GoalKind)
    if goal := next((goal for goal in goals if unit.id in goal.units), None):
        return f"{name} is part of the {goal}: wait until that is done"
    if unit.id in after.dead and unit in state.active.chain_units(state.closed_until_of(unit.id)):
        return f"{name} does not answer, so it cannot hand over: start it"
    if unsure := sorted(
        {id_ for chain in chains for id_ in chain} & (after.doubtful | after.frozen)
    ):
        return f"unit {unsure[0]} is in doubt or saw a conflict: see corfu status"
    if not _all_served(chains, after.dead | after.leaving):
        return f"no other running unit has all entries of {name}"
    if _chain_count(state, after) < max(1, _chain_count(state, before)):
        least = state.active.min_replicas
        return f"without {name}, new entries would have fewer than {least} copies: add a spare"
    return None


def open_chains(state: ReplicaState, survey: UnitSurvey) -> tuple[Chain, ...]:
    """Return the open chains of the layout that a survey leads to."""
    return plan(state, survey, state.active.leader).open_chains


def _chain_count(state: ReplicaState, survey: UnitSurvey) -> int:
    """Return the number of open and read-only chains; 0 if none is open."""
    planned = planned_chains(state, survey)
    return len(planned.newest) if planned.opened else 0


def _all_served(chains: Iterable[Chain], without: Collection[UnitId]) -> bool:
    return all(any(id_ not in without for id_ in chain) for chain in chains)


def _has_last_copy(state: ReplicaState, survey: UnitSurvey, unit: Unit) -> bool:
    return not _all_served(held_chains(state, unit), survey.dead)


def maintenance_step(
    state: ReplicaState, survey: UnitSurvey, proposal: ProposeLayout
) -> str | None:
    """Describe the step of a hand-over or a return that a changed layout takes, if any."""
    layout = state.active
    opened = {id_ for chain in layout.open_segment.chains for id_ in chain}
    kept = {id_ for chains in proposal.chains_below for chain in chains for id_ in chain}
    tasks = rebuilds(state)
    copied = {task.unit for task in tasks} if all(t.reached >= t.end for t in tasks) else set()
    joining = {id_ for chain in proposal.open_chains for id_ in chain} - opened
    returning = {unit.id for unit in returning_spares(state, survey.spares, survey.retained)}
    copying = joining_units(state)
    steps = {
        "have the last copy of entries": {copy.unit for copy in copies_of(proposal)},
        "return with their entries": returning & joining,
        "hand over for maintenance": survey.leaving & opened,
        "are detached for maintenance": survey.leaving - kept,
        "return from maintenance": survey.returning - copying,
        "did not return from maintenance": survey.expired - copying,
        "have copied a read-only chain": copying & kept,
        "failed while they copied a read-only chain": copying & survey.expired,
        "have caught up": {unit.id for unit in copied} & survey.returned,
        "join during a maintenance": joining if detached_units(layout) else set(),
    }
    return next((f"units {sorted(ids)} {step}" for step, ids in steps.items() if ids), None)
