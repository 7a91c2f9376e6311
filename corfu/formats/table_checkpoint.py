"""The records of a table's checkpoint: a copy of all its rows as of one offset. No I/O.

A checkpoint is stored in its own table, as some parts and then a pointer. Their keys are reserved,
and programs that do not know them treat them as ordinary rows.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec import DecodeError, msgpack

from corfu.errors import WireError
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.types import Offset

CHECKPOINT_PREFIX = b"\xffcorfu.checkpoint."
POINTER_KEY = CHECKPOINT_PREFIX + b"last"
PART_PREFIX = CHECKPOINT_PREFIX + b"part"
FENCE_KEY = CHECKPOINT_PREFIX + b"fence"
"""Each append of a checkpoint has a tombstone of this key (rule `checkpoint-has-one-writer`)."""

_PART_BYTES = 128 << 10
"""A part ends with the row that reaches this size."""

_EXPANDED_BYTES_MAX = 2 * LARGE_BYTES_MAX
"""Exceeds every valid part, whose last row may be a large record."""

_VERSION = 1
_POINTER, _PART_ID = struct.Struct(">BQIQq?"), struct.Struct(">QI")
_PART_DECODER = msgpack.Decoder(dict[bytes, bytes])


class TableCheckpointPointer(NamedTuple):
    """The record that completes a checkpoint.

    Attributes:
        offset: The rows reflect exactly the entries below this offset.
        parts: The number of parts. They lie between `offset` and the pointer.
        rows: The number of rows.
        lost: The first lost offset that the writer has skipped, if any.
        has_drop_marker: Whether the table has a drop marker below `offset`.
    """

    offset: Offset
    parts: int
    rows: int
    lost: Offset | None
    has_drop_marker: bool

    def part_keys(self) -> list[bytes]:
        """Return the keys of the checkpoint's parts."""
        return [part_key(self.offset, number) for number in range(self.parts)]

    def encode(self) -> bytes:
        """Return the value of the row `POINTER_KEY`."""
        lost = -1 if self.lost is None else self.lost
        return _POINTER.pack(_VERSION, *self[:3], lost, self.has_drop_marker)


def decode_pointer(value: bytes | None) -> TableCheckpointPointer | None:
    """Return a pointer, or None for a value of another format. A table loads without one too."""
    if value is None or len(value) != _POINTER.size or value[0] != _VERSION:
        return None
    _, offset, parts, rows, lost, has_drop_marker = _POINTER.unpack(value)
    return TableCheckpointPointer(offset, parts, rows, None if lost < 0 else lost, has_drop_marker)


def part_key(offset: Offset, number: int) -> bytes:
    """Return the key of a part of the checkpoint as of `offset`."""
    return PART_PREFIX + _PART_ID.pack(offset, number)


def encode_parts(rows: Mapping[bytes, bytes]) -> Iterator[tuple[bytes, bool]]:
    """Yield at least one part, each with whether it is the last."""
    part: dict[bytes, bytes] = {}
    size = 0
    for key, value in rows.items():
        if size >= _PART_BYTES:
            yield zlib.compress(msgpack.encode(part), 1), False
            part, size = {}, 0
        part[key] = value
        size += len(key) + len(value)
    yield zlib.compress(msgpack.encode(part), 1), True


def decode_part(value: bytes) -> dict[bytes, bytes]:
    """Return the rows of a part. Raises WireError."""
    frame = zlib.decompressobj()
    try:
        data = frame.decompress(value, _EXPANDED_BYTES_MAX)
        if not frame.eof:
            limit = f"{_EXPANDED_BYTES_MAX:,} bytes"
            raise WireError(f"a part of the checkpoint is cut short, or expands beyond {limit}")
        return _PART_DECODER.decode(data)
    except (zlib.error, DecodeError) as error:
        raise WireError(f"a part of the checkpoint is invalid: {error}") from error
