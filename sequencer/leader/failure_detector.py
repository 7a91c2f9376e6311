"""Failure detection: which storage units are dead, and which the next layout may drop.

The rules are pure functions. `FailureDetector` applies them to the probe results of the leader and
the other replicas. Detection affects only availability, never safety: dropping a live unit by
mistake costs a catch-up, but no data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.generations import generation_of, is_other_generation
from corfu.cluster.layout import Layout, Unit
from corfu.cluster.maintenance import detached_units
from corfu.sequencer.units.planner import UnitSurvey, plan
from corfu.sequencer.units.tracker import UnitKey
from corfu.types import SyncMode, UnitId

from .context import TermContext
from .network_monitor import NetworkMonitor

_PATIENCE_TIMES = 2.0
"""After a mistaken drop, units must be silent for this many times that unit's delay."""

_AFTER_MAINTENANCE_S = 10.0
"""How long after the return of a unit from maintenance the others may still be overloaded."""


class UnitCondition(Struct, frozen=True):
    """The health of one storage unit.

    Attributes:
        dead: A majority of replicas cannot reach the unit, the leader has long been unable to, or
            it has lost its data.
        silent_s: How long ago the leader last heard from it.
        doubt: It is a head with unresolved damage or doubt.
        frozen: It saw a Conflict.
        unreachable: Successors in its chains that it cannot reach, although the leader can.
    """

    dead: bool
    silent_s: float
    doubt: bool
    frozen: bool
    unreachable: tuple[UnitId, ...] = ()


def droppable(
    layout: Layout,
    conditions: Mapping[UnitId, UnitCondition],
    *,
    second_s: float,
    boot_grace_s: float,
) -> frozenset[UnitId]:
    """Return the dead units that the next layout may drop.

    Args:
        layout: The active layout.
        conditions: The condition of each unit of the layout.
        second_s: How long a unit must be silent to be dropped together with another unit of its
            chain.
        boot_grace_s: How long a unit must be silent if it is needed to resolve another unit's
            doubt.
    """
    dead = {id_ for id_, condition in conditions.items() if condition.dead}
    chosen: set[UnitId] = set()
    # Consider the unit that has been silent longest first.
    for id_ in sorted(dead, key=lambda each: (-conditions[each].silent_s, each)):
        condition = conditions[id_]
        peers = {peer for chain in _chains_of(layout, id_) for peer in chain} - {id_}
        # Only an operator may judge a unit that saw a Conflict.
        if condition.frozen:
            continue
        # A head's doubt is resolved from the other units of its chain, including this one.
        if any(conditions[peer].doubt for peer in peers) and condition.silent_s < boot_grace_s:
            continue
        # Drop one unit of a chain at a time: several silent units suggest a network fault.
        if peers & chosen and condition.silent_s < second_s:
            continue
        # A unit can leave a chain only if that chain has a live unit.
        if any(not dead.issuperset(chain) for chain in _chains_of(layout, id_)):
            chosen.add(id_)
    return frozenset(chosen)


def broken_links(
    layout: Layout, conditions: Mapping[UnitId, UnitCondition], accused: Mapping[UnitId, UnitId]
) -> dict[UnitId, UnitId]:
    """Return the units to drop because of a broken link between two live units.

    The result maps each unit to drop to the unit that reported the link.

    Args:
        layout: The active layout.
        conditions: The condition of each unit of the layout.
        accused: For each reporter, the unit that was last dropped because of its report.
    """
    found: dict[UnitId, UnitId] = {}
    for id_, condition in conditions.items():
        for other in condition.unreachable:
            reply = conditions.get(other)
            if condition.dead or reply is None or reply.dead or not _follows(layout, id_, other):
                continue
            # Drop the later unit, since the earlier one holds all of its entries. But if a unit
            # fails to reach two different successors in a row, its own link is at fault.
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


