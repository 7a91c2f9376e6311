"""How many bytes of large one-way messages are held until they have arrived: a bound for a server.

Whoever asks for many large entries and then falls silent must not fill its memory, nor keep out
the answers to others, nor what units send each other.
"""

from __future__ import annotations

from corfu.codec import Encoded
from corfu.messages import (
    KIND_OF,
    REPLIES,
)
from corfu.types import Address

_REPLY_KINDS = frozenset(KIND_OF[message] for message in REPLIES)


class TransferQuota:
    """Counts them: all, those of answers, and those of answers to each address."""

    __slots__ = ("_limit", "_reply_bytes", "_reply_bytes_to", "bytes_used")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.bytes_used = 0
        """All of them."""
        self._reply_bytes = 0
        self._reply_bytes_to: dict[Address, int] = {}

    def has_room(self, to: Address, wire: Encoded) -> bool:
        """Tell whether another message may be held."""
        size, limit = wire.size, self._limit
        if wire.kind in _REPLY_KINDS:
            to_address = self._reply_bytes_to.get(to, 0)
            # One alone always may.
            if self._reply_bytes + size > limit // 2 or (
                to_address and to_address + size > limit // 8
            ):
                return False
        return self.bytes_used + size <= limit

    def add(self, to: Address, wire: Encoded) -> None:
        """Count a message as held."""
        self._count(to, wire, wire.size)

    def remove(self, to: Address, wire: Encoded) -> None:
        """Count it no more."""
        self._count(to, wire, -wire.size)

    def _count(self, to: Address, wire: Encoded, size: int) -> None:
        self.bytes_used += size
        if wire.kind in _REPLY_KINDS:
            self._reply_bytes += size
            to_address = self._reply_bytes_to.pop(to, 0) + size
            if to_address:
                self._reply_bytes_to[to] = to_address
