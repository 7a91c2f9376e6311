"""The sizes of the streams in the archive's files, and the starts that retention gives them.

Sizes are exact to one block. A size limit therefore keeps slightly more than it says.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import aclosing
from operator import itemgetter
from typing import NamedTuple

from corfu.formats.archive_results import ArchiveUsage, StreamUsage
from corfu.formats.compression import EntryCodec
from corfu.gateway.kafka.state.topics import stream_of
from corfu.messages import UNKNOWN_STREAM, AgesAre, PolicyOwner
from corfu.types import OFFSET_MAX, Offset, StreamId

from .catalog import Catalog, StreamIndex
from .data_file import Contents, RowRun, StreamRange
from .entries import describe
from .kafka_offsets import CheckpointReader
from .manifest import DataFile, PartitionKey
from .pacer import Pacer
from .partition_retention import PartitionRetention, limits_partitions
from .view import ArchiveView


def older_than(ages: AgesAre, age_s: int) -> Offset:
    """Return an offset below which every entry is at least `age_s` seconds old."""
    at = bisect_right(ages.samples, ages.now_ms - age_s * 1000, key=itemgetter(0))
    return ages.samples[at - 1][1] if at else Offset(0)


class Cutoffs(NamedTuple):
    """The log offsets below which retention deletes each stream, and partitions of some topics."""

    streams: dict[StreamId, Offset]
    partitions: dict[StreamId, dict[PartitionKey, Offset]]


def _without_copies(contents: Contents, stream: StreamId) -> StreamRange:
    """Return a stream's range, with a size that counts each record of a transaction once."""
    found, sizes = contents.streams[stream], contents.partition_bytes or {}
    copied = sum(e.copied for key, e in sizes.items() if e.copied and stream_of(key[0]) == stream)
    return StreamRange(found.first, found.last, max(1, found.size - copied))


