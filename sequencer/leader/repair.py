"""Resolution of a head's doubt: the other units of its chain show what it held at an offset.

This runs in a fresh epoch, so no old Forward is in flight and every unit's reply stays true. Only a
head needs it: a later unit is repaired by the entries that its head forwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec import Struct

from corfu.cluster.layout import Layout, Segment, Unit, overlap
from corfu.cluster.maintenance import detached_units
from corfu.config import BLOCK_OFFSETS
from corfu.messages import (
    Inspect,
    Inspected,
    InspectedOffset,
    Resolution,
    Resolve,
    Resolved,
    Scrub,
    ScrubIs,
    Sealed,
)
from corfu.sequencer.state.model import DeclareLost
from corfu.sequencer.state.retained import ranges_at_detachment
from corfu.sequencer.units.planner import rebuilds
from corfu.types import JUNK_ID, OFFSET_MAX, Digest, Offset, Range, State, UnitId

from .context import RetryBackoff, TermContext
from .retained import RetainedTracker

_ITEMS_MAX = 512
_ITEM_BYTES_MAX = 2 << 20
"""Limits of one Resolve: its resolutions, and the bytes that the head must copy for them."""

_RESOLVES_MAX = 3
"""Attempts to deliver a resolution to the head before the chain is inspected again."""

_HOLDER_POLL_S = 5.0
"""The pause between inspections while a unit outside the chain may have the only intact copy."""

_INTACT = frozenset({State.DATA, State.JUNK, State.TRIMMED, State.LOST})


class OffsetReport(Struct, frozen=True):
    """What one unit of a chain reports about one offset.

    Attributes:
        unit: The reporting unit.
        held: Its record at the offset, if any.
        certain: Whether its EMPTY can be trusted.
        names_damage: Whether its seal reply listed the offset as damaged or in doubt.
    """

    unit: Unit
    held: InspectedOffset | None
    certain: bool
    names_damage: bool

    @property
    def intact(self) -> bool:
        """Whether the unit holds an undamaged value at the offset."""
        return self.held is not None and self.held.state in _INTACT

    @property
    def tentative(self) -> bool:
        """Whether the unit's entry is tentative, and so does not count as stored."""
        return self.held is not None and self.held.tentative

    @property
    def had_durable_value(self) -> bool:
        """Whether the unit has a damaged record that was once durable, so maybe acknowledged."""
        return self.names_damage and not (self.held is not None and self.held.doubtful)

    @property
    def certainly_empty(self) -> bool:
        """Whether the unit has certainly never held anything at the offset."""
        empty = self.held is None or self.held.state is State.EMPTY
        return empty and self.certain and not self.names_damage


def resolution(offset: Offset, reports: list[OffsetReport], *, closed: bool) -> Resolution | None:
    """Return how the head must resolve an offset; None if it needs no repair.

    `reports` are in chain order, starting with the head. `closed` indicates that the offset is
    closed on this chain.
    """
    head, others = reports[0], reports[1:]
    if head.intact or (head.certainly_empty and not closed):
        return None
    # Any intact copy decides, since every earlier unit, including the head, held the same value. A
    # tentative entry is the only one ever written at the offset: the head held it, or may choose it
    # now. The head may never have seen an entry that was only offered, but no reader was shown
    # another value.
    for report in sorted(others, key=lambda each: each.tentative):
        held = report.held
        if report.intact and held is not None:
            source = report.unit.address if held.state is State.DATA else None
            return Resolution(offset, held.state, held.entry_id, held.digest, source)
    # At a closed offset every unit has held a value, so EMPTY cannot be true there.
    if closed:
        return _without_value(offset, State.LOST)
    # An acknowledged value is on every unit. A unit that certainly never held it proves that it was
    # not acknowledged.
    if any(report.certainly_empty for report in others):
        return _without_value(offset, State.EMPTY)
    # A chain of one unit has no other evidence, and a damaged record that was once durable was a
    # value.
    if not others or any(report.had_durable_value for report in reports):
        return _without_value(offset, State.LOST)
    # All units are in doubt. An acknowledged record was synced by each of them, and would have to
    # be unreadable on all at once. A record that is torn everywhere after a cluster-wide power cut
    # was never synced.
    return _without_value(offset, State.EMPTY)


def _without_value(offset: Offset, state: State) -> Resolution:
    return Resolution(offset, state, JUNK_ID, Digest(0), None)


class _ReinspectNeeded(Exception):  # noqa: N818 - it is no error but a turn of the loop
    """The head did not apply a resolution, so the chain must be inspected again."""


class _Batch(Struct):
    """The resolutions for the next Resolve, and the total size of their entries."""

    items: list[Resolution]
    size: int = 0


