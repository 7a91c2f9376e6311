"""Which gateway owns a topic: the member of the group `pulsar:gateways` that holds its hash slot.

Ownership only routes clients. Safety rests on each topic's fence, and not on the group's leases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.labels import slot_of
from corfu.gateway.core.membership import GatewayMembership, live_gateways
from corfu.gateway.pulsar.protocol.errors import not_ready
from corfu.messages import MEMBER_LABEL_MAX, PULSAR_GROUP, MemberStatus
from corfu.runtime.event_loop import shared_task, shielded

_WAIT_S = 6.0
"""How long a request waits for its topic to have an owner. A failover takes less."""

_POLL_S = 0.05
_SILENT_MS_MAX = 1500
"""A client is not sent to a gateway that has been silent for longer. It would back off instead."""


class GatewayUrls(NamedTuple):
    """The URLs that a gateway advertises: for the binary protocol, and for HTTP (or "")."""

    service: str
    http: str = ""

    @property
    def label(self) -> str:
        """The gateway's label in the group. Labels are short, so a repeated host is omitted."""
        return f"{self.service} {self.http.replace(_host_of(self.service), '://:', 1)}".strip()

    @classmethod
    def of_label(cls, label: str) -> GatewayUrls:
        """Return the URLs in a member's label."""
        service, http = cls(*label.split()[:2])
        return cls(service, http.replace("://:", _host_of(service), 1))


def _host_of(url: str) -> str:
    """Return the part `://HOST:` of a URL."""
    return url[url.index("://") : url.rindex(":") + 1]


def slot_of_topic(stream: str) -> int:
    """Return the hash slot whose holder owns the topic of a stream."""
    return slot_of(stream.encode())


class TopicOwnership:
    """This gateway's membership of the group, and the lookup of other owners."""

    def __init__(
        self,
        log: LogClient,
        member: int,
        urls: GatewayUrls,
        release: Callable[[frozenset[int]], Awaitable[None]],
    ) -> None:
        """`release` unloads the topics of slots that are being handed over."""
        if len(urls.label) > MEMBER_LABEL_MAX:
            raise UsageError(
                f"the URLs {urls.label} exceed {MEMBER_LABEL_MAX} bytes: advertise a shorter host"
            )
        self.urls = urls
        self.membership = GatewayMembership(
            log, member, urls.label, lambda _gained, _lost: None, release, PULSAR_GROUP
        )
        self._log = log
        self._listing: asyncio.Task[tuple[MemberStatus, ...]] | None = None

    def holds(self, stream: str, *, needs_lease: bool = True) -> bool:
        """Return True if this gateway holds a topic's slot, by default under a valid lease."""
        slot, membership = slot_of_topic(stream), self.membership
        return membership.fence(slot) is not None if needs_lease else slot in membership.fences

    async def members(self) -> tuple[MemberStatus, ...]:
        """Return the live gateways. Concurrent calls share a request. Raises UnavailableError."""
        if self._listing is None or self._listing.done():
            listing = live_gateways(self._log, self._log.internals.deadline(_WAIT_S), PULSAR_GROUP)
            self._listing = shared_task(listing)
        return await shielded(self._listing)

    async def find(self, stream: str) -> GatewayUrls:
        """Return the URLs of a topic's owner, after waiting for a failover or handover to finish.

        The result is `urls` only if this gateway `holds` the topic.

        Raises:
            PulsarError: The topic has no owner yet.
            UnavailableError: The cluster's leader is unreachable.
        """
        slot, deadline = slot_of_topic(stream), self._log.internals.deadline(_WAIT_S)
        while not self.holds(stream):
            for each in await self.members():
                label = each.label
                is_live = label not in ("", self.urls.label) and each.silent_ms < _SILENT_MS_MAX
                if is_live and each.target.first <= slot < each.target.end:
                    return GatewayUrls.of_label(label)
            if self._log.internals.now() > deadline:
                raise not_ready(f"no gateway owns the topic of stream {stream} yet")
            await self._log.endpoint.sleep(_POLL_S)
        return self.urls
