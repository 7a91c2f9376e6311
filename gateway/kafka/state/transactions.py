"""The state of Kafka transactions and their producers.

A transaction's batches get their offsets immediately, but are stored in the stream `kafka:pending`.
A single command ends the transaction. The markers, the groups' committed offsets and the list of
batches to copy for native readers are all derived from that command, so there is no prepare phase.

Clients use one of two protocol versions (KIP-890). In version 1 they add each partition and group
to the transaction explicitly. In version 2 each write *joins* the transaction implicitly, and each
commit or abort *bumps* the producer epoch, so that a delayed request cannot reach a later
transaction.

This module does no I/O.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, Protocol

from msgspec import Struct, field

from corfu.formats.labels import BATCH_JOINS, BatchLabel
from corfu.types import Position

from .errors import Code
from .groups import CommittedOffset, KafkaGroups
from .partitions import NO_TIME, ApplyContext, PartitionKey
from .topics import Topic

TIMEOUT_MS_MAX = 3600 * 1000
"""Maximum transaction timeout. Flink requests one hour by default."""

IDLE_MS = 7 * 24 * 3600 * 1000
"""Kafka's `transactional.id.expiration.ms`."""

EPOCH_MAX = 2**15 - 2
"""The highest epoch given to a client. The next one is reserved for the markers that fence it."""

_PRODUCERS_PER_ENTRY = 2**18
"""Upper bound on the number of records in an entry."""


class ProducerIdentity(NamedTuple):
    """A producer id and epoch."""

    producer: int
    epoch: int


def new_producer(at: ApplyContext) -> ProducerIdentity:
    """Derive a new producer id from a command's log position, so that no rebuild can reuse it."""
    return ProducerIdentity(at.position.offset * _PRODUCERS_PER_ENTRY + at.position.index, 0)


class TransactionPhase(enum.Enum):
    """The state of a transactional id's newest transaction. The values are Kafka's names."""

    EMPTY = "Empty"
    OPEN = "Ongoing"
    COMMITTED = "CompleteCommit"
    ABORTED = "CompleteAbort"


class PendingBatch(Struct, frozen=True, array_like=True, gc=False):
    """A transactional batch of `size` bytes, stored `at` a position in `kafka:pending`."""

    generation: int
    offset: int
    at: Position
    size: int


class TransactionalProducer(Struct, array_like=True):
    """The producer that currently holds a transactional id.

    Attributes:
        identity: The only producer id and epoch that may write.
        timeout_ms: An open transaction is aborted after this long.
        changed_ms: The time at which `phase` was entered.
        before: The identity before the last epoch bump, kept while the producer may not have
            received the new one.
        phase: The state of the newest transaction.
        began_ms: The start time of the newest transaction.
    """

    identity: ProducerIdentity
    timeout_ms: int
    changed_ms: int
    before: ProducerIdentity | None = None
    phase: TransactionPhase = TransactionPhase.EMPTY
    began_ms: int = NO_TIME

    @property
    def limit_ms(self) -> int:
        """The time after which the open transaction times out, or else the idle id expires."""
        return self.timeout_ms if self.phase is TransactionPhase.OPEN else IDLE_MS

    @property
    def deadline_ms(self) -> int:
        """The earliest timestamp of an entry whose `ExpireTransaction` takes effect."""
        return self.changed_ms + self.limit_ms


class OpenTransaction(Struct, array_like=True):
    """The contents of an open transaction.

    Attributes:
        topics: Batches by topic name and partition. The key is the name, not the generation,
            because a client adds each partition only once, even if the topic is recreated.
        groups: The offsets to commit with the transaction, by group.
    """

    topics: dict[str, dict[int, list[PendingBatch]]] = field(default_factory=dict)
    groups: dict[str, dict[PartitionKey, CommittedOffset]] = field(default_factory=dict)


class TransactionTarget(Protocol):
    """The parts of the gateway state that the end of a transaction changes."""

    level: int
    topics: dict[int, Topic]
    groups: KafkaGroups

    def topic(self, name: str) -> Topic | None:
        """Return the topic with this name, if it exists."""

    def record_growth(self, generation: int, partition: int) -> None:
        """Record that the entry being applied has changed a partition."""


