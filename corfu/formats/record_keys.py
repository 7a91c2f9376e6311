"""The hash by which filters and indexes identify a record key."""

from __future__ import annotations

from xxhash import xxh3_64_intdigest

HASH_MASK = 2**64 - 1
"""The bits of a hash that are used. Only tests and the simulator clear some, to get collisions."""


def key_hash(key: bytes) -> int:
    """Return a key's 64-bit hash. Indexes store it, so it must never change."""
    return xxh3_64_intdigest(key) & HASH_MASK
