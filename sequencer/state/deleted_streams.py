"""The command that removes the names of deleted streams. No I/O.

A deleted stream keeps its name and id at first, because writers cache ids (rule `name-keeps-id`).
`corfu/client/deleted_streams.py` decides when no writer can have the id any more.
"""

from __future__ import annotations

from corfu.messages import DELETED_STREAMS_KEPT, DeletedStream

from .directory import HIDDEN_STREAMS, Directory, DirectoryCommand, Kind
from .gateways import count_reshapes
from .policies import expire_stream, state_of, streams_of_groups
from .removal import remove_stream


class PurgeStreams(DirectoryCommand, frozen=True):
    """Command for `RemoveDeletedStreams`. It tolerates being applied late or twice."""

    streams: tuple[DeletedStream, ...]

    def apply(self, directory: Directory) -> str | None:
        """Remove each stream that is still deleted at its revision (rule `removal-waits`)."""
        read_by_groups = streams_of_groups(directory)
        for name, id_, revision in ((e.name, e.id, e.revision) for e in self.streams):
            # Clients expect removals only while there are many plain streams.
            plain = len(directory.entries(Kind.STREAM))
            if min(plain, directory.number(Kind.ARCHIVE, HIDDEN_STREAMS)) <= DELETED_STREAMS_KEPT:
                break
            state = state_of(directory, id_)
            is_unchanged = state.is_hidden and state.revision == revision
            if is_unchanged and directory.stream_id(name) == id_ and id_ not in read_by_groups:
                remove_stream(directory, name, id_)
                expire_stream(directory, id_)
                count_reshapes(directory, 1)
        return None
