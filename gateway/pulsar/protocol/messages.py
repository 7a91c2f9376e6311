"""Conversion between Pulsar messages and native records.

A message's payload, key, properties and event time become a record's data, key, headers and time.
The rest of a batch's metadata is encoded as a `BatchMetadata`, which the origin column stores.
The ordering keys of a batch's messages are the origin's details. A delivery time also becomes the
header `corfu.due`, which native queues obey.

A field that a record cannot hold, such as an event time after the year 9999, stays in the message's
metadata, which is then stored as its *remainder*. Only Pulsar consumers receive such a field.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, cast

import msgspec
from msgspec import Struct

from corfu.errors import WireError
from corfu.formats.due_times import DUE_HEADER
from corfu.formats.labels import Headers
from corfu.formats.origins import OriginBatch
from corfu.stream_records import TIME_RANGE_US

from .compression import decompress
from .errors import ProtocolError, not_allowed
from .simple_batches import join_simple, split_simple
from .wire import (
    Buffer,
    MessageMetadata,
    Proto,
    SingleMessageMetadata,
    decode_body,
    encode_body,
    parse,
)

MESSAGE_BYTES_DEFAULT = 15_000_000
"""The largest message that the gateway advertises, unless an option lowers it."""

FOREIGN_PRODUCER = "corfu"
"""The producer name of records that were not written through a Pulsar gateway."""

_SINGLE, _BATCH, _OPAQUE = range(3)

_EVENT_TIME, _BASE64_KEY, _NULL_KEY, _SEQUENCE_ID, _ORDERING_KEY = 1, 2, 4, 8, 16
"""The flags of a message: the optional fields that it had, and that its record does not show."""
_REMAINDER = 32
"""The message's details are its remainder: a `SingleMessageMetadata`, with any ordering key."""
_DELAYED = 64
"""The record's last header is the delivery time, and not a property of the message."""

_SIMPLE_FLAGS = bytes((_SEQUENCE_ID,))

_SEQUENCE_ID_END = 1 << 64

_DECLARED_BYTES_MAX, _DECLARED_PARTS_MAX = 1 << 30, 1 << 22
"""Limits on what a message may declare, even if it is stored unopened. Consumers allocate it."""

_MESSAGES_MAX = 1 << 14
"""A batch with more messages is stored unopened, which bounds the time to unpack one."""

_PROPERTIES_MAX = 1 << 16
"""Likewise for the properties of all messages of a batch."""

_SINGLE_BYTES_MAX = 1 << 20
"""Likewise for the metadata of one message of a batch."""

_HEADER_NAME_BYTES_MAX = 2**16 - 1
_TIME_MS_MAX = TIME_RANGE_US[-1] // 1000
"""The end of the year 9999. Native readers cannot represent a later time."""

_RECORD_OVERHEAD_BYTES = 160
"""Estimated memory use of a record in addition to its bytes."""


class BatchMetadata(Struct, array_like=True, omit_defaults=True, frozen=True, gc=False):
    """What the records of one Send lack to be delivered as they were sent.

    Attributes:
        kind: `_SINGLE`, `_BATCH`, or `_OPAQUE` if one record holds the payload as it was sent.
        outer: The `MessageMetadata`, without what the records hold.
        count: The number of messages, which a delivery takes from the consumer's permits.
        flags: One byte per message, or one byte for all, or none if no flag is set.
        sequence_ids: Those of the messages, or only the first if they are consecutive.
    """

    kind: int
    outer: bytes
    count: int = 1
    flags: bytes = b""
    sequence_ids: tuple[int, ...] = ()

    @property
    def is_single(self) -> bool:
        """True for a message that was sent without a batch, and whose record has its key."""
        return self.kind == _SINGLE

    @property
    def is_opaque(self) -> bool:
        """True for a chunk, or an encrypted or oversized batch: one record for `count` messages."""
        return self.kind == _OPAQUE

    def parse_outer(self) -> Proto:
        """Return the `MessageMetadata`, with its publish time, delivery time and chunk fields."""
        return MessageMetadata.FromString(self.outer)


