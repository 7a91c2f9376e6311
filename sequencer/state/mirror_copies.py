"""The directory's rows for the copies of running mirrors (rule `copy-has-one-writer`). No I/O.

A copy's row has the id of its mirror's table. The row of that table marks a promoted mirror.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.messages import MIRROR_PREFIX
from corfu.types import StreamId

from .directory import Directory, DirectoryCommand, Kind
from .guarded_rows import find_guarded

_PROMOTED = 0


def _key(stream: StreamId) -> bytes:
    return stream.to_bytes(8, "little")


class ProtectedCopy(NamedTuple):
    """A stream's name, with the name and the table of the mirror that alone may write it."""

    name: str
    mirror: str
    table: StreamId


def is_copy(directory: Directory, stream: StreamId) -> bool:
    """Return True if a mirror that has not been promoted has protected a stream."""
    return directory.number(Kind.COPY, _key(stream)) != _PROMOTED


def is_promoted(directory: Directory, mirror: str) -> bool:
    """Return True if a promotion has released a mirror's copies."""
    table = find_guarded(directory, MIRROR_PREFIX + mirror)
    return table is not None and _key(table.id) in directory.entries(Kind.COPY)


def protected_copies(directory: Directory) -> dict[StreamId, ProtectedCopy]:
    """Return the existing copies of all mirrors that have not been promoted."""
    tables = {
        StreamId(int.from_bytes(key, "little")): StreamId(directory.number(Kind.COPY, key))
        for key in directory.entries(Kind.COPY)
    }
    names = directory.stream_names([*tables, *tables.values()])
    return {
        stream: ProtectedCopy(names[stream], names[table].removeprefix(MIRROR_PREFIX), table)
        for stream, table in tables.items()
        if stream in names and table in names
    }


class ChangeCopies(DirectoryCommand, frozen=True):
    """Command for `ProtectCopies`, and with `releases`, for `ReleaseCopies`.

    It needs `ClusterFeature.RELEASE_0_7`.
    """

    mirror: str
    streams: tuple[StreamId, ...]
    releases: bool

    def apply(self, directory: Directory) -> str | None:
        """Add or remove the rows. A late command cannot protect the copies of a promoted mirror."""
        if (table := find_guarded(directory, MIRROR_PREFIX + self.mirror)) is None:
            return f"there is no mirror {self.mirror}: see corfu mirror show"
        if self.releases:
            for key in list(directory.entries(Kind.COPY)):
                if directory.number(Kind.COPY, key) == table.id:
                    directory.remove(Kind.COPY, key)
            directory.put_number(Kind.COPY, _key(table.id), _PROMOTED)
        elif _key(table.id) not in directory.entries(Kind.COPY):
            for stream in self.streams:
                directory.put_number(Kind.COPY, _key(stream), table.id)
        return None
