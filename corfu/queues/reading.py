"""Reads of a queue's streams, which continue after whatever retention and trims have removed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial

from corfu.api.backend import KEPT, ScanRules
from corfu.api.internals import LogInternals
from corfu.errors import TrimmedError, UnknownStreamError
from corfu.messages import QUEUE_GROUP_SUFFIX
from corfu.places import OnLost
from corfu.queues.letter_rows import LetterRows
from corfu.queues.position_ranges import position_after
from corfu.queues.read_planner import ReadPlanner
from corfu.queues.table import QueueTable, until_available
from corfu.runtime.event_loop import cancel_and_wait
from corfu.runtime.loggers import warn_always
from corfu.scans.positions import read_positions
from corfu.stream_records import StreamBatch, StreamRecord
from corfu.types import Offset, Position, StreamId

_IDLE_WAIT_S = 5.0
"""How long the Reads of an idle dispatcher stay parked at the units."""

_SCANS_MAX = 16


class QueueReader:
    """Reads the records of one queue.

    Attributes:
        letter_rows: A recent `QueueView.letter_rows`, if known. They save `fetch` a table's load.
    """

    def __init__(
        self, log: LogInternals, name: str, streams: Sequence[str], on_lost: OnLost
    ) -> None:
        self.letter_rows: Mapping[bytes, bytes] | None = None
        self._log = log
        self._name = name
        self._streams = streams
        self._on_lost: OnLost = on_lost
        self._planner = ReadPlanner()

    async def follow(
        self, start: Position, expected: Position
    ) -> AsyncGenerator[StreamBatch, None]:
        """Yield the records from `start` on. Warn if some from `expected` on may be missing."""
        log, kept = self._log, KEPT._replace(idle_wait_s=_IDLE_WAIT_S)
        rules = ScanRules(group=self._name + QUEUE_GROUP_SUFFIX, idle_wait_s=_IDLE_WAIT_S)
        await until_available(log, self._name, partial(log.scanner.check_granted, start.offset))
        while True:
            batches = log.scanner.read_streams(
                self._streams, start, follow=True, on_lost=self._on_lost, rules=rules
            )
            try:
                async with aclosing(batches):
                    async for batch in batches:
                        start = max(start, batch.reached)
                        yield batch
            except TrimmedError as error:
                if error.trim_mark > expected.offset:
                    warn_always("queue %s skips any jobs that were trimmed: %s", self._name, error)
                start, rules = _after_trim(start, error), kept
                yield StreamBatch([], start)

    async def fetch(self, positions: Collection[Position]) -> dict[Position, StreamRecord]:
        """Return the jobs at some positions, except those that no longer exist."""
        log, name, found = self._log, self._name, await self.fetch_records(positions)
        if missing := [each for each in positions if each not in found]:
            # A replayed job has the position of its dead letter if its own record was deleted.
            if (rows := self.letter_rows) is None:
                rows = await until_available(log, name, QueueTable(log, name, "skip").rows)
            letters = LetterRows(name, self._streams, rows)
            find_streams = partial(existing_streams, log, letters.streams)
            if streams := await until_available(log, name, find_streams):
                copies = await QueueReader(log, name, streams, self._on_lost).fetch_records(missing)
                found |= {job.position: job for job in map(letters.job_of, copies.values()) if job}
        return found

    async def fetch_records(self, positions: Collection[Position]) -> dict[Position, StreamRecord]:
        """Return the streams' records at some positions, except those that no longer exist."""
        records = await until_available(self._log, self._name, partial(self._read, positions))
        found = {each.position: each for each in records}
        spans = self._planner.group(each for each in positions if each not in found)

        async def scan_spans() -> None:
            while spans:
                scan = partial(self._scan, spans.pop(), found)
                await until_available(self._log, self._name, scan)

        scans = [asyncio.create_task(scan_spans()) for _ in spans[:_SCANS_MAX]]
        try:
            await asyncio.gather(*scans)
        finally:
            await cancel_and_wait(*scans)
        return found

    async def _read(self, positions: Collection[Position]) -> list[StreamRecord]:
        log, streams = self._log, await self._streams_by_id()
        return await read_positions(log.scanner, streams, positions, log.deadline(None))

    async def _streams_by_id(self) -> dict[StreamId, str]:
        ids = await self._log.scanner.ids_of(self._streams, self._log.timeout_s, waits=False)
        return dict(zip(ids, self._streams, strict=True))

    async def _scan(self, positions: list[Position], found: dict[Position, StreamRecord]) -> None:
        log, wanted, start = self._log, set(positions), positions[0]
        end = position_after(positions[-1])
        streams = await self._streams_by_id()
        sizes: list[int] = []
        while start < end:
            offsets = start.offset, Offset(end.offset + 1)
            batches = log.scanner.select_streams(
                streams,
                *offsets,
                start,
                end,
                on_lost=self._on_lost,
                rules=KEPT,
                on_entry=lambda entry: sizes.append(entry.size),
            )
            try:
                async with aclosing(batches):
                    async for batch in batches:
                        start = max(start, batch.reached)
                        found |= {r.position: r for r in batch.records if r.position in wanted}
            except TrimmedError as error:
                start = _after_trim(start, error)
            else:
                break
        self._planner.on_read(end.offset + 1 - positions[0].offset, sum(sizes))


async def existing_streams(log: LogInternals, names: Sequence[str]) -> list[str]:
    """Return those of some streams that exist. The first letter creates a dead-letter stream."""
    found = []
    for name in names:
        with suppress(UnknownStreamError):
            await log.backend.stream_ids([name], log.deadline(None), create=False)
            found.append(name)
    return found


def _after_trim(start: Position, error: TrimmedError) -> Position:
    """Return where to read next. Other streams may keep records below one stream's start."""
    return start if error.stream is not None else max(start, Position(error.trim_mark, 0))
