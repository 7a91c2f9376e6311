"""Pings a unit's successors in its chains, to detect broken links between units."""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from corfu.effects import Effect, Send
from corfu.messages import (
    Ping,
    Pong,
    SilentUnit,
)
from corfu.timers import Timers
from corfu.types import (
    Address,
    RequestId,
    UnitId,
)

from .state import UnitState

_SILENT_AFTER = 2
"""Intervals without an answer before a unit is called silent."""

_UNANSWERED_MIN = 8
"""So many pings in a row must be lost for that: where one in ten is, that is never by chance."""

_AGAIN_SHARE = 0.2
"""The part of the interval after which a ping is repeated that has no answer by the usual time."""

_USUAL_FADES = 0.9
"""What is left of a slow answer's time with each quicker one."""

_EARLY_SHARE = 0.2
"""The part of the time between pings by which one leaves earlier beside something else."""

_REST_INTERVALS = 20
"""Intervals between pings while no entry is stored: nobody waits then for one to be forwarded."""


class _Neighbour(Struct):
    address: Address
    heard: float
    unanswered: int = 0
    asked: float = 0.0
    """When the first ping was sent that is not answered, or the last one that is."""
    again_at: float = math.inf
    usual_s: float = 0.0
    """How long its slower answers take."""


class Neighbours:
    """Pings each next unit, and says since when one is silent.

    A broken link between two units is seen by nobody else: both answer the replicas.
    """

    def __init__(
        self,
        unit_state: UnitState,
        interval_s: float,
        new_request: Callable[[], RequestId],
        timers: Timers,
    ) -> None:
        self._unit_state = unit_state
        self._interval_s = interval_s
        self._new_request = new_request
        self._next: dict[UnitId, _Neighbour] = {}
        self._all_at = math.inf
        """When to ping all of them next."""
        self._pinged_at = 0.0
        self._resting = False
        self._timer = timers.add(self._tick, self._deadline)

    def installed(self, now: float) -> None:
        """Take the next units from a layout just installed; known ones keep their silence."""
        before = self._next
        self._next = {}
        for position in self._unit_state.chain_positions:
            if position.end is not None and position.end <= self._unit_state.closed_until:
                continue
            if position.next is None:
                continue
            unit = position.chain[position.index + 1]
            known = before.get(unit.id)
            if known is None or known.address != unit.address:
                known = _Neighbour(unit.address, now)
            self._next[unit.id] = known
        self._all_at = now if self._next else math.inf
        self._timer.move()

    def _tick(self, now: float) -> list[Effect]:
        """Ping whom it is time for."""
        if now >= self._all_at:
            return self._ping_all(now)
        return self._ping([each for each in self._next.values() if now >= each.again_at], now)

    def join(self, now: float) -> list[Effect]:
        """Ping if it is almost time: this process has been woken by something else anyway."""
        early_s = _EARLY_SHARE * (self._all_at - self._pinged_at)
        return [] if now < self._all_at - early_s else self._ping_all(now)

    def rest(self, resting: bool) -> None:
        """Ping less often from now on, or as often as usual."""
        if resting == self._resting or not self._next:
            return
        self._resting = resting
        self._all_at = min(self._all_at, self._pinged_at + self._pause_s)
        self._timer.move()

    @property
    def _pause_s(self) -> float:
        return self._interval_s * (_REST_INTERVALS if self._resting else 1)

    def _ping_all(self, now: float) -> list[Effect]:
        self._pinged_at = now
        self._all_at = now + self._pause_s
        return self._ping([*self._next.values()], now)

    def _ping(self, units: list[_Neighbour], now: float) -> list[Effect]:
        for each in units:
            each.again_at = now + _AGAIN_SHARE * self._interval_s
            if not each.unanswered:
                # The rest before this ping was no silence.
                each.heard = max(each.heard, now - self._interval_s)
                each.asked = now
                each.again_at += each.usual_s
            each.unanswered += 1
        self._timer.move()
        own = self._unit_state.unit
        return [Send(each.address, Ping(self._new_request(), own), ordered=False) for each in units]

    def _deadline(self) -> float:
        return min([self._all_at, *[each.again_at for each in self._next.values()]])

    def pong(self, message: Pong, sender: Address, now: float) -> None:
        """Note an answer."""
        known = self._next.get(message.unit)
        if known is not None and known.address == sender:
            if known.unanswered:
                took_s = min(now - known.asked, self._interval_s)
                known.usual_s = max(took_s, _USUAL_FADES * known.usual_s)
            known.heard = now
            known.unanswered = 0
            known.again_at = math.inf
            self._timer.move()

    def silent(self, now: float) -> tuple[SilentUnit, ...]:
        """Return the next units that do not answer."""
        limit = _SILENT_AFTER * self._interval_s
        return tuple(
            SilentUnit(unit, int((now - known.heard) * 1000))
            for unit, known in self._next.items()
            # Counted as well: a process that was stopped has asked nobody meanwhile.
            if now - known.heard > limit and known.unanswered >= _UNANSWERED_MIN
        )
