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
    return [
        (
            f"corfu_kinesis_{name}_total",
            help_text,
            [({"gateway": each.url}, getattr(each.counters, name)) for each in gateways],
        )
        for name, help_text in _COUNTERS.items()
    ]