class SentBatch(Struct, frozen=True, gc=False):
    """The contents of one Send.

    Attributes:
        records: If they exceed a large append, use `unpack_opaque` instead.
        outer: The `MessageMetadata`, for its sequence id, schema version and chunk fields.
        highest_sequence_id: The highest sequence id of the messages, even if no field declares it.
        count: The number of messages.
        memory_bytes: The estimated memory use, for `Session.hold`.
    """

    records: OriginBatch
    outer: Proto
    highest_sequence_id: int
    count: int
    memory_bytes: int


class RecordColumns(NamedTuple):
    """The stored records of one batch. `data` has None for a null record.

    `times_us` is None if the entry has no times. `indexes` has the ascending batch indexes of the
    records, or is None if compaction has removed none. `details` is `BatchOrigin.details`.
    """

    data: Sequence[bytes | None]
    keys: Sequence[bytes | None]
    headers: Sequence[Headers]
    times_us: Sequence[int] | None
    indexes: Sequence[int] | None = None
    details: Sequence[bytes] = ()


class _OversizedError(Exception):
    """A batch has more metadata than an append's labels hold, so it is stored unopened."""


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(BatchMetadata)


def decode_metadata(data: bytes) -> BatchMetadata:
    """Decode `BatchOrigin.metadata`. Raises WireError if it is malformed."""
    try:
        metadata = _DECODER.decode(data)
        parse(MessageMetadata, metadata.outer)
    except (msgspec.DecodeError, ProtocolError) as error:
        raise WireError(f"malformed Pulsar metadata: {error}") from None
    count = metadata.count
    if not (
        metadata.kind in (_SINGLE, _BATCH, _OPAQUE)
        and 0 < count <= (2**31 if metadata.is_opaque else _MESSAGES_MAX)
        and len(metadata.flags) in (0, 1, count)
        and len(metadata.sequence_ids) in (0, 1, count)
        and min(metadata.sequence_ids, default=0) >= 0
    ):
        raise WireError(f"inconsistent Pulsar metadata for {count} messages")
    return metadata


# From Pulsar to records


def unpack_send(
    body: Buffer,
    bytes_max: int = MESSAGE_BYTES_DEFAULT,
    on_expansion: Callable[[int], None] | None = None,
) -> SentBatch:
    """Convert the body of a Send frame to records.

    Records are delivered uncompressed, and clients refuse a frame beyond the advertised size
    `bytes_max`. A payload that expands beyond it is therefore stored unopened.
    `on_expansion` receives the bytes by which a payload expands, even if it is invalid or unopened.

    Raises:
        PulsarError: The checksum or the payload is invalid. Answer with a SendError.
        ProtocolError: The metadata is malformed.
    """
    outer, payload = _decode_send(body)
    size = outer.uncompressed_size if outer.compression else len(payload)
    # Each chunk of a message declares the decompressed size of the whole message.
    growth = size // max(1, outer.num_chunks_from_msg) - len(payload)
    if on_expansion is not None and growth > 0:
        on_expansion(growth)
    is_readable = outer.num_chunks_from_msg <= 1 and not outer.encryption_keys
    if is_readable and outer.num_messages_in_batch <= _MESSAGES_MAX and size <= bytes_max:
        data = decompress(outer.compression, payload, size) if outer.compression else bytes(payload)
        outer.ClearField("compression")
        outer.ClearField("uncompressed_size")
        with suppress(_OversizedError):
            if outer.HasField("num_messages_in_batch"):
                return _unpack_simple(outer, data) or _unpack_batch(outer, data)
            return _unpack_single(outer, data)
    return unpack_opaque(body)


def unpack_opaque(body: Buffer) -> SentBatch:
    """Like `unpack_send`, but return one record that holds the payload as it was sent."""
    outer, payload = _decode_send(body)
    count, due = outer.num_messages_in_batch, _due_headers(outer)
    metadata = _ENCODER.encode(BatchMetadata(_OPAQUE, outer.SerializeToString(), count))
    # The record has no key, because compaction would remove other keys or chunks with it.
    records = OriginBatch((bytes(payload),), headers=(due,) if due else (), metadata=metadata)
    return _sent_batch(records, outer, outer.sequence_id + count - 1, len(payload))


