"""Record counts, sizes and rates of streams, for `corfu stream ls` and the console.

The figures come from the totals in the units' indexes and in the archive's files. A range whose
totals are estimates is read instead, if that is within a budget.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any

from msgspec import to_builtins

from corfu.admin.index_totals import UnitTotals, archive_totals
from corfu.admin.record_counts import RangeTotals, read_totals, scan_kept
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.formats.labels import NO_STREAM
from corfu.formats.stream_totals import COUNT_ESTIMATED, ESTIMATED, add_totals, total_within
from corfu.formats.value import Value
from corfu.messages import StreamState
from corfu.text.display import counted
from corfu.types import OFFSET_MAX, Offset, State, StreamId

RATE_WINDOW_S = 60.0
"""Rates are averages over this time, by the timestamps of the entries."""

_WINDOW_SEARCH_S = 2.5

_ESTIMATES_NOTE = (
    "~ marks estimates. `corfu stream ls --exact` reads the whole log. For entries that cannot be "
    "decompressed, give it their --dictionary, or install 'corfu-log[compression]'."
)

Progress = Callable[[int, int], None]
"""Receives the number of offsets counted so far, and the number to count."""


@dataclass(frozen=True, slots=True)
class ReadBudget:
    """Limits of each read that replaces estimates: its cost, roughly in bytes, and duration."""

    cost: float = 32 << 20
    seconds: float = 3.0


UNLIMITED = ReadBudget(math.inf, math.inf)


@dataclass(frozen=True, slots=True)
class StreamStats:
    """Figures of one stream. None means unknown.

    Attributes:
        records: The untrimmed records that a native reader of the stream receives.
        bytes: The size of their values, uncompressed and without replication.
        estimated: Whether `bytes`, and possibly `records`, is an estimate.
        records_s: Records per second in the last `RATE_WINDOW_S`.
        bytes_s: Bytes per second in that time.
        rate_estimated: Whether the rates are estimates.
        partitions: The partition count, if a Kafka client has set it.
        records_estimated: Whether `records` is an estimate.
    """

    name: str
    id: int
    records: int | None
    bytes: int | None
    estimated: bool
    records_s: float | None
    bytes_s: float | None
    rate_estimated: bool
    partitions: int | None
    records_estimated: bool


@dataclass(frozen=True, slots=True)
class StreamReport:
    """The figures of all streams, sorted by name, and of the records that have no stream.

    `notes` says why figures are estimates. `problems` says why they are incomplete. `states`
    has the streams whose policy or start was ever changed, and is None while the archive is off.
    """

    streams: tuple[StreamStats, ...]
    no_stream: StreamStats
    notes: tuple[str, ...]
    problems: tuple[str, ...]
    states: Mapping[StreamId, StreamState] | None = None

    def state_of(self, stream: int) -> StreamState:
        """Return a stream's policy and start."""
        return (self.states or {}).get(StreamId(stream)) or StreamState(StreamId(stream))

    def streams_json(self) -> list[dict[str, Any]]:
        """Return the streams as JSON values."""
        return [{**each, "incomplete": bool(self.problems)} for each in to_builtins(self.streams)]


