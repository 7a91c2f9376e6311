"""Reply routes, by which a server reaches clients whose address differs from server to server.

The tail unit replies to the address that the head saw. A NAT that picks a new port for each
destination drops that reply. Such a client therefore names its incarnation in its keepalives, and
each unit replies to the address from which those arrive (rule `reply-by-route`).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable

from corfu.messages import AlreadyWritten, Filled, ReadDelayed, Refused, Stored, Written, WrongEpoch
from corfu.types import Address, Incarnation, Offset

ROUTED_REPLIES = frozenset(
    {Written, Stored, Filled, AlreadyWritten, ReadDelayed, Refused, WrongEpoch}
)
"""The replies that a unit may send for a request that another server has forwarded."""

ROUTES_MAX = 65_536
"""The number of routes kept. The one that was renewed longest ago is evicted first."""

_REQUESTS_MAX = 4096


def source_digest(sender: Address) -> Offset:
    """Return the digest of a keepalive's source address that its ack reports. It is never 0."""
    return Offset(1 + zlib.crc32(str(sender).encode()))


class ReplyRoutes:
    """The validated address of each client incarnation that has requested a route."""

    def __init__(self) -> None:
        self.by_client: dict[Incarnation, Address] = {}
        self.on_change: Callable[[Incarnation, Address | None], None] = lambda _client, _to: None
        """Called with each route that is set, and with None for one that is evicted."""
        self._requested: dict[Address, Incarnation] = {}

    def set(self, client: Incarnation, to: Address) -> None:
        """Set or renew a client's route. The address must be validated."""
        routes = self.by_client
        if routes.pop(client, None) is None and len(routes) >= ROUTES_MAX:
            oldest = next(iter(routes))
            del routes[oldest]
            self.on_change(oldest, None)
        routes[client] = to
        self.on_change(client, to)

    def set_when_validated(self, client: Incarnation, to: Address) -> None:
        """Remember a request from an address that may be forged, until `on_validated`."""
        if len(self._requested) >= _REQUESTS_MAX:
            del self._requested[next(iter(self._requested))]
        self._requested[to] = client

    def on_validated(self, address: Address) -> None:
        """Set the route that was requested from this address, if any."""
        if (client := self._requested.pop(address, None)) is not None:
            self.set(client, address)
