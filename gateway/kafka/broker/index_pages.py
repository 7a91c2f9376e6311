"""Reads the extents of an index page from the log, or reconstructs them if their list is lost."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing

from corfu.client.log_client import LogClient
from corfu.formats.compression import EntryCodec
from corfu.formats.filters import Filter
from corfu.formats.labels import BATCH_COPY
from corfu.formats.value import Value
from corfu.gateway.kafka.state.commands import CreateIndexPage, decode_command
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import (
    NO_TIME,
    BatchExtent,
    Extent,
    GapExtent,
    IndexPage,
    LeafExtent,
    native_slices,
    reconstruct_page,
)
from corfu.gateway.kafka.state.topics import Topic
from corfu.types import Offset, State

READ_TIMEOUT_S = 5.0

_RECONSTRUCTED_MAX = 1 << 17

_HEAD_COST_BYTES = 4096
"""Reading an entry's head costs about as much as receiving this many bytes of records."""


async def read_index_page(
    log: LogClient,
    state: GatewayState,
    codec: EntryCodec,
    topic: Topic,
    number: int,
    page: IndexPage,
) -> Sequence[Extent]:
    """Return the extents of a page of one partition, with gaps for those that are lost."""
    if page.note is not None:
        value = await log.entry_at(page.note.offset, timeout=READ_TIMEOUT_S)
        if value.state is State.DATA and (listed := listed_extents(value.records[page.note.index])):
            return listed
    found: list[LeafExtent] = []
    # A filtered read returns whole entries, so it is cheaper only if the stream is a small part.
    is_sparse = page.size * len(topic.partitions) < _HEAD_COST_BYTES * (page.at - page.first_at)
    only = [topic.stream] if is_sparse else []
    scan = log.heads(page.first_at, Offset(page.at + 1), only=only, timeout=READ_TIMEOUT_S)
    async with aclosing(scan):
        async for values in scan:
            for value in values:
                found += _leaves_in(state, codec, topic, number, value)
            if len(found) > _RECONSTRUCTED_MAX:
                return reconstruct_page(page, [])
    return reconstruct_page(page, found)


def listed_extents(record: bytes) -> Sequence[Extent]:
    """Return the extents in the record at a page's `note`; none if it is another command."""
    command = decode_command(record).command
    return command.pieces if isinstance(command, CreateIndexPage) else ()


def _leaves_in(
    state: GatewayState, codec: EntryCodec, topic: Topic, number: int, value: Value
) -> list[LeafExtent]:
    """Return an entry's extents in one partition, each from offset 0. See `reconstruct_page`."""
    at = value.offset
    if value.state is not State.DATA:
        return [GapExtent(0, 0, at, NO_TIME)]
    if not Filter(frozenset([topic.stream])).wants(value.headers):
        return []
    parsed = state.parse_entry(value, codec)
    if parsed.columns is None:
        return [
            BatchExtent(0, label.count, at, label.newest_ms, index, label.size)
            for index, label in enumerate(parsed.batches)
            if (label.generation, label.partition) == (topic.generation, number)
            and not label.flags & BATCH_COPY
        ]
    slices = native_slices(parsed.value, parsed.columns, topic.stream, topic.partitions_at(at))
    return [slices[number].extent(0, at)] if number in slices else []
