"""The command that removes the names of deleted streams. No I/O.

A deleted stream keeps its name and id at first, because writers cache ids (rule `name-keeps-id`).
`corfu/client/deleted_streams.py` decides when no writer can have the id any more.
"""

from __future__ import annotations

from corfu.messages import DELETED_STREAMS_KEPT, DeletedStream, is_removable
from corfu.types import StreamId

from .directory import HIDDEN_STREAMS, Directory, DirectoryCommand, Kind
from .gateways import count_reshapes
from .guarded_rows import find_guarded, readable_id
from .policies import expire_stream, state_of, streams_of_groups
from .removal import remove_stream


class PurgeStreams(DirectoryCommand, frozen=True):
    """Command for `RemoveDeletedStreams`. It tolerates being applied late or twice."""

    streams: tuple[DeletedStream, ...]

    def apply(self, directory: Directory) -> str | None:
        """Remove each stream that is still deleted at its revision (rule `removal-waits`)."""
        read_by_groups = streams_of_groups(directory)
        for name, id_, revision in ((e.name, e.id, e.revision) for e in self.streams):
            if directory.number(Kind.ARCHIVE, HIDDEN_STREAMS) <= DELETED_STREAMS_KEPT:
                break
            state = state_of(directory, id_)
            if not state.is_hidden or state.revision != revision or id_ in read_by_groups:
                continue
            # Clients expect removals of plain streams only while there are many of them.
            has_many_plain = len(directory.entries(Kind.STREAM)) > DELETED_STREAMS_KEPT
            guarded = find_guarded(directory, name)
            is_allowed = has_many_plain if guarded is None else is_removable(guarded)
            if is_allowed and readable_id(directory, name) == id_:
                purge_stream(directory, name, id_)
        return None


def purge_stream(directory: Directory, name: str, stream: StreamId) -> None:
    """Free the name of a plain or guarded stream, and delete its records."""
    directory.remove(Kind.GUARDED, name.encode())
    remove_stream(directory, name, stream)
    expire_stream(directory, stream)
    count_reshapes(directory, 1)
