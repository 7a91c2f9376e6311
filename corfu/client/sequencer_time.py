"""The sequencer time, as a client reads it: rule `one-clock-measures`.

All times that one machine stores and another compares, such as timestamps and due times, are on
this clock. A client adds a measured offset to a monotonic clock, so neither an error nor a step of
its own wall clock affects them.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from corfu.messages import CLOCK_DIFFERENCE_S_MAX, GetWallClock, WallClockIs
from corfu.ports import Network, ask_or_none
from corfu.runtime.loggers import LOG
from corfu.text.display import clock_difference_text
from corfu.types import Address

TOLERANCE_S = 0.05
"""A wall clock this near the sequencer time is used as it is.

On synchronized machines, a program can then compare timestamps exactly with `time.time()`.
"""

_DRIFT_MAX = 1e-4
"""How much the rates of two machines' clocks may differ."""


class SequencerTime:
    """Converts a monotonic clock into the sequencer time. Any thread may read it.

    Until a replica has reported that time, it follows this machine's wall clock.
    """

    def __init__(self, now: Callable[[], float], wall: Callable[[], float]) -> None:
        """`now` is monotonic and counts system suspend. `wall` returns the machine's Unix time."""
        self._now, self._wall = now, wall
        self._low_s, self._high_s, self._measured_at = -math.inf, math.inf, now()
        """The bounds on the offset that the measurements have established, and when."""
        self._offset_s = self._wall_offset_s()
        self._reported_s = 0.0
        self._is_doubt_reported = False

    @property
    def is_measured(self) -> bool:
        """Whether a replica has reported the sequencer time."""
        return math.isfinite(self._low_s)

    def unix_us(self) -> int:
        """Return the sequencer time in Unix microseconds."""
        return int((self._now() + self._offset_s) * 1e6)

    def unix_ms(self) -> int:
        """Return the sequencer time in Unix milliseconds."""
        return int((self._now() + self._offset_s) * 1e3)

    async def measure(self, network: Network, replica: Address, budget_s: float) -> bool:
        """Ask a replica once, and update the offset. Return True if it has reported the time."""
        asked_at = self._now()
        reply = await ask_or_none(network, replica, GetWallClock(network.new_request()), budget_s)
        bounds = reply.sequencer_time if isinstance(reply, WallClockIs) else None
        if bounds is not None:
            # The replica read its clock between the request and the reply.
            self._narrow(bounds.earliest_us / 1e6 - self._now(), bounds.latest_us / 1e6 - asked_at)
        elif isinstance(reply, WallClockIs) and not self.is_measured:
            self._compare_with_replica(reply.own_us / 1e6, asked_at)
        self._choose_offset()
        return bounds is not None

    def _compare_with_replica(self, replica_s: float, asked_at: float) -> None:
        """Warn once if a replica's clock differs. Either of the two may be the wrong one."""
        own_s = self._wall_offset_s()
        ahead_s = own_s - min(max(own_s, replica_s - self._now()), replica_s - asked_at)
        if abs(ahead_s) > CLOCK_DIFFERENCE_S_MAX and not self._is_doubt_reported:
            self._is_doubt_reported = True
            LOG.warning(
                "this machine's clock is %s a replica's, and timestamps and delays use it until "
                "most replicas answer: synchronize the clocks, for example with NTP",
                clock_difference_text(ahead_s),
            )

    def _narrow(self, low_s: float, high_s: float) -> None:
        """Intersect new bounds with the old ones, so that a slow reply costs no precision."""
        drift_s = _DRIFT_MAX * (self._now() - self._measured_at)
        both = max(low_s, self._low_s - drift_s), min(high_s, self._high_s + drift_s)
        # If they contradict each other, the sequencer time has stepped.
        self._low_s, self._high_s = both if both[0] <= both[1] else (low_s, high_s)
        self._measured_at = self._now()

    def _choose_offset(self) -> None:
        own_s = self._wall_offset_s()
        nearest_s = min(max(own_s, self._low_s), self._high_s)
        ahead_s = own_s - nearest_s
        self._offset_s = own_s if abs(ahead_s) <= TOLERANCE_S else nearest_s
        if min(abs(ahead_s), abs(ahead_s - self._reported_s)) > CLOCK_DIFFERENCE_S_MAX:
            self._reported_s = ahead_s
            LOG.warning(
                "this machine's clock is %s the sequencer time, which timestamps and delays use: "
                "synchronize the clocks, for example with NTP",
                clock_difference_text(ahead_s),
            )

    def _wall_offset_s(self) -> float:
        # An interruption between the two readings makes the result too low.
        return max(self._wall() - self._now() for _ in range(3))
