"""Decides how many jobs a worker claims in advance, and for how long it keeps them. No I/O."""

from __future__ import annotations

SHORT_JOBS_MIN = 16
"""A worker prefetches only after this many short jobs in a row."""

HOLD_S_MIN = 0.1
"""The shortest time after which claimed jobs that were not started are released."""

_JOBS_MAX = 8000
_CLAIM_TIMES = 20
"""A batch should last this many times as long as its claim."""

_BATCH_S_MIN, _BATCH_S_MAX = 0.2, 0.5
"""The bounds of that time. Even a fast claim costs CPU time in the dispatcher and the servers."""

_PATIENCE_FACTOR, _PATIENCE_MAX = 4, 64


class PrefetchPolicy:
    """Measures a worker's claims and jobs (rule `queue-prefetch-expires`)."""

    def __init__(self, now: float) -> None:
        self.claim_s = 0.002
        """The moving average of the time of a claim, including its conflicts."""
        self._short_jobs = 0
        self._finished = self._seconds = 0.0
        """The recent jobs and the time that they took. Each claim halves both."""
        self._claimed_at = now
        self._patience = 1
        """Extends the hold while the program is too busy to start any job in time."""

    @property
    def _batch_s(self) -> float:
        return min(max(_BATCH_S_MIN, _CLAIM_TIMES * self.claim_s), _BATCH_S_MAX)

    def count(self, now: float) -> int:
        """Return how many jobs to claim beyond those for which loops are waiting."""
        if self._short_jobs < SHORT_JOBS_MIN:
            return 0
        rate = self._finished / (self._seconds + now - self._claimed_at + self.claim_s)
        return min(int(rate * self._batch_s), 2 * self._short_jobs, _JOBS_MAX)

    def hold_s(self, *, is_prefetch: bool) -> float:
        """Return the time within which the program must start the jobs of a claim."""
        return max(HOLD_S_MIN * self._patience, 2 * self._batch_s * is_prefetch)

    def on_claimed(self, claim_s: float, now: float) -> None:
        """Record a claim that took `claim_s`."""
        self.claim_s += (min(claim_s, _BATCH_S_MAX) - self.claim_s) / 8
        self._finished /= 2
        self._seconds = (self._seconds + now - self._claimed_at) / 2
        self._claimed_at = now

    def on_finished(self, count: int, longest_s: float) -> None:
        """Record some outcomes, and the longest time since one of their claims."""
        self._finished += count
        is_short = longest_s <= 2 * self._batch_s
        self._short_jobs = self._short_jobs + count if is_short else 0
        self._patience = max(1, self._patience // _PATIENCE_FACTOR)

    def on_expired(self, *, has_started_any: bool) -> None:
        """Record that claimed jobs were not started in time."""
        self._short_jobs = 0
        if not has_started_any:
            self._patience = min(self._patience * _PATIENCE_FACTOR, _PATIENCE_MAX)
