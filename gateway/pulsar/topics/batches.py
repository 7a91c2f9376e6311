"""A stream's records as the batches that Pulsar consumers receive. No I/O.

A producer's batch keeps the bounds that it was sent with, so its messages keep the ids that the
producer derived from its receipt. A record of any other interface is a message of its own.
"""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.due_times import due_time
from corfu.formats.labels import Columns, batch_labels, decode_columns, summary_of
from corfu.formats.large import BASIC_RECORDS_MAX
from corfu.formats.origins import BatchOrigin, origins_of
from corfu.formats.value import Value
from corfu.gateway.pulsar.protocol.message_ids import WIDE_MASK, MessageId
from corfu.gateway.pulsar.protocol.messages import (
    BatchMetadata,
    RecordColumns,
    decode_metadata,
    pack_batch,
    pack_foreign,
)
from corfu.messages import NamedStream
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position

from .key_shared import key_hash

KeyedMessage = tuple[int, bytes, bool]
"""The batch index and key of a message, and whether it is a tombstone."""


class EntryColumns(Struct, gc=False):
    """The records of an entry, by column. `indexes` is `Value.indexes`."""

    data: list[bytes | None]
    columns: Columns
    indexes: Sequence[int] | None


class ProducerBatch(Struct, gc=False):
    """The stored records of one Send.

    Attributes:
        position: The position that its first record had when it was appended.
        partition: The partition that it was sent to.
        mask: A bit for each message that compaction has not removed.
        whole_mask: A bit for each message that was sent.
        start_row: The first of its rows in the columns of `entry`.
        end_row: The row after its last.
    """

    position: Position
    partition: int
    mask: int
    whole_mask: int
    metadata: BatchMetadata
    details: Sequence[bytes]
    entry: EntryColumns
    start_row: int
    end_row: int
    _body: bytes | None = None

    def indexes(self) -> Sequence[int]:
        """Return the batch index of each of its records."""
        if (original := self.entry.indexes) is None:
            return range(self.end_row - self.start_row)
        return [each - self.position.index for each in original[self.start_row : self.end_row]]

    def body(self) -> bytes:
        """Return the body of its Message frame. All subscriptions share the result."""
        if self._body is None:
            columns, rows = self.entry.columns, slice(self.start_row, self.end_row)
            records = RecordColumns(
                self.entry.data[rows],
                columns.keys[rows],
                columns.headers[rows],
                None if columns.times is None else columns.times[rows],
                None if self.mask == self.whole_mask else self.indexes(),
                self.details,
            )
            self._body = pack_batch(self.metadata, records)
        return self._body

    def permits(self, mask: int) -> int:
        """Return the permits that a delivery of the messages in `mask` takes."""
        return self.metadata.count if mask == self.whole_mask else mask.bit_count()

    def mask_before(self, batch_index: int) -> int:
        """Return the mask of the messages before an index. `WIDE_MASK` covers only all or none."""
        if batch_index >= self.metadata.count:
            return self.whole_mask
        return 0 if self.whole_mask == WIDE_MASK else (1 << max(batch_index, 0)) - 1

    def publish_ms(self) -> int:
        """Return the publish time, by the producer's clock."""
        return int(self.metadata.parse_outer().publish_time)

    def due(self) -> float:
        """Return the Unix time before which shared subscriptions must not deliver it, or 0."""
        return float(self.metadata.parse_outer().deliver_at_time / 1000)

    def chunk(self) -> tuple[str, bool] | None:
        """For a chunk, return the uuid of its message and whether it is the last one."""
        if not self.metadata.is_opaque:
            return None
        outer = self.metadata.parse_outer()
        count = outer.num_chunks_from_msg
        return (outer.uuid, outer.chunk_id >= count - 1) if count > 1 else None

    def key_hash(self) -> int:
        """Return the hash of its ordering key, or else of its key. All chunks have the same one."""
        outer, record_key = self.metadata.parse_outer(), self.entry.columns.keys[self.start_row]
        if outer.HasField("ordering_key"):
            key = outer.ordering_key
        elif self.metadata.is_single and record_key is not None:
            key = record_key
        elif outer.HasField("partition_key"):
            key = outer.partition_key
            if outer.partition_key_b64_encoded:
                with suppress(ValueError):
                    key = b64decode(key)
        else:
            key = f"{outer.producer_name}-{outer.sequence_id}".encode()
        return key_hash(key)

    def keyed_messages(self) -> Iterator[KeyedMessage]:
        """Return the messages that have a key."""
        for row, index in enumerate(self.indexes(), self.start_row):
            if (key := self.entry.columns.keys[row]) is not None:
                yield index, key, not self.entry.data[row]

    def last_id(self, mask: int) -> MessageId:
        """Return the id of the last message in `mask`."""
        if not self.metadata.parse_outer().HasField("num_messages_in_batch"):
            return MessageId(*self.position)
        count = self.metadata.count if mask == self.whole_mask else mask.bit_length()
        return MessageId(*self.position, count - 1)


