"""The parts of the gateway state that each operation reads or changes.

Two operations commute if they have no resource in common. The remaining fields of the state are
either changed commutatively (`work`, `highest`), or changed only by operations that are never
deferred (`writers`, `usage`, configs), or changed only by *barriers*. A barrier waits for all
earlier entries, unless `topic_changes.py` shows that it commutes with them.

Reordering can change the insertion order of the dicts in `KafkaGroups` and `Transactions`, so no
command may depend on that order. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

from corfu.formats.generations import stream_of
from corfu.formats.labels import BATCH_COPY, BATCH_TRANSACTIONAL, NO_STREAM, BatchLabel
from corfu.types import StreamId

from .commands import (
    AddToTransaction,
    AddTransactionOffsets,
    AllocateProducerId,
    ConfigureBroker,
    ConfigureGroup,
    ConfigureTopic,
    CreateIndexPage,
    DeleteRecords,
    EndTransaction,
    ExpireTransaction,
    InitTransactionalId,
    NativeRecords,
    Operation,
    RecordUsage,
    SkipRefusedBatch,
    UpdateGroup,
    command_type_of,
)
from .model import GatewayState, ParsedEntry
from .transactions import OpenTransaction


class ResourceKind(enum.IntEnum):
    """The kinds of resource."""

    STREAM = 0
    """A stream's partitions and uncopied batches, and whether the stream can be removed."""
    GROUP = 1
    TRANSACTIONAL_ID = 2
    UNNAMED_TOPICS = 3
    """The set of unnamed topics, whose size is limited."""


Resource = tuple[ResourceKind, int | str]

UNNAMED_TOPICS: Resource = ResourceKind.UNNAMED_TOPICS, 0

ENDS_TRANSACTION = EndTransaction, ExpireTransaction, InitTransactionalId

_OF_PARTITION = CreateIndexPage, DeleteRecords, SkipRefusedBatch
_OF_GROUP = UpdateGroup, ConfigureGroup
_INDEPENDENT = AllocateProducerId, RecordUsage, ConfigureTopic, ConfigureBroker
_ADDS_TO_TRANSACTION = AddToTransaction, AddTransactionOffsets
REORDERABLE = {*_OF_PARTITION, *_OF_GROUP, *_INDEPENDENT, *_ADDS_TO_TRANSACTION, *ENDS_TRANSACTION}
"""Every other command is a barrier."""


def has_commands(state: GatewayState, parsed: ParsedEntry) -> bool:
    """Return True if an entry's records are commands."""
    return parsed.columns is not None and parsed.columns.runs[0][0] == state.streams.notes


def is_barrier(state: GatewayState, parsed: ParsedEntry) -> bool:
    """Return True if an entry's operations have no resources, and so cannot be deferred."""
    if has_commands(state, parsed):
        return not REORDERABLE.issuperset(map(command_type_of, parsed.value.records))
    # A deferred command may be about to assign an unknown producer id to any transactional id.
    return any(
        _joins_transaction(state, label) and label.producer not in state.transactions.names
        for label in parsed.batches
    )


def resources_of(state: GatewayState, operation: Operation) -> set[Resource]:
    """Return the resources of an operation whose entry is no barrier.

    The end of a transaction also needs those of the transaction's deferred operations.
    """
    if isinstance(operation, NativeRecords):
        return stream_resources(state, [operation.stream])
    if isinstance(operation, BatchLabel):
        return _batch_resources(state, operation)
    if isinstance(operation, _OF_PARTITION):
        return {(ResourceKind.STREAM, stream_of(operation.generation))}
    if isinstance(operation, _OF_GROUP):
        return {(ResourceKind.GROUP, operation.group)}
    if isinstance(operation, _INDEPENDENT):
        return set()
    if isinstance(operation, AddToTransaction):
        used = named_resources(state, dict(operation.partitions), operation.groups)
    elif isinstance(operation, AddTransactionOffsets):
        used = {(ResourceKind.GROUP, operation.group)}
    else:
        assert isinstance(operation, ENDS_TRANSACTION)
        transaction = state.transactions.open.get(operation.name, OpenTransaction())
        used = named_resources(state, transaction.topics, transaction.groups)
    return used | {(ResourceKind.TRANSACTIONAL_ID, operation.name)}


def stream_resources(state: GatewayState, streams: Iterable[StreamId]) -> set[Resource]:
    """Return the resources of any native records, or batches outside transactions, in streams."""
    resources: set[Resource] = set()
    for stream in streams:
        if stream != NO_STREAM:
            resources.add((ResourceKind.STREAM, stream))
        if state.needs_unnamed_topic(stream):
            resources.add(UNNAMED_TOPICS)
    return resources


def named_resources(
    state: GatewayState, topics: Iterable[str], groups: Iterable[str]
) -> set[Resource]:
    """Return the resources of some groups, and of those among some topics that exist."""
    resources: set[Resource] = {(ResourceKind.GROUP, group) for group in groups}
    return resources | {
        (ResourceKind.STREAM, topic.stream) for topic in map(state.topic, topics) if topic
    }


def _batch_resources(state: GatewayState, label: BatchLabel) -> set[Resource]:
    transactions = state.transactions
    if label.generation not in state.topics:
        return set()
    uncopied = transactions.uncopied.get((label.generation, label.partition), ())
    if label.flags & BATCH_COPY and label.origin in uncopied:
        # A copy must follow only the commit of its batch, which has been applied.
        return set()
    resources: set[Resource] = {(ResourceKind.STREAM, stream_of(label.generation))}
    if _joins_transaction(state, label):
        resources.add((ResourceKind.TRANSACTIONAL_ID, transactions.names[label.producer]))
    return resources


def _joins_transaction(state: GatewayState, label: BatchLabel) -> bool:
    is_pending = label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) == BATCH_TRANSACTIONAL
    return is_pending and label.generation in state.topics