class Transactions(Struct):
    """All transactional producers and their transactions.

    Attributes:
        transactors: Producers by transactional id.
        names: Transactional ids by producer id.
        open: Open transactions by transactional id.
        uncopied: Committed batches that are not yet copied to their topic's stream, by partition
            and offset, in commit order.
    """

    transactors: dict[str, TransactionalProducer] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)
    open: dict[str, OpenTransaction] = field(default_factory=dict)
    uncopied: dict[PartitionKey, dict[int, PendingBatch]] = field(default_factory=dict)

    def unstable_offsets(self, group: str) -> set[PartitionKey]:
        """Return the partitions for which an open transaction holds an offset of this group."""
        return {key for each in self.open.values() for key in each.groups.get(group, ())}

    def validate(self, name: str, identity: ProducerIdentity) -> Code:
        """Return NONE if a producer may use a transactional id, or else an error code."""
        txn_producer = self.transactors.get(name)
        if txn_producer is None:
            return Code.INVALID_PRODUCER_ID_MAPPING
        if identity == txn_producer.identity:
            return Code.NONE
        before = txn_producer.before or txn_producer.identity
        if identity.producer in (txn_producer.identity.producer, before.producer):
            return Code.PRODUCER_FENCED
        return Code.INVALID_PRODUCER_ID_MAPPING

    def validate_batch(self, topic: str, label: BatchLabel) -> Code:
        """Return NONE if a transactional batch is accepted, or else an error code."""
        name = self.names.get(label.producer)
        if name is None:
            return Code.INVALID_PRODUCER_ID_MAPPING
        if label.epoch != self.transactors[name].identity.epoch:
            return Code.INVALID_PRODUCER_EPOCH
        announced = self.open[name].topics.get(topic, {}) if name in self.open else {}
        if label.partition in announced or label.flags & BATCH_JOINS:
            return Code.NONE
        return Code.INVALID_TXN_STATE

    def add_batch(self, topic: str, label: BatchLabel, offset: int, at: ApplyContext) -> None:
        """Add a validated batch, with its assigned offset, to its producer's transaction."""
        partitions = self.begin(self.names[label.producer], at).topics.setdefault(topic, {})
        pending = PendingBatch(label.generation, offset, at.position, label.size)
        partitions.setdefault(label.partition, []).append(pending)

    def mark_copied(self, key: PartitionKey, offset: int) -> None:
        """Record that a committed batch no longer needs to be copied."""
        batches = self.uncopied.get(key, {})
        if batches.pop(offset, None) and not batches:
            del self.uncopied[key]

    def begin(self, name: str, at: ApplyContext) -> OpenTransaction:
        """Return the open transaction of a transactional id, starting one if there is none."""
        if name not in self.open:
            self.open[name] = OpenTransaction()
            txn_producer = self.transactors[name]
            txn_producer.phase, txn_producer.before = TransactionPhase.OPEN, None
            txn_producer.began_ms = txn_producer.changed_ms = at.time_ms
        return self.open[name]

    def end(
        self,
        state: TransactionTarget,
        name: str,
        at: ApplyContext,
        phase: TransactionPhase,
        *,
        bumps: bool,
    ) -> None:
        """Move a transactional id to `phase`, and end its open transaction if it has one.

        The transaction is committed if `phase` is COMMITTED, and aborted otherwise. If `bumps` is
        true, the producer epoch is incremented.
        """
        txn_producer = self.transactors[name]
        producer, epoch = txn_producer.identity
        after = ProducerIdentity(producer, min(epoch + bumps, EPOCH_MAX + 1))
        if transaction := self.open.pop(name, None):
            _append_markers(
                state, transaction, after, at, commits=phase is TransactionPhase.COMMITTED
            )
            if phase is TransactionPhase.COMMITTED:
                self._commit(state, transaction)
        txn_producer.phase, txn_producer.changed_ms = phase, at.time_ms
        if phase is TransactionPhase.EMPTY:
            txn_producer.began_ms = NO_TIME
        if bumps:
            txn_producer.before, txn_producer.identity = txn_producer.identity, after
            if after.epoch > EPOCH_MAX:
                txn_producer.identity = new_producer(at)
                self.names[txn_producer.identity.producer] = self.names.pop(producer)

    def remove_topic(self, generation: int, /) -> None:
        """Drop a deleted topic's uncopied batches. Open transactions continue without it."""
        self.uncopied = {key: each for key, each in self.uncopied.items() if key[0] != generation}

    def reset_after_rebuild(self, state: TransactionTarget, at: ApplyContext, /) -> None:
        """Abort all transactions and fence all producers: any of them may have lost a batch."""
        for name, txn_producer in self.transactors.items():
            self.end(state, name, at, TransactionPhase.EMPTY, bumps=False)
            # A bump is not enough, because the skipped entries may have issued any epoch.
            txn_producer.identity = ProducerIdentity(txn_producer.identity.producer, EPOCH_MAX + 1)
            txn_producer.before = None

    def _commit(self, state: TransactionTarget, transaction: OpenTransaction) -> None:
        for group, commits in transaction.groups.items():
            if commits:
                state.groups.commit(group, commits.values(), state.topics)
        for partitions in transaction.topics.values():
            for number, batches in partitions.items():
                for each in batches:
                    if each.generation in state.topics:
                        self.uncopied.setdefault((each.generation, number), {})[each.offset] = each


def _append_markers(
    state: TransactionTarget,
    transaction: OpenTransaction,
    by: ProducerIdentity,
    at: ApplyContext,
    *,
    commits: bool,
) -> None:
    for name, numbers in transaction.topics.items():
        topic = state.topic(name)
        for number in numbers:
            if topic is not None and 0 <= number < len(topic.partitions):
                topic.partitions[number].append_marker(
                    *by, commits, at.position.offset, at.time_ms, state.level
                )
                state.record_growth(topic.generation, number)
