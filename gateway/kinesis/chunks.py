"""Reads a stream from the log as chunks of decoded entries, which the readers of its shards share.

Every shard's records are spread over all entries of the stream. Without the cache, each shard's
reader would fetch and hash the whole stream.
"""

from __future__ import annotations

import asyncio
import base64
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, nullcontext
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from corfu.api.backend import FollowerHandle
from corfu.client.log_client import LogClient
from corfu.formats.value import Value
from corfu.gateway.core.cache_lease import CacheVersion
from corfu.gateway.core.chunks import CACHE_BYTES, CHUNK_BYTES, ChunkStore, scan_kept
from corfu.messages import NamedStream
from corfu.runtime.event_loop import shared_task, shielded
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position, State, StreamId

from .catalog import StreamCatalog
from .shards import HASH_HEADER, hash_key, parse_hash_key

_LOAD_S = 0.5
"""A load ends after this time, even if it has found nothing."""
_LOADS_MAX = 8
_OVERHEAD_BYTES = 250
"""The memory for a record or a chunk, besides keys and data."""

HashedRecord = tuple[int, int, str, bytes]
"""A record's hash key, index in its entry, partition key and data."""


class DecodedEntry(NamedTuple):
    """A stream's records in one entry or a part of it, and the entry's append time."""

    offset: Offset
    time_ms: int
    records: list[HashedRecord]


class Chunk(Struct, eq=False):
    """All records of a stream at the positions `[start, end)`."""

    stream: StreamId
    start: Position
    end: Position
    entries: list[DecodedEntry] = field(default_factory=list)
    size_bytes: int = _OVERHEAD_BYTES

    def entries_from(self, offset: Offset) -> list[DecodedEntry]:
        """Return the entries at and above an offset."""
        return self.entries[bisect_left(self.entries, offset, key=attrgetter("offset")) :]


def hashed(record: StreamRecord) -> HashedRecord:
    """Return a record as Kinesis clients see it. Every record has a partition key and data."""
    key = record.key or b"%d" % record.slot
    try:
        text = key.decode()
    except UnicodeDecodeError:
        key = base64.b64encode(key)
        text = key.decode()
    explicit = parse_hash_key(dict(record.headers).get(HASH_HEADER)) if record.headers else None
    hash_ = hash_key(key) if explicit is None else explicit
    return hash_, record.position.index, text, record.data or b""


