"""The leader's findings about read-only chains and disk space, for the replica's handlers."""

from __future__ import annotations

import math
from typing import NamedTuple

from corfu.cluster.placement import Chain
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Epoch, Offset, StreamId, UnitId


class FullChain(NamedTuple):
    """An open chain that refuses entries, and the streams that may still use its reserve."""

    units: Chain
    gateway_streams: frozenset[StreamId]

    def admits(self, streams: tuple[StreamId, ...] | None) -> bool:
        """Return True if a token may be for the gateway state. Older gateways name no streams."""
        if streams is None:
            return bool(self.gateway_streams)
        return not self.gateway_streams.isdisjoint(streams)

    @property
    def refusal(self) -> str:
        """The text for clients, which recognise a full disk by its last words."""
        others = " or one after it" if len(self.units) > 1 else ""
        return f"the disk of unit {self.units[0]}{others} is full"


class CapacityReport:
    """What the tasks of the current leader term have found."""

    def __init__(self) -> None:
        self._epoch = Epoch(0)
        self._targets: tuple[Chain, ...] = ()
        self.counts: dict[str, int] = {}
        """The counters for the remaining room and the growth."""
        self.rebuild_bytes_missing: dict[UnitId, int] = {}
        self.held_trim = Offset(0), -math.inf
        """The end of the last trim that the gateways' trim limit has held back, and its time."""

    def targets(self, state: ReplicaState) -> tuple[Chain, ...]:
        """Return the latest result of `rebuild_targets` for the active layout."""
        return self._targets if self._epoch == state.active.epoch else ()

    def record_targets(self, epoch: Epoch, targets: tuple[Chain, ...]) -> None:
        """Record a result of `rebuild_targets`."""
        self._epoch = epoch
        self._targets = targets
