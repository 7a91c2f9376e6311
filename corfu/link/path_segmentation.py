"""Detection of paths that lose segmented sends: rule `segmentation-is-probed`.

A segmented send is one buffer that the kernel or the network card splits into datagrams. It can be
lost without an error, while single datagrams arrive. A round of probes is therefore a segmented
send of two, followed by a single one, whose acknowledgement ends the round. That needs no timer.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from corfu.cluster.addresses import is_loopback
from corfu.link.outbox import FrameOutbox
from corfu.link.path_sizes import PATHS_MAX, LargeSent
from corfu.types import Address, RequestId

UNSEGMENTED_PATHS_COUNTER = "unsegmented_paths"
"""Counter of a server: the recent peers for which it has suspended segmentation."""

PROBE_S = 1.0
"""Interval between the rounds of a path that is in use."""

_SUSPEND_LOSSES = 3.0
_RESUME_LOSSES = 1.0
_LOSS_DECAY = 0.8
"""A success only decays the count of failed rounds, because a path may lose just some sends."""

_SINGLE_PROBE_BYTES = 200
_SEGMENT_BYTES_MAX = 32_000
"""Two probes of this size fit in one buffer."""

_STARTS_MAX = 16
"""Rounds that one sample starts. With more peers, each is probed less often."""

_IDLE_S = 600.0
"""A path is forgotten at the first sample after it has been unused for this long."""


class _Path(Struct):
    """A path and its latest round. `request` selects the access key of the probes."""

    request: RequestId
    probed_at: float = -math.inf
    serial: int | None = None
    segments_acked: int = 0
    losses: float = 0.0


class SegmentationProber:
    """Suspends segmentation for the paths that lose segmented sends, until they recover.

    Attributes:
        suspended: The peers to which every datagram must be sent on its own.
        on_change: Called with a peer, and whether segmentation is now enabled for it.
        send_probes: Called with a peer, the datagrams of a segmented send, and a single datagram.
            It is None if the socket cannot segment.
    """

    def __init__(
        self,
        outbox: FrameOutbox,
        admit: Callable[[Address, bytes, float], RequestId | None],
        new_serial: Callable[[], int],
    ) -> None:
        """Start without suspended paths. The arguments are shared with the `PathProber`."""
        self.suspended: set[Address] = set()
        self.on_change: Callable[[Address, bool], None] = lambda _to, _is_enabled: None
        self.send_probes: Callable[[Address, list[bytes], bytes], None] | None = None
        self._outbox = outbox
        self._admit = admit
        self._new_serial = new_serial
        self._paths: dict[Address, _Path] = {}
        """Ordered by `probed_at`."""

    def on_sample(self, sent: LargeSent, now: float) -> None:
        """Probe the paths that have carried large datagrams, if they are due."""
        if self.send_probes is None:
            return
        due = [to for to in sent if now >= self._probed_at(to) + PROBE_S and not is_loopback(to)]
        starts = 0
        for to in sorted(due, key=self._probed_at):
            if starts < _STARTS_MAX and (request := self._admit(to, sent[to][1], now)) is not None:
                starts += 1
                path = self._paths[to] = self._paths.pop(to, _Path(request))
                path.request, path.probed_at = request, now
                self._start_round(to, path)
        self._forget_idle(now)

    def on_ack(self, sender: Address, serial: int, size: int) -> None:
        """Handle the acknowledgement of a probe of `size` bytes."""
        path = self._paths.get(sender)
        if path is None or path.serial != serial:
            return
        if size != _SINGLE_PROBE_BYTES:
            path.segments_acked += 1
            return
        path.serial = None
        if path.segments_acked >= 2:
            path.losses *= _LOSS_DECAY
            if path.losses < _RESUME_LOSSES:
                self._resume(sender)
            return
        path.losses = min(path.losses + 1, _SUSPEND_LOSSES)
        if path.losses < _SUSPEND_LOSSES:
            self._start_round(sender, path)
        elif sender not in self.suspended:
            self.suspended.add(sender)
            self.on_change(sender, False)

    def _probed_at(self, to: Address) -> float:
        return self._paths[to].probed_at if to in self._paths else -math.inf

    def _start_round(self, to: Address, path: _Path) -> None:
        assert self.send_probes is not None
        path.serial, path.segments_acked = self._new_serial(), 0
        size = min(self._outbox.sizes.limit(to), _SEGMENT_BYTES_MAX)
        assert size > _SINGLE_PROBE_BYTES
        *segments, single = (
            self._outbox.path_probe(path.serial, each, path.request)
            for each in (size, size, _SINGLE_PROBE_BYTES)
        )
        self.send_probes(to, segments, single)

    def _resume(self, to: Address) -> None:
        if to in self.suspended:
            self.suspended.remove(to)
            self.on_change(to, True)

    def _forget_idle(self, now: float) -> None:
        while self._paths:
            to, oldest = next(iter(self._paths.items()))
            if now - oldest.probed_at < _IDLE_S and len(self._paths) <= PATHS_MAX:
                return
            del self._paths[to]
            self._resume(to)
