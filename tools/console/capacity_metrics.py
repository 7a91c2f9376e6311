"""Metrics of the cluster's remaining space."""

from __future__ import annotations

from corfu.health.capacity import capacity_of
from corfu.health.status import ClusterStatus
from corfu.health.summary import read_only_chains

from .metric_types import Metric, single


def capacity_gauges(snapshot: ClusterStatus) -> list[Metric]:
    """Return the gauges. An estimate that the leader lacks has no sample."""
    capacity = capacity_of(snapshot)
    left_s = None if capacity is None else capacity.full_in_s
    return [
        single(
            "corfu_read_only_chains",
            "Chains that take no appends because they are full or retired.",
            len(read_only_chains(snapshot.best)),
        ),
        single(
            "corfu_room_bytes",
            "Bytes that the chains can still take, counting one copy.",
            None if capacity is None else capacity.room_bytes,
        ),
        single(
            "corfu_time_until_full_seconds",
            "Time until all chains are full, at the last hour's growth. Absent without growth.",
            left_s,
        ),
    ]
