"""The rows of the table `kinesis:streams`: what Kinesis has for a stream besides its records.

A row is JSON, under the stream's name. Each version has the stream's whole shard history, so a
reader needs only the last one, and compaction loses nothing.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from corfu.messages.gateways import KINESIS_CATALOG
from corfu.types import Offset

from .json_rows import decode_json_row

TABLE = KINESIS_CATALOG

RETENTION_HOURS_MIN, RETENTION_HOURS_MAX = 24, 8760
RECORD_KIB_MIN, RECORD_KIB_MAX = 1024, 10240
"""The range of a stream's maximum record size."""

StreamMode = Literal["PROVISIONED", "ON_DEMAND"]

THIS_ENTRY = Offset(-1)
"""In a stored row, the offset of the row's own entry, which its writer cannot know."""


class Shard(Struct, frozen=True, array_like=True):
    """The records at the offsets `[start, end)` whose hash keys are in `[first_hash, end_hash)`."""

    number: int
    first_hash: int
    end_hash: int
    parents: tuple[int, ...]
    start: Offset
    start_ms: int
    end: Offset | None = None
    end_ms: int | None = None

    @property
    def id(self) -> str:
        """The shard's id in the API."""
        return shard_id(self.number)

    def covers(self, offset: Offset) -> bool:
        """Return True if the shard was open at this offset."""
        return self.start <= offset and not self.ends_by(offset)

    def ends_by(self, offset: Offset) -> bool:
        """Return True if the shard has no record at or above this offset."""
        return self.end is not None and self.end <= offset


def shard_id(number: int) -> str:
    """Return the id of the shard with this number."""
    return f"shardId-{number:012}"


class ConsumerRow(Struct, frozen=True, omit_defaults=True):
    """A consumer that is registered for enhanced fan-out. `owner` is the label of a key."""

    created_ms: int
    tags: dict[str, str]
    owner: str | None = None


class StreamRow(Struct, frozen=True, kw_only=True):
    """The shards and settings of a stream.

    Attributes:
        format: The version of this format.
        start: The offset at which CreateStream created the stream; 0 for any other stream. Records
            below it belong to an earlier stream of this name.
        created_ms: The time of CreateStream; 0 for any other stream.
        shards: The open and closed shards, by number.
        is_deleted: Whether DeleteStream has hidden the stream.
        is_managed: Whether the log's stream was created by CreateStream. Only then may Kinesis
            requests delete its records.
        retention_hours: The retention that a managed stream reports while the archive is off.
        mode: The capacity mode, which has no effect.
        record_kib_max: The size limit of a record's data.
        tags: The stream's tags.
        consumers: The registered consumers, by name.
    """

    format: Literal[1] = 1
    start: Offset
    created_ms: int
    shards: Annotated[tuple[Shard, ...], Meta(min_length=1)]
    is_deleted: bool = False
    is_managed: bool = False
    retention_hours: int = RETENTION_HOURS_MIN
    mode: StreamMode = "PROVISIONED"
    record_kib_max: int = RECORD_KIB_MIN
    tags: dict[str, str] = field(default_factory=dict)
    consumers: dict[str, ConsumerRow] = field(default_factory=dict)

    @property
    def open_shards(self) -> int:
        """The number of open shards."""
        return sum(each.end is None for each in self.shards)

    @property
    def partitions(self) -> int:
        """The number of open shards that clients have asked for; 0 for the default shards."""
        # Tags and consumers also store the default shards of a stream that was created elsewhere.
        is_default = not self.created_ms and not any(each.start for each in self.shards)
        return 0 if is_default else self.open_shards


def encode_row(row: StreamRow) -> bytes:
    """Return the stored form of a row."""
    return msgspec.json.encode(row)


def decode_row(data: bytes, offset: Offset) -> StreamRow | None:
    """Return the row that is stored at `offset`, with that offset in place of `THIS_ENTRY`.

    Returns None if the row is malformed or from a newer version.
    """
    if (row := decode_json_row(StreamRow, data)) is None:
        return None
    shards = tuple(
        replace(
            each,
            start=offset if each.start == THIS_ENTRY else each.start,
            end=offset if each.end == THIS_ENTRY else each.end,
        )
        for each in row.shards
    )
    return replace(row, start=offset if row.start == THIS_ENTRY else row.start, shards=shards)
