"""Recognizes a backup that a timer starts, so that the cluster notices when it stops running."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.archiver.stores.store import ArchiveStore

from .index_reader import IndexReader
from .listing import Listing

_POINTS = 3
_INTERVAL_S_MIN = 600
"""An operator who tries the command may also run it at equal intervals."""

_TOLERANCE = 0.25


async def read_interval(store: ArchiveStore, listing: Listing) -> int:
    """Return the `regular_interval` of a backup's newest points. Raises StoreError."""
    reader = IndexReader(store, listing)
    times_ms: list[int] = []
    for series in reversed(reader.names[-_POINTS:]):
        index, _ = await reader.read_series(series)
        if index is not None:
            times_ms[:0] = [point.time_ms for point in index.points]
        if index is None or len(times_ms) >= _POINTS:
            break
    return regular_interval(times_ms)


def regular_interval(times_ms: Sequence[int]) -> int:
    """Return the seconds between the last three times if they are evenly spaced, and else 0."""
    if len(times_ms) < _POINTS:
        return 0
    first, second, third = times_ms[-_POINTS:]
    shorter_s, longer_s = sorted(((second - first) / 1000, (third - second) / 1000))
    is_regular = _INTERVAL_S_MIN <= longer_s <= shorter_s * (1 + _TOLERANCE)
    return round(longer_s) if is_regular else 0
