"""The delay of a large rebuild while the failed unit may still return with its entries."""

from __future__ import annotations

from typing import NamedTuple

from corfu.cluster.layout import Layout
from corfu.sequencer.units.planner import RebuildTask
from corfu.types import UnitId

from .context import TermContext
from .retained import RetainedTracker

_UNDELAYED_BYTES = 8 << 20
"""This much is copied without a delay, so that a small log regains its copies at once."""


class _Absence(NamedTuple):
    """A failed unit's last layout, the end of its grace period, and the bytes copied before it."""

    layout: Layout
    until: float
    copied_bytes: int


class ReturnGrace:
    """Tracks the units that this leader has dropped. A new leader waits for none of them."""

    def __init__(self, context: TermContext, retained: RetainedTracker) -> None:
        self._retained = retained
        self._context = context
        self._absences: dict[UnitId, _Absence] = {}

    def record_drops(self, before: Layout, dropped: frozenset[UnitId]) -> None:
        """Start the grace period of the units that the successor of `before` has dropped."""
        context = self._context
        until = context.now() + context.settings.return_grace_s
        for id_ in sorted(dropped):
            self._absences[id_] = _Absence(before, until, context.core.rebuild_copied_bytes)

    def delays(self, task: RebuildTask) -> bool:
        """Return True if a rebuild should wait: rule `rebuild-awaits-return`."""
        context = self._context
        if len(task.sources) < 2 or not context.settings.rebuild_bytes_s:
            return False
        empty = filter(self._retained.retains_nothing, context.state.registered)
        back = {unit.id for unit in (*context.state.active.units, *empty)}
        return any(
            id_ not in back
            and context.now() < absence.until
            and context.core.rebuild_copied_bytes - absence.copied_bytes >= _UNDELAYED_BYTES
            and any(
                {id_, *task.sources} <= {*chain}
                for chain in absence.layout.segment_of(task.start).chains
            )
            for id_, absence in self._absences.items()
        )
