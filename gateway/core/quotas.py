"""Rate quotas: one token bucket per key and direction, shared by all its connections to a gateway.

A request is never refused for its size. It is charged in full, which may leave the bucket in debt,
and the key's next request in that direction waits until the debt is paid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

REQUEST_BYTES_MIN = 1024
"""The lowest charge for a request, so that a flood of empty ones is throttled too."""

_BURST_S = 1.0
"""The capacity of a bucket, in seconds at its rate."""

_WAIT_S_MIN, _WAIT_S_MAX = 0.001, 0.5
"""Bounds of one timer. The upper one lets a raised quota take effect."""


class TokenBucket:
    """A token bucket of bytes, and the queue of clients that wait for it.

    Attributes:
        rate: Bytes per second, or None without a quota.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self.rate: int | None = None
        self._throttled_s = 0.0
        self._now = now
        self._tokens = 0.0
        self._filled_at = 0.0
        self._waiting: dict[Callable[[], None], None] = {}
        self._resumed: Callable[[], None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waiting_count(self) -> int:
        """The number of clients in the queue."""
        return len(self._waiting)

    def set_rate(self, rate: int | None) -> None:
        """Change the rate, which must be positive. A debt is kept, and a new bucket starts full."""
        self._fill()
        if self.rate is None and rate is not None:
            self._tokens, self._filled_at = rate * _BURST_S, self._now()
        self.rate = rate

    def charge(self, size: int) -> None:
        """Take `size` bytes from the bucket, even if that leaves it in debt."""
        if self.rate is not None:
            self._fill()
            self._tokens -= size
            self._throttled_s += max(min(size, -self._tokens), 0) / self.rate

    def delay_s(self) -> float:
        """Return the time until the debt is paid, or 0 if there is none."""
        self._fill()
        return 0.0 if self.rate is None else max(-self._tokens, 0) / self.rate

    def take_throttled_ms(self) -> int:
        """Return the delay that charges have caused since the last call."""
        whole_ms = int(self._throttled_s * 1000)
        self._throttled_s -= whole_ms / 1000
        return whole_ms

    def admit(self, resume: Callable[[], None]) -> bool:
        """Return True if a client may start a request, or queue the client and return False.

        Clients are admitted in order of arrival. `resume` identifies the client, and is called when
        its turn has come. The client may then call `admit` again, for one request.
        """
        if self.rate is None or (
            (resume == self._resumed or not self._waiting) and not self.delay_s()
        ):
            self._resumed = None
            return True
        self._waiting[resume] = None
        self._start_timer()
        return False

    def leave(self, resume: Callable[[], None]) -> None:
        """Remove a client from the queue, if it is queued."""
        self._waiting.pop(resume, None)

    def _fill(self) -> None:
        if self.rate is not None:
            now = self._now()
            gained = (now - self._filled_at) * self.rate
            self._tokens, self._filled_at = min(self._tokens + gained, self.rate * _BURST_S), now

    def _start_timer(self) -> None:
        if self._waiting and self._timer is None:
            wait_s = min(max(self.delay_s(), _WAIT_S_MIN), _WAIT_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._resume_waiting)

    def _resume_waiting(self) -> None:
        try:
            for _ in range(len(self._waiting)):
                if self._waiting and not self.delay_s():
                    resume = self._resumed = next(iter(self._waiting))
                    self.leave(resume)
                    resume()
        finally:
            self._timer = self._resumed = None
            self._start_timer()
