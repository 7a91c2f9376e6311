"""Detects and rejects processes that belong to another cluster. Does no I/O.

A server rejects their requests, so that they learn immediately why they get no reply. The rejection
also tells its receiver which cluster is at that address.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.codec import NO_CLUSTER, Frame
from corfu.messages import (
    KIND_OF,
    REPLIES,
    REPLY_KINDS,
    ROLE_OF_KIND,
    PaxosMessage,
    Rejected,
    Rejection,
)
from corfu.types import Address, ClusterId, Epoch, RequestId

REJECTION_INTERVAL_S = 0.01
"""The minimum time between rejections, so that a flood of requests causes no flood of replies."""

_SEEN_MAX = 100
"""The maximum number of (host, cluster) pairs that are reported as new."""

_REQUEST_KINDS = frozenset(
    kind
    for message, kind in KIND_OF.items()
    if message not in REPLIES and not issubclass(message, PaxosMessage)
)


class ForeignPeer(NamedTuple):
    """A process of another cluster from which a frame has arrived.

    Attributes:
        address: The frame's source address.
        cluster: The id of its cluster.
        request: The frame's request id. For a reply, this is the request that it answers.
        new: True if this is the first frame of that cluster from that host.
    """

    address: Address
    cluster: ClusterId
    request: RequestId
    new: bool


class ForeignPeers:
    """The foreign peers that a link has seen. The driver collects `unreported` with `take`."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, ClusterId]] = set()
        self.unreported: list[ForeignPeer] = []
        self._next_rejection_at = 0.0

    def on_frame(self, frame: Frame, sender: Address, now: float) -> Rejected | None:
        """Record a frame of another cluster, and return the rejection to send, if any."""
        if frame.cluster == NO_CLUSTER or frame.kind not in ROLE_OF_KIND:
            return None
        origin = sender.host, frame.cluster
        new = origin not in self._seen and len(self._seen) < _SEEN_MAX
        if new:
            self._seen.add(origin)
        is_reply = frame.kind in REPLY_KINDS
        if new or is_reply:
            self.unreported.append(ForeignPeer(sender, frame.cluster, frame.request, new))
        if frame.kind not in _REQUEST_KINDS or now < self._next_rejection_at:
            return None
        self._next_rejection_at = now + REJECTION_INTERVAL_S
        return Rejected(frame.request, Epoch(0), Rejection.FOREIGN, "")

    def take(self) -> list[ForeignPeer]:
        """Return and clear the foreign peers recorded since the last call."""
        unreported, self.unreported = self.unreported, []
        return unreported