def _decode_send(body: Buffer) -> tuple[Proto, memoryview]:
    outer, payload = decode_body(body)
    if outer.HasField("txnid_most_bits") or outer.HasField("marker_type"):
        raise not_allowed("transactions and replication markers are not supported")
    if (count := outer.num_messages_in_batch) < 1:
        raise not_allowed(f"a batch must have at least one message, but this one has {count}")
    if (parts := max(count, outer.num_chunks_from_msg)) > _DECLARED_PARTS_MAX:
        raise not_allowed(
            f"the metadata declares {parts:,} messages or chunks, "
            f"and the limit is {_DECLARED_PARTS_MAX:,}"
        )
    if (size := max(outer.uncompressed_size, outer.total_chunk_msg_size)) > _DECLARED_BYTES_MAX:
        raise not_allowed(
            f"the metadata declares {size:,} bytes, and the limit is {_DECLARED_BYTES_MAX:,}"
        )
    return outer, payload


def _sent_batch(records: OriginBatch, outer: Proto, highest: int, size: int) -> SentBatch:
    objects = len(records.data) + sum(map(len, records.headers)) + 4
    memory_bytes = size + len(records.metadata) + _RECORD_OVERHEAD_BYTES * objects
    highest = max(highest, outer.highest_sequence_id)
    return SentBatch(records, outer, highest, outer.num_messages_in_batch, memory_bytes)


def _unpack_single(outer: Proto, payload: bytes) -> SentBatch:
    size = len(payload) + outer.ByteSize()
    data, key, headers, time_us, flags = _to_record(outer, payload, _due_headers(outer))
    # The remainder of a single message stays in the outer metadata.
    _keep_remainder(outer, flags)
    flags &= ~_REMAINDER
    metadata = BatchMetadata(
        _SINGLE, outer.SerializeToString(), 1, bytes((flags,) if flags else ())
    )
    records = OriginBatch(
        (data,),
        () if key is None else (key,),
        (headers,) if headers else (),
        () if time_us is None else (time_us,),
        _ENCODER.encode(metadata),
    )
    return _sent_batch(records, outer, outer.sequence_id, size)


def _unpack_simple(outer: Proto, payload: bytes) -> SentBatch | None:
    first, count = outer.sequence_id, outer.num_messages_in_batch
    if outer.deliver_at_time > 0 or (split := split_simple(payload, first, count)) is None:
        return None
    data, keys = split
    metadata = BatchMetadata(_BATCH, outer.SerializeToString(), count, _SIMPLE_FLAGS, (first,))
    records = OriginBatch(
        data, () if keys.count(None) == count else keys, metadata=_ENCODER.encode(metadata)
    )
    return _sent_batch(records, outer, first + count - 1, len(payload))


def _unpack_batch(outer: Proto, payload: bytes) -> SentBatch:
    count, properties, due = outer.num_messages_in_batch, 0, _due_headers(outer)
    rows, sequence_ids, details = [], [], []
    for index, (single, message) in enumerate(_split_batch(payload, count)):
        properties += len(single.properties)
        if properties > _PROPERTIES_MAX:
            raise _OversizedError
        *record, flags = _to_record(single, message, due)
        has_id = single.HasField("sequence_id")
        sequence_ids.append(
            single.sequence_id if has_id else (outer.sequence_id + index) % _SEQUENCE_ID_END
        )
        if flags & _REMAINDER or single.compacted_out:
            flags |= _REMAINDER
            _keep_remainder(single, flags)
            details.append(single.SerializeToString())
        else:
            flags |= _ORDERING_KEY * single.HasField("ordering_key")
            details.append(single.ordering_key)
        rows.append((*record, flags | _SEQUENCE_ID * has_id))
    data, keys, headers, times_us, all_flags = zip(*rows, strict=True)
    first = sequence_ids[0]
    metadata = BatchMetadata(
        _BATCH,
        outer.SerializeToString(),
        count,
        bytes(all_flags[:1] if all_flags.count(all_flags[0]) == count else all_flags),
        (first,) if sequence_ids == [*range(first, first + count)] else tuple(sequence_ids),
    )
    records = OriginBatch(
        data,
        () if keys.count(None) == count else keys,
        headers if any(headers) else (),
        () if times_us.count(None) == count else times_us,
        _ENCODER.encode(metadata),
        details if any(details) else (),
    )
    return _sent_batch(records, outer, max(sequence_ids), len(payload))


