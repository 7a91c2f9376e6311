"""Model of Kafka transactions: the real handlers and gateway state, with scripted producers.

Each transaction writes one record to each of two partitions, and commits one group offset. The
cluster is one node: the gateway state and two transaction handlers, whose commands reach the log
whenever the search chooses. The guarantees of `Broker` are assumed: a gateway's commands are logged
in order, and no copy is logged after its lease.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from corfu.formats.labels import BATCH_COPY, BATCH_JOINS, BATCH_TRANSACTIONAL, SLOTS
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.commit_copier import next_copies
from corfu.gateway.kafka.broker.scheduler import SliceScheduler, WorkBudget
from corfu.gateway.kafka.broker.writer import FencedError
from corfu.gateway.kafka.handlers.transactions import StaleRequestDetector, TransactionHandler
from corfu.gateway.kafka.state import transactions
from corfu.gateway.kafka.state.commands import (
    FENCED,
    EndTransaction,
    ExpireTransaction,
    InitTransactionalId,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import BatchExtent
from corfu.gateway.kafka.state.transactions import (
    EPOCH_MAX,
    IDLE_MS,
    ProducerIdentity,
    TransactionPhase,
    Transactions,
)
from tests.unit.gateway.kafka.transaction_harness import (
    GROUP,
    NAME,
    TIMEOUT_MS,
    TOPIC,
    TransactionHarness,
)

from .machine import Envelope, InternalAction, Outcome
from .planting import Patch

CLUSTER = "cluster"
NOBODY = ProducerIdentity(-1, -1)
WRITES = ("write 0", "write 1")
PARTS = (*WRITES, "hold")


class Line(NamedTuple):
    """A connection."""

    gateway: int
    opened: int


class Ask(NamedTuple):
    step: str
    transaction: int
    by: ProducerIdentity
    version: int
    line: Line | None
    sequence: int = 0


class Answer(NamedTuple):
    to: Ask
    said: Code | ProducerIdentity | Line


class Producer:
    """Runs its transactions one request at a time, and recovers from errors as clients do."""

    def __init__(self, name, version, numbers):
        self.name, self.version, self.numbers = name, version, list(numbers)
        self.steps = ["connect", "init"]
        self.by, self.line, self.waits_for = NOBODY, None, None
        self.number, self.sequences = -1, {}
        self.wanted, self.committed = (), ()

    def own(self):
        if self.waits_for is None:
            return (InternalAction("starts"),) if self.steps else ()
        step = self.waits_for.step
        moves = () if step == "connect" else (InternalAction("asks again", "retry"),)
        return (
            (*moves, InternalAction("gives up the transaction", "abort"))
            if step in PARTS
            else moves
        )

    def apply(self, event):
        if isinstance(event, Envelope):
            if event.message.to != self.waits_for:
                return Outcome()
            self._hear(event.message.said)
        elif event.name == "asks again":
            self.steps.insert(0, "connect")
        elif event.name != "starts":
            self._recover()
        return self._go_on()

    def _hear(self, reply):
        step = self.steps[0]
        if reply is Code.NOT_COORDINATOR:
            self.steps.insert(0, "connect")
        elif isinstance(reply, Code) and reply is not Code.NONE:
            self._recover()
            if step == "init":
                self.steps, self.numbers = [], []
            elif step == "abort":
                self.steps = ["init"]
        else:
            del self.steps[0]
            if step == "connect":
                self.line = reply
            elif step in WRITES:
                self.sequences[step] = self.sequences.get(step, 0) + 1
            elif isinstance(reply, ProducerIdentity) and reply != self.by:
                self.by, self.sequences = reply, {}
            if step == "commit":
                self.committed += (self.number,)

    def _recover(self):
        # A producer that does not know the outcome of a request needs a new epoch (KIP-360).
        self.steps = ["abort", "init"] if self.version == 1 else ["abort"]

    def _go_on(self):
        if not self.steps and self.numbers:
            self.number = self.numbers.pop(0)
            announced = ["announce", *WRITES, "announce group", "hold"]
            self.steps = [*(announced if self.version == 1 else PARTS), "commit"]
        self.waits_for = None
        if not self.steps:
            return Outcome()
        step = self.steps[0]
        if step == "commit" and self.number not in self.wanted:
            self.wanted += (self.number,)
        sequence = self.sequences.get(step, 0)
        self.waits_for = Ask(step, self.number, self.by, self.version, self.line, sequence)
        return Outcome((Envelope(self.name, CLUSTER, self.waits_for),))

    def canonical(self):
        return repr(vars(self))

    def facts(self):
        return self.wanted, self.committed

    def is_idle(self):
        return not self.steps


class Written(NamedTuple):
    """A command in flight. Awaiting it passes control to the model."""

    note: object
    slot: int
    fence: int

    def __await__(self):
        result = yield self
        if result is FENCED:
            raise FencedError
        return result


class Gateway:
    """A transaction handler and stub `Broker`. Only a command's result shows it was deposed."""

    def __init__(self, state):
        self.state, self.on_slots, self.on_applied = state, [], []
        self.held, self.clock = None, 0
        self.queue = []
        self.handler = TransactionHandler(self, lambda: self.clock, tuple)

    def lead(self, clock):
        self.held = self.clock = clock
        self.state.fences = [clock] * SLOTS
        for callback in self.on_slots:
            callback(TransactionHarness.SLOTS, frozenset())

    def now(self):
        return 0

    def fence(self, _):
        return self.held

    async def catch_up_on(self, resources):
        """Both gateways share the current state."""

    def write(self, note, slot):
        return Written(note, slot, self.held)

    async def answer(self, ask):
        session = m.ClientSession(None, lambda: None, connection_number=ask.line.opened)
        caller = m.RequestContext(
            3 if ask.version == 1 else 5, "", "", session, WorkBudget(SliceScheduler())
        )
        handler, by = self.handler, ask.by
        match ask.step:
            case "init":
                request = m.InitProducerIdRequest(NAME, TIMEOUT_MS, *by)
                reply = await handler.init_producer_id(request, caller)
            case "announce":
                kind = m.AddPartitionsToTxnRequest
                request = kind(NAME, *by, [kind.Topic(TOPIC, [0, 1])])
                (topic,) = (
                    await handler.add_partitions(request, caller)
                ).results_by_topic_v3_and_below
                return topic.results_by_partition[0].partition_error_code
            case "announce group":
                request = m.AddOffsetsToTxnRequest(NAME, *by, GROUP)
                return (await handler.add_offsets(request, caller)).error_code
            case "hold":
                kind = m.TxnOffsetCommitRequest
                topics = [kind.Topic(TOPIC, [kind.Partition(ask.transaction, 1)])]
                reply = await handler.commit_offsets(kind(NAME, GROUP, *by, topics=topics), caller)
                return reply.topics[0].partitions[0].error_code
            case _:
                reply = await handler.end(m.EndTxnRequest(NAME, *by, ask.step == "commit"), caller)
                if ask.version == 1:
                    return reply.error_code
        return reply.error_code or ProducerIdentity(reply.producer_id, reply.producer_epoch)


