"""The ledger's account of transactions and their producers.

Pure. A transaction's batches get their offsets at once, but stand in a stream of their own. One
note ends it: markers, the groups' offsets and what is to be copied for native readers all follow
from that note, so there is no state between open and ended.

Clients speak one of two versions (KIP-890). In the first they announce each partition and group.
In the second, what they write *joins* the transaction by itself, and each end *bumps* the epoch, so
that no request can reach a later transaction than its own.
"""

from __future__ import annotations

import enum
from typing import NamedTuple, Protocol

from msgspec import Struct, field

from corfu.labels import BATCH_JOINS, BatchLabel
from corfu.types import Position

from .errors import Code
from .groups import CommittedOffset, KafkaGroups
from .partitions import NO_TIME, ApplyContext, PartitionKey
from .topics import Topic

TIMEOUT_MS_MAX = 3600 * 1000
"""Flink asks for an hour unless it is told otherwise."""

IDLE_MS = 7 * 24 * 3600 * 1000
"""Kafka's `transactional.id.expiration.ms`."""

EPOCH_MAX = 2**15 - 2
"""The highest that a client gets; the one above is left for the markers that shut it out."""

_PRODUCERS_PER_ENTRY = 2**18
"""No entry has more records."""


class ProducerIdentity(NamedTuple):
    """What a producer signs with."""

    producer: int
    epoch: int


def new_producer(at: ApplyContext) -> ProducerIdentity:
    """Return the id that a note may hand out: its position, so no recount gives one out twice."""
    return ProducerIdentity(at.position.offset * _PRODUCERS_PER_ENTRY + at.position.index, 0)


class TransactionPhase(enum.Enum):
    """Of an id's newest transaction, by Kafka's names."""

    EMPTY = "Empty"
    OPEN = "Ongoing"
    COMMITTED = "CompleteCommit"
    ABORTED = "CompleteAbort"


class PendingBatch(Struct, frozen=True, array_like=True, gc=False):
    """A batch of `size` bytes that stands `at` a position where no native reader looks."""

    generation: int
    offset: int
    at: Position
    size: int


class TransactionalProducer(Struct, array_like=True):
    """The producer that holds a transactional id.

    Attributes:
        identity: The only one that may write.
        timeout_ms: After so long an open transaction is aborted.
        changed_ms: When `phase` was entered.
        before: What the producer had before the last bump, while it may not have heard of that.
        phase: Of its newest transaction.
        began_ms: When that began.
    """

    identity: ProducerIdentity
    timeout_ms: int
    changed_ms: int
    before: ProducerIdentity | None = None
    phase: TransactionPhase = TransactionPhase.EMPTY
    began_ms: int = NO_TIME

    def is_expired(self, now_ms: int) -> bool:
        """Tell if its transaction has been open for too long, or it has had none for too long."""
        limit_ms = self.timeout_ms if self.phase is TransactionPhase.OPEN else IDLE_MS
        return now_ms - self.changed_ms >= limit_ms


class Transaction(Struct, array_like=True):
    """What an open transaction holds.

    Attributes:
        topics: Batches by topic and partition. By name, as its client sees it: that announces no
            partition twice, not even of a topic that was made again.
        groups: The offsets that it will commit, by group.
    """

    topics: dict[str, dict[int, list[PendingBatch]]] = field(default_factory=dict)
    groups: dict[str, dict[PartitionKey, CommittedOffset]] = field(default_factory=dict)


class TransactionTarget(Protocol):
    """The parts of the gateway state that the end of a transaction changes."""

    topics: dict[int, Topic]
    groups: KafkaGroups

    def topic(self, name: str) -> Topic | None:
        """Return the topic with this name, if it exists."""

    def record_growth(self, generation: int, partition: int) -> None:
        """Record that the entry being applied has changed a partition."""


class Transactions(Struct):
    """All transactions.

    Attributes:
        transactors: By transactional id.
        names: The transactional id of each producer that holds one.
        open: By transactional id.
        uncopied: Committed batches that their topic's stream lacks, by partition and offset, in
            the order of their commits.
    """

    transactors: dict[str, TransactionalProducer] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)
    open: dict[str, Transaction] = field(default_factory=dict)
    uncopied: dict[PartitionKey, dict[int, PendingBatch]] = field(default_factory=dict)

    def unstable_offsets(self, group: str) -> set[PartitionKey]:
        """Return the partitions for which an open transaction holds an offset of this group."""
        return {key for each in self.open.values() for key in each.groups.get(group, ())}

    def validate(self, name: str, identity: ProducerIdentity) -> Code:
        """Return why a producer may not speak for a transactional id; NONE if it may."""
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
        """Return why a transactional batch is refused; NONE if it is not."""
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
        """Add a batch, which was judged and has got its offset, to its producer's transaction."""
        partitions = self.begin(self.names[label.producer], at).topics.setdefault(topic, {})
        pending = PendingBatch(label.generation, offset, at.position, label.size)
        partitions.setdefault(label.partition, []).append(pending)

    def mark_copied(self, key: PartitionKey, offset: int) -> None:
        """Note that a batch needs no copy any more."""
        batches = self.uncopied.get(key, {})
        if batches.pop(offset, None) and not batches:
            del self.uncopied[key]

    def begin(self, name: str, at: ApplyContext) -> Transaction:
        """Return the open transaction of an id, which begins now if there is none."""
        if name not in self.open:
            self.open[name] = Transaction()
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
        """Bring an id into `phase`. Its open transaction is aborted, unless that is COMMITTED."""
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
        """Transactions that wrote to it go on without it."""
        self.uncopied = {key: each for key, each in self.uncopied.items() if key[0] != generation}

    def reset_after_rebuild(self, state: TransactionTarget, at: ApplyContext, /) -> None:
        """Any producer may be in a transaction that lacks a part: all are fenced."""
        for name, txn_producer in self.transactors.items():
            self.end(state, name, at, TransactionPhase.EMPTY, bumps=False)
            # No bump would do: nobody knows which epochs were handed out meanwhile.
            txn_producer.identity = ProducerIdentity(txn_producer.identity.producer, EPOCH_MAX + 1)
            txn_producer.before = None

    def _commit(self, state: TransactionTarget, transaction: Transaction) -> None:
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
    transaction: Transaction,
    by: ProducerIdentity,
    at: ApplyContext,
    *,
    commits: bool,
) -> None:
    for name, numbers in transaction.topics.items():
        topic = state.topic(name)
        for number in numbers:
            if topic is not None and 0 <= number < len(topic.partitions):
                topic.partitions[number].append_marker(*by, commits, at.position.offset, at.time_ms)
                state.record_growth(topic.generation, number)
