"""Splits and joins the most common batches without a protocol buffer call per message.

In a *simple* batch, each message's `SingleMessageMetadata` has only a payload size below 16 KiB, a
sequence id that follows its predecessor's, and optionally a short key. These functions are ten
times as fast as the general ones in `messages.py`, and give the same results.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import cache
from operator import add

_PAYLOAD_BYTES_END, _KEY_BYTES_END = 1 << 14, 1 << 7
_KEY_TAG, _SIZE_TAG, _SEQUENCE_TAG = 0x12, b"\x18", b"\x40"
_TEXT_KEY = b"\x30\x00"
"""`partition_key_b64_encoded` with its default value, which Java's client sends with a key."""
_SEQUENCE_ID_END = 1 << 63

_HEAD = struct.Struct(">IBB")
"""The length of a message's metadata, and the tag and first byte of its first field."""

_LENGTHS = [size.to_bytes(4) for size in range(256)]
_KEY_HEADS = [bytes((_KEY_TAG, size)) for size in range(_KEY_BYTES_END)]
_SHORT_IDS = [_SEQUENCE_TAG + bytes((low,)) for low in range(128)]
_LONG_ID_HEADS = [_SEQUENCE_TAG + bytes((low | 128,)) for low in range(128)]


def _varint(value: int) -> bytes:
    return bytes((value,)) if value < 128 else bytes((value & 127 | 128,)) + _varint(value >> 7)


@cache
def _size_fields() -> tuple[list[bytes], dict[bytes, int]]:
    """Return the encoded `payload_size` for each size, and the reverse mapping."""
    fields = [_SIZE_TAG + _varint(size) for size in range(_PAYLOAD_BYTES_END)]
    sizes = {field: size for size, field in enumerate(fields)}
    return fields, sizes | {field + _TEXT_KEY: size for field, size in sizes.items()}


def _sequence_fields(first: int, count: int) -> list[bytes]:
    """Return the encoded `sequence_id` of consecutive messages."""
    fields: list[bytes] = []
    while left := count - len(fields):
        high, low = divmod(first + len(fields), 128)
        if high:
            rest = _varint(high)
            fields += [head + rest for head in _LONG_ID_HEADS[low : low + left]]
        else:
            fields += _SHORT_IDS[low : low + left]
    return fields


def split_simple(
    payload: bytes, first_id: int, count: int
) -> tuple[list[bytes], list[bytes | None]] | None:
    """Return the payloads and keys of a batch's messages; None unless it is simple and valid."""
    if first_id >= _SEQUENCE_ID_END:
        return None
    sizes, read_head, end = _size_fields()[1], _HEAD.unpack_from, 0
    ids = _sequence_fields(first_id, count)
    data: list[bytes] = []
    keys: list[bytes | None] = [None] * count
    try:
        for id_field in ids:
            length, tag, key_bytes = read_head(payload, end)
            at = end + 4
            start = at + length
            if tag == _KEY_TAG and key_bytes < _KEY_BYTES_END:
                at += 2 + key_bytes
                keys[len(data)] = payload[end + 6 : at]
            # Once the id is removed, exactly a size field must remain.
            size_field = (fields := payload[at:start]).removesuffix(id_field)
            if len(size_field) == len(fields):
                return None
            end = start + sizes[size_field]
            data.append(payload[start:end])
    except (KeyError, struct.error):
        return None
    return (data, keys) if end == len(payload) else None


def join_simple(data: Sequence[bytes], keys: Sequence[bytes | None], first_id: int) -> bytes | None:
    """Return the payload of a batch of these messages; None unless it would be simple."""
    count = len(data)
    if not 0 <= first_id < _SEQUENCE_ID_END:
        return None
    try:
        fields = list(map(_size_fields()[0].__getitem__, map(len, data)))
        if keys.count(None) < count:
            fields = [
                field if key is None else _KEY_HEADS[len(key)] + key + field
                for key, field in zip(keys, fields, strict=True)
            ]
    except IndexError:
        return None
    fields = list(map(add, fields, _sequence_fields(first_id, count)))
    parts = [b""] * (3 * count)
    parts[0::3] = map(_LENGTHS.__getitem__, map(len, fields))
    parts[1::3], parts[2::3] = fields, data
    return b"".join(parts)
