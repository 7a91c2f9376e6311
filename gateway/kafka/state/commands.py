"""The commands that change the gateway state, their encoding, and how entries are applied.

Gateways write every change other than record batches as a command to the stream `kafka:notes`. The
byte format is in docs/internals/formats.md. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import cache
from typing import Generic, NamedTuple, TypeVar

from msgspec import DecodeError, Struct, field, msgpack
from msgspec.structs import replace

from corfu.errors import WireError
from corfu.formats.generations import GENERATION_STEP, stream_of
from corfu.formats.labels import SLOTS, BatchLabel, Columns
from corfu.formats.value import Value
from corfu.gateway.core.usage import KeyUsage, add_usage
from corfu.messages import EXTENDED_LEVEL, KeyHash, name_problem
from corfu.types import Offset, Position, StreamId

from .errors import Code, NewerFormatError
from .groups import (
    CommittedOffset,
    GroupChange,
    GroupDeleted,
    KafkaGroup,
    OffsetsCommitted,
    OffsetsDeleted,
    RosterChange,
)
from .levels import FIRST_LEVEL, LATEST_LEVEL
from .listeners import LISTENERS_MAX, Listener
from .model import CommandWriter, GatewayNode, GatewayState, ParsedEntry, find_partition
from .partitions import (
    PAGE_EXTENTS_MAX,
    ApplyContext,
    Extent,
    IndexPage,
    Partition,
    PartitionKey,
    make_page,
)
from .topics import NATIVE_PARTITIONS, TopicSpec
from .transactions import (
    TIMEOUT_MS_MAX,
    ProducerIdentity,
    TransactionalProducer,
    TransactionPhase,
    new_producer,
)

V_co = TypeVar("V_co", covariant=True)
C = TypeVar("C", bound="GatewayCommand[object]")

FENCED = object()
"""The result of a command that was ignored because its slot has a newer claim."""

SERIAL = struct.Struct(">QQ")
"""The record key of an entry's first command: the writer's member id and the entry's serial."""

COMMAND_BYTES_MAX = 64 << 20

_HEADER = struct.Struct(">2sHHQ")
_MAGIC = b"\xc0\xfa"
_NO_SLOT = 0xFFFF
_NODE_MAX = 2**31 - 1
_SKIPPED_FLOOR_MAX = 2**62
_HISTORY_MAX = 256
"""Limit on tracked writers, and on nodes without slots. The oldest are forgotten first."""

_EXTENT_BYTES_MAX = 90
"""Upper bound on one encoded extent in a `CreateIndexPage`, and on the command's other fields."""


class GatewayCommand(Struct, Generic[V_co], frozen=True, array_like=True):
    """A change to the gateway state. Its writer receives a result of type `V_co`."""

    def apply(self, state: GatewayState, at: ApplyContext) -> V_co:
        """Apply the change. Must not raise for any field values: any writer can append one."""
        raise NotImplementedError


class DecodedCommand(NamedTuple):
    """A command with its fencing condition.

    The command is ignored if `slot` has been claimed with a token above `fence`. If `slot` is None,
    it is always applied.
    """

    command: GatewayCommand[object]
    slot: int | None
    fence: int


COMMAND_TYPES: dict[int, type[GatewayCommand[object]]] = {}
_TYPE_NUMBERS: dict[type[GatewayCommand[object]], int] = {}
COMMAND_LEVELS: dict[type[GatewayCommand[object]], int] = {}
"""The lowest gateway level at which each command may be written and applied."""


def register_command(number: int, level: int = FIRST_LEVEL) -> Callable[[type[C]], type[C]]:
    """Register a command class under its stored type number.

    The fields of a registered command never change; a new field needs a new type number. A new
    command needs an unreleased `level`, because the gateways of earlier releases cannot apply it.
    """

    def register(command_type: type[C]) -> type[C]:
        assert number not in COMMAND_TYPES
        COMMAND_TYPES[number], _TYPE_NUMBERS[command_type] = command_type, number
        COMMAND_LEVELS[command_type] = level
        return command_type

    return register


