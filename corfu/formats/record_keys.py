"""The hash by which filters and indexes identify a record key."""

from __future__ import annotations

from xxhash import xxh3_64_intdigest

HASH_MASK = 2**64 - 1
"""The bits of a hash that are used. Only tests and the simulator clear some, to get collisions."""

_MULTIPLIER = 0x9E37_79B9_7F4A_7C15


def key_hash(key: bytes) -> int:
    """Return a key's 64-bit hash. Indexes store it, so it must never change."""
    return xxh3_64_intdigest(key) & HASH_MASK


def stream_key_hash(stream: int, hash_: int) -> int:
    """Return the 39 bits by which the units' index identifies a stream and a `key_hash`."""
    return ((hash_ ^ stream) * _MULTIPLIER & 2**64 - 1) >> 25
