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
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct, field

from corfu.labels import BATCH_JOINS, BatchLabel
from corfu.types import Position

from .groups import Commit
from .messages import Code
from .notes import At, Note, Part, noted
from .partitions import NO_TIME, Key

if TYPE_CHECKING:
    from .ledger import Ledger

TIMEOUT_MS_MAX = 3600 * 1000
"""Flink asks for an hour unless it is told otherwise."""

IDLE_MS = 7 * 24 * 3600 * 1000
"""Kafka's `transactional.id.expiration.ms`."""

EPOCH_MAX = 2**15 - 2
"""The highest that a client gets; the one above is left for the markers that shut it out."""

_PRODUCERS_PER_ENTRY = 2**18
"""No entry has more records."""


class Identity(NamedTuple):
    """What a producer signs with."""

    producer: int
    epoch: int


def new_producer(at: At) -> Identity:
    """Return the id that a note may hand out: its position, so no recount gives one out twice."""
    return Identity(at.position.offset * _PRODUCERS_PER_ENTRY + at.position.index, 0)


class Phase(enum.Enum):
    """Of an id's newest transaction, by Kafka's names."""

    EMPTY = "Empty"
    OPEN = "Ongoing"
    COMMITTED = "CompleteCommit"
    ABORTED = "CompleteAbort"


class Pending(Struct, frozen=True, array_like=True, gc=False):
    """A batch of `size` bytes that stands `at` a position where no native reader looks."""

    generation: int
    offset: int
    at: Position
    size: int


class Transactor(Struct, array_like=True):
    """The producer that holds a transactional id.

    Attributes:
        identity: The only one that may write.
        timeout_ms: After so long an open transaction is aborted.
        changed_ms: When `phase` was entered.
        before: What the producer had before the last bump, while it may not have heard of that.
        phase: Of its newest transaction.
        began_ms: When that began.
    """

    identity: Identity
    timeout_ms: int
    changed_ms: int
    before: Identity | None = None
    phase: Phase = Phase.EMPTY
    began_ms: int = NO_TIME

    def is_overdue(self, now_ms: int) -> bool:
        """Tell if its transaction has been open for too long, or it has had none for too long."""
        patience_ms = self.timeout_ms if self.phase is Phase.OPEN else IDLE_MS
        return now_ms - self.changed_ms >= patience_ms


class Transaction(Struct, array_like=True):
    """What an open transaction holds.

    Attributes:
        topics: Batches by topic and partition. By name, as its client sees it: that announces no
            partition twice, not even of a topic that was made again.
        groups: The offsets that it will commit, by group.
    """

    topics: dict[str, dict[int, list[Pending]]] = field(default_factory=dict)
    groups: dict[str, dict[Key, Commit]] = field(default_factory=dict)


