"""Compares the times of restore points with the cluster clock. No I/O.

The cluster clock counts only time that replicas have observed, so a wrong date cannot move it.
"""

from __future__ import annotations

from corfu.text.display import duration_text

from .files import RestorePoint

_ROUNDING_MS = 1000
_DIFFERENCE_MS_MAX = 3_600_000


def point_time_ms(wall_ms: int, last: RestorePoint | None) -> int:
    """Return the time for a new point. It differs from the previous one, since it is an id."""
    if last is not None and 0 <= last.time_ms - wall_ms < _ROUNDING_MS:
        return last.time_ms + 1
    return wall_ms


def _cluster_step_ms(earlier: RestorePoint, later: RestorePoint) -> int | None:
    """Return the cluster time between two points; None if it is unknown, as after a restart."""
    if earlier.cluster_ms is None or later.cluster_ms is None:
        return None
    return later.cluster_ms - earlier.cluster_ms if later.cluster_ms >= earlier.cluster_ms else None


def clock_warning(last: RestorePoint, point: RestorePoint) -> str | None:
    """Return a warning if the times of two consecutive points are implausible."""
    step_ms, cluster_ms = point.time_ms - last.time_ms, _cluster_step_ms(last, point)
    if step_ms < 0:
        return (
            f"the previous restore point has the later time {last.time_text}: the replicas' "
            "clock is wrong, or was wrong then"
        )
    if cluster_ms is not None and abs(step_ms - cluster_ms) > _DIFFERENCE_MS_MAX:
        return (
            f"the previous restore point is {duration_text(step_ms / 1000)} old by the replicas' "
            f"clock, but the cluster has counted {duration_text(cluster_ms / 1000)}: check the "
            "clock, unless the cluster was stopped"
        )
    return None


def elapsed_ms(earlier: RestorePoint, later: RestorePoint) -> int:
    """Return the time between consecutive points. It counts only if both clocks agree."""
    return max(0, min(later.time_ms - earlier.time_ms, _cluster_step_ms(earlier, later) or 0))