def _split_batch(payload: bytes, count: int) -> Iterator[tuple[Proto, bytes]]:
    """Yield the `SingleMessageMetadata` and the payload of each message of a batch."""
    end = 0
    for index in range(count):
        size = int.from_bytes(payload[end : end + 4])
        start = end + 4 + size
        if size > _SINGLE_BYTES_MAX and start <= len(payload):
            raise _OversizedError
        try:
            single = parse(SingleMessageMetadata, payload[end + 4 : start])
        except ProtocolError as error:
            raise not_allowed(f"message {index} of a batch is invalid: {error}") from None
        end = start + single.payload_size
        if not start <= end <= len(payload):
            raise not_allowed(f"message {index} of a batch ends outside the batch")
        yield single, payload[start:end]
    if end != len(payload):
        raise not_allowed(f"a batch has {len(payload) - end:,} bytes after its last message")


def _due_headers(outer: Proto) -> Headers:
    """Return the header for the delivery time of a Send, if it has one."""
    due_ms = outer.deliver_at_time
    return ((DUE_HEADER, b"%d" % min(due_ms, _TIME_MS_MAX)),) if due_ms > 0 else ()


def _to_record(
    fields: Proto, data: bytes, due: Headers
) -> tuple[bytes | None, bytes | None, Headers, int | None, int]:
    """Return a message's data, key, headers, time and flags, from either kind of metadata."""
    key, time_us, flags = None, None, _NULL_KEY * fields.null_partition_key
    if fields.HasField("partition_key"):
        key = fields.partition_key
        if fields.partition_key_b64_encoded:
            if (decoded := _decode_key(key)) is None:
                flags |= _REMAINDER
            else:
                key, flags = decoded, flags | _BASE64_KEY
    if (time_ms := fields.event_time) > _TIME_MS_MAX:
        flags |= _REMAINDER
    elif time_ms:
        time_us, flags = time_ms * 1000, flags | _EVENT_TIME
    headers: Headers = ()
    if properties := fields.properties:
        headers = _to_headers(properties)
        flags |= _REMAINDER * (len(headers) < len(properties))
    if due:
        headers, flags = headers + due, flags | _DELAYED
    if fields.null_value:
        return data or None, key, headers, time_us, flags | _REMAINDER * bool(data)
    return data, key, headers, time_us, flags


def _keep_remainder(fields: Proto, flags: int) -> None:
    """Clear the key, time and properties that a message's record holds."""
    others = []
    if flags & _REMAINDER:
        others = [(e.key, e.value) for e in fields.properties if not _is_header_name(e.key)]
    fields.ClearField("properties")
    for key, value in others:
        fields.properties.add(key=key, value=value)
    fields.ClearField("partition_key")
    if fields.event_time <= _TIME_MS_MAX:
        fields.ClearField("event_time")


def _decode_key(text: bytes) -> bytes | None:
    """Decode base64. Return None unless encoding the result gives the same text."""
    try:
        key = b64decode(text)
    except binascii.Error:
        return None
    return key if b64encode(key) == text else None


def _to_headers(properties: Sequence[Proto]) -> Headers:
    if len(properties) > _PROPERTIES_MAX:
        raise _OversizedError
    return tuple([(name.decode(), e.value) for e in properties if _is_header_name(name := e.key)])


def _is_header_name(name: bytes) -> bool:
    return len(name) <= _HEADER_NAME_BYTES_MAX and (name.isascii() or _is_text(name))


# From records to Pulsar


def pack_batch(metadata: BatchMetadata, records: RecordColumns) -> bytes:
    """Return the body of the Message frame for the records of one Send, uncompressed.

    There must be at least one record. Those that are missing are marked `compacted_out`.
    """
    if metadata.kind == _OPAQUE:
        return encode_body(metadata.outer, records.data[0] or b"")
    if metadata.kind == _SINGLE:
        fields = _from_record(records, 0, metadata.flags[0] if metadata.flags else 0)
        payload = records.data[0] or b""
    else:
        fields, payload = {}, _pack_messages(metadata, records)
    # Concatenating two encoded protocol buffers merges them.
    added = MessageMetadata(uncompressed_size=len(payload), **fields).SerializePartialToString()
    return encode_body(metadata.outer + added, payload)


