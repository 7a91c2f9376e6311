"""What a unit lacks, its chain has: the leader asks that, and tells the unit.

Two cases. A head that is in doubt of an offset has it settled; a unit that joins a chain, or comes
back to one, gets the old entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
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
from corfu.sequencer.units.planner import RebuildTask, rebuilds
from corfu.types import JUNK_ID, OFFSET_MAX, Digest, Offset, Range, State, UnitId

from .context import RetryBackoff, TermContext

# Settling doubt: what a head cannot tell of an offset, the other units of its chain can.
#
# Runs at a fresh epoch, so no old forward is under way and every unit's answer stays true. Only a
# head needs this: a later unit is repaired by what its head forwards.

_ITEMS_MAX = 512

_RESOLVES_MAX = 3
"""A verdict that the head could not carry out so often is looked into again."""
_INTACT = frozenset({State.DATA, State.JUNK, State.TRIMMED, State.LOST})


class OffsetReport(Struct, frozen=True):
    """What one unit of the chain says of an offset. `certain`: its EMPTY can be trusted."""

    unit: Unit
    held: InspectedOffset | None
    certain: bool
    names_damage: bool

    @property
    def intact(self) -> bool:
        """It holds the offset's value, whole."""
        return self.held is not None and self.held.state in _INTACT

    @property
    def tentative(self) -> bool:
        """What it has it does not count as held."""
        return self.held is not None and self.held.tentative

    @property
    def had_durable_value(self) -> bool:
        """It has a damaged record that was durable once, so perhaps acknowledged."""
        return self.names_damage and not (self.held is not None and self.held.doubtful)

    @property
    def certainly_empty(self) -> bool:
        """It never held anything there."""
        empty = self.held is None or self.held.state is State.EMPTY
        return empty and self.certain and not self.names_damage


def resolution(offset: Offset, reports: list[OffsetReport], *, closed: bool) -> Resolution | None:
    """Return how an offset is settled at the head, the first of the chain's `reports`.

    None if the head needs nothing. `closed`: the offset is below closed_until.
    """
    head, others = reports[0], reports[1:]
    if head.intact or (head.certainly_empty and not closed):
        return None
    # A sound copy anywhere: every unit before it held the same, the head too. A tentative one is
    # the only entry that was ever written there: the head held it, or may decide for it now. Of one
    # that was only offered the head may have known nothing, but nobody was shown another value.
    for report in sorted(others, key=lambda each: each.tentative):
        held = report.held
        if report.intact and held is not None:
            source = report.unit.address if held.state is State.DATA else None
            return Resolution(offset, held.state, held.entry_id, held.digest, source)
    # Below closed_until each unit has held a value: no EMPTY there is believed.
    if closed:
        return _without_value(offset, State.LOST)
    # An acknowledged value is on every unit: one that soundly never held it proves that it was
    # not acknowledged.
    if any(report.certainly_empty for report in others):
        return _without_value(offset, State.EMPTY)
    # A chain of one has no witness, and a damaged record that was durable once was a value.
    if not others or any(report.had_durable_value for report in reports):
        return _without_value(offset, State.LOST)
    # All in doubt: an acknowledged record was synced by each of them, and would have to be
    # unreadable on all at once. What a power cut of all leaves is torn on all: never synced.
    return _without_value(offset, State.EMPTY)


def _without_value(offset: Offset, state: State) -> Resolution:
    return Resolution(offset, state, JUNK_ID, Digest(0), None)


class _ReinspectNeeded(Exception):  # noqa: N818 - it is no error but a turn of the loop
    """The head cannot carry a verdict out: what the units hold may have changed."""


class DoubtResolver:
    """Settles the doubt of one head in one epoch."""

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
        """Settle all; returns if no doubt is left. Waits for units that do not answer."""
        state = self._context.state
        first = self._layout.first_offset
        closed = state.closed_until
        return not await self._settle(Range(closed, first)) or await self._settle_old(closed)

    async def _settle(self, offsets: Range) -> bool:
        """Settle the head's offsets in a range; returns if the head still has doubt."""
        while True:
            try:
                return await self._settle_once(offsets)
            except _ReinspectNeeded:
                # The copy that was to be the repair may have turned out to be bad, or its unit
                # be gone: another unit may hold a sound one.
                continue

    async def _settle_old(self, closed: Offset) -> bool:
        """Settle what the head lists as damaged below `closed`; returns if all of it is.

        Every offset there is decided, and the head, which has this layout, has named all that it
        cannot show. So nothing else has to be looked at: old entries are read from the disk to
        be compared, and there may be very many.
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
        """Return the lowest offsets at which the head has damage now."""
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
        """Settle single old offsets; neighbours are looked at together."""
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
        """Ask every unit of the chain about a range; returns up to where all have answered."""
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
                # Silence is no answer, nor is one of another epoch: it could still change.
                and reply.epoch == self._layout.epoch
                and (reply.unit, reply.incarnation) == (unit.id, unit.incarnation)
                and reply.start == part.start < reply.end <= part.end
            ):
                return reply
            await backoff.wait()

    async def _resolve(self, items: list[Resolution], *, all_known: bool) -> bool:
        """Have the head apply resolutions; returns if it still has doubt.

        Raises:
            _ReinspectNeeded: It did not say that it has, several times.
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


