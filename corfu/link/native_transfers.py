"""A link's access to the fast path's transfers, which need no Python for each fragment."""

from __future__ import annotations

from typing import TYPE_CHECKING

from corfu.codec import NO_CLUSTER, Encoded
from corfu.link.deadlines import Scheduled
from corfu.link.outbox import FrameOutbox
from corfu.types import Address

if TYPE_CHECKING:
    from corfu.fastpath._native import Endpoint


class NativeTransfers(Scheduled):
    """The Rust endpoint that sends and receives all transfers. They share one timer."""

    __slots__ = ("_outbox", "endpoint")

    def __init__(self, endpoint: Endpoint, outbox: FrameOutbox) -> None:
        super().__init__()
        self.endpoint = endpoint
        self._outbox = outbox

    def begin(self, to: Address, wire: Encoded, budget_s: float | None, now: float) -> bool:
        """Start a transfer, of a request if it has a `budget_s`. Return False if Python must."""
        if self._outbox.cluster == NO_CLUSTER:
            return False
        # The driver passes on a new cluster id only when the next datagram arrives.
        self.endpoint.cluster = self._outbox.cluster
        return self.endpoint.transfer(to, wire, budget_s, now)