def _pack_messages(metadata: BatchMetadata, records: RecordColumns) -> bytes:
    count, sequence_ids = metadata.count, metadata.sequence_ids
    is_uniform = metadata.flags == _SIMPLE_FLAGS and len(sequence_ids) == 1
    if is_uniform and records.indexes is None and not any(records.headers):
        all_data = cast("Sequence[bytes]", records.data)
        if None not in records.data and (
            joined := join_simple(all_data, records.keys, sequence_ids[0])
        ):
            return joined
    flags = metadata.flags if len(metadata.flags) > 1 else (metadata.flags or b"\0") * count
    parts = [_COMPACTED_OUT] * count
    for row, index in enumerate(range(count) if records.indexes is None else records.indexes):
        fields, data = _from_record(records, row, flags[index]), records.data[row] or b""
        if flags[index] & _SEQUENCE_ID and sequence_ids:
            is_listed = len(sequence_ids) > 1
            id_ = sequence_ids[index] if is_listed else sequence_ids[0] + index
            fields["sequence_id"] = id_ % _SEQUENCE_ID_END
        if flags[index] & _ORDERING_KEY:
            fields["ordering_key"] = records.details[index] if records.details else b""
        single = SingleMessageMetadata(payload_size=len(data), **fields).SerializeToString()
        if flags[index] & _REMAINDER and records.details:
            single = _with_remainder(single, records.details[index])
        parts[index] = b"".join((len(single).to_bytes(4), single, data))
    return b"".join(parts)


def _with_remainder(single: bytes, remainder: bytes) -> bytes:
    """Merge two encoded `SingleMessageMetadata`. The fields of the first take precedence."""
    try:
        merged = parse(SingleMessageMetadata, remainder)
    except ProtocolError:
        # Any writer can append a malformed origin, which must not block the subscriptions.
        return single
    merged.MergeFromString(single)
    return bytes(merged.SerializeToString())


_COMPACTED_OUT = b"\0\0\0\x04\x18\x00\x20\x01"
"""A message with `payload_size` 0 and `compacted_out`."""


def _from_record(records: RecordColumns, row: int, flags: int) -> dict[str, object]:
    """Return the fields that both kinds of metadata take from a record."""
    fields: dict[str, object] = {}
    if (key := records.keys[row]) is not None:
        fields["partition_key"] = b64encode(key) if flags & _BASE64_KEY else key
    if flags & _BASE64_KEY:
        fields["partition_key_b64_encoded"] = True
    if flags & _NULL_KEY:
        fields["null_partition_key"] = True
    if flags & _EVENT_TIME and records.times_us is not None:
        fields["event_time"] = max(records.times_us[row] // 1000, 0)
    if headers := records.headers[row][:-1] if flags & _DELAYED else records.headers[row]:
        fields["properties"] = [{"key": n.encode(), "value": v or b""} for n, v in headers]
    if records.data[row] is None:
        fields["null_value"] = True
    return fields


def pack_foreign(
    data: bytes | None, key: bytes | None, headers: Headers, time_us: int | None, appended_us: int
) -> bytes:
    """Return the body of the Message frame for a record that has no Pulsar origin.

    A key or header value that is not UTF-8 is sent in base64. Only the last of repeated headers
    is sent.
    """
    fields: dict[str, object] = {}
    if key is not None or headers or data is None or time_us is not None:
        flags = _EVENT_TIME | _BASE64_KEY * (key is not None and not _is_text(key))
        values = {name: value or b"" for name, value in headers}
        texts = tuple([(n, v if _is_text(v) else b64encode(v)) for n, v in values.items()])
        times = None if time_us is None else (time_us,)
        fields = _from_record(RecordColumns((data,), (key,), (texts,), times), 0, flags)
    outer = MessageMetadata(
        producer_name=FOREIGN_PRODUCER,
        sequence_id=0,
        publish_time=max(appended_us // 1000, 0),
        uncompressed_size=len(data or b""),
        **fields,
    )
    return encode_body(outer.SerializeToString(), data or b"")


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
