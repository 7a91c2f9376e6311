"""What a link knows of those at the other end, and what it may send them.

`Peer` has round trips, the window and the budget for repetitions; `FrameOutbox` what is to leave;
`Gate` who has shown that it hears us; `Greetings` who may have to answer unasked; `HeldBytes` what
large answers take; `Strangers` who came from another cluster.

Sources: RFC 6298 (retransmission timer), RFC 8085 section 3.1 (a window even for UDP), RFC 5681
section 3.1 (how it grows), Bronson et al., Metastable Failures in Distributed Systems, HotOS 2021
(why repetitions need a budget).
"""

from __future__ import annotations

import math
import random
from collections import deque

from corfu.config import LinkSettings
from corfu.link.transfer import Ask, BodyTransfer

WINDOW_STEP_BYTES = 64 << 10
"""What the window grows by while one window of bytes is answered. To a peer that is far away it
doubles until it has once been halved."""

QUEUE_S_MAX = 0.1
"""A window stays as it is while round trips are so much longer than the shortest one. What is sent
waits in some queue then: more of it would wait longer, and keep others waiting. Only for peers that
are far away: on one machine each would stop at another size, and the least one would be slow."""

SHORTEST_S = 10.0
"""So long the shortest round trip counts: the path may have become a longer one."""

FAR_S = 0.005
"""A peer is far away if no round trip was ever shorter. Nearer ones are on the same machine or
beside it: what takes longer there is not lost but late, and sent again would make them later."""

FAR_TIMEOUT_S_MIN = 0.01
"""The least timeout for peers that are far away; for others it is a setting."""

LOST_SHARE = 50
"""One lost byte for so many that were answered does not halve the window: a path that is full drops
more, and one that is only bad would never be used."""

SPARE_BYTES_MAX = 16 << 10
"""So much may be lost at once without that."""

RETRIES_PER_S = 20.0
"""Allowance beside the ratio, so that a peer that answers nothing is still asked again."""

BACKOFF_MAX = 8
JITTER = 0.25


