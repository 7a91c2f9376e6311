"""A server's memory limit for large one-way messages, which are buffered until acknowledged.

A client that requests many large entries and then goes silent must not exhaust the server's memory,
or block replies to other clients, or block messages between units.
"""

from __future__ import annotations

from corfu.codec import Encoded
from corfu.messages import REPLY_KINDS
from corfu.types import Address


class TransferQuota:
    """Limits buffered bytes: replies may use half the limit, and those to one address an eighth."""

    __slots__ = ("_limit", "_reply_bytes", "_reply_bytes_to", "bytes_used")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.bytes_used = 0
        """The total bytes of all buffered messages."""
        self._reply_bytes = 0
        self._reply_bytes_to: dict[Address, int] = {}

    def has_room(self, to: Address, wire: Encoded) -> bool:
        """Return True if the quota has room for this message."""
        size, limit = wire.size, self._limit
        if wire.kind in REPLY_KINDS:
            to_address = self._reply_bytes_to.get(to, 0)
            # The per-address limit always admits one reply.
            if self._reply_bytes + size > limit // 2 or (
                to_address and to_address + size > limit // 8
            ):
                return False
        return self.bytes_used + size <= limit

    def add(self, to: Address, wire: Encoded) -> None:
        """Charge a message to the quota."""
        self._count(to, wire, wire.size)

    def remove(self, to: Address, wire: Encoded) -> None:
        """Release a message from the quota."""
        self._count(to, wire, -wire.size)

    def _count(self, to: Address, wire: Encoded, size: int) -> None:
        self.bytes_used += size
        if wire.kind in REPLY_KINDS:
            self._reply_bytes += size
            to_address = self._reply_bytes_to.pop(to, 0) + size
            if to_address:
                self._reply_bytes_to[to] = to_address