def encode_command(
    command: GatewayCommand[object], slot: int | None = None, fence: int = 0
) -> bytes:
    """Encode a command as a log record."""
    head = _HEADER.pack(
        _MAGIC, _TYPE_NUMBERS[type(command)], _NO_SLOT if slot is None else slot, fence
    )
    return head + msgpack.encode(command)


def decode_command(record: bytes) -> DecodedCommand:
    """Decode a record of the command stream.

    Raises:
        WireError: The record is not a well-formed command of a known type.
    """
    if len(record) <= _HEADER.size or not record.startswith(_MAGIC):
        raise WireError("a record of kafka:notes is not a command")
    _, number, slot, fence = _HEADER.unpack_from(record)
    if SLOTS <= slot < _NO_SLOT:
        raise WireError(f"a command has the invalid hash slot {slot}")
    if number not in COMMAND_TYPES:
        raise WireError(f"a command has the unknown type {number}")
    try:
        command = _decoder(number).decode(memoryview(record)[_HEADER.size :])
    except (DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"a malformed {COMMAND_TYPES[number].__name__}: {error}") from error
    return DecodedCommand(command, None if slot == _NO_SLOT else slot, fence)


def command_type_of(record: bytes) -> type[GatewayCommand[object]] | None:
    """Return the type that a record declares, if it is known, without decoding the command."""
    return COMMAND_TYPES.get(_HEADER.unpack_from(record)[1]) if len(record) > _HEADER.size else None


@cache
def _decoder(number: int) -> msgpack.Decoder[GatewayCommand[object]]:
    return msgpack.Decoder(COMMAND_TYPES[number])


class AppliedEntry(Struct):
    """The outcome of applying one log entry, or one deferred operation of it.

    Attributes:
        results: One result per batch or command; empty for a duplicate entry of commands.
        grown: The keys of the partitions that changed.
        commands: The commands that were applied, excluding fenced and malformed ones.
        problem: Why part of the entry could not be read, or "".
        is_deferred_batch: Whether it is one batch of an entry that was reported before.
    """

    value: Value
    results: list[object] = []
    grown: list[tuple[int, int]] = []
    commands: list[GatewayCommand[object]] = []
    problem: str = ""
    is_deferred_batch: bool = False


class NativeRecords(Struct, frozen=True):
    """A native entry's records of one stream."""

    value: Value
    columns: Columns
    stream: StreamId


Operation = BatchLabel | NativeRecords | GatewayCommand[object]
"""The smallest part of an entry that can be applied on its own."""

Defer = Callable[[Operation, ApplyContext], object]
"""Returns None to have an operation applied now, or else a placeholder for its result."""


def apply_entry(
    state: GatewayState, parsed: ParsedEntry, defer: Defer | None = None
) -> AppliedEntry:
    """Apply the next log entry to the state. May raise NewerFormatError."""
    value, columns = parsed.value, parsed.columns
    applied = AppliedEntry(value, problem=parsed.problem)
    time_ms = value.timestamp_us // 1000
    if columns is not None and columns.runs[0][0] == state.streams.notes:
        _apply_commands(state, applied, columns.keys[0] or b"", time_ms, defer)
    elif defer is not None:
        results = [defer(*each) or apply_operation(state, *each) for each in operations_of(parsed)]
        applied.results = results if columns is None else []
    elif columns is None:
        applied.results = state.apply_batches(parsed.batches, value.offset, time_ms)
    else:
        state.append_native(value, columns, dict(columns.runs))
    state.add_work(parsed)
    state.at = Offset(value.offset + 1)
    applied.grown, state.grown = state.grown, []
    return applied


