"""Detection of paths that silently drop large datagrams, after RFC 8899.

Replies, forwards and pushes are not acknowledged, so their sender sees no loss. A link therefore
probes each peer to which it has sent large datagrams, with a datagram as large as the largest. If
that probe is lost, it is repeated along with smaller ones. The size is reduced only if the smaller
ones keep arriving and the large one never does, which ordinary loss rarely causes. A reduced path
is soon probed with the configured size again. The paths to other servers are probed at once.

The prober also passes samples of the sent datagrams to `corfu.link.path_raising` and
`corfu.link.path_segmentation`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import islice

from msgspec import Struct

from corfu.link.outbox import FrameOutbox
from corfu.link.path_raising import PathRaiser
from corfu.link.path_segmentation import SegmentationProber
from corfu.link.path_sizes import PATHS_MAX, LargeSent
from corfu.types import Address, RequestId

REDUCED_PATHS_COUNTER = "reduced_paths"
"""Counter of a server: the peers to which it sends smaller datagrams than configured."""

CONFIRM_S = 1.0
"""Delay between a large datagram and its path's probe. Short-lived clients end before it."""

ROUND_S = 0.1
"""Interval between the rounds of a search."""

LOSSES_MAX = 6
"""Rounds in which only smaller probes are acknowledged before a size is given up.

With 20 % loss in each direction, fewer than one search in 3,000 gets there.
"""

SILENT_S_MAX = 3.0
"""A search ends without a result after this long without an acknowledgement."""

RAISE_S_MIN = 2.0
RAISE_S_MAX = 60.0
"""Bounds of the doubling interval at which a reduced path is probed with the configured size."""

_STARTS_MAX = 16
"""Searches of each kind that start in one round. With more peers, each is probed less often."""

_SAMPLE_S = 0.01
"""Interval between samples while a path may be about to be raised."""

_STEADY_SAMPLE_S = 0.21
"""Interval between samples otherwise: one for each probe of a raised path."""

_SAMPLE_S_PER_PEER = 0.0005
"""Lengthens the interval after a sample with many peers, to bound the CPU time."""


class _Search(Struct):
    """The probes of one path. `request` selects their access key."""

    serial: int
    request: RequestId
    target: int
    heard_at: float
    next_at: float
    largest_acked: int = 0
    losses: int = 0
    is_round_acked: bool = False


class _RaiseTimer(Struct):
    """The next search of a reduced path."""

    request: RequestId
    interval_s: float
    due: float


