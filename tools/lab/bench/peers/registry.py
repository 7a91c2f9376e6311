"""The contenders of a comparison, with each one's module and supported workloads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import get_args

from .base import PeerServers, Setup, Workload

CORFU_CONTENDERS = ("corfu", "corfu-many")
PEERS = ("nats", "redis", "kafka")


@dataclass(frozen=True, slots=True)
class Contender:
    """A system that can be benchmarked: its module, and its servers' and client's names there."""

    name: str
    module: str
    servers: str
    client: str
    call: str
    """Name of the client method that the producer calls, shown in the results."""

    works: tuple[Workload, ...] = get_args(Workload)

    def unavailable_reason(self) -> str | None:
        """Return why the contender cannot run on this machine, or None if it can."""
        reason: str | None = import_module(self.module, __package__).unavailable_reason()
        return reason

    def make(self, setup: Setup) -> PeerServers:
        """Return the contender's servers, not yet started."""
        factory: Callable[[Setup], PeerServers] = getattr(
            import_module(self.module, __package__), self.servers
        )
        return factory(setup)


CONTENDERS = {
    contender.name: contender
    for contender in (
        Contender("corfu", ".corfu", "CorfuServers", "client", "submit"),
        Contender(
            "corfu-many", ".corfu", "CorfuServers", "many_client", "append_many", ("producer",)
        ),
        Contender("nats", ".nats", "NatsServers", "client", "publish_async"),
        Contender("redis", ".redis", "RedisServers", "client", "pipelined XADD"),
        Contender("kafka", ".kafka", "KafkaServers", "client", "produce"),
    )
}