def operations_of(parsed: ParsedEntry) -> list[tuple[Operation, ApplyContext]]:
    """Split an entry of batches or native records into its operations."""
    value, columns = parsed.value, parsed.columns
    operations: Sequence[Operation] = parsed.batches
    if columns is not None:
        operations = [NativeRecords(value, columns, stream) for stream in dict(columns.runs)]
    return [
        (operation, ApplyContext(Position(value.offset, index), value.timestamp_us // 1000))
        for index, operation in enumerate(operations)
    ]


def apply_operation(state: GatewayState, operation: Operation, at: ApplyContext) -> object:
    """Apply one operation, and return its result. A command's fence must have been checked."""
    if isinstance(operation, BatchLabel):
        return state.apply_batch(operation, at)
    if isinstance(operation, NativeRecords):
        state.append_native(operation.value, operation.columns, [operation.stream])
        return None
    return operation.apply(state, at)


def _apply_commands(
    state: GatewayState, applied: AppliedEntry, key: bytes, time_ms: int, defer: Defer | None
) -> None:
    writer = CommandWriter()
    if len(key) == SERIAL.size:
        member, serial = SERIAL.unpack(key)
        writer = state.writers[member] = state.writers.pop(member, writer)
        if len(state.writers) > _HISTORY_MAX:
            del state.writers[next(iter(state.writers))]
        # A writer repeats an append whose outcome is unknown. Only the first copy is applied.
        if serial <= writer.serial:
            return
        writer.serial = serial
    for index, record in enumerate(applied.value.records):
        try:
            command, slot, fence = decode_command(record)
            if isinstance(command, CommandChunk) and (encoded := command.reassemble(writer)):
                command, slot, fence = decode_command(encoded)
            _check_level(command, state.level)
        except WireError as error:
            applied.problem = str(error)
            applied.results.append(error)
            continue
        at = ApplyContext(Position(applied.value.offset, index), time_ms)
        if slot is not None and state.is_fenced(slot, fence):
            applied.results.append(FENCED)
        elif defer is not None and (placeholder := defer(command, at)):
            applied.results.append(placeholder)
        else:
            applied.results.append(command.apply(state, at))
            applied.commands.append(command)
            if state.level > LATEST_LEVEL:
                raise NewerFormatError(state.level, f"the command at offset {at.position.offset}")


def _check_level(command: GatewayCommand[object], level: int) -> None:
    """Raise WireError unless the command exists at this level.

    A gateway that supports no higher level skips the command as unknown, so all must skip it.
    """
    if COMMAND_LEVELS[type(command)] > level:
        raise WireError(f"the command {type(command).__name__} does not exist at level {level}")
    if isinstance(command, RaiseLevel) and command.level > level + 1:
        raise WireError(f"a command would raise the level from {level} to {command.level}")


# Gateways, slots and the command stream itself.


@register_command(1)
class RegisterNode(GatewayCommand[bool], frozen=True):
    """Assigns a node id to a process, unless it was registered again since the offset `seen`."""

    node: int
    host: str
    port: int
    member: int
    seen: int
    dictionaries: tuple[int, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Register the node, and return True on success."""
        old = state.nodes.get(self.node)
        is_valid = 0 <= self.node <= _NODE_MAX and 0 < self.port < 2**16 and len(self.host) < 256
        if not is_valid or (old is not None and old.since >= self.seen):
            return False
        state.release_slots(self.node)
        state.nodes.pop(self.node, None)
        leading = {*state.leaders}
        for id_ in [each for each in state.nodes if each not in leading][:-_HISTORY_MAX]:
            del state.nodes[id_]
        since = at.position.offset
        state.nodes[self.node] = GatewayNode(self.node, self.host, self.port, self.member, since)
        state.dictionaries = sorted({*state.dictionaries, *self.dictionaries})
        return True


@register_command(25, level=2)
class RegisterListeners(GatewayCommand[None], frozen=True):
    """Records the listeners of a registered node."""

    node: int
    member: int
    listeners: tuple[Listener, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Store the valid listeners, if the node id still belongs to this process."""
        node = state.nodes.get(self.node)
        if node is not None and node.member == self.member:
            valid = tuple(each for each in self.listeners[:LISTENERS_MAX] if each.is_valid)
            state.nodes[self.node] = replace(node, listeners=valid)


@register_command(2)
class ClaimSlots(GatewayCommand[None], frozen=True):
    """Makes a gateway the leader of slot ranges, except for slots with a newer fencing token.

    Each item of `runs` is (first slot, end slot, fencing token).
    """

    node: int
    member: int
    runs: tuple[tuple[int, int, int], ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Take over the slots, if the node id still belongs to this process."""
        node = state.nodes.get(self.node)
        if node is None or node.member != self.member:
            return
        for first, end, fence in self.runs[:SLOTS]:
            for slot in range(max(first, 0), min(end, SLOTS)):
                if fence >= state.fences[slot]:
                    state.fences[slot], state.leaders[slot] = fence, self.node


@register_command(3)
class ReleaseSlots(GatewayCommand[None], frozen=True):
    """Releases the slots of a stopping gateway, so that clients are no longer sent to it."""

    node: int
    member: int

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Release the slots, if the node id still belongs to this process."""
        node = state.nodes.get(self.node)
        if node is not None and node.member == self.member:
            state.release_slots(self.node)


@register_command(4)
class RequestRebuild(GatewayCommand[None], frozen=True):
    """Ends an era, because a gateway could replay only up to `reached` (`broker/recovery.py`)."""

    era: int
    member: int
    reached: int

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Close the state if it belongs to this era."""
        state.is_closed |= self.era == state.era


@register_command(5)
class CommandChunk(GatewayCommand[None], frozen=True):
    """One of the `count` chunks of a command that is too large for one entry.

    The command is applied at the position of its last chunk.
    """

    number: int
    count: int
    data: bytes

    def reassemble(self, writer: CommandWriter) -> bytes:
        """Add this chunk to its writer's; return the encoded command if complete, or else b"".

        Raises:
            WireError: The preceding chunk is missing.
        """
        chunks, writer.chunks = writer.chunks if self.number else [], []
        if self.number != len(chunks) or sum(map(len, chunks)) > COMMAND_BYTES_MAX:
            raise WireError("the preceding chunk of a command is missing")
        chunks.append(self.data)
        if len(chunks) == self.count:
            return b"".join(chunks)
        writer.chunks = chunks
        return b""

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Do nothing: only the reassembled command has an effect."""


@register_command(11)
class RaiseLevel(GatewayCommand[None], frozen=True):
    """Raises the gateway level by one. Gateways that do not support the new level exit.

    A gateway writes it before it registers, and so does `corfu gateway upgrade`.
    """

    level: int

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Raise the level, unless an earlier command did."""
        state.raise_level(self.level, at.position.offset + 1)


# Topics and configs.


@register_command(6)
class CreateTopic(GatewayCommand[bool], frozen=True):
    """Creates a topic or names a native stream, unless another gateway did so first."""

    name: str
    generation: int
    partitions: int
    hash: KeyHash = KeyHash.NATIVE
    configs: dict[str, str] = field(default_factory=dict)

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Add the topic, and return True on success."""
        is_valid = 0 < self.partitions <= SLOTS and name_problem(self.name) is None
        is_native = stream_of(self.generation) in state.topics
        if not is_valid or is_native or not state.is_new(self.generation):
            return False
        # The limit does not apply to native streams, whose partitions are tracked anyway.
        if self.generation >= GENERATION_STEP and not state.has_room(self.partitions):
            return False
        state.add_topic(
            TopicSpec(self.name, self.generation, self.partitions, self.hash, self.configs)
        )
        return True


@register_command(12, level=3)
class CreateReadOnlyTopic(GatewayCommand[bool], frozen=True):
    """Names a guarded stream, unless another gateway did so first.

    Its earlier records keep the offsets that they got at any level, as those of an unnamed stream.
    """

    name: str
    stream: StreamId

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Add the topic, and return True on success."""
        create = CreateTopic(self.name, self.stream, NATIVE_PARTITIONS)
        if self.stream >= GENERATION_STEP or not create.apply(state, at):
            return False
        state.topics[self.stream].is_read_only = True
        return True


@register_command(22, level=2)
class CreateTopicIfCurrent(GatewayCommand[bool], frozen=True):
    """Creates a topic, unless its stream may have been removed since the log offset `seen`."""

    topic: CreateTopic
    seen: int

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Add the topic, and return True on success."""
        is_stale = state.deleted.may_be_removed(stream_of(self.topic.generation), self.seen)
        return not is_stale and self.topic.apply(state, at)


@register_command(23, level=2)
class BeginStreamRemoval(GatewayCommand[None], frozen=True):
    """Blocks new topics on the streams of deleted topics. See `deleted_streams.py`."""

    streams: tuple[StreamId, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Mark the streams as being removed, except those that are in use again."""
        state.deleted.begin_removal(self.streams)


@register_command(24, level=2)
class EndStreamRemoval(GatewayCommand[None], frozen=True):
    """Records which streams the directory has removed, and which it keeps permanently."""

    removed: tuple[StreamId, ...]
    kept: tuple[StreamId, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Forget the removed streams, and allow new topics on the others."""
        deleted = state.deleted
        deleted.removed_at = at.position.offset
        for stream in self.kept:
            deleted.removing.pop(stream, None)
        for stream in self.removed:
            if deleted.removing.pop(stream, None) is not None:
                deleted.highest_removed = max(deleted.highest_removed, stream)
                del state.generations[stream]


@register_command(7)
class DeleteTopic(GatewayCommand[bool], frozen=True):
    """Deletes a topic and its committed offsets for Kafka clients, but not its stream."""

    generation: int

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Remove the topic, and return True if it existed."""
        return state.remove_topic(self.generation)


@register_command(8)
class ConfigureTopic(GatewayCommand[bool], frozen=True):
    """Sets a topic's configs. None removes a config; `replaces` removes all unlisted ones."""

    generation: int
    changes: dict[str, str | None]
    replaces: bool

    def apply_to(self, configs: dict[str, str]) -> dict[str, str]:
        """Return the configs that result from applying these changes."""
        return _merge_configs(configs, self)

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Update the configs, and return True if the topic exists."""
        topic = state.topics.get(self.generation)
        if topic is not None:
            topic.configs = self.apply_to(topic.configs)
        return topic is not None


@register_command(9)
class CreatePartitions(GatewayCommand[bool], frozen=True):
    """Increases a topic's partition count to `partitions`. Existing records do not move."""

    generation: int
    partitions: int

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Add the partitions, and return True on success."""
        topic = state.topics.get(self.generation)
        return topic is not None and state.add_partitions(
            topic, self.partitions, at.position.offset
        )


@register_command(10)
class ConfigureBroker(GatewayCommand[None], frozen=True):
    """Sets a broker's configs, in the same way as `ConfigureTopic`."""

    broker: str
    changes: dict[str, str | None]
    replaces: bool

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Update `GatewayState.broker_configs`."""
        if configs := _merge_configs(state.broker_configs.pop(self.broker, {}), self):
            state.broker_configs[self.broker] = configs


def _merge_configs(
    configs: dict[str, str], command: ConfigureTopic | ConfigureBroker
) -> dict[str, str]:
    merged = command.changes if command.replaces else configs | command.changes
    return {name: value for name, value in merged.items() if value is not None}


# Partitions.


@register_command(20)
class CreateIndexPage(GatewayCommand[IndexPage | None], frozen=True):
    """Lists the oldest extents of an index level, so that a page can replace them in the state.

    It needs no fencing token, because it is applied only if the list matches the state.
    """

    generation: int
    partition: int
    level: int
    pieces: list[Extent]

    @property
    def key(self) -> PartitionKey:
        """The key of the indexed partition."""
        return self.generation, self.partition

    def apply(self, state: GatewayState, at: ApplyContext) -> IndexPage | None:
        """Replace the extents with a page and return it, or None if they do not match."""
        partition = find_partition(state, self.generation, self.partition)
        return replace_with_page(partition, self, at.position) if partition else None


@register_command(21)
class DeleteRecords(GatewayCommand[Code], frozen=True):
    """Hides a partition's records below `start` from Kafka clients. -1 hides all records."""

    generation: int
    partition: int
    start: int

    def apply(self, state: GatewayState, at: ApplyContext) -> Code:
        """Advance the partition's start offset; return NONE or an error code."""
        partition = find_partition(state, self.generation, self.partition)
        if partition is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if not -1 <= self.start <= partition.end:
            return Code.OFFSET_OUT_OF_RANGE
        partition.start = partition.end if self.start == -1 else max(partition.start, self.start)
        state.record_growth(self.generation, self.partition)
        return Code.NONE


@register_command(26, level=EXTENDED_LEVEL)
class SkipKafkaOffsets(GatewayCommand[None], frozen=True):
    """Makes topics continue at `floor`, above the offsets that another cluster has given out.

    The promotion of a mirror with a prefix lists the streams of its copies. Any other promotion and
    a restore list none, which stands for all topics, including those that are created later.
    """

    floor: int
    streams: tuple[StreamId, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Add a gap to each partition that ends below the floor."""
        if not 0 < self.floor <= _SKIPPED_FLOOR_MAX:
            return
        if self.streams:
            topics = [*filter(None, map(state.native_topic, self.streams))]
        else:
            topics = [*state.topics.values(), *state.unnamed.values()]
            state.restored_floor = max(state.restored_floor, self.floor)
            state.highest = max(state.highest, self.floor)
        for topic in topics:
            state.skip_topic_to(topic, self.floor)


def next_index_command(
    partition: Partition, key: PartitionKey, extents_min: int, bytes_max: int
) -> CreateIndexPage | None:
    """Return the index command that the partition's leader should write now, if any."""
    count = max(2, min(PAGE_EXTENTS_MAX, bytes_max // _EXTENT_BYTES_MAX - 1))
    for level, extents in reversed(list(enumerate(partition.levels))):
        if len(extents) >= extents_min:
            return CreateIndexPage(*key, level, extents.first(count))
    return None


def replace_with_page(
    partition: Partition, command: CreateIndexPage, at: Position
) -> IndexPage | None:
    """Replace the extents that a command lists with a page, if they are still in the state."""
    level, count = command.level, len(command.pieces)
    if count < 2 or not 0 <= level < len(partition.levels):
        return None
    if partition.levels[level].first(count) != command.pieces:
        return None
    page = make_page(command.pieces, at)
    partition.replace_oldest(level, count, page)
    return page


# Groups.


@register_command(40)
class UpdateGroup(GatewayCommand[None], frozen=True):
    """Records a coordinator's changes to one group, in order."""

    group: str
    changes: tuple[GroupChange, ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Apply all changes."""
        named = state.groups.named
        for change in self.changes:
            match change:
                case RosterChange():
                    group = named.setdefault(self.group, KafkaGroup())
                    group.roster = change.apply_to(group.roster)
                case OffsetsCommitted():
                    state.groups.commit(self.group, change.commits, state.topics)
                case OffsetsDeleted():
                    state.groups.delete_offsets(self.group, change.partitions)
                case GroupDeleted():
                    state.groups.delete(self.group)


@register_command(41)
class ConfigureGroup(GatewayCommand[None], frozen=True):
    """Sets a group's configs. A value of None removes the config."""

    group: str
    changes: dict[str, int | None]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Merge the changes into the group's configs."""
        merged = state.groups.configs.pop(self.group, {}) | self.changes
        if configs := {name: value for name, value in merged.items() if value is not None}:
            state.groups.configs[self.group] = configs


# Producers and transactions.


@register_command(60)
class AllocateProducerId(GatewayCommand[ProducerIdentity], frozen=True):
    """Allocates a producer id for an idempotent producer."""

    def apply(self, state: GatewayState, at: ApplyContext) -> ProducerIdentity:
        """Return the new producer id, with epoch 0."""
        return new_producer(at)


@register_command(61)
class InitTransactionalId(GatewayCommand[ProducerIdentity | Code], frozen=True):
    """Gives a transactional id a new producer epoch, and aborts its open transaction.

    A starting producer takes the id over from its current holder. A producer that recovers from an
    error passes its identity in `had`, and is rejected if another producer has taken over.
    """

    name: str
    timeout_ms: int
    had: ProducerIdentity | None = None

    def apply(self, state: GatewayState, at: ApplyContext) -> ProducerIdentity | Code:
        """Return the producer's new identity, or an error code."""
        if not 0 < self.timeout_ms <= TIMEOUT_MS_MAX:
            return Code.INVALID_TRANSACTION_TIMEOUT
        transactions = state.transactions
        txn_producer = transactions.transactors.get(self.name)
        if txn_producer is None:
            txn_producer = TransactionalProducer(new_producer(at), self.timeout_ms, at.time_ms)
            transactions.transactors[self.name] = txn_producer
            transactions.names[txn_producer.identity.producer] = self.name
        elif self.had is None or self.had == txn_producer.identity:
            transactions.end(state, self.name, at, TransactionPhase.EMPTY, bumps=True)
        elif self.had != txn_producer.before:
            return Code.PRODUCER_FENCED
        txn_producer.timeout_ms, txn_producer.before = self.timeout_ms, self.had
        return txn_producer.identity


@register_command(62)
class AddToTransaction(GatewayCommand[Code], frozen=True):
    """Adds partitions and groups to a transaction (AddPartitionsToTxn, AddOffsetsToTxn)."""

    name: str
    by: ProducerIdentity
    partitions: tuple[tuple[str, int], ...] = ()
    groups: tuple[str, ...] = ()

    def apply(self, state: GatewayState, at: ApplyContext) -> Code:
        """Add them, starting a transaction if needed; return NONE or an error code."""
        if error := state.transactions.validate(self.name, self.by):
            return error
        transaction = state.transactions.begin(self.name, at)
        for topic, number in self.partitions:
            transaction.topics.setdefault(topic, {}).setdefault(number, [])
        for group in self.groups:
            transaction.groups.setdefault(group, {})
        return Code.NONE


@register_command(63)
class AddTransactionOffsets(GatewayCommand[Code], frozen=True):
    """Adds a group member's offsets to a transaction, to be committed with it."""

    name: str
    by: ProducerIdentity
    group: str
    commits: tuple[CommittedOffset, ...]
    joins: bool
    member: str = ""
    instance: str | None = None
    generation: int = -1

    def apply(self, state: GatewayState, at: ApplyContext) -> Code:
        """Store the offsets in the transaction; return NONE or an error code."""
        transactions = state.transactions
        if error := transactions.validate(self.name, self.by):
            return error
        transaction = transactions.open.get(self.name)
        if not self.joins and (transaction is None or self.group not in transaction.groups):
            return Code.INVALID_TXN_STATE
        # The member is validated here, in log order. A member that gets these partitions in a later
        # generation therefore sees the pending offsets, and waits for the transaction to end.
        if error := state.groups.validate(self.group, self.member, self.instance, self.generation):
            return error
        pending_offsets = transactions.begin(self.name, at).groups.setdefault(self.group, {})
        pending_offsets.update({(each.topic, each.partition): each for each in self.commits})
        return Code.NONE


@register_command(64)
class EndTransaction(GatewayCommand[ProducerIdentity | Code], frozen=True):
    """Commits or aborts a transaction."""

    name: str
    by: ProducerIdentity
    commits: bool
    bumps: bool

    def apply(self, state: GatewayState, at: ApplyContext) -> ProducerIdentity | Code:
        """Return the identity for the producer's next transaction, or an error code."""
        transactions = state.transactions
        txn_producer = transactions.transactors.get(self.name)
        if txn_producer is None:
            return Code.INVALID_PRODUCER_ID_MAPPING
        phase = TransactionPhase.COMMITTED if self.commits else TransactionPhase.ABORTED
        is_done = txn_producer.phase is phase
        if self.by == txn_producer.before and txn_producer.phase is not TransactionPhase.EMPTY:
            if self.bumps:
                return txn_producer.identity if is_done else Code.INVALID_TXN_STATE
            # Flink repeats a commit from another process, which may use version 1. A repeated abort
            # is not accepted: its client would continue, and version 1 cannot return the new epoch.
            if is_done and self.commits:
                return txn_producer.identity
        if error := transactions.validate(self.name, self.by):
            return error
        # An abort bumps the epoch even if nothing was written: a batch may still be in flight.
        if txn_producer.phase is TransactionPhase.OPEN or (self.bumps and not self.commits):
            transactions.end(state, self.name, at, phase, bumps=self.bumps)
        elif self.bumps or not is_done:
            return Code.INVALID_TXN_STATE
        return txn_producer.identity


@register_command(65)
class ExpireTransaction(GatewayCommand[bool], frozen=True):
    """Aborts a timed-out transaction, or removes an idle transactional id.

    Expiry is checked against the timestamp of the command's entry.
    """

    name: str

    def apply(self, state: GatewayState, at: ApplyContext) -> bool:
        """Expire the id if it is due, and return True if a transaction was aborted."""
        transactions = state.transactions
        txn_producer = transactions.transactors.get(self.name)
        if txn_producer is None or at.time_ms < txn_producer.deadline_ms:
            return False
        if txn_producer.phase is TransactionPhase.OPEN:
            # Without the bump, the producer would continue and commit a partial transaction.
            transactions.end(state, self.name, at, TransactionPhase.ABORTED, bumps=True)
            return True
        del transactions.transactors[self.name], transactions.names[txn_producer.identity.producer]
        return False


@register_command(66)
class SkipCopies(GatewayCommand[None], frozen=True):
    """Abandons the copying of committed batches, by partition and offset, that are unreadable."""

    batches: tuple[tuple[PartitionKey, int], ...]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Remove the batches from the list of pending copies."""
        for key, offset in self.batches:
            state.transactions.mark_copied(key, offset)


@register_command(67, level=2)
class SkipRefusedBatch(GatewayCommand[None], frozen=True):
    """Lets a producer whose first batch to a partition was refused continue after that batch."""

    generation: int
    partition: int
    producer: int
    epoch: int
    sequence: int
    count: int

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Record the sequence number that follows the batch."""
        partition = find_partition(state, self.generation, self.partition)
        if partition is not None and 0 <= self.producer < 2**63 and 0 <= self.epoch < 2**15:
            partition.skip_refused(
                self.producer, self.epoch, self.sequence, self.count, at.time_ms, state.level
            )


# Access keys.


@register_command(80, level=3)
class RecordUsage(GatewayCommand[None], frozen=True):
    """Reports by how much one gateway's counters have grown since its last report, by key label."""

    increments: dict[str, KeyUsage]

    def apply(self, state: GatewayState, at: ApplyContext) -> None:
        """Add the increments to the totals."""
        add_usage(state.usage, self.increments)
