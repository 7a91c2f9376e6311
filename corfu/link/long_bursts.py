"""The choice between a burst and a transfer, for a message that exceeds `BURST_BYTES_MAX`."""

from __future__ import annotations

_TRANSFERS_MIN, _TRANSFERS_MAX = 4, 4096
"""Bounds on the number of long entries sent as transfers after a burst has failed.

One failure costs about as much time as bursts save on the minimum number of entries. A unit that
was merely slow causes a timeout too, so only repeated failures lead to more.
"""


class LongBursts:
    """Decides whether a long entry is sent as one burst or as an acknowledged transfer.

    See rule `long-burst-first`.
    """

    def __init__(self) -> None:
        self._penalty = 0
        """Doubles with each failed burst and decreases by one with each attempted burst."""
        self._transfers = 0
        """Number of upcoming long entries to send as transfers."""

    @property
    def uses_transfers(self) -> bool:
        """Whether `take` would return False."""
        return self._transfers > 0

    def take(self) -> bool:
        """Return True if the next long entry should be sent as a burst."""
        if self._transfers:
            self._transfers -= 1
            return False
        self._penalty = max(0, self._penalty - 1)
        return True

    def failed(self) -> None:
        """Record a burst that timed out. Bursts that were in flight together count once."""
        if not self._transfers:
            self._transfers = self._penalty = min(
                _TRANSFERS_MAX, 2 * self._penalty + _TRANSFERS_MIN
            )
