"""Layouts and their history, for `corfu layout` and the console."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import NamedTuple

from corfu.admin.admin_client import AdminClient
from corfu.cluster.layout import Layout, Segment
from corfu.health.status import ClusterStatus
from corfu.tools.cli.reports.layout_changes import changes
from corfu.types import Epoch


def with_changes(past: tuple[Layout, ...]) -> list[tuple[Layout, tuple[str, ...]]]:
    """Return each layout, oldest first, with its changes."""
    return [
        (each, ("the oldest that is kept",) if before is None else changes(before, each))
        for before, each in zip((None, *past), past, strict=False)
    ]


class EpochDetails(NamedTuple):
    """Activation times and reasons of epochs, where the replicas still know them."""

    times: Mapping[Epoch, float]
    reasons: Mapping[Epoch, str]

    def of(self, epoch: Epoch) -> tuple[float | None, str | None]:
        """Return the Unix time of an epoch's activation, and its reason."""
        return self.times.get(epoch), self.reasons.get(epoch)


async def epoch_details(client: AdminClient, health: ClusterStatus) -> EpochDetails:
    """Fetch the activation times and reasons of epochs from the replicas."""
    return EpochDetails(
        await client.epoch_times(health, time.time), await client.epoch_reasons(health)
    )


def history_json(past: tuple[Layout, ...], known: EpochDetails) -> list[dict[str, object]]:
    """Return the layout history as JSON values."""
    found = []
    for each, what in with_changes(past):
        at, why = known.of(each.epoch)
        status = {"activated_at": at, "reason": why, "changes": list(what)}
        found.append(layout_json(each) | status)
    return found


def segment_json(segment: Segment) -> dict[str, object]:
    """Return a segment's offsets and chains."""
    return {"start": segment.start, "end": segment.end, "chains": list(map(list, segment.chains))}


def layout_json(shown: Layout) -> dict[str, object]:
    """Return a layout as JSON values."""
    return {
        "epoch": shown.epoch,
        "first_offset": shown.first_offset,
        "leader": shown.leader.replica,
        "ballot": [shown.leader.ballot.round, shown.leader.ballot.replica],
        "sync": str(shown.sync),
        "min_replicas": shown.min_replicas,
        "segments": [
            {
                **segment_json(segment),
                "abandoned": [n for n, chain in enumerate(segment.chains) if not chain],
            }
            for segment in shown.segments
        ],
        "units": [
            {"id": each.id, "incarnation": each.incarnation.hex(), "address": str(each.address)}
            for each in shown.units
        ],
        "replicas": [
            {"id": each.id, "incarnation": each.incarnation.hex(), "address": str(each.address)}
            for each in shown.replicas
        ],
    }
