"""Measures how long a fault delayed appends. No I/O.

All times are in seconds on the monotonic clock that all processes of a machine share.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from corfu.tools.lab.workload.load import Sample

RESUME_S = 3.0
"""Appends started within this time after a fault count towards `resumed_s`.

The cluster detects a dead unit after one second. Later appends would measure the victim's return
instead.
"""


@dataclass(frozen=True, slots=True)
class AppendDelays:
    """Append delays caused by one fault.

    Attributes:
        next_s: Time from the fault to the first acknowledgement, at any client, of an append
            started after it. None if there was none.
        resumed_s: Longest wait, counted from the fault, of any append that was in flight then or
            started within `RESUME_S`. Failed appends count too.
        longest_s: Longest wait of any append until the next fault.
    """

    next_s: float | None
    resumed_s: float
    longest_s: float


def measure_delays(samples: Iterable[Sample], at: float, until: float) -> AppendDelays:
    """Return the append delays caused by one fault.

    Args:
        samples: At least all appends that completed after `at`.
        at: Time at which the fault hit its first process.
        until: Time of the next fault. Later delays are not attributed to this one.
    """
    next_s: float | None = None
    resumed_s = longest_s = 0.0
    for sample in samples:
        if sample.completed <= at or sample.invoked >= until:
            continue
        waited = min(sample.completed, until) - max(sample.invoked, at)
        longest_s = max(longest_s, waited)
        if sample.invoked < at + RESUME_S:
            resumed_s = max(resumed_s, waited)
        if sample.acknowledged and sample.invoked >= at:
            first = sample.completed - at
            next_s = first if next_s is None else min(next_s, first)
    return AppendDelays(next_s, resumed_s, longest_s)
