"""Which hash places the keys of a native stream in slots. See rule `id-decides-placement`.

The stream's id decides, because every writer, backup and recovery has it, and it never changes.
The even ids from `FIRST_MURMUR2_ID` on belong to the streams that use Java's hash.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.messages import KeyHash, Shape
from corfu.types import StreamId

NATIVE_SHAPE = Shape(4, KeyHash.NATIVE, False, 0)
"""The shape of a stream for which no gateway has set one."""

FIRST_MURMUR2_ID = 1 << 30
"""It is above the limit that release 0.6 has for ids."""


def is_murmur2_id(id_: int) -> bool:
    """Return True if `KeyHash.NATIVE` stands for Java's hash in the stream with this id."""
    return id_ >= FIRST_MURMUR2_ID and id_ % 2 == 0


def id_after(last_id: int, *, murmur2: bool) -> int:
    """Return the lowest id above `last_id` for which `is_murmur2_id` gives this result."""
    id_ = max(last_id + 1, FIRST_MURMUR2_ID if murmur2 else 0)
    if is_murmur2_id(id_) != murmur2:
        id_ += 1
    assert is_murmur2_id(id_) == murmur2
    return id_


def applied_hash(stream: StreamId, hash_: KeyHash = KeyHash.NATIVE) -> KeyHash:
    """Return the hash that writers apply in a stream whose shape or topic has this one."""
    return KeyHash.MURMUR2 if hash_ is KeyHash.NATIVE and is_murmur2_id(stream) else hash_


def placement_of(stream: StreamId, shape: Shape | None) -> Shape | None:
    """Return the shape for `slot_of` in a stream, given the one that a gateway has set, if any."""
    if not is_murmur2_id(stream):
        return shape
    shape = shape or NATIVE_SHAPE
    return replace(shape, hash=applied_hash(stream, shape.hash))