class ForeignRecord(Struct, gc=False):
    """A record of another interface, with the attributes and methods of a `ProducerBatch`."""

    position: Position
    partition: int
    record: StreamRecord
    appended_us: int
    mask: int = 1
    whole_mask: int = 1

    def body(self) -> bytes:
        """Return the body of its Message frame. A time that the writer gave is the event time."""
        record, appended_us = self.record, self.appended_us
        time_us = None if record.time == appended_us / 1e6 else round(record.time * 1e6)
        return pack_foreign(record.data, record.key, record.headers, time_us, appended_us)

    def permits(self, mask: int) -> int:
        """Return 1."""
        return 1

    def mask_before(self, batch_index: int) -> int:
        """Return its mask if the index is beyond its only message, or else 0."""
        return int(batch_index > 0)

    def publish_ms(self) -> int:
        """Return the append time."""
        return self.appended_us // 1000

    def due(self) -> float:
        """Return the time of `append(delay=)`, or 0."""
        return due_time(self.record.headers)

    def chunk(self) -> None:
        """Return None."""

    def key_hash(self) -> int:
        """Return the hash of its key. Records without one are spread by position."""
        key = self.record.key
        return key_hash(b"%d.%d" % self.position if key is None else key)

    def keyed_messages(self) -> Iterator[KeyedMessage]:
        """Return the record, if it has a key."""
        if (key := self.record.key) is not None:
            yield 0, key, not self.record.data

    def last_id(self, mask: int) -> MessageId:
        """Return its id."""
        return MessageId(*self.position)


StoredBatch: TypeAlias = ProducerBatch | ForeignRecord


class DecodedPart(NamedTuple):
    """The batches of an entry up to `end`, and the size of the Kafka batches expanded for them."""

    batches: list[StoredBatch]
    end: Position
    expanded_bytes: int


class BatchDecoder:
    """Extracts one stream's batches from entries, which must be given in log order."""

    def __init__(self, stream: NamedStream, codec: EntryCodec, start: Position) -> None:
        """Kafka batches that lie wholly below `start` are skipped."""
        self._stream = stream.id
        self._codec = codec
        self._selector = RecordSelector({stream.id: stream.name}, None, 0, None, codec)
        self._selector.skip_batches_below(start)
        self._read = ThroughputCounter()

    def decode(self, value: Value, partitions: int) -> DecodedPart:
        """Return an entry's batches, in order. Raises the errors of `RecordSelector.take`.

        `partitions` is the topic's partition count at the entry's offset. If the result ends within
        the entry, pass the same value again.
        """
        try:
            found, is_complete = self._producer_batches(value)
        except WireError:
            # Any writer can append a malformed origin, which must not block the subscriptions.
            found, is_complete = [], False
        if is_complete:
            return DecodedPart(found, Position(Offset(value.offset + 1), 0), 0)
        sent = {
            each.position.index + index
            for each in found
            if isinstance(each, ProducerBatch)
            for index in each.indexes()
        }
        self._selector.take(value)
        expanded_bytes = self._selector.expanded_bytes
        selected = self._selector.batch(self._read, 0.0)
        found += [
            ForeignRecord(each.position, each.slot % partitions, each, value.timestamp_us)
            for each in selected.records
            if each.position.index not in sent
        ]
        if sent:
            found.sort(key=lambda each: each.position)
        return DecodedPart(found, selected.reached, expanded_bytes)

    def _producer_batches(self, value: Value) -> tuple[list[StoredBatch], bool]:
        """Return the batches with an origin, and whether they have all records of the stream."""
        if not value.headers or value.missing is not None or batch_labels(value.headers):
            return [], False
        packed = self._codec.columns(value.headers)
        if isinstance(packed, MissingCodec) or not (origins := origins_of(packed)):
            return [], False
        columns = decode_columns(summary_of(value.headers), packed, len(value.records))
        data: list[bytes | None] = list(value.records)
        for row in columns.nulls:
            data[row] = None
        entry, runs = EntryColumns(data, columns, value.indexes), columns.runs
        ends = list(accumulate([count for _, count in runs]))
        left = sum([count for stream, count in runs if stream == self._stream])
        found: list[StoredBatch] = []
        for origin in origins:
            start, end = value.own_index(origin.first), value.own_index(origin.first + origin.count)
            if start == end:
                continue
            run = bisect_right(ends, start)
            if run == len(runs) or end > ends[run]:
                raise WireError("an origin does not lie within the records of one stream")
            if runs[run][0] == self._stream:
                found.append(_producer_batch(value.offset, origin, entry, start, end))
                left -= end - start
        return found, not left


def _producer_batch(
    offset: Offset, origin: BatchOrigin, entry: EntryColumns, start_row: int, end_row: int
) -> ProducerBatch:
    metadata = decode_metadata(origin.metadata)
    if origin.count != metadata.count and not (metadata.is_opaque and origin.count == 1):
        raise WireError("an origin's metadata does not match its records")
    # Compaction hides single records, so only an unopened batch can do without a bit for each.
    is_wide = metadata.is_opaque and metadata.count > BASIC_RECORDS_MAX
    whole = WIDE_MASK if is_wide else (1 << metadata.count) - 1
    position, partition = Position(offset, origin.first), origin.partition
    batch = ProducerBatch(
        position, partition, whole, whole, metadata, origin.details, entry, start_row, end_row
    )
    if end_row - start_row < origin.count:
        batch.mask = sum([1 << index for index in batch.indexes()])
    return batch