class Cluster:
    """Two gateways and their state. Entries share offsets, so that equal states are merged."""

    def __init__(self, owners, *, copies, epoch):
        self.journal = TransactionHarness(step=0)
        self.state = self.journal.state
        self.owners, self.copies = owners, copies
        self.gateways = [Gateway(self.state), Gateway(self.state)]
        self.clock, self.leader, self.holder = 0, 0, ""
        self.gateways[0].lead(0)
        self.copying, self.stream = [], ()
        if epoch:
            self.journal.start(epoch)

    def own(self):
        moves = [
            InternalAction(f"a note lands from {n}")
            for n, each in enumerate(self.gateways)
            if each.queue
        ]
        moves.append(InternalAction("the other gateway takes over", "takeover"))
        if self.state.transactions.transactors:
            moves.append(InternalAction("time is over", "timeout"))
        if self.copying:
            moves += [InternalAction("the copies land"), InternalAction("the copies fail", "retry")]
        elif self.copies and self.state.transactions.uncopied:
            moves.append(InternalAction("the leader copies"))
        return tuple(moves)

    def apply(self, event):
        if isinstance(event, Envelope):
            return self._take(event.source, event.message)
        match event.name:
            case "the other gateway takes over":
                self.clock, self.leader, self.copying = self.clock + 1, 1 - self.leader, []
                self.gateways[self.leader].lead(self.clock)
            case "time is over":
                self.journal.write(ExpireTransaction(NAME), time_ms=IDLE_MS)
            case "the leader copies":
                self.copying = next_copies(self.state, self.gateways[self.leader].fence)
            case "the copies land":
                self._land_copies()
            case "the copies fail":
                self.copying = []
            case _:
                return self._land_note(self.gateways[int(event.name[-1])])
        return Outcome()

    def _take(self, source, ask):
        if ask.step == "connect":
            self.clock += 1
            return _answered(source, ask, Line(self.leader, self.clock))
        if ask.step in WRITES:
            flags = BATCH_TRANSACTIONAL | BATCH_JOINS * (ask.version == 2)
            partition = WRITES.index(ask.step)
            reply = self.journal.produce(ask.by, partition, ask.sequence, ask.transaction, flags)
            return _answered(source, ask, reply if isinstance(reply, Code) else Code.NONE)
        gateway = self.gateways[ask.line.gateway]
        return _resume(gateway, source, ask, gateway.answer(ask), None)

    def _land_note(self, gateway):
        source, ask, written, work = gateway.queue.pop(0)
        before, was_free = self._seen(), not self.state.transactions.transactors
        result = self.journal.write(*written)
        if result is FENCED and gateway.held == written.fence:
            gateway.held = None
        if ask.step == "init" and result is not FENCED and (ask.by == NOBODY or was_free):
            self.holder = source
        if any(self.owners[number] != self.holder for number, _ in {*self._seen()} - {*before}):
            return Outcome(wrong=f"a zombie has committed: {self.holder} holds the id")
        return _resume(gateway, source, ask, work, result)

    def _land_copies(self):
        for (_, number), _, batch in self.copying:
            pieces = self.state.topic(TOPIC).partitions[number].extents()
            (piece,) = [
                p for p in pieces if isinstance(p, BatchExtent) and p.offset == batch.offset
            ]
            self.stream += ((piece.newest_ms, WRITES[number]),)
            self.journal.produce(NOBODY, number, flags=BATCH_COPY, origin=batch.offset)
        self.copying = []

    def _seen(self):
        records = [(each, WRITES[n]) for n in (0, 1) for each in self.journal.committed(n)]
        return (*records, *((each, "hold") for each in self.journal.offsets()))

    def canonical(self):
        state = self.state
        gateways = [
            (each.held, [queued[:3] for queued in each.queue], vars(each.handler._stale_requests))
            for each in self.gateways
        ]
        kept = msgpack.encode((state.topics, state.groups, state.transactions))
        rest = self.clock, self.leader, self.holder, self.copying, self.stream
        return repr((kept, gateways, rest, self.journal.writers, self.journal.offset))

    def facts(self):
        is_held_up = any(
            each.last_stable_offset < each.end for each in self.state.topic(TOPIC).partitions
        )
        return self._seen(), self.stream, is_held_up and not self.state.transactions.open

    def is_idle(self):
        return all(own.budget for own in self.own())


