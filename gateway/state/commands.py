"""Notes: the records of the stream `kafka:notes`, in which gateways keep all but the batches.

Pure. Each kind of note stands beside the part of the ledger that it changes. The bytes are in
docs/formats.md.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from typing import Generic, NamedTuple, TypeVar

from msgspec import DecodeError, Struct, field, msgpack

from corfu.client.chain_reader import Value
from corfu.errors import WireError
from corfu.labels import (
    NO_STREAM,
    SLOTS,
)
from corfu.messages import KeyHash, name_problem
from corfu.types import Offset, Position

from .errors import Code, NewerFormatError
from .groups import (
    Change,
    Commit,
    Committed,
    Disbanded,
    Group,
    Regrouped,
    Uncommitted,
)
from .model import Ledger, Node, Opened, Writer, partition_at
from .partitions import (
    PAGE_PIECES_MAX,
    At,
    Key,
    Page,
    Partition,
    Piece,
    page_of,
)
from .topics import LIFE, TopicSpec, stream_of
from .transactions import (
    TIMEOUT_MS_MAX,
    Identity,
    Phase,
    Transactor,
    new_producer,
)

V_co = TypeVar("V_co", covariant=True)
N = TypeVar("N", bound="Note[object]")

FENCED = object()
"""The verdict of a note that stands behind a newer claim."""

SERIAL = struct.Struct(">QQ")
"""The key of an entry's first note: its writer's member id, and the entry's number."""

NOTE_BYTES_MAX = 64 << 20

_HEAD = struct.Struct(">2sHHQ")
_MAGIC = b"\xc0\xfa"
_NO_SLOT = 0xFFFF
_NODE_MAX = 2**31 - 1
_REMEMBERED_MAX = 256
"""Most writers, and most nodes without slots: the oldest are forgotten."""

_WORK_BYTES = 32 << 10

_LISTED_BYTES_MAX = 90
"""Of one piece in an index note, and of all else in it."""


class Note(Struct, Generic[V_co], frozen=True, array_like=True):
    """A change of the ledger. Its writer is told the verdict, a `V_co`."""

    def apply(self, ledger: Ledger, at: At) -> V_co:
        """Make the change. Never raises, whatever the fields say: any writer can append a note."""
        raise NotImplementedError


class Guarded(NamedTuple):
    """A note that counts unless `slot` was claimed with a fence above `fence`; None: always."""

    note: Note[object]
    slot: int | None
    fence: int


KINDS: dict[int, type[Note[object]]] = {}
_NUMBERS: dict[type[Note[object]], int] = {}


def noted(number: int) -> Callable[[type[N]], type[N]]:
    """Give a kind of note its number. Its fields never change: a new field needs a new kind."""

    def register(kind: type[N]) -> type[N]:
        assert number not in KINDS
        KINDS[number], _NUMBERS[kind] = kind, number
        return kind

    return register


def encode_note(note: Note[object], slot: int | None = None, fence: int = 0) -> bytes:
    """Return the record of a note."""
    head = _HEAD.pack(_MAGIC, _NUMBERS[type(note)], _NO_SLOT if slot is None else slot, fence)
    return head + msgpack.encode(note)


def decode_note(record: bytes) -> Guarded:
    """Return what a record of the notes says.

    Raises:
        WireError: It is no note.
        NewerFormatError: Its kind is unknown.
    """
    if len(record) <= _HEAD.size or not record.startswith(_MAGIC):
        raise WireError("a record that is no note")
    _, number, slot, fence = _HEAD.unpack_from(record)
    if SLOTS <= slot < _NO_SLOT:
        raise WireError(f"a note of slot {slot}")
    if number not in KINDS:
        raise NewerFormatError(f"a note of kind {number}")
    try:
        note = _decoder(number).decode(memoryview(record)[_HEAD.size :])
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"a malformed {KINDS[number].__name__}: {error}") from error
    return Guarded(note, None if slot == _NO_SLOT else slot, fence)


