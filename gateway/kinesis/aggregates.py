"""Unpacks the aggregated records of the Kinesis Producer Library (KPL).

An aggregate is four magic bytes, the protobuf message below, and the MD5 digest of that message.

    AggregatedRecord: 1 partition keys, 2 explicit hash keys, 3 records
    Record: 1 index of its partition key, 2 index of its explicit hash key, 3 data
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import NamedTuple

from corfu.core.steps import Steps

from .shards import parse_hash_key

MAGIC = b"\xf3\x89\x9a\xc2"

_DIGEST_BYTES = 16
_VARINT, _LENGTH_DELIMITED = 0, 2
_PARTITION_KEY_CHARACTERS_MAX = 256
_FIELD_US = 2
"""Estimated cost of decoding or checking one field."""


class UserRecord(NamedTuple):
    """A record inside an aggregate."""

    key: bytes
    explicit_hash_key: bytes | None
    data: bytes


class AggregateReader:
    """Unpacks the aggregates of one request, within limits on the work and memory that it takes."""

    def __init__(self, fields_max: int = 500_000, key_bytes_max: int = 16 << 20) -> None:
        """A record has 3 to 6 protobuf fields. A key counts once for each record that uses it."""
        self._fields_left = fields_max
        self._key_bytes_left = key_bytes_max

    def unpack(self, data: bytes) -> Steps[list[UserRecord] | None]:
        """Return an aggregate's records; None if it is no valid aggregate, or exceeds a limit."""
        message, digest = data[len(MAGIC) : -_DIGEST_BYTES], data[-_DIGEST_BYTES:]
        if not data.startswith(MAGIC):
            return None
        if hashlib.md5(message, usedforsecurity=False).digest() != digest:
            return None
        try:
            records = yield from self._records(message)
        except (ValueError, LookupError):
            return None
        key_bytes = sum(len(each.key) + len(each.explicit_hash_key or b"") for each in records)
        if not records or key_bytes > self._key_bytes_left:
            return None
        self._key_bytes_left -= key_bytes
        return records

    def _records(self, message: bytes) -> Steps[list[UserRecord]]:
        repeated: dict[int, list[bytes]] = {1: [], 2: [], 3: []}
        for number, value in self._fields(message):
            yield _FIELD_US
            if number in repeated and isinstance(value, bytes):
                repeated[number].append(value)
                if number == 1 and not 0 < len(value.decode()) <= _PARTITION_KEY_CHARACTERS_MAX:
                    raise ValueError("invalid partition key")
                if number == 2 and parse_hash_key(value) is None:
                    raise ValueError("invalid explicit hash key")
        keys, hash_keys, packed_records = repeated.values()
        records = []
        for packed in packed_records:
            fields = {}
            for number, value in self._fields(packed):
                yield _FIELD_US
                fields[number] = value
            key, hash_key, data = fields[1], fields.get(2), fields[3]
            if isinstance(key, bytes) or isinstance(hash_key, bytes) or isinstance(data, int):
                raise ValueError("wrong wire type")  # noqa: TRY004 - the input is malformed
            explicit = None if hash_key is None else hash_keys[hash_key]
            records.append(UserRecord(keys[key], explicit, data))
        return records

    def _fields(self, message: bytes) -> Iterator[tuple[int, int | bytes]]:
        at = 0
        while at < len(message):
            self._fields_left -= 1
            tag, at = _varint(message, at)
            value, at = _varint(message, at)
            if self._fields_left < 0:
                raise ValueError("too many fields")
            if tag & 7 == _VARINT:
                yield tag >> 3, value
            elif tag & 7 == _LENGTH_DELIMITED and at + value <= len(message):
                yield tag >> 3, message[at : at + value]
                at += value
            else:
                raise ValueError("malformed field")


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the integer at an index, and the index after it."""
    value = 0
    for shift in range(0, 70, 7):
        byte, at = data[at], at + 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise ValueError("malformed integer")
