"""The size of reads from a store whose link may be slow. No I/O."""

from __future__ import annotations

_BYTES_MIN = 128 << 10

_FAST_S, _SLOW_S = 0.4, 0.8
"""A client repeats its query after a second, which would start a second download."""

_LATENCY_S_MAX = 1.0


class TransferSize:
    """Doubles the size of reads while they are fast, and reduces it after a slow one.

    Attributes:
        size: The number of bytes to read at once.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._latency_s = _LATENCY_S_MAX
        self.size = min(2 * _BYTES_MIN, bytes_max)

    def record(self, length: int, duration_s: float) -> None:
        """Account for a read of `length` bytes."""
        # Smaller reads do not shorten the time that even the fastest one has taken.
        self._latency_s = min(self._latency_s, duration_s)
        size, duration_s = self.size, duration_s - self._latency_s
        if duration_s < _FAST_S:
            size = max(size, 2 * length)
        elif duration_s > _SLOW_S:
            size = min(size, max(_BYTES_MIN, int(length * _FAST_S / duration_s)))
        self.size = min(size, self._bytes_max)
