"""Repair of a storage unit from the other units of its chain, directed by the leader.

`DoubtResolver` decides the offsets about which a head is in doubt. `Rebuilder` copies old entries
to a unit that joins or rejoins a chain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from msgspec import Struct

from corfu.config import BLOCK_OFFSETS
from corfu.layout import Layout, Segment, Unit, overlap
from corfu.messages import (
    Inspect,
    Inspected,
    InspectedOffset,
    Reason,
    Rebuild,
    RebuildDone,
    RebuildItem,
    Refused,
    Resolution,
    Resolve,
    Resolved,
    Scrub,
    ScrubIs,
    Sealed,
)
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import DeclareLost, RecordRebuilt
from corfu.sequencer.units.detached import unrecorded_ranges
from corfu.sequencer.units.planner import RebuildTask, rebuilds
from corfu.types import JUNK_ID, OFFSET_MAX, Digest, Offset, Range, State, UnitId

from .context import RetryBackoff, TermContext

# Resolving doubt: the other units of a chain can show what a head held at an offset.
#
# This runs in a fresh epoch, so no old Forward is in flight and every unit's reply stays true. Only
# a head needs it: a later unit is repaired by the entries that its head forwards.

_ITEMS_MAX = 512

_RESOLVES_MAX = 3
"""Attempts to deliver a resolution to the head before the chain is inspected again."""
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
    below closed_until.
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
    # Below closed_until every unit has held a value, so EMPTY cannot be true there.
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


class DoubtResolver:
    """Resolves the doubt of one head, in one epoch."""

    def __init__(
        self, context: TermContext, layout: Layout, head: Unit, sealed: Mapping[UnitId, Sealed]
    ) -> None:
        self._context = context
        self._layout = layout
        self._head = head
        self._sealed = sealed
        self._named = {
            id_: frozenset(offset for block in answer.blocks for offset in block.named)
            for id_, answer in sealed.items()
        }

    async def run(self) -> bool:
        """Resolve every offset in doubt; return True if none is left. Waits for silent units."""
        state = self._context.state
        first = self._layout.first_offset
        closed = state.closed_until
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
        while True:
            listed, mark = await self._damaged(), self._context.state.trim_mark
            left = [o for o in listed if mark <= o < closed and self._is_headed(o)]
            if not left or left == before:
                return not left
            before = left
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
        items: list[Resolution] = []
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
            found, _ = await self._inspect_chain(segment, first % step, Range(first, end))
            items += found
        for start in range(0, len(items), _ITEMS_MAX):
            await self._resolve(items[start : start + _ITEMS_MAX], all_known=False)

    async def _settle_once(self, offsets: Range) -> bool:
        items: list[Resolution] = []
        for segment in self._layout.segments:
            part = overlap(segment, offsets)
            for index, chain in enumerate(segment.chains):
                if not chain or chain[0] != self._head.id:
                    continue
                start = part.start
                while start < part.end:
                    end = min(part.end, Offset(start + BLOCK_OFFSETS))
                    found, start = await self._inspect_chain(segment, index, Range(start, end))
                    items += found
                    while len(items) > _ITEMS_MAX:
                        await self._resolve(items[:_ITEMS_MAX], all_known=False)
                        del items[:_ITEMS_MAX]
        return await self._resolve(items, all_known=True)

    async def _inspect_chain(
        self, segment: Segment, index: int, part: Range
    ) -> tuple[list[Resolution], Offset]:
        """Inspect a range at every unit of a chain.

        Returns the resolutions, and the offset up to which all units have replied.
        """
        chain = [self._layout.unit(id_) for id_ in segment.chains[index]]
        answers = await asyncio.gather(*(self._inspect(unit, part) for unit in chain))
        end = min(answer.end for answer in answers)
        known = [{held.offset: held for held in answer.offsets} for answer in answers]
        step = len(segment.chains)
        closed_until = self._context.state.closed_until
        mark = max(self._context.state.trim_mark, *(answer.trim_mark for answer in answers))
        found: list[Resolution] = []
        start = max(part.start, mark)
        for number in range(start + (index - start) % step, end, step):
            offset = Offset(number)
            reports = [
                self._report(unit, offset, held.get(offset))
                for unit, held in zip(chain, known, strict=True)
            ]
            settled = resolution(offset, reports, closed=offset < closed_until)
            if settled is not None:
                found.append(settled)
        return found, end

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


# Rebuilding: a unit copies the old entries of its chain while appends and reads continue.
#
# The leader lists the chain's entries and sends the list to the new unit, which copies what it
# lacks, verifies all of it and acknowledges. (A second verification by the leader would take as
# long as the copy, and show nothing new.) Progress is recorded in the replicated state, so a
# rebuild resumes after an election or a restart. Only offsets below closed_until are copied: above
# it the chain can still change, and the copy could miss a value.

_RECORD_OFFSETS = 16 * BLOCK_OFFSETS
"""A rebuild's progress is recorded after each batch of this many offsets."""

