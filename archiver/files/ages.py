"""Converts ages to offsets. No I/O."""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter

from corfu.messages import AgesAre
from corfu.types import Offset


def older_than(ages: AgesAre, age_s: int) -> Offset:
    """Return an offset below which every entry is at least `age_s` seconds old."""
    at = bisect_right(ages.samples, ages.now_ms - age_s * 1000, key=itemgetter(0))
    return ages.samples[at - 1][1] if at else Offset(0)
