"""The metrics of the Kafka, Kinesis and Pulsar gateways. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING

from corfu.health.status import ClusterStatus
from corfu.messages import GatewayKeyCounters, KinesisGatewayStatus, PulsarGatewayStatus

from .metric_writer import Labels, MetricWriter

if TYPE_CHECKING:
    from corfu.gateway.core.usage import KeyUsage
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot

PARTITION_SERIES_MAX = 10_000
"""Most series of a per-partition metric. Above it, only the per-topic sums are exported."""

_KINESIS_GAUGES = {"subscriptions": "Open SubscribeToShard requests of a Kinesis gateway."}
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


def add_gateway_metrics(out: MetricWriter, status: ClusterStatus, own_expiry_s: int | None) -> None:
    """Add what gateways report to the leader, and the expiry of the console's certificate."""
    _add_reports(out, "kinesis", status.kinesis, _KINESIS_GAUGES, _KINESIS_COUNTERS)
    _add_reports(out, "pulsar", status.pulsar, _PULSAR_GAUGES, _PULSAR_COUNTERS)
    findings = status.leader_findings
    expiries = (
        ({"listener": n}, at) for n, at in (*findings.certificates, ("console", own_expiry_s))
    )
    text = (
        "Unix time at which the certificate of a gateway's listener, or of this console, expires."
    )
    out.family("certificate_expiry_timestamp_seconds", text, expiries)
    logins = (
        ({"gateway": name, "method": method, "result": result}, getattr(each, f"{method}_{result}"))
        for name, each in findings.logins
        for method in ("token", "certificate")
        for result in ("accepted", "refused")
    )
    out.family("gateway_logins_total", "Logins by OAuth token or client certificate.", logins)
    failing = (({"gateway": name}, each.jwks_failing) for name, each in findings.logins)
    out.family("gateway_jwks_failing", "Whether loading the OAuth issuer's keys fails.", failing)


def _add_reports(
    out: MetricWriter,
    protocol: str,
    gateways: Sequence[KinesisGatewayStatus | PulsarGatewayStatus],
    gauges: dict[str, str],
    counters: dict[str, str],
) -> None:
    out.add(f"{protocol}_gateways", "Gateways that have reported in the last 10 s.", len(gateways))
    add = out.over(gateways, lambda e: {"gateway": e.url})
    for name, text in gauges.items():
        add(f"{protocol}_{name}", text, attrgetter(name))
    for name, text in counters.items():
        add(f"{protocol}_{name}_total", text, attrgetter(f"counters.{name}"))
    keys = [({"gateway": e.url, "key": key.label}, key) for e in gateways for key in e.keys]
    _add_keys(out, protocol, keys)


def _add_keys(
    out: MetricWriter, protocol: str, keys: Sequence[tuple[Labels, GatewayKeyCounters | KeyUsage]]
) -> None:
    """Add the totals of each tenant, and of each key with a quota."""
    sizes, delays = [], []
    for labels, key in keys:
        produce, fetch = ({**labels, "direction": each} for each in ("produce", "fetch"))
        sizes += [(produce, key.produced_bytes), (fetch, key.fetched_bytes)]
        delays += [(produce, key.produce_throttled_ms / 1e3), (fetch, key.fetch_throttled_ms / 1e3)]
    out.family(f"{protocol}_key_bytes_total", "Bytes that a key has produced or fetched.", sizes)
    out.family(f"{protocol}_key_throttled_seconds_total", "Time above a key's quota.", delays)
    denials = ((labels, key.denials) for labels, key in keys)
    out.family(f"{protocol}_key_denials_total", "Operations that were denied to a key.", denials)


def add_kafka_metrics(out: MetricWriter, kafka: GatewaySnapshot) -> None:
    """Add the Kafka gateways, their topics and their consumer groups."""
    live, is_known = [each for each in kafka.gateways if each.up], not kafka.problem
    out.add("kafka_known", "Whether the other Kafka metrics could be read.", is_known)
    out.add("kafka_gateways", "Number of live gateways.", len(live) if is_known else None)
    leaderless = kafka.leaderless if is_known else None
    out.add("kafka_leaderless_partitions", "Partitions that no live gateway leads.", leaderless)
    led = (({"gateway": each.id, "address": each.address}, each.partitions) for each in live)
    out.family("kafka_gateway_partitions", "Partitions that a live gateway leads.", led)
    add = out.over(kafka.topics, lambda e: {"topic": e.name})
    add("kafka_topic_partitions", "Partitions of a topic.", lambda e: len(e.ends))
    add("kafka_topic_offsets", "The sum of a topic's end offsets.", lambda e: sum(e.ends))
    ends = (
        ({"topic": e.name, "partition": n}, end)
        for e in kafka.topics
        for n, end in enumerate(e.ends)
    )
    out.family("kafka_partition_end_offset", "A partition's next offset.", _limited(ends))
    add_group = out.over(kafka.groups, lambda e: {"group": e.name})
    add_group("kafka_group_members", "Members of a consumer group.", lambda e: len(e.members))
    text = "Whether a consumer group is rebalancing."
    add_group("kafka_group_rebalancing", text, lambda e: e.state not in ("Stable", "Empty"))
    lags = [(each.name, *at, lag) for each in kafka.groups for at, lag in each.lag.items()]
    sums: Counter[tuple[str, str]] = Counter()
    for group, topic, _, lag in lags:
        sums[group, topic] += lag
    text = "End minus committed offset, summed over the partitions where a group has a commit."
    out.over(sums, lambda e: {"group": e[0], "topic": e[1]})(
        "kafka_group_lag_offsets", text, sums.get
    )
    samples = (({"group": g, "topic": t, "partition": number}, lag) for g, t, number, lag in lags)
    text = "End minus committed offset of a group in one partition."
    out.family("kafka_partition_lag_offsets", text, _limited(samples))
    _add_keys(out, "kafka", [({"key": label}, each) for label, each in sorted(kafka.usage.items())])


def _limited(samples: Iterable[tuple[Labels, float]]) -> list[tuple[Labels, float]]:
    first = list(islice(samples, PARTITION_SERIES_MAX + 1))
    return first if len(first) <= PARTITION_SERIES_MAX else []
