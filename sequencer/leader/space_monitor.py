"""The leader's monitoring of the units' disk space."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.capacity import DiskSpace, SpaceLevel, disk_space
from corfu.layout import Unit
from corfu.sequencer.units.tracker import known_units
from corfu.types import UnitId

from .context import TermContext
from .placement import LocationTracker, server_counters

_IDLE_S = 2.0
_REFRESH_SHARE = 0.02
"""A unit's capacity is requested again when its free space has changed by this share of it."""


class SpaceMonitor:
    """Tracks the space of the units, for one leader term.

    Probes report the free space. The capacity changes only with the disk or its other files.
    """

    def __init__(
        self, context: TermContext, locations: LocationTracker, wake: Callable[[], None]
    ) -> None:
        self._context = context
        self._counters = locations.counters
        self._wake = wake
        self._free_at_refresh: dict[UnitId, int] = {}

    def spaces(self, dead: frozenset[UnitId] = frozenset()) -> dict[UnitId, DiskSpace | None]:
        """Return the space of each unit, omitting the dead ones that have not reported any."""
        found = {unit.id: self._space(unit) for unit in known_units(self._context.state)}
        return {id_: space for id_, space in found.items() if space or id_ not in dead}

    def _space(self, unit: Unit) -> DiskSpace | None:
        reply = self._context.core.tracker.last_reply(unit)
        counters = self._counters.get(unit.id)
        if reply is None or counters is None:
            return None
        return disk_space(counters, reply.probed.free_bytes)

    async def run(self) -> None:
        """Wake the planner whenever a unit's level changes, until cancelled."""
        context = self._context
        levels: dict[UnitId, SpaceLevel] = {}
        while True:
            known = {id_: space for id_, space in self.spaces().items() if space is not None}
            before = levels
            levels = {id_: at for id_, space in known.items() if (at := space.level(is_open=True))}
            if levels != before:
                self._wake()
            outdated = [u for u in known_units(context.state) if self._is_outdated(u)]
            await asyncio.gather(*map(self._refresh, outdated))
            is_filling = any(2 * space.room < space.capacity for space in known.values())
            await context.driver.sleep_coalesced(
                context.settings.probe_s if is_filling else _IDLE_S
            )

    def _is_outdated(self, unit: Unit) -> bool:
        context = self._context
        space = self._space(unit)
        if space is None or context.core.tracker.is_missing(unit):
            return False
        change = space.free - self._free_at_refresh.setdefault(unit.id, space.free)
        return abs(change) > _REFRESH_SHARE * space.capacity

    async def _refresh(self, unit: Unit) -> None:
        counters = await server_counters(self._context, self._context.locate(unit).address)
        if counters is not None:
            self._counters[unit.id] = counters
            self._free_at_refresh.pop(unit.id, None)
