"""Replay past open offsets, with the same state and results as replay in log order.

An offset is *open* while its token has been granted and its value is unknown. The token names the
streams of the entry, and so bounds the resources (`conflicts.py`) that it can use. Each resource
has a queue in log order, as in deterministic locking. An operation is applied once it is first in
all its queues, so only operations that commute are reordered. This module does no I/O.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import pairwise

from msgspec import Struct

from corfu.formats.generations import stream_of
from corfu.types import Offset, StreamId

from .commands import (
    AppliedEntry,
    GatewayCommand,
    NativeRecords,
    Operation,
    apply_entry,
    apply_operation,
    operations_of,
)
from .conflicts import (
    ENDS_TRANSACTION,
    Resource,
    ResourceKind,
    has_commands,
    is_barrier,
    resources_of,
    stream_resources,
)
from .model import GatewayState, ParsedEntry
from .partitions import ApplyContext
from .topic_changes import TOPIC_CHANGES, affected_streams

OPEN_OFFSETS_MAX = 1024
DEFERRED_BYTES_MAX = 64 << 20
"""Replay waits while the deferred entries take about this much memory."""

_ENTRY_BYTES, _RECORD_BYTES = 1500, 100

_PENDING = object()
"""The result of an operation that is still deferred."""


class PassedOffset(Struct, eq=False):
    """An open offset that replay has passed. `parsed` is its entry, once that is known."""

    offset: Offset
    resources: set[Resource]
    without_topic: set[StreamId]
    """Its streams that had no topic yet. A later command may name them while it is open."""
    parsed: ParsedEntry | None = None


class DeferredOperation(Struct, eq=False):
    """An operation that waits for earlier ones. It stands for its result in `AppliedEntry`."""

    offset: Offset
    resources: set[Resource]
    parsed: ParsedEntry
    operation: Operation
    at: ApplyContext
    result: object = _PENDING
    on_result: Callable[[object], None] | None = None

    def when_finished(self, callback: Callable[[object], None]) -> None:
        """Pass the result to a callback, now or once it is known. There is only one callback."""
        if self.result is _PENDING:
            self.on_result = callback
        else:
            callback(self.result)

    def finish(self, result: object) -> None:
        """Record the result, and pass it to the operation's writer if that waits for it."""
        self.result = result
        if self.on_result is not None:
            self.on_result(result)


Unapplied = PassedOffset | DeferredOperation


