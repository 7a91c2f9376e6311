"""The leader's findings about read-only chains and disk space, for the replica's handlers."""

from __future__ import annotations

from corfu.placement import Chain
from corfu.sequencer.state.model import ReplicaState
from corfu.types import Epoch


class CapacityReport:
    """What the tasks of the current leader term have found."""

    def __init__(self) -> None:
        self._epoch = Epoch(0)
        self._targets: tuple[Chain, ...] = ()

    def targets(self, state: ReplicaState) -> tuple[Chain, ...]:
        """Return the latest result of `rebuild_targets` for the active layout."""
        return self._targets if self._epoch == state.active.epoch else ()

    def record_targets(self, epoch: Epoch, targets: tuple[Chain, ...]) -> None:
        """Record a result of `rebuild_targets`."""
        self._epoch = epoch
        self._targets = targets
