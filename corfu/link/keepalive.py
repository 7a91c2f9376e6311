"""Keepalives, which keep stateful firewalls open for replies from servers.

A chain's tail unit answers requests that were sent to the head. A stateful firewall admits that
reply only if the client has recently sent something to the tail unit.

Their acknowledgements also reveal whether servers see the client under different addresses. If so,
later keepalives request reply routes; see `corfu.link.reply_routes`.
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

RENEWAL_GAP_S_MAX = 2.0
"""Renewals back off to this interval while timeouts continue, to add little load in an outage."""

_COALESCE_S = 5.0
"""Keepalives due within this time are sent early, so that an idle process wakes up once for all."""


class _Target(Struct):
    """The keepalive state of one address: the next send time, and the interval after that."""

    due: float
    interval: float = KEEPALIVE_RETRY_S
    sent_at: float | None = None
    """The send time of the unanswered keepalive, if any."""
    has_replied: bool = False


class Keepalives:
    """The keepalive schedule for a set of addresses."""

    __slots__ = (
        "_renewal_gap_s",
        "_renewed_at",
        "_seen_as",
        "_targets",
        "deadline",
        "needs_routes",
    )

    def __init__(self) -> None:
        self.deadline = math.inf
        """The time at which the next keepalive is due."""
        self.needs_routes = False
        """Whether servers have seen this process under more than one address."""
        self._targets: dict[Address, _Target] = {}
        self._seen_as = 0
        self._renewed_at = -math.inf
        self._renewal_gap_s = KEEPALIVE_RETRY_S

    def set_targets(self, addresses: Iterable[Address], now: float) -> None:
        """Replace the set of addresses. New ones are due now; the others keep their schedule."""
        previous = self._targets
        self._targets = {to: previous.get(to) or _Target(now) for to in addresses}
        if self.needs_routes:
            # A new layout may follow the restart of a unit, which has then lost its routes.
            self._renew(now)
        self._update_deadline()

    def on_timeout(self, now: float) -> None:
        """Renew the keepalives after a request has expired: a NAT may have lost its mappings."""
        elapsed_s = now - self._renewed_at
        if elapsed_s >= self._renewal_gap_s:
            is_repeated = elapsed_s < 2 * RENEWAL_GAP_S_MAX
            doubled_s = min(2 * self._renewal_gap_s, RENEWAL_GAP_S_MAX)
            self._renewal_gap_s = doubled_s if is_repeated else KEEPALIVE_RETRY_S
            self._renew(now)

    def _renew(self, now: float) -> None:
        self._renewed_at = now
        for target in self._targets.values():
            target.due, target.interval = now, KEEPALIVE_RETRY_S
        self._update_deadline()

    def unreached(self) -> list[Address]:
        """Return the addresses that have never acknowledged a keepalive."""
        return [to for to, target in self._targets.items() if not target.has_replied]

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

    def on_ack(self, sender: Address, seen_as: int, now: float, *, has_route: bool) -> None:
        """Record the acknowledgement of a keepalive, which ends its retries.

        Args:
            sender: The server.
            seen_as: The digest of the source address that it saw, which is never 0.
            now: The current time.
            has_route: Whether the keepalive requested a reply route.
        """
        target = self._targets.get(sender)
        if target is None:
            return
        target.has_replied = True
        self._seen_as = self._seen_as or seen_as
        if not self.needs_routes and seen_as != self._seen_as:
            self.needs_routes = True
            self._renew(now)
        elif target.sent_at is not None and has_route == self.needs_routes:
            target.due = target.sent_at + KEEPALIVE_S
            target.interval, target.sent_at = KEEPALIVE_RETRY_S, None
            self._update_deadline()

    def _update_deadline(self) -> None:
        self.deadline = min([target.due for target in self._targets.values()], default=math.inf)
