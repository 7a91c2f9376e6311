"""The leader's record of the entries that units retain from chains that they have left.

A unit is asked once in each epoch. What it retains is recorded as rebuilt, so it copies only what
it missed, after a failure as after a maintenance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import chain, repeat

from msgspec import Struct
from msgspec.structs import astuple, replace

from corfu.cluster.layout import Unit
from corfu.messages import GetRetained, OffsetRun, Retained
from corfu.sequencer.state.model import Rebuilt, RecordRebuilt
from corfu.sequencer.state.older_ranges import older_ranges
from corfu.sequencer.state.retained import (
    final_ranges,
    joined,
    proven_ranges,
    ranges_at_detachment,
    unserved,
)
from corfu.sequencer.units.planner import UnitSurvey
from corfu.sequencer.units.tracker import UnitKey, known_units
from corfu.types import Epoch, Incarnation, Offset, UnitId

from .context import TermContext

_RANGES_MAX = 16
"""Maximum parts into which damage may split a range. A rebuild verifies the rest."""

_RETRY_S = (1.0, 2.0, 4.0, 8.0)
"""Pauses between the attempts to ask a unit. The last one is repeated."""


class _NoReplyError(Exception):
    """The process that was asked did not reply."""


class _Query(Struct):
    """The query of one process of a unit, in one epoch."""

    session: Incarnation
    epoch: Epoch
    ranges: list[Rebuilt]
    is_pending: bool = True
    is_unanswered: bool = False
    task: asyncio.Task[None] | None = None


class RetainedTracker:
    """Finds and records what the units retain, for one leader term."""

    def __init__(self, context: TermContext, on_change: Callable[[], None]) -> None:
        self._context = context
        self._on_change = on_change
        self._began_at = context.now()
        self._queries: dict[UnitKey, _Query] = {}
        self._returned: set[UnitKey] = set()

    def close(self) -> None:
        """Cancel the queries in progress."""
        for key in list(self._queries):
            self._forget(key)

    def apply(self, survey: UnitSurvey) -> UnitSurvey:
        """Return the survey with the retained ranges."""
        context = self._context
        is_pending = self.refresh()
        is_new = context.now() - self._began_at < context.settings.unit_silent_s
        ranges = [held for query in self._queries.values() for held in query.ranges]
        for unit in context.state.active.units:
            if (unit.id, unit.incarnation) not in self._queries:
                ranges += ranges_at_detachment(context.state, unit)
        return replace(
            survey,
            retained=tuple(ranges),
            returned=frozenset(id_ for id_, _ in self._returned),
            knows_retained=not (is_pending or is_new),
        )

    def refresh(self) -> bool:
        """Start the queries that are due; return True if a result is still expected."""
        context = self._context
        units = {(unit.id, unit.incarnation): unit for unit in known_units(context.state)}
        for key in [key for key in self._queries if key not in units]:
            self._returned.discard(key)
            self._forget(key)
        for key, unit in units.items():
            reply = context.core.tracker.last_reply(unit)
            if reply is None or not context.is_responsive(unit):
                continue
            query = _Query(reply.probed.session, context.state.active.epoch, [])
            if (last := self._queries.get(key)) is not None and last.session == query.session:
                if last.epoch == query.epoch:
                    continue
                query.ranges = last.ranges
                query.is_unanswered = last.is_unanswered
            self._forget(key)
            self._queries[key] = query
            if self._serves_all_segments(unit):
                query.ranges = []
                query.is_pending = query.is_unanswered = False
            else:
                query.task = context.spawn(self._run(unit, query), f"retained by {unit.id}")
        return any(query.is_pending for query in self._queries.values())

    def retains_nothing(self, unit: Unit) -> bool:
        """Return True if a unit was asked, and has no entries that count."""
        query = self._queries.get((unit.id, unit.incarnation))
        return query is not None and not (query.is_pending or query.ranges)

    def former_holders(self, offset: Offset) -> set[UnitId]:
        """Return the units that may retain a closed offset, and that nobody has drained."""
        state, directory = self._context.state, self._context.core.directory
        layouts = (*state.history, state.active)
        proven = (*older_ranges(state, directory), *proven_ranges(state, layouts))
        ids = {each.held.unit for each in proven if each.held.contains(offset)}
        for (id_, _), query in self._queries.items():
            has_answered = not (query.is_pending or query.is_unanswered)
            if has_answered and not any(held.contains(offset) for held in query.ranges):
                ids.discard(id_)
        return ids.difference(state.drained, state.active.segment_of(offset).chain_of(offset))

    def _forget(self, key: UnitKey) -> None:
        if (query := self._queries.pop(key, None)) is not None and query.task is not None:
            query.task.cancel()

    def _serves_all_segments(self, unit: Unit) -> bool:
        """Return True if a unit has the same place in every segment, as is usual."""
        places = {
            next((number for number, each in enumerate(segment.chains) if unit.id in each), None)
            for segment in self._context.state.active.segments
        }
        return len(places) == 1 and None not in places

    async def _run(self, unit: Unit, query: _Query) -> None:
        context = self._context
        for pause_s in chain((0.0,), _RETRY_S, repeat(_RETRY_S[-1])):
            if query.is_unanswered:
                known = joined((*query.ranges, *ranges_at_detachment(context.state, unit)))
                await self._record(unit, query, known)
                await context.driver.sleep(pause_s)
            try:
                ranges = await self._find(unit, query)
            except _NoReplyError:
                query.is_unanswered = True
                continue
            query.is_unanswered = False
            await self._record(unit, query, ranges)
            return

    async def _record(self, unit: Unit, query: _Query, ranges: list[Rebuilt]) -> None:
        """Publish a unit's ranges, and record those of closed segments as rebuilt.

        This is repeated in each epoch, because an activation discards the records of a range that
        it merges into the open segment.
        """
        context = self._context
        query.ranges = ranges
        if ranges:
            self._returned.add((unit.id, unit.incarnation))
        if context.state.listed(unit) is not None:
            for held in unserved(context.state.active.segments[:-1], ranges):
                recorded = context.state.rebuilt
                if joined((*recorded, held)) != joined(recorded):
                    # If the epoch has ended, the command is rejected, and a new query follows.
                    await context.decide(RecordRebuilt(query.epoch, *astuple(held)))
        query.is_pending = False
        self._on_change()

    async def _find(self, unit: Unit, query: _Query) -> list[Rebuilt]:
        state = self._context.state
        segments = state.active.segments
        older = older_ranges(state, self._context.core.directory)
        if not unserved(segments, final_ranges(state, unit, older)):
            return []
        reply = await self._ask(unit, query, OffsetRun(Offset(0), Offset(0), 1))
        sealed = {each.incarnation: each.epoch for each in reply.incarnations}
        found: list[Rebuilt] = []
        for held in unserved(segments, final_ranges(state, unit, older, sealed)):
            found += await self._stored_parts(unit, query, held)
        return found

    async def _stored_parts(self, unit: Unit, query: _Query, held: Rebuilt) -> list[Rebuilt]:
        """Return the parts of a range in which a unit lacks no untrimmed value."""
        parts: list[Rebuilt] = []
        at = held.start
        while at < held.end and len(parts) < _RANGES_MAX:
            start = max(at, self._context.state.trim_mark)
            first = Offset(start + (held.chain - start) % held.chains)
            reply = await self._ask(unit, query, OffsetRun(first, held.end, held.chains))
            if not (at < reply.missing_until and reply.stored_until <= held.end):
                raise _NoReplyError
            if at < reply.stored_until:
                parts = joined((*parts, replace(held, start=at, end=reply.stored_until)))
            at = reply.missing_until
        return parts

    async def _ask(self, unit: Unit, query: _Query, run: OffsetRun) -> Retained:
        context = self._context
        message = GetRetained(context.driver.new_request(), run)
        reply = await context.ask(context.locate(unit).address, message, context.settings.seal_s)
        if not isinstance(reply, Retained) or reply.session != query.session:
            raise _NoReplyError
        return reply