class Peer:
    """State towards one address."""

    __slots__ = (
        "_answered",
        "_answered_at",
        "_backoff",
        "_enough",
        "_halved_at",
        "_nearest",
        "_overdue_at",
        "_retries",
        "_retries_at",
        "_rng",
        "_settings",
        "_shortest",
        "_shortest_at",
        "_spare",
        "_timeout",
        "_variance",
        "flight",
        "heard_at",
        "long_at",
        "mean",
        "sent",
        "waiting",
        "window",
    )

    def __init__(
        self, settings: LinkSettings, rng: random.Random, now: float, *, here: bool = False
    ) -> None:
        """Make one of which nothing is known, but perhaps that it is on this machine (`here`)."""
        self._settings = settings
        self._rng = rng
        self._timeout = settings.retransmit_s_initial
        self._variance = 0.0
        self._backoff = 0
        self.sent = 0
        """How many requests have left for the first time."""
        self._answered = 0
        self._answered_at = -1.0
        self._overdue_at = self._halved_at = -1.0
        self._shortest = math.inf
        # A machine that has much to do makes its own processes look far away.
        self._nearest = 0.0 if here else math.inf
        self._shortest_at = now
        self._spare = SPARE_BYTES_MAX
        self._enough = settings.window_bytes_max
        self._retries = float(settings.retry_budget_burst)
        self._retries_at = now
        self.heard_at = -math.inf
        """When it has answered or acknowledged anything last."""
        self.long_at = -math.inf
        """When a part of a long answer came from it last."""
        self.mean: float | None = None
        """Smoothed round trip in seconds; None before the first sample."""
        self.window = settings.window_bytes_initial
        self.flight = 0
        self.waiting: deque[Ask | BodyTransfer] = deque()

    @property
    def idle(self) -> bool:
        """Nothing is under way to this peer: it can be forgotten."""
        return not self.flight and not self.waiting

    def fits(self, size: int) -> bool:
        """Tell whether `size` more bytes may be in flight; something always may."""
        return not self.flight or self.flight + size <= self.window

    def took_off(self, size: int) -> None:
        """Count bytes as in flight."""
        self.flight += size

    def landed(self, size: int, *, answered: bool) -> None:
        """Count bytes as out of flight; `answered` lets the window grow."""
        if answered:
            self._spare = min(SPARE_BYTES_MAX, self._spare + size // LOST_SHARE)
            # A window that is not used proves nothing and does not grow (RFC 7661).
            if 2 * self.flight > self.window and not self._waits_in_queue:
                doubles = self._is_far and self.window < self._enough
                step = size if doubles else max(1, WINDOW_STEP_BYTES * size // self.window)
                self.window = min(self._settings.window_bytes_max, self.window + step)
        self.flight -= size
        assert self.flight >= 0

    @property
    def _waits_in_queue(self) -> bool:
        waits = self.mean is not None and self.mean > self._shortest + QUEUE_S_MAX
        return self._is_far and waits

    @property
    def _is_far(self) -> bool:
        return self._nearest > FAR_S

    def answered(self, number: int, now: float) -> None:
        """Note that the request which left as that many-th was answered."""
        self._answered_at = now
        self._answered = max(self._answered, number)

    def answers_within(self, seconds: float, now: float) -> bool:
        """Tell whether it has answered or acknowledged anything for so long.

        Only then what waits for the window has more time: else all that waits for a peer that is
        gone would be given up one window after the other.
        """
        return now < self.heard_at + seconds

    def is_behind(self, number: int, now: float) -> bool:
        """Tell whether the peer works on what was sent before the request of that number.

        It has answered something lately, and nothing that was sent later: then it has yet to come
        to this one, most likely, and to send that again would make it slower still.
        """
        return number > self._answered and now - self._answered_at < self._timeout

    def sample(self, round_trip_s: float, now: float) -> None:
        """Take a measured round trip. Karn: never one of something that was sent twice."""
        settings = self._settings
        if round_trip_s <= self._shortest or now > self._shortest_at + SHORTEST_S:
            self._shortest, self._shortest_at = round_trip_s, now
        if self.mean is None:
            self.mean, self._variance = round_trip_s, round_trip_s / 2
        else:
            self._variance += (abs(round_trip_s - self.mean) - self._variance) / 4
            self.mean += (round_trip_s - self.mean) / 8
        # However even round trips are, the next one may take a little longer.
        timeout = self.mean + max(4 * self._variance, self.mean / 4)
        self._nearest = min(self._nearest, round_trip_s)
        least = settings.retransmit_s_min
        if self._is_far:
            least = min(least, FAR_TIMEOUT_S_MIN)
        self._timeout = min(max(timeout, least), settings.retransmit_s_max)
        self._backoff = 0

    def interval(self, repetitions: int) -> float:
        """Return how long to wait for an answer after so many repetitions, with jitter.

        The peer's own backoff counts too and lasts until the next sample (RFC 6298, 5.5 to
        5.7): else, after round trips have grown, everything would be sent twice for ever
        and nothing could be sampled. One timeout of a peer far away does not tell that:
        something was lost.
        """
        doublings = min(max(repetitions, self._backoff - self._is_far), BACKOFF_MAX)
        waited = min(self._timeout * (1 << doublings), self._settings.retransmit_s_max)
        return waited * (1 + JITTER * self._rng.random())

    def timed_out(self, size: int, now: float) -> None:
        """Note that the answer to so many bytes did not come in time."""
        if now >= self._overdue_at + self._timeout:
            self._overdue_at = now
            self._backoff = min(self._backoff + 1, BACKOFF_MAX)
        # The first timeout is only a guess: all that it can tell is that the path is longer.
        if self.mean is not None:
            self.lost(size, now)

    def lacked(self, size: int, now: float) -> None:
        """Note that the peer said in time which bytes did not arrive: trips are as they were."""
        self._backoff = 0
        self.lost(size, now)

    def lost(self, size: int, now: float) -> None:
        """Note bytes that did not arrive; if they are many, the window halves, once for all."""
        many = size > self._spare
        self._spare = max(0, self._spare - size)
        if many and now >= self._halved_at + self._timeout:
            self._halved_at = now
            self.window = max(self._settings.window_bytes_min, self.window // 2)
            self._enough = self.window

    def earn_retry(self) -> None:
        """Note a first send."""
        allowance = self._settings.retry_budget_burst
        self._retries = min(allowance, self._retries + self._settings.retry_budget_ratio)

    def spend_retry(self, now: float) -> bool:
        """Take one repetition from the budget; False if there is none."""
        earned = max(0.0, now - self._retries_at) * RETRIES_PER_S
        self._retries = min(self._settings.retry_budget_burst, self._retries + earned)
        self._retries_at = now
        if self._retries < 1:
            return False
        self._retries -= 1
        return True
