"""The record header that lets an entry use the disk reserve of a full storage unit.

Kafka consumers cannot join a group without commands, the log cannot be trimmed without a
checkpoint, and a table cannot be dropped without a marker. These must therefore still fit when
other entries do not (rule `reserve-to-settle`). No I/O.
"""

from __future__ import annotations

import enum

from corfu.errors import WireError
from corfu.formats.entry import CODEC_NONE, has_valid_head, headers_of, record_count_of
from corfu.formats.labels import Headers, columns_of, decode_columns, summary_of

_NAME = "corfu.reserve"


class Reserve(enum.Enum):
    """The part of the reserve that an entry may use. The values are those of the header."""

    STATE = b"state"
    """For commands and periodic checkpoints: as much as junk may use."""
    TRIM = b"trim"
    """For an entry that a deletion waits for: more, so that it fits when nothing else does."""

    @property
    def headers(self) -> Headers:
        """The headers to give the entry's first record."""
        return ((_NAME, self.value),)


def reserve_of(entry: bytes) -> Reserve | None:
    """Return the part of the reserve that an entry asks for; None if it is an ordinary entry."""
    headers = headers_of(entry)
    if _NAME.encode() not in headers or not has_valid_head(entry):
        return None
    try:
        summary, columns = summary_of(headers), columns_of(headers)
        if columns.codec != CODEC_NONE:
            return None
        first = decode_columns(summary, bytes(columns.data), record_count_of(entry)).headers[0]
    except WireError:
        return None
    return next((each for each in Reserve if each.headers == first), None)
