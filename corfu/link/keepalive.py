"""Greetings: a small datagram now and then to each address that may have to answer unasked.

A chain's tail unit answers what its head was asked. A firewall that remembers who spoke to whom
lets that answer through only if the client has sent something to the tail unit lately.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from corfu.types import Address

GREET_S = 25.0
"""Linux forgets who spoke to whom after 30 s of silence (nf_conntrack_udp_timeout)."""

AGAIN_S = 0.25
"""A greeting that nobody answers is repeated after this time, then after twice that, and so on."""

_EARLY_S = 5.0
"""What is due so soon leaves with what is due now: an idle program wakes up once for all."""


class _Greeted(Struct):
    """An address: when its next greeting is due, and how long the pause after that one is."""

    due: float
    pause: float = AGAIN_S
    sent_at: float | None = None
    """When the greeting left that nobody has answered yet."""


class Greetings:
    """Whom to greet, and when next."""

    __slots__ = ("_greeted", "deadline")

    def __init__(self) -> None:
        self.deadline = math.inf
        """When the next greeting is due."""
        self._greeted: dict[Address, _Greeted] = {}

    def keep(self, addresses: Iterable[Address], now: float) -> None:
        """Greet these from now on, and no others; who is greeted already is not sooner."""
        before = self._greeted
        self._greeted = {to: before.get(to) or _Greeted(now) for to in addresses}
        self._look()

    def take_due(self, now: float) -> list[Address]:
        """Return whom to greet now."""
        if now < self.deadline:
            return []
        found = []
        for to, greeted in self._greeted.items():
            calm = greeted.sent_at is None or greeted.pause >= GREET_S
            if greeted.due <= now + (_EARLY_S if calm else 0):
                found.append(to)
                greeted.due, greeted.sent_at = now + greeted.pause, now
                greeted.pause = min(2 * greeted.pause, GREET_S)
        self._look()
        return found

    def answered(self, sender: Address) -> None:
        """Note that a greeting has arrived: its answer has come back."""
        greeted = self._greeted.get(sender)
        if greeted is not None and greeted.sent_at is not None:
            greeted.due = greeted.sent_at + GREET_S
            greeted.pause, greeted.sent_at = AGAIN_S, None
            self._look()

    def _look(self) -> None:
        self.deadline = min([greeted.due for greeted in self._greeted.values()], default=math.inf)
