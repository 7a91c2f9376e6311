"""The directory's rows for the guarded streams that have plain writers. No I/O.

Only conditions on these guarded streams conflict with plain tokens, so unnamed tokens do not
disturb the others (rule `plain-writers-recorded`).
"""

from __future__ import annotations

from collections.abc import Iterator

from corfu.messages import is_removable
from corfu.types import StreamId

from .directory import Directory, DirectoryCommand, Kind
from .guarded_rows import find_guarded


class RecordPlainWriters(DirectoryCommand, frozen=True):
    """Command for `AllowMixedWriters`. It needs `ClusterFeature.RELEASE_0_5`."""

    name: str

    def apply(self, directory: Directory) -> str | None:
        """Add the row, if the name is that of a program's guarded stream."""
        if (stream := find_guarded(directory, self.name)) is not None and is_removable(stream):
            directory.put_number(Kind.PLAIN_WRITERS, stream.id.to_bytes(8, "little"), stream.id)
        return None


def has_plain_writers(directory: Directory, stream: StreamId) -> bool:
    """Return True if a guarded stream has the row."""
    return stream.to_bytes(8, "little") in directory.entries(Kind.PLAIN_WRITERS)


def with_plain_writers(directory: Directory) -> Iterator[StreamId]:
    """Return the guarded streams that have the row, latest first."""
    rows = directory.newest_first(Kind.PLAIN_WRITERS)
    return (StreamId(int.from_bytes(row, "little")) for row in rows)
