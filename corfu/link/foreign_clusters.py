"""Processes of another cluster at an address where one of the own was expected.

Pure. A server refuses what they ask, so that they hear at once why nobody answers them; and who
gets such a refusal can tell which cluster is there instead.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.codec import NO_CLUSTER, Frame
from corfu.messages import (
    KINDS,
    REPLIES,
    PaxosMessage,
    Rejected,
    Rejection,
)
from corfu.types import Address, ClusterId, Epoch, RequestId

REJECTION_INTERVAL_S = 0.01
"""At most one refusal in this time: whoever floods a server with wrong requests gets no flood."""

_SEEN_MAX = 100
"""So many are told of; a process that met more has said enough."""

_REQUEST_KINDS = frozenset(
    number
    for number, message in KINDS.items()
    if message not in REPLIES and not issubclass(message, PaxosMessage)
)


class ForeignPeer(NamedTuple):
    """Somebody of another cluster.

    Attributes:
        address: From where it spoke.
        cluster: Its cluster.
        request: What it answered.
        new: Nobody of that cluster was met at that host before.
    """

    address: Address
    cluster: ClusterId
    request: RequestId
    new: bool


class ForeignPeers:
    """Those that one link has met; `unreported` are to be told of, with `take`."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, ClusterId]] = set()
        self.unreported: list[ForeignPeer] = []
        self._next_rejection_at = 0.0

    def on_frame(self, frame: Frame, sender: Address, now: float) -> Rejected | None:
        """Note whose frame this is; return what to answer, if anything."""
        if frame.cluster == NO_CLUSTER or frame.kind not in KINDS:
            return None
        origin = sender.host, frame.cluster
        new = origin not in self._seen and len(self._seen) < _SEEN_MAX
        if new:
            self._seen.add(origin)
        is_reply = KINDS[frame.kind] in REPLIES
        if new or is_reply:
            self.unreported.append(ForeignPeer(sender, frame.cluster, frame.request, new))
        if frame.kind not in _REQUEST_KINDS or now < self._next_rejection_at:
            return None
        self._next_rejection_at = now + REJECTION_INTERVAL_S
        return Rejected(frame.request, Epoch(0), Rejection.FOREIGN, "")

    def take(self) -> list[ForeignPeer]:
        """Return and forget those met since the last call."""
        unreported, self.unreported = self.unreported, []
        return unreported
