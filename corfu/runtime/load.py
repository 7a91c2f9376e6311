"""Effects of an overloaded event loop: how late it runs, and the timeouts that it causes."""

from __future__ import annotations

from collections.abc import Callable

GRACE_S = 0.01
"""A timeout that may be this process's own fault is postponed by this long."""

_STALL_S = 0.02
"""A timer that fires this late shows that the event loop was busy or not scheduled."""

_GRACES_MAX = 8
"""Most postponements in a row, so that a process that is always busy still retransmits."""

_PERIOD_S = 5.0
"""A delay is reported for one to two of these periods."""


class LoopDelay:
    """The longest recent delay between the time a callback was due and the time it ran."""

    def __init__(self) -> None:
        self._period = 0
        self._current_s = 0.0
        self._previous_s = 0.0

    def record(self, delay_s: float, now: float) -> None:
        """Record one measured delay."""
        self._advance(now)
        self._current_s = max(self._current_s, delay_s)

    def recent_s(self, now: float) -> float:
        """Return the longest delay of the last 5 to 10 seconds."""
        self._advance(now)
        return max(self._current_s, self._previous_s)

    def _advance(self, now: float) -> None:
        period = int(now // _PERIOD_S)
        if period != self._period:
            self._previous_s = self._current_s if period == self._period + 1 else 0.0
            self._period, self._current_s = period, 0.0


class TimeoutGrace:
    """Decides whether a timeout is postponed because this process was stalled.

    After a stall the reply may be waiting in the socket, or the request may not have been sent yet.
    Retransmitting then would make the peer repeat its work, and this process read it twice.
    """

    def __init__(self, has_input: Callable[[], bool]) -> None:
        self._has_input = has_input
        self._graces = 0

    def applies(self, late_s: float, *, unsent: bool = False) -> bool:
        """Return True if a timeout that is noticed `late_s` seconds late is to be postponed."""
        stalled = late_s > _STALL_S or self._graces > 0
        if stalled and self._graces < _GRACES_MAX and (unsent or self._has_input()):
            self._graces += 1
            return True
        self._graces = 0
        return False
