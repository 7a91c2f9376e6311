"""Handlers of Read and ReadFiltered, usually at the tail unit, and of Copy.

A Read that finds nothing may be parked until a value is stored or its wait expires.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from corfu.config import ENTRY_BYTES_MAX, HELD_MAX, PART_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.core.timers import Timers
from corfu.formats.filters import Filter
from corfu.formats.partial import ONLY_RANGES, RecordChoice
from corfu.formats.token_streams import (
    encode_streams,
)
from corfu.messages import (
    READ_HEADS,
    READ_OPEN,
    READ_PUSH,
    READ_SPARSE,
    TOKEN_STREAMS_MAX,
    Copy,
    DictionaryLoaded,
    Entry,
    LoadDictionary,
    Read,
    ReadFiltered,
    ReadKeyed,
    ReadPartial,
    Reason,
)
from corfu.storage_units.storage.index import PagedOutError
from corfu.storage_units.storage.index_search import Candidates, IndexSearch
from corfu.storage_units.storage.parked_reads import ParkedRead, ParkedReads
from corfu.storage_units.storage.state import ChainPosition
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Digest, Offset, State

from .context import UnitContext
from .selection import LISTED_MAX, FastSelector, Selection, Selector
from .token_queries import TokenQuerier

_RECENT_SEARCH_FACTOR = 16
"""A filtered Read searches this many times `read_offsets_max` recent offsets, which is cheap."""


_PYTHON_SEARCH_MAX = 8192
"""Most recent offsets that a filtered Read searches without the fast path: about 4 ms."""

_SCAN_OFFSETS_MIN = 64
"""A Read is a scan if it starts more than this many offsets of the chain below the local tail."""

_OPEN_MAX = 32
"""The most open offsets that one reply lists."""

_UNREPORTED_MAX = 64
"""A parked `ReadPartial` is answered after this many entries without a chosen record.

Until then, they are examined again whenever it is woken.
"""

_PUSH_OVERHEAD_BYTES = 2048
"""What a push costs beyond its entries: about the memory of a datagram in the reader's socket."""


def _credit_after(parked: ParkedRead, size: int, now: float) -> int:
    """Return a Read's byte limit after a push of `size` bytes, or 0 if that reply ends the Read.

    Rule `pushes-use-credit`.
    """
    left = min(parked.message.bytes_max, ENTRY_BYTES_MAX) - size - _PUSH_OVERHEAD_BYTES
    return left if parked.pushes and now < parked.until and size <= PART_BYTES_MAX < left else 0


def _follows(message: Read) -> bool:
    """Return True if a Read follows the log: it receives one part for each new value."""
    return message.wait_ms > 0 and message.bytes_max > PART_BYTES_MAX


def filter_of(message: ReadFiltered) -> Filter:
    """Return the filter of a request. It has keys only if it has streams."""
    streams, lists_open = frozenset(message.streams), bool(message.flags & READ_OPEN)
    if message.flags & READ_HEADS:
        return Filter(frozenset(), message.slots, streams, lists_open)
    keys = message.keys if streams and isinstance(message, ReadKeyed) else ()
    choice = message.choice if isinstance(message, ReadPartial) else b""
    return Filter(streams, message.slots, None, lists_open, frozenset(keys), choice)


def admit_read(
    context: UnitContext, message: Read, sender: Address
) -> ChainPosition | list[Effect]:
    """Return the unit's chain position for a Read, or a refusal if it may not be served.

    The tail unit's values are durable on the whole chain, so a value that was read is never lost or
    changed. At another unit, that holds only for closed offsets (rule `any-unit-serves-closed`).
    """
    refused = context.check_epoch(message, sender)
    if refused is not None:
        return refused
    if not message.offset < message.end <= OFFSET_MAX:
        return context.refuse(message, Reason.MALFORMED, sender)
    position = context.unit_state.chain_position_of_range(message.offset, message.end)
    if position is None:
        return context.refuse(message, context.not_in_chain_reason(message.offset), sender)
    if position.next is not None and message.end > context.unit_state.closed_until:
        return context.refuse(message, Reason.WRONG_UNIT, sender)
    return position