@cache
def _decoder(number: int) -> msgpack.Decoder[Note[object]]:
    return msgpack.Decoder(KINDS[number])


class Applied(Struct):
    """What one entry did.

    Attributes:
        verdicts: One for each batch or note; none if it repeats an entry of notes.
        grown: Generation and number of each partition that grew.
        notes: Those that counted.
        problem: Why some of it could not be read.
    """

    value: Value
    verdicts: list[object] = []
    grown: list[tuple[int, int]] = []
    notes: list[Note[object]] = []
    problem: str = ""


def apply_entry(ledger: Ledger, opened: Opened) -> Applied:
    """Apply the next entry; raises NewerFormatError."""
    value, columns = opened.value, opened.columns
    applied = Applied(value, problem=opened.problem)
    time_ms = value.timestamp_us // 1000
    first_stream = NO_STREAM if columns is None else columns.runs[0][0]
    if columns is None:
        applied.verdicts = [
            ledger.count_batch(label, At(Position(value.offset, index), time_ms))
            for index, label in enumerate(opened.batches)
        ]
    elif first_stream == ledger.streams.notes:
        _apply_notes(ledger, applied, columns.keys[0] or b"", time_ms)
    else:
        ledger.count_native(value, columns)
    if opened.offsets and first_stream != ledger.streams.checkpoints:
        ledger.work += 1 + value.entry_bytes // _WORK_BYTES
    ledger.at = Offset(value.offset + 1)
    applied.grown, ledger.grown = ledger.grown, []
    return applied


def _apply_notes(ledger: Ledger, applied: Applied, key: bytes, time_ms: int) -> None:
    writer = Writer()
    if len(key) == SERIAL.size:
        member, serial = SERIAL.unpack(key)
        writer = ledger.writers[member] = ledger.writers.pop(member, writer)
        if len(ledger.writers) > _REMEMBERED_MAX:
            del ledger.writers[next(iter(ledger.writers))]
        # An entry of unknown fate is appended again: only the first one counts.
        if serial <= writer.serial:
            return
        writer.serial = serial
    for index, record in enumerate(applied.value.records):
        try:
            note, slot, fence = decode_note(record)
            if isinstance(note, Chunk) and (whole := note.joined(writer)):
                note, slot, fence = decode_note(whole)
        except WireError as error:
            applied.problem = str(error)
            applied.verdicts.append(error)
            continue
        if slot is not None and ledger.is_fenced(slot, fence):
            applied.verdicts.append(FENCED)
        else:
            at = At(Position(applied.value.offset, index), time_ms)
            applied.verdicts.append(note.apply(ledger, at))
            applied.notes.append(note)


