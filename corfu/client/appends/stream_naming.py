"""Token requests that name their streams, and whether the leader supports them.

An older leader ignores such a request. Until the leader has reported its features, a client sends
both forms with one request id, the named one first. The leader treats the second as a
retransmission, so even a client's first token names its streams, without a round trip before it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from msgspec.structs import asdict

from corfu.client.cluster import Cluster
from corfu.messages import (
    FEATURE_TOKEN_STREAMS,
    GetStreamToken,
    GetStreamTokenIf,
    GetToken,
    GetTokenIf,
    Message,
)
from corfu.types import Address, StreamId

Ask = Callable[[Address, Message, float], Awaitable[Message]]


class StreamNaming:
    """Sends each token request in the forms that its receiver may support."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def is_supported(self, replica: Address | None) -> bool | None:
        """Return whether a replica accepts named requests, or None if that is not known."""
        return self._cluster.features.supports(replica, FEATURE_TOKEN_STREAMS)

    def probe_leader(self) -> None:
        """Ask the leader for its features in the background, unless they are known."""
        cluster = self._cluster
        if cluster.leader is not None:
            cluster.features.prefetch(cluster.leader, cluster.settings.replica_budget_s)

    def asking(self, request: GetToken, streams: tuple[StreamId, ...], ask: Ask) -> Ask:
        """Wrap `ask`, so that it names `streams` whenever it sends `request`."""
        kind = GetStreamTokenIf if isinstance(request, GetTokenIf) else GetStreamToken
        named = kind(**asdict(request), streams=streams)

        async def ask_replica(to: Address, plain: Message, budget_s: float) -> Message:
            is_supported = self.is_supported(to)
            if is_supported is None:
                self._cluster.endpoint.send(to, named)
                self.probe_leader()
            return await ask(to, named if is_supported else plain, budget_s)

        return ask_replica
