"""Reading one chain: its values, its holes, its damage.

What a tail unit holds is final and may be returned at once. Rule `empty-is-a-hint`: what turns an
EMPTY into an answer is here, case by case. Source: CORFU (NSDI 2012) section 3.3.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import xxhash
from msgspec import Struct, field

from corfu.client.cluster import Cluster, Spawn
from corfu.client.write import Inconclusive, ask_fill, describe_reply, state_without_chain
from corfu.compression import EntryCodec, MissingCodec
from corfu.config import PART_BYTES_MAX
from corfu.entry import (
    FORMAT_VERSION,
    has_valid_head,
    headers_of,
    record_count_of,
    timestamp_us_of,
    uncompressed_bytes,
)
from corfu.errors import ConflictError, WireError
from corfu.filters import ALL_SLOTS, Filter
from corfu.layout import Layout, Segment, Unit
from corfu.messages import (
    FILTER_STREAMS_MAX,
    READ_BURST,
    READ_HEADS,
    Copy,
    Entries,
    Entry,
    Fill,
    Filled,
    Message,
    NotWritten,
    Read,
    ReadFiltered,
)
from corfu.ports import UnansweredError
from corfu.types import JUNK_ID, Address, Offset, Range, RequestId, State, UnitId

# The offsets of one chain in one segment of one layout. Pure.


class ChainSpan(Struct, frozen=True):
    """A chain, as one layout gives it, and which offsets are its: every `stride`-th one."""

    layout: Layout
    segment: Segment
    index: int
    units: tuple[Unit, ...]

    @property
    def stride(self) -> int:
        """Distance of neighbouring offsets of this chain."""
        return len(self.segment.chains)

    @property
    def head(self) -> Unit:
        """The unit that decides."""
        return self.units[0]

    @property
    def tail_unit(self) -> Unit:
        """The unit that answers reads."""
        return self.units[-1]

    def first_from(self, offset: Offset) -> Offset:
        """Return the chain's first offset at or above `offset`."""
        return Offset(offset + (self.index - offset) % self.stride)

    def offsets(self, start: Offset, end: Offset) -> range:
        """Return the chain's offsets in `[start, end)`."""
        return range(self.first_from(start), end, self.stride)

    def runs(self, offsets: Iterable[Offset]) -> list[tuple[Offset, Offset]]:
        """Join ascending offsets of the chain into ranges `(start, end)` without others of it."""
        result: list[tuple[Offset, Offset]] = []
        for offset in offsets:
            end = Offset(offset + 1)
            if result and offset - (result[-1][1] - 1) == self.stride:
                result[-1] = (result[-1][0], end)
            else:
                result.append((offset, end))
        return result


def spans_of(layout: Layout, segment: Segment) -> list[ChainSpan]:
    """Return a span for each chain of a segment; an abandoned chain's has no units."""
    return [
        ChainSpan(layout, segment, index, tuple(layout.unit(id_) for id_ in chain))
        for index, chain in enumerate(segment.chains)
    ]


# What an offset holds, as the reading procedures hand it on.


class Value(NamedTuple):
    """What one offset holds for ever: records for DATA, none for JUNK, TRIMMED and LOST.

    `size` is how many bytes of memory to count for it: those of the entry as it was before it
    was compressed, about. `timestamp_us` is what its client's clock said when it was packed.
    `missing` says what this process lacks to tell the records; the value is DATA all the same, and
    only who wants the records meets an error. `headers` are the entry's, for `corfu.labels`.
    `left_out` is for an entry of which no records are here: their number, and its plain length.
    A tuple: one is made for every offset read.
    """

    offset: Offset
    state: State
    records: Sequence[bytes] = ()
    size: int = 0
    timestamp_us: int = 0
    missing: MissingCodec | None = None
    headers: bytes = b""
    left_out: tuple[int, int] | None = None

    @property
    def record_count(self) -> int:
        """How many records its entry has, whether they are here or not."""
        return len(self.records) if self.left_out is None else self.left_out[0]

    @property
    def entry_bytes(self) -> int:
        """How long its entry is without compression, whether all of it is here or not."""
        return self.size if self.left_out is None else self.left_out[1]


