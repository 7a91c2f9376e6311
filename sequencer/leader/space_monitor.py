"""The leader's monitoring of the units' disk space."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from corfu.cluster.capacity import (
    COPY_SPACE_COUNTER,
    FILE_BYTES_COUNTER,
    GROWTH_COUNTER,
    JOURNAL_ROOM_COUNTER,
    JOURNAL_USED_COUNTER,
    ROOM_COUNTER,
    DiskSpace,
    SpaceLevel,
    disk_space,
)
from corfu.cluster.layout import Unit
from corfu.cluster.maintenance import detached_units
from corfu.cluster.retirement import retired_units
from corfu.messages import INTERNAL_STREAMS
from corfu.sequencer.handlers.capacity import FullChain
from corfu.sequencer.state.retirement import newest_chains
from corfu.sequencer.units.growth import GrowthEstimator
from corfu.sequencer.units.planner import RebuildTask, UnitSurvey, rebuilds
from corfu.sequencer.units.read_only import missing_space
from corfu.sequencer.units.tracker import known_units
from corfu.text.display import size_text
from corfu.types import UnitId

from .context import TermContext
from .placement import LocationTracker, server_counters
from .retirement import lacks_room

_IDLE_S = 2.0
_REFRESH_SHARE = 0.02
"""A unit's capacity is requested again when its free space has changed by this share of it."""

_SIMILAR_SHARE = 0.9
"""A spare with this share of its chain's free space fills up at about the same time."""

