"""The outline of a data file: what the manifest records about its contents. No I/O.

A read that does not need a file never opens it, so a file affects only its own streams.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from corfu.messages import UNKNOWN_STREAM
from corfu.types import StreamId

_BITMAP, _RANGES = 0, 1
_ID = struct.Struct("<I")


def encode_streams(streams: Collection[StreamId]) -> bytes:
    """Encode a set of ids as a bitmap or as the bounds of ranges, whichever is shorter."""
    ids = set[int](streams) - {UNKNOWN_STREAM}
    bounds = sorted(ids ^ {each + 1 for each in ids})
    bitmap_bytes = max(ids, default=-1) // 8 + 1
    if _ID.size * len(bounds) < bitmap_bytes:
        return struct.pack(f"<B{len(bounds)}I", _RANGES, *bounds)
    bitmap = bytearray(bitmap_bytes)
    for each in ids:
        bitmap[each >> 3] |= 1 << (each & 7)
    return bytes([_BITMAP]) + bitmap


class Outline(Struct, frozen=True, array_like=True, gc=False):
    """The streams and times of a file.

    Attributes:
        streams: The streams that have records or lost offsets in it, from `encode_streams`.
        has_unknown: Whether it has lost offsets or unreadable entries.
        affects_all: Whether one of those may belong to any stream.
        newest_us: The latest append time.
        newest_ms: A bound on the timestamps of its Kafka records; -1 if it has none.
        summary: The file's encoded `Contents` if that is short, and otherwise empty.
    """

    streams: bytes
    has_unknown: bool
    affects_all: bool
    newest_us: int
    newest_ms: int
    summary: bytes

    def has(self, stream: StreamId) -> bool:
        """Return True if the file has records or lost offsets of a stream."""
        data = self.streams
        if stream == UNKNOWN_STREAM:
            return self.has_unknown
        if data[0] == _BITMAP:
            at = 1 + (stream >> 3)
            return at < len(data) and bool(data[at] >> (stream & 7) & 1)
        positions = range(1, len(data), _ID.size)
        return bool(
            bisect_right(positions, stream, key=lambda at: _ID.unpack_from(data, at)[0]) & 1
        )

    def affects(self, streams: Iterable[StreamId]) -> bool:
        """Return True if a reader of these streams needs the file."""
        return self.affects_all or any(map(self.has, streams))

    def stream_ids(self) -> Iterator[StreamId]:
        """Yield the known streams in ascending order."""
        data = self.streams[1:]
        if self.streams[0] == _BITMAP:
            yield from filter(self.has, map(StreamId, range(8 * len(data))))
            return
        for start, end in struct.iter_unpack("<II", data):
            yield from map(StreamId, range(start, end))