class PathProber:
    """Probes paths, and sets their datagram sizes in the outbox.

    Attributes:
        deadline: The time at which `tick` is due.
        is_scheduled: False if `schedule` must be called after a large datagram has been sent.
        take_large_sent: Returns and forgets the large datagrams that the fast path has sent.
        on_change: Called with a peer and its reduced limit, or None for the configured size.
        raiser: Probes sizes above the configured one; None if that is an upper limit.
        segmentation: Probes segmented sends.
    """

    def __init__(
        self,
        outbox: FrameOutbox,
        admit: Callable[[Address, bytes, float], RequestId | None],
        servers: Callable[[], list[Address]],
        own_request: RequestId,
        *,
        raises: bool,
    ) -> None:
        """Create an idle prober.

        Args:
            outbox: The outbox that sends the probes and has the sizes.
            admit: Gets a peer, the prefix of a datagram to it and the time. Returns the request id
                whose access key a probe needs, or None if the peer must not be probed.
            servers: Returns the known servers.
            own_request: A request id that selects this process's access key.
            raises: Whether paths may exceed the configured size.
        """
        self.sizes = outbox.sizes
        self.deadline = math.inf
        self.is_scheduled = False
        self.take_large_sent: Callable[[], LargeSent] = dict
        self.on_change: Callable[[Address, int | None], None] = lambda _to, _size: None
        self.raiser = PathRaiser(outbox, admit, self._new_serial) if raises else None
        self.segmentation = SegmentationProber(outbox, admit, self._new_serial)
        self._outbox = outbox
        self._admit = admit
        self._servers = servers
        self._own_request = own_request
        self._confirm_at = math.inf
        self._round_at = math.inf
        self._sample_at = math.inf
        self._serial = 0
        self._sampled: LargeSent = {}
        """The datagrams whose paths are probed at `_confirm_at`."""
        self._unconfirmed: LargeSent = {}
        self._searches: dict[Address, _Search] = {}
        self._raise_timers: dict[Address, _RaiseTimer] = {}

    def schedule(self, now: float) -> None:
        """Schedule the probes of the paths that get large datagrams from now until then."""
        self.is_scheduled = True
        self._schedule_confirmation(now)
        if self.raiser is not None:
            self._sample_at = now + _SAMPLE_S
        self._update_deadline()

    def tick(self, now: float) -> None:
        """Take a sample and send probes, if they are due."""
        if now >= self._sample_at:
            self._sample(now)
        if now >= self._round_at:
            self._run_round(now)
        if self.raiser is not None:
            self.raiser.tick(now)
        self._update_deadline()

    def _update_deadline(self) -> None:
        raiser_at = math.inf if self.raiser is None else self.raiser.deadline
        self.deadline = min(self._round_at, self._sample_at, raiser_at)

    def _run_round(self, now: float) -> None:
        """Continue the searches, and start those that are due."""
        if now >= self._confirm_at:
            self._queue_confirmations(now)
        for to, search in list(self._searches.items()):
            self._continue(to, search, now)
        due = ((to, timer) for to, timer in self._raise_timers.items() if timer.due <= now)
        for to, timer in islice(due, _STARTS_MAX):
            if to not in self._searches:
                timer.due = math.inf
                self._start(to, timer.request, self.sizes.configured, now)
        for to in list(islice(self._unconfirmed, _STARTS_MAX)):
            self._confirm(to, *self._unconfirmed.pop(to), now)
        self._round_at = max(now + ROUND_S, self._next_due(now))

    def _next_due(self, now: float) -> float:
        """Return when a round next has work to do."""
        raise_at = min((timer.due for timer in self._raise_timers.values()), default=math.inf)
        search_at = min((each.next_at for each in self._searches.values()), default=math.inf)
        return now if self._unconfirmed else min(raise_at, search_at, self._confirm_at)

    def on_ack(self, sender: Address, serial: int, size: int, now: float) -> None:
        """Handle the acknowledgement of a probe of `size` bytes."""
        if self.raiser is not None:
            self.raiser.on_ack(sender, serial, size, now)
        self.segmentation.on_ack(sender, serial, size)
        search = self._searches.get(sender)
        if search is None or search.serial != serial:
            return
        if size == search.target:
            del self._searches[sender]
            if size > self.sizes.limit(sender):
                self._restore(sender)
            if not self._searches:
                self._round_at = max(self._round_at, self._next_due(now))
        elif size < search.target and size in self.sizes.usable:
            search.largest_acked = max(search.largest_acked, size)
            search.is_round_acked = True
            search.heard_at = search.next_at = now
            self._round_at = min(self._round_at, now + ROUND_S)
        self._update_deadline()

    def _schedule_confirmation(self, now: float) -> None:
        self._confirm_at = min(self._confirm_at, now + CONFIRM_S)
        self._round_at = min(self._round_at, self._confirm_at)

    def _sample(self, now: float) -> None:
        assert self.raiser is not None
        sent = self._collect_large_sent(now)
        if not sent:
            self.is_scheduled = False
            self._sample_at = math.inf
            return
        self._schedule_confirmation(now)
        interval_s = _SAMPLE_S if self.raiser.on_sample(sent, now) else _STEADY_SAMPLE_S
        self._sample_at = now + min(max(interval_s, len(sent) * _SAMPLE_S_PER_PEER), CONFIRM_S)

    def _collect_large_sent(self, now: float) -> LargeSent:
        """Add the large datagrams since the last call to `_sampled`, and return them."""
        for to, (size, prefix) in self.take_large_sent().items():
            self.sizes.record(to, size, prefix)
        sent, self.sizes.large_sent = self.sizes.large_sent, {}
        _merge_largest(self._sampled, sent)
        self.segmentation.on_sample(sent, now)
        return sent

    def _queue_confirmations(self, now: float) -> None:
        if self.raiser is None:
            self._collect_large_sent(now)
            self.is_scheduled = False
        _merge_largest(self._unconfirmed, self._sampled)
        self._sampled.clear()
        self._confirm_at = math.inf

    def _confirm(self, to: Address, size: int, prefix: bytes, now: float) -> None:
        target = min(size, self.sizes.limit(to), self.sizes.configured)
        is_needed = target > self.sizes.base and to not in self._searches
        if is_needed and (request := self._admit(to, prefix, now)) is not None:
            self._start(to, request, target, now)

    def _new_serial(self) -> int:
        self._serial = self._serial % 0xFFFF_FFFF + 1
        return self._serial

    def _start(self, to: Address, request: RequestId, target: int, now: float) -> None:
        serial = self._new_serial()
        self._searches[to] = _Search(serial, request, target, now, now)
        self._outbox.put_path_probe(to, serial, target, request)

    def _continue(self, to: Address, search: _Search, now: float) -> None:
        search.losses += search.is_round_acked
        search.is_round_acked = False
        silent_s = now - search.heard_at
        if search.losses >= LOSSES_MAX:
            del self._searches[to]
            self._reduce(to, search, now)
        elif now >= search.heard_at + SILENT_S_MAX:
            # The peer has stopped or is cut off. If it returns, its path is probed again.
            del self._searches[to]
            self._restore(to)
        elif now >= search.next_at:
            search.next_at = min(now + silent_s, search.heard_at + SILENT_S_MAX)
            # In ascending order, no two probes are combined by segmentation offload.
            smaller = (size for size in self.sizes.usable if size < search.target)
            for size in (*smaller, search.target):
                self._outbox.put_path_probe(to, search.serial, size, search.request)

    def _reduce(self, to: Address, search: _Search, now: float) -> None:
        size = search.largest_acked
        assert self.sizes.base <= size < self.sizes.configured
        if self.raiser is not None:
            self.raiser.lower(to)
        if size == self.sizes.limit(to):
            timer = self._raise_timers[to]
            timer.interval_s = min(2 * timer.interval_s, RAISE_S_MAX)
            timer.due = now + timer.interval_s
        elif to in self._raise_timers or len(self._raise_timers) < PATHS_MAX:
            self._raise_timers[to] = _RaiseTimer(search.request, RAISE_S_MIN, now + RAISE_S_MIN)
            self.sizes.reduced[to] = size
            self.on_change(to, size)
            if search.request == self._own_request:
                self._probe_other_servers(search.target, now)

    def _probe_other_servers(self, target: int, now: float) -> None:
        """Probe paths that may share the faulty hop, so that each need not stall a request."""
        unreduced = (to for to in self._servers() if to not in self.sizes.reduced)
        for to in islice(unreduced, _STARTS_MAX):
            if to not in self._searches:
                self._start(to, self._own_request, target, now)

    def _restore(self, to: Address) -> None:
        if self._raise_timers.pop(to, None) is not None:
            del self.sizes.reduced[to]
            self.on_change(to, None)


def _merge_largest(largest: LargeSent, more: LargeSent) -> None:
    for to, sent in more.items():
        if len(largest) < PATHS_MAX:
            largest[to] = max(sent, largest.get(to, sent))
