"""The directory's rows for guarded streams. No I/O.

They are a kind of their own, so requests for plain streams never reveal their ids (rule
`plain-writers-recorded`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from corfu.cluster.features import ClusterFeature
from corfu.messages import (
    DONE_PREFIX,
    GUARDED_MAX,
    INTERNAL_STREAMS,
    MIRROR_REGISTRY,
    GroupId,
    GuardedInfo,
    GuardedKind,
)
from corfu.types import StreamId

from .directory import Directory, Kind

_ROW = struct.Struct("<QBQ")
"""The id, kind and start."""

_COLON = ord(":")


def _decode(name: str, row: bytes) -> GuardedInfo:
    id_, kind, start = _ROW.unpack(row)
    return GuardedInfo(name, id_, GuardedKind(kind), start)


def find_guarded(directory: Directory, name: str) -> GuardedInfo | None:
    """Return the guarded stream of this name; None if there is none."""
    row = directory.get(Kind.GUARDED, name.encode())
    return None if row is None else _decode(name, row)


def guarded_by_id(directory: Directory, stream: StreamId) -> GuardedInfo | None:
    """Return the guarded stream with this id; None if there is none. It decodes no other row."""
    prefix = stream.to_bytes(8, "little")
    rows = directory.entries(Kind.GUARDED).items()
    return next((_decode(name.decode(), row) for name, row in rows if row[:8] == prefix), None)


def all_guarded(directory: Directory) -> Iterator[GuardedInfo]:
    """Return all guarded streams, in the order of their ids."""
    return (_decode(name.decode(), row) for name, row in directory.entries(Kind.GUARDED).items())


def all_tables(directory: Directory) -> list[GuardedInfo]:
    """Return the guarded streams that are tables."""
    return [each for each in all_guarded(directory) if each.kind is GuardedKind.TABLE]


def store_guarded(directory: Directory, stream: GuardedInfo) -> None:
    """Add a guarded stream."""
    row = _ROW.pack(stream.id, stream.kind, stream.start)
    directory.put(Kind.GUARDED, stream.name.encode(), row)


def remove_internal(directory: Directory, table: GuardedInfo) -> None:
    """Remove an internal table. Its id is remembered, because its rows are deleted only later."""
    directory.remove(Kind.GUARDED, table.name.encode())
    if directory.is_enabled(ClusterFeature.RELEASE_0_5):
        directory.put(Kind.REMOVED_INTERNAL, table.id.to_bytes(8, "little"), b"")
        if len(rows := directory.entries(Kind.REMOVED_INTERNAL)) > GUARDED_MAX:
            directory.remove(Kind.REMOVED_INTERNAL, next(iter(rows)))


def internal_ids(directory: Directory, after: StreamId) -> list[StreamId]:
    """Return the ascending ids for `ListInternalStreams`."""
    if after >= directory.last_id:
        return []
    rows = [row[:8] for name, row in directory.entries(Kind.GUARDED).items() if _COLON in name]
    rows += *directory.entries(Kind.DROPPED), *directory.entries(Kind.REMOVED_INTERNAL)
    ids = [int.from_bytes(row, "little") for row in rows]
    ids += filter(None, map(directory.stream_id, INTERNAL_STREAMS))
    return sorted([StreamId(each) for each in ids if each > after])


def readable_id(directory: Directory, name: str) -> StreamId | None:
    """Return the id of a plain or guarded stream; None if it does not exist."""
    guarded = find_guarded(directory, name)
    return directory.stream_id(name) if guarded is None else guarded.id


def has_mirrors(directory: Directory) -> bool:
    """Return True if a mirror has ever written to this cluster."""
    return find_guarded(directory, MIRROR_REGISTRY) is not None


def done_table_of(directory: Directory, group: GroupId) -> GuardedInfo | None:
    """Return the table of what a group has processed exactly once; None if it has none."""
    return find_guarded(directory, f"{DONE_PREFIX}{group}")
