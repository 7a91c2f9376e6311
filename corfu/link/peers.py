"""Round-trip estimation, congestion control and the retry budget for one peer.

Sources: RFC 6298 (retransmission timer), RFC 8085 section 3.1 (congestion control for UDP), RFC
5681 section 3.1 (window growth), and Bronson et al., Metastable Failures in Distributed Systems,
HotOS 2021 (why retries need a budget).
"""

from __future__ import annotations

import math
import random
from collections import deque

from corfu.config import LinkSettings
from corfu.link.read_window import ReadWindow
from corfu.link.transfer import BodyTransfer, PendingRequest
from corfu.types import RequestId

WINDOW_STEP_BYTES = 64 << 10
"""Growth of the congestion window per window of acknowledged bytes.

For a far peer the window doubles instead (slow start), until it is first halved.
"""

NEAR_SLOW_START_BYTES = 2 << 20
"""For a near peer, transfers double the window up to this size.

A receiver sends no acks while it works on a message, so a smaller window leaves the sender idle.
"""

QUEUE_S_MAX = 0.1
"""The window stops growing while the mean round trip exceeds the shortest by this much.

That indicates queueing, and sending more would delay this and other traffic. It does not apply to
loopback: on one machine each window would stop at a different size, and the smallest would be slow.
"""

SHORTEST_S = 10.0
"""How long the shortest round trip stays valid, since the route may become longer."""

FAR_S = 0.005
"""A peer is far if all its round trips were longer than this.

Near peers are on the same machine or network. There a slow reply is late rather than lost, and
retransmitting would delay it further.
"""

FAR_TIMEOUT_S_MIN = 0.01
"""The minimum retransmission timeout for far peers. For near peers it is a setting."""

LOST_SHARE = 50
"""One lost byte per this many acknowledged bytes does not halve the window.

A congested path loses more than that, and a merely lossy path would otherwise be unusable.
"""

SPARE_BYTES_MAX = 16 << 10
"""The maximum bytes that may be lost at once without halving the window."""

BUFFER_DRAIN_S = 0.001
"""A peer with a small buffer is sent at most its size in this time, or in a shorter round trip.

The datagrams on a longer path do not occupy the buffer.
"""

BUFFERS_AFTER_LOSSES = (1.45, 1.0, 0.75)
"""The receive window in buffers, after no, one and two recent losses.

Linux doubles a buffer, and releases a quarter of the result late. Its overhead is 3% for coalesced
datagrams, and up to 100% for single ones.
"""

LOSSLESS_S = 60.0
"""The receive window is restored after this long without loss."""

RETRIES_PER_S = 20.0
"""Time-based refill of the retry budget, so that requests to a silent peer are still retried."""

BACKOFF_MAX = 8
JITTER = 0.25