class StreamMeter:
    """Measures the streams of one log. Later measurements reuse earlier ones."""

    def __init__(self, log: LogClient, wall_clock: Callable[[], float]) -> None:
        """Read nothing yet. `wall_clock` returns Unix seconds."""
        self.log = log
        self._wall_clock = wall_clock
        self._stored, self._recent = UnitTotals(log), UnitTotals(log)
        self._old_until = 0
        """Entries below this offset are known to be older than the rate window."""
        self._states: dict[StreamId, StreamState] | None = None
        self._revision = 0
        self._archive: tuple[object, Offset, RangeTotals] | None = None
        """The version of the archive at its last measurement, its end, and its totals."""
        self._reads: dict[range, tuple[RangeTotals, RangeTotals]] = {}
        """The ranges that were read last, each with its totals before and after that."""

    async def measure(self, budget: ReadBudget, progress: Progress | None = None) -> StreamReport:
        """Return the figures. Calls must not overlap.

        Raises:
            UnavailableError: No leader responds. If only units fail, the report has `problems`.
        """
        log = self.log
        start, tail = await log.internals.backend.edges(log.internals.deadline(None))
        ids = await log.stream_ids(log.internals.deadline(None))

        async def refined(offsets: range, indexed: RangeTotals) -> RangeTotals:
            def on_progress(offset: int) -> None:
                if progress is not None:
                    progress(offset - start, tail - start)

            return await self._refined(offsets, indexed, budget, on_progress)

        evicted_until, split, archived = start, start, RangeTotals()
        if await log.archive.is_on(fresh=False):
            evicted_until, split, archived = await self._measure_archive(start)
            archived = await refined(range(start, split), archived)
        offsets = range(split, tail)
        stored = self._without_deleted(await refined(offsets, await self._stored.collect(offsets)))
        whole = RangeTotals(
            add_totals(dict(archived.totals), stored.totals.values()),
            archived.gap or stored.gap,
            archived.unreadable + stored.unreadable,
            archived.uncounted,
        )
        try:
            offsets, seconds = await self._rate_window(evicted_until, tail)
            recent = await refined(offsets, await self._recent.collect(offsets))
        except UnavailableError as error:
            recent, seconds = RangeTotals(gap=str(error)), RATE_WINDOW_S
        return self._report(ids, whole, recent, seconds)

    async def _measure_archive(self, start: Offset) -> tuple[Offset, Offset, RangeTotals]:
        """Return the units' first offset, the end of the archive's totals, and those totals."""
        archive, deadline = self.log.archive, self.log.internals.deadline(None)
        status = await archive.status(deadline)
        changed, self._revision = await archive.states(deadline, self._revision)
        self._states = {**(self._states or {}), **{each.stream: each for each in changed}}
        evicted_until = max(start, status.trim_mark)
        if evicted_until == start:
            return start, start, RangeTotals()
        version = status.number, self._revision, start
        if self._archive is None or self._archive[0] != version:
            if not archive.archivers:
                return evicted_until, evicted_until, RangeTotals(gap=NO_ARCHIVER)
            try:
                usage = await archive.usage(deadline)
            except UnavailableError as error:
                return evicted_until, evicted_until, RangeTotals(gap=str(error))
            self._archive = version, max(start, usage.end), archive_totals(usage)
        return evicted_until, *self._archive[1:]

    def _without_deleted(self, stored: RangeTotals) -> RangeTotals:
        """Remove the records below each stream's start, which units keep until an eviction."""
        states = self._states or {}
        kept = (
            total_within(e, states[s].start, OFFSET_MAX) if s in states else e
            for s, e in stored.totals.items()
        )
        return replace(stored, totals=add_totals({}, filter(None, kept)))

    async def _refined(
        self,
        offsets: range,
        indexed: RangeTotals,
        budget: ReadBudget,
        on_progress: Callable[[int], None],
    ) -> RangeTotals:
        """Return the totals from a read of a range if those are better, and else `indexed`."""
        is_limited = budget != UNLIMITED
        if is_limited and (indexed.is_exact or indexed.read_cost >= budget.cost):
            return indexed
        before, found = self._reads.pop(offsets, (None, indexed))
        if before != indexed or not is_limited:
            try:
                async with asyncio.timeout(budget.seconds if is_limited else None):
                    found = await read_totals(self.log, offsets, budget.cost, on_progress)
            except (TimeoutError, UnavailableError) as error:
                return indexed if is_limited else replace(indexed, gap=indexed.gap or str(error))
            if found.gap:
                has_more = indexed.gap and found.read_cost > indexed.read_cost
                found = replace(found, gap=indexed.gap) if has_more else indexed
        # A measurement has three ranges: the archive, the units and the rate window.
        self._reads = dict([*self._reads.items(), (offsets, (indexed, found))][-3:])
        return found

    async def _rate_window(self, first: Offset, tail: Offset) -> tuple[range, float]:
        """Return the units' offsets in the rate window, by binary search, and their seconds.

        `log.seek` may miss entries between the long gaps that two epoch changes leave. Old entries
        would then count towards the rates.
        """
        start, end = min(max(first, self._old_until), tail), tail
        now, oldest_s = self._wall_clock(), RATE_WINDOW_S
        timeout_s = min(_WINDOW_SEARCH_S, self.log.settings.timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                while start < end:
                    middle = Offset((start + end) // 2)
                    if (value := await self._next_entry(middle, end)) is None:
                        end = middle
                    elif (age_s := now - value.timestamp_us / 1e6) <= RATE_WINDOW_S:
                        end, oldest_s = middle, age_s
                    else:
                        start = self._old_until = value.offset + 1
        except TimeoutError:
            raise UnavailableError(f"no reply from the storage units in {timeout_s:g} s") from None
        # A trim or an eviction may have shortened the window.
        return range(start, tail), max(1.0, oldest_s) if self._old_until < first else RATE_WINDOW_S

    async def _next_entry(self, start: Offset, end: Offset) -> Value | None:
        """Return the first entry or trimmed offset in a range. The latter has the timestamp 0."""
        log, skipped = self.log, (State.JUNK, State.LOST)
        value = await log.internals.backend.read(start, log.endpoint.now() + log.settings.timeout_s)
        # A policy deletes single entries, so older ones may precede such an offset.
        is_deleted = value.state is State.TRIMMED and start >= log.internals.backend.known.trim_mark
        if value.state not in skipped and not is_deleted:
            return value
        async with aclosing(scan_kept(log, start, end)) as scan:
            async for values in scan:
                if found := next((each for each in values if each.state not in skipped), None):
                    return found
        return None

    def _report(
        self, ids: dict[str, StreamId], whole: RangeTotals, recent: RangeTotals, seconds: float
    ) -> StreamReport:
        def stats(name: str, id_: StreamId) -> StreamStats:
            shape = self.log.directory.shapes.get(name)
            flags, records, size = _figures(whole, id_)
            rate_flags, new_records, new_size = _figures(recent, id_)
            return StreamStats(
                name,
                id_,
                records,
                size,
                bool(flags),
                None if new_records is None else new_records / seconds,
                None if new_size is None else new_size / seconds,
                bool(rate_flags) or seconds < RATE_WINDOW_S,
                None if shape is None else shape.partitions,
                bool(flags & COUNT_ESTIMATED),
            )

        hidden = {each.stream for each in (self._states or {}).values() if each.is_hidden}
        streams = tuple(stats(name, id_) for name, id_ in sorted(ids.items()) if id_ not in hidden)
        notes = [_ESTIMATES_NOTE] if any(each.estimated for each in streams) else []
        if not whole.uncounted.keys().isdisjoint(ids.values()):
            notes.append("Some archive files have sizes, but no record counts.")
        problems = [f"Some records are not counted: {whole.gap}"] if whole.gap else []
        if recent.gap not in ("", whole.gap):
            problems.append(f"Rates are incomplete: {recent.gap}")
        if lost := whole.unreadable:
            problems.append(f"Not counted: {counted(lost, 'offset')} with lost or bad data.")
        return StreamReport(
            streams, stats("", NO_STREAM), tuple(notes), tuple(problems), self._states
        )


def _figures(found: RangeTotals, stream: StreamId) -> tuple[int, int | None, int | None]:
    """Return a stream's flags, records and size. They are 0 only if it certainly has no record."""
    _, flags, records, size, _, _ = found.totals.get(stream, (stream, 0, 0, 0, 0, 0))
    if stream in found.uncounted:
        return ESTIMATED, None, size + found.uncounted[stream]
    if found.gap:
        return (ESTIMATED, records, size) if records else (0, None, None)
    return flags, records, size
