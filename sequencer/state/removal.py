"""Directory commands that remove the streams of deleted Kafka topics.

No I/O. A native writer caches a stream's id for its lifetime, and a group stores it. A stream that
either of them may use is therefore *permanent* (rule `used-streams-stay`). Ids are never reused, so
a topic that is created again after the removal gets a new stream.
"""

from __future__ import annotations

from corfu.cluster.features import ClusterFeature
from corfu.messages import NamedStream, pulsar_state_table
from corfu.types import StreamId

from .directory import EXEMPT_STREAMS, Directory, DirectoryCommand, Kind, OpenDirectory
from .gateways import count_reshapes
from .groups import find_group
from .guarded_rows import find_guarded, remove_internal
from .policies import expire_stream, forget_removed


def remove_stream(directory: Directory, name: str, stream: StreamId) -> None:
    """Remove the name and shape of a plain stream, and the table of its Pulsar topic."""
    for kind in (Kind.STREAM, Kind.SHAPE, Kind.COMPACTED, Kind.PERMANENT):
        directory.remove(kind, name.encode())
    forget_removed(directory, stream)
    table = find_guarded(directory, pulsar_state_table(stream))
    if table is not None and directory.is_enabled(ClusterFeature.RELEASE_0_5):
        remove_internal(directory, table)
        expire_stream(directory, table.id)


class OpenRemoval(OpenDirectory, frozen=True):
    """Command that enables `DeleteStreams`, and the recording of permanent streams."""

    def apply(self, directory: Directory) -> str | None:
        """Make the streams that no gateway has shaped permanent, and raise the version."""
        shaped = directory.entries(Kind.SHAPE)
        for name in directory.entries(Kind.STREAM):
            if name not in shaped:
                directory.put(Kind.PERMANENT, name, b"")
        return super().apply(directory)


class StartRemoval(DirectoryCommand, frozen=True):
    """Command for a cluster's first `RemoveStreams`. It tolerates being applied twice."""

    def apply(self, directory: Directory) -> str | None:
        """Make all existing streams permanent, and exempt those of topics from the limit.

        Nothing has recorded which of their ids older clients know. Without the exemption, a cluster
        that had used up its names before the upgrade could never create a topic again.
        """
        if not directory.is_removing:
            for name in directory.entries(Kind.STREAM):
                directory.put(Kind.PERMANENT, name, b"")
            directory.put_number(Kind.OWN, EXEMPT_STREAMS, len(directory.entries(Kind.SHAPE)))
        return None


class KeepStreams(DirectoryCommand, frozen=True):
    """Command that makes streams permanent. It occurs only in stored logs."""

    names: tuple[str, ...]

    def apply(self, directory: Directory) -> str | None:
        """Make those of the streams permanent that exist."""
        for name in filter(directory.stream_id, self.names):
            directory.put(Kind.PERMANENT, name.encode(), b"")
        return None


class DeleteStreams(DirectoryCommand, frozen=True):
    """Command for `RemoveStreams`. It tolerates being applied late or twice."""

    streams: tuple[NamedStream, ...]

    def apply(self, directory: Directory) -> str | None:
        """Remove each stream that still has this id, unless it is permanent or a group reads it."""
        groups = (find_group(directory, name.decode()) for name in directory.entries(Kind.GROUP))
        read_by_groups = {stream for _, streams in filter(None, groups) for stream in streams}
        removed = 0
        for stream in self.streams:
            name = stream.name.encode()
            if directory.stream_id(stream.name) != stream.id or directory.is_permanent(stream.name):
                continue
            if stream.id in read_by_groups:
                # The gateway may now use the stream again, so a late duplicate must not remove it.
                directory.put(Kind.PERMANENT, name, b"")
                continue
            remove_stream(directory, stream.name, stream.id)
            removed += 1
        count_reshapes(directory, removed)
        return None