class Peer:
    """The round-trip estimate, congestion window, send queue and retry budget for one address."""

    __slots__ = (
        "_backed_off_at",
        "_backoff",
        "_halved_at",
        "_highest_replied",
        "_loss_allowance",
        "_losses",
        "_lost_at",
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
        "burst_at",
        "burst_request",
        "has_long_writes",
        "heard_at",
        "in_flight",
        "is_server",
        "mean",
        "reads",
        "send_count",
        "send_queue",
        "transfer_at",
        "window",
    )

    def __init__(
        self, settings: LinkSettings, rng: random.Random, now: float, *, local: bool = False
    ) -> None:
        """Start without round-trip samples. `local` means that the peer is on this machine."""
        self._settings = settings
        self._rng = rng
        self._timeout = settings.retransmit_s_initial
        self.is_server = False
        """Whether it has been sent a request."""
        self.has_long_writes = False
        """Whether the latest Write to it was a transfer."""
        self._variance = 0.0
        self._backoff = 0
        self.send_count = 0
        """The number of requests sent, excluding retransmissions."""
        self._highest_replied = 0
        self._replied_at = -1.0
        self._backed_off_at = self._halved_at = -1.0
        self._losses, self._lost_at = 0, -math.inf
        self._shortest = math.inf
        # On a busy machine, round trips alone would make local processes look far.
        self._shortest_ever = 0.0 if local else math.inf
        self._shortest_at = now
        self._loss_allowance = SPARE_BYTES_MAX
        self._slow_start_threshold = settings.window_bytes_max
        self._retry_budget = float(settings.retry_budget_burst)
        self._retry_budget_at = now
        self.heard_at = -math.inf
        """The time of the peer's last reply or acknowledgement."""
        self.transfer_at = self.burst_at = -math.inf
        """When a fragment of a reply last arrived from the peer, in a transfer and in a burst."""
        self.burst_request: RequestId | None = None
        """The request that this burst answers."""
        self.mean: float | None = None
        """The smoothed round-trip time in seconds; None before the first sample."""
        self.window = settings.window_bytes_initial
        self.in_flight = 0
        self.reads = ReadWindow()
        self.send_queue: deque[PendingRequest | BodyTransfer] = deque()

    @property
    def idle(self) -> bool:
        """True if nothing is in flight or queued, so that the peer may be evicted."""
        return not self.in_flight and not self.send_queue

    @property
    def large_reply_at(self) -> float:
        """When a fragment of any reply last arrived from the peer."""
        return max(self.transfer_at, self.burst_at)

    def admit_reads(self, now: float) -> None:
        """Move the reads for which the read window has room to the send queue."""
        round_trip_s = 0.0 if self.mean is None else self._shortest_ever
        self.send_queue += self.reads.admit(round_trip_s, now)

    def fits(self, size: int, receive_window: float = math.inf) -> bool:
        """Return True if the window has room for `size` bytes. An empty window admits any size."""
        return not self.in_flight or self.in_flight + size <= min(self.window, receive_window)

    def receive_window(self, small_buffer: int | None) -> float:
        """Return the limit on the bytes of transfers in flight that a small buffer imposes."""
        round_trip_s = 0.0 if self.mean is None else self._shortest_ever
        buffers = BUFFERS_AFTER_LOSSES[self._losses]
        return (small_buffer or math.inf) * max(buffers, round_trip_s / BUFFER_DRAIN_S)

    def on_send(self, size: int) -> None:
        """Count `size` bytes as in flight."""
        self.in_flight += size

    def release(self, size: int, *, answered: bool, is_transfer: bool = False) -> None:
        """Remove `size` bytes from flight. If they were `answered`, the window may grow."""
        if answered:
            self._loss_allowance = min(SPARE_BYTES_MAX, self._loss_allowance + size // LOST_SHARE)
            # An underused window does not grow, because its size is untested (RFC 7661).
            if 2 * self.in_flight > self.window and not self._is_queueing:
                may_double = self.is_far or (is_transfer and self.window < NEAR_SLOW_START_BYTES)
                slow_start = may_double and self.window < self._slow_start_threshold
                step = size if slow_start else max(1, WINDOW_STEP_BYTES * size // self.window)
                self.window = min(self._settings.window_bytes_max, self.window + step)
        self.in_flight -= size
        assert self.in_flight >= 0

    @property
    def _is_queueing(self) -> bool:
        delayed = self.mean is not None and self.mean > self._shortest + QUEUE_S_MAX
        return delayed and self._shortest_ever > 0

    @property
    def is_far(self) -> bool:
        """True unless the peer is local, or a round trip was as short as `FAR_S`."""
        return self._shortest_ever > FAR_S

    def on_reply(self, number: int, now: float) -> None:
        """Record the reply to the request with send number `number`."""
        self._replied_at = now
        self._highest_replied = max(self._highest_replied, number)

    def replied_within(self, seconds: float, now: float) -> bool:
        """Return True if the peer has sent a reply or acknowledgement in the last `seconds`.

        Only then are the deadlines of queued requests extended. Otherwise the requests to a dead
        peer would expire one window at a time.
        """
        return now < self.heard_at + seconds

    def is_behind(self, number: int, now: float) -> bool:
        """Return True if the peer is still working on requests sent before send number `number`.

        It has replied recently, but to no later request. So it has probably not reached this one
        yet, and a retransmission would only slow it further.
        """
        return number > self._highest_replied and now - self._replied_at < self._timeout

    def sample(self, round_trip_s: float, now: float) -> None:
        """Update the timeout from a round-trip sample, never one of a retransmission (Karn)."""
        settings = self._settings
        if round_trip_s <= self._shortest or now > self._shortest_at + SHORTEST_S:
            self._shortest, self._shortest_at = round_trip_s, now
        if now >= self._lost_at + LOSSLESS_S:
            self._losses = 0
        if self.mean is None:
            self.mean, self._variance = round_trip_s, round_trip_s / 2
        else:
            self._variance += (abs(round_trip_s - self.mean) - self._variance) / 4
            self.mean += (round_trip_s - self.mean) / 8
        # Keep a margin of a quarter of the mean, even if round trips have not varied so far.
        timeout = self.mean + max(4 * self._variance, self.mean / 4)
        self._shortest_ever = min(self._shortest_ever, round_trip_s)
        minimum = settings.retransmit_s_min
        if self.is_far:
            minimum = min(minimum, FAR_TIMEOUT_S_MIN)
        self._timeout = min(max(timeout, minimum), settings.retransmit_s_max)
        self._backoff = 0

    def interval(self, retries: int) -> float:
        """Return the retransmission timeout after `retries` retries, with backoff and jitter.

        The peer's own backoff also applies, and lasts until the next sample (RFC 6298, 5.5 to 5.7).
        Otherwise, after round trips have grown, every request would be retransmitted and no sample
        could ever be taken. A far peer's first timeout causes no backoff, because it most likely
        means a lost packet.
        """
        doublings = min(max(retries, self._backoff - self.is_far), BACKOFF_MAX)
        timeout = min(self._timeout * (1 << doublings), self._settings.retransmit_s_max)
        return timeout * (1 + JITTER * self._rng.random())

    def timed_out(self, size: int, now: float) -> None:
        """Record the timeout of a request of `size` bytes."""
        if now >= self._backed_off_at + self._timeout:
            self._backed_off_at = now
            self._backoff = min(self._backoff + 1, BACKOFF_MAX)
        # The initial timeout is only a guess. Its expiry indicates a longer path, not a loss.
        if self.mean is not None:
            self.on_loss(size, now)

    def on_nack(self, size: int, now: float) -> None:
        """Record a timely gap report of `size` bytes. Round trips are stable, so backoff ends."""
        self._backoff = 0
        self.on_loss(size, now)

    def on_loss(self, size: int, now: float) -> None:
        """Record lost bytes. Heavy loss halves the window, at most once per timeout."""
        if size and now >= self._lost_at + self._timeout:
            self._lost_at = now
            self._losses = min(self._losses + 1, len(BUFFERS_AFTER_LOSSES) - 1)
        heavy = size > self._loss_allowance
        self._loss_allowance = max(0, self._loss_allowance - size)
        if heavy and now >= self._halved_at + self._timeout:
            self._halved_at = now
            self.window = max(self._settings.window_bytes_min, self.window // 2)
            self._slow_start_threshold = self.window

    def earn_retry(self) -> None:
        """Credit the retry budget for one new request."""
        allowance = self._settings.retry_budget_burst
        self._retry_budget = min(allowance, self._retry_budget + self._settings.retry_budget_ratio)

    def spend_retry(self, now: float) -> bool:
        """Charge one retransmission to the retry budget. Return False if it is exhausted."""
        earned = max(0.0, now - self._retry_budget_at) * RETRIES_PER_S
        self._retry_budget = min(self._settings.retry_budget_burst, self._retry_budget + earned)
        self._retry_budget_at = now
        if self._retry_budget < 1:
            return False
        self._retry_budget -= 1
        return True