_FAILURES_MAX = 3
"""Consecutive failures on one block after which other rebuilds get their turn."""

_REST_S_MAX = 0.05
"""Maximum pause after a block, on top of the time that the rate limit allots to its bytes."""

_VALUES = (State.DATA, State.JUNK, State.LOST)

HeldOffsets = dict[Offset, InspectedOffset]


def chosen_items(
    offsets: range, sources: list[tuple[Unit, HeldOffsets]], lost: frozenset[Offset]
) -> tuple[RebuildItem, ...] | None:
    """Return a chain's values at `offsets`, each taken from a source that holds it intact.

    Returns None if some offset has no intact copy; the rebuild then waits until that is resolved.
    """
    items: list[RebuildItem] = []
    for number in offsets:
        offset = Offset(number)
        if offset in lost:
            items.append(RebuildItem(offset, State.LOST, JUNK_ID, Digest(0), None))
            continue
        for unit, held in sources:
            found = held.get(offset)
            # A tentative entry must not be copied yet.
            if found is not None and found.state in _VALUES and not found.tentative:
                source = unit.id if found.state is State.DATA else None
                items.append(RebuildItem(offset, found.state, found.entry_id, found.digest, source))
                break
        else:
            return None
    return tuple(items)


def rest_s(settings: SequencerSettings, worked_s: float, copied_bytes: int) -> float:
    """Return how long a rebuild pauses after copying `copied_bytes` in `worked_s`.

    The pause leaves most of each disk's capacity to appends.
    """
    bytes_s = copied_bytes / settings.rebuild_bytes_s
    # If few bytes take long, the CPUs are busy, not the disks. An equally long pause would only
    # delay restoring redundancy, by minutes when there are many small entries.
    share_s = min(worked_s / settings.rebuild_share - worked_s, _REST_S_MAX + bytes_s)
    return max(share_s, bytes_s - worked_s, 0.0)


