"""The sizes of the streams in the archive's files, and the starts that retention gives them.

Sizes are exact to one block. A size limit therefore keeps slightly more than it says.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

from corfu.archiver.files.ages import older_than
from corfu.archiver.files.data_file import Contents, RowRun, StreamRange
from corfu.archiver.files.entries import describe
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.stream_index import (
    DeadBytes,
    DeadSummary,
    FileGroup,
    IndexCursor,
    Indexer,
    StreamIndex,
)
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.formats.archive_results import ArchiveUsage, StreamUsage
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import NO_STREAM
from corfu.formats.stream_totals import ESTIMATED
from corfu.messages import UNKNOWN_STREAM, AgesAre, PolicyOwner
from corfu.types import OFFSET_MAX, Offset, Range, StreamId

from .kafka_offsets import CheckpointReader
from .native_search import NativeSearch, Scope
from .partition_retention import PartitionRetention, limits_partitions
from .partition_search import PartitionSearch, Visit

_FINISHED_AGE_S_MIN = 10
"""Younger finished records cause no eviction, since that affects all readers."""


class Cutoffs(NamedTuple):
    """The log offsets below which retention deletes each stream, and partitions of some topics."""

    streams: dict[StreamId, Offset]
    partitions: dict[StreamId, dict[PartitionKey, Offset]]


_RangeOf = Callable[[Contents, StreamId], StreamRange]


def _expired_until(ages: AgesAre, time_s: int) -> Offset:
    """Return the offset below which a limit by time deletes. A limit of 0 deletes nothing."""
    return older_than(ages, time_s) if time_s else Offset(0)


def _after_known_record(start: Offset, ranges: Iterable[StreamRange], cutoff: Offset) -> Offset:
    """Raise `start` past each first or last record of these ranges that is below `cutoff`."""
    known = (each.last if each.last < cutoff else each.first for each in ranges)
    return max([start, *(Offset(offset + 1) for offset in known if offset < cutoff)])


class Inventory:
    """Which files have which streams, in one view.

    What cannot be read is not counted, so retention keeps more of the streams of such a file.

    Attributes:
        ranges: The range of each stream in all files whose summaries are known.
        unindexed: The other files, with the reason.
        failures: The files that were needed so far and could not be read.
    """

    def __init__(
        self,
        indexer: Indexer,
        codec: EntryCodec,
        view: ArchiveView,
        index: StreamIndex,
        failures: dict[DataFile, FileError],
    ) -> None:
        self.view = view
        self._indexer, self._catalog = indexer, indexer.catalog
        self._codec = codec
        self._pacer = Pacer()
        self._root, self.ranges = index.root, index.root.contents.streams
        self.unindexed = index.unreadable
        self.failures = failures
        failures.update(index.unreadable)
        self._cursor = IndexCursor(indexer, failures)
        self._partitions = PartitionRetention(self._cursor, codec, view, self._root, failures)

    @classmethod
    async def of(
        cls,
        indexer: Indexer,
        codec: EntryCodec,
        view: ArchiveView,
        failures: dict[DataFile, FileError],
    ) -> Inventory:
        """Return the inventory of a view, which adds to `failures`."""
        return cls(indexer, codec, view, await indexer.index(view.manifest.files), failures)

    @property
    def planning_size(self) -> int:
        """The number of ranges that a query for each stream visits, roughly."""
        group, size = self._root, len(self.ranges)
        while group.parts:
            size += sum(len(part.contents.streams) for part in group.parts)
            group = max(group.parts, key=lambda part: part.memory_bytes)
        return size

    async def _pace(self, ranges: int) -> None:
        """Let other tasks run now and then, since there may be a range for each stream and file."""
        if self._pacer.is_due(0, ranges):
            await asyncio.sleep(0)

    async def _parts(self, group: FileGroup) -> Sequence[FileGroup]:
        await self._pace(len(parts := await self._cursor.parts_of(group)))
        return parts

    async def _divided(
        self, group: FileGroup, stream: StreamId, *offsets: int
    ) -> list[tuple[DataFile | None, StreamRange]]:
        """Return a stream's ranges in the largest groups that none of the offsets divides.

        A range that is divided all the same is that of a single file, which is returned with it.
        """
        if (whole := group.contents.streams.get(stream)) is None:
            return []
        if not any(whole.first < offset <= whole.last for offset in offsets):
            return [(None, whole)]
        if group.is_file:
            return [(group.files[0], whole)]
        parts = await self._parts(group)
        return [each for part in parts for each in await self._divided(part, stream, *offsets)]

    async def _blocks(self, file: DataFile, stream: StreamId) -> Collection[Contents]:
        """Return a stream's blocks in a file; none if it cannot be read."""
        await self._pace(len(blocks := await self._cursor.blocks_of(file, stream)))
        return blocks.values()

    async def _block_ranges(self, file: DataFile, stream: StreamId) -> list[StreamRange]:
        return [block.streams[stream] for block in await self._blocks(file, stream)]

    async def may_have_records(self, stream: StreamId, start: Offset) -> bool:
        """Return False if the rows from `start` on have nothing for a stream's native readers."""
        if (found := self.ranges.get(stream)) is None or found.last < start:
            return False
        if not self.may_have_transactions(stream):
            return True
        return (await self.native_ends(stream, {None: Range(start, OFFSET_MAX)}))[None] > start

    def may_have_transactions(self, stream: StreamId) -> bool:
        """Return True if a stream has markers, copies, or more Kafka offsets than records."""
        contents, keys = self._root.contents, self.partitions_of(stream)
        sizes = filter(None, map((contents.partition_bytes or {}).get, keys))
        offsets = sum(e.end - e.offset for e in filter(None, map(contents.partitions.get, keys)))
        return offsets > self.ranges[stream].records or any(each.copied for each in sizes)

    async def native_ends(
        self, stream: StreamId, ranges: Mapping[Scope, Range]
    ) -> dict[Scope, Offset]:
        """Return the result of a `NativeSearch` in all files."""
        search = NativeSearch(self._cursor, self._codec, self.failures, stream, ranges)
        await search.run(self._root)
        return search.ends

    async def streams_with_tombstones(self) -> set[StreamId]:
        """Return the streams that may have a tombstone that a compaction has kept."""
        found, groups = set[StreamId](), [self._root]
        while groups:
            if not (group := groups.pop()).contents.has_tombstones:
                continue
            if not group.is_file:
                groups += await self._parts(group)
                continue
            for stream in group.contents.streams.keys() - found:
                if any(each.has_tombstones for each in await self._blocks(group.files[0], stream)):
                    found.add(stream)
        return found

    @property
    def has_partition_sizes(self) -> bool:
        """Whether the index has the sizes of partitions in all files."""
        return self._root.contents.partition_bytes is not None

    def partitions_of(self, stream: StreamId) -> set[PartitionKey]:
        """Return a stream's partitions in all files whose summaries are known."""
        return self._partitions.keys_of(stream)

    async def search_partitions(
        self, keys: set[PartitionKey], visit: Visit, *, newest_first: bool = False
    ) -> None:
        """Run a `PartitionSearch` in all files."""
        search = PartitionSearch(
            self._cursor, self._codec, self.failures, visit, newest_first=newest_first
        )
        await search.run(self._root, keys)

    def failure_of(self, stream: StreamId | None) -> FileError | None:
        """Return the failure of a file that may have a stream's records, or of any file."""
        own = (f for f in self.failures if stream is None or self._catalog.may_affect(f, stream))
        return next(map(self.failures.get, own), None)

    async def _bytes_of(self, stream: StreamId, within: FileGroup, start: int, end: int) -> int:
        size = 0
        await self._pace(1)
        for file, whole in await self._divided(within, stream, start, end):
            blocks = [] if file is None else await self._block_ranges(file, stream)
            size += sum(each.share(start, end) for each in blocks or [whole])
        return size

    async def kept_bytes(self, stream: StreamId, start: int = 0, end: int = OFFSET_MAX) -> int:
        """Return the size of a stream's records in `[start, end)` that are not deleted."""
        if (start := max(start, self.view.start_of(stream))) >= end:
            return 0
        size = await self._bytes_of(stream, self._root, start, end)
        if cutoffs := self.view.partition_cutoffs.get(stream):
            below_end = {key: min(end, cutoff) for key, cutoff in cutoffs.items()}
            # The difference of two estimates does not prove that nothing is kept.
            size = max(min(size, 1), size - await self._bytes_below(stream, below_end, start))
        return size

    async def _bytes_below(
        self, stream: StreamId, cutoffs: Mapping[PartitionKey, int], start: int
    ) -> int:
        """Return the size of a topic's records from `start` up to these cutoffs."""
        return await self._partitions.bytes_below(self._root, stream, cutoffs, start)

    async def dead_bytes(
        self, share_min: float, is_due: Callable[[Contents], bool] = lambda _: False
    ) -> list[DeadBytes]:
        """Return the sizes of the files of which at least `share_min` is deleted, in log order.

        Files without a kept record count as an infinite share. Any other file with deleted records
        is included if it `is_due`, which must then also hold for each group that has the file.
        """

        async def within(group: FileGroup) -> list[DeadBytes]:
            summary = await self._dead_summary(group)
            if not summary.dead or (summary.share_max < share_min and not is_due(group.contents)):
                return []
            if group.parts:
                return [each for part in group.parts for each in await within(part)]
            if group.is_file:
                return list(summary.files)
            below = [each.file for each in summary.files if each.share < share_min]
            due = set[DataFile]()
            if below and is_due(group.contents):
                singles = self._indexer.single_files(below, self.failures)
                due = {each.files[0] async for each in singles if is_due(each.contents)}
            found = (each for each in summary.files if each.share >= share_min or each.file in due)
            return sorted(found, key=lambda each: each.file.start)

        return await within(self._root)

    async def _dead_summary(self, group: FileGroup) -> DeadSummary:
        view, contents, streams = self.view, group.contents, group.contents.streams
        await self._pace(len(streams))
        if not view.has_deleted(contents):
            return DeadSummary()
        # Starts only rise, so their sum changes whenever one of them does.
        is_trimmed = contents.first < view.status.log_start
        starts = sum(
            min(max(0, view.start_of(s) - streams[s].first), streams[s].last + 1 - streams[s].first)
            for s in (streams if is_trimmed else streams.keys() & view.states.with_start)
        )
        cutoffs = (
            max(0, min(at, r.last + 1) - r.first)
            for stream, own in view.partition_cutoffs.items()
            if (r := streams.get(stream)) and view.start_of(stream) <= r.last
            for at in own.values()
        )
        key = starts, sum(cutoffs)
        if group.dead is not None and group.dead[0] == key:
            return group.dead[1]
        if group.is_file:
            file = await self._dead_bytes(group)
            files = (file,) if file.dead else ()
            summary = DeadSummary(file.dead, file.share, files, file.file not in self.failures)
        else:
            groups = self._indexer.cached_parts_or_files(group, self.failures)
            parts = [await self._dead_summary(part) async for part in groups]
            has_failed = self.failures and not self.failures.keys().isdisjoint(group.files)
            summary = DeadSummary(
                sum(part.dead for part in parts),
                max((part.share_max for part in parts), default=0.0),
                tuple(each for part in parts for each in part.files) if group.files else (),
                is_complete=not has_failed and all(part.is_complete for part in parts),
            )
        group.dead = (key, summary) if summary.is_complete else None
        return summary

    async def _dead_bytes(self, single: FileGroup) -> DeadBytes:
        streams, dead = single.contents.streams, 0
        await self._pace(len(streams))
        for stream, found in streams.items():
            if found.first < (start := self.view.start_of(stream)):
                dead += await self._bytes_of(stream, single, 0, start)
            if cutoffs := self.view.partition_cutoffs.get(stream):
                dead += await self._partitions.bytes_below(single, stream, cutoffs, start)
        total = sum(found.size for found in streams.values())
        return DeadBytes(single.files[0], dead, total, self.view.has_kept(single.contents))

    def _estimates(self) -> dict[StreamId, int]:
        """Divide the size of each file without a summary evenly among its streams."""
        sizes = defaultdict[StreamId, int](int)
        for file, error in self.unindexed.items():
            if (outline := self._catalog.known_outline(file)) is None:
                raise error
            for stream in (streams := list(outline.stream_ids())):
                if file.end > self.view.start_of(stream):
                    sizes[stream] += file.footer_at // len(streams)
        return sizes

    def _total_of(self, stream: StreamId, kept_bytes: int) -> tuple[int, int, int] | None:
        """Return `StreamUsage.total`. Deleted and uncounted rows are assumed to be average."""
        if (found := self.ranges.get(stream)) is None or not found.counted_size:
            return None
        is_whole = found.first >= self.view.start_of(stream)
        if is_whole and kept_bytes == found.size == found.counted_size:
            return found.flags, found.records, found.value_bytes
        share = kept_bytes / found.counted_size
        return ESTIMATED, math.ceil(found.records * share), round(found.value_bytes * share)

    async def usage(self, cutoffs: Cutoffs) -> ArchiveUsage:
        """Return the size of each stream, and what these cutoffs would delete."""
        files, streams, estimates = self.view.manifest.files, [], self._estimates()
        keys = self._root.contents.partitions
        generations = {stream_of(generation): generation for generation, _ in sorted(keys)}
        for stream in sorted({*self.ranges, *estimates}):
            start = max(self.view.start_of(stream), cutoffs.streams.get(stream, Offset(0)))
            kept, due = await self.kept_bytes(stream), await self.kept_bytes(stream, 0, start)
            if new := cutoffs.partitions.get(stream):
                old = {key: self.view.cutoff_of(key) for key in new}
                due += await self._bytes_below(stream, new, start)
                due -= await self._bytes_below(stream, old, start)
            kept += estimates.get(stream, 0)
            total = self._total_of(stream, kept)
            streams.append(StreamUsage(stream, kept, due, start, generations.get(stream, 0), total))
        dead = (await self._dead_summary(self._root)).dead
        sizes = await self._partitions.kept_sizes()
        partitions = tuple((*key, size) for key, size in sizes.items() if size)
        stored, end = files.size, self.view.status.archived
        return ArchiveUsage(len(files), stored, dead, tuple(streams), end, partitions)

    # Retention.

    async def cutoffs(
        self,
        ages: AgesAre,
        limit: Offset,
        checkpoints: CheckpointReader,
        finished: Mapping[StreamId, Offset],
        *,
        of_all_streams: bool = False,
    ) -> Cutoffs:
        """Return the offsets below which retention deletes, at most `limit`.

        Without `of_all_streams`, a stream may be left out if it has no row below its offset.
        """
        view, shared = self.view, await self._shared_cutoff(ages)
        streams = self.ranges.keys() if of_all_streams else self._may_expire(ages, shared)
        states = [view.state_of(stream) for stream in sorted(streams) if stream != UNKNOWN_STREAM]
        found: dict[StreamId, Offset] = {}
        partitions: dict[StreamId, dict[PartitionKey, Offset]] = {}
        limited = (state for state in states if state.policy.size_bytes)
        checkpoint = await checkpoints.refresh() if any(map(limits_partitions, limited)) else None
        for state in states:
            policy = state.policy
            cutoff = shared if policy.inherits else _expired_until(ages, policy.time_s)
            if not policy.inherits and policy.size_bytes:
                by_size = await self._start_of_newest(
                    [state.stream], policy.size_bytes, self._without_copies
                )
                if limits_partitions(state):
                    bound = limit if state.owner is PolicyOwner.TOPIC else min(limit, shared)
                    by_size, own = await self._partitions.cutoffs(
                        state, checkpoint, by_total=by_size, limit=bound
                    )
                    partitions[state.stream] = own
                    if self.failure_of(state.stream):
                        # The unreadable file may have the only records of a quiet partition.
                        by_size = Offset(0)
                cutoff = max(cutoff, by_size)
            if policy.deletes_finished:
                due = max(older_than(ages, _FINISHED_AGE_S_MIN), view.status.trim_mark)
                cutoff = max(cutoff, min(finished.get(state.stream, Offset(0)), due))
            if state.owner is PolicyOwner.UNADOPTED:
                cutoff = min(cutoff, shared)
            if state.stream not in view.states:
                # The leader cannot trim a stream that was removed before the archive existed.
                cutoff = max(cutoff, view.state_of(NO_STREAM).trimmed_until)
            found[state.stream] = min(cutoff, limit)
        if UNKNOWN_STREAM in self.ranges:
            found[UNKNOWN_STREAM] = min(shared, limit, self._lowest_own_cutoff(ages))
        return Cutoffs(found, partitions)

    async def _shared_cutoff(self, ages: AgesAre) -> Offset:
        """Return the offset below which the log's retention deletes the streams that inherit it."""
        retention, by_size = ages.retention, Offset(0)
        if retention.size_bytes:
            own = self.view.states.select(lambda state: not state.policy.inherits)
            sharing = sorted(self.ranges.keys() - own - {UNKNOWN_STREAM})
            by_size = await self._start_of_newest(sharing, retention.size_bytes)
        if ages.protected_s:
            by_size = min(by_size, older_than(ages, ages.protected_s))
        return max(by_size, _expired_until(ages, retention.time_s))

    def _may_expire(self, ages: AgesAre, shared: Offset) -> set[StreamId]:
        """Return the streams that retention must examine. An age needs only the older files."""
        states, found = self.view.states, set[StreamId]()
        for key, streams in states.by_policy.items():
            policy = key.policy
            if policy.size_bytes or policy.deletes_finished:
                found |= self.ranges.keys() & streams
            else:
                cutoff = shared if policy.inherits else _expired_until(ages, policy.time_s)
                for group in self._root.groups_below(cutoff):
                    found |= group.contents.streams.keys() & streams
        trimmed_until = self.view.state_of(NO_STREAM).trimmed_until
        for group in self._root.groups_below(max(shared, trimmed_until)):
            found |= set(group.contents.streams).difference(states)
        return found

    def _without_copies(self, contents: Contents, stream: StreamId) -> StreamRange:
        """Return a stream's range, with a size that counts each record of a transaction once."""
        found, sizes = contents.streams[stream], contents.partition_bytes or {}
        copied = sum(sizes[key].copied for key in sizes.keys() & self.partitions_of(stream))
        return StreamRange(found.first, found.last, max(1, found.size - copied))

    def _lowest_own_cutoff(self, ages: AgesAre) -> Offset:
        """Return an offset below which every stream with its own policy would keep nothing."""
        own = [key.policy for key in self.view.states.by_policy if not key.policy.inherits]
        return min((_expired_until(ages, each.time_s) for each in own), default=OFFSET_MAX)

    async def _start_of_newest(
        self,
        streams: Collection[StreamId],
        wanted: int,
        range_of: _RangeOf = lambda each, stream: each.streams[stream],
    ) -> Offset:
        """Return an offset from which these streams have at least `wanted` bytes; else 0."""
        assert wanted > 0
        # Everything that is counted begins at the result or later, even if files overlap.
        size, lowest = await self._newest_in(self._root, list(streams), wanted, range_of)
        return lowest if size >= wanted else Offset(0)

    async def _newest_in(
        self, group: FileGroup, streams: list[StreamId], wanted: int, range_of: _RangeOf
    ) -> tuple[int, Offset]:
        """Count a group's newest records up to `wanted` bytes. Return their size and start."""
        await self._pace(len(streams))
        ranges = [(s, range_of(group.contents, s)) for s in streams if s in group.contents.streams]
        ranges = [(s, r) for s, r in ranges if r.last >= self.view.start_of(s)]
        if self._intact_bytes(ranges) < wanted and all(self._intact_bytes([r]) for r in ranges):
            return self._intact_bytes(ranges), min((r.first for _, r in ranges), default=OFFSET_MAX)
        size, lowest, streams = 0, OFFSET_MAX, [stream for stream, _ in ranges]
        if not group.is_file:
            for part in reversed(await self._parts(group)):
                if size < wanted:
                    more, first = await self._newest_in(part, streams, wanted - size, range_of)
                    size, lowest = size + more, min(lowest, first)
            return size, lowest
        ranges = [
            (stream, range_of(block, stream))
            for stream in streams
            for block in await self._blocks(group.files[0], stream) or [group.contents]
        ]
        for stream, found in sorted(ranges, key=lambda each: -each[1].first):
            if size < wanted:
                size, lowest = size + self._intact_bytes([(stream, found)]), found.first
        return size, lowest

    def _intact_bytes(self, ranges: Iterable[tuple[StreamId, StreamRange]]) -> int:
        return sum(found.size for each, found in ranges if found.first >= self.view.start_of(each))

    async def start_for(self, stream: StreamId, cutoff: Offset) -> Offset:
        """Return the offset after a stream's last row below `cutoff`, or else its present start."""
        start, found = self.view.start_of(stream), self.ranges.get(stream)
        if found is None or max(start, found.first) >= cutoff:
            return start
        await self._pace(len(ranges := await self._divided(self._root, stream, cutoff)))
        start = _after_known_record(start, (whole for _, whole in ranges), cutoff)
        for file, _ in ranges:
            if file is not None and start < cutoff:
                start = await self._start_within(file, stream, start, cutoff)
        return start

    async def _start_within(
        self, file: DataFile, stream: StreamId, start: Offset, cutoff: Offset
    ) -> Offset:
        start = _after_known_record(start, await self._block_ranges(file, stream), cutoff)
        if start >= cutoff:
            return start
        own = {file.name: dict.fromkeys(await self._cursor.blocks_of(file, stream))}
        runs = self._catalog.runs([file], lambda _: True, start, cutoff, selections=own)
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