@noted(1)
class Joined(Note[bool], frozen=True):
    """A process takes a node id, unless another one has done so since the offset `seen`."""

    node: int
    host: str
    port: int
    member: int
    seen: int
    dictionaries: tuple[int, ...]

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`."""
        old = ledger.nodes.get(self.node)
        is_sound = 0 <= self.node <= _NODE_MAX and 0 < self.port < 2**16 and len(self.host) < 256
        if not is_sound or (old is not None and old.since >= self.seen):
            return False
        ledger.vacate(self.node)
        ledger.nodes.pop(self.node, None)
        leading = {*ledger.leaders}
        for id_ in [each for each in ledger.nodes if each not in leading][:-_REMEMBERED_MAX]:
            del ledger.nodes[id_]
        since = at.position.offset
        ledger.nodes[self.node] = Node(self.node, self.host, self.port, self.member, since)
        ledger.dictionaries = sorted({*ledger.dictionaries, *self.dictionaries})
        return True


@noted(2)
class Claimed(Note[None], frozen=True):
    """A gateway leads the slots of `runs` (first, end, fence), except those with a newer fence."""

    node: int
    member: int
    runs: tuple[tuple[int, int, int], ...]

    def apply(self, ledger: Ledger, at: At) -> None:
        """See `Note`."""
        node = ledger.nodes.get(self.node)
        if node is None or node.member != self.member:
            return
        for first, end, fence in self.runs[:SLOTS]:
            for slot in range(max(first, 0), min(end, SLOTS)):
                if fence >= ledger.fences[slot]:
                    ledger.fences[slot], ledger.leaders[slot] = fence, self.node


@noted(3)
class Left(Note[None], frozen=True):
    """A gateway has stopped: clients are no longer sent to it."""

    node: int
    member: int

    def apply(self, ledger: Ledger, at: At) -> None:
        """See `Note`."""
        node = ledger.nodes.get(self.node)
        if node is not None and node.member == self.member:
            ledger.vacate(self.node)


@noted(4)
class Recount(Note[None], frozen=True):
    """A gateway could count only up to `reached`. This ends the era; see `keeper.py`."""

    era: int
    member: int
    reached: int

    def apply(self, ledger: Ledger, at: At) -> None:
        """See `Note`."""
        ledger.is_closed |= self.era == ledger.era


@noted(5)
class Chunk(Note[None], frozen=True):
    """One of the `count` chunks of a note that is longer than an entry; it counts at the last."""

    number: int
    count: int
    data: bytes

    def joined(self, writer: Writer) -> bytes:
        """Add it to its writer's chunks, and return the note if it is whole now.

        Raises:
            WireError: The chunk before it is missing.
        """
        chunks, writer.chunks = writer.chunks if self.number else [], []
        if self.number != len(chunks) or sum(map(len, chunks)) > NOTE_BYTES_MAX:
            raise WireError("a chunk of a note whose beginning is missing")
        chunks.append(self.data)
        if len(chunks) == self.count:
            return b"".join(chunks)
        writer.chunks = chunks
        return b""

    def apply(self, ledger: Ledger, at: At) -> None:
        """A chunk does nothing by itself."""


@noted(6)
class TopicMade(Note[bool], frozen=True):
    """A topic begins, unless another gateway has made it or named it first."""

    name: str
    generation: int
    partitions: int
    hash: KeyHash = KeyHash.NATIVE
    configs: dict[str, str] = field(default_factory=dict)

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`."""
        is_sound = 0 < self.partitions <= SLOTS and name_problem(self.name) is None
        is_native = stream_of(self.generation) in ledger.topics
        if not is_sound or is_native or not ledger.is_new(self.generation):
            return False
        # A native stream is counted in any case.
        if self.generation >= LIFE and not ledger.has_room(self.partitions):
            return False
        ledger.add_topic(
            TopicSpec(self.name, self.generation, self.partitions, self.hash, self.configs)
        )
        return True


@noted(7)
class TopicDeleted(Note[bool], frozen=True):
    """A topic is gone for Kafka's clients, with its commits. Its stream stays."""

    generation: int

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`."""
        return ledger.remove_topic(self.generation)


@noted(8)
class TopicConfigured(Note[bool], frozen=True):
    """Configs are set, or removed by None; if it `replaces`, so are all that it does not name."""

    generation: int
    changes: dict[str, str | None]
    replaces: bool

    def changed(self, configs: dict[str, str]) -> dict[str, str]:
        """Return what becomes of these configs."""
        return _changed(configs, self)

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`."""
        topic = ledger.topics.get(self.generation)
        if topic is not None:
            topic.configs = self.changed(topic.configs)
        return topic is not None


@noted(9)
class TopicWidened(Note[bool], frozen=True):
    """A topic gets more partitions, `partitions` in all. Its records stay where they are."""

    generation: int
    partitions: int

    def apply(self, ledger: Ledger, at: At) -> bool:
        """See `Note`."""
        topic = ledger.topics.get(self.generation)
        return topic is not None and ledger.widen_topic(topic, self.partitions, at.position.offset)


@noted(10)
class BrokerConfigured(Note[None], frozen=True):
    """As `TopicConfigured`, for `Ledger.broker_configs`."""

    broker: str
    changes: dict[str, str | None]
    replaces: bool

    def apply(self, ledger: Ledger, at: At) -> None:
        """See `Note`."""
        if configs := _changed(ledger.broker_configs.pop(self.broker, {}), self):
            ledger.broker_configs[self.broker] = configs


def _changed(configs: dict[str, str], note: TopicConfigured | BrokerConfigured) -> dict[str, str]:
    merged = note.changes if note.replaces else configs | note.changes
    return {name: value for name, value in merged.items() if value is not None}


@noted(20)
class IndexNote(Note[Page | None], frozen=True):
    """Lists the oldest pieces of a level. It needs no fence: it counts only if it is true."""

    generation: int
    partition: int
    level: int
    pieces: list[Piece]

    @property
    def key(self) -> Key:
        """Its partition."""
        return self.generation, self.partition

    def apply(self, ledger: Ledger, at: At) -> Page | None:
        """See `Note`."""
        partition = partition_at(ledger, self.generation, self.partition)
        return take_note(partition, self, at.position) if partition else None


@noted(21)
class StartNote(Note[Code], frozen=True):
    """Deletes a partition's records below `start`, for Kafka's clients; -1: all of them."""

    generation: int
    partition: int
    start: int

    def apply(self, ledger: Ledger, at: At) -> Code:
        """See `Note`."""
        partition = partition_at(ledger, self.generation, self.partition)
        if partition is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if not -1 <= self.start <= partition.end:
            return Code.OFFSET_OUT_OF_RANGE
        partition.start = partition.end if self.start == -1 else max(partition.start, self.start)
        ledger.grew(self.generation, self.partition)
        return Code.NONE


def due_note(partition: Partition, key: Key, pieces_min: int, bytes_max: int) -> IndexNote | None:
    """Return the index note that the partition's leader should write now, if any."""
    count = max(2, min(PAGE_PIECES_MAX, bytes_max // _LISTED_BYTES_MAX - 1))
    for level, pieces in reversed(list(enumerate(partition.levels))):
        if len(pieces) >= pieces_min:
            return IndexNote(*key, level, pieces[:count])
    return None


def take_note(partition: Partition, note: IndexNote, at: Position) -> Page | None:
    """Put a page in the place of the pieces that a note lists, if they are still here."""
    level, count = note.level, len(note.pieces)
    if count < 2 or not 0 <= level < len(partition.levels):
        return None
    if partition.levels[level][:count] != note.pieces:
        return None
    del partition.levels[level][:count]
    if level + 1 == len(partition.levels):
        partition.levels.append([])
    page = page_of(note.pieces, at)
    partition.levels[level + 1].append(page)
    return page


@noted(40)
class GroupChanged(Note[None], frozen=True):
    """What a coordinator has decided about one group, in order."""

    group: str
    changes: tuple[Change, ...]

    def apply(self, ledger: Ledger, at: At) -> None:
        """Make all changes."""
        named = ledger.groups.named
        for change in self.changes:
            match change:
                case Regrouped():
                    group = named.setdefault(self.group, Group())
                    group.roster = change.after(group.roster)
                case Committed():
                    ledger.groups.commit(self.group, change.commits, ledger.topics)
                case Uncommitted():
                    commits = named.get(self.group, Group()).commits
                    for topic, partition in change.partitions:
                        commits.get(topic, {}).pop(partition, None)
                        if not commits.get(topic):
                            commits.pop(topic, None)
                case Disbanded():
                    named.pop(self.group, None)


@noted(41)
class GroupConfigured(Note[None], frozen=True):
    """Configs of a group were set, or deleted (None)."""

    group: str
    changes: dict[str, int | None]

    def apply(self, ledger: Ledger, at: At) -> None:
        """Keep those that are set."""
        merged = ledger.groups.configs.pop(self.group, {}) | self.changes
        if configs := {name: value for name, value in merged.items() if value is not None}:
            ledger.groups.configs[self.group] = configs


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
