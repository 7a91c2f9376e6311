"""A replica's comparison of its wall clock with the others', which yields the sequencer time.

Asynchronous, using only the ports. The sequencer time is the median of the replicas' wall clocks,
so neither a change of leader nor a minority of wrong clocks moves it: rule `one-clock-measures`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from corfu.messages import (
    CLOCK_AHEAD_COUNTER,
    CLOCK_BEHIND_COUNTER,
    CLOCK_DIFFERENCE_S_MAX,
    GetWallClock,
    TimeBounds,
    WallClockIs,
)
from corfu.ports import ask_or_none
from corfu.runtime.event_loop import wait_until_set
from corfu.text.display import clock_difference_text
from corfu.types import Address, ReplicaId

from .leader.context import TermContext

_REPLY_S = 1.0

_PAUSE_S_MIN, _PAUSE_S_MAX = 0.1, 10.0
"""Bounds of the time between two rounds. A request that gets no precise answer ends the pause."""

_STEP_S_MAX = 0.05
"""A larger step of this machine's wall clock invalidates the readings before it."""


class Difference(NamedTuple):
    """Bounds on the seconds by which another clock is ahead of this machine's wall clock."""

    low_s: float
    high_s: float


_UNKNOWN = Difference(-math.inf, math.inf)


def median_of(clocks: Sequence[Difference]) -> Difference:
    """Return bounds on the median. For an even number, they include both middle clocks."""
    lows, highs = sorted(each.low_s for each in clocks), sorted(each.high_s for each in clocks)
    return Difference(lows[(len(clocks) - 1) // 2], highs[len(clocks) // 2])


def _unix_us(seconds: float) -> int:
    return min(max(0, round(1e6 * seconds)), 2**63 - 1)


class _Reading(NamedTuple):
    """Another replica's clock, and this machine's wall clock minus its monotonic clock then."""

    difference: Difference
    origin_s: float


class ClockMonitor:
    """Reads the other replicas' wall clocks, answers `GetWallClock`, and reports a wrong clock."""

    def __init__(self, context: TermContext, wall: Callable[[], float]) -> None:
        """`wall` returns this machine's Unix time."""
        self._context, self._wall = context, wall
        self._readings: dict[ReplicaId, _Reading] = {}
        self._is_wanted = asyncio.Event()

    def answer(self, request: GetWallClock, sender: Address) -> None:
        """Reply from the last readings."""
        low_s, high_s = median_of([Difference(0, 0), *self._others()])
        if high_s - low_s > CLOCK_DIFFERENCE_S_MAX:
            self._is_wanted.set()
        now_s, bounds = self._wall(), None
        if math.isfinite(high_s - low_s):
            bounds = TimeBounds(_unix_us(now_s + low_s), _unix_us(now_s + high_s))
        self._context.driver.send(sender, WallClockIs(request.request, _unix_us(now_s), bounds))

    async def run(self) -> None:
        """Read the other replicas' clocks periodically, until cancelled."""
        context = self._context
        while True:
            self._is_wanted.clear()
            await asyncio.gather(*(self._read(*each) for each in self._peers().items()))
            self._report()
            await context.driver.sleep(_PAUSE_S_MIN)
            await wait_until_set(self._is_wanted, _PAUSE_S_MAX)

    def _peers(self) -> dict[ReplicaId, Address]:
        paxos, replicas = self._context.core.paxos, self._context.state.replicas
        return {each.id: paxos.address_of(each) for each in replicas if each.id != paxos.id}

    def _origin_s(self) -> float:
        return self._wall() - self._context.now()

    def _others(self) -> list[Difference]:
        origin_s = self._origin_s()
        return [
            each.difference if each and abs(each.origin_s - origin_s) < _STEP_S_MAX else _UNKNOWN
            for each in map(self._readings.get, self._peers())
        ]

    async def _read(self, replica: ReplicaId, address: Address) -> None:
        driver, origin_s, asked_s = self._context.driver, self._origin_s(), self._wall()
        reply = await ask_or_none(driver, address, GetWallClock(driver.new_request()), _REPLY_S)
        if isinstance(reply, WallClockIs):
            # The other replica read its clock between the request and the reply.
            difference = Difference(reply.own_us / 1e6 - self._wall(), reply.own_us / 1e6 - asked_s)
            self._readings[replica] = _Reading(difference, origin_s)
        else:
            self._readings.pop(replica, None)

    def _report(self) -> None:
        """Set the counters, and log an alarm, if this clock differs from the others' median."""
        core, known = self._context.core, [each for each in self._others() if each != _UNKNOWN]
        low_s, high_s = median_of(known or [_UNKNOWN])
        ahead_s = -min(max(0.0, low_s), high_s)
        if abs(ahead_s) <= CLOCK_DIFFERENCE_S_MAX:
            core.clock_counts = {}
            return
        if not core.clock_counts:
            self._context.log(
                f"ALARM: this machine's clock is {clock_difference_text(ahead_s)} the other "
                "replicas' clocks: synchronize the clocks, for example with NTP"
            )
        counter = CLOCK_AHEAD_COUNTER if ahead_s > 0 else CLOCK_BEHIND_COUNTER
        core.clock_counts = {counter: round(1000 * abs(ahead_s))}
