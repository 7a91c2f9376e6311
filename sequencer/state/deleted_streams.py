"""The commands that free the names of deleted streams. No I/O.

A deleted stream keeps its name and id at first, because writers cache ids (rule `name-keeps-id`).
`corfu/client/directory/deleted_streams.py` decides when no writer can have the id any more.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from corfu.messages import (
    DELETED_STREAMS_KEPT,
    DeletedStream,
    StreamState,
    is_removable,
    name_problem,
)
from corfu.types import StreamId

from .directory import HIDDEN_STREAMS, Directory, DirectoryCommand, Kind
from .gateways import count_reshapes
from .guarded_rows import find_guarded, readable_id
from .policies import expire_stream, is_deleted_topic, state_of, store_state, streams_of_groups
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


def deleted_state(directory: Directory, name: str) -> StreamState | None:
    """Return the state of a user's stream that is deleted, and that no group reads."""
    if name_problem(name) or (stream := readable_id(directory, name)) is None:
        return None
    state = state_of(directory, stream)
    is_deleted = state.is_hidden or is_deleted_topic(directory, state)
    return state if is_deleted and stream not in streams_of_groups(directory) else None


def released_name(name: str, stream: StreamId) -> str:
    """Return the valid name that a deleted stream gets when a table takes its own."""
    return f"{name[:230]}.deleted-{stream}"


def released_streams(directory: Directory) -> Iterator[tuple[StreamId, str]]:
    """Yield the id and the former name of each stream that `RenameDeleted` has renamed."""
    rows = *directory.entries(Kind.STREAM), *directory.entries(Kind.GUARDED)
    for name in [each for each in map(bytes.decode, rows) if ".deleted-" in each]:
        former, stream = name.rpartition(".")[0], readable_id(directory, name)
        if stream is not None and name == released_name(former, stream):
            # A copy from another cluster can have such a name, but was never deleted.
            state = state_of(directory, stream)
            if state.is_hidden or state.start:
                yield stream, former


class RenameDeleted(DirectoryCommand, frozen=True):
    """Command for `ReleaseName`. It tolerates being applied late or twice."""

    stream: DeletedStream

    def apply(self, directory: Directory) -> str | None:
        """Rename the stream if it is still deleted at its revision (rule `table-gets-new-id`)."""
        name, id_ = self.stream.name, self.stream.id
        state = deleted_state(directory, name)
        if state is None or (state.stream, state.revision) != (id_, self.stream.revision):
            return None
        if readable_id(directory, new := released_name(name, id_)) is not None:
            return f"the deleted stream {name} needs the name {new}, which is in use"
        rename_stream(directory, name, new)
        store_state(directory, replace(state, is_hidden=True))
        return None


def rename_stream(directory: Directory, old: str, new: str) -> None:
    """Give a plain or guarded stream an unused name, and have clients check their cached ids."""
    for kind in (Kind.STREAM, Kind.GUARDED, Kind.SHAPE, Kind.COMPACTED, Kind.PERMANENT):
        directory.rename(kind, old.encode(), new.encode())
    count_reshapes(directory, 1)