def data_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Return the value that an entry's bytes are.

    Raises:
        WireError: They are no entry.
    """
    body = codec.decode(entry)
    headers = headers_of(entry)
    if isinstance(body, MissingCodec):
        return _without_records(offset, entry, body)
    # Not the length of `entry`: what is kept in memory is what it expands to.
    size = uncompressed_bytes(entry)
    return Value(offset, State.DATA, body.records, size, body.timestamp_us, None, headers)


def head_value(offset: Offset, entry: bytes, codec: EntryCodec) -> Value:
    """Return a value for who counts entries by their heads, whether they come whole or not.

    So records that are malformed are as good as left out. A malformed head is of no stream.

    Raises:
        WireError: The entry is of a later format.
    """
    if entry[:1] <= bytes((FORMAT_VERSION,)) and not has_valid_head(entry):
        return Value(offset, State.DATA)
    try:
        return data_value(offset, entry, codec)
    except WireError:
        if entry[0] > FORMAT_VERSION:
            raise
        return _without_records(offset, entry)


def _without_records(offset: Offset, entry: bytes, missing: MissingCodec | None = None) -> Value:
    left_out = record_count_of(entry), uncompressed_bytes(entry)
    time_us = timestamp_us_of(entry)
    return Value(offset, State.DATA, (), len(entry), time_us, missing, headers_of(entry), left_out)


_FILLS_AT_ONCE = 32
_RANGES_AT_ONCE = 16
"""Ranges whose holes one head is asked for at a time: a scan has hundreds of windows under way."""

_OFFSETS_MAX = 4096
"""Offsets of a chain in one Read: bounds what is booked for holes."""

_EXPANDED_BYTES_MAX = 8 << 20
"""What the entries of one answer may expand to: those behind are asked for again.

