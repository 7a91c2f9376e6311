"""Chunks of a stream's decoded entries, and the cache in which a gateway's readers share them."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import AsyncGenerator, Callable, Hashable, Iterable
from contextlib import aclosing
from itertools import takewhile
from operator import attrgetter
from typing import Generic, Protocol, TypeVar

from corfu.api.backend import KEPT, FollowerHandle
from corfu.client.log_client import LogClient
from corfu.errors import TrimmedError
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.places import end_of, time_us
from corfu.types import Offset, Position, State, StreamId

from .cache_lease import RENEWAL_S, CacheLease, CacheVersion
from .tasks import LOG, run_periodically

CACHE_BYTES = 128 << 20
CACHE_S = 10.0
"""A chunk is dropped after this time, because retention or compaction may delete its records."""

CHUNK_BYTES = 4 << 20
"""A chunk ends with the entry or the Kafka batch that takes it beyond this size."""

_LARGE_CHUNK_BYTES, _PAUSE_S = 16 << 20, 0.005
"""After a chunk of this size, nothing is decoded for this time."""

_START = attrgetter("start")


class ChunkBounds(Protocol):
    """All records of one stream at the positions `[start, end)`, and their size in memory.

    Only an entry of Kafka batches is divided among chunks, because it can expand to gigabytes.
    """

    start: Position
    end: Position
    size_bytes: int


C = TypeVar("C", bound=ChunkBounds)


class ChunkStore(ABC, Generic[C]):
    """Keeps the newest chunks, under a key for their stream.

    Attributes:
        lease: Reports which chunks may have deleted records. The owner runs `renew_lease`.
        size_bytes: The approximate memory of the cached chunks.
        lost_entries: How often a read has skipped an offset without an intact copy.
    """

    def __init__(self, log: LogClient, bytes_max: int = CACHE_BYTES) -> None:
        self.lease = CacheLease(log)
        self.size_bytes = self.lost_entries = 0
        self._log = log
        self._now = log.internals.now
        self._version = self.lease.version()
        """No cached chunk was stale at this version."""
        self._bytes_max = bytes_max
        self._by_key: dict[Hashable, list[C]] = {}
        """Sorted by start. Chunks may overlap."""
        self._by_age: deque[tuple[float, Hashable, C]] = deque()
        self._decoding = asyncio.Lock()

    async def decode(self, fill: Callable[[], C]) -> C:
        """Return the chunk that `fill` decodes, when it is the caller's turn.

        The pause after a large chunk lets its readers deliver it, so that few exist at once.
        """
        async with self._decoding:
            chunk = fill()
            if chunk.size_bytes >= _LARGE_CHUNK_BYTES:
                await asyncio.sleep(_PAUSE_S)
        return chunk

    @abstractmethod
    def _has_scans(self) -> bool:
        """Return True if a scan is open, whose records need the lease too."""

    async def renew_lease(self) -> None:
        """Renew the lease until cancelled, but only while it is needed: that takes a quorum."""

        async def renew() -> None:
            if self._by_age or self._has_scans():
                await self.lease.renew()

        await run_periodically(self._log, RENEWAL_S, renew, "renew the cache's lease")

    def find(self, key: Hashable, position: Position) -> C | None:
        """Return a cached chunk that includes a position, or None."""
        self.evict()
        chunks = self._by_key.get(key, [])
        after = bisect_right(chunks, position, key=_START)
        return chunks[after - 1] if after and position < chunks[after - 1].end else None

    def gap_end(self, key: Hashable, position: Position, end: Offset) -> Offset:
        """Return the offset up to which to read for the next cached chunk, but at most `end`."""
        chunks = self._by_key.get(key, [])
        after = bisect_right(chunks, position, key=_START)
        return min(end, end_of(chunks[after].start)) if after < len(chunks) else end

    def add(self, key: Hashable, chunk: C, version: CacheVersion) -> bool:
        """Cache a chunk, whose size must not change afterwards. Return False if it is stale.

        `version` is that at the start of its scan, which may have read ahead.
        """
        self._drop_stale()
        if self.lease.is_stale(version, chunk.start.offset):
            return False
        insort(self._by_key.setdefault(key, []), chunk, key=_START)
        self._by_age.append((self._now(), key, chunk))
        self.size_bytes += chunk.size_bytes
        self.evict()
        return True

    def evict(self) -> None:
        """Drop the stale chunks, and the oldest ones beyond the limits of age and size.

        The newest chunk may exceed the size, or its readers would decode it for each delivery.
        """
        if self._by_age:
            self._drop_stale()
        by_age, oldest = self._by_age, self._now() - CACHE_S
        while by_age and (
            (self.size_bytes > self._bytes_max and len(by_age) > 1) or by_age[0][0] < oldest
        ):
            _, key, chunk = by_age.popleft()
            self._remove(key, chunk)

    def _drop_stale(self) -> None:
        if (version := self.lease.version()) is not self._version:
            before, self._by_age = self._by_age, deque()
            for added_at, key, chunk in before:
                if self.lease.is_stale(self._version, chunk.start.offset):
                    self._remove(key, chunk)
                else:
                    self._by_age.append((added_at, key, chunk))
            self._version = version

    def _remove(self, key: Hashable, chunk: C) -> None:
        chunks = self._by_key[key]
        del chunks[chunks.index(chunk, bisect_left(chunks, chunk.start, key=_START))]
        self.size_bytes -= chunk.size_bytes
        if not chunks:
            del self._by_key[key]

    def count_lost(self, value: Value) -> None:
        """Count skipped offsets that have no intact copy, and log that at growing intervals."""
        before, self.lost_entries = self.lost_entries, self.lost_entries + value.offset_count
        if self.lost_entries.bit_length() > before.bit_length():
            LOG.warning("a reader has skipped the lost offset %d", value.offset)


async def seek_stream(log: LogClient, stream: StreamId, time: float) -> Offset:
    """Like `Log.seek` for the reader of a stream. See `Scanner.seek_streams`."""
    internals = log.internals
    return await internals.scanner.seek_streams((stream,), time_us(time), internals.deadline(None))


async def scan_kept(
    log: LogClient,
    streams: Iterable[StreamId],
    start: Offset,
    end: Offset | None,
    *,
    waits: bool = True,
    handle: FollowerHandle | None = None,
) -> AsyncGenerator[list[Value], None]:
    """Yield the values of `[start, end)` that may have records of some streams.

    Without an end, it follows the log. The last value of each list is the last offset that has been
    scanned. A range of trimmed offsets is represented by one TRIMMED value at its end. Unless it
    `waits`, it ends before an offset that a writer of these streams is known to hold. With a
    `handle`, a follow seldom reports its progress while the handle's stream is idle.
    """
    only = Filter(frozenset(streams), lists_open=not waits)
    rules = KEPT._replace(handle=handle)
    while end is None or start < end:
        try:
            scan = log.internals.scanner.joined_scan(
                start, end, log.internals.timeout_s, only, rules
            )
            async with aclosing(scan):
                async for values in scan:
                    final = values if waits else list(takewhile(_is_final, values))
                    if final:
                        start = Offset(final[-1].offset + 1)
                        yield final
                    if len(final) < len(values):
                        if start < (held := values[len(final)].offset):
                            yield [Value(Offset(held - 1), State.JUNK)]
                        return
            reached, state = start if end is None else end, State.JUNK
        except TrimmedError as error:
            if error.stream is not None:
                # Other partitions or streams may keep earlier records. A new scan returns them.
                continue
            reached = error.trim_mark if end is None else min(error.trim_mark, end)
            state = State.TRIMMED
        if reached > start:
            yield [Value(Offset(reached - 1), state)]
            start = reached


def _is_final(value: Value) -> bool:
    return value.state is not State.EMPTY
