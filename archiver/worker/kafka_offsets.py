"""Finds the Kafka offsets of entries in the gateways' checkpoint.

The offsets are written into the archive, which therefore needs none of the gateways' entries. Once
a gateway has run, they come only from the checkpoint that the pointer names, because a state
rebuild could contradict any other count (rule `offsets-from-checkpoint`).
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter

from msgspec.structs import astuple, replace

from corfu.archiver.files.follower import request_deadline
from corfu.archiver.files.manifest import PartitionKey
from corfu.client.log_client import LogClient
from corfu.cluster.trim_holds import LIMIT_CELL, REQUEST_CELL, is_released
from corfu.errors import UnavailableError
from corfu.formats.archived_entry import NATIVE_SPAN, KafkaSpan, TransactionSpan
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import BATCH_TRANSACTIONAL, BatchLabel
from corfu.gateway.kafka.broker.checkpoints import CheckpointPointer, CheckpointStore
from corfu.gateway.kafka.broker.index_pages import read_index_page
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import (
    NEVER,
    STORED_EXTENTS,
    BatchExtent,
    Extent,
    GapExtent,
    IndexPage,
    MarkerExtent,
    NativeExtent,
)
from corfu.gateway.kafka.state.topics import Topic
from corfu.messages import Cell
from corfu.types import Offset, StreamId

from .counts_cell import enable_counts
from .marker_rows import Marker

_PARTITIONS_PER_TURN = 1000

_RELEASED_WAIT_S = 30.0

ANY_PRODUCER = -1


class KafkaOffsets:
    """The Kafka offsets of the entries in one range of the log.

    Attributes:
        first_offsets: For each partition, its first Kafka offset at or after the range's start.
    """

    def __init__(self) -> None:
        self.first_offsets: dict[PartitionKey, int] = {}
        self.spans: defaultdict[Offset, list[KafkaSpan]] = defaultdict(list)
        self.markers: defaultdict[Offset, list[Marker]] = defaultdict(list)
        self.aborts: defaultdict[tuple[PartitionKey, int], list[range]] = defaultdict(list)
        """The aborted Kafka offsets, by partition and producer."""

    def spans_of(self, offset: Offset, labels: Sequence[BatchLabel]) -> tuple[KafkaSpan, ...]:
        """Return the Kafka offsets of an entry with these batches."""
        spans = (self._with_outcome(span, labels) for span in self.spans.get(offset, ()))
        return tuple(filter(None, spans))

    def _with_outcome(self, span: KafkaSpan, labels: Sequence[BatchLabel]) -> KafkaSpan | None:
        """Mark the span of an aborted batch. Return None if its transaction's outcome is lost."""
        if span.batch == NATIVE_SPAN or not labels[span.batch].flags & BATCH_TRANSACTIONAL:
            return span
        key = span.generation, span.partition
        if any(span.offset in each for each in self.aborts.get((key, ANY_PRODUCER), ())):
            return None
        aborts = self.aborts.get((key, labels[span.batch].producer), [])
        index = bisect_right(aborts, span.offset, key=attrgetter("stop"))
        if index < len(aborts) and span.offset in aborts[index]:
            return replace(TransactionSpan(*astuple(span)), aborted_from=aborts[index].start)
        return span