class Rebuilder:
    """Runs the rebuilds of one epoch, one at a time and rate-limited."""

    def __init__(
        self, context: TermContext, layout: Layout, is_paused: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_paused` is True during a hand-over, when a substitute looks like a replacement."""
        self._is_paused = is_paused
        self._context = context
        self._layout = layout
        self._logged: set[tuple[UnitId, Offset]] = set()
        self._refused: Reason | None = None

    async def run(self) -> None:
        """Rebuild until nothing is left to copy. Cancelled when the epoch ends."""
        context = self._context
        backoff = RetryBackoff(context)
        for command in unrecorded_ranges(context.state):
            # If the epoch has ended, the next one records the range.
            await context.decide(command)
        # The set of rebuilds changes only with the layout, which starts a new `Rebuilder`.
        while todo := [each for each in rebuilds(context.state) if each.reached < each.end]:
            moved, closed = False, context.state.closed_until
            for task in todo:
                while (at := self._reached(task)) < task.end:
                    copied = await self._copy(task, at, min(task.end, Offset(at + _RECORD_OFFSETS)))
                    if copied is None:
                        return
                    moved |= copied
                    if not copied:
                        # The source may be down for long, which must not block the other rebuilds.
                        break
            if moved:
                backoff.reset()
            else:
                await backoff.wait(until=partial(self._closed_more, closed))

    def _closed_more(self, closed: Offset) -> bool:
        return self._context.state.closed_until > closed

    def _reached(self, task: RebuildTask) -> Offset:
        place = (task.unit, task.start, task.chain)
        for now in rebuilds(self._context.state):
            if (now.unit, now.start, now.chain) == place:
                return now.reached
        return task.end

    async def _copy(self, task: RebuildTask, start: Offset, end: Offset) -> bool | None:
        """Copy a range and record the progress.

        Returns True on success, False if the copy must wait, and None if the epoch has ended.
        """
        context = self._context
        if self._is_paused():
            return False
        if context.state.closed_until < end:
            return False
        if (task.unit.id, task.start) not in self._logged:
            self._logged.add((task.unit.id, task.start))
            context.log(
                f"unit {task.unit.id} is rebuilt from {start} to {task.end}, "
                f"chain {'-'.join(str(id_) for id_ in task.sources)}"
            )
        backoff = RetryBackoff(context)
        failures = 0
        at = start
        while at < end:
            began = context.now()
            # Skip offsets that were trimmed in the meantime.
            at = max(at, min(end, context.state.trim_mark))
            until = min(end, Offset(at + BLOCK_OFFSETS))
            copied = await self._copy_block(task, at, until)
            if copied is None:
                failures += 1
                if failures >= _FAILURES_MAX:
                    return False
                await backoff.wait()
                continue
            failures = 0
            backoff.reset()
            at = until
            await context.driver.sleep(rest_s(context.settings, context.now() - began, copied))
        outcome = await context.decide(
            RecordRebuilt(
                self._layout.epoch, task.unit.id, task.unit.incarnation, start, end,
                task.chains, task.chain,
            )
        )  # fmt: skip
        if not outcome.accepted:
            context.log(f"a rebuild could not be recorded: {outcome.reason}")
        return True if outcome.accepted else None

    async def _copy_block(self, task: RebuildTask, start: Offset, end: Offset) -> int | None:
        """Have the unit copy and verify one block; return the bytes copied, or None to retry."""
        context = self._context
        offsets = range(start + (task.chain - start) % task.chains, end, task.chains)
        items = await self._items(task, start, end, offsets)
        if items is None:
            return None
        message = Rebuild(
            context.driver.new_request(), self._layout.epoch, task.unit.id, task.unit.incarnation,
            context.state.trim_mark, context.state.closed_until, items,
        )  # fmt: skip
        reply = await context.ask(task.unit.address, message, 5 * context.settings.seal_s)
        if isinstance(reply, Refused) and reply.reason is not self._refused:
            self._refused = reply.reason
            context.log(f"unit {task.unit.id} refuses to be rebuilt: {reply.reason.name}")
        if not isinstance(reply, RebuildDone) or (reply.unit, reply.incarnation) != (
            task.unit.id,
            task.unit.incarnation,
        ):
            return None
        context.core.rebuild_copied_bytes += reply.copied_bytes
        return reply.copied_bytes

    async def _items(
        self, task: RebuildTask, start: Offset, end: Offset, offsets: range
    ) -> tuple[RebuildItem, ...] | None:
        if not offsets:
            return ()
        sources: list[tuple[Unit, HeldOffsets]] = []
        lost = frozenset(
            Offset(offset)
            for each in self._context.state.lost
            for offset in range(max(start, each.start), min(end, each.end))
        )
        # One source is enough, unless it has damage.
        for id_ in task.sources:
            unit = self._layout.unit(id_)
            answer = await self._inspect(unit, start, end)
            if answer is None:
                continue
            held, mark = answer
            sources.append((unit, held))
            if mark > start:
                # The range was trimmed during the request; those entries need no copying.
                offsets = range(offsets.start + _round_up(mark - offsets.start, task.chains), end,
                                task.chains)  # fmt: skip
            items = chosen_items(offsets, sources, lost)
            if items is not None:
                return items
        return None

    async def _inspect(
        self, unit: Unit, start: Offset, end: Offset
    ) -> tuple[HeldOffsets, Offset] | None:
        """Return a unit's records in a range, and its trim mark; None if it does not reply."""
        context = self._context
        held: HeldOffsets = {}
        at, mark = start, Offset(0)
        while at < end:
            inspect = Inspect(context.driver.new_request(), at, end)
            reply = await context.ask(unit.address, inspect, context.settings.seal_s)
            if not isinstance(reply, Inspected) or reply.start != at or reply.end <= at:
                return None
            if (reply.unit, reply.incarnation) != (unit.id, unit.incarnation):
                return None
            held |= {each.offset: each for each in reply.offsets}
            at, mark = reply.end, max(mark, reply.trim_mark)
        return held, mark


def _round_up(distance: int, step: int) -> int:
    """Return the smallest non-negative multiple of `step` that is at least `distance`."""
    return max(0, -(-distance // step) * step)
