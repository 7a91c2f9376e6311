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

_SILENT_AFTER_INTERVALS = 2
"""Intervals without an answer before a unit is called silent."""

_UNANSWERED_MIN = 8
"""So many pings in a row must be lost for that: where one in ten is, that is never by chance."""

_RETRY_FRACTION = 0.2
"""The part of the interval after which a ping is repeated that has no answer by the usual time."""

_RTT_DECAY = 0.9
"""What is left of a slow answer's time with each quicker one."""

_EARLY_FRACTION = 0.2
"""The part of the time between pings by which one leaves earlier beside something else."""

_IDLE_INTERVALS = 20
"""Intervals between pings while no entry is stored: nobody waits then for one to be forwarded."""


class _Successor(Struct):
    address: Address
    heard_at: float
    unanswered: int = 0
    pinged_at: float = 0.0
    """When the first ping was sent that is not answered, or the last one that is."""
    retry_at: float = math.inf
    peak_rtt_s: float = 0.0
    """How long its slower answers take."""


class SuccessorMonitor:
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
        self._successors: dict[UnitId, _Successor] = {}
        self._next_round_at = math.inf
        """When to ping all of them next."""
        self._last_round_at = 0.0
        self._idle = False
        self._timer = timers.add(self._tick, self._deadline)

    def on_install(self, now: float) -> None:
        """Take the next units from a layout just installed; known ones keep their silence."""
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
        """Ping whom it is time for."""
        if now >= self._next_round_at:
            return self._ping_all(now)
        return self._ping([each for each in self._successors.values() if now >= each.retry_at], now)

    def ping_if_nearly_due(self, now: float) -> list[Effect]:
        """Ping if it is almost time: this process has been woken by something else anyway."""
        early_s = _EARLY_FRACTION * (self._next_round_at - self._last_round_at)
        return [] if now < self._next_round_at - early_s else self._ping_all(now)

    def set_idle(self, idle: bool) -> None:
        """Ping less often from now on, or as often as usual."""
        if idle == self._idle or not self._successors:
            return
        self._idle = idle
        self._next_round_at = min(self._next_round_at, self._last_round_at + self._round_interval_s)
        self._timer.move()

    @property
    def _round_interval_s(self) -> float:
        return self._interval_s * (_IDLE_INTERVALS if self._idle else 1)

    def _ping_all(self, now: float) -> list[Effect]:
        self._last_round_at = now
        self._next_round_at = now + self._round_interval_s
        return self._ping([*self._successors.values()], now)

    def _ping(self, units: list[_Successor], now: float) -> list[Effect]:
        for each in units:
            each.retry_at = now + _RETRY_FRACTION * self._interval_s
            if not each.unanswered:
                # The rest before this ping was no silence.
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
        """Note an answer."""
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
        """Return the next units that do not answer."""
        limit = _SILENT_AFTER_INTERVALS * self._interval_s
        return tuple(
            SilentUnit(unit, int((now - successor.heard_at) * 1000))
            for unit, successor in self._successors.items()
            # Counted as well: a process that was stopped has asked nobody meanwhile.
            if now - successor.heard_at > limit and successor.unanswered >= _UNANSWERED_MIN
        )
