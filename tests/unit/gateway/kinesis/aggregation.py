"""Test helpers: encodes aggregated Kinesis records."""

import hashlib

from corfu.gateway.kinesis.aggregates import MAGIC


def varint(value):
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def field(number, value):
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def with_digest(message):
    return MAGIC + message + hashlib.md5(message).digest()


def aggregate(records):
    """Pack (partition key, explicit hash key, data) triples as KPL does."""
    keys = list(dict.fromkeys(key for key, _, _ in records))
    hashes = list(dict.fromkeys(hash_ for _, hash_, _ in records if hash_))
    message = b"".join(field(1, key.encode()) for key in keys)
    message += b"".join(field(2, hash_.encode()) for hash_ in hashes)
    for key, hash_, data in records:
        explicit = field(2, hashes.index(hash_)) if hash_ else b""
        message += field(3, field(1, keys.index(key)) + explicit + field(3, data))
    return with_digest(message)
