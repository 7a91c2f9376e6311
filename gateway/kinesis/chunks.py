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
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from corfu.api.backend import FollowerHandle
from corfu.client.log_client import LogClient
from corfu.formats.value import Value
from corfu.gateway.core.chunks import CACHE_BYTES, CHUNK_BYTES, ChunkStore, scan_kept
from corfu.messages import NamedStream
from corfu.runtime.event_loop import shared_task, shielded
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, State, StreamId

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
    """A stream's records in one entry, and the time at which the entry was appended."""

    offset: Offset
    time_ms: int
    records: list[HashedRecord]


class Chunk(Struct, eq=False):
    """All entries of a stream at the offsets `[start, end)`."""

    stream: StreamId
    start: Offset
    end: Offset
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
        super().__init__(log.internals.now, bytes_max)
        self._log = log
        self._catalog = catalog
        self._loads: dict[tuple[StreamId, Offset, bool], asyncio.Task[Chunk]] = {}
        self._load_semaphore = asyncio.Semaphore(_LOADS_MAX)

    async def chunk_at(
        self, stream: NamedStream, offset: Offset, tail: Offset, *, waits: bool
    ) -> Chunk:
        """Return a chunk that includes an offset below the tail. Raises the errors of a scan.

        If a writer still holds the offset, the chunk has no offsets, unless the call `waits`. Such
        a call is exempt from the limit on loads, so that it does not delay other streams.
        """
        if (cached := self.find(stream.id, offset)) is not None:
            return cached
        key = stream.id, offset, waits
        if (load := self._loads.get(key)) is None:
            loading = self._load(stream, offset, self.gap_end(stream.id, offset, tail), waits)
            load = self._loads[key] = shared_task(loading)
        return await shielded(load)

    async def follow(
        self, stream: NamedStream, start: Offset, handle: FollowerHandle
    ) -> AsyncGenerator[Offset, None]:
        """Cache a stream's entries as they are appended. Yield the end of each new chunk."""
        scan = scan_kept(self._log, (stream.id, self._catalog.table.id), start, None, handle=handle)
        chunks = self._chunks(stream, start, scan, lambda: handle.has_own_scan)
        async with aclosing(chunks):
            async for chunk in chunks:
                self.add(stream.id, chunk)
                yield chunk.end

    async def _load(self, stream: NamedStream, start: Offset, end: Offset, waits: bool) -> Chunk:
        whole = Chunk(stream.id, start, start)
        scan = scan_kept(self._log, (stream.id, self._catalog.table.id), start, end, waits=waits)
        limit = nullcontext() if waits else self._load_semaphore
        try:
            async with limit, aclosing(self._chunks(stream, start, scan)) as chunks:
                until = self._log.internals.now() + (0.0 if waits else _LOAD_S)
                async for chunk in chunks:
                    whole.end = chunk.end
                    whole.entries += chunk.entries
                    whole.size_bytes += chunk.size_bytes
                    if whole.size_bytes >= CHUNK_BYTES or self._log.internals.now() >= until:
                        break
        finally:
            del self._loads[stream.id, start, waits]
        if whole.end > start:
            self.add(stream.id, whole)
        return whole

    async def _chunks(
        self,
        stream: NamedStream,
        start: Offset,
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
        async with aclosing(scan):
            async for values in scan:
                left = deque(values)
                while left:
                    chunk = self._decode(
                        Chunk(stream.id, start, start), left, selector, has_table()
                    )
                    start = chunk.end
                    yield chunk

    def _decode(
        self, chunk: Chunk, values: deque[Value], selector: RecordSelector, has_table: bool
    ) -> Chunk:
        """Move values into an empty chunk until it is full."""
        has_gap = chunk.start < self._log.internals.backend.archived_until
        while values and chunk.size_bytes < CHUNK_BYTES:
            value = values.popleft()
            chunk.end = Offset(value.offset + 1)
            has_gap |= value.state in (State.TRIMMED, State.LOST)
            if value.state is State.LOST:
                self.count_lost(value.offset)
            elif value.state is State.DATA and (records := self._records(value, selector)):
                chunk.entries.append(
                    DecodedEntry(value.offset, value.timestamp_us // 1000, records)
                )
                chunk.size_bytes += sum([_OVERHEAD_BYTES + len(e[2]) + len(e[3]) for e in records])
        if has_table and not has_gap:
            self._catalog.on_applied(chunk.start, chunk.end)
        return chunk

    def _records(self, value: Value, selector: RecordSelector) -> list[HashedRecord]:
        found: list[HashedRecord] = []
        log, table, is_done = self._log, self._catalog.table.name, False
        while not is_done:
            is_done = selector.take(value)
            for record in selector.batch(log.internals.reads, log.internals.now()).records:
                if record.stream == table:
                    self._catalog.apply(record)
                else:
                    found.append(hashed(record))
        return found
