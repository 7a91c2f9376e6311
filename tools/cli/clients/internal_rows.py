"""Finds the rows of internal tables, which the console and `corfu read` hide from people."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from itertools import groupby

from corfu.client.log_client import LogClient
from corfu.errors import ConflictError, UnavailableError, WireError
from corfu.formats.labels import NO_STREAM
from corfu.formats.value import Value
from corfu.places import EARLIEST
from corfu.read_batch import Batch, EntrySlice
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector
from corfu.types import Offset, StreamId

from .stream_sample import stream_runs

_LEADER_TIMEOUT_S, _RETRY_S = 1.0, 10.0


def is_internal_table(name: str) -> bool:
    """Return True for the name of a guarded stream that users cannot create."""
    return ":" in name


class InternalRowFilter:
    """Removes the rows of internal tables from scans of the whole log.

    The other records of their entries, such as dead letters, remain. So does a row whose table is
    unknown because no leader responds.
    """

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._tables: dict[StreamId, str] = {}
        self._classified = {NO_STREAM}
        self._listed_until = Offset(0)
        """The tables of all entries below this offset were created before the last listing."""
        self._retry_at = -math.inf

    async def filtered(self, batches: AsyncGenerator[Batch, None]) -> AsyncGenerator[Batch, None]:
        """Yield each batch without its internal rows, unless it has no other records."""
        async with aclosing(batches):
            async for batch in batches:
                kept: list[EntrySlice] = []
                for part in batch.parts:
                    rows = set() if part.value is None else await self._row_indexes(part.value)
                    kept += _without(part, rows) if rows else (part,)
                if kept:
                    yield Batch(kept)

    async def _row_indexes(self, value: Value) -> set[int]:
        codec = self._log.internals.backend.codec
        try:
            streams = {stream for stream, _ in stream_runs(value, codec)}
            if not streams <= self._classified and await self._list_tables(value.offset):
                self._classified |= streams
            if self._tables.keys().isdisjoint(streams):
                return set()
            selector = RecordSelector(self._tables, None, EARLIEST, None, codec)
            selector.take(value)
        except (WireError, ConflictError):
            # The records of an entry stay readable even if its labels are from a later version.
            return set()
        return {row.position.index for row in selector.batch(ThroughputCounter(), 0.0).records}

    async def _list_tables(self, offset: Offset) -> bool:
        """Learn the tables that an entry may use. Return False if no leader responds."""
        log, now = self._log, self._log.endpoint.now
        if offset >= self._listed_until and now() >= self._retry_at:
            until = max(log.internals.backend.known.tail, Offset(offset + 1))
            try:
                found = await log.guarded.list_all(now() + _LEADER_TIMEOUT_S)
            except UnavailableError:
                self._retry_at = now() + _RETRY_S
            else:
                self._tables |= {t.id: t.name for t in found if is_internal_table(t.name)}
                self._listed_until = until
        return offset < self._listed_until


def _without(part: EntrySlice, indexes: set[int]) -> Iterator[EntrySlice]:
    for is_hidden, run in groupby(range(len(part.data)), lambda at: part.first + at in indexes):
        if not is_hidden:
            kept = list(run)
            yield part.only(kept[0], kept[-1] + 1)
