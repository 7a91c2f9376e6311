"""The metrics of the Kinesis gateways. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from corfu.messages import KinesisGatewayStatus

from .archive_metrics import Gauge

_COUNTERS = {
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


def kinesis_gauges(gateways: Sequence[KinesisGatewayStatus]) -> list[Gauge]:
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


def kinesis_counters(gateways: Sequence[KinesisGatewayStatus]) -> list[Gauge]:
    """Return the totals of each gateway since its start."""
    totals: list[Gauge] = [
        (
            f"corfu_kinesis_{name}_total",
            help_text,
            [({"gateway": each.url}, getattr(each.counters, name)) for each in gateways],
        )
        for name, help_text in _COUNTERS.items()
    ]
    return totals + _key_counters(gateways)


def _key_counters(gateways: Sequence[KinesisGatewayStatus]) -> list[Gauge]:
    keys = [
        ({"gateway": each.url, "key": key.label}, key) for each in gateways for key in each.keys
    ]
    produced = [(labels | {"direction": "produce"}, key) for labels, key in keys]
    fetched = [(labels | {"direction": "fetch"}, key) for labels, key in keys]
    return [
        (
            "corfu_kinesis_key_bytes_total",
            "Bytes that a tenant, or a key with a quota, has put or read at a Kinesis gateway.",
            [
                *((labels, key.produced_bytes) for labels, key in produced),
                *((labels, key.fetched_bytes) for labels, key in fetched),
            ],
        ),
        (
            "corfu_kinesis_key_throttled_seconds_total",
            "Time for which a key has exceeded its quota at a Kinesis gateway.",
            [(labels, key.produce_throttled_ms / 1000) for labels, key in produced]
            + [(labels, key.fetch_throttled_ms / 1000) for labels, key in fetched],
        ),
        (
            "corfu_kinesis_key_denials_total",
            "Operations that a Kinesis gateway has denied to a key.",
            [(labels, key.denials) for labels, key in keys],
        ),
    ]
