"""Reads topics from the log as chunks of batches, which all partitions and subscriptions share.

Nothing is read unless a subscription asks for it. Subscriptions that ask for the same position
share one load, and the scan of a load stays open for a while, so that the next one continues it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from corfu.api.backend import FollowerHandle
from corfu.client.log_client import LogClient
from corfu.formats.value import Value
from corfu.gateway.core.cache_lease import CacheVersion
from corfu.gateway.core.chunks import CACHE_BYTES, CHUNK_BYTES, ChunkStore, scan_kept
from corfu.gateway.core.pulsar_rows import TopicRow
from corfu.messages import NamedStream
from corfu.runtime.event_loop import shared_task, shielded
from corfu.types import Offset, Position, State

from .batches import BatchDecoder, DecodedPart, ForeignRecord, StoredBatch

_IDLE_S = 1.0
"""An open scan that nobody continues is closed after one to two times this long."""
_IDLE_SCANS_MAX = 32

_OVERHEAD_BYTES, _RECORD_OVERHEAD_BYTES = 500, 100
"""The memory for a batch or a chunk, and for a record, besides keys and data."""

_POSITION = attrgetter("position")


class BatchChunk(Struct, eq=False):
    """All batches of a topic at the positions `[start, end)`, by partition."""

    start: Position
    end: Position
    batches: dict[int, list[StoredBatch]] = field(default_factory=dict)
    by_position: dict[Position, StoredBatch] = field(default_factory=dict)
    size_bytes: int = _OVERHEAD_BYTES

    def batches_from(self, partition: int, start: Position) -> Sequence[StoredBatch]:
        """Return a partition's batches at and above a position."""
        own = self.batches.get(partition, ())
        return own[bisect_left(own, start, key=_POSITION) :]

    def batch_at(self, partition: int, position: Position) -> StoredBatch | None:
        """Return a partition's batch at a position, or None if there is none."""
        batch = self.by_position.get(position)
        return batch if batch is not None and batch.partition == partition else None


class TopicSource(Struct, eq=False):
    """A loaded topic's stream and partition counts. It is also the key of its chunks.

    No entry is decoded while `row_lock` is held, because the partition count is changing.
    """

    stream: NamedStream
    row: TopicRow
    row_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class _Range(NamedTuple):
    source: TopicSource
    start: Position
    end: Offset | None


class _Load(Struct):
    task: asyncio.Task[BatchChunk]
    version: CacheVersion
    waiters: int = 0


_Scan = AsyncGenerator[BatchChunk, None]