class BaseReadHandler:
    """Base of both read handlers: scheduling and the parked Reads."""

    def __init__(self, context: UnitContext, parked: ParkedReads, timers: Timers) -> None:
        self._context = context
        self._selector = Selector(context)
        self.fast_selector: FastSelector | None = None
        """Set if the fast path is available."""
        self.parked = parked
        """Reads that wait for a value."""
        # The fast path parks only Reads that expire no sooner than this timer is due.
        self._timer = timers.add(self._expire, lambda: parked.deadline)

    def expire_below(self, offset: Offset, now: float) -> int:
        """Expire the parked Reads that start below an offset, and return their number."""
        count = self.parked.expire(now, offset)
        self._timer.move()
        return count

    def _expire(self, now: float) -> None:
        self.parked.expire(now, 0)

    def _is_scan(self, message: Read) -> bool:
        """Return True if a Read belongs to a reader that is catching up."""
        lag = self._context.store.index.end - message.offset
        step = self._context.unit_state.step
        return message.end - message.offset > 1 and lag > _SCAN_OFFSETS_MIN * step


class ReadHandler(BaseReadHandler):
    """Handler of Read and Copy."""

    def read(self, message: Read, sender: Address, now: float) -> list[Effect]:
        """Submit a Read to the scheduler, which serves it now or queues it."""
        kind = WorkKind.SCANS if self._is_scan(message) else WorkKind.SHORT_READS
        job = partial(self._read, message, sender, self.fast_selector)
        return self._context.scheduler.submit(kind, message, sender, job, now)

    def _read(
        self, message: Read, sender: Address, fast: FastSelector | None, now: float
    ) -> list[Effect]:
        context = self._context
        position = admit_read(self._context, message, sender)
        if isinstance(position, list):
            return position
        self.parked.drop(message.request)
        selection = fast and fast.select(message, *self._offsets(position, message))
        # A follower that is served from memory stays parked, which the code below arranges.
        if fast and selection and (selection.extents or not _follows(message)):
            fallback = partial(self._read, message, sender, None)
            return fast.answer(message, selection, sender, now, fallback)
        found = self._find(position, message)
        until = now + min(message.wait_ms / 1000, context.settings.park_s_max)
        parked = ParkedRead(message, sender, until)
        if self._may_park(message, found):
            self.parked.put(parked)
            self._timer.move()
            return []
        return self._answer_and_park(parked, message, found)

    def _may_park(self, message: Read, found: Selection) -> bool:
        context = self._context
        return (
            message.wait_ms > 0
            and not found.offsets
            and found.end == message.end
            and context.unit_state.trim_mark <= message.offset
            and len(self.parked) < context.settings.parked_max
        )

    def wake(self) -> None:
        """Wake the parked Reads that wait for the values just stored."""
        fresh = self._context.store.fresh
        if self.parked.deadline is not None:
            self.parked.wake(min(run.start for run in fresh), max(run.end for run in fresh))

    def serve_woken(self, now: float) -> list[Effect]:
        """Serve the Read that was woken first, if there is one.

        A new value need not be committed yet: the reply is ordered, so it waits for the commit.
        """
        woken = self.parked.first_woken()
        if woken is None:
            return []
        try:
            return self._serve_parked(*woken, now)
        except PagedOutError as error:
            # Serve it like a retransmission, so that the other woken Reads need not wait.
            parked = woken[0]
            self.parked.drop(parked.message.request)
            again = partial(self._read, parked.message, parked.sender, None)
            return self._context.loads.read_index(error, again)

    def _serve_parked(self, parked: ParkedRead, low: int, high: int, now: float) -> list[Effect]:
        message = part = parked.message
        position = admit_read(self._context, message, parked.sender)
        if isinstance(position, list):
            # Sealed. The reader must find out where the log continues: this unit may have left.
            self.parked.drop(message.request)
            return position
        if low < high:
            if _follows(message):
                part = replace(message, offset=max(message.offset, low), end=min(message.end, high))
            found = self._find(position, part)
            if found.offsets:
                self.parked.drop(message.request)
                return self._answer_and_park(parked, part, found)
        if now < parked.until:
            self.parked.sleep()
            return []
        # Expired. An empty reply is only a hint; after earlier parts, it marks the last one.
        self.parked.drop(message.request)
        if parked.answered:
            message = replace(message, offset=message.end)
        return self._selector.answer(message, self._find(position, message), parked.sender)

    def _answer_and_park(self, parked: ParkedRead, part: Read, found: Selection) -> list[Effect]:
        """Answer a Read, or a part of its range, with the selected offsets.

        A following Read is parked again for the next values, if its range and byte limit allow
        another part.
        """
        message, until = parked.message, parked.until
        bytes_left = min(message.bytes_max, ENTRY_BYTES_MAX) - found.size
        up_to = Offset(found.offsets[-1] + 1) if found.offsets else message.end
        continues = (
            _follows(message)
            and found.end == part.end
            and not found.uncached
            and up_to < message.end
            and bytes_left > PART_BYTES_MAX
            and len(self.parked) < self._context.settings.parked_max
        )
        if continues:
            rest = replace(message, bytes_max=bytes_left)
            self.parked.put(ParkedRead(rest, parked.sender, until, answered=True))
            self._timer.move()
            part, found = replace(part, end=up_to), replace(found, end=up_to)
        else:
            part = replace(part, end=message.end)
        return self._selector.answer(part, found, parked.sender)

    def copy(self, message: Copy, sender: Address, now: float) -> list[Effect]:
        """Submit a Copy to the scheduler. Any unit of the chain returns the listed offsets."""
        job = partial(self._copy, message, sender, self.fast_selector)
        return self._context.scheduler.submit(WorkKind.REPAIR, message, sender, job, now)

    def _copy(
        self, message: Copy, sender: Address, fast: FastSelector | None, now: float
    ) -> list[Effect]:
        context = self._context
        refused = context.check_epoch(message, sender)
        if refused is not None:
            return refused
        offsets = message.offsets
        if not 0 < len(offsets) <= HELD_MAX or list(offsets) != sorted(set(offsets)):
            return context.refuse(message, Reason.MALFORMED, sender)
        if any(context.unit_state.chain_position_of(offset) is None for offset in offsets):
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        end = Offset(offsets[-1] + 1)
        if fast and message.offset == offsets[0] and end <= context.unit_state.closed_until:
            read = Read(message.request, message.epoch, message.offset, end, ENTRY_BYTES_MAX, 0)
            if selection := fast.select(read, offsets, end):
                # With this limit, the reply is one message instead of several parts.
                whole = replace(read, bytes_max=PART_BYTES_MAX)
                fallback = partial(self._copy, message, sender, None)
                return fast.answer(whole, selection, sender, now, fallback)
        found = self._selector.select(
            list(offsets),
            end,
            ENTRY_BYTES_MAX,
            is_head=False,
            tentative=self._tentative_for_head(offsets, sender),
        )
        return self._selector.answer(message, found, sender)

    def _tentative_for_head(
        self, offsets: tuple[Offset, ...], sender: Address
    ) -> frozenset[Offset]:
        """Return the tentative offsets among `offsets` whose chain head is the sender.

        Only the head may copy a tentative entry. A head that cannot read its own record, and is
        told to adopt this copy, decides the offset by doing so. Nobody else may rely on the entry.
        """
        store, unit_state = self._context.store, self._context.unit_state
        found: set[Offset] = set()
        for offset in offsets:
            position = unit_state.chain_position_of(offset) if offset in store.tentative else None
            if position is not None and position.chain[0].address == sender:
                found.add(offset)
        return frozenset(found)

    def _find(self, position: ChainPosition, message: Read) -> Selection:
        """Select as much as fits in one reply, from the start of the range."""
        offsets, end = self._offsets(position, message)
        bytes_max = min(message.bytes_max, ENTRY_BYTES_MAX)
        return self._selector.select(offsets, end, bytes_max, is_head=position.previous is None)

    def _offsets(self, position: ChainPosition, message: Read) -> tuple[range, Offset]:
        """Return the offsets to examine for one reply, and the reply's end if all of them fit.

        Readers act on EMPTY from a tail unit that is also the head, so such a unit includes the
        offsets that it has in doubt.
        """
        context = self._context
        horizon = context.store.horizon(is_head=position.previous is None)
        start = max(message.offset, context.unit_state.trim_mark)
        walk = position.offsets(start, min(message.end, horizon))
        examined = walk[: context.settings.read_offsets_max]
        end = Offset(walk[len(examined)]) if len(examined) < len(walk) else message.end
        return examined, end


