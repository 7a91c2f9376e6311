"""Searches in one partition: its last message, a publish time, and its compacted view."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from msgspec import Struct, field
from xxhash import xxh3_128_intdigest

from corfu.client.log_client import LogClient
from corfu.gateway.core.chunks import seek_stream
from corfu.gateway.pulsar.protocol.message_ids import EARLIEST, MessageId, first_at_or_above
from corfu.places import Place, end_of
from corfu.stream_records import TIME_RANGE_US
from corfu.types import Offset, Position

from .batch_cache import BatchCache, BatchChunk, TopicSource
from .batches import StoredBatch

VIEW_KEYS_MAX = 1_000_000
"""A compacted view keeps all messages of further keys."""

_FIRST_WINDOW = 16
"""The number of offsets with which a backward search begins."""

_CLOCK_AHEAD_S, _CLOCK_BEHIND_S = 1.0, 60.0
"""How far a producer's clock may differ from the gateway's for a seek by time to be exact."""


class PublishWindow(NamedTuple):
    """A publish time, and the offsets among which any partition's first such batch is searched."""

    time_ms: int
    start: Offset
    end: Offset


Start = PublishWindow | MessageId | int
"""Where a subscription starts: at a message id, or at a publish time in Unix milliseconds."""


class LastBatch(Struct):
    """The position of a partition's last batch below an offset, or None if there is none."""

    checked_until: Offset
    position: Position | None = None


class CompactedView(Struct, eq=False, weakref=True):
    """What a consumer with `read_compacted` receives.

    Below `horizon`, that is the last message of each key, unless it is a tombstone.

    Attributes:
        latest: For the digest of each key, the offset and index of its last record.
    """

    horizon: Offset
    last: LastBatch
    latest: dict[int, tuple[int, int]] = field(default_factory=dict)

    def add(self, batch: StoredBatch) -> None:
        """Add the next batch below the horizon."""
        latest, (offset, first) = self.latest, batch.position
        for index, key, _ in batch.keyed_messages():
            digest = xxh3_128_intdigest(key)
            if len(latest) < VIEW_KEYS_MAX or digest in latest:
                latest[digest] = offset, first + index

    def visible(self, batch: StoredBatch) -> int:
        """Return the mask of a batch's messages that the view has."""
        mask, (offset, first) = batch.mask, batch.position
        if offset < self.horizon:
            for index, key, is_tombstone in batch.keyed_messages():
                latest = self.latest.get(xxh3_128_intdigest(key))
                if latest is not None and (is_tombstone or latest != (offset, first + index)):
                    mask &= ~(1 << index)
        return mask


