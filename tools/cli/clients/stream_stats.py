"""Record counts, sizes and rates of streams, for `corfu stream ls` and the console.

Servers keep no counters per stream, so these figures are computed by reading the log. One range is
read at a time, within a budget. A log that exceeds the budget is sampled (`stream_sample.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass
from typing import Any

from corfu.backend import KEPT
from corfu.client.archive import NO_ARCHIVER
from corfu.client.log_client import LogClient
from corfu.errors import ConflictError, MissingCodecError, TrimmedError, UnavailableError, WireError
from corfu.formats.labels import NO_STREAM
from corfu.formats.large import is_main, is_part, parts_of
from corfu.formats.value import Value
from corfu.messages import StreamState
from corfu.tools.cli.common.tables import counted
from corfu.types import Offset, State, StreamId

from .stream_sample import CountedRange, LogSample, StreamTotals, count_entry

RATE_WINDOW_S = 60.0
"""Rates are averages over this time, by the timestamps of the entries."""

_ENTRY_COST, _JUNK_COST, _RECORD_COST = 2000, 200, 10
"""The cost of a read is its size in bytes plus these amounts, which stand for CPU time."""

_BLOCK_COST = 512 << 10
"""Target cost of one sampled range."""

_BLOCK_OFFSETS_MIN, _BLOCK_OFFSETS_MAX = 8, 4096
_EXACT_BLOCK_OFFSETS = 16_384

_EXACT_ARCHIVE_COST = 32 << 20
"""Cost of one range of an exact count in the archive, where most offsets may be empty."""

_STALLED_S = 0.9
"""A range that has been read for this long when the time ends is reported as a problem."""

Progress = Callable[[int, int], None]
"""Receives the number of offsets counted so far, and the number to count."""


@dataclass(frozen=True, slots=True)
class ReadBudget:
    """Limits of one measurement: its cost, which is roughly bytes read, and its duration."""

    cost: float = 128 << 20
    seconds: float = 5.0


UNLIMITED = ReadBudget(math.inf, math.inf)


@dataclass(frozen=True, slots=True)
class StreamStats:
    """Figures of one stream. None means unknown.

    Attributes:
        records: The untrimmed records that a native reader of the stream receives.
        bytes: The size of their values, uncompressed and without replication.
        estimated: Whether `records` and `bytes` are estimates.
        records_s: Records per second in the last `RATE_WINDOW_S`.
        bytes_s: Bytes per second in that time.
        rate_estimated: Whether the rates are estimates.
        partitions: The partition count, if a Kafka client has set it.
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
        return [{**asdict(each), "incomplete": bool(self.problems)} for each in self.streams]