Compressed, thousands of the largest entries fit one answer; all at once they would fill memory.
"""

_BURST_S = 0.2
"""An entry that was asked for in one burst is taken for lost after so long."""

_NEXT_S = 0.03
"""A follower that got a value asks again if no other comes within this time: one may be lost."""


class Retry(Exception):  # noqa: N818 - it is no error but a turn of the loop
    """Internal: no answer this time; ask for the layout, wait a moment, begin again."""


class Found(Struct):
    """What a pass over a range of one chain has found."""

    values: dict[Offset, Value] = field(default_factory=dict)
    damaged: list[Entry] = field(default_factory=list)
    size: int = 0
    beyond: tuple[Offset, ...] = ()
    """Where those parts of an answer begin that came although one before them did not."""
    behind: Offset | None = None
    """Of a filtered Read: where something is held behind the EMPTY offset at which it ended."""

    def holes(self, offsets: Iterable[int]) -> list[Offset]:
        """Return which of the offsets are neither found nor damaged."""
        damaged = {entry.offset for entry in self.damaged}
        return [Offset(o) for o in offsets if o not in self.values and o not in damaged]


class HoleWait(Struct):
    """When the holes of one range may be filled: a range waits once, never beyond `deadline`."""

    deadline: float | None = None
    until: float | None = None


class _Parts:
    """The parts of one answer, joined: how far they reach without gap, and what came beyond."""

    def __init__(self, message: Read, unit: UnitId, keep: Callable[[Entries], Offset]) -> None:
        self.reached = message.offset
        self.beyond: dict[Offset, Offset] = {}
        self.trouble: Retry | ConflictError | None = None
        self._message = message
        self._unit = unit
        self._keep = keep
        self._end = message.end

    def take(self, reply: Message) -> bool:
        """Take a reply; return whether there is nothing more to wait for."""
        try:
            self._join(reply)
        except (Retry, ConflictError) as trouble:
            self.trouble = trouble
            return True
        return self.reached >= self._end or self._message.bytes_max <= PART_BYTES_MAX

    def _join(self, reply: Message) -> None:
        message = self._message
        if not isinstance(reply, Entries) or reply.epoch != message.epoch:
            raise Retry(describe_reply(reply, self._unit))
        start, end = reply.offset, reply.end
        if not message.offset <= start <= end <= message.end:
            raise Retry(f"unit {self._unit} answered about another range")
        if start == end:
            # It says no more than up to here.
            self._end = start
            if reply.entries:
                self._keep(reply)
        elif self.reached <= start < self._end and start not in self.beyond:
            taken = self.beyond[start] = self._keep(reply)
            if taken < end:
                # More would expand to too much: what is behind is asked for again.
                self._end = min(self._end, taken)
            while self.reached in self.beyond:
                self.reached = self.beyond.pop(self.reached)


class ChainReader:
    """Reads spans. Every method may raise `Retry`."""

    def __init__(self, cluster: Cluster, spawn: Spawn, *, heads: bool = False) -> None:
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._value_of = partial(head_value if heads else data_value, codec=cluster.codec)
        self._spawn = spawn
        self._turns = defaultdict[UnitId, asyncio.Semaphore](
            lambda: asyncio.Semaphore(_RANGES_AT_ONCE)
        )

    async def read(
        self, span: ChainSpan, start: Offset, end: Offset, *, bytes_max: int, wait_s: float = 0.0
    ) -> tuple[Found, Offset]:
        """Ask the tail unit for `[start, end)` once; return what it has and where it stopped.

        Args:
            span: The chain; `start` is one of its offsets.
            start: First offset.
            end: End of the range.
            bytes_max: Bytes of entries to send; one entry comes even if it is larger. Above
                `PART_BYTES_MAX` they come in parts. Then what is lost on the way may be missing:
                `found` tells what came beyond the first gap, before which the reading stopped,
                perhaps where it began.
            wait_s: The unit may hold the question so long for a first value in the range.
        """
        end = Offset(min(end, start + _OFFSETS_MAX * span.stride))
        found = Found()
        if not span.units:
            for offset in map(Offset, span.offsets(start, end)):
                gone = state_without_chain(self._cluster, span.layout, offset)
                if isinstance(gone, Inconclusive):
                    raise Retry(gone.text)
                found.values[offset] = Value(offset, gone.state)
            return found, end
        request = self._endpoint.new_request()
        message = Read(
            request, span.layout.epoch, start, end, max(1, bytes_max), int(wait_s * 1000)
        )
        if bytes_max > PART_BYTES_MAX:
            return await self._read_parts(span, message, found)
        reply = await self._ask(span.tail_unit.address, message, wait_s)
        if not isinstance(reply, Entries) or reply.epoch != span.layout.epoch:
            raise Retry(describe_reply(reply, span.tail_unit.id))
        if reply.offset != start or not start < reply.end <= end:
            raise Retry(f"unit {span.tail_unit.id} answered about another range")
        return found, self._take_reply(span, reply, found)

    async def read_filtered(
        self, span: ChainSpan, wanted: Range, only: Filter, bytes_max: int, wait_s: float
    ) -> tuple[Found, Offset]:
        """As `read`, of a unit that filters: up to where it stopped, what lacks is unwanted."""
        flags, named = (0, only.streams) if only.whole is None else (READ_HEADS, only.whole)
        if len(named) > FILTER_STREAMS_MAX:
            # Too many to be named: then the unit filters by slots alone.
            flags, named = 0, frozenset()
        request, epoch = self._endpoint.new_request(), span.layout.epoch
        wait_ms = int(wait_s * 1000)
        message = ReadFiltered(
            request, epoch, *wanted, bytes_max, wait_ms, flags, only.slots, tuple(sorted(named))
        )
        return await self._read_parts(span, message, Found())

    async def read_in_burst(self, span: ChainSpan, offset: Offset) -> Value | None:
        """Ask once for a stream's entry in one burst; None if the unit has nothing to show."""
        request, epoch = self._endpoint.new_request(), span.layout.epoch
        # The link does not repeat a Read while it may wait.
        limits = offset, Offset(offset + 1), 1, int(_BURST_S * 1000)
        message = ReadFiltered(request, epoch, *limits, READ_BURST, ALL_SLOTS, ())
        try:
            reply = await self._endpoint.ask(span.tail_unit.address, message, _BURST_S)
        except UnansweredError:
            raise Retry(f"the unit at {span.tail_unit.address} did not answer") from None
        found = Found()
        if isinstance(reply, Entries) and reply.epoch == epoch:
            self._take_listed(reply, found)
        return found.values.get(offset)

    async def _read_parts(
        self, span: ChainSpan, message: Read, found: Found
    ) -> tuple[Found, Offset]:
        """Take an answer that comes in parts; some of them may not come."""
        unit = span.tail_unit
        take = self._take_filtered if isinstance(message, ReadFiltered) else self._take_reply
        parts = _Parts(message, unit.id, lambda reply: take(span, reply, found))
        budget = message.wait_ms / 1000 + self._settings.unit_budget_s
        gap = self._settings.part_gap_s
        try:
            await self._endpoint.ask_parts(unit.address, message, budget, gap, parts.take)
        except UnansweredError:
            raise Retry(f"the unit at {unit.address} did not answer") from None
        if parts.trouble is not None:
            raise parts.trouble
        found.beyond = tuple(sorted(parts.beyond))
        return found, parts.reached

    async def follow(
        self,
        span: ChainSpan,
        request: RequestId,
        start: Offset,
        end: Offset,
        heard: Callable[[Found], None],
    ) -> None:
        """Ask the tail unit for `[start, end)`, and hand on what comes there as soon as it comes.

        The unit answers with a part for each value, in their order at the chain but for some that
        others overtook, and so without a question for each. This ends when the unit says that it
        was all, or after a moment without another part: the last one may have been lost.

        Args:
            span: The chain.
            request: The same for all questions of one follower, each of which then takes the place
                of the one before, that the unit may still hold.
            start: First offset.
            end: End of the range.
            heard: Takes the parts. None comes if nothing was there for `follow_wait_s`.
        """
        settings, unit = self._settings, span.tail_unit
        wait_s = settings.follow_wait_s
        message = Read(
            request, span.layout.epoch, start, end, settings.read_bytes, int(wait_s * 1000)
        )
        trouble: Retry | ConflictError | None = None

        def take(reply: Message) -> bool:
            nonlocal trouble
            if not isinstance(reply, Entries) or reply.epoch != message.epoch:
                trouble = Retry(describe_reply(reply, unit.id))
                return True
            found = Found()
            try:
                taken = self._take_reply(span, reply, found)
            except (Retry, ConflictError) as error:
                trouble = error
                return True
            heard(found)
            return taken < reply.end or reply.end >= end or reply.offset == reply.end

        budget_s = wait_s + settings.unit_budget_s
        try:
            await self._endpoint.ask_parts(unit.address, message, budget_s, _NEXT_S, take)
        except UnansweredError:
            raise Retry(f"the unit at {unit.address} did not answer") from None
        if trouble is not None:
            raise trouble

    def _take_reply(self, span: ChainSpan, reply: Entries, found: Found) -> Offset:
        """Add what a unit has said of a range of its chain; return how far it was taken."""
        end = self._take_listed(reply, found)
        if reply.trim_mark > reply.offset:
            for offset in map(Offset, span.offsets(reply.offset, min(end, reply.trim_mark))):
                found.values.setdefault(offset, Value(offset, State.TRIMMED))
        return end

    def _take_filtered(self, span: ChainSpan, reply: Entries, found: Found) -> Offset:
        """The same of a filtered Read, whose range may be huge: one trimmed offset tells of all."""
        end = self._take_listed(reply, found)
        for offset in map(Offset, span.offsets(reply.offset, min(end, reply.trim_mark))[:1]):
            found.values.setdefault(offset, Value(offset, State.TRIMMED))
        if reply.entries and reply.entries[-1].state is State.EMPTY:
            found.behind = reply.entries[-1].offset
        return end

    def _take_listed(self, reply: Entries, found: Found) -> Offset:
        end = reply.end
        for entry in reply.entries:
            if reply.offset <= entry.offset < end:
                _take(found, entry, self._value_of)
                if found.size > _EXPANDED_BYTES_MAX:
                    end = Offset(entry.offset + 1)
        if reply.entries:
            # Whatever is not EMPTY was granted; entries come in order.
            last = reply.entries[-1].offset
            if last in found.values:
                self._cluster.saw(last)
        if reply.trim_mark > self._cluster.trim_mark:
            self._cluster.trim_mark = reply.trim_mark
        return end

    async def complete(
        self, span: ChainSpan, found: Found, holes: list[Offset], wait: HoleWait
    ) -> list[Offset]:
        """Give every damaged offset and every hole a value; return holes to read once more.

        All `holes` must be known to lie below the tail.
        """
        for entry in found.damaged:
            value = await self._mend(span, entry)
            found.values[entry.offset] = value
            found.size += value.size
        found.damaged.clear()
        if not holes:
            return []
        if not span.units:
            raise Retry("the chain is gone")
        # Ask the head at once: a half-written offset is completed with no wait.
        async with self._turns[span.head.id]:
            empty = await self._complete_written(holes)
        if empty:
            if wait.until is None:
                wait.until = self._endpoint.now() + self._cluster.hole_wait_s()
            # Truly empty: its writer gets a fair time, once for the whole range. A fill that
            # beats a slow writer is harmless: the writer learns it and appends again.
            deadline = math.inf if wait.deadline is None else wait.deadline
            patience = min(wait.until, deadline)
            empty = await self._wait_for_writers(span, empty, patience)
            if empty and patience < wait.until:
                raise Retry(f"offset {empty[0]} is empty, and its writer may still be at work")
            for start, end in span.runs(empty):
                await self._fill(span, start, end)
        # Now the tail unit holds all of them; what it holds is the answer.
        return holes

    async def _complete_written(self, holes: list[Offset]) -> list[Offset]:
        """Have the head pass down what it holds; return the offsets where it holds nothing."""
        empty: list[Offset] = []
        budget = self._settings.unit_budget_s
        for at in range(0, len(holes), _FILLS_AT_ONCE):
            part = holes[at : at + _FILLS_AT_ONCE]
            answers = await asyncio.gather(
                *(ask_fill(self._cluster, o, budget, only_if_written=True) for o in part)
            )
            for offset, answer in zip(part, answers, strict=True):
                if isinstance(answer, Inconclusive):
                    raise Retry(answer.text)
                if isinstance(answer, NotWritten):
                    empty.append(offset)
        return empty

    async def _wait_for_writers(
        self, span: ChainSpan, empty: list[Offset], until: float
    ) -> list[Offset]:
        """Wait until `until`, or until all have a value; return those that have none."""
        left: list[Offset] = []
        for offset in empty:
            wait_s = max(0.0, until - self._endpoint.now())
            end = Offset(offset + 1)
            found, _ = await self.read(span, offset, end, bytes_max=1, wait_s=wait_s)
            if not found.values and not found.damaged:
                left.append(offset)
        if left and (rest := until - self._endpoint.now()) > 0:
            # A unit need not hold a question at all.
            await self._endpoint.sleep(rest)
        return left

    async def _fill(self, span: ChainSpan, start: Offset, end: Offset) -> None:
        """Fill `[start, end)`, which lies below the tail, from the head on."""
        while start < end:
            request = self._endpoint.new_request()
            message = Fill(request, span.layout.epoch, start, end, False)
            reply = await self._ask(span.head.address, message, 0.0)
            if isinstance(reply, NotWritten):
                # A reader's key makes no junk: the leader does, soon.
                until = self._endpoint.now() + self._settings.unit_budget_s
                if await self._wait_for_writers(span, [start], until):
                    raise Retry(f"offset {start} is empty, and the leader has not filled it yet")
                start = span.first_from(Offset(start + 1))
                continue
            if not isinstance(reply, Filled) or reply.epoch != span.layout.epoch:
                raise Retry(describe_reply(reply, span.head.id, after=len(span.units) > 1))
            if not start < reply.end:
                raise Retry(f"the fill of {start} made no progress")
            # A list may be shorter than asked for: go on from there.
            start = span.first_from(reply.end)

    async def _mend(self, span: ChainSpan, damaged: Entry) -> Value:
        """Return a sound copy of a damaged value, and have the tail unit repaired."""
        self._spawn(self._repair(damaged.offset))
        # Id and digest name one value for ever, so any copy that matches them is that value.
        if damaged.entry_id != JUNK_ID:
            for unit in reversed(span.units[:-1]):
                request = self._endpoint.new_request()
                offset = damaged.offset
                message = Copy(request, span.layout.epoch, offset, (offset,))
                try:
                    reply = await self._ask(unit.address, message, 0.0)
                except Retry:
                    continue
                if not isinstance(reply, Entries):
                    continue
                for entry in reply.entries:
                    if _is_copy_of(entry, damaged):
                        return _decode(entry, self._value_of)
        # In doubt, or no other copy is to be had: nothing may be returned before the repair.
        raise Retry(f"offset {damaged.offset} is damaged at unit {span.tail_unit.id}")

    async def _repair(self, offset: Offset) -> None:
        # What the head forwards is the repair; if the head itself is damaged, it refuses.
        await ask_fill(self._cluster, offset, self._settings.unit_budget_s, only_if_written=True)

    async def _ask(self, to: Address, message: Read | Fill | Copy, wait_s: float) -> Message:
        try:
            return await self._endpoint.ask(to, message, wait_s + self._settings.unit_budget_s)
        except UnansweredError:
            raise Retry(f"the unit at {to} did not answer") from None


def _take(found: Found, entry: Entry, value_of: Callable[[Offset, bytes], Value]) -> None:
    match entry.state:
        case State.DATA:
            if xxhash.xxh3_64_intdigest(entry.entry) != entry.digest:
                raise Retry(f"offset {entry.offset} came with a wrong digest")
            value = found.values[entry.offset] = _decode(entry, value_of)
            found.size += value.size
        case State.JUNK | State.TRIMMED | State.LOST:
            found.values[entry.offset] = Value(entry.offset, entry.state)
        case State.DAMAGED:
            found.damaged.append(entry)
        case State.EMPTY:
            pass


def _is_copy_of(entry: Entry, damaged: Entry) -> bool:
    return (
        entry.offset == damaged.offset
        and entry.state is State.DATA
        and entry.entry_id == damaged.entry_id
        and xxhash.xxh3_64_intdigest(entry.entry) == damaged.digest
    )


def _decode(entry: Entry, value_of: Callable[[Offset, bytes], Value]) -> Value:
    try:
        return value_of(entry.offset, entry.entry)
    except WireError as error:
        # Its digest is right: it was appended like this, by something that is no client of this
        # format. No other copy will read better.
        raise ConflictError(f"offset {entry.offset} holds an unreadable entry: {error}") from error
