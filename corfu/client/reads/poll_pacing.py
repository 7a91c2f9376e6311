"""Pacing of the Reads with which a group member polls the tail of a busy chain. No I/O.

Every member receives every entry that has one of its slots, and a Read costs far more than an entry
in it. Members that polled without a pause would use all spare CPU time of their hosts and of the
tail unit, and delay the writers. A Read takes longer as those CPUs become busy, so the pause is
proportional to its queueing delay: how much longer it took than the fastest Read. That excludes the
network's round trip.
"""

from __future__ import annotations

import math

PAUSE_S_MAX = 0.015

_PAUSE_FACTOR = 4
"""The pause is this many times the queueing delay of a Read."""

_PAUSE_S_MIN = 0.002
"""A shorter pause is omitted: the CPUs are not busy, and timers are up to a millisecond late."""

_SMOOTHING_WEIGHT = 0.25
"""Weight of the newest Read in the moving average of delays."""

_FASTEST_GROWTH = 1.002
"""Growth of the fastest duration with each Read, since the route may become longer."""

_LAG_US_MAX = 100_000
"""A member whose last entry is older has a backlog, or an inexact clock, and does not pause."""


class PollPacer:
    """Computes the pause before the next poll of one chain."""

    def __init__(self) -> None:
        self._fastest_s = math.inf
        self._delay_s = 0.0
        self._entry_us: int | None = None

    def record(self, read_s: float, entry_us: int | None) -> None:
        """Record a Read's duration, and the time of its last entry if it may be the newest one."""
        self._fastest_s = min(self._fastest_s * _FASTEST_GROWTH, read_s)
        delay_s = min(read_s - self._fastest_s, PAUSE_S_MAX)
        self._delay_s += (delay_s - self._delay_s) * _SMOOTHING_WEIGHT
        self._entry_us = entry_us

    def pause_s(self, wall_us: int) -> float:
        """Return how long to wait before the next Read."""
        if self._entry_us is None or abs(wall_us - self._entry_us) > _LAG_US_MAX:
            return 0.0
        pause_s = min(_PAUSE_FACTOR * self._delay_s, PAUSE_S_MAX)
        return pause_s if pause_s >= _PAUSE_S_MIN else 0.0