class StreamMeter:
    """Measures the streams of one log. Later measurements reuse and refine earlier ones."""

    def __init__(self, log: LogClient, wall_clock: Callable[[], float]) -> None:
        """Read nothing yet. `wall_clock` returns Unix seconds."""
        self.log = log
        self.cost = 0.0
        """The cost of all reads so far."""
        self._wall_clock = wall_clock
        self._sample = LogSample()
        self._block_offsets = _BLOCK_OFFSETS_MIN
        self._trim_mark = 0
        self._old_until = 0
        """Entries below this offset are known to be older than the rate window."""
        self._states: dict[StreamId, StreamState] | None = None
        self._revision = self._manifest = self._evicted_until = 0
        """The revision of `_states`, and the archive's manifest number and trim mark then."""

    async def measure(self, budget: ReadBudget, progress: Progress | None = None) -> StreamReport:
        """Read within the budget, and return the figures. Calls must not overlap.

        Raises:
            UnavailableError: No leader responds. If only units fail, the report has `problems`.
        """
        log, sample, clock = self.log, self._sample, self.log.endpoint.now
        trim_mark, tail = await log.internals.backend.edges(clock() + log.settings.timeout_s)
        ids = await log.stream_ids(clock() + log.settings.timeout_s)
        self._discard_trimmed(trim_mark)
        if await log.archive.is_on(fresh=False):
            hidden = await self._follow_archive()
            ids = {name: id_ for name, id_ in ids.items() if id_ not in hidden}
        now, began, cost_before = self._wall_clock(), clock(), self.cost
        recent: int | None = None
        problems = []
        try:
            recent = await self._first_recent(now, tail, budget)
            sample.discard_across(recent)
        except UnavailableError as error:
            problems.append(f"Rates are unknown: {error}")
        split = tail if recent is None else recent
        # The last minute may use half of the budget, and also what the older offsets leave unused.
        for start, end, share in ((split, tail, 0.5), (0, split, 1.0), (split, tail, 1.0)):
            limits = cost_before + share * budget.cost, began + share * budget.seconds
            try:
                await self._count(range(start, end), *limits, tail, progress)
            except UnavailableError as error:
                problems.append(f"Some entries could not be read: {error}")
                break
        if problems and self._evicted_until > self._trim_mark and not log.archive.archivers:
            problems.insert(0, f"Archived entries cannot be read: {NO_ARCHIVER}")
        sample.compact(0, split)
        return self._report(ids, recent, tail, now, problems)

    async def _follow_archive(self) -> set[StreamId]:
        """Discard the counts that a policy may have outdated. Return the deleted streams."""
        archive, deadline = self.log.archive, self.log.endpoint.now() + self.log.settings.timeout_s
        status = await archive.status(deadline)
        changed, self._revision = await archive.states(deadline, self._revision)
        states = self._states = {**(self._states or {}), **{e.stream: e for e in changed}}
        stale = {each.stream: each.start for each in changed}
        # The units show a trimmed stream's records until they have evicted them.
        stale |= {e.stream: e.start for e in states.values() if e.start > self._evicted_until}
        if status.number != self._manifest:
            # Compaction and the size limits of partitions delete records above the start.
            stale |= {
                e.stream: status.trim_mark
                for e in states.values()
                if e.policy.compacts or (e.policy.size_bytes and not e.overrides_topic)
            }
        self._sample.discard_streams(stale)
        self._manifest, self._evicted_until = status.number, status.trim_mark
        return {each.stream for each in states.values() if each.is_hidden}

    async def _first_recent(self, now: float, tail: int, budget: ReadBudget) -> int:
        """Return the offset at which the rate window starts, by binary search.

        `log.seek` may miss entries between the long gaps that two epoch changes leave. Old entries
        would then count towards the rates.
        """
        start, end = min(max(self._trim_mark, self._old_until), tail), tail
        cutoff_us = (now - RATE_WINDOW_S) * 1e6
        timeout_s = min(budget.seconds / 2, self.log.settings.timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                while start < end:
                    # Try the units' first offset first, since the window is rarely archived.
                    is_split = start < self._evicted_until < end
                    middle = self._evicted_until if is_split else (start + end) // 2
                    value = await self._next_entry(Offset(middle), Offset(end))
                    if value is None or value.timestamp_us >= cutoff_us:
                        end = middle
                    else:
                        start = self._old_until = value.offset + 1
        except TimeoutError:
            raise UnavailableError(f"no reply from the storage units in {timeout_s:g} s") from None
        return start

    async def _next_entry(self, start: Offset, end: Offset) -> Value | None:
        """Return the first entry or trimmed offset in a range. The latter has the timestamp 0."""
        log, skipped = self.log, (State.JUNK, State.LOST)
        value = await log.internals.scanner.read_value(
            start, log.endpoint.now() + log.settings.timeout_s
        )
        # A policy deletes single entries, so older ones may precede such an offset.
        is_deleted = value.state is State.TRIMMED and start >= log.internals.backend.known.trim_mark
        if value.state not in skipped and not is_deleted:
            return value
        async with aclosing(self._scan(start, end)) as scan:
            async for values in scan:
                if found := next((each for each in values if each.state not in skipped), None):
                    return found
        return None

    async def _scan(self, start: int, end: int) -> AsyncGenerator[list[Value], None]:
        """Yield the values of a range, without what the streams' policies have deleted."""
        backend, timeout_s = self.log.internals.backend, self.log.settings.timeout_s
        while start < end:
            scan = backend.scan(Offset(start), Offset(end), timeout_s, rules=KEPT)
            # The error means that a start has risen during the scan. A new scan accepts that.
            with suppress(TrimmedError):
                async with aclosing(scan):
                    async for values in scan:
                        start = values[-1].offset + 1 if values else start
                        yield values
                return

    def _discard_trimmed(self, trim_mark: int) -> None:
        self._trim_mark = max(self._trim_mark, trim_mark)
        self._sample.discard_below(self._trim_mark)

    async def _count(
        self, region: range, cost_max: float, deadline: float, tail: int, progress: Progress | None
    ) -> None:
        """Count the gaps of a region until none is left or a limit is reached."""
        sample, clock, is_exact = self._sample, self.log.endpoint.now, cost_max == math.inf
        continue_at: int | None = None
        while self.cost < cost_max and clock() < deadline:
            gaps = sample.gaps(max(region.start, self._trim_mark), region.stop)
            if not gaps:
                return
            if is_exact:
                block, block_cost = self._pick_exact(gaps[-1])
            else:
                block, block_cost = self._pick(gaps, continue_at), 2 * _BLOCK_COST
            found, began = CountedRange(block.start, block.start), clock()
            try:
                async with asyncio.timeout(None if is_exact else deadline - clock()):
                    await self._read(found, block.stop, block_cost)
            except TimeoutError:
                if clock() - began < _STALLED_S:
                    return
                raise UnavailableError(f"no reply in time at offset {found.end:,}") from None
            finally:
                if self._trim_mark <= found.start < found.end:
                    sample.add(found)
            # Parts do not name their stream, so read on until a main entry does.
            continue_at = found.end if found.part_bytes and not sample.has_large else None
            if is_exact:
                sample.compact(region.start, region.stop)
            if progress is not None:
                total = max(0, tail - self._trim_mark)
                progress(total - sum(map(len, sample.gaps(self._trim_mark, tail))), total)

    def _pick_exact(self, gap: range) -> tuple[range, float]:
        """Return the next range of an exact count, and the cost at which to end it."""
        if gap.stop <= self._evicted_until:
            return gap, _EXACT_ARCHIVE_COST
        # On the units the count goes backwards, so that retention cannot keep overtaking it.
        return gap[-_EXACT_BLOCK_OFFSETS:], math.inf

    def _pick(self, gaps: list[range], continue_at: int | None) -> range:
        """Return the next range to read: the middle of the largest gap, for an even sample."""
        length = min(self._block_offsets, _BLOCK_OFFSETS_MAX)
        if following := [gap for gap in gaps if gap.start == continue_at]:
            return following[0][:length]
        gap = max(gaps, key=len)
        if (gap.start + gap.stop + self._block_offsets) // 2 <= self._evicted_until:
            # Empty offsets cost nothing in the archive, so a range there can be much longer.
            length = self._block_offsets
        return gap if len(gap) <= 2 * length else gap[(len(gap) - length) // 2 :][:length]

    async def _read(self, found: CountedRange, end: int, cost_max: float) -> None:
        """Extend an empty range up to `end`, or until its cost reaches `cost_max`."""
        backend, cost_before = self.log.internals.backend, self.cost
        async with aclosing(self._scan(found.start, end)) as scan:
            async for values in scan:
                for value in values:
                    if value.state is State.TRIMMED:
                        self.cost += _BLOCK_COST
                        self._discard_trimmed(max(backend.known.trim_mark, value.offset + 1))
                        return
                    await self._add(found, value)
                    found.end = value.offset + 1
                    if self.cost - cost_before >= cost_max:
                        break
                if self.cost - cost_before >= cost_max:
                    break
        fitting = int(_BLOCK_COST * (found.end - found.start) / (self.cost - cost_before))
        longest = max(_BLOCK_OFFSETS_MAX, self._evicted_until - self._trim_mark)
        limit = min(longest, 4 * self._block_offsets)
        self._block_offsets = max(_BLOCK_OFFSETS_MIN, min(limit, fitting))

    async def _add(self, found: CountedRange, value: Value) -> None:
        if value.state is not State.DATA:
            self.cost += _JUNK_COST
            found.unreadable += value.state is State.LOST
            return
        self.cost += _ENTRY_COST + value.size
        if found.oldest_us is None:
            found.oldest_us = value.timestamp_us
        if is_part(value.headers):
            found.part_bytes += value.entry_bytes - len(value.headers)
            return
        is_large = is_main(value.headers)
        try:
            joined = await self.log.joined(value) if is_large else value
            if joined.state is not State.DATA:
                found.unreadable += 1
                return
            if is_large:
                found.payload_bytes += parts_of(value).length
            size = 0
            for count in count_entry(joined, self.log.internals.backend.codec):
                found.add(count, is_large=is_large)
                if is_large and joined.missing:
                    found.approximate.add(count.stream)
                self.cost += _RECORD_COST * count.records
                size += count.size
            # Large appends and compressed Kafka batches hold more than the entry's own size.
            self.cost += max(0, size - value.size)
        except (WireError, ConflictError, MissingCodecError):
            found.unreadable += 1

    def _report(
        self, ids: dict[str, StreamId], recent: int | None, tail: int, now: float, failed: list[str]
    ) -> StreamReport:
        start = min(self._trim_mark, tail)
        split = tail if recent is None else max(recent, start)
        # The two regions are estimated separately, so that a new stream's rate does not spread
        # into a wide gap before it.
        older, newer = self._sample.estimate(start, split), self._sample.estimate(split, tail)
        ranges = [each[1] for each in (older, newer) if each is not None]
        totals = None
        if older is not None and newer is not None:
            totals = StreamTotals()
            totals.add(older[0])
            totals.add(newer[0])
        is_sampled = any(each.is_sampled for each in ranges)
        approximate = {stream for each in ranges for stream in each.approximate}
        rates, seconds, is_rate_estimated = None, RATE_WINDOW_S, False
        if recent is not None and newer is not None:
            rates, is_rate_estimated = newer[0], newer[1].is_sampled
            if 0 < start == split and (oldest_us := newer[1].oldest_us) is not None:
                # A trim may have shortened the window.
                seconds, is_rate_estimated = min(seconds, max(1.0, now - oldest_us / 1e6)), True

        def stats(name: str, id_: StreamId) -> StreamStats:
            shape = self.log.directory.shapes.get(name)
            # A sample that a failure has cut short says nothing about the streams that it lacks.
            known = (
                totals if totals and (totals.records[id_] or not failed or not is_sampled) else None
            )
            return StreamStats(
                name,
                id_,
                None if known is None else round(known.records[id_]),
                None if known is None else round(known.sizes[id_]),
                is_sampled or id_ in approximate,
                None if rates is None else rates.records[id_] / seconds,
                None if rates is None else rates.sizes[id_] / seconds,
                is_rate_estimated or id_ in approximate,
                None if shape is None else shape.partitions,
            )

        notes, problems = [], list(failed)
        if is_sampled and totals is not None:
            notes.append(
                f"~ marks estimates from a sample of the log's {tail - start:,} offsets, which can "
                "miss a small stream. `corfu stream ls --exact` reads the whole log."
            )
        if not approximate.isdisjoint(ids.values()):
            notes.append(
                "~ marks approximate sizes of entries that cannot be decompressed here. Give their "
                "--dictionary, or install 'corfu-log[compression]'."
            )
        if totals is None and not problems:
            problems.append("The storage units did not reply in time, so sizes are unknown.")
        if unreadable := sum(each.unreadable for each in ranges):
            problems.append(f"Not counted: {counted(unreadable, 'offset')} with lost or bad data.")
        streams = tuple(stats(name, id_) for name, id_ in sorted(ids.items()))
        return StreamReport(
            streams, stats("", NO_STREAM), tuple(notes), tuple(problems), self._states
        )
