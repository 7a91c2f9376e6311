"""Reads at the tail unit, filtered or not, which may wait; and Copy at any unit of a chain."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import xxhash
from msgspec import Struct
from msgspec.structs import replace

from corfu.config import ENTRY_BYTES_MAX, HELD_MAX, PART_BYTES_MAX
from corfu.filters import Filter, streams_in
from corfu.messages import (
    READ_BURST,
    READ_HEADS,
    Copy,
    Entries,
    Entry,
    Read,
    ReadFiltered,
    Reason,
    WrongEpoch,
)
from corfu.ports import Effect, Send
from corfu.timers import Timers
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Digest, Epoch, Offset, State

from .context import UnitContext
from .index import JUNK_NAME, StoredEntry
from .memory import ParkedRead, ParkedReads
from .standing import ChainPosition

_ENTRY_OVERHEAD_BYTES = 64
"""What one listed offset takes in a reply beside its entry, and a little more."""

_LISTED_MAX = HELD_MAX
"""Most offsets listed in one reply."""

_RECENT_REACH = 16
"""Among recent entries a filtered Read looks at so many times `read_offsets_max`: that is cheap."""


class _Found(Struct, frozen=True):
    """What one reply will list: offsets in order, how many bytes they take, and where it ends.

    `hot` are the entries in memory, kept from now on: the cache may drop them before the `cold`
    ones are read.
    """

    offsets: tuple[Offset, ...]
    size: int
    end: Offset
    hot: dict[Offset, StoredEntry]
    cold: tuple[Offset, ...]
    durable: bool
    tentative: frozenset[Offset] = frozenset()
    """Offsets whose tentative entries the asker may copy."""
    only: Filter | None = None
    """Leaves out some of the offsets, once their entries are read."""
    behind: Offset | None = None
    """A wanted entry beyond `end`; see `ReadFiltered`."""


def _passes(entry: Entry, only: Filter) -> bool:
    if entry.state is State.DATA:
        return only.overlaps(streams_in(entry.entry))
    return entry.state is not State.JUNK


def _as_needed(entry: Entry, only: Filter) -> Entry:
    needed = only.strip_if_unneeded(entry.entry)
    if needed is entry.entry:
        return entry
    return entry._replace(digest=Digest(xxhash.xxh3_64_intdigest(needed)), entry=needed)


def _follows(message: Read) -> bool:
    """Tell whether a Read is answered part by part, as values come."""
    return message.wait_ms > 0 and message.bytes_max > PART_BYTES_MAX


def _wrong_epoch(held: list[ParkedRead], epoch: Epoch) -> list[Effect]:
    return [
        Send(parked.sender, WrongEpoch(parked.message.request, epoch, parked.message.offset))
        for parked in held
    ]


class Answering:
    """Answers from what is held; changes nothing."""

    def __init__(self, context: UnitContext) -> None:
        self._context = context
        self._loading: set[tuple[Read | Copy, Address]] = set()

    def _admit(self, message: Read, sender: Address) -> ChainPosition | list[Effect]:
        """Return the seat for a Read, or its refusal: only the tail unit shows values.

        What the tail unit holds, the whole chain holds durably, so it can never be unread.
        """
        context = self._context
        refused = context.not_served(message, sender)
        if refused is not None:
            return refused
        if self._loading and (message, sender) in self._loading:
            # Its answer is coming. To read it all again would make a slow unit slower still.
            return []
        if not message.offset < message.end <= OFFSET_MAX:
            return context.refuse(message, Reason.MALFORMED, sender)
        seat = context.standing.seat_of_range(message.offset, message.end)
        if seat is None:
            return context.refuse(message, context.no_seat(message.offset), sender)
        if seat.next is not None:
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        return seat

    def _seat(self, parked: ParkedRead) -> ChainPosition:
        """Return the seat that admitted a held Read: none outlives its epoch."""
        seat = self._context.standing.seat_of_range(parked.message.offset, parked.message.end)
        assert seat is not None
        return seat

    def _choose(
        self,
        offsets: range | list[Offset],
        end: Offset,
        bytes_max: int,
        *,
        is_head: bool,
        tentative: frozenset[Offset] = frozenset(),
        only: Filter | None = None,
    ) -> _Found:
        store = self._context.store
        state_of = store.state_at_head if is_head else store.state
        listed: list[Offset] = []
        hot: dict[Offset, StoredEntry] = {}
        cold: list[Offset] = []
        durable = store.others_durable
        total = 0
        for number in offsets:
            offset = Offset(number)
            state = State.DATA if offset in tentative else state_of(offset)
            if state in (State.EMPTY, State.TRIMMED):
                continue
            size = _ENTRY_OVERHEAD_BYTES
            held = store.memory.entry(offset) if state is State.DATA else None
            if held is not None and only is not None:
                size += len(only.strip_if_unneeded(held.entry))
            elif state is State.DATA:
                size += store.length_bound(offset)
            if listed and (total + size > bytes_max or len(listed) == _LISTED_MAX):
                end = offset
                break
            total += size
            listed.append(offset)
            if state is State.DATA:
                durable = durable and store.durable(offset)
                if held is None:
                    cold.append(offset)
                else:
                    hot[offset] = held
        return _Found(tuple(listed), total, end, hot, tuple(cold), durable, tentative, only)

    def _answer(
        self, message: Read | Copy, found: _Found, sender: Address, now: float
    ) -> list[Effect]:
        """Send what was found, after reading from disk what is not in memory."""
        context = self._context
        if not found.cold:
            return self._replies(message, found, found.hot, sender)
        if context.loads.full:
            return context.refuse(message, Reason.BUSY, sender)

        def then(values: Mapping[Offset, StoredEntry], _: float) -> list[Effect]:
            self._loading.discard((message, sender))
            # In the epoch that admitted it, whatever was sealed meanwhile: values are final, and
            # what was EMPTY then is only a hint.
            return self._replies(message, found, {**found.hot, **values}, sender)

        self._loading.add((message, sender))
        return context.loads.start(found.cold, then)

    def _replies(
        self,
        message: Read | Copy,
        found: _Found,
        values: Mapping[Offset, StoredEntry],
        sender: Address,
    ) -> list[Effect]:
        """Return the answer, in one message or in parts.

        Parts follow each other without gap, and each leaves in one burst, for nothing but the
        fragments of a larger body is acknowledged. The last one reaches the end that was asked
        for; an answer that stops before says so by one more part, without length.
        """
        listed = [
            entry
            for offset in found.offsets
            if (entry := self._entry(offset, values, found.tentative)) is not None
        ]
        if found.only is not None:
            listed = [_as_needed(each, found.only) for each in listed if _passes(each, found.only)]
        if found.behind is not None:
            listed.append(Entry(found.behind, State.EMPTY, JUNK_ID, Digest(0), b""))
        in_parts = isinstance(message, Read) and message.bytes_max > PART_BYTES_MAX
        start, end = message.offset, found.end
        parts: list[tuple[Offset, Offset, list[Entry]]] = []
        group: list[Entry] = []
        size = 0
        for entry in listed if in_parts else ():
            size += len(entry.entry) + _ENTRY_OVERHEAD_BYTES
            if group and size > PART_BYTES_MAX:
                parts.append((start, entry.offset, group))
                start, group = entry.offset, []
                size = len(entry.entry) + _ENTRY_OVERHEAD_BYTES
            group.append(entry)
        parts.append((start, end, group if in_parts else listed))
        if isinstance(message, Read) and in_parts and start < end < message.end:
            parts.append((end, end, []))
        mark = self._context.standing.trim_mark
        request, epoch = message.request, message.epoch
        # Nothing is read from a record that waits for its fsync: then the reply waits, too.
        ordered = not found.durable
        burst = isinstance(message, ReadFiltered) and bool(message.flags & READ_BURST)
        return [
            Send(sender, Entries(request, epoch, first, last, mark, tuple(group)), ordered, burst)
            for first, last, group in parts
        ]

    def _entry(
        self,
        offset: Offset,
        values: Mapping[Offset, StoredEntry],
        tentative: frozenset[Offset],
    ) -> Entry | None:
        """Return how the reply lists an offset now; None if it was trimmed meanwhile."""
        store = self._context.store
        state = store.state(offset)
        if offset in tentative and offset in store.tentative:
            state = State.DATA
        match state:
            case State.DATA:
                held = values.get(offset)
                if held is not None:
                    name = held.name
                    return Entry(offset, state, name.entry_id, name.digest, held.entry)
                # Repaired while the reply was being read: the reader comes again.
                return Entry(offset, State.DAMAGED, JUNK_ID, Digest(0), b"")
            case State.JUNK | State.LOST:
                return Entry(offset, state, JUNK_ID, Digest(0), b"")
            case State.DAMAGED | State.EMPTY:
                # It was listed, so EMPTY means the doubt of a head that cannot name it.
                name = store.suspect(offset) or JUNK_NAME
                return Entry(offset, State.DAMAGED, name.entry_id, name.digest, b"")
            case State.TRIMMED:
                return None


class Reads(Answering):
    """Takes Reads and Copies."""

    def __init__(self, context: UnitContext, parked: ParkedReads, timers: Timers) -> None:
        super().__init__(context)
        # The compiled path parks only Reads that end no sooner than this is due.
        self._timer = timers.add(self._expire, lambda: parked.deadline)
        self.parked = parked
        """Reads held until a value comes."""

    def read(self, message: Read, sender: Address, now: float) -> list[Effect]:
        """Handle a Read."""
        context = self._context
        seat = self._admit(message, sender)
        if isinstance(seat, list):
            return seat
        self.parked.drop(message.request)
        found = self._find(seat, message)
        until = now + min(message.wait_ms / 1000, context.settings.park_s_max)
        parked = ParkedRead(message, sender, until)
        if self._may_park(message, found):
            self.parked.put(parked)
            self._timer.move()
            return []
        return self._answer_and_hold(parked, message, found, now)

    def _may_park(self, message: Read, found: _Found) -> bool:
        context = self._context
        return (
            message.wait_ms > 0
            and not found.offsets
            and found.end == message.end
            and context.standing.trim_mark <= message.offset
            and len(self.parked) < context.settings.parked_max
        )

    def wake(self, now: float) -> list[Effect]:
        """Answer the held Reads that a value just stored has come for.

        At once, though it waits for its fsync: the reply is ordered, so it waits as well.
        """
        fresh = self._context.store.fresh
        effects: list[Effect] = []
        if self.parked.deadline is not None:
            low = min(run.start for run in fresh)
            high = max(run.end for run in fresh)
            for parked in self.parked.overlapping(low, high):
                asked = parked.message
                if _follows(asked):
                    start, end = max(asked.offset, low), min(asked.end, high)
                    asked = replace(asked, offset=start, end=end)
                found = self._find(self._seat(parked), asked)
                if found.offsets:
                    self.parked.drop(parked.message.request)
                    effects += self._answer_and_hold(parked, asked, found, now)
        return effects

    def _answer_and_hold(
        self, parked: ParkedRead, asked: Read, found: _Found, now: float
    ) -> list[Effect]:
        """Answer a Read, or a part of its range, with what was found there.

        One that follows is held again for what comes next, as long as there is a next part.
        """
        message, until = parked.message, parked.until
        left = min(message.bytes_max, ENTRY_BYTES_MAX) - found.size
        up_to = Offset(found.offsets[-1] + 1) if found.offsets else message.end
        goes_on = (
            _follows(message)
            and found.end == asked.end
            and not found.cold
            and up_to < message.end
            and left > PART_BYTES_MAX
            and len(self.parked) < self._context.settings.parked_max
        )
        if goes_on:
            rest = replace(message, bytes_max=left)
            self.parked.put(ParkedRead(rest, parked.sender, until, answered=True))
            self._timer.move()
            asked, found = replace(asked, end=up_to), replace(found, end=up_to)
        else:
            asked = replace(asked, end=message.end)
        return self._answer(asked, found, parked.sender, now)

    def _expire(self, now: float) -> list[Effect]:
        """Answer the held Reads whose time is over: nothing yet, which is only a hint.

        Or no more: one that got parts of its answer hears by an empty one that it was the last.
        """
        effects: list[Effect] = []
        for parked in self.parked.take_due(now):
            message = parked.message
            if parked.answered:
                message = replace(message, offset=message.end)
            found = self._find(self._seat(parked), message)
            effects += self._answer(message, found, parked.sender, now)
        return effects

    def sealed(self, epoch: Epoch) -> list[Effect]:
        """Answer all held Reads with the new epoch: their reader must look where the log goes on.

        Else it would wait for ever at a unit that may have left the chain.
        """
        held = self.parked.take_all()
        self._timer.move()
        return _wrong_epoch(held, epoch)

    def copy(self, message: Copy, sender: Address, now: float) -> list[Effect]:
        """Handle a Copy: exactly these offsets, from any unit of their chain."""
        context = self._context
        refused = context.not_served(message, sender)
        if refused is not None:
            return refused
        offsets = message.offsets
        if not 0 < len(offsets) <= HELD_MAX or list(offsets) != sorted(set(offsets)):
            return context.refuse(message, Reason.MALFORMED, sender)
        if any(context.standing.seat_of(offset) is None for offset in offsets):
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        found = self._choose(
            list(offsets),
            Offset(offsets[-1] + 1),
            ENTRY_BYTES_MAX,
            is_head=False,
            tentative=self._for_its_head(offsets, sender),
        )
        return self._answer(message, found, sender, now)

    def _for_its_head(self, offsets: tuple[Offset, ...], sender: Address) -> frozenset[Offset]:
        """Return which tentative entries are asked for by the head of their chain.

        It alone may copy them: a head that cannot read what it held, and is told to take this
        copy, decides by taking it. Nobody else may count on them.
        """
        store, standing = self._context.store, self._context.standing
        found: set[Offset] = set()
        for offset in offsets:
            seat = standing.seat_of(offset) if offset in store.tentative else None
            if seat is not None and seat.chain[0].address == sender:
                found.add(offset)
        return frozenset(found)

    def _find(self, seat: ChainPosition, message: Read) -> _Found:
        """Choose what a reply lists: as much as fits, from the start of the range.

        A tail unit that is the head, too, is the one whose EMPTY is acted upon.
        """
        context = self._context
        store, standing = context.store, context.standing
        is_head = seat.previous is None
        horizon = store.horizon(is_head=is_head)
        start = max(message.offset, standing.trim_mark)
        walk = seat.offsets(start, min(message.end, horizon))
        looked_at = walk[: context.settings.read_offsets_max]
        end = Offset(walk[len(looked_at)]) if len(looked_at) < len(walk) else message.end
        bytes_max = min(message.bytes_max, ENTRY_BYTES_MAX)
        return self._choose(looked_at, end, bytes_max, is_head=is_head)


class FilteredReads(Answering):
    """Takes filtered Reads. Those that are held sleep until `RecentStreams` wakes them."""

    def __init__(self, context: UnitContext, parked: ParkedReads, timers: Timers) -> None:
        super().__init__(context)
        self._streams = context.store.streams
        self.parked = parked
        self._timer = timers.add(self._expire, lambda: self.parked.deadline)

    def read(self, message: ReadFiltered, sender: Address, now: float) -> list[Effect]:
        """Handle a ReadFiltered."""
        seat = self._admit(message, sender)
        if isinstance(seat, list):
            return seat
        if message.flags & ~(READ_HEADS | READ_BURST):
            return self._context.refuse(message, Reason.MALFORMED, sender)
        until = now + min(message.wait_ms / 1000, self._context.settings.park_s_max)
        only = Filter(frozenset(message.streams), message.slots)
        if message.flags & READ_HEADS:
            only = Filter(frozenset(), only.slots, whole=only.streams)
        return self._serve(ParkedRead(message, sender, until), only, now)

    def wake(self, now: float) -> list[Effect]:
        """Look again for the held Reads that something just stored concerns."""
        for run in self._context.store.fresh:
            self._streams.wake(*run)
        return self._serve_again(map(self.parked.get, self._streams.take_woken()), now)

    def answer_all(self, now: float) -> list[Effect]:
        """Tell all who wait how far nothing has come for them."""
        held = [parked._replace(until=now) for parked in self.parked.take_all()]
        self._timer.move()
        return self._serve_again(held, now)

    def sealed(self, epoch: Epoch) -> list[Effect]:
        """See `Reads.sealed`."""
        held = self.parked.take_all()
        for parked in held:
            self._streams.unwatch(parked.message.request)
        self._timer.move()
        return _wrong_epoch(held, epoch)

    def _expire(self, now: float) -> list[Effect]:
        return self._serve_again(self.parked.take_due(now), now)

    def _serve_again(self, held: Iterable[ParkedRead], now: float) -> list[Effect]:
        effects: list[Effect] = []
        for parked in held:
            effects += self._serve(parked, self._streams.filter_of(parked.message.request), now)
        return effects

    def _serve(self, parked: ParkedRead, only: Filter, now: float) -> list[Effect]:
        """Answer a Read, or hold it while there is nothing to say."""
        message, seat = parked.message, self._seat(parked)
        self.parked.drop(message.request)
        self._streams.unwatch(message.request)
        offsets, end = self._look(seat, message, only)
        behind = None
        if not offsets and end < message.end and self._state(seat, end) is State.EMPTY:
            has_end = message.end < OFFSET_MAX
            behind = None if has_end else self._wanted_behind(seat, only, end)
            if behind is None and self._may_wait(parked, now):
                # Below its start `RecentStreams` cannot tell whom an entry concerns.
                awaited = end if has_end or end < self._streams.start else None
                self._streams.watch(message.request, only, awaited)
                self.parked.put(parked)
                self._timer.move()
                return []
        # What is left out may still wait for its fsync: a crash can make only junk of it.
        bytes_max = min(message.bytes_max, ENTRY_BYTES_MAX)
        found = self._choose(offsets, end, bytes_max, is_head=seat.previous is None, only=only)
        return self._answer(message, replace(found, behind=behind), parked.sender, now)

    def _may_wait(self, parked: ParkedRead, now: float) -> bool:
        context = self._context
        return (
            now < parked.until
            and context.standing.trim_mark <= parked.message.offset
            and len(self.parked) < context.settings.parked_max
        )

    def _look(
        self, seat: ChainPosition, message: Read, only: Filter
    ) -> tuple[list[Offset], Offset]:
        """Return the offsets that may have to be listed, and how far that is all of them.

        Rule `filter-stops-at-empty`: the reader takes what is not listed for unwanted, for ever.
        """
        context = self._context
        standing = context.standing
        start = seat.first(max(message.offset, standing.trim_mark))
        if start >= message.end:
            return [], message.end
        if start < self._streams.start or (standing.lost and start < standing.lost[-1].end):
            return self._look_at_each(seat, message, start)
        reach = seat.step * context.settings.read_offsets_max * _RECENT_REACH
        end = context.store.index.stored_until(start, min(message.end, start + reach), seat.step)
        offsets = self._streams.matching(only, start, end, _LISTED_MAX)
        if len(offsets) == _LISTED_MAX:
            end = Offset(offsets[-1] + 1)
        elif end < message.end and self._state(seat, end) is State.DAMAGED:
            offsets.append(end)
            end = Offset(end + 1)
        return list(filter(seat.holds, offsets)), end

    def _look_at_each(
        self, seat: ChainPosition, message: Read, start: Offset
    ) -> tuple[list[Offset], Offset]:
        """Do that among older entries, each of which must be read to tell its streams."""
        context = self._context
        offsets: list[Offset] = []
        room = min(message.bytes_max, ENTRY_BYTES_MAX)
        for count, offset in enumerate(map(Offset, seat.offsets(start, message.end))):
            state = self._state(seat, offset)
            is_full = room < 0 or len(offsets) == _LISTED_MAX
            if state is State.EMPTY or is_full or count == context.settings.read_offsets_max:
                return offsets, offset
            if state is State.DATA:
                room -= context.store.length_bound(offset)
            if state is not State.JUNK:
                offsets.append(offset)
        return offsets, message.end

    def _wanted_behind(self, seat: ChainPosition, only: Filter, empty: Offset) -> Offset | None:
        """Return where a wanted entry is held behind an EMPTY offset, which is a hole then."""
        store = self._context.store
        wanted = self._streams.matching(only, empty, OFFSET_MAX, _LISTED_MAX)
        return next((o for o in wanted if seat.holds(o) and store.state(o) is State.DATA), None)

    def _state(self, seat: ChainPosition, offset: Offset) -> State:
        store = self._context.store
        return store.state_at_head(offset) if seat.previous is None else store.state(offset)
