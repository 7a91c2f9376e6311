"""Token requests that name their streams, and whether the leader supports them.

An older leader ignores such a request. Until the leader has reported its features, a client sends
both forms with one request id, the named one first. The leader treats the second as a
retransmission, so even a client's first token names its streams, without a round trip before it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import asdict

from corfu.client.cluster import Cluster, Spawn
from corfu.messages import (
    FEATURE_TOKEN_STREAMS,
    FeaturesAre,
    GetFeatures,
    GetStreamToken,
    GetStreamTokenIf,
    GetToken,
    GetTokenIf,
    Message,
)
from corfu.ports import UnansweredError
from corfu.types import Address, Epoch, StreamId

Ask = Callable[[Address, Message, float], Awaitable[Message]]


class StreamNaming:
    """Sends each token request in the forms that its receiver may support."""

    def __init__(self, cluster: Cluster, spawn: Spawn) -> None:
        self._cluster = cluster
        self._spawn = spawn
        self._known: tuple[tuple[Epoch, Address], bool] | None = None
        self._is_probing = False
        self.on_change: Callable[[], None] = lambda: None
        """Called when a result of `is_supported` has changed within an epoch."""

    def is_supported(self, replica: Address | None) -> bool | None:
        """Return whether a replica accepts named requests, or None if that is not known."""
        known = self._known
        return known[1] if known and known[0] == (self._cluster.layout.epoch, replica) else None

    def probe_leader(self) -> None:
        """Ask the leader for its features in the background, unless they are known."""
        leader = self._cluster.leader
        if leader is not None and not self._is_probing and self.is_supported(leader) is None:
            self._is_probing = True
            self._spawn(self._probe(self._cluster.layout.epoch, leader))

    def asking(self, request: GetToken, streams: tuple[StreamId, ...], ask: Ask) -> Ask:
        """Wrap `ask`, so that it names `streams` whenever it sends `request`."""
        kind = GetStreamTokenIf if isinstance(request, GetTokenIf) else GetStreamToken
        named = kind(**asdict(request), streams=streams)

        async def ask_replica(to: Address, plain: Message, budget_s: float) -> Message:
            is_supported = self.is_supported(to)
            if is_supported is None:
                self._cluster.endpoint.send(to, named)
                self.probe_leader()
            try:
                return await ask(to, named if is_supported else plain, budget_s)
            except UnansweredError:
                if is_supported:
                    # The replica may have been restarted with an older version.
                    self._known = None
                    self.on_change()
                raise

        return ask_replica

    async def _probe(self, epoch: Epoch, leader: Address) -> None:
        endpoint, budget_s = self._cluster.endpoint, self._cluster.settings.replica_budget_s
        with suppress(UnansweredError):
            reply = await endpoint.ask(leader, GetFeatures(endpoint.new_request()), budget_s)
            features = reply.features if isinstance(reply, FeaturesAre) else 0
            self._known = (epoch, leader), bool(features & FEATURE_TOKEN_STREAMS)
            self.on_change()
        self._is_probing = False
