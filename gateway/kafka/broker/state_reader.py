"""Reads the state of a cluster's Kafka gateways, and converts Kafka offsets and log positions.

No gateway needs to be running. Where a conversion is not exact, it selects an earlier record.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import MissingCodecError
from corfu.formats.archive_results import EntryPage
from corfu.formats.archived_entry import decode_rows
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import batch_indexes
from corfu.formats.large import is_extended, is_main
from corfu.gateway.kafka.broker.checkpoints import (
    REQUEST_TIMEOUT_S,
    CheckpointStore,
    request_deadline,
)
from corfu.gateway.kafka.broker.index_pages import read_index_page
from corfu.gateway.kafka.broker.upgrade import append_command
from corfu.gateway.kafka.state.commands import (
    CreateReadOnlyTopic,
    CreateTopic,
    GatewayCommand,
    apply_entry,
)
from corfu.gateway.kafka.state.errors import NewerFormatError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import (
    BatchExtent,
    Extent,
    GapExtent,
    IndexPage,
    LeafExtent,
    MarkerExtent,
    native_slices,
)
from corfu.gateway.kafka.state.topics import NATIVE_PARTITIONS, Topic
from corfu.messages import EVERY_START, ReadArchive
from corfu.types import Offset, Position, State

_ARCHIVE_PAGE_BYTES = 64 << 10


class KafkaState:
    """The gateway state of one cluster, which is replayed on demand.

    Attributes:
        state: The state as of the last successful `advance`.
        problem: Why the last `advance` has failed although the cluster has had gateways, or "".
    """

    def __init__(self, log: LogClient) -> None:
        self.log = log
        self.state = GatewayState()
        self.problem = ""
        self._checkpoints = CheckpointStore(log)
        self._codec = EntryCodec(log.settings.compression)

    async def advance(self, tail: Offset | None = None) -> bool:
        """Replay up to at least `tail`, or the present one. Return False if that is impossible."""
        log = self.log
        if not await log.directory.has_gateways(request_deadline(log)):
            return False
        try:
            if tail is None or not await self._replay(tail):
                await self._load_checkpoint()
                if not await self._replay(await log.tail()):
                    self.problem = "the Kafka gateways have no current checkpoint: start one"
                    return False
        except (MissingCodecError, NewerFormatError) as error:
            self.problem = f"the state of the Kafka gateways is unreadable: {error}"
            return False
        self.problem = ""
        return True

    async def _load_checkpoint(self) -> None:
        pointer = await self._checkpoints.refresh()
        if (pointer.era, pointer.at) > (self.state.era, self.state.at):
            self.state = await self._checkpoints.read(pointer.last_part) or self.state

    async def _replay(self, tail: Offset) -> bool:
        state = self.state
        if state.era and state.at < tail:
            async with aclosing(
                self.log.heads(state.at, tail, whole=[state.streams.notes])
            ) as scan:
                async for values in scan:
                    for value in values:
                        if state.is_closed or value.state is not State.DATA:
                            return False
                        apply_entry(state, state.parse_entry(value, self._codec))
        return state.era > 0 and not state.is_closed

    async def write(self, command: GatewayCommand[object]) -> Offset:
        """Append an idempotent command, and return its offset."""
        return await append_command(self.log, command, self.log.internals.wall_us())

    async def open_topic(self, name: str) -> Topic | None:
        """Return a stream's present topic. Name a native stream first, as a gateway would."""
        log = self.log
        stream = await log.directory.find_stream(name, request_deadline(log))
        if stream is None or not await self.advance():
            return None
        if stream not in self.state.generations:
            is_guarded = name in log.directory.guarded
            await self.write(
                CreateReadOnlyTopic(name, stream)
                if is_guarded
                else CreateTopic(name, stream, NATIVE_PARTITIONS)
            )
            await self.advance()
        return self.state.topic(name)

    async def position_of(self, topic: Topic, number: int, offset: int) -> Position:
        """Return a position from which native readers get a partition from a Kafka offset on."""
        low, leaf = await self._first_leaf(topic, number, lambda each: each.end > offset)
        if leaf is None:
            return Position(self.state.at, 0)
        if isinstance(leaf, MarkerExtent):
            return await self.position_of(topic, number, leaf.end)
        if not isinstance(leaf, GapExtent):
            indexes = await self._indexes(topic, number, leaf) if offset > leaf.offset else ()
            return Position(leaf.at, indexes[offset - leaf.offset] if indexes else 0)
        high = Offset(leaf.at + 1)
        while low < high:
            middle = Offset((low + high) // 2)
            found = await self._archived_extent(topic, number, middle, high)
            if found is None or found.offset > offset:
                high = middle
            elif found.end <= offset:
                low = Offset(found.at + 1)
            else:
                indexes = await self._indexes(topic, number, found)
                return Position(found.at, indexes[offset - found.offset] if indexes else 0)
        return Position(low, 0)

    async def offset_of(self, topic: Topic, number: int, position: Position) -> int:
        """Return the first Kafka offset that a partition has assigned from a position on."""
        _, leaf = await self._first_leaf(topic, number, lambda each: each.at >= position.offset)
        if isinstance(leaf, GapExtent):
            found = await self._archived_extent(topic, number, position.offset, Offset(leaf.at + 1))
            if found is None:
                is_evicted = leaf.at < self.log.internals.backend.archived_until
                return leaf.end if is_evicted else leaf.offset
            leaf = found
        if leaf is None:
            return topic.partitions[number].end
        if leaf.at > position.offset:
            return leaf.offset
        return leaf.offset + bisect_left(await self._indexes(topic, number, leaf), position.index)

    async def _first_leaf(
        self, topic: Topic, number: int, is_wanted: Callable[[Extent], bool]
    ) -> tuple[Offset, LeafExtent | None]:
        """Return a lower bound on the log offsets of the first wanted extent, and that extent."""
        extents: Sequence[Extent] = topic.partitions[number].extents()
        low = Offset(0)
        while (index := bisect_left(extents, True, key=is_wanted)) < len(extents):
            if not isinstance(page := extents[index], IndexPage):
                return (extents[index - 1].at if index else low), page
            low = page.first_at
            extents = await read_index_page(self.log, self.state, self._codec, topic, number, page)
            if not is_wanted(extents[-1]):
                return low, GapExtent(page.offset, page.end, page.at, page.newest_ms)
        return low, None

    async def _indexes(self, topic: Topic, number: int, leaf: LeafExtent) -> Sequence[int]:
        """Return the index in its entry of each record of an extent; none if some were deleted."""
        value = await self.log.internals.backend.read(leaf.at, request_deadline(self.log))
        if is_main(value.headers) and is_extended(value):
            # Only the parts have the order of the records.
            value = await self.log.joined(value, timeout=REQUEST_TIMEOUT_S)
        if value.state is not State.DATA:
            return ()
        parsed = self.state.parse_entry(value, self._codec)
        found: Sequence[int] = ()
        if parsed.columns is not None:
            slices = native_slices(
                parsed.value, parsed.columns, topic.stream, topic.partitions_at(leaf.at)
            )
            found = slices[number].indexes if number in slices else ()
        elif isinstance(leaf, BatchExtent) and value.indexes is None and parsed.batches:
            found = list(batch_indexes(parsed.batches))[leaf.index]
        if len(found) != leaf.end - leaf.offset:
            return ()
        return found if value.indexes is None else [value.indexes[each] for each in found]

    async def _archived_extent(
        self, topic: Topic, number: int, start: Offset, end: Offset
    ) -> BatchExtent | None:
        """Return a partition's first offsets in a range of the archive, also of native records."""
        log, streams = self.log, tuple(sorted((topic.stream, self.state.streams.pending)))
        start = max(start, log.internals.backend.known.trim_mark)
        end = min(end, log.internals.backend.archived_until)
        while start < end:
            query = partial(
                ReadArchive,
                start=start,
                end=end,
                bytes_max=_ARCHIVE_PAGE_BYTES,
                accepted=EVERY_START,
                streams=streams,
            )
            page = await log.archive.expect(EntryPage, query, request_deadline(log), "find offsets")
            for row in decode_rows(page.rows):
                for span in row.details.spans:
                    if (span.generation, span.partition) == (topic.generation, number):
                        return BatchExtent(span.offset, span.end, row.offset, 0, span.batch, 0)
            start = page.reached
        return None