class CheckpointReader:
    """Reads the gateways' newest checkpoint. Every call may raise UnavailableError.

    Attributes:
        state: The newest checkpoint that was read, if any. Its partitions have no producers.
        with_deleted_records: The streams of its topics that have a partition with a start above 0.
    """

    def __init__(self, log: LogClient, codec: EntryCodec, warn: Callable[[str], None]) -> None:
        self._log = log
        self._codec = codec
        self._warn = warn
        self._checkpoints = CheckpointStore(log)
        self._last_part = CheckpointPointer().last_part
        self.state: GatewayState | None = None
        self.with_deleted_records: set[StreamId] = set()
        self._reading = asyncio.Lock()
        self._is_released = False
        self._requested_at = math.inf
        """When a checkpoint after the newest one was first requested during a release."""

    async def refresh(self) -> GatewayState | None:
        """Return the newest checkpoint; None if there is none, or it was lost."""
        limit = (await self._checkpoints.refresh_cells()).get(LIMIT_CELL)
        self._is_released = is_released(limit)
        async with self._reading:
            if (last_part := self._checkpoints.pointer.last_part) != self._last_part:
                # Two large states must not be in memory at once.
                self.state = None
                self.state = await self._checkpoints.read(last_part, with_producers=False)
                self._last_part, self._requested_at = last_part, math.inf
                self.with_deleted_records = {
                    topic.stream
                    for topic in (() if self.state is None else self.state.topics.values())
                    if any(each.start for each in topic.partitions)
                }
        return self.state

    async def may_be_skipped(self) -> bool:
        """Return True if a cut may go on without a checkpoint, after `corfu gateway release`.

        The archivers first get time to write one, which ends the release.
        """
        if not self._is_released:
            return False
        # After a release, the archivers write checkpoints only once this cell exists.
        await enable_counts(self._log)
        return self._log.endpoint.now() - self._requested_at >= _RELEASED_WAIT_S

    async def request_checkpoint(self, offset: Offset) -> None:
        """Ask the gateways for a checkpoint that includes all entries below `offset`."""
        if self._is_released:
            self._requested_at = min(self._requested_at, self._log.endpoint.now())
        cell = Cell(REQUEST_CELL, offset, b"")
        await self._log.directory.raise_cell(cell, request_deadline(self._log))

    async def offsets_in(self, state: GatewayState, start: Offset, end: Offset) -> KafkaOffsets:
        """Return the Kafka offsets of the entries in `[start, end)`, all below `decided_until`."""
        found = KafkaOffsets()
        for count, (topic, number) in enumerate(_partitions(state), 1):
            if not count % _PARTITIONS_PER_TURN:
                await asyncio.sleep(0)
            partition, key = topic.partitions[number], (topic.generation, number)
            later = partition.extents_from_entry(start)
            extents = await self._leaves(state, topic, number, later, (start, end))
            found.first_offsets[key] = extents[0].offset if extents else partition.end
            for extent in extents:
                _add_extent(found, topic, number, extent, end)
        return found

    async def _leaves(
        self,
        state: GatewayState,
        topic: Topic,
        number: int,
        extents: Iterable[Extent],
        wanted: tuple[Offset, Offset],
    ) -> list[Extent]:
        """Return the extents of a range, and later markers. Pages without either are not read."""
        leaves: list[Extent] = []
        for extent in extents:
            if extent.at < wanted[0]:
                continue
            if leaves and extent.at >= wanted[1] and isinstance(extent, STORED_EXTENTS):
                continue
            if not isinstance(extent, IndexPage) or (
                extent.first_at >= wanted[1] and extent.aborted_from == NEVER
            ):
                leaves.append(extent)
            else:
                children = await read_index_page(
                    self._log, state, self._codec, topic, number, extent
                )
                if self._log.archive.may_have(wanted[0]):
                    raise UnavailableError("the units have dropped the entries that are being cut")
                if all(isinstance(each, GapExtent) for each in children):
                    self._warn(
                        f"the index of offsets {extent.offset} to {extent.end - 1} in partition "
                        f"{number} of {topic.name} is lost: Kafka's consumers will skip them"
                    )
                    leaves.append(extent)
                else:
                    leaves += await self._leaves(state, topic, number, children, wanted)
        return leaves


def _partitions(state: GatewayState) -> Iterator[tuple[Topic, int]]:
    for topic in (*state.topics.values(), *state.unnamed.values()):
        for number in range(len(topic.partitions)):
            yield topic, number


def _add_extent(
    found: KafkaOffsets, topic: Topic, number: int, extent: Extent, end: Offset
) -> None:
    key = topic.generation, number
    if isinstance(extent, MarkerExtent | IndexPage) and extent.aborted_from != NEVER:
        # Such a page is lost, and with it the knowledge of whose records were aborted.
        producer = extent.producer if isinstance(extent, MarkerExtent) else ANY_PRODUCER
        found.aborts[key, producer].append(range(extent.aborted_from, extent.end))
    if isinstance(extent, MarkerExtent) and extent.at < end:
        found.markers[extent.at].append((topic, number, extent))
    if isinstance(extent, BatchExtent | NativeExtent) and extent.at < end:
        is_batch = isinstance(extent, BatchExtent)
        batch = extent.index if isinstance(extent, BatchExtent) else NATIVE_SPAN
        partitions = 0 if is_batch else topic.partitions_at(extent.at)
        span = KafkaSpan(*key, extent.offset, extent.end, extent.newest_ms, batch, partitions)
        found.spans[extent.at].append(span)


def decided_until(state: GatewayState) -> Offset:
    """Return the offset below which a checkpoint has every entry, and no transaction is open."""
    open_batches = (
        batch.at.offset
        for transaction in state.transactions.open.values()
        for partitions in transaction.topics.values()
        for batches in partitions.values()
        for batch in batches
        if batch.generation in state.topics
    )
    return min(open_batches, default=state.at)