class BatchReader:
    """Reads one partition through the cache. The asynchronous methods raise a scan's errors.

    Attributes:
        partition: The partition; 0 in a non-partitioned topic.
    """

    def __init__(
        self, log: LogClient, cache: BatchCache, source: TopicSource, partition: int
    ) -> None:
        self.partition = partition
        self._log, self._cache, self._source = log, cache, source
        self._start = source.row.start
        self._last = LastBatch(self._start)

    def cached(self, position: Position) -> BatchChunk | None:
        """Return a cached chunk that includes a position, or None."""
        return self._cache.find(self._source, position)

    def uncached_until(self, start: Position, end: Offset) -> Offset:
        """See `ChunkStore.gap_end`."""
        return self._cache.gap_end(self._source, start, end)

    async def chunk_at(self, start: Position, end: Offset | None) -> BatchChunk:
        """See `BatchCache.chunk_at`."""
        return await self._cache.chunk_at(self._source, start, end)

    async def find_batch(self, id_: MessageId) -> StoredBatch | None:
        """Return the batch that an id names, or None."""
        if not self._start <= (offset := Offset(id_.ledger)) < await self._log.tail():
            return None
        chunk = await self.chunk_at(Position(offset, max(0, id_.entry)), Offset(offset + 1))
        return chunk.batch_at(self.partition, Position(offset, id_.entry))

    async def scan(
        self, start: Position, end: Place
    ) -> AsyncGenerator[tuple[Sequence[StoredBatch], Position], None]:
        """Yield the batches of `[start, end)` in lists, each with the position that is reached."""
        stop = end if isinstance(end, Position) else Position(Offset(end), 0)
        while start < stop:
            chunk = await self.chunk_at(start, end_of(stop))
            batches = chunk.batches_from(self.partition, start)
            if chunk.end > stop:
                batches = [each for each in batches if each.position < stop]
            start = min(chunk.end, stop)
            yield batches, start

    async def resolve(self, start: Start) -> Position:
        """Return the position of the first batch that a start includes, or one just below."""
        if isinstance(start, int):
            start = await self.publish_window(start)
        if isinstance(start, PublishWindow):
            found = await self._first_published(start)
        else:
            tail = Offset(0) if start.ledger < 0 else await self._log.tail()
            found = first_at_or_above(start.ledger, start.entry, tail)
        return max(found, Position(self._start, 0))

    async def publish_window(self, time_ms: int) -> PublishWindow:
        """Search the log for a time. The result is valid for all partitions of the topic."""
        # The log is ordered by append time, which only approximates the publish time.
        time = min(max(time_ms / 1000, _CLOCK_AHEAD_S), TIME_RANGE_US.stop // 10**6 - 3600)
        seek = partial(seek_stream, self._log, self._source.stream.id)
        start = await seek(time - _CLOCK_AHEAD_S)
        return PublishWindow(time_ms, start, await seek(time + _CLOCK_BEHIND_S))

    async def _first_published(self, window: PublishWindow) -> Position:
        time_ms, start, end = window
        async with aclosing(self.scan(Position(max(self._start, start), 0), end)) as lists:
            async for batches, _ in lists:
                for batch in batches:
                    if batch.publish_ms() >= time_ms:
                        return batch.position
        return Position(end, 0)

    async def compacted_view(self, horizon: Offset) -> CompactedView:
        """Read the partition up to an offset, and return its compacted view."""
        view = CompactedView(horizon, LastBatch(self._start))
        async with aclosing(self.scan(Position(self._start, 0), horizon)) as lists:
            async for batches, _ in lists:
                for batch in batches:
                    view.add(batch)
        return view

    async def last_message_id(self, view: CompactedView | None = None) -> MessageId:
        """Return the id of the last message below a fresh tail, or `EARLIEST` if there is none.

        A reader waits for this message, so the id must name one that it will receive.
        """
        last, tail = self._last if view is None else view.last, await self._log.tail()
        checked_until, position = last.checked_until, last.position
        found = await self._last_batch(checked_until, tail, view)
        if found is None and position is not None:
            # Retention or compaction may have removed the batch that was found earlier.
            found = await self._last_batch(self._start, Offset(position.offset + 1), view)
        if tail >= last.checked_until:
            last.checked_until, last.position = tail, None if found is None else found.position
        if found is None:
            return EARLIEST
        return found.last_id(found.mask if view is None else view.visible(found))

    async def _last_batch(
        self, start: Offset, end: Offset, view: CompactedView | None
    ) -> StoredBatch | None:
        """Search `[start, end)` backwards in growing windows, and bisect above the first match."""
        found, window, low, high = None, _FIRST_WINDOW, Position(start, 0), Position(end, 0)
        while low < high:
            first = max(low, Position(Offset(high.offset - window), 0))
            async with aclosing(self.scan(first, high)) as lists:
                async for batches, reached in lists:
                    visible = (b for b in reversed(batches) if view is None or view.visible(b))
                    if (batch := next(visible, None)) is not None:
                        found, low = batch, reached
                        window = max(_FIRST_WINDOW, (high.offset - low.offset) // 2)
                        break
                else:
                    high, window = first, 4 * window
        return found
