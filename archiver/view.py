"""A consistent view of the archive: one manifest, with the streams' policies and starts. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.messages import ArchiveStatus, StreamState
from corfu.types import Offset, StreamId

from .data_file import Contents
from .entries import OpenEntry, RecordGroup, UnreadableError, describe
from .manifest import Manifest


class ArchiveView:
    """The archive as of one `ArchiveStatus`. The states are those of `revision`, or later."""

    def __init__(
        self,
        status: ArchiveStatus,
        manifest: Manifest,
        states: Mapping[StreamId, StreamState],
        revision: int,
    ) -> None:
        self.status = status
        self.manifest = manifest
        self.states = states
        self.revision = revision

    def state_of(self, stream: StreamId) -> StreamState:
        """Return a stream's state."""
        return self.states.get(stream) or StreamState(stream)

    def start_of(self, stream: StreamId) -> Offset:
        """Return the offset below which a stream's records are deleted."""
        state, log_start = self.states.get(stream), self.status.log_start
        return log_start if state is None else max(log_start, state.start)

    @cached_property
    def deleted_until(self) -> Offset:
        """No record from this offset on was deleted."""
        starts = [state.start for state in self.states.values()]
        passed = [each.passed for each in self.manifest.compactions.values()]
        return max([self.status.log_start, *starts, *passed])

    def has_deleted(self, contents: Contents) -> bool:
        """Return True if a block or file has records below the start of their stream."""
        if contents.first >= self.deleted_until:
            return False
        return any(found.first < self.start_of(each) for each, found in contents.streams.items())

    def has_kept(self, contents: Contents) -> bool:
        """Return True if a block or file has records from the start of their stream on."""
        if contents.last >= self.deleted_until:
            return True
        return any(found.last >= self.start_of(each) for each, found in contents.streams.items())

    def without_deleted(self, row: Row, codec: EntryCodec) -> Row | None:
        """Return a row without the records below their stream's start; None if none is left."""
        is_kept = [row.offset >= self.start_of(stream) for stream, _ in describe(row, codec)[0]]
        if all(is_kept) or not any(is_kept):
            return row if is_kept[0] else None

        def keep(group: RecordGroup) -> range:
            return range(len(group.indexes) if row.offset >= self.start_of(group.stream) else 0)

        try:
            return OpenEntry(row, codec).with_only(keep)
        except UnreadableError:
            # It stays whole until all its streams have deleted it.
            return row
