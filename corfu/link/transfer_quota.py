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

_ANSWERS = frozenset(KIND_OF[message] for message in REPLIES)


class HeldBytes:
    """Counts them: all, those of answers, and those of answers to each address."""

    __slots__ = ("_answers", "_answers_to", "_most", "bytes")

    def __init__(self, most: int) -> None:
        self._most = most
        self.bytes = 0
        """All of them."""
        self._answers = 0
        self._answers_to: dict[Address, int] = {}

    def has_room(self, to: Address, wire: Encoded) -> bool:
        """Tell whether another message may be held."""
        size, most = wire.size, self._most
        if wire.kind in _ANSWERS:
            own = self._answers_to.get(to, 0)
            # One alone always may.
            if self._answers + size > most // 2 or (own and own + size > most // 8):
                return False
        return self.bytes + size <= most

    def add(self, to: Address, wire: Encoded) -> None:
        """Count a message as held."""
        self._count(to, wire, wire.size)

    def remove(self, to: Address, wire: Encoded) -> None:
        """Count it no more."""
        self._count(to, wire, -wire.size)

    def _count(self, to: Address, wire: Encoded, size: int) -> None:
        self.bytes += size
        if wire.kind in _ANSWERS:
            self._answers += size
            own = self._answers_to.pop(to, 0) + size
            if own:
                self._answers_to[to] = own
