"""Kafka's `retention.bytes`, which limits each partition of a topic separately.

A stream has only one start, which stays at the oldest record that any partition keeps. Above it,
each partition has a *cutoff* in the manifest (rule `size-by-partition`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import cached_property
from typing import NamedTuple

from corfu.archiver.files.data_file import Contents, PartitionBytes
from corfu.archiver.files.entries import describe
from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.files.stream_index import FileGroup, IndexCursor
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_sizes import partition_sizes
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.gateway.kafka.broker.topic_policies import policy_of
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import PolicyOwner, StreamState
from corfu.types import OFFSET_MAX, Offset, StreamId

_MEASURED_BYTES = 300
"""The memory of one partition's measured size."""

_GroupSize = tuple[FileGroup, PartitionBytes]


def limits_partitions(state: StreamState) -> bool:
    """Return True if a stream's size limit is a topic's `retention.bytes`."""
    is_topic = state.owner in (PolicyOwner.TOPIC, PolicyOwner.UNADOPTED)
    return is_topic and state.policy.size_bytes > 0


def _bytes_per_partition(state: StreamState, checkpoint: GatewayState | None, seen: int) -> int:
    """Return `retention.bytes`, or more if the number of partitions is in doubt.

    The policy has the limit of all partitions together. At least `seen` partitions exist.
    """
    if checkpoint is None or (topic := checkpoint.topic_of(state.stream)) is None:
        return -(-state.policy.size_bytes // seen)
    share = -(-state.policy.size_bytes // len(topic.partitions))
    # A gateway may have added partitions, and failed before it stored the larger policy.
    is_newer = checkpoint.at >= state.topic_revision
    return max(share, policy_of(topic.configs, 1).size_bytes) if is_newer else share


class TopicCutoffs(NamedTuple):
    """The log offsets below which a size limit deletes a whole topic, and some partitions."""

    stream: Offset
    partitions: dict[PartitionKey, Offset]


class PartitionRetention:
    """Measures the partitions of topics in one view. Unreadable files are added to `failures`."""

    def __init__(
        self,
        cursor: IndexCursor,
        codec: EntryCodec,
        view: ArchiveView,
        root: FileGroup,
        failures: dict[DataFile, FileError],
    ) -> None:
        self._cursor, self._catalog = cursor, cursor.catalog
        self._codec = codec
        self._view = view
        self._root = root
        self._failures = failures
        self._pacer = Pacer()
        self._measured: dict[tuple[FileGroup, StreamId], dict[PartitionKey, PartitionBytes]] = {}

    @cached_property
    def _keys(self) -> Mapping[StreamId, set[PartitionKey]]:
        found, contents = dict[StreamId, set[PartitionKey]](), self._root.contents
        for key in {*contents.partitions, *(contents.partition_bytes or ())}:
            found.setdefault(stream_of(key[0]), set()).add(key)
        return found

    def keys_of(self, stream: StreamId) -> set[PartitionKey]:
        """Return a stream's partitions."""
        return self._keys.get(stream, set())

    async def cutoffs(
        self,
        state: StreamState,
        checkpoint: GatewayState | None,
        *,
        by_total: Offset,
        limit: Offset,
    ) -> TopicCutoffs:
        """Return what a topic's `retention.bytes` deletes from its files, below `limit`.

        Records that were archived while no gateway ran are in no partition. They are deleted below
        `by_total`, from which the stream has the size of all partitions' limits together.
        """
        sizes = await self._group_sizes(root := self._root, state.stream)
        found = {key: e for key, e in sizes.items() if e.last >= self._view.cutoff_of(key)}
        if all(whole.last < by_total for whole in found.values()):
            return TopicCutoffs(by_total, {})
        wanted = _bytes_per_partition(state, checkpoint, 1 + max(number for _, number in found))
        cutoffs, first_kept = {}, OFFSET_MAX
        for key, whole in found.items():
            old = self._view.cutoff_of(key)
            kept = [e for e in await self._divided(key, [(root, whole)], old) if e[1].last >= old]
            start = min(limit, await self._start_of_newest(key, kept, wanted))
            cutoffs[key], first = await self._split(key, kept, start)
            first_kept = min(first_kept, first)
        stream = min(first_kept, max(by_total, *cutoffs.values()))
        return TopicCutoffs(
            stream, {k: at for k, at in cutoffs.items() if at > self._view.cutoff_of(k)}
        )

    async def _start_of_newest(
        self, key: PartitionKey, sizes: list[_GroupSize], wanted: int
    ) -> Offset:
        """Return an offset from which a partition has at least `wanted` bytes; else 0."""
        if sum(whole.counted for _, whole in sizes) < wanted:
            return Offset(0)
        # Everything that is counted begins at the result or later, even if files overlap.
        lowest, stack = OFFSET_MAX, list(sizes)
        while stack:
            stack.sort(key=lambda each: each[1].last)
            group, whole = stack.pop()
            if whole.counted >= wanted and (groups := await self._parts_of(group, key, whole)):
                stack += groups
                continue
            parts = [whole] if whole.counted < wanted else await self._part_sizes(group, key, whole)
            for part in sorted(parts, key=lambda each: -each.first):
                if part.counted:
                    wanted, lowest = wanted - part.counted, min(lowest, part.first)
                if wanted <= 0:
                    return lowest
        return Offset(0)

    async def _split(
        self, key: PartitionKey, sizes: list[_GroupSize], start: Offset
    ) -> tuple[Offset, Offset]:
        """Return the cutoff that deletes the blocks below `start`, and the first kept offset.

        The cutoff follows a deleted record directly, so a reader from there on has missed nothing.
        """
        parts = []
        for group, whole in await self._divided(key, sizes, start):
            is_divided = whole.first < start <= whole.last
            parts += await self._part_sizes(group, key, whole) if is_divided else [whole]
        ends = [Offset(part.last + 1) for part in parts if part.last < start]
        cutoff = max([self._view.cutoff_of(key), *ends])
        return cutoff, max(cutoff, min(part.first for part in parts if part.last >= cutoff))

    async def bytes_below(
        self, group: FileGroup, stream: StreamId, cutoffs: Mapping[PartitionKey, int], start: int
    ) -> int:
        """Return the stored size of a topic's records from `start` up to these cutoffs."""
        if max(group.contents.first, start) >= max(cutoffs.values(), default=0):
            return 0
        size = 0
        for key, total in (await self._group_sizes(group, stream)).items():
            end = cutoffs.get(key, 0)
            for part, whole in await self._divided(key, [(group, total)], start, end):
                if start <= whole.first and whole.last < end:
                    size += whole.size
                elif whole.share(start, end):
                    size += sum(
                        e.share(start, end) for e in await self._part_sizes(part, key, whole)
                    )
        return size

    async def kept_sizes(self) -> dict[PartitionKey, int]:
        """Return the size of each partition's undeleted records, as Kafka counts it."""
        sizes, stack = defaultdict[PartitionKey, int](int), [self._root]
        while stack:
            summary = (group := stack.pop()).contents
            await self._pace(len(summary.partitions))
            if group.parts and summary.partitions and summary.partition_bytes is None:
                stack += group.parts
                continue
            for key, total in (summary.partition_bytes or _estimated_sizes(summary)).items():
                start = self._view.cutoff_of(key)
                sized = [(group, total)]
                if summary.partition_bytes is not None:
                    sized = await self._divided(key, sized, start)
                for each, whole in sized:
                    is_divided = whole.first < start <= whole.last
                    for part in await self._part_sizes(each, key, whole) if is_divided else [whole]:
                        sizes[key] += part.counted * part.share(start, OFFSET_MAX) // part.size
        return sizes

    async def _divided(
        self, key: PartitionKey, sizes: Iterable[_GroupSize], *offsets: int
    ) -> list[_GroupSize]:
        """Replace each group that an offset divides with its parts, down to single files."""
        found = []
        for group, whole in sizes:
            is_divided = any(whole.first < offset <= whole.last for offset in offsets)
            if is_divided and (parts := await self._parts_of(group, key, whole)):
                found += await self._divided(key, parts, *offsets)
            else:
                found.append((group, whole))
        return found

    async def _parts_of(
        self, group: FileGroup, key: PartitionKey, whole: PartitionBytes
    ) -> list[_GroupSize]:
        """Return a partition's size in each part; nothing for a file, or if one is unreadable."""
        parts = () if group.is_file else await self._cursor.parts_of(group)
        await self._pace(len(parts))
        sizes = [(part, await self._all_sizes(part, stream_of(key[0]))) for part in parts]
        found = [(part, each[key]) for part, each in sizes if key in each]
        return found if sum(each.size for _, each in found) == whole.size else []

    async def _group_sizes(
        self, group: FileGroup, stream: StreamId
    ) -> dict[PartitionKey, PartitionBytes]:
        sizes = await self._all_sizes(group, stream)
        if self._root.contents.partition_bytes is None:
            # The index then lacks the partitions of which only copies are left.
            keys = list(sizes)
        else:
            keys = sorted(sizes.keys() & self.keys_of(stream))
        await self._pace(len(keys))
        return {key: sizes[key] for key in keys if stream_of(key[0]) == stream}

    async def _all_sizes(
        self, group: FileGroup, stream: StreamId
    ) -> dict[PartitionKey, PartitionBytes]:
        """Return the sizes of a topic's partitions in a group, and possibly those of others."""
        summary = group.contents
        if summary.partition_bytes is not None or stream not in summary.streams:
            return summary.partition_bytes or {}
        if (sizes := self._measured.get((group, stream))) is None:
            found, parts = Contents(), [await self._group_sizes(e, stream) for e in group.parts]
            for each in parts or await self._file_sizes(group, stream):
                found.add_sizes(each.items())
            sizes = self._measured[group, stream] = found.partition_bytes or {}
        return sizes

    async def _file_sizes(
        self, group: FileGroup, stream: StreamId
    ) -> list[dict[PartitionKey, PartitionBytes]]:
        found = []
        for file in [file for file in group.files if self._catalog.may_affect(file, stream)]:
            try:
                sizes = (await self._catalog.summary(file)).partition_bytes
                found.append(await self._measure(file, stream) if sizes is None else sizes)
            except FileError as error:
                self._failures[file] = error
        return found

    async def _part_sizes(
        self, group: FileGroup, key: PartitionKey, whole: PartitionBytes
    ) -> list[PartitionBytes]:
        """Return a partition's size in each block of a file.

        An older file counts as one block, and so does a group with an unreadable file.
        """
        listed: Sequence[dict[PartitionKey, PartitionBytes] | None] = ()
        if group.is_file:
            blocks = await self._cursor.blocks_of(group.files[0], stream_of(key[0]))
            listed = [block.partition_bytes for block in blocks.values()]
        await self._pace(len(listed))
        parts = [sizes[key] for sizes in listed if sizes and key in sizes]
        return parts if sum(each.size for each in parts) == whole.size else [whole]

    async def _measure(
        self, file: DataFile, stream: StreamId
    ) -> dict[PartitionKey, PartitionBytes]:
        """Read a topic's blocks in a file whose footer predates the sizes of partitions."""
        catalog, codec = self._catalog, self._codec
        if (sizes := catalog.measured.get((file.name, stream))) is None:
            found = Contents()
            async with aclosing(catalog.runs([file], lambda each: stream in each.streams)) as runs:
                async for run in runs:
                    for row in run.rows():
                        found.add_sizes(partition_sizes(row, describe(row, codec)[0], codec))
            sizes = found.partition_bytes or {}
            catalog.measured.put((file.name, stream), sizes, _MEASURED_BYTES * (1 + len(sizes)))
        return sizes

    async def _pace(self, items: int) -> None:
        if self._pacer.is_due(0, items):
            await asyncio.sleep(0)


def _estimated_sizes(summary: Contents) -> dict[PartitionKey, PartitionBytes]:
    """Divide the streams of an older file among their partitions by the number of offsets."""
    totals, sizes = defaultdict[StreamId, int](int), {}
    for key, offsets in summary.partitions.items():
        totals[stream_of(key[0])] += offsets.end - offsets.offset
    for key, offsets in summary.partitions.items():
        if (whole := summary.streams.get(stream := stream_of(key[0]))) is not None:
            size = max(1, whole.size * (offsets.end - offsets.offset) // totals[stream])
            sizes[key] = PartitionBytes(whole.first, whole.last, size, size, 0)
    return sizes