class Inventory:
    """Which files have which streams, in one view. Every call may raise StoreError.

    Attributes:
        summaries: What each file holds.
        ranges: The files that have records of each stream, in the manifest's order.
    """

    def __init__(
        self, catalog: Catalog, codec: EntryCodec, view: ArchiveView, index: StreamIndex
    ) -> None:
        self.view = view
        self._catalog = catalog
        self._codec = codec
        self._pacer = Pacer()
        self._partitions = PartitionRetention(catalog, codec, view)
        self.summaries, self.ranges = index.summaries, index.ranges

    @classmethod
    async def of(cls, catalog: Catalog, codec: EntryCodec, view: ArchiveView) -> Inventory:
        """Return the inventory of a view."""
        return cls(catalog, codec, view, await catalog.index(view.manifest.files))

    async def _pace(self, ranges: int) -> None:
        """Let other tasks run now and then, since there may be a range for each stream and file."""
        if self._pacer.is_due(0, ranges):
            await asyncio.sleep(0)

    async def _block_ranges(self, file: DataFile, stream: StreamId) -> list[StreamRange]:
        blocks = await self._catalog.blocks(file)
        await self._pace(len(blocks))
        found = (block.contents.streams.get(stream) for block in blocks)
        return [each for each in found if each is not None]

    async def _bytes_of(
        self, stream: StreamId, ranges: Iterable[tuple[DataFile, StreamRange]], start: int, end: int
    ) -> int:
        size = 0
        for file, found in ranges:
            if start <= found.first and found.last < end:
                size += found.size
            elif start <= found.last and found.first < end:
                blocks = await self._block_ranges(file, stream)
                size += sum(each.share(start, end) for each in blocks)
        return size

    async def kept_bytes(self, stream: StreamId, start: int = 0, end: int = OFFSET_MAX) -> int:
        """Return the size of a stream's records in `[start, end)` that are not deleted."""
        start, ranges = max(start, self.view.start_of(stream)), self.ranges.get(stream, ())
        await self._pace(len(ranges))
        if start >= end:
            return 0
        size = await self._bytes_of(stream, ranges, start, end)
        if cutoffs := self.view.partition_cutoffs.get(stream):
            below_end = {key: min(end, cutoff) for key, cutoff in cutoffs.items()}
            # The difference of two estimates does not prove that nothing is kept.
            size = max(min(size, 1), size - await self._bytes_below(stream, below_end, start))
        return size

    async def _bytes_below(
        self, stream: StreamId, cutoffs: Mapping[PartitionKey, int], start: int
    ) -> int:
        """Return the size of a topic's records from `start` up to these cutoffs."""
        files = [file for file, _ in self.ranges.get(stream, ())]
        return sum([await self._partitions.bytes_below(f, stream, cutoffs, start) for f in files])

    async def dead_bytes(self, file: DataFile) -> int:
        """Return the size of a file's deleted records."""
        streams, size = self.summaries[file.name].streams, 0
        await self._pace(len(streams))
        if file.start < self.view.deleted_until:
            for stream, found in streams.items():
                if found.first < (start := self.view.start_of(stream)):
                    size += await self._bytes_of(stream, [(file, found)], 0, start)
                if cutoffs := self.view.partition_cutoffs.get(stream):
                    size += await self._partitions.bytes_below(file, stream, cutoffs, start)
        return size

    async def usage(self, cutoffs: Cutoffs) -> ArchiveUsage:
        """Return the size of each stream, and what these cutoffs would delete."""
        files, streams = self.view.manifest.files, []
        keys = {key for summary in self.summaries.values() for key in summary.partitions}
        generations = {stream_of(generation): generation for generation, _ in sorted(keys)}
        for stream in sorted(self.ranges):
            start = max(self.view.start_of(stream), cutoffs.streams.get(stream, Offset(0)))
            kept, due = await self.kept_bytes(stream), await self.kept_bytes(stream, 0, start)
            if new := cutoffs.partitions.get(stream):
                old = {key: self.view.cutoff_of(key) for key in new}
                due += await self._bytes_below(stream, new, start)
                due -= await self._bytes_below(stream, old, start)
            streams.append(StreamUsage(stream, kept, due, start, generations.get(stream, 0)))
        dead = sum([await self.dead_bytes(file) for file in files])
        sizes = await self._partitions.kept_sizes(files)
        partitions = tuple((*key, size) for key, size in sizes.items() if size)
        stored, end = sum(file.stored.size for file in files), self.view.status.archived
        return ArchiveUsage(len(files), stored, dead, tuple(streams), end, partitions)

    # Retention.

    async def cutoffs(self, ages: AgesAre, limit: Offset, checkpoints: CheckpointReader) -> Cutoffs:
        """Return the offsets below which retention deletes, at most `limit`."""
        view, retention = self.view, ages.retention
        states = [view.state_of(stream) for stream in self.ranges if stream != UNKNOWN_STREAM]
        sharing = [state.stream for state in states if state.policy.inherits]
        by_size = await self._start_of_newest(sharing, retention.size_bytes)
        if ages.protected_s:
            by_size = min(by_size, older_than(ages, ages.protected_s))
        shared = max(by_size, older_than(ages, retention.time_s) if retention.time_s else Offset(0))
        found: dict[StreamId, Offset] = {}
        partitions: dict[StreamId, dict[PartitionKey, Offset]] = {}
        checkpoint = await checkpoints.refresh() if any(map(limits_partitions, states)) else None
        for state in states:
            policy, cutoff = state.policy, shared
            if not policy.inherits:
                by_time = older_than(ages, policy.time_s) if policy.time_s else Offset(0)
                by_size = await self._start_of_newest(
                    [state.stream], policy.size_bytes, _without_copies
                )
                if limits_partitions(state):
                    files = [file for file, _ in self.ranges[state.stream]]
                    bound = limit if state.owner is PolicyOwner.TOPIC else min(limit, shared)
                    by_size, partitions[state.stream] = await self._partitions.cutoffs(
                        state, files, checkpoint, by_total=by_size, limit=bound
                    )
                cutoff = max(by_time, by_size)
            if state.owner is PolicyOwner.UNADOPTED:
                cutoff = min(cutoff, shared)
            found[state.stream] = min(cutoff, limit)
        if UNKNOWN_STREAM in self.ranges:
            found[UNKNOWN_STREAM] = min(shared, limit, self._lowest_own_cutoff(ages))
        return Cutoffs(found, partitions)

    def _lowest_own_cutoff(self, ages: AgesAre) -> Offset:
        """Return an offset below which every stream with its own policy would keep nothing."""
        own = [state.policy for state in self.view.states.values() if not state.policy.inherits]
        cutoffs = (older_than(ages, each.time_s) if each.time_s else Offset(0) for each in own)
        return min(cutoffs, default=OFFSET_MAX)

    async def _start_of_newest(
        self,
        streams: Collection[StreamId],
        wanted: int,
        range_of: Callable[[Contents, StreamId], StreamRange] = lambda each, s: each.streams[s],
    ) -> Offset:
        """Return an offset from which these streams have at least `wanted` bytes; else 0."""
        if not wanted:
            return Offset(0)
        by_file: dict[DataFile, list[StreamId]] = defaultdict(list)
        for stream in streams:
            for file, found in self.ranges[stream]:
                if found.last >= self.view.start_of(stream):
                    by_file[file].append(stream)
            await self._pace(len(self.ranges[stream]))
        # Everything that is counted begins at the result or later, even if files overlap.
        lowest = OFFSET_MAX
        for file in sorted(by_file, key=lambda file: -file.start):
            await self._pace(len(by_file[file]))
            ranges = [(s, range_of(self.summaries[file.name], s)) for s in by_file[file]]
            if self._intact_bytes(ranges) < wanted and all(self._intact_bytes([r]) for r in ranges):
                wanted, lowest = wanted - self._intact_bytes(ranges), file.start
                continue
            blocks, ranges = [block.contents for block in await self._catalog.blocks(file)], []
            for stream in by_file[file]:
                ranges += [(stream, range_of(b, stream)) for b in blocks if stream in b.streams]
                await self._pace(len(blocks))
            for stream, found in sorted(ranges, key=lambda each: -each[1].first):
                wanted -= self._intact_bytes([(stream, found)])
                lowest = min(lowest, found.first)
                if wanted <= 0:
                    return lowest
        return Offset(0)

    def _intact_bytes(self, ranges: Iterable[tuple[StreamId, StreamRange]]) -> int:
        return sum(found.size for each, found in ranges if found.first >= self.view.start_of(each))

    async def start_for(self, stream: StreamId, cutoff: Offset) -> Offset:
        """Return the offset after a stream's last record below `cutoff`, or else its present start.

        A reader from there on has missed nothing (rule `start-after-last-removed`).
        """
        start, undecided = self.view.start_of(stream), []
        await self._pace(len(self.ranges.get(stream, ())))
        for file, whole in self.ranges.get(stream, ()):
            if whole.first >= cutoff or whole.last < start:
                continue
            for found in [whole] if whole.last < cutoff else await self._block_ranges(file, stream):
                if found.first < cutoff:
                    start = max(
                        start, Offset((found.last if found.last < cutoff else found.first) + 1)
                    )
            undecided += [file] if whole.last >= cutoff else []
        if start >= cutoff or not undecided:
            return start
        runs = self._catalog.runs(undecided, lambda each: stream in each.streams, start, cutoff)
        async with aclosing(runs):
            async for run in runs:
                start = max([start, *(Offset(offset + 1) for offset in self._offsets(run, stream))])
        return start

    def _offsets(self, run: RowRun, stream: StreamId) -> Iterable[Offset]:
        if len(run.block.contents.streams) == 1:
            return run.offsets[-1:]
        return [row.offset for row in run.rows() if stream in dict(describe(row, self._codec)[0])]