_RESERVE_KEPT_SHARE = 0.875
"""Tokens are refused with less of a unit's reserve left. The unit accepts junk down to half."""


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
        self._levels: dict[UnitId, SpaceLevel] = {}
        """The units that are low on space or full."""
        self._free_at_sample: dict[UnitId, int] = {}
        self._growth = GrowthEstimator()
        self._missing: dict[UnitId, int] = {}
        """The space that units lack to finish their rebuilds."""
        self._small_spares: dict[UnitId, int | None] = {}
        """The space that spares lack to join a short chain; None while it is unknown."""
        self._moved: dict[UnitId, tuple[float, int]] = {}
        """When a move last copied to each unit, and the bytes that earlier probes may not show."""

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

    def full_file_bytes(self) -> int:
        """Return the size of a journal file of a full unit in an open chain; 0 if none is full."""
        chains = self._context.state.active.open_segment.chains
        full = [id_ for c in chains for id_ in c if self._levels.get(id_) is SpaceLevel.FULL]
        spaces = map(self._space, map(self._context.state.active.unit, full))
        return max((each.file_bytes for each in spaces if each is not None), default=0)

    def delays(self, task: RebuildTask) -> bool:
        """Return True if a rebuild would take space that appends need (rule `rebuild-must-fit`)."""
        spaces = self.spaces()
        if task.moved_from:
            return lacks_room(spaces.get(task.unit.id)) or not self.move_budget(task.unit)
        is_open = any(task.unit.id in c for c in self._context.state.active.open_segment.chains)
        return is_open and missing_space(spaces, task.unit.id, task.sources) > 0

    def move_budget(self, unit: Unit) -> int:
        """Return the bytes that a move may copy to a unit now (rule `move-yields`)."""
        space = self._space(unit)
        return 0 if space is None else max(0, space.move_step - self._unreported_bytes(unit))

    def record_moved(self, unit: Unit, size: int) -> None:
        """Deduct copied bytes from a unit's `move_budget`, until it answers a later probe."""
        self._moved[unit.id] = self._context.now(), self._unreported_bytes(unit) + size

    def _unreported_bytes(self, unit: Unit) -> int:
        moved_at, size = self._moved.get(unit.id, (0.0, 0))
        reply = self._context.core.tracker.last_reply(unit)
        return 0 if reply is not None and reply.asked_at > moved_at else size

    def without_small_spares(self, survey: UnitSurvey) -> UnitSurvey:
        """Leave out the spares that would fill up and stop the only chain (`rebuild-must-fit`)."""
        sources = self._sources_of_optional_repair(survey) if survey.spares else []
        self._small_spares = {
            spare.id: missing
            for spare in survey.spares
            if sources and (missing := self._missing_to_join(spare, sources)) != 0
        }
        if not self._small_spares:
            return survey
        fitting = tuple(each for each in survey.spares if each.id not in self._small_spares)
        return replace(survey, spares=fitting)

    def _sources_of_optional_repair(self, survey: UnitSurvey) -> list[Unit]:
        """Return the only chain's live units, if it is short but takes appends.

        With several chains, one that does not fit becomes read-only instead.
        """
        state = self._context.state
        layout = state.active
        if state.wanted_chains != 1 or len(layout.open_segment.chains) != 1:
            return []
        live = set(layout.open_segment.chains[0]) - survey.dead
        if not layout.min_replicas <= len(live) < state.wanted_replicas:
            return []
        # A substitute copies nothing, and a spare may have the last copy of a dead chain's entries.
        has_dead_chain = any(map(survey.dead.issuperset, layout.chains_from(state.trim_mark)))
        if survey.leaving or detached_units(layout) or has_dead_chain:
            return []
        return [layout.unit(id_) for id_ in sorted(live)]

    def _missing_to_join(self, spare: Unit, sources: list[Unit]) -> int | None:
        """Return the space that a spare lacks; None if it must wait until that is known."""
        known = [space for unit in sources if (space := self._space(unit))]
        if known and (own := self._space(spare)):
            return own.missing_for_rebuild(known)
        # After a failover or the spare's start, there are only the replies to probes.
        tracker = self._context.core.tracker
        free = [reply.probed.free_bytes for unit in sources if (reply := tracker.last_reply(unit))]
        own_reply = tracker.last_reply(spare)
        if own_reply and own_reply.probed.free_bytes < _SIMILAR_SHARE * min(free, default=0):
            return None
        return 0

    def _check_rebuilds(self, spaces: dict[UnitId, DiskSpace]) -> None:
        context, state = self._context, self._context.state
        missing = {
            task.unit.id: size
            for task in rebuilds(state, context.core.capacity.targets(state))
            if task.reached < task.end and not task.moved_from
            if (size := missing_space(spaces, task.unit.id, task.sources))
        }
        if self._small_spares:
            missing |= {id_: size for id_, size in self._small_spares.items() if size}
            # Only a new plan finds out whether they have room now.
            self._wake()
        for id_ in sorted(missing.keys() - self._missing.keys()):
            text = size_text(missing[id_])
            context.log(f"WARNING: unit {id_} needs {text} more free disk to be rebuilt")
        self._missing = context.core.capacity.rebuild_bytes_missing = missing

    async def run(self) -> None:
        """Take samples until cancelled, more often once a disk is half full."""
        context = self._context
        try:
            while True:
                known = {id_: space for id_, space in self.spaces().items() if space is not None}
                self._check_levels(known)
                self._check_rebuilds(known)
                await self._estimate(known)
                outdated = filter(self._is_outdated, known_units(context.state))
                await asyncio.gather(*map(self._refresh, outdated))
                context.core.set_full_chain(full_chain := self._chain_without_reserve())
                if full_chain is not None:
                    # The data-path thread grants tokens until the next flush.
                    context.driver.run(())
                is_filling = any(2 * space.room < space.capacity for space in known.values())
                pause_s = context.settings.probe_s if is_filling else _IDLE_S
                await context.driver.sleep_coalesced(pause_s)
        finally:
            context.core.capacity.counts = {}
            context.core.capacity.rebuild_bytes_missing = {}

    def _check_levels(self, spaces: dict[UnitId, DiskSpace]) -> None:
        """Wake the planner if a unit's level has changed."""
        levels = {id_: level for id_, each in spaces.items() if (level := each.level(is_open=True))}
        if levels != self._levels:
            self._levels = levels
            self._wake()

    async def _estimate(self, spaces: dict[UnitId, DiskSpace]) -> None:
        context = self._context
        retired = retired_units(context.state.goals)
        chains = [
            known
            for chain in filter(retired.isdisjoint, newest_chains(context.state))
            if (known := [id_ for id_ in chain if id_ in spaces])
        ]
        if not chains:
            return
        if self._growth.is_due(context.now()):
            # A head is its chain's oldest unit, so rebuilds do not count as growth.
            await self._sample_growth({chain[0]: spaces[chain[0]].free for chain in chains})
        counts = {ROOM_COUNTER: sum(min(spaces[id_].room for id_ in chain) for chain in chains)}
        if (growth := self._growth.bytes_per_hour) is not None:
            counts[GROWTH_COUNTER] = growth
        if missing := min(max(spaces[id_].missing_for_mirror for id_ in chain) for chain in chains):
            counts[COPY_SPACE_COUNTER] = missing
        context.core.capacity.counts = counts

    async def _sample_growth(self, free_bytes: dict[UnitId, int]) -> None:
        """Sample the journals of these units. Those whose free space is unchanged are not asked."""
        context = self._context
        before = self._free_at_sample
        self._free_at_sample = free_bytes
        changed = [id_ for id_, free in free_bytes.items() if before and before.get(id_) != free]
        await asyncio.gather(*map(self._refresh, map(context.state.active.unit, changed)))
        used = {
            id_: counters.get(JOURNAL_USED_COUNTER, counters.get("journal_bytes", 0))
            for id_, counters in self._counters.items()
            if id_ in free_bytes
        }
        self._growth.add_sample(used, context.now())

    def _chain_without_reserve(self) -> FullChain | None:
        """Return an open chain in which junk has used its share of a unit's reserve, if any."""
        core = self._context.core
        for chain in core.state.active.open_segment.chains:
            if any(map(self._lacks_reserve, chain)):
                streams = map(core.directory.stream_id, INTERNAL_STREAMS)
                return FullChain(chain, frozenset(id_ for id_ in streams if id_ is not None))
        return None

    def _lacks_reserve(self, id_: UnitId) -> bool:
        counters = self._counters.get(id_, {})
        kept = _RESERVE_KEPT_SHARE * counters.get(FILE_BYTES_COUNTER, 0)
        is_full = self._levels.get(id_) is SpaceLevel.FULL
        return is_full and counters.get(JOURNAL_ROOM_COUNTER, 0) < kept

    def _is_outdated(self, unit: Unit) -> bool:
        context = self._context
        space = self._space(unit)
        if space is None or context.core.tracker.is_missing(unit):
            return False
        if not space.room and any(unit.id in c for c in context.state.active.open_segment.chains):
            return True  # only the counters show the reserve
        change = space.free - self._free_at_refresh.setdefault(unit.id, space.free)
        if self._missing:
            # A rebuild may lack far less than the usual share.
            return change != 0
        return abs(change) > _REFRESH_SHARE * space.capacity

    async def _refresh(self, unit: Unit) -> None:
        counters = await server_counters(self._context, self._context.locate(unit).address)
        if counters is not None:
            self._counters[unit.id] = counters
            self._free_at_refresh.pop(unit.id, None)
