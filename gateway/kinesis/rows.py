"""The default row of a stream, and the limit on its tags."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.gateway.core.kinesis_rows import StreamRow
from corfu.types import Offset

from .errors import invalid_argument
from .shards import uniform_shards

DEFAULT_SHARDS = 4
TAGS_MAX = 50


DEFAULT_ROW = StreamRow(
    start=Offset(0), created_ms=0, shards=uniform_shards(DEFAULT_SHARDS, Offset(0), 0)
)
"""Stands for the missing row of a stream that a native or Kafka client has created."""


def with_tags(tags: Mapping[str, str], added: Mapping[str, str]) -> dict[str, str]:
    """Return tags with others added or replaced. Raises KinesisError if they are too many."""
    if len(result := {**tags, **added}) > TAGS_MAX:
        raise invalid_argument(f"a resource has at most {TAGS_MAX} tags, not {len(result)}")
    return result
