"""A consistent view of the archive: one manifest, with the streams' policies and starts. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property
from operator import attrgetter

from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.messages import UNKNOWN_STREAM, ArchiveStatus, StreamState
from corfu.types import Offset, StreamId

from .data_file import Contents
from .entries import OpenEntry, RecordGroup, UnreadableError, describe
from .manifest import CompactionProgress, DataFile, Manifest, PartitionKey
from .outline import Outline
from .stream_states import StreamStates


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
        self.states = (
            states if isinstance(states, StreamStates) else StreamStates().updated(states.values())
        )
        self.revision = revision
        self.found_starts: dict[PartitionKey, int] = {}
        """The Kafka offsets of the partitions' cutoffs, as far as queries have looked them up."""

    def state_of(self, stream: StreamId) -> StreamState:
        """Return a stream's state."""
        return self.states.get(stream) or StreamState(stream)

    def start_of(self, stream: StreamId) -> Offset:
        """Return the offset below which a stream's records are deleted."""
        state, log_start = self.states.get(stream), self.status.log_start
        return log_start if state is None else max(log_start, state.start)

    def cutoff_of(self, key: PartitionKey) -> Offset:
        """Return the log offset below which a partition's records are deleted."""
        own, start = self.manifest.partition_cutoffs.get(key), self.start_of(stream_of(key[0]))
        return start if own is None else max(start, own.offset)

    @cached_property
    def partition_cutoffs(self) -> Mapping[StreamId, Mapping[PartitionKey, Offset]]:
        """The cutoffs of partitions that are above the start of their stream, by stream."""
        found: dict[StreamId, dict[PartitionKey, Offset]] = {}
        for key, cutoff in self.manifest.partition_cutoffs.items():
            if cutoff.offset > self.start_of(stream := stream_of(key[0])):
                found.setdefault(stream, {})[key] = cutoff.offset
        return found

    @cached_property
    def _highest_cutoffs(self) -> Mapping[StreamId, Offset]:
        return {stream: max(own.values()) for stream, own in self.partition_cutoffs.items()}

    @cached_property
    def _with_deletions(self) -> frozenset[StreamId]:
        """The streams that have a start or cutoffs."""
        return self.states.with_start.union(self._highest_cutoffs)

    def complete_from(self, stream: StreamId) -> Offset:
        """Return the offset from which retention and trims have deleted nothing of a stream."""
        return self._highest_cutoffs.get(stream) or self.start_of(stream)

    def is_deleted(self, group: RecordGroup) -> bool:
        """Return True if records are below their stream's start or their partition's cutoff."""
        own = self.partition_cutoffs.get(group.stream, {})
        cutoff = 0 if group.partition is None else own.get(group.partition, 0)
        return group.entry.row.offset < max(cutoff, self.start_of(group.stream))

    @cached_property
    def deleted_until(self) -> Offset:
        """No record from this offset on was deleted."""
        passed = map(attrgetter("passed"), self.manifest.compactions.values())
        starts = self.status.log_start, self.states.start_max
        return max([*starts, *passed, *self._highest_cutoffs.values()])

    def highest_progress(self, streams: Iterable[StreamId]) -> CompactionProgress:
        """Return the highest `passed`, `dropped_until` and `dropped_in` among some streams."""
        own = [CompactionProgress(), *filter(None, map(self.manifest.compactions.get, streams))]
        return CompactionProgress(
            passed=max(each.passed for each in own),
            dropped_until=max(each.dropped_until for each in own),
            dropped_in=max(each.dropped_in for each in own),
        )

    @cached_property
    def progress_of_all(self) -> CompactionProgress:
        """The `highest_progress` among all streams."""
        return self.highest_progress(self.manifest.compactions)

    @cached_property
    def with_lag_max(self) -> list[StreamId]:
        """The streams that have a maximum compaction lag."""
        return sorted(self.states.select(lambda state: state.policy.lag_s_max))

    def has_deleted(self, contents: Contents) -> bool:
        """Return True if a block or file may have deleted records."""
        if contents.first < self.status.log_start:
            return True
        streams = contents.streams.keys() & self._with_deletions
        return any(contents.streams[each].first < self.complete_from(each) for each in streams)

    def has_kept(self, contents: Contents) -> bool:
        """Return True if a block or file has records from the start of their stream on."""
        if contents.last >= self.deleted_until:
            return True
        return any(found.last >= self.start_of(each) for each, found in contents.streams.items())

    def needs(self, streams: Iterable[StreamId] | None, file: DataFile, outline: Outline) -> bool:
        """Return True if a file may have kept rows for a reader of `streams`, or of all streams."""
        if outline.affects_all and file.end > self.start_of(UNKNOWN_STREAM):
            return True
        own = outline.stream_ids() if streams is None else filter(outline.has, streams)
        return any(file.end > self.start_of(stream) for stream in own)

    def without_deleted(self, row: Row, codec: EntryCodec) -> Row | None:
        """Return a row without its deleted records; None if none is left."""
        if row.offset >= self.deleted_until:
            return row
        streams = [stream for stream, _ in describe(row, codec)[0]]
        if all(row.offset >= self.complete_from(stream) for stream in streams):
            return row
        if all(row.offset < self.start_of(stream) for stream in streams):
            return None

        def keep(group: RecordGroup) -> range:
            return range(0 if self.is_deleted(group) else len(group.indexes))

        try:
            return OpenEntry(row, codec).with_only(keep)
        except UnreadableError:
            # It stays whole until all its streams have deleted it.
            return row
