"""The headers by which a dead letter names its record. No I/O."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

from corfu.formats.labels import Headers
from corfu.types import Offset, Position

STREAM_HEADER, POSITION_HEADER = "corfu.stream", "corfu.position"


def is_letter_below(headers: Headers, offset: Offset, stream: str, until: Offset) -> bool:
    """Return True if the record at `offset` is a dead letter of a stream's record below `until`.

    The letter of a letter names both origins. A letter follows its record, so its own offset is
    also a bound, even if a mirror has copied it with the position in another log.
    """
    for origin, (name, position) in pairwise(headers):
        if origin == (STREAM_HEADER, stream.encode()) and name == POSITION_HEADER:
            with suppress(ValueError):
                if min(offset, Position.parse((position or b"").decode()).offset) < until:
                    return True
    return False


def origin_streams(headers: Headers) -> list[str]:
    """Return the streams that a dead letter names, and none for another record."""
    return [v.decode(errors="replace") for name, v in headers if name == STREAM_HEADER and v]