class FailureDetector:
    """Assesses the storage units for one leader term, from probe and seal replies."""

    def __init__(
        self, context: TermContext, may_join: Callable[[Unit], bool], network: NetworkMonitor
    ) -> None:
        self._network = network
        self._context = context
        self._may_join = may_join
        self._lost: set[UnitKey] = set()
        self._accused: dict[UnitId, UnitId] = {}
        self._reported: dict[UnitId, UnitId] = {}
        """The results of `broken_links` since the last activation."""
        self._port_closed_at: dict[UnitKey, float] = {}
        self._checking: set[UnitKey] = set()
        self._logged_patience_s = 0.0
        self._maintenance_seen_at = -math.inf

    def mark_state_lost(self, unit: UnitId) -> None:
        """Mark a unit as dead because its seal reply shows that it has lost its data."""
        found = self._context.state.active.unit(unit)
        self._lost.add((found.id, found.incarnation))

    def is_unusable(self, unit: Unit) -> bool:
        """Return True if a unit has lost its data, although it may answer."""
        return (unit.id, unit.incarnation) in self._lost

    def record_activation(self, survey: UnitSurvey) -> None:
        """Record which link reports caused units to be dropped from the new active layout."""
        listed = {unit.id for unit in self._context.state.active.units}
        for dropped, reporter in self._reported.items():
            if dropped in survey.drop:
                self._accused[reporter] = dropped
        self._reported = {}
        self._accused = {
            reporter: dropped for reporter, dropped in self._accused.items() if reporter in listed
        }

    def survey(self) -> UnitSurvey:
        """Return the current assessment of all units."""
        layout, settings = self._context.state.active, self._context.settings
        if detached_units(layout):
            self._maintenance_seen_at = self._context.now()
        conditions = {unit.id: self._condition(unit) for unit in layout.units}
        links = broken_links(layout, conditions, self._accused)
        for id_, reporter in links.items():
            self._record_link(id_, reporter, conditions)
            known = conditions[id_]
            conditions[id_] = UnitCondition(True, known.silent_s, known.doubt, known.frozen)
        drop = droppable(
            layout,
            conditions,
            second_s=settings.second_dead_s,
            boot_grace_s=settings.boot_grace_s,
        )
        dead = frozenset(id_ for id_, condition in conditions.items() if condition.dead)
        survey = UnitSurvey(
            dead,
            drop,
            self._spares(),
            answering=frozenset(
                unit.id for unit in layout.units if self._context.is_responsive(unit)
            ),
            doubtful=frozenset(id_ for id_, condition in conditions.items() if condition.doubt),
            frozen=frozenset(id_ for id_, condition in conditions.items() if condition.frozen),
        )
        return self._without_hasty_drops(survey, links) if drop else survey

    def _without_hasty_drops(self, survey: UnitSurvey, links: dict[UnitId, UnitId]) -> UnitSurvey:
        """Postpone the drops that overload could have caused: rule `eviction-cannot-cascade`."""
        state, settings = self._context.state, self._context.settings
        patience_s = self._patience_s()
        if self._may_be_overloaded(survey.drop):
            patience_s = max(patience_s, settings.second_dead_s)
        survey = self._dropping_after(patience_s, survey, links)
        was_writable = survey.drop and state.active.open_segment.chains
        if was_writable and not plan(state, survey, state.active.leader).open_chains:
            return self._dropping_after(settings.last_chain_dead_s, survey, links)
        return survey

    def _may_be_overloaded(self, drop: frozenset[UnitId]) -> bool:
        """Return True if other units reply late, or load the cluster by leaving or returning."""
        now, tracker = self._context.now(), self._context.core.tracker
        return (
            not drop.issuperset(tracker.slow_units(now))
            or now - self._maintenance_seen_at < _AFTER_MAINTENANCE_S
            or all(map(self._is_in_silent_chain, drop))
        )

    def _is_in_silent_chain(self, id_: UnitId) -> bool:
        """Return True if a unit's whole chain is silent, as during a commit on slow disks.

        Dropping the unit that times out first would not help, because the others must be sealed.
        """
        layout, tracker = self._context.state.active, self._context.core.tracker
        return any(
            all(tracker.is_missing(layout.unit(member)) for member in chain)
            for chain in layout.open_segment.chains
            if id_ in chain and len(chain) > 1
        )

    def _patience_s(self) -> float:
        """Return the failure timeout that recent mistaken drops call for; 0 if there were none."""
        context = self._context
        delay_s = context.core.tracker.mistaken_drop_s(context.now())
        if not delay_s:
            self._logged_patience_s = 0.0
            return 0.0
        delay_s = max(delay_s, context.settings.unit_dead_s)
        patience_s = min(_PATIENCE_TIMES * delay_s, context.settings.last_chain_dead_s)
        if patience_s > self._logged_patience_s:
            self._logged_patience_s = patience_s
            context.log(
                "a unit that was left out of the layout was only slow: a silent unit is now left "
                f"out after {patience_s:.1f} s, unless its process has ended; "
                "check its CPU, swapping and disk"
            )
        return patience_s

    def _dropping_after(
        self, timeout_s: float, survey: UnitSurvey, links: dict[UnitId, UnitId]
    ) -> UnitSurvey:
        """Return a survey that drops only units that are certainly gone, or missing this long."""
        units = map(self._context.state.active.unit, sorted(survey.drop))
        drop = frozenset(
            unit.id
            for unit in units
            if self._missing_s(unit, links.get(unit.id)) >= timeout_s or self._is_gone(unit)
        )
        return replace(survey, drop=drop)

    def _missing_s(self, unit: Unit, reporter: UnitId | None) -> float:
        """Return how long a unit has been silent, or the link that `reporter` reports broken."""
        context = self._context
        tracker = context.core.tracker
        reply = (
            None if reporter is None else tracker.last_reply(context.state.active.unit(reporter))
        )
        links = () if reply is None else reply.probed.silent
        return max(
            [tracker.silent_s(unit, context.now()), *(each.silent_ms / 1e3 for each in links)]
        )

    def _is_gone(self, unit: Unit) -> bool:
        """Return True if a unit is known not to be merely slow. If unknown, begin to find out."""
        context, key = self._context, (unit.id, unit.incarnation)
        last_heard_at = context.now() - context.core.tracker.silent_s(unit, context.now())
        if self.is_unusable(unit) or self._port_closed_at.get(key, -math.inf) > last_heard_at:
            return True
        # A reformatted unit may have reopened the port before it was checked.
        if any(
            (new.id, new.address) == (unit.id, unit.address) and self._context.is_responsive(new)
            for new in context.state.registered
        ):
            return True
        if key not in self._checking:
            self._checking.add(key)
            context.spawn(self._check_port(unit), f"check the port of unit {unit.id}")
        return False

    async def _check_port(self, unit: Unit) -> None:
        context, key = self._context, (unit.id, unit.incarnation)
        began = context.now()
        if await context.driver.is_port_closed(context.locate(unit).address):
            self._port_closed_at[key] = began
        self._checking.discard(key)

    def _record_link(
        self, dropped: UnitId, reporter: UnitId, conditions: Mapping[UnitId, UnitCondition]
    ) -> None:
        """Record a reported link as broken, unless its other end is about to be found dead."""
        context = self._context
        for other in conditions[reporter].unreachable:
            is_listed = other in conditions
            if is_listed and not context.core.tracker.is_missing(context.state.active.unit(other)):
                self._reported[dropped] = reporter
                self._network.record_broken_link(reporter, other)

    def _condition(self, unit: Unit) -> UnitCondition:
        context = self._context
        now, tracker, settings = context.now(), context.core.tracker, context.settings
        silent_s = tracker.silent_s(unit, now)
        reply = tracker.last_reply(unit)
        # By now, a replica that reaches more units would have taken over.
        is_partitioned = tracker.partitioned_s(unit, now) >= settings.second_dead_s
        dead = self.is_unusable(unit) or is_partitioned or context.core.is_dead(unit, now)
        if reply is None:
            return UnitCondition(dead, silent_s, doubt=False, frozen=False)
        unreachable = tracker.unreachable(reply, now) if silent_s < settings.unit_silent_s else ()
        return UnitCondition(dead, silent_s, reply.probed.doubt, reply.probed.frozen, unreachable)

    def _spares(self) -> tuple[Unit, ...]:
        """Return the registered units that reply and may hold the cluster's data, best first."""
        context = self._context
        tracker, state = context.core.tracker, context.state
        usable: list[Unit] = []
        for unit in state.registered:
            reply = tracker.last_reply(unit)
            if reply is None or not context.is_responsive(unit):
                continue
            # Rule `unfenced-stay-out`.
            if is_other_generation(reply.probed.epoch, generation_of(state.last_epoch)):
                continue
            weaker = (
                state.active.sync is SyncMode.ALWAYS and reply.probed.sync is not SyncMode.ALWAYS
            )
            if not (weaker or reply.probed.frozen) and self._may_join(unit):
                usable.append(unit)
        # Prefer a spare that already holds more old entries, since it has less to copy.
        return tuple(sorted(usable, key=lambda unit: (-self._tail(unit), unit.id)))

    def _tail(self, unit: Unit) -> int:
        reply = self._context.core.tracker.last_reply(unit)
        return 0 if reply is None else int(reply.probed.local_tail)
