"""The leader's monitoring of the units' commit times, and its replacement of degraded units."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from corfu.cluster.goals import Goal, GoalKind
from corfu.health.disks import SLOW_GOAL_PREFIX
from corfu.sequencer.state.model import AddGoal
from corfu.sequencer.units.planner import UnitSurvey, plan, preview_goal, rebuilds
from corfu.sequencer.units.slow_disks import SAMPLES, Counters, SlowDiskDetector
from corfu.types import GoalId, UnitId

from .context import TermContext
from .placement import is_stable, server_counters


class SlowDiskMonitor:
    """Reports and drains degraded units, for one leader term."""

    def __init__(self, context: TermContext, survey: Callable[[], UnitSurvey]) -> None:
        self._context = context
        self._survey = survey
        self._detector = SlowDiskDetector()

    async def run(self) -> None:
        """Take samples until cancelled. An idle cluster has no commits, and is left alone."""
        context, tail = self._context, self._context.core.recent_tail
        context.core.slow_disks = self._detector
        try:
            while True:
                await context.driver.sleep_coalesced(context.settings.slow_disk_s / SAMPLES)
                if tail != context.core.recent_tail:
                    tail = context.core.recent_tail
                    await self._sample()
                if context.settings.replace_slow_units:
                    await self._replace_one()
        finally:
            context.core.slow_disks = SlowDiskDetector()

    async def _sample(self) -> None:
        context, layout = self._context, self._context.state.active
        copying = {id_ for task in rebuilds(context.state) for id_ in (task.unit.id, *task.sources)}
        # The commit time of a copying unit is only needed to explain late replies.
        skipped = () if context.core.tracker.slowness(context.now()) > 1 else copying
        units = [u for u in layout.chain_units(layout.first_offset) if u.id not in skipped]
        replies = await asyncio.gather(*(server_counters(context, unit.address) for unit in units))
        counters = {unit.id: each for unit, each in zip(units, replies, strict=True) if each}
        self._add_sample(counters, copying)

    def _add_sample(self, counters: Mapping[UnitId, Counters], copying: set[UnitId]) -> None:
        context, known = self._context, set(self._detector.degraded)
        self._detector.add_sample(context.state.active.open_segment.chains, counters, copying)
        for id_, (own_us, peers_us) in self._detector.degraded.items():
            if id_ not in known:
                context.log(
                    f"ALARM: unit {id_} is degraded: its fsyncs take {own_us / 1e3:.0f} ms, and "
                    f"those of its peers {peers_us / 1e3:.1f} ms"
                )

    async def _replace_one(self) -> None:
        """Drain the slowest degraded unit, if there is a spare and no other change in progress."""
        context, state, degraded = self._context, self._context.state, self._detector.degraded
        opened = (id_ for chain in state.active.open_segment.chains for id_ in chain)
        if not (slow := list(filter(self._detector.is_still_slow, opened))):
            return
        id_, survey, leader = (
            max(slow, key=degraded.__getitem__),
            self._survey(),
            state.active.leader,
        )
        if not is_stable(state, survey, plan(state, survey, leader)):
            return
        goal = Goal(
            GoalId(SLOW_GOAL_PREFIX + context.rng.randbytes(8)), GoalKind.DRAIN_UNIT, (id_,)
        )
        is_possible = preview_goal(state, survey, goal, leader).refusal is None
        if is_possible and (await context.decide(AddGoal(goal))).accepted:
            context.log(
                f"the degraded unit {id_} is drained, and a spare replaces it: "
                "repair its disk, then undo the drain"
            )
