"""The contenders of a comparison, with each one's servers, client and workloads."""

from __future__ import annotations

from dataclasses import dataclass

from .base import FSYNC_WORKLOADS, PARALLEL_WORKLOADS, Workload
from .processes import find_program, missing_package

PEERS = ("nats", "kafka")


@dataclass(frozen=True, slots=True)
class Contender:
    """A system that can be benchmarked. Classes are named as `module:class` in this package."""

    servers: str
    client: str
    call: str
    """Name of the client method that the producer calls, shown in the results."""

    works: tuple[Workload, ...]
    package: tuple[str, str] | None = None
    """The module that the client imports, and the package that provides it."""

    program: tuple[str, str] | None = None
    """The server's program, and a hint on how to install it."""

    def unavailable_reason(self) -> str | None:
        """Return why the contender cannot run on this machine, or None if it can."""
        if self.program is not None and find_program(self.program[0]) is None:
            return "no {} in PATH{}".format(*self.program)
        return None if self.package is None else missing_package(*self.package)


_BASIC: tuple[Workload, ...] = ("producer", "serial", "backlog", "idle")
_ALL: tuple[Workload, ...] = (
    *_BASIC,
    "everyday",
    "group",
    "latency",
    *FSYNC_WORKLOADS,
    *PARALLEL_WORKLOADS,
)
_KAFKA: tuple[Workload, ...] = (*_ALL, "deliver", "kill")
_RDKAFKA = "librdkafka:KafkaClient"
_CONFLUENT = ("confluent_kafka", "confluent-kafka")

CONTENDERS = {
    "corfu": Contender("corfu:CorfuServers", "corfu:CorfuClient", "submit", (*_ALL, "cut")),
    "corfu-keys": Contender("corfu:CorfuServersWithKeys", "corfu:CorfuClient", "submit", _ALL),
    "gateway": Contender("kafka:GatewayServers", _RDKAFKA, "produce", _KAFKA, _CONFLUENT),
    "nats": Contender(
        "nats:NatsServers",
        "nats:NatsClient",
        "publish_async",
        (*_BASIC, "latency"),
        ("nats", "nats-py"),
        (
            "nats-server",
            ": run `conda install -c conda-forge nats-server`, or "
            "`go install github.com/nats-io/nats-server/v2@v2.15.3` and add ~/go/bin to PATH",
        ),
    ),
    "kafka": Contender("kafka:KafkaServers", _RDKAFKA, "produce", _KAFKA, _CONFLUENT),
}
