"""The directory's rows that say where each stream's history begins. No I/O.

They need the features of 0.5. Without a row, a history begins at offset 0, so every
trim of the log counts as a deletion from it (rule `history-has-bounds`).
"""

from __future__ import annotations

import struct

from corfu.cluster.features import ClusterFeature
from corfu.messages import HistoryBounds
from corfu.types import Offset, StreamId

from .directory import CreateStreams, Directory, DirectoryCommand, Kind

_ROW = struct.Struct("<4Q")


def bounds_of(directory: Directory, stream: StreamId) -> HistoryBounds:
    """Return the bounds of any stream."""
    row = directory.get(Kind.HISTORY, stream.to_bytes(8, "little"))
    return HistoryBounds() if row is None else HistoryBounds(*_ROW.unpack(row))


def raise_bounds(directory: Directory, stream: StreamId, new: HistoryBounds) -> None:
    """Raise each of a stream's bounds to at least that in `new`."""
    old = bounds_of(directory, stream)
    if (new := old.merged(new)) != old and directory.is_enabled(ClusterFeature.RELEASE_0_5):
        row = _ROW.pack(new.created, new.deleted, new.incomplete_until, new.compacted_until)
        directory.put(Kind.HISTORY, stream.to_bytes(8, "little"), row)


class CreateStreamsAt(CreateStreams, frozen=True):
    """`CreateStreams` for streams that can have no record below `start`.

    It needs `ClusterFeature.RELEASE_0_6`. The proposer must follow rule `creation-follows-tokens`.
    """

    start: Offset


def record_creations(directory: Directory, last_id: int, start: Offset) -> None:
    """Record that the plain streams with ids above `last_id` have no record below `start`."""
    for row in directory.newest_first(Kind.STREAM):
        if (stream := StreamId(int.from_bytes(row, "little"))) <= last_id:
            break
        raise_bounds(directory, stream, HistoryBounds(created=start))


def limit_bounds(directory: Directory, end: Offset) -> None:
    """Adapt the rows to a restored log, which uses the offsets from `end` on again."""
    for key, row in list(directory.entries(Kind.HISTORY).items()):
        created, deleted, *others = _ROW.unpack(row)
        limited = [min(each, end) for each in (created, deleted if deleted <= end else 0, *others)]
        directory.put(Kind.HISTORY, key, _ROW.pack(*limited))


class RecordHistoryGap(DirectoryCommand, frozen=True):
    """Command for `ReportHistoryGap`. It tolerates being applied late or twice."""

    stream: StreamId
    until: Offset

    def apply(self, directory: Directory) -> str | None:
        """Raise `HistoryBounds.incomplete_until`, if the stream exists."""
        if directory.has_streams([self.stream]):
            raise_bounds(directory, self.stream, HistoryBounds(incomplete_until=self.until))
        return None
