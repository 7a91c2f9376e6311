"""Greetings: a small datagram now and then to each address that may have to answer unasked.

A chain's tail unit answers what its head was asked. A firewall that remembers who spoke to whom
lets that answer through only if the client has sent something to the tail unit lately.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from corfu.types import Address

KEEPALIVE_S = 25.0
"""Linux forgets who spoke to whom after 30 s of silence (nf_conntrack_udp_timeout)."""

KEEPALIVE_RETRY_S = 0.25
"""A greeting that nobody answers is repeated after this time, then after twice that, and so on."""

_COALESCE_S = 5.0
"""What is due so soon leaves with what is due now: an idle program wakes up once for all."""


class _Target(Struct):
    """An address: when its next greeting is due, and how long the pause after that one is."""

    due: float
    interval: float = KEEPALIVE_RETRY_S
    sent_at: float | None = None
    """When the greeting left that nobody has answered yet."""


class Keepalives:
    """Whom to greet, and when next."""

    __slots__ = ("_targets", "deadline")

    def __init__(self) -> None:
        self.deadline = math.inf
        """When the next greeting is due."""
        self._targets: dict[Address, _Target] = {}

    def set_targets(self, addresses: Iterable[Address], now: float) -> None:
        """Greet these from now on, and no others; who is greeted already is not sooner."""
        previous = self._targets
        self._targets = {to: previous.get(to) or _Target(now) for to in addresses}
        self._update_deadline()

    def take_due(self, now: float) -> list[Address]:
        """Return whom to greet now."""
        if now < self.deadline:
            return []
        found = []
        for to, target in self._targets.items():
            may_send_early = target.sent_at is None or target.interval >= KEEPALIVE_S
            if target.due <= now + (_COALESCE_S if may_send_early else 0):
                found.append(to)
                target.due, target.sent_at = now + target.interval, now
                target.interval = min(2 * target.interval, KEEPALIVE_S)
        self._update_deadline()
        return found

    def on_ack(self, sender: Address) -> None:
        """Note that a greeting has arrived: its answer has come back."""
        target = self._targets.get(sender)
        if target is not None and target.sent_at is not None:
            target.due = target.sent_at + KEEPALIVE_S
            target.interval, target.sent_at = KEEPALIVE_RETRY_S, None
            self._update_deadline()

    def _update_deadline(self) -> None:
        self.deadline = min([target.due for target in self._targets.values()], default=math.inf)
