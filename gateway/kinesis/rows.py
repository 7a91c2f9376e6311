"""The rows of the table `kinesis:streams`: what Kinesis has for a stream besides its records.

A row is JSON, under the stream's name. Each version has the stream's whole shard history, so a
reader needs only the last one, and compaction loses nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from corfu.messages.transactions import KINESIS_PREFIX
from corfu.types import Offset

from .errors import invalid_argument
from .requests import RECORD_KIB_MIN, StreamMode
from .shards import THIS_ENTRY, Shard, uniform_shards

TABLE = f"{KINESIS_PREFIX}streams"

DEFAULT_SHARDS = 4
TAGS_MAX = 50
RETENTION_HOURS_MIN, RETENTION_HOURS_MAX = 24, 8760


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


DEFAULT_ROW = StreamRow(
    start=Offset(0), created_ms=0, shards=uniform_shards(DEFAULT_SHARDS, Offset(0), 0)
)
"""Stands for the missing row of a stream that a native or Kafka client has created."""


def with_tags(tags: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Return tags with others added or replaced. Raises KinesisError if they are too many."""
    if len(result := {**tags, **added}) > TAGS_MAX:
        raise invalid_argument(f"a resource has at most {TAGS_MAX} tags, not {len(result)}")
    return result


def encode_row(row: StreamRow) -> bytes:
    """Return the stored form of a row."""
    return msgspec.json.encode(row)


def decode_row(data: bytes, offset: Offset) -> StreamRow | None:
    """Return the row that is stored at `offset`, with that offset in place of `THIS_ENTRY`.

    Returns None if the row is malformed or from a newer version.
    """
    try:
        row = msgspec.json.decode(data, type=StreamRow)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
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