def _resume(gateway, source, ask, work, result):
    try:
        gateway.queue.append((source, ask, work.send(result), work))
    except StopIteration as end:
        return _answered(source, ask, end.value)
    except RefusedError as error:
        return _answered(source, ask, error.code)
    return Outcome()


def _answered(source, ask, reply):
    return Outcome((Envelope(CLUSTER, source, Answer(ask, reply)),))


class TransactionModel:
    """Model of producers with one transactional id. `scripts` lists each one's transactions."""

    ghost, prologue = (), ()

    def __init__(self, name, version, scripts, budgets, *, copies=False, epoch=0):
        self.name, self.budgets, self.copies = name, budgets, copies
        self.owners = {number: who for who, numbers in scripts.items() for number in numbers}
        self.nodes = {CLUSTER: partial(Cluster, self.owners, copies=copies, epoch=epoch)}
        self.nodes |= {who: partial(Producer, who, version, each) for who, each in scripts.items()}

    def observe(self, ghost, _):
        return ghost

    def wrong(self, facts, _):
        (seen, stream, hangs), *producers = facts
        for number in self.owners:
            parts = tuple(part for each, part in seen if each == number)
            if parts not in ((), PARTS):
                return f"not all or nothing: of transaction {number} readers see {parts}"
            if parts and not any(number in wanted for wanted, _ in producers):
                return f"nobody asked to commit transaction {number}"
            if not parts and any(number in committed for _, committed in producers):
                return f"a lost commit: transaction {number} was acknowledged"
        if Counter(stream) - Counter(seen):
            return f"native readers see too much: {stream}"
        return "a hanging transaction holds readers up" if hangs else ""

    def message_violation(self, *_):
        return ""

    def quiescent_violation(self, facts, _):
        (seen, stream, _), *_ = facts
        by_partition = sorted(stream, key=lambda each: each[1])
        if self.copies and by_partition != [each for each in seen if each[1] in WRITES]:
            return f"native readers see too little, or in another order: {stream}"
        if self.budgets.keys() <= {"takeover"} and len(seen) < len(PARTS) * len(self.owners):
            return "a change of leader alone has cost a transaction"
        return ""


