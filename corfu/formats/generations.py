"""Generations of Kafka topics, which identify them in entries and in archive files."""

from __future__ import annotations

from corfu.types import StreamId

GENERATION_STEP = 1 << 32
"""A generation is the id of its stream plus a multiple of this."""


def stream_of(generation: int) -> StreamId:
    """Return the id of the stream that stores the topic with this generation."""
    return StreamId(generation % GENERATION_STEP)