class FilteredReadHandler(BaseReadHandler):
    """Handler of ReadFiltered, ReadKeyed and ReadPartial. `RecentStreams` wakes the parked ones."""

    def __init__(
        self, context: UnitContext, parked: ParkedReads, timers: Timers, tokens: TokenQuerier
    ) -> None:
        super().__init__(context, parked, timers)
        self._tokens = tokens
        self._streams = context.store.streams

    def read(self, message: ReadFiltered, sender: Address, now: float) -> list[Effect]:
        """Submit a ReadFiltered to the scheduler, which serves it now or queues it."""
        kind = WorkKind.FILTERED_SCANS if self._is_scan(message) else WorkKind.SHORT_READS
        scheduler = self._context.scheduler
        submit = scheduler.submit_short if message.flags & READ_SPARSE else scheduler.submit
        return submit(kind, message, sender, partial(self._read, message, sender), now)

    def _read(self, message: ReadFiltered, sender: Address, now: float) -> list[Effect]:
        sparse = READ_SPARSE if isinstance(message, ReadKeyed) else 0
        if message.flags & ~(READ_HEADS | READ_OPEN | READ_PUSH | sparse):
            return self._context.refuse(message, Reason.MALFORMED, sender)
        if isinstance(message, ReadPartial):
            choice = RecordChoice.decode(message.choice)
            if choice is None or message.flags & READ_HEADS:
                return self._context.refuse(message, Reason.MALFORMED, sender)
            self._context.scheduler.charge(len(choice.ranges) / 2)
            if choice.flags & ONLY_RANGES:
                offsets = list(dict.fromkeys([each[0] for each in choice.ranges]))
                return self._read_listed(message, offsets, sender, self.fast_selector, now)
        until = now + min(message.wait_ms / 1000, self._context.settings.park_s_max)
        pushes = bool(message.flags & READ_PUSH) and message.end == OFFSET_MAX
        parked = ParkedRead(message, sender, until, pushes=pushes)
        return self._serve(parked, filter_of(message), self.fast_selector, now)

    def _read_listed(
        self,
        message: ReadPartial,
        offsets: list[Offset],
        sender: Address,
        fast: FastSelector | None,
        now: float,
    ) -> list[Effect]:
        """Answer a `ReadPartial` for these ascending offsets."""
        context, only, end = self._context, filter_of(message), message.end
        position = admit_read(context, message, sender)
        if isinstance(position, list):
            return position
        own = position.offsets(max(message.offset, context.unit_state.trim_mark), end)
        listed = [offset for offset in offsets if offset in own]
        if (count := context.store.pages.count_for_reply(listed)) < len(listed):
            listed, end = listed[:count], listed[count]
        if fast and (selection := fast.select(message, listed, end, only)):
            fallback = partial(self._read_listed, message, offsets, sender, None)
            return fast.answer(message, selection, sender, now, fallback)
        found = self._select(message, position, only, (listed, end))
        return self._selector.answer(message, found, sender)

    def load_dictionary(
        self, message: LoadDictionary, sender: Address, _now: float
    ) -> list[Effect]:
        """Load a dictionary at once: the scheduler's queues do not limit the bytes of requests."""
        is_usable = self._context.reducer.add_dictionary(message.request.client, message.dictionary)
        return [Send(sender, DictionaryLoaded(message.request, is_usable), ordered=False)]

    def wake(self) -> None:
        """Wake the parked Reads whose filter matches an entry just stored."""
        for run in self._context.store.fresh:
            self._streams.wake(*run)
        self.parked.wake_requests(self._streams.take_woken())

    def serve_woken(self, now: float) -> list[Effect]:
        """Serve the Read that was woken first, if there is one."""
        woken = self.parked.first_woken()
        if woken is None:
            return []
        only = self._streams.filter_of(woken[0].message.request)
        serve = partial(self._serve, woken[0], only, self.fast_selector)
        return self._context.loads.with_index(serve, now)

    def _serve(
        self,
        parked: ParkedRead,
        only: Filter,
        fast: FastSelector | None,
        now: float,
        search: IndexSearch | None = None,
    ) -> list[Effect]:
        """Answer or park a Read. `search` has the index pages that were read for it."""
        message, sender = parked.message, parked.sender
        self.parked.drop(message.request)
        self._streams.unwatch(message.request)
        position = admit_read(self._context, message, sender)
        if isinstance(position, list):
            return position
        indexed = None
        if self._needs_index(position, message, only):
            search = search or IndexSearch(self._context.stream_index, only)
            indexed = self._indexed(position, message, search, HELD_MAX if fast else LISTED_MAX)
            if search.missing:
                again = partial(self._serve, parked, only, fast, search=search)
                return self._context.loads.read_pages(search, again)
            if indexed == ([], message.end):
                return self._selector.answer_without_match(message, sender)
            if indexed and self._selector.is_sparse(message, indexed[0]):
                fast = None
        selection = fast and fast.select(
            message, *(indexed or self._fast_candidates(position, message, only)), only
        )
        may_push = position.first(message.offset) >= self._streams.start
        if (
            fast
            and selection
            and (selection.extents or not (may_push and _credit_after(parked, selection.size, now)))
        ):
            fallback = partial(self._serve, parked, only, None)
            return fast.answer(message, selection, sender, now, fallback)
        candidates = indexed or self._candidates(position, message, only)
        return self._answer_or_park(parked, position, only, candidates, now)

    def _answer_or_park(
        self,
        parked: ParkedRead,
        position: ChainPosition,
        only: Filter,
        candidates: Candidates,
        now: float,
    ) -> list[Effect]:
        """Answer a Read in Python, or park it while there is nothing to report."""
        message, sender, (offsets, end) = parked.message, parked.sender, candidates
        found = self._select(message, position, only, candidates) if offsets else None
        is_short_follow = message.end == OFFSET_MAX and len(offsets) < _UNREPORTED_MAX
        if found and is_short_follow and found.has_no_records and found.end == end:
            found, offsets = None, []
        listed_open: list[Entry] = []
        if only.lists_open and not offsets:
            listed_open, end = self._list_open(position, message, only, offsets, end)
        match_after_hole = None
        queries: list[Effect] = []
        if not (offsets or listed_open) and self._is_open(position, message, end):
            has_end = message.end < OFFSET_MAX
            match_after_hole = None if has_end else self._match_after_hole(position, only, end)
            is_blocked = has_end or match_after_hole is not None
            if is_blocked:
                queries = self._tokens.request(end, now)
            waits = match_after_hole is None or self._tokens.expects_reply(end)
            if waits and self._may_wait(parked, now):
                # `RecentStreams` does not know the streams of entries below its start.
                awaited = end if is_blocked or end < self._streams.start else None
                self._streams.watch(message.request, only, awaited)
                self.parked.put(parked)
                self._timer.move()
                return queries
        # An omitted entry need not be synced yet: a crash can only turn it into junk.
        found = found or self._select(message, position, only, (offsets, end))
        open_offsets = tuple(each for each in listed_open if each.offset < found.end)
        found = replace(found, match_after_hole=match_after_hole, open_offsets=open_offsets)
        may_push = position.first(message.offset) >= self._streams.start
        if may_push and self._park_rest(parked, only, found, now):
            message = replace(message, end=found.end)
        return queries + self._selector.answer(message, found, sender)

    def _select(
        self, message: Read, position: ChainPosition, only: Filter, candidates: Candidates
    ) -> Selection:
        bytes_max, is_head = min(message.bytes_max, ENTRY_BYTES_MAX), position.previous is None
        found = self._selector.select(*candidates, bytes_max, is_head=is_head, only=only)
        return found if found.uncached else self._selector.reduce(message, found)

    def _park_rest(self, parked: ParkedRead, only: Filter, found: Selection, now: float) -> bool:
        """Park a Read for the offsets after a reply, if that can be a push; return True if so."""
        credit = _credit_after(parked, found.size, now)
        lists_from_memory = (found.offsets or found.open_offsets) and not found.uncached
        if not (credit and lists_from_memory and self._may_wait(parked, now)):
            return False
        rest = replace(parked.message, offset=found.end, bytes_max=credit)
        self._streams.watch(rest.request, only, None)
        self.parked.put(parked._replace(message=rest))
        self._timer.move()
        # A match may already be stored beyond the push, and would never wake the Read.
        self.parked.wake_requests([rest.request])
        return True

    def _is_open(self, position: ChainPosition, message: Read, end: Offset) -> bool:
        """Return True if a search has ended at an EMPTY offset within a Read's range."""
        is_unclosed = self._context.unit_state.closed_until <= end < message.end
        return is_unclosed and self._state(position, end) is State.EMPTY

    def _list_open(
        self,
        position: ChainPosition,
        message: Read,
        only: Filter,
        offsets: list[Offset],
        end: Offset,
    ) -> tuple[list[Entry], Offset]:
        """Continue a search after open offsets with known streams, and extend `offsets`.

        Returns those open offsets, and the new end of the search.
        """
        listed: list[Entry] = []
        room = TOKEN_STREAMS_MAX
        while len(listed) < _OPEN_MAX and self._is_open(position, message, end):
            streams = self._streams.token_streams(end)
            if not streams or (room := room - len(streams)) < 0:
                break
            listed.append(Entry(end, State.EMPTY, JUNK_ID, Digest(0), encode_streams(streams)))
            more, end = self._candidates(position, replace(message, offset=end + 1), only)
            offsets += more
        return listed, end

    def _may_wait(self, parked: ParkedRead, now: float) -> bool:
        context = self._context
        return (
            now < parked.until
            and context.unit_state.trim_mark <= parked.message.offset
            and len(self.parked) < context.settings.parked_max
        )

    @property
    def _recent_search_max(self) -> int:
        most = self._context.settings.read_offsets_max * _RECENT_SEARCH_FACTOR
        return most if self.fast_selector else min(most, _PYTHON_SEARCH_MAX)

    def _needs_index(self, position: ChainPosition, message: Read, only: Filter) -> bool:
        """Return True if the stream index serves a Read better than `RecentStreams` does."""
        context, start = self._context, position.first(message.offset)
        if not only.streams:
            return False
        if only.keys or start < self._streams.start:
            return True
        span = min(message.end, context.store.index.end) - start
        is_long = span > position.step * self._recent_search_max
        return start < context.stream_index.buffer.start and (
            is_long or bool(context.unit_state.lost)
        )

    def _indexed(
        self, position: ChainPosition, message: Read, search: IndexSearch, most: int
    ) -> Candidates | None:
        """Return candidates from the stream index, or None if a scan is needed or is cheaper."""
        start = max(message.offset, self._context.unit_state.trim_mark)
        offsets = position.offsets(start, message.end)
        if search.is_dense(offsets):
            return None
        found, end = search.forward(offsets, most)
        self._context.scheduler.charge(search.cost_us)
        if (count := self._context.store.pages.count_for_reply(found)) < len(found):
            return found[:count], found[count]
        return (found, end) if end > offsets.start else None

    def _fast_candidates(
        self, position: ChainPosition, message: Read, only: Filter
    ) -> tuple[Sequence[int], Offset]:
        """Return candidates for the fast path, and the end of the decided offsets that they cover.

        Rule `filter-stops-at-empty`, as in `_candidates`.
        """
        start = position.first(message.offset)
        if start >= self._streams.start:
            return self._recent(position, message, only, start, HELD_MAX)
        stop = min(message.end, start + position.step * self._context.settings.read_offsets_max)
        end = self._context.store.index.stored_until(start, stop, position.step)
        return range(start, end, position.step), end

    def _recent(
        self, position: ChainPosition, message: Read, only: Filter, start: Offset, most: int
    ) -> tuple[list[Offset], Offset]:
        """Return up to `most` recent offsets that match a filter, and the end of the search."""
        context = self._context
        stop = min(message.end, start + position.step * self._recent_search_max)
        end = self._streams.passable_until(context.store.index, only, start, stop, position.step)
        context.scheduler.charge((end - start) / position.step / (64 if self.fast_selector else 2))
        offsets = self._streams.matching(only, start, end, most)
        if len(offsets) == most:
            end = Offset(offsets[-1] + 1)
        return list(filter(position.holds, offsets)), end

    def _candidates(
        self, position: ChainPosition, message: Read, only: Filter
    ) -> tuple[list[Offset], Offset]:
        """Return the offsets that the reply may have to list, and the end of the range covered.

        Rule `filter-stops-at-empty`: the reader permanently skips every offset that is not listed.
        """
        context = self._context
        unit_state = context.unit_state
        start = position.first(max(message.offset, unit_state.trim_mark))
        if start >= message.end:
            return [], message.end
        if start < self._streams.start or (unit_state.lost and start < unit_state.lost[-1].end):
            return self._older_candidates(position, message, only, start)
        offsets, end = self._recent(position, message, only, start, LISTED_MAX)
        if (
            position.holds(end)
            and end < message.end
            and self._state(position, end) is State.DAMAGED
        ):
            offsets.append(end)
            end = Offset(end + 1)
        return offsets, end

    def _older_candidates(
        self, position: ChainPosition, message: Read, only: Filter, start: Offset
    ) -> tuple[list[Offset], Offset]:
        """Return candidates among unindexed entries, whose streams are known only once read."""
        context = self._context
        offsets: list[Offset] = []
        room = min(message.bytes_max, ENTRY_BYTES_MAX)
        for count, offset in enumerate(map(Offset, position.offsets(start, message.end))):
            state = self._state(position, offset)
            if state is State.EMPTY and self._streams.may_pass(only, offset):
                state = State.JUNK
            is_full = room < 0 or len(offsets) == LISTED_MAX
            if state is State.EMPTY or is_full or count == context.settings.read_offsets_max:
                return offsets, offset
            if state is State.DATA:
                room -= context.store.length_bound(offset)
            if state is not State.JUNK:
                offsets.append(offset)
        return offsets, message.end

    def _match_after_hole(
        self, position: ChainPosition, only: Filter, empty: Offset
    ) -> Offset | None:
        """Return the first matching entry's offset after an EMPTY offset, which is then a hole."""
        store = self._context.store
        wanted = self._streams.matching(only, empty, OFFSET_MAX, LISTED_MAX)
        return next((o for o in wanted if position.holds(o) and store.state(o) is State.DATA), None)

    def _state(self, position: ChainPosition, offset: Offset) -> State:
        store = self._context.store
        return store.state_at_head(offset) if position.previous is None else store.state(offset)
