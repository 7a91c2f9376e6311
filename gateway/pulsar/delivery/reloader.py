"""Reads the batches of a subscription again, after they have left the cache."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from corfu.errors import CorfuError
from corfu.gateway.core.chunks import CACHE_S, CHUNK_BYTES
from corfu.gateway.pulsar.topics.batch_cache import BatchChunk
from corfu.gateway.pulsar.topics.batch_reader import BatchReader
from corfu.queues.read_planner import ReadPlanner
from corfu.types import Offset, Position

READ_AHEAD_S = CACHE_S / 2
"""Only the batches that are due within this time are worth reading ahead."""

_SCANS_MAX = 32


class BatchReloader:
    """Reads a missing entry together with those of the next batches, and skips the others."""

    def __init__(self, reader: BatchReader) -> None:
        self._reader = reader
        self._planner = ReadPlanner()
        self._scans = 1
        """How many scans like the latest ones add up to `CHUNK_BYTES`."""

    async def load(self, offset: Offset, upcoming: Iterable[Position]) -> BatchChunk:
        """Return a chunk that includes an offset. Raises the errors of a scan.

        `upcoming` has the next batches, in the order of their delivery.
        """
        ranks = {Position(offset, 0): 0}
        for each in upcoming:
            if self._reader.cached(each.offset) is None:
                ranks.setdefault(Position(each.offset, 0), len(ranks))
        # A scan may end early, so one must begin at the offset itself.
        scans = self._planner.group(each for each in ranks if each.offset >= offset)
        scans += self._planner.group(each for each in ranks if each.offset < offset)
        first, *others = sorted(scans, key=lambda scan: min(ranks[each] for each in scan))
        ahead = asyncio.gather(*map(self._read_ahead, others[: self._scans - 1]))
        chunk, sizes = await asyncio.gather(self._read(first), ahead)
        mean_bytes = (chunk.size_bytes + sum(sizes)) // (1 + len(sizes))
        self._scans = min(max(CHUNK_BYTES // mean_bytes, 1), _SCANS_MAX)
        return chunk

    async def _read_ahead(self, scan: Sequence[Position]) -> int:
        """Cache a scan's chunk, and return its size."""
        try:
            return (await self._read(scan)).size_bytes
        except CorfuError:
            # The subscription repeats this read, and reports its error, when it needs the batch.
            return CHUNK_BYTES

    async def _read(self, scan: Sequence[Position]) -> BatchChunk:
        start, end = scan[0].offset, Offset(scan[-1].offset + 1)
        chunk = await self._reader.chunk_at(start, self._reader.uncached_until(start, end))
        self._planner.on_read(chunk.end - chunk.start, chunk.size_bytes)
        return chunk