class BatchCache(ChunkStore[BatchChunk]):
    """Loads the chunks of all topics of a gateway, and keeps the newest ones.

    Attributes:
        followers: Serves the loads without an end.
    """

    def __init__(self, log: LogClient, bytes_max: int = CACHE_BYTES) -> None:
        super().__init__(log, bytes_max)
        self.followers = log.internals.backend.followers
        self._loads: dict[_Range, _Load] = {}
        self._idle: dict[_Range, tuple[float, _Scan, CacheVersion]] = {}
        """The open scans by their remaining ranges, with their last use and their first version."""

    def _has_scans(self) -> bool:
        return bool(self._loads or self._idle)

    async def chunk_at(
        self, source: TopicSource, start: Position, end: Offset | None
    ) -> BatchChunk:
        """Return a chunk that includes a position. Raises the errors of a scan.

        The log is read up to `end`, which is at most the tail. Without an end, the call may wait
        for the topic's next entry or `followers.wake`, and for the cluster if that is unavailable.
        """
        if (cached := self.find(source, start)) is not None:
            return cached
        range_ = _Range(source, start, end)
        load = self._loads.get(range_)
        if load is None or self.lease.is_stale(load.version, start.offset):
            idle = self._idle.get(range_)
            is_continued = idle is not None and not self.lease.is_stale(idle[2], start.offset)
            version = idle[2] if idle and is_continued else self.lease.version()
            load = self._loads[range_] = _Load(shared_task(self._load(range_, version)), version)
        load.waiters += 1
        try:
            return await shielded(load.task)
        finally:
            load.waiters -= 1
            if not load.waiters:
                load.task.cancel()
                if self._loads.get(range_) is load:
                    del self._loads[range_]

    async def run(self) -> None:
        """Free old chunks and close idle scans, until cancelled."""
        try:
            while True:
                await self._log.endpoint.sleep(_IDLE_S)
                self.evict()
                oldest = self._now() - _IDLE_S
                while self._idle and next(iter(self._idle.values()))[0] < oldest:
                    await self._close_oldest()
        finally:
            while self._idle:
                await self._close_oldest()

    async def _close_oldest(self) -> None:
        await self._idle.pop(next(iter(self._idle)))[1].aclose()

    async def _load(self, range_: _Range, version: CacheVersion) -> BatchChunk:
        """Continue the idle scan that has this version, or else start a new one."""
        idle = self._idle.get(range_)
        scan = self._idle.pop(range_)[1] if idle and idle[2] is version else self._scan(range_)
        chunk = await anext(scan)
        is_cached = self.add(range_.source, chunk, version)
        rest = range_._replace(start=chunk.end)
        is_needless = rest.start.offset == rest.end or rest in self._idle or rest in self._loads
        if is_needless or not is_cached:
            await scan.aclose()
        else:
            self._idle[rest] = self._now(), scan, version
            if len(self._idle) > _IDLE_SCANS_MAX:
                await self._close_oldest()
        return chunk

    async def _scan(self, range_: _Range) -> _Scan:
        """Yield adjacent chunks that cover a range. Deleted and lost entries are skipped."""
        source, start, end = range_
        decoder = BatchDecoder(source.stream, self._log.internals.backend.codec, start)
        handle = FollowerHandle(source.stream.id) if end is None else None
        scan = scan_kept(self._log, (source.stream.id,), start.offset, end, handle=handle)

        async def next_chunk(values: deque[Value]) -> BatchChunk:
            nonlocal start
            chunk = BatchChunk(start, start)
            async with source.row_lock:
                await self.decode(partial(self._decode, chunk, values, decoder, source.row))
            start = chunk.end
            return chunk

        async with aclosing(scan):
            async for values in scan:
                left = deque(values)
                while left:
                    # An idle scan must not keep its last chunk in memory, so it has no name here.
                    yield await next_chunk(left)

    def _decode(
        self, chunk: BatchChunk, values: deque[Value], decoder: BatchDecoder, row: TopicRow
    ) -> BatchChunk:
        """Move values into an empty chunk until it is full."""
        while values and chunk.size_bytes < CHUNK_BYTES:
            value = values[0]
            chunk.end = Position(Offset(value.offset + 1), 0)
            if value.state is State.LOST:
                self.count_lost(value)
            elif value.state is State.DATA:
                part = decoder.decode(value, row.partitions_at(value.offset))
                for batch in part.batches:
                    chunk.batches.setdefault(batch.partition, []).append(batch)
                    chunk.by_position[batch.position] = batch
                if part.batches:
                    # A part has a whole entry or Kafka batch, also if `start` lies within it.
                    chunk.start = min(chunk.start, part.batches[0].position)
                chunk.end = part.end
                chunk.size_bytes += _memory_bytes(value, part)
            if chunk.end.offset > value.offset:
                values.popleft()
        return chunk


def _memory_bytes(value: Value, part: DecodedPart) -> int:
    """Estimate the memory of an entry's batches. A producer's batch is also kept as a frame."""
    if not (batches := part.batches):
        return 0
    size = value.size + _OVERHEAD_BYTES * len(batches)
    if isinstance(batches[0], ForeignRecord):
        copies = (len(b.record.data or b"") for b in batches if type(b) is ForeignRecord)
        return size + (part.expanded_bytes or sum(copies))
    return size + value.size + _RECORD_OVERHEAD_BYTES * len(value.records)