# Rebuilding: a unit gets the old entries of its chain, beside appends and reads.
#
# The leader asks the chain what it holds and tells the new unit, which copies what it lacks,
# compares all of it and says so. (For the leader to compare it again would take as long as the
# copying did, and show nothing more.) How far that has come is recorded in the replicated state:
# the next leader, or a unit that restarts, goes on from there. Only what lies below closed_until is
# copied: above, the chain can still change, and what was copied could miss a value.

_RECORD_OFFSETS = 16 * BLOCK_OFFSETS
"""After so many offsets it is recorded how far a rebuild has come."""

_FAILURES_MAX = 3
"""After so many failed attempts at a block in a row the others come first."""

_REST_S_MAX = 0.05
"""Most of a rest after a block, beside the time that its bytes may take."""

_VALUES = (State.DATA, State.JUNK, State.LOST)

HeldOffsets = dict[Offset, InspectedOffset]


def chosen_items(
    offsets: range, sources: list[tuple[Unit, HeldOffsets]], lost: frozenset[Offset]
) -> tuple[RebuildItem, ...] | None:
    """Return what a chain holds at `offsets`, from units that hold it soundly.

    Returns None if no source holds one of them soundly: it waits until that is settled.
    """
    items: list[RebuildItem] = []
    for number in offsets:
        offset = Offset(number)
        if offset in lost:
            items.append(RebuildItem(offset, State.LOST, JUNK_ID, Digest(0), None))
            continue
        for unit, held in sources:
            found = held.get(offset)
            # What is tentative is given to nobody yet.
            if found is not None and found.state in _VALUES and not found.tentative:
                source = unit.id if found.state is State.DATA else None
                items.append(RebuildItem(offset, found.state, found.entry_id, found.digest, source))
                break
        else:
            return None
    return tuple(items)


def rest_s(settings: SequencerSettings, worked_s: float, copied_bytes: int) -> float:
    """Return how long to rest after a block that took so long and brought so many bytes.

    It leaves the greater part of every disk to those who append.
    """
    bytes_s = copied_bytes / settings.rebuild_bytes_s
    # Few bytes take long where processors are busy, not disks. To rest for as long again would
    # only keep a chain without its redundancy: for minutes, where there are many small entries.
    share_s = min(worked_s / settings.rebuild_share - worked_s, _REST_S_MAX + bytes_s)
    return max(share_s, bytes_s - worked_s, 0.0)


class Rebuilder:
    """Does the rebuilds of one epoch, one after the other, at a limited rate."""

    def __init__(self, context: TermContext, layout: Layout) -> None:
        self._context = context
        self._layout = layout
        self._logged: set[tuple[UnitId, Offset]] = set()
        self._refused: Reason | None = None

    async def run(self) -> None:
        """Rebuild until nothing is left to copy; cancelled when the epoch ends."""
        context = self._context
        backoff = RetryBackoff(context)
        # What is to be done changes only with the layout, and then another of these runs.
        while todo := [each for each in rebuilds(context.state) if each.reached < each.end]:
            moved, closed = False, context.state.closed_until
            for task in todo:
                while (at := self._reached(task)) < task.end:
                    copied = await self._copy(task, at, min(task.end, Offset(at + _RECORD_OFFSETS)))
                    if copied is None:
                        return
                    moved |= copied
                    if not copied:
                        # Its source may be away for long: that holds up no other.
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
        """Copy a part, then record it; False if that has to wait, None if the epoch is over."""
        context = self._context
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
            # What was trimmed meanwhile nobody holds any more.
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
        """Have one block copied and compared; returns how many bytes it took, None to try again."""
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
        # One unit of the chain is enough, unless it has damage.
        for id_ in task.sources:
            unit = self._layout.unit(id_)
            answer = await self._inspect(unit, start, end)
            if answer is None:
                continue
            held, mark = answer
            sources.append((unit, held))
            if mark > start:
                # Trimmed while it was asked: its entries are gone, and need not be copied.
                offsets = range(offsets.start + _round_up(mark - offsets.start, task.chains), end,
                                task.chains)  # fmt: skip
            items = chosen_items(offsets, sources, lost)
            if items is not None:
                return items
        return None

    async def _inspect(
        self, unit: Unit, start: Offset, end: Offset
    ) -> tuple[HeldOffsets, Offset] | None:
        """Return what a unit holds in a range, and its trim mark; None if it does not answer."""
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
    """Return the least multiple of `step` that is at least `distance` (and at least 0)."""
    return max(0, -(-distance // step) * step)
