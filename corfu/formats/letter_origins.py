"""The headers by which a dead letter names its record, and where letters are copies. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise

from corfu.formats.labels import NO_STREAM, Headers
from corfu.messages import COPIED_LETTERS_PREFIX
from corfu.types import OFFSET_MAX, Offset, Position, Range, StreamId

STREAM_HEADER, POSITION_HEADER = "corfu.stream", "corfu.position"

_MARKER = re.compile(re.escape(COPIED_LETTERS_PREFIX) + r"([^.]+)\.([0-9]+)\.([0-9]+)")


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


def letters_marker(mirror: str, stream: StreamId, offset: Offset) -> str:
    """Return the name that records the offset from which a stream's letters are a mirror's copies.

    With `NO_STREAM`, the offset is the end of all its copies.
    """
    return f"{COPIED_LETTERS_PREFIX}{mirror}.{stream}.{offset}"


def copied_letters(names: Iterable[str]) -> list[tuple[StreamId, Range]]:
    """Return the streams and offsets that the markers among some names describe."""
    found = filter(None, map(_MARKER.fullmatch, names))
    markers = [(Offset(int(each[3])), each[1], StreamId(int(each[2]))) for each in found]
    ends = {mirror: at for at, mirror, id_ in sorted(markers, reverse=True) if id_ == NO_STREAM}
    return [
        (stream, Range(start, ends.get(mirror, OFFSET_MAX)))
        for start, mirror, stream in markers
        if stream != NO_STREAM
    ]
