"""A client's cache of what each server supports: its `FEATURE_*` bits and its directory version.

A server ignores a request that it does not know, so silence never proves that a feature is missing.
A reply is valid for the epoch in which it was requested, because the restart of a unit or of the
leader starts a new epoch. `Cluster` also forgets a replica that times out, since that may be the
first sign of such a restart.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from msgspec import Struct, field

from corfu.messages import DirectoryIs, FeaturesAre, GetDirectory, GetFeatures, Message
from corfu.ports import Clock, Network, UnansweredError
from corfu.runtime.event_loop import background_task, with_late_check
from corfu.types import Address

WAIT_S = 0.1
"""How long `wait_for_flags` waits for a server, once per epoch."""

RETRY_S = 10.0
"""Interval between the background queries of a server that has exceeded `WAIT_S`."""

QUERY_AFTER_S = 0.01
"""Time without a reply to an optimistic request after which the server's features are queried."""


class ResolvingEndpoint(Network, Clock, Protocol):
    """The network, the clock and the resolver of host names."""

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric address of a process, or None if its name is not resolved."""
        ...


class _MissingFeatureError(Exception):
    """A server has reported that it lacks the feature of an optimistic request."""


class _Server(Struct):
    """What is known about one server in one epoch."""

    is_numeric: bool = False
    """Whether the address under which it is cached resolves to itself."""
    flags: int = 0
    has_all_flags: bool = False
    """Whether the server has reported `flags`. Until then, they are those that it has used."""
    version: int | None = None
    version_at: float = -math.inf
    next_query_at: float = -math.inf
    wait_ended: asyncio.Event = field(default_factory=asyncio.Event)


class ServerFeatures:
    """Answers whether a server supports a feature: True, False, or None if that is unknown."""

    def __init__(self, endpoint: ResolvingEndpoint) -> None:
        self.on_change: Callable[[], None] = lambda: None
        """Called when a server has reported its flags, or has been forgotten."""
        self._endpoint = endpoint
        self._servers: dict[Address, _Server] = {}
        self._queries: list[asyncio.Task[None]] = []
        self._is_closed = False

    def supports(self, address: Address | None, feature: int) -> bool | None:
        """Return whether a server has a `FEATURE_*` bit, without sending anything."""
        if address is None:
            return None
        server = self._server(address)
        if server.flags & feature:
            return True
        return False if server.has_all_flags else None

    def supports_version(
        self, replica: Address | None, version: int, age_s_max: float = math.inf
    ) -> bool | None:
        """Return whether a replica has a directory version, without sending anything."""
        if replica is None:
            return None
        server = self._server(replica)
        if server.version is None or self._endpoint.now() - server.version_at > age_s_max:
            return None
        return server.version >= version

    async def query(self, address: Address, budget_s: float) -> int:
        """Request, cache and return a server's flags. Raises UnansweredError."""
        reply = await self.ask(address, GetFeatures(self._endpoint.new_request()), budget_s)
        return reply.features if isinstance(reply, FeaturesAre) else 0

    async def query_version(self, replica: Address, budget_s: float) -> None:
        """Request and cache a replica's directory version. Raises UnansweredError."""
        await self.ask(replica, GetDirectory(self._endpoint.new_request()), budget_s)

    async def ask(self, address: Address, message: Message, budget_s: float) -> Message:
        """Send a request like `Network.ask`, and cache any flags or version in its reply."""
        # A reply that arrives after `clear` or `forget` updates only the discarded entry.
        server = self._server(address)
        reply = await self._endpoint.ask(address, message, budget_s)
        if isinstance(reply, DirectoryIs):
            server.version = reply.version
            server.version_at = self._endpoint.now()
        elif isinstance(reply, FeaturesAre):
            server.flags = reply.features
            server.has_all_flags = True
            server.wait_ended.set()
            self.on_change()
        return reply

    async def ask_optimistically(
        self, address: Address, message: Message, feature: int, budget_s: float
    ) -> Message | None:
        """Send a request that needs `feature`, and query the server only if the reply is late.

        Returns None if the server lacks the feature. Raises UnansweredError.
        """
        server = self._server(address)

        async def require_feature() -> None:
            if not await self.query(address, budget_s) & feature:
                raise _MissingFeatureError

        asking = self._endpoint.ask(address, message, budget_s)
        try:
            reply = await with_late_check(asking, QUERY_AFTER_S, require_feature)
        except _MissingFeatureError:
            return None
        server.flags |= feature
        return reply

    def prefetch(self, address: Address, budget_s: float) -> None:
        """Query a server in the background, unless its flags are known or already requested."""
        server = self._server(address)
        if server.has_all_flags or self._is_closed or self._endpoint.now() < server.next_query_at:
            return
        server.next_query_at = self._endpoint.now() + RETRY_S
        work = self._query_in_background(address, server, budget_s)
        task = background_task(asyncio.get_running_loop(), work)
        self._queries.append(task)
        task.add_done_callback(self._queries.remove)

    async def wait_for_flags(self, address: Address, budget_s: float) -> int:
        """Return a server's known flags, after waiting briefly for its first reply."""
        server = self._server(address)
        if not server.has_all_flags:
            self.prefetch(address, budget_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await server.wait_ended.wait()
            server.wait_ended.set()
        return server.flags

    def forget(self, address: Address) -> None:
        """Forget a server, which may have been restarted with another release."""
        self._servers.pop(address, None)
        self._servers.pop(self._endpoint.resolve(address) or address, None)
        self.on_change()

    def clear(self) -> None:
        """Forget all servers, at the start of an epoch."""
        self._servers.clear()

    def close(self) -> None:
        """Cancel the background queries, and start no more."""
        self._is_closed = True
        for task in self._queries:
            task.cancel()

    def _server(self, address: Address) -> _Server:
        if (server := self._servers.get(address)) is not None and server.is_numeric:
            return server
        resolved = self._endpoint.resolve(address)
        numeric = resolved or address
        server = self._servers.get(numeric)
        if server is None:
            # The first query may have been sent before the host name was resolved.
            server = self._servers[numeric] = self._servers.pop(address, _Server())
        server.is_numeric |= resolved == address
        return server

    async def _query_in_background(
        self, address: Address, server: _Server, budget_s: float
    ) -> None:
        try:
            await self.query(address, budget_s)
        except UnansweredError:
            if not server.wait_ended.is_set():
                # Nobody has waited for this query, so the first caller who does must ask again.
                server.next_query_at = -math.inf
