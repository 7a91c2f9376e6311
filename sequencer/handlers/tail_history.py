"""The tail over time, from which a follower learns where it was at the call of `follow`. No I/O.

Python fallback for the fast path's `tail_history.rs`.
"""

from __future__ import annotations

from itertools import pairwise

from corfu.types import Offset

HISTORY_SAMPLES_MAX = 384
_THINNED_MAX = 256

_ERROR_SHARE = 1 / 8
"""Thinning makes the history lag at any past moment by at most this share of its age."""


class TailHistory:
    """Lower bounds of the tail at past times, ascending in both (rule `follow-starts-at-call`).

    An append that begins after the time of a sample gets no offset below the sample's tail. Any
    sample may therefore be dropped, or given a later time.
    """

    def __init__(self) -> None:
        self.samples: list[tuple[float, Offset]] = []

    def record(self, tail: Offset, now: float) -> None:
        """Add a sample. The requests for all offsets below `tail` must have arrived by `now`."""
        samples = self.samples
        if samples:
            at, last = samples[-1]
            if tail <= last:
                return
            if now <= at:
                samples[-1] = at, tail
                return
        samples.append((now, tail))
        if len(samples) > HISTORY_SAMPLES_MAX:
            self._thin(now)

    def _thin(self, now: float) -> None:
        """Drop the samples whose neighbours are close, which keeps the last one before a pause."""
        samples = self.samples
        kept = samples[:1]
        for sample, (next_at, _) in pairwise(samples[1:]):
            if next_at - kept[-1][0] > (now - next_at) * _ERROR_SHARE:
                kept.append(sample)
        kept.append(samples[-1])
        self.samples = kept[-_THINNED_MAX:]
