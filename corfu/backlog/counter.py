"""`RecordCounter`: scans the records of backlogs once, and then counts them from memory."""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Callable, Sequence
from contextlib import aclosing
from operator import attrgetter
from typing import NamedTuple

from corfu.api.backend import KEPT, Deletions
from corfu.backlog.blocks import BlockIndex, Counts, RecordSpan, ScannedRecords
from corfu.errors import CorfuError, TrimmedError
from corfu.formats.due_times import due_time
from corfu.formats.labels import SLOTS
from corfu.formats.value import Value
from corfu.messages import SlotMapping
from corfu.places import end_of
from corfu.queues.letter_rows import Origin, letter_origin
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.types import Offset, Position, StreamId

_UNUSED_S = 3600.0
"""What only one consumer needs is freed when it has not been counted for this long."""

COMPACTED_S = 600.0
"""The archived part of a compacted stream is scanned again at most this often."""

_REQUEST_S_MIN = 3.0
"""The timeout of a read, however little time is left for the count."""

_POSITION, _SLOT, _HEADERS, _DATA = map(attrgetter, ("position", "slot", "headers", "data"))


class StreamSelection(NamedTuple):
    """Some streams, and how their records are indexed. Consumers with equal ones share an index.

    Attributes:
        slot_of: Computes a record's slot instead of `mapping`.
        origins: If set, only the dead letters of these origins are selected.
    """

    streams: frozenset[str]
    mapping: SlotMapping = SlotMapping.STORED
    slot_of: Callable[[Position], int] | None = None
    origins: frozenset[Origin] | None = None


class CountProblem(enum.StrEnum):
    """A `Measurement.problem` that is not the message of an error."""

    UNFINISHED = "the count is not finished"


class Measurement(NamedTuple):
    """The counts of each span. If there is a `problem`, they are lower bounds."""

    counts: list[Counts]
    problem: str = ""


class RecordCounter:
    """The indexes of one log."""

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner
        self._indexes: dict[StreamSelection, _StreamIndex] = {}

    async def count(
        self,
        consumer: str,
        selection: StreamSelection,
        spans: Sequence[RecordSpan],
        stop_at: float = math.inf,
    ) -> Measurement:
        """Count the records that still exist in some spans below the tail.

        With `stop_at`, scanning ends at that time or at an error, and the next call continues it.
        Otherwise this raises the errors of a scan.
        """
        now = self._scanner.log.now()
        self._indexes = {key: each for key, each in self._indexes.items() if each.expire(now)}
        if selection not in self._indexes:
            self._indexes[selection] = _StreamIndex(self._scanner, selection)
        return await self._indexes[selection].count(consumer, spans, stop_at)


class _StreamIndex:
    """Keeps the `BlockIndex` of one selection up to date."""

    def __init__(self, scanner: Scanner, selection: StreamSelection) -> None:
        self._scanner = scanner
        self._log = scanner.log
        self._selection = selection
        self._lock = asyncio.Lock()
        self._blocks = BlockIndex()
        self._streams: dict[StreamId, str] = {}
        self._consumers: dict[str, tuple[float, list[RecordSpan]]] = {}
        """When each consumer was last counted, and its spans."""
        self._deletions = Deletions({})
        self._compacted_at = -math.inf

    def expire(self, now: float) -> bool:
        """Forget the consumers that are no longer counted. Return True if the index is in use."""
        self._consumers = {n: use for n, use in self._consumers.items() if now - use[0] < _UNUSED_S}
        return bool(self._consumers) or self._lock.locked()

    async def count(
        self, consumer: str, spans: Sequence[RecordSpan], stop_at: float
    ) -> Measurement:
        async with self._lock:
            problem = None
            while problem is None:
                first = Position(self._log.backend.known.trim_mark, 0)
                spans = [each._replace(start=max(each.start, first)) for each in spans]
                needed = [each for each in spans if each.start < each.end]
                self._consumers[consumer] = self._log.now(), needed
                self._blocks.prepare(each for _, own in self._consumers.values() for each in own)
                try:
                    problem = "" if await self._update(needed, stop_at) else CountProblem.UNFINISHED
                except TrimmedError as error:
                    if error.stream is None:
                        first = Position(error.trim_mark, 0)
                        spans = [each._replace(start=max(each.start, first)) for each in spans]
                except CorfuError as error:
                    if stop_at == math.inf:
                        raise
                    problem = str(error)
            now, count = self._log.wall_time(), self._blocks.count
            counts = [count(each, now) if each.start < each.end else Counts() for each in spans]
            return Measurement(counts, problem)

    async def _update(self, spans: list[RecordSpan], stop_at: float) -> bool:
        """Scan what the spans need. Return False if that was not finished in time."""
        if not spans:
            return True
        log, names = self._log, sorted(self._selection.streams)
        ids = await self._scanner.ids_of(names, log.timeout_s, waits=False)
        if (streams := dict(zip(ids, names, strict=True))) != self._streams:
            self._streams = streams
            self._forget(Offset(0), log.backend.known.tail)
        self._apply(await log.backend.deletions(ids, log.deadline(None)))
        for start, end in self._blocks.gaps(spans):
            if log.now() >= stop_at or not await self._scan(start, end, stop_at):
                return False
        return True

    def _apply(self, new: Deletions) -> None:
        old, now = self._deletions, self._log.now()
        for stream, start in new.starts.items():
            self._forget(old.starts.get(stream, Offset(0)), start)
        self._deletions = old._replace(starts=new.starts)
        if self._deletions != new and now - self._compacted_at >= COMPACTED_S:
            self._forget(Offset(0), max(old.compacted_until, new.compacted_until))
            self._deletions, self._compacted_at = new, now

    def _forget(self, start: Offset, end: Offset) -> None:
        self._blocks.forget(Position(start, 0), Position(end, 0))

    async def _scan(self, start: Position, end: Position, stop_at: float) -> bool:
        log, mapping = self._log, self._selection.mapping
        times: dict[Offset, float] = {}

        def on_entry(value: Value) -> None:
            times[value.offset] = value.timestamp_us / 1e6

        batches = self._scanner.select_streams(
            self._streams, start.offset, end_of(end), start, end,
            # With slots, keys are hashed as for a member, even if no shape is known yet.
            slots=range(SLOTS) if mapping is SlotMapping.KEY else None,
            timeout_s=min(log.timeout_s, max(stop_at - log.now(), _REQUEST_S_MIN)),
            mapping=mapping, on_lost="skip", rules=KEPT, on_entry=on_entry,
        )  # fmt: skip
        async with aclosing(batches):
            async for batch in batches:
                if batch.reached > start:
                    self._blocks.add(start, batch.reached, self._columns(batch.records, times))
                    start = batch.reached
                    times = {at: time for at, time in times.items() if at >= start.offset}
                if start < end and log.now() >= stop_at:
                    return False
                await asyncio.sleep(0)
        if start < end:
            self._blocks.add(start, end, self._columns([], times))
        return True

    def _columns(self, records: list[StreamRecord], times: dict[Offset, float]) -> ScannedRecords:
        slot_of, origins = self._selection.slot_of, self._selection.origins
        data_bytes = sum(map(len, filter(None, map(_DATA, records))))
        if origins is not None:
            records = [each for each in records if letter_origin(each) in origins]
        positions = list(map(_POSITION, records))
        return ScannedRecords(
            positions,
            list(map(_SLOT, records) if slot_of is None else map(slot_of, positions)),
            [times[offset] for offset, _ in positions],
            [due_time(each) if each else 0.0 for each in map(_HEADERS, records)],
            data_bytes,
        )