class DeferredEntries:
    """What a state lacks of the entries below `state.at`.

    Attributes:
        by_offset: The open offsets and deferred operations, in log order.
        open: The open offsets alone.
        ready: The deferred operations that can be applied now, in any order.
    """

    def __init__(self, state: GatewayState) -> None:
        self._state = state
        self.by_offset: OrderedDict[Offset, dict[Unapplied, None]] = OrderedDict()
        self.open: dict[Offset, PassedOffset] = {}
        self.ready: OrderedDict[DeferredOperation, None] = OrderedDict()
        self._queues: dict[Resource, deque[Unapplied]] = {}
        self._bytes = 0

    @property
    def applied_until(self) -> Offset:
        """All entries below this log offset have been applied completely."""
        return next(iter(self.by_offset), self._state.at)

    def check_invariants(self) -> None:
        """Assert that the queues, `open` and `ready` follow from the unapplied operations."""
        unapplied = self.unapplied()
        assert all(first < second for first, second in pairwise([*self.by_offset, self._state.at]))
        assert self.open == {e.offset: e for e in unapplied if isinstance(e, PassedOffset)}
        queues: dict[Resource, deque[Unapplied]] = {}
        for each in unapplied:
            for resource in each.resources:
                queues.setdefault(resource, deque()).append(each)
        assert self._queues == queues
        operations = [each for each in unapplied if isinstance(each, DeferredOperation)]
        first = {e for e in operations if all(queues[used][0] is e for used in e.resources)}
        assert self.ready.keys() == first
        assert self._bytes == sum({e.offset: _memory_bytes(e.parsed) for e in operations}.values())

    def unapplied(self) -> list[Unapplied]:
        """Return the open offsets and deferred operations, in log order."""
        return [each for entry in self.by_offset.values() for each in entry]

    def affects(self, resources: Collection[Resource], end: int) -> bool:
        """Return True if something unapplied below `end` may change one of these resources."""
        return any(
            queue[0].offset < end and each in resources for each, queue in self._queues.items()
        )

    def can_pass(self, streams: Collection[StreamId]) -> bool:
        """Return True if replay can pass an open offset whose token names these streams."""
        internal = self._state.streams
        has_room = len(self.open) < OPEN_OFFSETS_MAX
        return has_room and internal.notes not in streams and internal.pending not in streams

    def pass_open(self, offset: Offset, streams: Collection[StreamId]) -> None:
        """Pass the next offset, for which `can_pass` is true."""
        state = self._state
        without_topic = {each for each in streams if each not in state.generations}
        self.open[offset] = PassedOffset(offset, stream_resources(state, streams), without_topic)
        self._enqueue(self.open[offset])
        state.at = Offset(offset + 1)

    def blocks(self, parsed: ParsedEntry) -> bool:
        """Return True if the next entry must wait for deferred ones before `apply` is called."""
        if not self.by_offset:
            return False
        if self._bytes >= DEFERRED_BYTES_MAX:
            return True
        return is_barrier(self._state, parsed) and not self._is_commuting_topic_change(parsed)

    def _is_commuting_topic_change(self, parsed: ParsedEntry) -> bool:
        state, queues = self._state, self._queues
        # An operation on an unknown topic is ready without being in a queue.
        if self.ready or not has_commands(state, parsed):
            return False
        # Transactions, and the commits behind them, may refer to any topic.
        if any(kind in (ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID) for kind, _ in queues):
            return False
        # Naming a stream frees a place among the unnamed topics.
        if not state.has_room_for_unnamed(len(queues)):
            return False
        if (affected := affected_streams(state, parsed.value.records)) is None:
            return False
        if any((ResourceKind.STREAM, stream) in queues for stream in affected.changed):
            return False
        return all(
            isinstance(each, PassedOffset) or isinstance(each.operation, NativeRecords)
            for stream in affected.named
            for each in queues.get((ResourceKind.STREAM, stream), ())
        )

    def apply(self, parsed: ParsedEntry) -> AppliedEntry:
        """Apply the next entry, except for the operations that conflict with unapplied ones."""
        if not self.by_offset:
            return apply_entry(self._state, parsed)
        applied = apply_entry(self._state, parsed, partial(self._defer_if_conflicting, parsed))
        if parsed.value.offset in self.by_offset:
            self._bytes += _memory_bytes(parsed)
        return applied

    def resolve(self, parsed: ParsedEntry) -> AppliedEntry | None:
        """Replace an open offset with the operations of its entry, all of them deferred.

        Returns None if the entry uses resources outside its token's streams, or a topic that was
        created later. No correct client writes such an entry, and the state may then differ from
        that of replay in log order.
        """
        state, offset = self._state, parsed.value.offset
        if has_commands(state, parsed) or is_barrier(state, parsed):
            return None
        opened = self.open[offset]
        for label in parsed.batches:
            is_in_token = (ResourceKind.STREAM, stream_of(label.generation)) in opened.resources
            if not is_in_token or label.generation in opened.without_topic:
                return None
        operations = [
            DeferredOperation(offset, resources_of(state, operation), parsed, operation, at)
            for operation, at in operations_of(parsed)
        ]
        if not all(each.resources <= opened.resources for each in operations):
            return None
        opened.parsed = parsed
        del self.open[offset]
        state.add_work(parsed)
        if operations:
            self.by_offset[offset] = dict.fromkeys(operations)
            self._bytes += _memory_bytes(parsed)
        else:
            del self.by_offset[offset]
        self._replace(opened, operations)
        return AppliedEntry(
            parsed.value, [*operations] if parsed.batches else [], problem=parsed.problem
        )

    def apply_ready(self, deferred: DeferredOperation) -> AppliedEntry:
        """Apply one of the `ready` operations. The returned entry lists no results."""
        state, operation, entry = self._state, deferred.operation, self.by_offset[deferred.offset]
        result = apply_operation(state, operation, deferred.at)
        del self.ready[deferred], entry[deferred]
        if not entry:
            del self.by_offset[deferred.offset]
            self._bytes -= _memory_bytes(deferred.parsed)
        self._replace(deferred, [])
        applied = AppliedEntry(
            deferred.parsed.value, is_deferred_batch=bool(deferred.parsed.batches)
        )
        applied.grown, state.grown = state.grown, []
        if isinstance(operation, GatewayCommand):
            applied.commands.append(operation)
        deferred.finish(result)
        return applied

    def _defer_if_conflicting(
        self, parsed: ParsedEntry, operation: Operation, at: ApplyContext
    ) -> DeferredOperation | None:
        if isinstance(operation, TOPIC_CHANGES):
            return None
        resources = resources_of(self._state, operation)
        if self._queues.keys().isdisjoint(resources):
            return None
        if isinstance(operation, ENDS_TRANSACTION):
            # These may add topics and groups to the transaction.
            for earlier in self._queues.get((ResourceKind.TRANSACTIONAL_ID, operation.name), ()):
                resources |= earlier.resources
        deferred = DeferredOperation(parsed.value.offset, resources, parsed, operation, at)
        self._enqueue(deferred)
        return deferred

    def _enqueue(self, unapplied: Unapplied) -> None:
        self.by_offset.setdefault(unapplied.offset, {})[unapplied] = None
        for resource in unapplied.resources:
            self._queues.setdefault(resource, deque()).append(unapplied)

    def _replace(self, old: Unapplied, new: list[DeferredOperation]) -> None:
        """Put operations in the place of `old` in its queues, and update `ready`."""
        candidates: list[Unapplied] = [*new]
        by_resource: dict[Resource, list[Unapplied]] = {each: [] for each in sorted(old.resources)}
        for operation in new:
            for resource in operation.resources:
                by_resource[resource].append(operation)
        for resource, operations in by_resource.items():
            queue = self._queues[resource]
            del queue[index := queue.index(old)]
            for each in reversed(operations):
                queue.insert(index, each)
            if queue:
                candidates.append(queue[0])
            else:
                del self._queues[resource]
        for each in candidates:
            is_first = all(self._queues[resource][0] is each for resource in each.resources)
            if is_first and isinstance(each, DeferredOperation):
                self.ready[each] = None


def complete(copy: GatewayState, unapplied: Iterable[Unapplied]) -> None:
    """Apply to a copy of a state what that state lacked when it was copied.

    The entries of all open offsets must be known. The copy then equals the log below `copy.at`.
    """
    end = copy.at
    for each in unapplied:
        if isinstance(each, DeferredOperation):
            apply_operation(copy, each.operation, each.at)
        else:
            assert each.parsed is not None
            apply_entry(copy, each.parsed)
    copy.at, copy.grown = end, []


def _memory_bytes(parsed: ParsedEntry) -> int:
    return _ENTRY_BYTES + parsed.value.size + _RECORD_BYTES * parsed.value.record_count
