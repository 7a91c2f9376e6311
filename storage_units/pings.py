"""Pings a unit's successors in its chains, to detect broken links between units."""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import (
    Ping,
    Pong,
    SilentUnit,
)
from corfu.types import (
    Address,
    RequestId,
    UnitId,
)

from .storage.state import UnitState

_SILENT_AFTER_INTERVALS = 2
"""Ping intervals without a reply before a successor is reported as silent."""

_UNANSWERED_MIN = 8
"""Consecutive lost pings before a successor is silent: too many for 10 % packet loss to explain."""

_RETRY_FRACTION = 0.2
"""Fraction of the ping interval after which an overdue ping is repeated."""

_RTT_DECAY = 0.9
"""Factor by which the peak round-trip time decays with each faster reply."""

_EARLY_FRACTION = 0.2
"""Fraction of the time between rounds by which a round may start early, to share a wake-up."""

_IDLE_S = 5.0
"""Time between rounds while the unit is idle, when no client is waiting for a forward."""


class _Successor(Struct):
    address: Address
    heard_at: float
    unanswered: int = 0
    pinged_at: float = 0.0
    """Send time of the first unanswered ping, or else of the last answered one."""
    retry_at: float = math.inf
    peak_rtt_s: float = 0.0
    """Decaying maximum of the round-trip time."""


class SuccessorMonitor:
    """Pings the unit's successor in each chain, and reports how long any has been silent.

    No other process can detect a broken link between two units, because both still answer the
    replicas.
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
        self._successors: dict[UnitId, _Successor] = {}
        self._next_round_at = math.inf
        """Time of the next round of pings to all successors."""
        self._last_round_at = 0.0
        self._idle = False
        self._timer = timers.add(self._tick, self._deadline)

    def on_install(self, now: float) -> None:
        """Update the successors from a newly installed layout; known ones keep their ping state."""
        before = self._successors
        self._successors = {}
        for position in self._unit_state.chain_positions:
            if position.end is not None and position.end <= self._unit_state.closed_until:
                continue
            if position.next is None:
                continue
            unit = position.chain[position.index + 1]
            successor = before.get(unit.id)
            if successor is None or successor.address != unit.address:
                successor = _Successor(unit.address, now)
            self._successors[unit.id] = successor
        self._next_round_at = now if self._successors else math.inf
        self._timer.move()

    def _tick(self, now: float) -> list[Effect]:
        """Send the pings that are due."""
        if now >= self._next_round_at:
            return self._ping_all(now)
        return self._ping([each for each in self._successors.values() if now >= each.retry_at], now)

    def ping_if_due(self, now: float) -> list[Effect]:
        """Run this monitor's timer alone, if it is due."""
        return self._tick(now) if now >= self._deadline() else []

    def ping_if_nearly_due(self, now: float) -> list[Effect]:
        """Start the next round early if it is almost due, since the process is awake anyway."""
        if not self._successors:
            return []
        early_s = _EARLY_FRACTION * (self._next_round_at - self._last_round_at)
        return [] if now < self._next_round_at - early_s else self._ping_all(now)

    def set_idle(self, idle: bool) -> None:
        """Switch between the idle ping rate and the normal one."""
        if idle == self._idle or not self._successors:
            return
        self._idle = idle
        self._next_round_at = min(self._next_round_at, self._last_round_at + self._round_interval_s)
        self._timer.move()

    @property
    def _round_interval_s(self) -> float:
        return _IDLE_S if self._idle else self._interval_s

    def _ping_all(self, now: float) -> list[Effect]:
        self._last_round_at = now
        self._next_round_at = now + self._round_interval_s
        return self._ping([*self._successors.values()], now)

    def _ping(self, units: list[_Successor], now: float) -> list[Effect]:
        for each in units:
            each.retry_at = now + _RETRY_FRACTION * self._interval_s
            if not each.unanswered:
                # The idle period before this ping does not count as silence.
                each.heard_at = max(each.heard_at, now - self._interval_s)
                each.pinged_at = now
                each.retry_at += each.peak_rtt_s
            each.unanswered += 1
        self._timer.move()
        own = self._unit_state.unit
        return [Send(each.address, Ping(self._new_request(), own), ordered=False) for each in units]

    def _deadline(self) -> float:
        return min([self._next_round_at, *[each.retry_at for each in self._successors.values()]])

    def on_pong(self, message: Pong, sender: Address, now: float) -> None:
        """Record a successor's reply."""
        successor = self._successors.get(message.unit)
        if successor is not None and successor.address == sender:
            if successor.unanswered:
                rtt_s = min(now - successor.pinged_at, self._interval_s)
                successor.peak_rtt_s = max(rtt_s, _RTT_DECAY * successor.peak_rtt_s)
            successor.heard_at = now
            successor.unanswered = 0
            successor.retry_at = math.inf
            self._timer.move()

    def silent(self, now: float) -> tuple[SilentUnit, ...]:
        """Return the successors that do not answer."""
        limit = _SILENT_AFTER_INTERVALS * self._interval_s
        return tuple(
            SilentUnit(unit, int((now - successor.heard_at) * 1000))
            for unit, successor in self._successors.items()
            # Count pings as well as time: a process that was paused has sent none meanwhile.
            if now - successor.heard_at > limit and successor.unanswered >= _UNANSWERED_MIN
        )
