"""Keepalives, which keep stateful firewalls open for replies from servers.

A chain's tail unit answers requests that were sent to the head. A stateful firewall admits that
reply only if the client has recently sent something to the tail unit.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct

from corfu.types import Address

KEEPALIVE_S = 25.0
"""The keepalive interval. Linux drops an idle UDP flow after 30 s (nf_conntrack_udp_timeout)."""

KEEPALIVE_RETRY_S = 0.25
"""The delay before an unanswered keepalive is retried. It doubles with each retry."""

_COALESCE_S = 5.0
"""Keepalives due within this time are sent early, so that an idle process wakes up once for all."""


class _Target(Struct):
    """The keepalive state of one address: the next send time, and the interval after that."""

    due: float
    interval: float = KEEPALIVE_RETRY_S
    sent_at: float | None = None
    """The send time of the unanswered keepalive, if any."""


class Keepalives:
    """The keepalive schedule for a set of addresses."""

    __slots__ = ("_targets", "deadline")

    def __init__(self) -> None:
        self.deadline = math.inf
        """The time at which the next keepalive is due."""
        self._targets: dict[Address, _Target] = {}

    def set_targets(self, addresses: Iterable[Address], now: float) -> None:
        """Replace the set of addresses. New ones are due now; the others keep their schedule."""
        previous = self._targets
        self._targets = {to: previous.get(to) or _Target(now) for to in addresses}
        self._update_deadline()

    def take_due(self, now: float) -> list[Address]:
        """Return the addresses that are due for a keepalive, and schedule their next one."""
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
        """Record the acknowledgement of a keepalive, which ends its retries."""
        target = self._targets.get(sender)
        if target is not None and target.sent_at is not None:
            target.due = target.sent_at + KEEPALIVE_S
            target.interval, target.sent_at = KEEPALIVE_RETRY_S, None
            self._update_deadline()

    def _update_deadline(self) -> None:
        self.deadline = min([target.due for target in self._targets.values()], default=math.inf)
