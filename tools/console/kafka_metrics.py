"""The metrics of the Kafka gateways, topics and groups. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING

from .metric_types import Metric, Sample

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot

PARTITION_SERIES_MAX = 10_000
"""Most series of a per-partition metric. Above it, only the per-topic sums are exported."""


def kafka_gauges(kafka: GatewaySnapshot) -> list[Metric]:
    """Return the gauges of the gateways, the topics and the consumer groups."""
    return _gateway_gauges(kafka) + _consumer_gauges(kafka)


def _gateway_gauges(kafka: GatewaySnapshot) -> list[Metric]:
    gateways = [({"gateway": str(g.id), "address": g.address}, g) for g in kafka.gateways if g.up]
    topics = [({"topic": each.name}, each) for each in kafka.topics]
    ends = (
        ({**name, "partition": str(number)}, end)
        for name, each in topics
        for number, end in enumerate(each.ends)
    )
    return [
        (
            "corfu_kafka_known",
            "Whether the gateway state could be read. If not, the other Kafka metrics are absent.",
            [({}, not kafka.problem)],
        ),
        (
            "corfu_kafka_gateways",
            "Number of live gateways.",
            [] if kafka.problem else [({}, len(gateways))],
        ),
        (
            "corfu_kafka_gateway_partitions",
            "Partitions that a live gateway leads.",
            [(name, each.partitions) for name, each in gateways],
        ),
        (
            "corfu_kafka_leaderless_partitions",
            "Partitions that no live gateway leads.",
            [] if kafka.problem else [({}, kafka.leaderless)],
        ),
        (
            "corfu_kafka_topic_partitions",
            "Partitions of a topic.",
            [(name, len(each.ends)) for name, each in topics],
        ),
        (
            "corfu_kafka_topic_offsets",
            "The sum of the end offsets of a topic's partitions.",
            [(name, sum(each.ends)) for name, each in topics],
        ),
        (
            "corfu_kafka_partition_end_offset",
            "A partition's next offset.",
            _within_series_limit(ends),
        ),
    ]


def kafka_counters(kafka: GatewaySnapshot) -> list[Metric]:
    """Return the totals of each tenant, and of each key with a quota."""
    sizes: list[Sample] = []
    delays: list[Sample] = []
    for label, usage in sorted(kafka.usage.items()):
        produce, fetch = ({"key": label, "direction": each} for each in ("produce", "fetch"))
        sizes += [(produce, usage.produced_bytes), (fetch, usage.fetched_bytes)]
        delays += [
            (produce, usage.produce_throttled_ms / 1000),
            (fetch, usage.fetch_throttled_ms / 1000),
        ]
    return [
        (
            "corfu_kafka_key_bytes_total",
            "Bytes that a tenant, or a key with a quota, has produced or fetched at all gateways.",
            sizes,
        ),
        (
            "corfu_kafka_key_throttled_seconds_total",
            "Time for which a key has exceeded its quota, summed over the gateways.",
            delays,
        ),
        (
            "corfu_kafka_key_denials_total",
            "Operations that gateways have denied to a key.",
            [({"key": label}, usage.denials) for label, usage in sorted(kafka.usage.items())],
        ),
    ]


def _consumer_gauges(kafka: GatewaySnapshot) -> list[Metric]:
    lags = [(each.name, *at, lag) for each in kafka.groups for at, lag in each.lag.items()]
    sums: Counter[tuple[str, str]] = Counter()
    for group, topic, _, lag in lags:
        sums[group, topic] += lag
    return [
        (
            "corfu_kafka_group_members",
            "Members of a consumer group.",
            [({"group": each.name}, len(each.members)) for each in kafka.groups],
        ),
        (
            "corfu_kafka_group_rebalancing",
            "Whether a consumer group is rebalancing.",
            [({"group": g.name}, g.state not in ("Stable", "Empty")) for g in kafka.groups],
        ),
        (
            "corfu_kafka_group_lag_offsets",
            "End minus committed offset, summed over the partitions where a group has a commit.",
            [({"group": group, "topic": topic}, lag) for (group, topic), lag in sums.items()],
        ),
        (
            "corfu_kafka_partition_lag_offsets",
            "End minus committed offset of a group in one partition.",
            _within_series_limit(
                ({"group": group, "topic": topic, "partition": str(number)}, lag)
                for group, topic, number, lag in lags
            ),
        ),
    ]


def _within_series_limit(samples: Iterable[Sample]) -> list[Sample]:
    first = list(islice(samples, PARTITION_SERIES_MAX + 1))
    return first if len(first) <= PARTITION_SERIES_MAX else []
