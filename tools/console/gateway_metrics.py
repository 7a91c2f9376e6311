"""The metrics of the Kinesis and Pulsar gateways, and of the logins at any gateway. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.messages import KinesisGatewayStatus, PulsarGatewayStatus, ReplicaFindings

from .metric_types import Metric

_KINESIS_COUNTERS = {
    "requests": "Requests that a Kinesis gateway has received.",
    "refused": "Requests answered with status 400, including the denied and throttled ones.",
    "denied": "Requests without a valid signature or the necessary right.",
    "throttled": "Requests beyond a quota or the gateway's memory limits.",
    "failed": "Requests answered with status 500, or with failed records.",
    "records_put": "Records appended, counting those inside aggregates.",
    "bytes_put": "Bytes of the records that clients have sent.",
    "records_read": "Records sent to clients.",
    "bytes_read": "Bytes of the records sent to clients.",
    "lost_entries": "Offsets without an intact copy that reads have skipped.",
}
_PULSAR_COUNTERS = {
    "messages_in": "Messages that a Pulsar gateway has stored.",
    "bytes_in": "Bytes of the stored messages.",
    "messages_out": "Messages delivered to consumers, including redeliveries.",
    "bytes_out": "Bytes of the delivered messages.",
    "duplicates": "Sends that deduplication has dropped.",
    "refused": "Commands answered with an error, including the denied ones.",
    "denied": "Commands without a valid token or the necessary right.",
    "failed": "Commands that failed because of the cluster.",
    "disconnects": "Connections that the gateway has closed because of an error.",
    "topics_loaded": "Loads of a topic, after a first use, a takeover or a failed append.",
    "lost_entries": "Offsets without an intact copy that reads have skipped.",
}
_PULSAR_GAUGES = {
    "topics": "Topics that a Pulsar gateway has loaded.",
    "connections": "Open connections to a Pulsar gateway.",
    "producers": "Producers of a Pulsar gateway, counting one per partition.",
    "consumers": "Consumers and readers of a Pulsar gateway, counting one per partition.",
}

_Reports = Sequence[KinesisGatewayStatus | PulsarGatewayStatus]


def kinesis_gauges(gateways: Sequence[KinesisGatewayStatus]) -> list[Metric]:
    """Return the number of live gateways, and the subscriptions of each."""
    return [
        (
            "corfu_kinesis_gateways",
            "Kinesis gateways that have reported to the leader in the last 10 seconds.",
            [({}, len(gateways))],
        ),
        (
            "corfu_kinesis_subscriptions",
            "Open SubscribeToShard requests of a Kinesis gateway.",
            [({"gateway": each.url}, each.subscriptions) for each in gateways],
        ),
    ]


def kinesis_counters(gateways: Sequence[KinesisGatewayStatus]) -> list[Metric]:
    """Return the totals of each gateway since its start."""
    return _totals("Kinesis", _KINESIS_COUNTERS, gateways)


def pulsar_gauges(gateways: Sequence[PulsarGatewayStatus]) -> list[Metric]:
    """Return the number of live gateways, and the topics and clients of each."""
    live = "Pulsar gateways that have reported to the leader in the last 10 seconds."
    gauges: list[Metric] = [("corfu_pulsar_gateways", live, [({}, len(gateways))])]
    return gauges + [
        (f"corfu_pulsar_{name}", text, [({"gateway": e.url}, getattr(e, name)) for e in gateways])
        for name, text in _PULSAR_GAUGES.items()
    ]


def pulsar_counters(gateways: Sequence[PulsarGatewayStatus]) -> list[Metric]:
    """Return the totals of each gateway since its start."""
    return _totals("Pulsar", _PULSAR_COUNTERS, gateways)


def login_counter(findings: ReplicaFindings) -> Metric:
    """Return the number of logins by gateway, method and result."""
    return (
        "corfu_gateway_logins_total",
        "Logins by OAuth token or client certificate at a gateway.",
        [
            (
                {"gateway": name, "method": method, "result": result},
                getattr(e, f"{method}_{result}"),
            )
            for name, e in findings.logins
            for method in ("token", "certificate")
            for result in ("accepted", "refused")
        ],
    )


def jwks_gauge(findings: ReplicaFindings) -> Metric:
    """Return for each gateway whether it fails to load the issuer's keys."""
    return (
        "corfu_gateway_jwks_failing",
        "Whether a gateway's latest attempt to load the OAuth issuer's keys failed.",
        [({"gateway": name}, each.jwks_failing) for name, each in findings.logins],
    )


def _totals(protocol: str, counters: dict[str, str], gateways: _Reports) -> list[Metric]:
    totals: list[Metric] = [
        (
            f"corfu_{protocol.lower()}_{name}_total",
            help_text,
            [({"gateway": each.url}, getattr(each.counters, name)) for each in gateways],
        )
        for name, help_text in counters.items()
    ]
    return totals + _key_counters(protocol, gateways)


def _key_counters(protocol: str, gateways: _Reports) -> list[Metric]:
    keys = [
        ({"gateway": each.url, "key": key.label}, key) for each in gateways for key in each.keys
    ]
    produced = [(labels | {"direction": "produce"}, key) for labels, key in keys]
    fetched = [(labels | {"direction": "fetch"}, key) for labels, key in keys]
    return [
        (
            f"corfu_{protocol.lower()}_key_bytes_total",
            f"Bytes that a tenant, or a key with a quota, has moved through a {protocol} gateway.",
            [
                *((labels, key.produced_bytes) for labels, key in produced),
                *((labels, key.fetched_bytes) for labels, key in fetched),
            ],
        ),
        (
            f"corfu_{protocol.lower()}_key_throttled_seconds_total",
            f"Time for which a key has exceeded its quota at a {protocol} gateway.",
            [(labels, key.produce_throttled_ms / 1000) for labels, key in produced]
            + [(labels, key.fetch_throttled_ms / 1000) for labels, key in fetched],
        ),
        (
            f"corfu_{protocol.lower()}_key_denials_total",
            f"Operations that a {protocol} gateway has denied to a key.",
            [(labels, key.denials) for labels, key in keys],
        ),
    ]
