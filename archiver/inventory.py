"""The sizes of the streams in the archive's files, and the starts that retention gives them.

Sizes are exact to one block. A size limit therefore keeps slightly more than it says.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from operator import itemgetter
from typing import NamedTuple

from corfu.formats.archive_results import ArchiveUsage, StreamUsage
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import NO_STREAM
from corfu.messages import UNKNOWN_STREAM, AgesAre, PolicyOwner
from corfu.types import OFFSET_MAX, Offset, StreamId

from .catalog import Catalog
from .data_file import Contents, DataBlock, RowRun, StreamRange
from .entries import describe
from .kafka_offsets import CheckpointReader
from .manifest import DataFile, PartitionKey
from .pacer import Pacer
from .partition_retention import PartitionRetention, limits_partitions
from .store import FileError
from .stream_index import DeadBytes, FileGroup, Indexer, StreamIndex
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


_RangeOf = Callable[[Contents, StreamId], StreamRange]


def _after_known_record(start: Offset, ranges: Iterable[StreamRange], cutoff: Offset) -> Offset:
    """Raise `start` past each first or last record of these ranges that is below `cutoff`."""
    known = (each.last if each.last < cutoff else each.first for each in ranges)
    return max([start, *(Offset(offset + 1) for offset in known if offset < cutoff)])


class Inventory:
    """Which files have which streams, in one view.

    What cannot be read is not counted, so retention keeps more of the streams of such a file.

    Attributes:
        groups: The files whose summaries are known, in log order.
        ranges: The groups that have records of each stream, in log order.
        failures: The files that were needed so far and could not be read.
    """

    def __init__(
        self,
        catalog: Catalog,
        codec: EntryCodec,
        view: ArchiveView,
        index: StreamIndex,
        failures: dict[DataFile, FileError],
    ) -> None:
        self.view = view
        self._catalog = catalog
        self._codec = codec
        self._pacer = Pacer()
        self.groups, self.ranges = index.groups, index.ranges
        self._unindexed = index.unreadable
        self.failures = failures
        failures.update(index.unreadable)
        self._partitions = PartitionRetention(catalog, codec, view, failures)

    @classmethod
    async def of(
        cls,
        indexer: Indexer,
        codec: EntryCodec,
        view: ArchiveView,
        failures: dict[DataFile, FileError],
    ) -> Inventory:
        """Return the inventory of a view, which adds to `failures`."""
        return cls(indexer.catalog, codec, view, await indexer.index(view.manifest.files), failures)

    async def _pace(self, ranges: int) -> None:
        """Let other tasks run now and then, since there may be a range for each stream and file."""
        if self._pacer.is_due(0, ranges):
            await asyncio.sleep(0)

    async def _split(self, group: FileGroup) -> AsyncIterator[FileGroup]:
        """Yield a group for each readable file of a group, newest first."""
        if len(group.files) == 1:
            yield group
            return
        files = sorted(group.files, key=lambda file: -file.start)
        async for file, found in self._catalog.summaries(files):
            if isinstance(found, FileError):
                self.failures[file] = found
            else:
                yield FileGroup((file,), found)
        await self._pace(len(files))

    async def _file_ranges(
        self, group: FileGroup, stream: StreamId
    ) -> list[tuple[DataFile, StreamRange]]:
        return [
            (each.files[0], each.contents.streams[stream])
            async for each in self._split(group)
            if stream in each.contents.streams
        ]

    async def _blocks(self, file: DataFile) -> Sequence[DataBlock]:
        """Return a file's blocks; none if it cannot be read."""
        try:
            blocks = await self._catalog.blocks(file)
        except FileError as error:
            self.failures[file] = error
            return ()
        await self._pace(len(blocks))
        return blocks

    async def _block_ranges(self, file: DataFile, stream: StreamId) -> list[StreamRange]:
        found = (block.contents.streams.get(stream) for block in await self._blocks(file))
        return [each for each in found if each is not None]

    def failure_of(self, stream: StreamId | None) -> FileError | None:
        """Return the failure of a file that may have a stream's records, or of any file."""
        own = (f for f in self.failures if stream is None or self._catalog.may_affect(f, stream))
        return next(map(self.failures.get, own), None)

    async def _bytes_of(
        self,
        stream: StreamId,
        ranges: Iterable[tuple[FileGroup, StreamRange]],
        start: int,
        end: int,
    ) -> int:
        size = 0
        for group, whole in ranges:
            if start <= whole.first and whole.last < end:
                size += whole.size
            elif start <= whole.last and whole.first < end:
                for file, found in await self._file_ranges(group, stream):
                    is_cut = found.first < start <= found.last or found.first < end <= found.last
                    blocks = await self._block_ranges(file, stream) if is_cut else []
                    size += sum(each.share(start, end) for each in blocks or [found])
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
        groups = [group for group, _ in self.ranges.get(stream, ())]
        return sum([await self._partitions.bytes_below(g, stream, cutoffs, start) for g in groups])

    async def dead_bytes(self) -> list[DeadBytes]:
        """Return the sizes of each file that has deleted records."""
        view, found = self.view, list[DeadBytes]()
        for group in self.groups:
            streams = group.contents.streams
            await self._pace(len(streams))
            if not view.has_deleted(group.contents):
                continue
            # Starts only rise, so their sum changes whenever one of them does.
            starts = sum(
                min(max(view.start_of(s), r.first), r.last + 1) for s, r in streams.items()
            )
            cutoffs = (own.values() for s, own in view.partition_cutoffs.items() if s in streams)
            key = starts, sum(min(at, group.contents.last + 1) for own in cutoffs for at in own)
            if (cached := group.dead) is None or cached[0] != key:
                cached = key, [await self._dead_bytes(each) async for each in self._split(group)]
                group.dead = cached if self.failures.keys().isdisjoint(group.files) else None
            found += [each for each in cached[1] if each.dead]
        return found

    async def _dead_bytes(self, single: FileGroup) -> DeadBytes:
        streams, dead = single.contents.streams, 0
        await self._pace(len(streams))
        for stream, found in streams.items():
            if found.first < (start := self.view.start_of(stream)):
                dead += await self._bytes_of(stream, [(single, found)], 0, start)
            if cutoffs := self.view.partition_cutoffs.get(stream):
                dead += await self._partitions.bytes_below(single, stream, cutoffs, start)
        total = sum(found.size for found in streams.values())
        return DeadBytes(single.files[0], dead, total, self.view.has_kept(single.contents))

    def _estimates(self) -> dict[StreamId, int]:
        """Divide the size of each file without a summary evenly among its streams."""
        sizes = defaultdict[StreamId, int](int)
        for file, error in self._unindexed.items():
            if (outline := self._catalog.known_outline(file)) is None:
                raise error
            for stream in (streams := list(outline.stream_ids())):
                if file.end > self.view.start_of(stream):
                    sizes[stream] += file.footer_at // len(streams)
        return sizes

    async def usage(self, cutoffs: Cutoffs) -> ArchiveUsage:
        """Return the size of each stream, and what these cutoffs would delete."""
        files, streams, estimates = self.view.manifest.files, [], self._estimates()
        keys = {key for group in self.groups for key in group.contents.partitions}
        generations = {stream_of(generation): generation for generation, _ in sorted(keys)}
        for stream in sorted({*self.ranges, *estimates}):
            start = max(self.view.start_of(stream), cutoffs.streams.get(stream, Offset(0)))
            kept, due = await self.kept_bytes(stream), await self.kept_bytes(stream, 0, start)
            if new := cutoffs.partitions.get(stream):
                old = {key: self.view.cutoff_of(key) for key in new}
                due += await self._bytes_below(stream, new, start)
                due -= await self._bytes_below(stream, old, start)
            kept += estimates.get(stream, 0)
            streams.append(StreamUsage(stream, kept, due, start, generations.get(stream, 0)))
        dead = sum(each.dead for each in await self.dead_bytes())
        sizes = await self._partitions.kept_sizes(self.groups)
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
                    groups = [group for group, _ in self.ranges[state.stream]]
                    bound = limit if state.owner is PolicyOwner.TOPIC else min(limit, shared)
                    by_size, partitions[state.stream] = await self._partitions.cutoffs(
                        state, groups, checkpoint, by_total=by_size, limit=bound
                    )
                    if self.failure_of(state.stream):
                        # The unreadable file may have the only records of a quiet partition.
                        by_size = Offset(0)
                cutoff = max(by_time, by_size)
            if state.owner is PolicyOwner.UNADOPTED:
                cutoff = min(cutoff, shared)
            if state.stream not in view.states:
                # The leader cannot trim a stream that was removed before the archive existed.
                cutoff = max(cutoff, view.state_of(NO_STREAM).trimmed_until)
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
        range_of: _RangeOf = lambda each, stream: each.streams[stream],
    ) -> Offset:
        """Return an offset from which these streams have at least `wanted` bytes; else 0."""
        if not wanted:
            return Offset(0)
        by_group: dict[FileGroup, list[StreamId]] = defaultdict(list)
        for stream in streams:
            for group, found in self.ranges[stream]:
                if found.last >= self.view.start_of(stream):
                    by_group[group].append(stream)
            await self._pace(len(self.ranges[stream]))
        # Everything that is counted begins at the result or later, even if files overlap.
        lowest = OFFSET_MAX
        for group in sorted(by_group, key=lambda group: -group.start):
            size, first = await self._newest_in(group, by_group[group], wanted, range_of)
            wanted, lowest = wanted - size, min(lowest, first)
            if wanted <= 0:
                return lowest
        return Offset(0)

    async def _newest_in(
        self, group: FileGroup, streams: list[StreamId], wanted: int, range_of: _RangeOf
    ) -> tuple[int, Offset]:
        """Count a group's newest records up to `wanted` bytes. Return their size and start."""
        await self._pace(len(streams))
        ranges = [(s, range_of(group.contents, s)) for s in streams if s in group.contents.streams]
        ranges = [(s, r) for s, r in ranges if r.last >= self.view.start_of(s)]
        if self._intact_bytes(ranges) < wanted and all(self._intact_bytes([r]) for r in ranges):
            return self._intact_bytes(ranges), group.start if ranges else OFFSET_MAX
        size, lowest = 0, OFFSET_MAX
        if len(group.files) > 1:
            async for single in self._split(group):
                if size < wanted:
                    more, first = await self._newest_in(single, streams, wanted - size, range_of)
                    size, lowest = size + more, min(lowest, first)
            return size, lowest
        blocks = [block.contents for block in await self._blocks(group.files[0])]
        blocks, ranges = blocks or [group.contents], []
        for stream in streams:
            ranges += [(stream, range_of(b, stream)) for b in blocks if stream in b.streams]
            await self._pace(len(blocks))
        for stream, found in sorted(ranges, key=lambda each: -each[1].first):
            if size < wanted:
                size, lowest = size + self._intact_bytes([(stream, found)]), found.first
        return size, lowest

    def _intact_bytes(self, ranges: Iterable[tuple[StreamId, StreamRange]]) -> int:
        return sum(found.size for each, found in ranges if found.first >= self.view.start_of(each))

    async def start_for(self, stream: StreamId, cutoff: Offset) -> Offset:
        """Return the offset after a stream's last record below `cutoff`, or else its present start.

        A reader from there on has missed nothing (rule `start-after-last-removed`).
        """
        start, ranges = self.view.start_of(stream), self.ranges.get(stream, ())
        await self._pace(len(ranges))
        start = _after_known_record(start, (whole for _, whole in ranges), cutoff)
        for group, whole in ranges:
            if whole.first < cutoff <= whole.last and start < cutoff:
                for file, found in await self._file_ranges(group, stream):
                    start = _after_known_record(start, [found], cutoff)
                    if found.first < cutoff <= found.last:
                        start = await self._start_within(file, stream, start, cutoff)
        return start

    async def _start_within(
        self, file: DataFile, stream: StreamId, start: Offset, cutoff: Offset
    ) -> Offset:
        start = _after_known_record(start, await self._block_ranges(file, stream), cutoff)
        if start >= cutoff:
            return start
        runs = self._catalog.runs([file], lambda each: stream in each.streams, start, cutoff)
        try:
            async with aclosing(runs):
                async for run in runs:
                    start = max([start, *(Offset(at + 1) for at in self._offsets(run, stream))])
        except FileError as error:
            self.failures[file] = error
        return start

    def _offsets(self, run: RowRun, stream: StreamId) -> Iterable[Offset]:
        if len(run.block.contents.streams) == 1:
            return run.offsets[-1:]
        return [row.offset for row in run.rows() if stream in dict(describe(row, self._codec)[0])]
