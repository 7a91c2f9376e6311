"""Datagrams above the configured size for paths with bulk data: rule `bulk-paths-are-raised`.

A probe of the size that the kernel's route allows is sent together with a small one, which
distinguishes a path that drops large datagrams from a slow peer. A raised size is only an
optimization, so it is given up on much less evidence than `corfu.link.path_mtu` needs.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from corfu.link.outbox import FrameOutbox
from corfu.link.path_sizes import PATHS_MAX, LargeSent
from corfu.types import Address, RequestId

JUMBO_DATAGRAM_BYTES = 8972
"""The largest raised size: the UDP payload of an IPv4 packet of 9,000 bytes."""

BULK_SAMPLES = 3
BULK_GAP_S = 0.25
"""A path carries bulk data once this many samples, at most this far apart, had a full datagram."""

RAISED_PATHS_MAX = 64
"""Bounds the CPU time and the traffic of a process's probes."""

IDLE_S = 10.0
"""A path is forgotten after this long without a full datagram."""

_CONFIRM_S = 0.2
"""Interval between the probes of a raised path that is in use."""

_ROUND_S = 0.1
_SILENT_ROUNDS_MAX = 4
"""Each round without an acknowledgement lasts `_ROUND_S` longer, so these take one second."""

_LOSSES_MAX = 2
_LOSS_DECAY = 0.9
"""A success only decays the count of lost probes, because a path may drop just some of them."""

_RETRY_S_MIN = 2.0
_RETRY_S_MAX = 60.0
"""Bounds of the doubling delay after a failure."""


class _Path(Struct):
    """A path that has recently carried full datagrams. `request` selects its probes' access key."""

    used_at: float
    samples: int = 0
    request: RequestId | None = None
    probe_at: float = -math.inf
    raised_at: float = math.inf
    retry_s: float = _RETRY_S_MIN
    losses: float = 0.0


class _Probe(Struct):
    """An unacknowledged probe, which is repeated in rounds."""

    serial: int
    size: int
    round_ends_at: float = math.inf
    silent_rounds: int = 0
    is_small_acked: bool = False


class PathRaiser:
    """Maintains `PathSizes.raised`.

    Attributes:
        unfragmented_bytes_max: See `corfu.ports.Datagrams`.
        on_change: Called with a peer and its raised limit, or None if it no longer has one.
    """

    def __init__(
        self,
        outbox: FrameOutbox,
        admit: Callable[[Address, bytes, float], RequestId | None],
        new_serial: Callable[[], int],
    ) -> None:
        """Start without raised paths. The arguments are shared with the `PathProber`."""
        self.unfragmented_bytes_max: Callable[[Address], int] = lambda _to: 0
        self.on_change: Callable[[Address, int | None], None] = lambda _to, _size: None
        self._outbox = outbox
        self._sizes = outbox.sizes
        self._admit = admit
        self._new_serial = new_serial
        self._paths: dict[Address, _Path] = {}
        """Ordered by `used_at`."""
        self._probes: dict[Address, _Probe] = {}

    @property
    def deadline(self) -> float:
        """The time at which `tick` is due."""
        return min((probe.round_ends_at for probe in self._probes.values()), default=math.inf)

    def on_sample(self, sent: LargeSent, now: float) -> bool:
        """Handle the datagrams since the last sample. Return True if a path needs more samples."""
        self._forget_idle(now)
        needs_samples = False
        for to, (size, prefix) in sent.items():
            if size < self._sizes.configured or to in self._sizes.reduced:
                continue
            path = self._paths[to] = self._paths.pop(to, _Path(now))
            path.samples = path.samples + 1 if now - path.used_at <= BULK_GAP_S else 1
            path.used_at = now
            if to in self._probes or now < path.probe_at:
                continue
            if to in self._sizes.raised:
                self._start(to, self._sizes.raised[to], now)
            elif path.samples < BULK_SAMPLES:
                needs_samples = True
            else:
                self._try_raise(to, prefix, now)
        return needs_samples

    def tick(self, now: float) -> None:
        """Repeat or give up the probes whose round has ended."""
        for to, probe in list(self._probes.items()):
            if now < probe.round_ends_at:
                continue
            path = self._paths[to]
            path.losses += probe.is_small_acked
            probe.silent_rounds += not probe.is_small_acked
            if path.losses >= _LOSSES_MAX or probe.silent_rounds >= _SILENT_ROUNDS_MAX:
                self._back_off(to, now)
            else:
                self._send_round(to, probe, now)

    def on_ack(self, sender: Address, serial: int, size: int, now: float) -> None:
        """Handle the acknowledgement of a probe of `size` bytes."""
        probe = self._probes.get(sender)
        if probe is None or probe.serial != serial:
            return
        if size != probe.size:
            probe.is_small_acked = True
        elif size != self._route_limit(sender):
            # With a smaller MTU, the kernel may have sent the probe in IP fragments. With a larger
            # one, the next attempt raises the path further.
            self._back_off(sender, now)
        else:
            del self._probes[sender]
            path = self._paths[sender]
            path.losses *= _LOSS_DECAY
            if sender not in self._sizes.raised:
                assert sender not in self._sizes.reduced
                path.raised_at = now
                self._sizes.raised[sender] = size
                self.on_change(sender, size)

    def lower(self, to: Address) -> None:
        """Stop probing a path, and remove its raised limit, if any."""
        self._probes.pop(to, None)
        if self._sizes.raised.pop(to, None) is not None:
            self._paths[to].raised_at = math.inf
            self.on_change(to, None)

    def _route_limit(self, to: Address) -> int:
        wire_bytes = min(self.unfragmented_bytes_max(to), JUMBO_DATAGRAM_BYTES)
        return wire_bytes - self._sizes.overhead_bytes

    def _try_raise(self, to: Address, prefix: bytes, now: float) -> None:
        request = self._paths[to].request = self._admit(to, prefix, now)
        if request is None:
            return
        has_room = len(self._sizes.raised.keys() | self._probes.keys()) < RAISED_PATHS_MAX
        if has_room and (size := self._route_limit(to)) > self._sizes.configured:
            self._start(to, size, now)
        else:
            self._back_off(to, now)

    def _start(self, to: Address, size: int, now: float) -> None:
        self._paths[to].probe_at = now + _CONFIRM_S
        probe = self._probes[to] = _Probe(self._new_serial(), size)
        self._send_round(to, probe, now)

    def _send_round(self, to: Address, probe: _Probe, now: float) -> None:
        request = self._paths[to].request
        assert request is not None
        probe.is_small_acked = False
        probe.round_ends_at = now + _ROUND_S * (1 + probe.silent_rounds)
        # In ascending order, the two are not combined by segmentation offload.
        for size in (self._sizes.base, probe.size):
            self._outbox.put_path_probe(to, probe.serial, size, request)

    def _back_off(self, to: Address, now: float) -> None:
        path = self._paths[to]
        if now - path.raised_at >= _RETRY_S_MAX:
            path.retry_s = _RETRY_S_MIN
        path.probe_at = now + path.retry_s
        path.retry_s = min(2 * path.retry_s, _RETRY_S_MAX)
        path.losses = 0.0
        self.lower(to)

    def _forget_idle(self, now: float) -> None:
        while self._paths:
            to, oldest = next(iter(self._paths.items()))
            if now - oldest.used_at < IDLE_S and len(self._paths) <= PATHS_MAX:
                return
            self.lower(to)
            del self._paths[to]
