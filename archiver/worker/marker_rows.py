"""Turns the gateways' commands that end transactions into rows of markers. No I/O.

A marker is stored like a transaction's batch: native readers skip it, and it is deleted with the
records of its topic.
"""

from __future__ import annotations

from collections.abc import Sequence

from corfu.archiver.files.entries import OpenEntry, UnreadableError, encode_row_entry, head_of_row
from corfu.formats.archived_entry import EntryDetails, Row, TransactionSpan
from corfu.formats.batches import make_marker
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import BATCH_TRANSACTIONAL, BatchLabel, encode_batch_headers
from corfu.gateway.kafka.state.commands import (
    EndTransaction,
    ExpireTransaction,
    InitTransactionalId,
    command_type_of,
)
from corfu.gateway.kafka.state.partitions import NEVER, MarkerExtent
from corfu.gateway.kafka.state.topics import Topic
from corfu.types import StreamId

Marker = tuple[Topic, int, MarkerExtent]
"""A marker with its topic and the number of its partition."""

_ENDING_COMMANDS = EndTransaction, ExpireTransaction, InitTransactionalId


def may_end_transaction(commands: Row, codec: EntryCodec) -> bool:
    """Return True if an entry of the gateways' commands may append markers."""
    try:
        records = OpenEntry(commands, codec).value.records
    except UnreadableError:
        return False
    return any(command_type_of(record) in _ENDING_COMMANDS for record in records)


def marker_row(commands: Row, markers: Sequence[Marker], pending: StreamId) -> Row:
    """Return the row that replaces an entry of commands. `pending` is `kafka:pending`."""
    assert markers
    batches, labels, spans = [], [], []
    for index, (topic, number, marker) in enumerate(markers):
        assert marker.at == commands.offset
        time_ms = marker.newest_ms
        batch = make_marker(0, marker.producer, marker.epoch, time_ms, commits=marker.commits)
        label = BatchLabel(
            stream=pending,
            slot=0,
            topic=topic.stream,
            generation=topic.generation,
            partition=number,
            fence=0,
            count=1,
            size=len(batch),
            newest_ms=time_ms,
            producer=marker.producer,
            epoch=marker.epoch,
            flags=BATCH_TRANSACTIONAL,
        )
        offsets = topic.generation, number, marker.offset, marker.end
        first = None if marker.aborted_from == NEVER else marker.aborted_from
        spans.append(TransactionSpan(*offsets, time_ms, index, is_marker=True, aborted_from=first))
        batches.append(batch)
        labels.append(label)
    headers = encode_batch_headers(labels)
    entry, is_joined = encode_row_entry(batches, head_of_row(commands)[0], headers)
    return Row(commands.offset, EntryDetails(is_joined, spans=tuple(spans)), entry)