class Transactions(Part):
    """All transactions.

    Attributes:
        transactors: By transactional id.
        names: The transactional id of each producer that holds one.
        open: By transactional id.
        uncopied: Committed batches that their topic's stream lacks, by partition and offset, in
            the order of their commits.
    """

    transactors: dict[str, Transactor] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)
    open: dict[str, Transaction] = field(default_factory=dict)
    uncopied: dict[Key, dict[int, Pending]] = field(default_factory=dict)

    def unstable(self, group: str) -> set[Key]:
        """Return the partitions for which an open transaction holds an offset of this group."""
        return {key for each in self.open.values() for key in each.groups.get(group, ())}

    def judge(self, name: str, identity: Identity) -> Code:
        """Return why a producer may not speak for a transactional id; NONE if it may."""
        transactor = self.transactors.get(name)
        if transactor is None:
            return Code.INVALID_PRODUCER_ID_MAPPING
        if identity == transactor.identity:
            return Code.NONE
        before = transactor.before or transactor.identity
        if identity.producer in (transactor.identity.producer, before.producer):
            return Code.PRODUCER_FENCED
        return Code.INVALID_PRODUCER_ID_MAPPING

    def judge_batch(self, topic: str, label: BatchLabel) -> Code:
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

    def take_batch(self, topic: str, label: BatchLabel, offset: int, at: At) -> None:
        """Add a batch, which was judged and has got its offset, to its producer's transaction."""
        partitions = self.begin(self.names[label.producer], at).topics.setdefault(topic, {})
        pending = Pending(label.generation, offset, at.position, label.size)
        partitions.setdefault(label.partition, []).append(pending)

    def copied(self, key: Key, offset: int) -> None:
        """Note that a batch needs no copy any more."""
        batches = self.uncopied.get(key, {})
        if batches.pop(offset, None) and not batches:
            del self.uncopied[key]

    def begin(self, name: str, at: At) -> Transaction:
        """Return the open transaction of an id, which begins now if there is none."""
        if name not in self.open:
            self.open[name] = Transaction()
            transactor = self.transactors[name]
            transactor.phase, transactor.before = Phase.OPEN, None
            transactor.began_ms = transactor.changed_ms = at.time_ms
        return self.open[name]

    def end(self, ledger: Ledger, name: str, at: At, phase: Phase, *, bumps: bool) -> None:
        """Bring an id into `phase`. Its open transaction is aborted, unless that is COMMITTED."""
        transactor = self.transactors[name]
        producer, epoch = transactor.identity
        after = Identity(producer, min(epoch + bumps, EPOCH_MAX + 1))
        if transaction := self.open.pop(name, None):
            _mark(ledger, transaction, after, at, commits=phase is Phase.COMMITTED)
            if phase is Phase.COMMITTED:
                self._commit(ledger, transaction)
        transactor.phase, transactor.changed_ms = phase, at.time_ms
        if phase is Phase.EMPTY:
            transactor.began_ms = NO_TIME
        if bumps:
            transactor.before, transactor.identity = transactor.identity, after
            if after.epoch > EPOCH_MAX:
                transactor.identity = new_producer(at)
                self.names[transactor.identity.producer] = self.names.pop(producer)

    def forget_topic(self, generation: int, /) -> None:
        """See `Part`. Transactions that wrote to it go on without it."""
        self.uncopied = {key: each for key, each in self.uncopied.items() if key[0] != generation}

    def jumped(self, ledger: Ledger, at: At, /) -> None:
        """See `Part`. Any producer may be in a transaction that lacks a part: all are fenced."""
        for name, transactor in self.transactors.items():
            self.end(ledger, name, at, Phase.EMPTY, bumps=False)
            # No bump would do: nobody knows which epochs were handed out meanwhile.
            transactor.identity = Identity(transactor.identity.producer, EPOCH_MAX + 1)
            transactor.before = None

    def _commit(self, ledger: Ledger, transaction: Transaction) -> None:
        for group, commits in transaction.groups.items():
            if commits:
                ledger.groups.commit(group, commits.values(), ledger.topics)
        for partitions in transaction.topics.values():
            for number, batches in partitions.items():
                for each in batches:
                    if each.generation in ledger.topics:
                        self.uncopied.setdefault((each.generation, number), {})[each.offset] = each


def _mark(ledger: Ledger, transaction: Transaction, by: Identity, at: At, *, commits: bool) -> None:
    for name, numbers in transaction.topics.items():
        topic = ledger.topic(name)
        for number in numbers:
            if topic is not None and 0 <= number < len(topic.partitions):
                topic.partitions[number].mark(*by, commits, at.position.offset, at.time_ms)
                ledger.grew(topic.generation, number)


@noted(60)
class NewProducer(Note[Identity], frozen=True):
    """Hands out an id to an idempotent producer."""

    def apply(self, ledger: Ledger, at: At) -> Identity:
        """See `Note`."""
        return new_producer(at)


@noted(61)
class TakeId(Note[Identity | Code], frozen=True):
    """Gives a transactional id a new epoch, and aborts what is open.

    A producer that starts takes the id from whoever holds it. One that wants to go on after an
    error says what it `had`, and takes it from nobody.
    """

    name: str
    timeout_ms: int
    had: Identity | None = None

    def apply(self, ledger: Ledger, at: At) -> Identity | Code:
        """See `Note`."""
        if not 0 < self.timeout_ms <= TIMEOUT_MS_MAX:
            return Code.INVALID_TRANSACTION_TIMEOUT
        transactions = ledger.transactions
        transactor = transactions.transactors.get(self.name)
        if transactor is None:
            transactor = Transactor(new_producer(at), self.timeout_ms, at.time_ms)
            transactions.transactors[self.name] = transactor
            transactions.names[transactor.identity.producer] = self.name
        elif self.had is None or self.had == transactor.identity:
            transactions.end(ledger, self.name, at, Phase.EMPTY, bumps=True)
        elif self.had != transactor.before:
            return Code.PRODUCER_FENCED
        transactor.timeout_ms, transactor.before = self.timeout_ms, self.had
        return transactor.identity


