"""The live gateways of all protocols, as text and JSON. No I/O."""

from __future__ import annotations

from msgspec.structs import asdict

from corfu.client.directory.gateway_level import gateway_level
from corfu.health.services import service_json
from corfu.health.status import ClusterStatus
from corfu.messages import KinesisGatewayStatus, PulsarGatewayStatus
from corfu.text.display import counted


def gateways_json(status: ClusterStatus) -> dict[str, object]:
    """Return the gateway level, each gateway that the leader has heard from, and all services."""
    return {
        "gateway_level": gateway_level(status.cells or ()),
        "gateways": [
            {
                "address": each.name,
                "listeners": list(each.listeners),
                "standby": each.is_standby,
                "version": each.version,
            }
            for each in status.kafka_gateways
        ],
        "kinesis_gateways": list(map(report_json, status.kinesis)),
        "pulsar_gateways": list(map(report_json, status.pulsar)),
        "services": list(map(service_json, status.services or ())),
    }


def gateway_lines(status: ClusterStatus) -> list[str]:
    """Return the lines of `corfu status` about the gateways."""
    level = gateway_level(status.cells or ())
    listeners = (
        f"gateway {each.name} has the listeners: {', '.join(each.listeners)}"
        for each in status.kafka_gateways
        if each.listeners
    )
    return [
        *([] if level is None else [f"gateway level: {level}"]),
        *sorted(listeners),
        *map(kinesis_line, status.kinesis),
        *map(pulsar_line, status.pulsar),
    ]


def report_json(gateway: KinesisGatewayStatus | PulsarGatewayStatus) -> dict[str, object]:
    """Return a gateway's URL, version, current numbers, counters, and counters by key."""
    keys = list(map(asdict, gateway.keys))
    return asdict(gateway) | {"counters": asdict(gateway.counters), "keys": keys}


def kinesis_line(gateway: KinesisGatewayStatus) -> str:
    """Return a gateway's line in `corfu status`."""
    counters = gateway.counters
    return (
        f"Kinesis gateway {gateway.url}: version {gateway.version}, "
        f"{counted(gateway.subscriptions, 'subscription')}, {counted(counters.requests, 'request')}"
        f" ({counters.refused:,} refused, {counters.failed:,} failed)"
    )


def pulsar_line(gateway: PulsarGatewayStatus) -> str:
    """Return a gateway's line in `corfu status`."""
    counters = gateway.counters
    return (
        f"Pulsar gateway {gateway.url}: version {gateway.version}, "
        f"{counted(gateway.topics, 'topic')}, {counted(gateway.producers, 'producer')}, "
        f"{counted(gateway.consumers, 'consumer')}, {counted(counters.messages_in, 'message')} in "
        f"and {counters.messages_out:,} out"
    )
