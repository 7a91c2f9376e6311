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

    async def load(self, position: Position, upcoming: Iterable[Position]) -> BatchChunk:
        """Return a chunk that includes a position. Raises the errors of a scan.

        `upcoming` has the next batches, in the order of their delivery.
        """
        by_offset = {position.offset: position}
        for each in upcoming:
            if each.offset not in by_offset and self._reader.cached(each) is None:
                by_offset[each.offset] = each
        ranks = {each: rank for rank, each in enumerate(by_offset.values())}
        # A scan may end early, so one must begin at the position itself.
        scans = self._planner.group(each for each in ranks if each >= position)
        scans += self._planner.group(each for each in ranks if each < position)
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
        start, end = scan[0], Offset(scan[-1].offset + 1)
        chunk = await self._reader.chunk_at(start, self._reader.uncached_until(start, end))
        self._planner.on_read(max(1, chunk.end.offset - chunk.start.offset), chunk.size_bytes)
        return chunk
