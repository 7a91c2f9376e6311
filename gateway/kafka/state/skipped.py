"""Replay past a range without commands, with the same state and results as replay in log order.

Such a range has only native records and batches outside transactions, and those of different
streams commute. A stream is *loaded* once its skipped records have been applied. Until then, replay
also skips its new native records, and waits at any other operation on it. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from corfu.errors import WireError
from corfu.formats.generations import stream_of
from corfu.formats.labels import BATCH_COPY, BATCH_TRANSACTIONAL, BatchLabel
from corfu.types import Offset, Range, StreamId

from . import commands as c
from .conflicts import REORDERABLE, ResourceKind, has_commands, resources_of
from .model import GatewayState, ParsedEntry
from .partitions import ApplyContext
from .topic_changes import affected_streams
from .topics import NATIVE_PARTITIONS

ALL_STREAMS = StreamId(-1)
"""Stands for all streams together, including those that the directory no longer lists."""

_INDEPENDENT = c.RegisterListeners, c.ClaimSlots, c.ReleaseSlots, c.SkipCopies


class SkippedEntries:
    """What a state lacks of the entries below `state.at`. No offset may be open meanwhile.

    Attributes:
        problem: Why the state may differ from that of replay in log order, or "".
    """

    def __init__(self, state: GatewayState, end: Offset) -> None:
        """Advance a state to `end`, past entries without commands and transactional batches."""
        self.problem = ""
        self._state, self._range_end = state, end
        self._fences, self._generations = list(state.fences), set(state.topics)
        self._reached = {ALL_STREAMS: state.at}
        self._ends = {ALL_STREAMS: end}
        """The offset after each stream's last skipped record, if that follows the range."""
        self._not_skipping: set[StreamId] = set()
        self._unnamed = set(state.unnamed)
        """Includes every stream for which replay in log order creates an unnamed topic."""
        self._named = set(state.generations)
        # The range may have copies of these topics' batches, which a leader would copy again.
        self._uncopied = {stream_of(generation) for generation, _ in state.transactions.uncopied}
        state.at = end

    def missing(self, stream: StreamId) -> Range:
        """Return the offsets that must still be read to load a stream."""
        start = max(self._reached[ALL_STREAMS], self._reached.get(stream, Offset(0)))
        return Range(start, self._ends.get(stream, self._range_end))

    def is_loaded(self, stream: StreamId) -> bool:
        """Return True if the state has all records of a stream. The stream then stays loaded."""
        start, end = self.missing(stream)
        return start >= end

    def stop_skipping(self, stream: StreamId) -> None:
        """Make a stream's new records wait until it is loaded, so that `missing` stops growing."""
        self._not_skipping.add(stream)

    def needed_by(self, parsed: ParsedEntry) -> list[StreamId]:
        """Return the streams that must be loaded before `apply` is called for the next entry."""
        if has_commands(self._state, parsed):
            streams = _streams_of_commands(self._state, parsed.value.records) | self._uncopied
        else:
            streams = set(map(stream_of, parsed.generations()))
            if not parsed.batches and ALL_STREAMS not in self._not_skipping:
                streams &= self._not_skipping
        return sorted(each for each in streams if not self.is_loaded(each))

    def apply(self, parsed: ParsedEntry) -> c.AppliedEntry:
        """Apply the next entry, except for the native records of streams that are not loaded."""
        return c.apply_entry(self._state, parsed, self._skip_unless_loaded)

    def load(self, stream: StreamId, parsed: ParsedEntry) -> None:
        """Apply the skipped records in the next entry of a scan of `missing(stream)`.

        Scans for different streams, and one for `ALL_STREAMS`, may be interleaved.
        """
        state, offset = self._state, parsed.value.offset
        is_in_range, is_commands = offset < self._range_end, has_commands(state, parsed)
        if is_in_range and (is_commands or not all(map(_is_in_own_stream, parsed.batches))):
            self.problem = "an entry that no correct client writes"
            return
        for operation, at in () if is_commands else c.operations_of(parsed):
            assert isinstance(operation, BatchLabel | c.NativeRecords)
            start, end = self.missing(operation.stream)
            if stream not in (ALL_STREAMS, operation.stream) or not start <= offset < end:
                continue
            if isinstance(operation, c.NativeRecords):
                self._check_unnamed_limit(operation.stream)
                c.apply_operation(state, operation, at)
            elif is_in_range:
                self._load_batch(operation, at)
        if is_in_range and stream == ALL_STREAMS:
            state.add_work(parsed)
        self._reached[stream], state.grown = Offset(offset + 1), []

    def _skip_unless_loaded(self, operation: c.Operation, at: ApplyContext) -> bool | None:
        if not isinstance(operation, c.NativeRecords):
            return None
        self._check_unnamed_limit(operation.stream)
        if self.is_loaded(operation.stream):
            return None
        self._ends[operation.stream] = self._ends[ALL_STREAMS] = Offset(at.position.offset + 1)
        return True

    def _load_batch(self, label: BatchLabel, at: ApplyContext) -> None:
        """Apply a batch under the topics and fences that were valid at its offset."""
        if label.generation in self._generations:
            slot = self._state.topics[label.generation].slot(label.partition)
            if label.flags & BATCH_COPY or label.fence >= self._fences[slot]:
                self._state.apply_batch(replace(label, fence=self._state.fences[slot]), at)

    def _check_unnamed_limit(self, stream: StreamId) -> None:
        """At this limit, the order of first records decides which streams get offsets."""
        state = self._state
        if stream not in self._named or stream not in state.generations:
            self._unnamed.add(stream)
            if not state.has_room_for_unnamed(len(self._unnamed) - len(state.unnamed)):
                self.problem = "beyond the limit on streams without a topic"


def _is_in_own_stream(label: BatchLabel) -> bool:
    is_pending = label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) == BATCH_TRANSACTIONAL
    return not is_pending and label.stream == stream_of(label.generation)


def _streams_of_commands(state: GatewayState, records: Sequence[bytes]) -> set[StreamId]:
    """Return the streams with whose records an entry of commands may not commute."""
    commands = []
    for record in records:
        # Replay skips a malformed command, and reports it.
        with suppress(WireError):
            commands.append(c.decode_command(record).command)
    if (affected := affected_streams(state, records, _named_by(commands))) is not None:
        return affected.changed
    streams: set[StreamId] = set()
    for command in commands:
        if type(command) in REORDERABLE:
            resources = resources_of(state, command)
            streams |= {
                StreamId(int(id_)) for kind, id_ in resources if kind is ResourceKind.STREAM
            }
        elif isinstance(command, c.RegisterNode):
            # A new dictionary must not make earlier entries readable.
            if not set(command.dictionaries).issubset(state.dictionaries):
                return {ALL_STREAMS}
        elif not isinstance(command, _INDEPENDENT):
            return {ALL_STREAMS}
    return streams


def _named_by(commands: Sequence[c.GatewayCommand[object]]) -> Collection[int]:
    """Return the streams for which these commands create the same topic as a first record would."""
    default, other = set[int](), set[int]()
    for command in commands:
        each = command.topic if isinstance(command, c.CreateTopicIfCurrent) else command
        if isinstance(each, c.CreateReadOnlyTopic):
            default.add(each.stream)
        elif isinstance(each, c.CreateTopic):
            is_default = each == c.CreateTopic(each.name, each.generation, NATIVE_PARTITIONS)
            (default if is_default else other).add(each.generation)
    return default - other