class ChunkCache(ChunkStore[Chunk]):
    """Loads chunks, and keeps the newest ones.

    Reads include the catalog's table, which saves a subscriber a second read.
    """

    def __init__(
        self, log: LogClient, catalog: StreamCatalog, bytes_max: int = CACHE_BYTES
    ) -> None:
        super().__init__(log, bytes_max)
        self._catalog = catalog
        self._loads: dict[tuple[StreamId, Position, bool, CacheVersion], asyncio.Task[Chunk]] = {}
        self._load_semaphore = asyncio.Semaphore(_LOADS_MAX)
        self._follows = 0

    def _has_scans(self) -> bool:
        return bool(self._loads or self._follows)

    async def chunk_at(
        self, stream: NamedStream, start: Position, tail: Offset, *, waits: bool
    ) -> Chunk:
        """Return a chunk that includes a position below the tail. Raises the errors of a scan.

        If a writer still holds its offset, the chunk ends at `start`, unless the call `waits`. Such
        a call is exempt from the limit on loads, so that it does not delay other streams.
        """
        if (cached := self.find(stream.id, start)) is not None:
            return cached
        version = self.lease.version()
        if (load := self._loads.get(key := (stream.id, start, waits, version))) is None:
            end = self.gap_end(stream.id, start, tail)
            load = self._loads[key] = shared_task(self._load(stream, start, end, waits, version))
        return await shielded(load)

    async def follow(
        self, stream: NamedStream, start: Offset, handle: FollowerHandle
    ) -> AsyncGenerator[Offset, None]:
        """Cache a stream's entries as they are appended. Yield the end of each new chunk."""
        streams, position = (stream.id, self._catalog.table.id), Position(start, 0)
        self._follows += 1
        try:
            while True:
                version = self.lease.version()
                scan = scan_kept(self._log, streams, position.offset, None, handle=handle)
                chunks = self._chunks(stream, position, scan, lambda: handle.has_own_scan)
                async with aclosing(chunks):
                    async for chunk in chunks:
                        position, is_cached = chunk.end, self.add(stream.id, chunk, version)
                        yield position.offset
                        if not is_cached:
                            break
        finally:
            self._follows -= 1

    async def _load(
        self, stream: NamedStream, start: Position, end: Offset, waits: bool, version: CacheVersion
    ) -> Chunk:
        whole = Chunk(stream.id, start, start)
        streams = stream.id, self._catalog.table.id
        scan = scan_kept(self._log, streams, start.offset, end, waits=waits)
        limit = nullcontext() if waits else self._load_semaphore
        try:
            async with limit, aclosing(self._chunks(stream, start, scan)) as chunks:
                until = self._log.internals.now() + (0.0 if waits else _LOAD_S)
                async for chunk in chunks:
                    whole.start, whole.end = min(whole.start, chunk.start), chunk.end
                    whole.entries += chunk.entries
                    whole.size_bytes += chunk.size_bytes
                    if whole.size_bytes >= CHUNK_BYTES or self._log.internals.now() >= until:
                        break
        finally:
            del self._loads[stream.id, start, waits, version]
        if whole.end > start:
            self.add(stream.id, whole, version)
        return whole

    async def _chunks(
        self,
        stream: NamedStream,
        start: Position,
        scan: AsyncGenerator[list[Value], None],
        has_table: Callable[[], bool] = lambda: True,
    ) -> AsyncGenerator[Chunk, None]:
        """Yield adjacent chunks for a scan from `start`. Skip deleted and lost entries.

        `has_table` returns whether the scan's latest values include those of the catalog's table.
        """
        log, table = self._log, self._catalog.table
        names = {stream.id: stream.name, table.id: table.name}
        selector = RecordSelector(
            names, None, 0, None, log.internals.backend.codec, may_be_shaped=False
        )
        selector.skip_batches_below(start)
        async with aclosing(scan):
            async for values in scan:
                left = deque(values)
                while left:
                    chunk = Chunk(stream.id, start, start)
                    await self.decode(partial(self._decode, chunk, left, selector, has_table()))
                    start = chunk.end
                    yield chunk

    def _decode(
        self, chunk: Chunk, values: deque[Value], selector: RecordSelector, has_table: bool
    ) -> Chunk:
        """Move values into an empty chunk until it is full."""
        has_gap = chunk.start.offset < self._log.internals.backend.archived_until
        while values and chunk.size_bytes < CHUNK_BYTES:
            value = values[0]
            chunk.end = Position(Offset(value.offset + 1), 0)
            has_gap |= value.state in (State.TRIMMED, State.LOST)
            if value.state is State.LOST:
                self.count_lost(value)
            elif value.state is State.DATA:
                self._add_records(chunk, value, selector)
            if chunk.end.offset > value.offset:
                values.popleft()
        if has_table and not has_gap:
            self._catalog.on_applied(chunk.start.offset, chunk.end.offset)
        return chunk

    def _add_records(self, chunk: Chunk, value: Value, selector: RecordSelector) -> None:
        """Add an entry's records, or else those of its next Kafka batches."""
        log, table = self._log, self._catalog.table.name
        selector.take(value)
        expanded_bytes, found = selector.expanded_bytes, []
        batch = selector.batch(log.internals.reads, log.internals.now())
        for record in batch.records:
            if record.stream == table:
                self._catalog.apply(record)
            else:
                found.append(hashed(record))
        if found:
            chunk.entries.append(DecodedEntry(value.offset, value.timestamp_us // 1000, found))
            # The selector returns a whole entry or batch, also if the chunk was to start within it.
            chunk.start = min(chunk.start, Position(value.offset, found[0][1]))
        size_bytes = sum([_OVERHEAD_BYTES + len(each[2]) + len(each[3]) for each in found])
        chunk.end = batch.reached
        chunk.size_bytes += max(size_bytes, expanded_bytes)