@noted(62)
class Announce(Note[Code], frozen=True):
    """Says which partitions a transaction will write to, and which groups' offsets it will hold."""

    name: str
    by: Identity
    partitions: tuple[tuple[str, int], ...] = ()
    groups: tuple[str, ...] = ()

    def apply(self, ledger: Ledger, at: At) -> Code:
        """See `Note`."""
        if refusal := ledger.transactions.judge(self.name, self.by):
            return refusal
        transaction = ledger.transactions.begin(self.name, at)
        for topic, number in self.partitions:
            transaction.topics.setdefault(topic, {}).setdefault(number, [])
        for group in self.groups:
            transaction.groups.setdefault(group, {})
        return Code.NONE


@noted(63)
class HoldOffsets(Note[Code], frozen=True):
    """Gives a transaction the offsets of a group's member, to be committed with it."""

    name: str
    by: Identity
    group: str
    commits: tuple[Commit, ...]
    joins: bool
    member: str = ""
    instance: str | None = None
    generation: int = -1

    def apply(self, ledger: Ledger, at: At) -> Code:
        """See `Note`."""
        transactions = ledger.transactions
        if refusal := transactions.judge(self.name, self.by):
            return refusal
        transaction = transactions.open.get(self.name)
        if not self.joins and (transaction is None or self.group not in transaction.groups):
            return Code.INVALID_TXN_STATE
        # Judged here, in the order of the log: whoever gets these partitions in a later
        # generation finds the offsets held, and waits for the end.
        if refusal := ledger.groups.judge(self.group, self.member, self.instance, self.generation):
            return refusal
        held = transactions.begin(self.name, at).groups.setdefault(self.group, {})
        held.update({(each.topic, each.partition): each for each in self.commits})
        return Code.NONE


@noted(64)
class End(Note[Identity | Code], frozen=True):
    """Commits or aborts. The verdict is what the producer signs its next transaction with."""

    name: str
    by: Identity
    commits: bool
    bumps: bool

    def apply(self, ledger: Ledger, at: At) -> Identity | Code:
        """See `Note`."""
        transactions = ledger.transactions
        transactor = transactions.transactors.get(self.name)
        if transactor is None:
            return Code.INVALID_PRODUCER_ID_MAPPING
        phase = Phase.COMMITTED if self.commits else Phase.ABORTED
        is_done = transactor.phase is phase
        if self.by == transactor.before and transactor.phase is not Phase.EMPTY:
            if self.bumps:
                return transactor.identity if is_done else Code.INVALID_TXN_STATE
            # Flink repeats a commit from another process, which may speak the first version. Not
            # so an abort: its client would go on, and that version cannot tell it the new epoch.
            if is_done and self.commits:
                return transactor.identity
        if refusal := transactions.judge(self.name, self.by):
            return refusal
        # An abort bumps even if nothing has come yet: a batch may still be on its way.
        if transactor.phase is Phase.OPEN or (self.bumps and not self.commits):
            transactions.end(ledger, self.name, at, phase, bumps=self.bumps)
        elif self.bumps or not is_done:
            return Code.INVALID_TXN_STATE
        return transactor.identity


@noted(65)
class Expire(Note[bool], frozen=True):
    """Aborts an id's transaction, or forgets an idle id, if it is overdue at the entry's time."""

    name: str

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`. The verdict is whether a transaction was aborted."""
        transactions = ledger.transactions
        transactor = transactions.transactors.get(self.name)
        if transactor is None or not transactor.is_overdue(at.time_ms):
            return False
        if transactor.phase is Phase.OPEN:
            # Without the bump its producer would go on, and commit the rest as if it were all.
            transactions.end(ledger, self.name, at, Phase.ABORTED, bumps=True)
            return True
        del transactions.transactors[self.name], transactions.names[transactor.identity.producer]
        return False


@noted(66)
class SkipCopies(Note[None], frozen=True):
    """Gives up committed batches, by partition and offset, that cannot be read for their copy."""

    batches: tuple[tuple[Key, int], ...]

    def apply(self, ledger: Ledger, at: At) -> None:
        """See `Note`."""
        for key, offset in self.batches:
            ledger.transactions.copied(key, offset)
