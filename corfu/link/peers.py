"""What a link knows of those at the other end, and what it may send them.

`Peer` has round trips, the window and the budget for repetitions; `FrameOutbox` what is to leave;
`AddressValidator` who has shown that it hears us; `Keepalives` who may have to answer unasked; `TransferQuota` what
large answers take; `ForeignPeers` who came from another cluster.

Sources: RFC 6298 (retransmission timer), RFC 8085 section 3.1 (a window even for UDP), RFC 5681
section 3.1 (how it grows), Bronson et al., Metastable Failures in Distributed Systems, HotOS 2021
(why repetitions need a budget).
"""

from __future__ import annotations

import math
import random
from collections import deque

from corfu.config import LinkSettings
from corfu.link.transfer import BodyTransfer, PendingRequest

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
        "_backed_off_at",
        "_backoff",
        "_halved_at",
        "_highest_replied",
        "_loss_allowance",
        "_replied_at",
        "_retry_budget",
        "_retry_budget_at",
        "_rng",
        "_settings",
        "_shortest",
        "_shortest_at",
        "_shortest_ever",
        "_slow_start_threshold",
        "_timeout",
        "_variance",
        "heard_at",
        "in_flight",
        "large_reply_at",
        "mean",
        "send_count",
        "send_queue",
        "window",
    )

    def __init__(
        self, settings: LinkSettings, rng: random.Random, now: float, *, local: bool = False
    ) -> None:
        """Make one of which nothing is known, but perhaps that it is on this machine (`local`)."""
        self._settings = settings
        self._rng = rng
        self._timeout = settings.retransmit_s_initial
        self._variance = 0.0
        self._backoff = 0
        self.send_count = 0
        """How many requests have left for the first time."""
        self._highest_replied = 0
        self._replied_at = -1.0
        self._backed_off_at = self._halved_at = -1.0
        self._shortest = math.inf
        # A machine that has much to do makes its own processes look far away.
        self._shortest_ever = 0.0 if local else math.inf
        self._shortest_at = now
        self._loss_allowance = SPARE_BYTES_MAX
        self._slow_start_threshold = settings.window_bytes_max
        self._retry_budget = float(settings.retry_budget_burst)
        self._retry_budget_at = now
        self.heard_at = -math.inf
        """When it has answered or acknowledged anything last."""
        self.large_reply_at = -math.inf
        """When a part of a long answer came from it last."""
        self.mean: float | None = None
        """Smoothed round trip in seconds; None before the first sample."""
        self.window = settings.window_bytes_initial
        self.in_flight = 0
        self.send_queue: deque[PendingRequest | BodyTransfer] = deque()

    @property
    def idle(self) -> bool:
        """Nothing is under way to this peer: it can be forgotten."""
        return not self.in_flight and not self.send_queue

    def fits(self, size: int) -> bool:
        """Tell whether `size` more bytes may be in flight; something always may."""
        return not self.in_flight or self.in_flight + size <= self.window

    def on_send(self, size: int) -> None:
        """Count bytes as in flight."""
        self.in_flight += size

    def release(self, size: int, *, answered: bool) -> None:
        """Count bytes as out of flight; `answered` lets the window grow."""
        if answered:
            self._loss_allowance = min(SPARE_BYTES_MAX, self._loss_allowance + size // LOST_SHARE)
            # A window that is not used proves nothing and does not grow (RFC 7661).
            if 2 * self.in_flight > self.window and not self._is_queueing:
                slow_start = self._is_far and self.window < self._slow_start_threshold
                step = size if slow_start else max(1, WINDOW_STEP_BYTES * size // self.window)
                self.window = min(self._settings.window_bytes_max, self.window + step)
        self.in_flight -= size
        assert self.in_flight >= 0

    @property
    def _is_queueing(self) -> bool:
        delayed = self.mean is not None and self.mean > self._shortest + QUEUE_S_MAX
        return self._is_far and delayed

    @property
    def _is_far(self) -> bool:
        return self._shortest_ever > FAR_S

    def on_reply(self, number: int, now: float) -> None:
        """Note that the request which left as that many-th was answered."""
        self._replied_at = now
        self._highest_replied = max(self._highest_replied, number)

    def replied_within(self, seconds: float, now: float) -> bool:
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
        return number > self._highest_replied and now - self._replied_at < self._timeout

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
        self._shortest_ever = min(self._shortest_ever, round_trip_s)
        minimum = settings.retransmit_s_min
        if self._is_far:
            minimum = min(minimum, FAR_TIMEOUT_S_MIN)
        self._timeout = min(max(timeout, minimum), settings.retransmit_s_max)
        self._backoff = 0

    def interval(self, retries: int) -> float:
        """Return how long to wait for an answer after so many repetitions, with jitter.

        The peer's own backoff counts too and lasts until the next sample (RFC 6298, 5.5 to
        5.7): else, after round trips have grown, everything would be sent twice for ever
        and nothing could be sampled. One timeout of a peer far away does not tell that:
        something was lost.
        """
        doublings = min(max(retries, self._backoff - self._is_far), BACKOFF_MAX)
        timeout = min(self._timeout * (1 << doublings), self._settings.retransmit_s_max)
        return timeout * (1 + JITTER * self._rng.random())

    def timed_out(self, size: int, now: float) -> None:
        """Note that the answer to so many bytes did not come in time."""
        if now >= self._backed_off_at + self._timeout:
            self._backed_off_at = now
            self._backoff = min(self._backoff + 1, BACKOFF_MAX)
        # The first timeout is only a guess: all that it can tell is that the path is longer.
        if self.mean is not None:
            self.on_loss(size, now)

    def on_nack(self, size: int, now: float) -> None:
        """Note that the peer said in time which bytes did not arrive: trips are as they were."""
        self._backoff = 0
        self.on_loss(size, now)

    def on_loss(self, size: int, now: float) -> None:
        """Note bytes that did not arrive; if they are many, the window halves, once for all."""
        heavy = size > self._loss_allowance
        self._loss_allowance = max(0, self._loss_allowance - size)
        if heavy and now >= self._halved_at + self._timeout:
            self._halved_at = now
            self.window = max(self._settings.window_bytes_min, self.window // 2)
            self._slow_start_threshold = self.window

    def earn_retry(self) -> None:
        """Note a first send."""
        allowance = self._settings.retry_budget_burst
        self._retry_budget = min(allowance, self._retry_budget + self._settings.retry_budget_ratio)

    def spend_retry(self, now: float) -> bool:
        """Take one repetition from the budget; False if there is none."""
        earned = max(0.0, now - self._retry_budget_at) * RETRIES_PER_S
        self._retry_budget = min(self._settings.retry_budget_burst, self._retry_budget + earned)
        self._retry_budget_at = now
        if self._retry_budget < 1:
            return False
        self._retry_budget -= 1
        return True