def models():
    """Return the models by name; the digit is the version of transactions."""
    one, two = {"producer": (0, 1)}, {"old": (0, 1), "new": (2,)}
    found = []
    for v in (1, 2):
        found += [
            TransactionModel(f"txn{v}-late", v, one, {"retry": 1, "abort": 1}),
            TransactionModel(f"txn{v}-timeout", v, one, {"retry": 1, "timeout": 1}),
            TransactionModel(f"txn{v}-takeover", v, one, {"retry": 1, "takeover": 1}),
            TransactionModel(f"txn{v}-and-back", v, one, {"retry": 1, "takeover": 2}),
            TransactionModel(f"txn{v}-zombie", v, two, {"timeout": 1}),
            TransactionModel(f"txn{v}-last-epoch", v, two, {"retry": 1}, epoch=EPOCH_MAX - 1),
            TransactionModel(f"txn{v}-copies", v, one, {"abort": 1, "retry": 1}, copies=True),
            TransactionModel(f"txn{v}-copier-moves", v, one, {"takeover": 2}, copies=True),
        ]
    return {model.name: model for model in found}


def large_models():
    """Return models with all faults at once, for random walks."""
    scripts = {"old": (0, 1), "new": (2, 3)}
    budgets = {"retry": 4, "abort": 1, "timeout": 2, "takeover": 3}
    return [TransactionModel(f"txn{v}-all", v, scripts, budgets, copies=True) for v in (1, 2)]


# Planted bugs.


def _around(owner, name, new):
    real = getattr(owner, name)
    return (Patch(owner, name, lambda *args, **kwargs: new(real, *args, **kwargs)),)


def straggler_is_heard():
    """A request on a connection that its client has abandoned takes effect, as it does in Kafka."""
    return (Patch(StaleRequestDetector, "is_stale", lambda *_: False),)


def straggler_outlasts_leader():
    """A gateway that regains leadership trusts its earlier connections."""
    return (Patch(StaleRequestDetector, "on_slots_gained", lambda *_: None),)


def old_leader_counts():
    """A command that is logged after a newer leadership claim takes effect."""
    return (Patch(GatewayState, "is_fenced", lambda *_: False),)


def end_keeps_epoch():
    """In transaction version 2, ending a transaction does not bump the epoch."""
    return _around(
        EndTransaction, "apply", lambda real, note, *rest: real(replace(note, bumps=False), *rest)
    )


def empty_abort_keeps_epoch():
    """An abort that overtakes the transaction's first batch does nothing."""

    def apply(real, note, state, at):
        return real(note, state, at) if note.commits or state.transactions.open else note.by

    return _around(EndTransaction, "apply", apply)


def timeout_keeps_epoch():
    """The producer of a transaction that has timed out may continue."""

    def apply(note, state, at):
        state.transactions.end(state, note.name, at, TransactionPhase.ABORTED, bumps=False)

    return (Patch(ExpireTransaction, "apply", apply),)


def any_end_repeats():
    """A commit from the previous epoch is treated as a retry, however that epoch ended."""

    def apply(real, note, state, at):
        held = state.transactions.transactors.get(note.name)
        return held.identity if held and held.before == note.by else real(note, state, at)

    return _around(EndTransaction, "apply", apply)


def zombie_recovers():
    """A producer that was fenced gets a new epoch when it asks for one."""
    return _around(
        InitTransactionalId, "apply", lambda real, note, *rest: real(replace(note, had=None), *rest)
    )


def old_batch_joins():
    """Only the partition checks the epoch of a batch."""
    return (Patch(Transactions, "validate_batch", lambda *_: Code.NONE),)


def abort_leaves_no_marker():
    """Only commits are marked in their partitions."""

    def mark(real, *args, commits):
        return commits and real(*args, commits=True)

    return _around(transactions, "_append_markers", mark)


def copied_before_commit():
    """A batch is copied as soon as it has its offset."""

    def take(real, self, topic, label, offset, at):
        real(self, topic, label, offset, at)
        batch = self.open[NAME].topics[topic][label.partition][-1]
        self.uncopied.setdefault((label.generation, label.partition), {})[offset] = batch

    return _around(Transactions, "add_batch", take)


def copy_is_not_struck_off():
    """The gateway state ignores copies."""
    return (Patch(Transactions, "mark_copied", lambda *_: None),)


TRANSACTION_BUGS = {
    "txn-" + bug.__name__.replace("_", "-"): (model, bug)
    for bug, model in (
        (straggler_is_heard, "txn1-late"),
        (straggler_outlasts_leader, "txn1-and-back"),
        (old_leader_counts, "txn1-takeover"),
        (end_keeps_epoch, "txn2-late"),
        (empty_abort_keeps_epoch, "txn2-late"),
        (timeout_keeps_epoch, "txn2-timeout"),
        (any_end_repeats, "txn2-timeout"),
        (zombie_recovers, "txn2-zombie"),
        (old_batch_joins, "txn2-late"),
        (abort_leaves_no_marker, "txn1-zombie"),
        (copied_before_commit, "txn2-copies"),
        (copy_is_not_struck_off, "txn2-copies"),
    )
}
