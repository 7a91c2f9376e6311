"""Replay past a range without commands, with the same state and results as replay in log order.

Such a range has only native records and batches outside transactions, and those of different
streams commute. A stream is *loaded* once its skipped records have been applied. Until then, replay
also skips its new native records, and waits at any other operation on it. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from operator import le

from msgspec import Struct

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


class Divergence(enum.Enum):
    """Why a state may differ from that of replay in log order. The value describes the entry."""

    FAULTY_ENTRY = "an entry that no correct client writes"
    UNNAMED_LIMIT = "beyond the limit on streams without a topic"


class _StreamLoad(Struct):
    """The progress of loading one stream, or `ALL_STREAMS`.

    Attributes:
        reached: Its own scan has applied the skipped records below this offset.
        end: The offset after its last skipped record, and at least the end of the range.
        skips: Whether replay skips its new native records. Otherwise they wait for the load.
    """

    reached: Offset
    end: Offset
    skips: bool = True


class _StateBefore(Struct, frozen=True):
    """The parts of the state before the range on which the range's entries depend.

    Attributes:
        fences: The fences of the hash slots.
        generations: The topics.
        named: The streams that have or had a topic.
        uncopied: The streams with uncopied batches. The range may have their copies, which a leader
            would write again.
    """

    fences: list[int]
    generations: frozenset[int]
    named: frozenset[StreamId]
    uncopied: frozenset[StreamId]


class SkippedEntries:
    """What a state lacks of the entries below `state.at`. No offset may be open meanwhile.

    Attributes:
        divergence: Set once the state may differ from that of replay in log order.
    """

    def __init__(self, state: GatewayState, end: Offset) -> None:
        """Advance a state to `end`, past entries without commands and transactional batches."""
        self.divergence: Divergence | None = None
        self._state = state
        self._range = Range(state.at, end)
        self._before = _StateBefore(
            list(state.fences),
            frozenset(state.topics),
            frozenset(state.generations),
            frozenset(stream_of(generation) for generation, _ in state.transactions.uncopied),
        )
        self._loads = defaultdict[StreamId, _StreamLoad](partial(_StreamLoad, *self._range))
        self._all = self._loads[ALL_STREAMS]
        self._unnamed = set(state.unnamed)
        """Includes every stream for which replay in log order creates an unnamed topic."""
        state.at = end

    def check_invariants(self) -> None:
        """Assert that the loads are consistent with each other and with the state."""
        state = self._state
        for stream, load in self._loads.items():
            assert self._range.start <= load.reached <= load.end
            assert self._range.end <= load.end <= self._all.end <= state.at
            topic = state.topic_of(stream) or state.unnamed.get(stream)
            if topic is not None and not self.is_loaded(stream):
                # No operation has overtaken the stream's skipped records.
                start = max(self.missing(stream).start, 1)
                assert not any(list(each.extents_from_entry(start)) for each in topic.partitions)
        assert self._unnamed.issuperset(state.unnamed)
        assert all(map(le, self._before.fences, state.fences))

    def missing(self, stream: StreamId) -> Range:
        """Return the offsets that must still be read to load a stream."""
        load = self._loads[stream]
        return Range(max(self._all.reached, load.reached), load.end)

    def is_loaded(self, stream: StreamId) -> bool:
        """Return True if the state has all records of a stream. The stream then stays loaded."""
        start, end = self.missing(stream)
        return start >= end

    def stop_skipping(self, stream: StreamId) -> None:
        """Make a stream's new records wait until it is loaded, so that `missing` stops growing."""
        self._loads[stream].skips = False

    def needed_by(self, parsed: ParsedEntry) -> list[StreamId]:
        """Return the streams that must be loaded before `apply` is called for the next entry."""
        if has_commands(self._state, parsed):
            streams = _streams_of_commands(self._state, parsed.value.records)
            streams |= self._before.uncopied
        else:
            streams = set(map(stream_of, parsed.generations()))
            if not parsed.batches and self._all.skips:
                streams = {each for each in streams if not self._loads[each].skips}
        return sorted(each for each in streams if not self.is_loaded(each))

    def apply(self, parsed: ParsedEntry) -> c.AppliedEntry:
        """Apply the next entry, except for the native records of streams that are not loaded."""
        return c.apply_entry(self._state, parsed, self._skip_unless_loaded)

    def load(self, stream: StreamId, parsed: ParsedEntry) -> None:
        """Apply the skipped records in the next entry of a scan of `missing(stream)`.

        Scans for different streams, and one for `ALL_STREAMS`, may be interleaved.
        """
        state, offset = self._state, parsed.value.offset
        is_in_range = offset < self._range.end
        is_commands = has_commands(state, parsed)
        if is_in_range and (is_commands or not all(map(_is_in_own_stream, parsed.batches))):
            self.divergence = Divergence.FAULTY_ENTRY
            return
        if parsed.batches and is_in_range:
            self._load_batches(stream, parsed)
        elif not (parsed.batches or is_commands):
            for operation, at in c.operations_of(parsed):
                assert isinstance(operation, c.NativeRecords)
                if self._is_due(stream, operation.stream, offset):
                    self._check_unnamed_limit(operation.stream)
                    c.apply_operation(state, operation, at)
        if is_in_range and stream == ALL_STREAMS:
            state.add_work(parsed)
        self._loads[stream].reached = Offset(offset + 1)
        state.grown = []

    def _skip_unless_loaded(self, operation: c.Operation, at: ApplyContext) -> bool | None:
        if not isinstance(operation, c.NativeRecords):
            return None
        self._check_unnamed_limit(operation.stream)
        if self.is_loaded(operation.stream):
            return None
        self._loads[operation.stream].end = self._all.end = Offset(at.position.offset + 1)
        return True

    def _is_due(self, scanned: StreamId, stream: StreamId, offset: Offset) -> bool:
        """Return True if the scan of `scanned` must apply a stream's records at an offset."""
        start, end = self.missing(stream)
        return scanned in (ALL_STREAMS, stream) and start <= offset < end

    def _load_batches(self, scanned: StreamId, parsed: ParsedEntry) -> None:
        """Apply an entry's batches under the topics and fences that were valid at its offset."""
        state, value = self._state, parsed.value
        listed = set(parsed.generations())
        known = listed & self._before.generations
        due = {each for each in known if self._is_due(scanned, stream_of(each), value.offset)}
        current_fences = state.fences
        state.fences = self._before.fences
        if due == listed:
            state.apply_batches(parsed.batches, value.offset, value.timestamp_us // 1000)
        else:
            for label, at in c.operations_of(parsed):
                if isinstance(label, BatchLabel) and label.generation in due:
                    state.apply_batch(label, at)
        state.fences = current_fences

    def _check_unnamed_limit(self, stream: StreamId) -> None:
        """At this limit, the order of first records decides which streams get offsets."""
        state = self._state
        if stream not in self._before.named or stream not in state.generations:
            self._unnamed.add(stream)
            if not state.has_room_for_unnamed(len(self._unnamed) - len(state.unnamed)):
                self.divergence = Divergence.UNNAMED_LIMIT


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
