"""Log positions as clients see them: sequence numbers, shard iterators and paging tokens.

None refers to a gateway's memory, so each works at every gateway. None grants a right.
"""

from __future__ import annotations

import base64
import zlib
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from corfu.gateway.core.kinesis_rows import Shard
from corfu.types import Offset, Position, StreamId

from .errors import invalid_argument

T = TypeVar("T")

# The top and bottom fields are where KCL's validator looks for the version. They also give every
# number 56 digits, so that numbers sort as text.
_VERSION_SHIFT, _OFFSET_SHIFT, _INDEX_SHIFT, _SHARD_SHIFT = 184, 69, 36, 4
_VERSION = 2 << _VERSION_SHIFT | 2

_Count = Annotated[int, Meta(ge=0)]


def record_number(shard: int, offset: int, index: int) -> str:
    """Return the sequence number of a record. Its index field is odd."""
    index_field = 2 * index + 1 << _INDEX_SHIFT
    return str(_VERSION | offset << _OFFSET_SHIFT | index_field | shard << _SHARD_SHIFT)


def gap_number(shard: int, offset: int, index: int = 0) -> str:
    """Return a sequence number that lies just before a position. Its index field is even.

    No record has such a number, so reading at it and reading after it are the same.
    """
    index_field = 2 * index << _INDEX_SHIFT
    return str(_VERSION | offset << _OFFSET_SHIFT | index_field | shard << _SHARD_SHIFT)


def parse_sequence_number(text: str, shard: Shard, tail: Offset, *, after: bool) -> Position:
    """Return the position from which to read at, or after, a sequence number.

    Raises:
        KinesisError: The shard has not issued the number. It may be a checkpoint from another log.
    """
    number = int(text)
    offset = Offset(number >> _OFFSET_SHIFT & (1 << _VERSION_SHIFT - _OFFSET_SHIFT) - 1)
    index, is_record = divmod(number >> _INDEX_SHIFT & (1 << _OFFSET_SHIFT - _INDEX_SHIFT) - 1, 2)
    end = tail if shard.end is None else shard.end
    is_inside = shard.start <= offset and (offset, index + is_record) <= (end, 0)
    expected = (record_number if is_record else gap_number)(shard.number, offset, index)
    if text != expected or not is_inside:
        raise invalid_argument(
            f"the sequence number {text} does not belong to {shard.id} of this stream: it is from "
            "another shard, another stream or another log"
        )
    return Position(offset, index + (is_record and after))


class ShardIterator(Struct, frozen=True, array_like=True):
    """A reader's position in a shard.

    Attributes:
        name: The stream's name.
        stream: The stream's id.
        start: The stream's `StreamRow.start`, which differs after DeleteStream and CreateStream.
        shard: The shard's number.
        offset: The offset of the next position to examine.
        index: The index of that position.
        time_ms: Records are skipped until one is at least this new.
    """

    name: str
    stream: StreamId
    start: Offset
    shard: _Count
    offset: _Count
    index: _Count
    time_ms: int = 0

    @property
    def position(self) -> Position:
        """The next position to examine."""
        return Position(Offset(self.offset), self.index)


def encode_token(value: object, cluster: str) -> str:
    """Return an iterator or a paging token as text, with a checksum that covers the cluster id."""
    data = msgspec.msgpack.encode(value)
    return base64.b64encode(_checksum(data, cluster) + data).decode()


def decode_token(text: str, kind: type[T], cluster: str, field: str) -> T:
    """Reverse `encode_token`. Raises KinesisError, which names the request's `field`."""
    try:
        data = base64.b64decode(text, validate=True)
        if data[:4] == _checksum(data[4:], cluster):
            return msgspec.msgpack.decode(data[4:], type=kind)
        why = "it is damaged, or from another cluster"
    except (ValueError, msgspec.DecodeError, RecursionError):
        why = "it is malformed"
    raise invalid_argument(f"invalid {field}: {why}")


def _checksum(data: bytes, cluster: str) -> bytes:
    return zlib.crc32(data, zlib.crc32(cluster.encode())).to_bytes(4)