class DoubtResolver:
    """Resolves the doubt of one head, in one epoch."""

    def __init__(
        self,
        context: TermContext,
        layout: Layout,
        head: Unit,
        sealed: Mapping[UnitId, Sealed],
        retained: RetainedTracker,
    ) -> None:
        self._context = context
        self._retained = retained
        self._layout = layout
        self._head = head
        self._sealed = sealed
        self._closed_until = context.state.closed_until_of(head.id)
        self._named = {
            id_: frozenset(offset for block in answer.blocks for offset in block.named)
            for id_, answer in sealed.items()
        }
        self._holders: set[UnitId] = set()
        """The units for which the current pass has left an offset damaged."""

    async def run(self) -> bool:
        """Resolve every offset in doubt; return True if none is left. Waits for silent units."""
        first, closed = self._layout.first_offset, self._closed_until
        return not await self._settle(Range(closed, first)) or await self._settle_old(closed)

    async def _settle(self, offsets: Range) -> bool:
        """Resolve the head's offsets in a range; return True if the head is still in doubt."""
        while True:
            try:
                return await self._settle_once(offsets)
            except _ReinspectNeeded:
                # The copy chosen for the repair may be bad, or its unit may be gone. Another unit
                # may hold an intact one.
                continue

    async def _settle_old(self, closed: Offset) -> bool:
        """Resolve the damage that the head lists below `closed`; return True if all is repaired.

        Every offset there is decided, and the head, which has this layout installed, has listed all
        that it cannot read. No other offset needs inspecting. That matters because old entries must
        be read from disk to be compared, and there may be very many.
        """
        before: list[Offset] | None = None
        reported: set[UnitId] = set()
        while True:
            listed, mark = await self._damaged(), self._context.state.trim_mark
            left = [o for o in listed if mark <= o < closed and self._is_headed(o)]
            if not left or (left == before and not self._holders):
                return not left
            if left == before:
                for id_ in sorted(self._holders - reported):
                    self._context.log(
                        f"ALARM: unit {self._head.id} has damage that only unit {id_} can repair, "
                        "once it is in the chain again"
                    )
                reported |= self._holders
                await self._context.driver.sleep(_HOLDER_POLL_S)
            before, self._holders = left, set()
            try:
                await self._settle_listed(left)
            except _ReinspectNeeded:
                before = None

    async def _damaged(self) -> tuple[Offset, ...]:
        """Return the lowest offsets at which the head currently has damage."""
        context, head = self._context, self._head
        backoff = RetryBackoff(context)
        while True:
            scrub = Scrub(context.driver.new_request(), head.id, head.incarnation, start=False)
            reply = await context.ask(head.address, scrub, context.settings.seal_s)
            if isinstance(reply, ScrubIs):
                return reply.offsets
            await backoff.wait()

    def _is_headed(self, offset: Offset) -> bool:
        chain = self._layout.segment_of(offset).chain_of(offset)
        return bool(chain) and chain[0] == self._head.id

    async def _settle_listed(self, offsets: list[Offset]) -> None:
        """Resolve individual old offsets, inspecting adjacent ones together."""
        batch = _Batch([])
        at = 0
        while at < len(offsets):
            first = last = offsets[at]
            segment = self._layout.segment_of(first)
            step = len(segment.chains)
            while at < len(offsets) and offsets[at] - last <= step:
                last = offsets[at]
                if last - first >= BLOCK_OFFSETS or self._layout.segment_of(last) != segment:
                    break
                at += 1
            end = Offset(min(last + 1, first + BLOCK_OFFSETS, segment.end or OFFSET_MAX))
            await self._settle_chain(segment, first % step, Range(first, end), batch)
        if batch.items:
            await self._resolve(batch.items, all_known=False)

    async def _settle_once(self, offsets: Range) -> bool:
        batch = _Batch([])
        for segment in self._layout.segments:
            for index, chain in enumerate(segment.chains):
                if chain and chain[0] == self._head.id:
                    await self._settle_chain(segment, index, overlap(segment, offsets), batch)
        return await self._resolve(batch.items, all_known=True)

    async def _settle_chain(self, segment: Segment, index: int, part: Range, batch: _Batch) -> None:
        """Add the resolutions for a range of one chain to `batch`, which is sent when full."""
        start = part.start
        while start < part.end:
            end = min(part.end, Offset(start + BLOCK_OFFSETS))
            found, start = await self._inspect_chain(segment, index, Range(start, end))
            for item, size in found:
                if len(batch.items) >= _ITEMS_MAX or batch.size >= _ITEM_BYTES_MAX:
                    await self._resolve(batch.items, all_known=False)
                    batch.items = []
                    batch.size = 0
                batch.items.append(item)
                batch.size += size

    async def _inspect_chain(
        self, segment: Segment, index: int, part: Range
    ) -> tuple[list[tuple[Resolution, int]], Offset]:
        """Inspect a range at every unit of a chain.

        Returns each resolution with its entry's size, and the offset up to which all have replied.
        """
        chain = [self._layout.unit(id_) for id_ in segment.chains[index]]
        answers = await asyncio.gather(*(self._inspect(unit, part) for unit in chain))
        end = min(answer.end for answer in answers)
        known = [{held.offset: held for held in answer.offsets} for answer in answers]
        step = len(segment.chains)
        closed_until = self._context.state.closed_until_of(*segment.chains[index])
        mark = max(self._context.state.trim_mark, *(answer.trim_mark for answer in answers))
        found: list[tuple[Resolution, int]] = []
        start = max(part.start, mark)
        for number in range(start + (index - start) % step, end, step):
            offset = Offset(number)
            reports = [
                self._report(unit, offset, held.get(offset))
                for unit, held in zip(chain, known, strict=True)
            ]
            settled = resolution(offset, reports, closed=offset < closed_until)
            if settled is None:
                continue
            # Rule `lost-awaits-holders`.
            may_wait = settled.state is State.LOST and offset < self._closed_until
            if may_wait and (
                holders := self._absent_holders(offset) | self._failed_holders(offset)
            ):
                self._holders |= holders
            else:
                size = max((each.held.length for each in reports if each.held), default=0)
                found.append((settled, size))
        return found, end

    def _absent_holders(self, offset: Offset) -> set[UnitId]:
        """Return the units that hold a closed offset, and are expected to join its chain."""
        state, segment = self._context.state, self._layout.segment_of(offset)
        place = len(segment.chains), offset % len(segment.chains)
        detached = detached_units(state.active)
        tasks = rebuilds(state, self._context.core.capacity.targets(state))
        joining = [
            e.unit for e in tasks if (e.chains, e.chain) == place and e.start <= offset < e.end
        ]
        expected = {(unit.id, unit.incarnation) for unit in (*detached, *joining)}
        handed_over = [held for unit in detached for held in ranges_at_detachment(state, unit)]
        return {
            held.unit
            for held in (*state.rebuilt, *handed_over)
            if held.chains == len(segment.chains) and held.contains(offset)
            if (held.unit, held.incarnation) in expected
        }

    def _failed_holders(self, offset: Offset) -> set[UnitId]:
        """Return the units whose failure has left an offset's chain short, and may have it."""
        context, chain = self._context, self._layout.segment_of(offset).chain_of(offset)
        is_short = len(chain) < context.state.wanted_replicas
        return self._retained.former_holders(offset) if is_short else set()

    def _report(self, unit: Unit, offset: Offset, held: InspectedOffset | None) -> OffsetReport:
        answer = self._sealed.get(unit.id)
        named = offset in self._named.get(unit.id, ())
        return OffsetReport(unit, held, answer is not None and not answer.doubt, named)

    async def _inspect(self, unit: Unit, part: Range) -> Inspected:
        context = self._context
        backoff = RetryBackoff(context)
        while True:
            inspect = Inspect(context.driver.new_request(), part.start, part.end)
            reply = await context.ask(unit.address, inspect, context.settings.seal_s)
            if (
                isinstance(reply, Inspected)
                # A reply from another epoch does not count, because it could still change.
                and reply.epoch == self._layout.epoch
                and (reply.unit, reply.incarnation) == (unit.id, unit.incarnation)
                and reply.start == part.start < reply.end <= part.end
            ):
                return reply
            await backoff.wait()

    async def _resolve(self, items: list[Resolution], *, all_known: bool) -> bool:
        """Send resolutions to the head; return True if it is still in doubt afterwards.

        Raises:
            _ReinspectNeeded: The head did not acknowledge them in `_RESOLVES_MAX` attempts.
        """
        context, head, epoch = self._context, self._head, self._layout.epoch
        lost = tuple(
            Range(item.offset, Offset(item.offset + 1))
            for item in items
            if item.state is State.LOST
        )
        if lost:
            context.log(f"ALARM: {len(lost)} offsets from {lost[0].start} on are LOST")
            outcome = await context.decide(DeclareLost(epoch, lost))
            if not outcome.accepted:
                context.log(f"ALARM: lost offsets cannot be declared: {outcome.reason}")
                return True
        backoff = RetryBackoff(context)
        for _ in range(_RESOLVES_MAX):
            message = Resolve(
                context.driver.new_request(), epoch, head.id, head.incarnation,
                tuple(items), all_known,
            )  # fmt: skip
            reply = await context.ask(head.address, message, context.settings.seal_s)
            if isinstance(reply, Resolved) and (reply.unit, reply.incarnation) == (
                head.id,
                head.incarnation,
            ):
                return reply.doubt
            await backoff.wait()
        raise _ReinspectNeeded
