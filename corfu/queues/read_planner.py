"""Groups the parked records that a queue must read again into scans. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.types import Position

_GAP_BYTES_MAX, _GAP_OFFSETS_MAX = 16 << 10, 32
"""Reading this much between two wanted entries costs about as much as another scan."""


class ReadPlanner:
    """Joins nearby reads, unless the entries between them are likely to be large."""

    def __init__(self) -> None:
        self._bytes_per_offset = float(_GAP_BYTES_MAX)
        """A moving average. The entries of other streams count as empty."""

    def group(self, positions: Iterable[Position]) -> list[list[Position]]:
        """Return the positions in log order, with one list for each scan."""
        gap_max = min(_GAP_BYTES_MAX / (self._bytes_per_offset + 1), _GAP_OFFSETS_MAX)
        scans: list[list[Position]] = []
        for position in sorted(positions):
            if scans and position.offset - scans[-1][-1].offset - 1 <= gap_max:
                scans[-1].append(position)
            else:
                scans.append([position])
        return scans

    def on_read(self, offsets: int, size_bytes: int) -> None:
        """Record the size of the entries that a scan of some offsets has returned."""
        self._bytes_per_offset += (size_bytes / offsets - self._bytes_per_offset) / 4
