"""The gateway state: a state machine that is computed by replaying the log in order.

It is deterministic: it depends on no clock, directory or local setting. All gateways therefore have
the same state at each log offset, and a new leader has nothing to load. `commands.py` applies
entries to it.

Field names are a stored format, because a checkpoint is the whole state encoded as MessagePack. Do
not rename them.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple, TypeVar

from msgspec import Raw, Struct, field, msgpack
from msgspec.structs import asdict, replace

from corfu.client.directory.gateway_level import LARGE_LEVEL
from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps, finish
from corfu.errors import MissingCodecError, WireError
from corfu.fastpath import native
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.generations import GENERATION_STEP, stream_of
from corfu.formats.labels import (
    BATCH_COPY,
    BATCH_TRANSACTIONAL,
    NO_STREAM,
    SLOTS,
    BatchLabel,
    Columns,
    batch_labels,
    columns_of,
    decode_columns,
    slot_of,
    summary_of,
)
from corfu.formats.large import head_of_main, is_extended, is_main, is_part
from corfu.formats.value import Value
from corfu.gateway.core.usage import KeyUsage
from corfu.messages import EXTENDED_LEVEL, STREAMS_MAX
from corfu.types import Offset, Position, StreamId

from .deleted_streams import DeletedStreams
from .errors import Code
from .groups import KafkaGroup, KafkaGroups
from .levels import FIRST_LEVEL
from .listeners import Listener
from .packing import array_header, map_header
from .partitions import (
    ALL_PRODUCERS,
    ApplyContext,
    Partition,
    native_slices,
    producer_limits,
)
from .topics import NATIVE_PARTITIONS, PARTITIONS_MAX, Topic, TopicSpec
from .transactions import Transactions

K = TypeVar("K", bound=int)

NO_NODE = -1

_WORK_BYTES = 32 << 10

_BATCHES_AT_ONCE = 512

_UNPACK_US, _UNPACKED_BYTES_PER_US = 5, 40
"""The estimated cost of deserializing a partition."""


def slot_of_name(name: str) -> int:
    """Return the hash slot whose leader coordinates a group or a transactional id."""
    return slot_of(name.encode())


class GatewayNode(Struct, frozen=True):
    """A gateway as Kafka clients see it: a broker id and an address.

    `member` identifies the process that registered the id, at the log offset `since`. `listeners`
    is empty at level 1, where the node has the same address for every client.
    """

    id: int
    host: str
    port: int
    member: int
    since: int
    listeners: tuple[Listener, ...] = ()

    def on_listener(self, listener: Listener | None) -> GatewayNode | None:
        """Return the node as the clients of a listener see it, or None if they cannot reach it."""
        if listener is None or not self.listeners:
            return self
        own = next((each for each in self.listeners if each.title == listener.title), None)
        return None if own is None else replace(self, host=own.host, port=own.port)


class InternalStreams(NamedTuple):
    """The ids of the gateways' internal streams, which are not topics. `notes` holds commands."""

    notes: StreamId = NO_STREAM
    checkpoints: StreamId = NO_STREAM
    pending: StreamId = NO_STREAM


class CommandWriter(Struct):
    """Per-process state for commands: the last entry serial, and chunks awaiting reassembly."""

    serial: int = 0
    chunks: list[bytes] = []


class ParsedEntry(NamedTuple):
    """A log entry with decoded headers. It adds at most `offsets` offsets to any partition."""

    value: Value
    offsets: int = 0
    batches: Sequence[BatchLabel] = ()
    columns: Columns | None = None
    problem: str = ""

    def generations(self) -> list[int]:
        """Return the topic generations that the entry has records for; stream ids if native."""
        runs = () if self.columns is None else self.columns.runs
        return [label.generation for label in self.batches] + [stream for stream, _ in runs]


class OwnEntries(NamedTuple):
    """The slots that a gateway leads, and the timestamps of the entries that it is appending."""

    slots: Container[int] = ()
    times_us: Container[int] = ()


class GatewayState(Struct, kw_only=True, dict=True):
    """The topics, partitions, producers, groups, transactions and leaders of all gateways.

    Attributes:
        at: All entries below this log offset have been applied. A replayer's state may lack some
            operations (`deferred.py`), but no change of topics, configs or leaders.
        era: The number of state rebuilds so far; see `CheckpointPointer`.
        level: The gateway level, which selects the rules for applying entries; see `levels.py`.
        level_offsets: The log offset from which each level applies, for levels above the first.
        is_closed: Whether a `RequestRebuild` command has ended this era.
        work: Grows with each entry by roughly the cost of replaying it.
        highest: The highest end offset that any partition has had.
        first_offset: The first offset of new topics: 0, or the floor during a rebuild.
        restored_floor: The start of new partitions after a restore or a standby's promotion. The
            old cluster may have had topics of the same names.
        dictionaries: The ids of the zstd dictionaries that any gateway was started with. All
            gateways skip entries that need another dictionary.
        fences: The fencing token of the newest claim, by hash slot.
        leaders: The id of the node that made that claim, by hash slot.
        topics: Topics by generation.
        names: Generations by topic name.
        unnamed: Native streams whose records already get offsets, but which no `CreateTopic`
            command has named yet.
        generations: The newest generation of each stream, even if that topic was deleted, until the
            stream is removed.
        deleted: The streams of deleted topics that can be removed from the directory.
        topics_revision: Incremented when a topic is created, deleted or given more partitions.
        broker_configs: Configs set by admins, by node id, or "" for all nodes. They have no effect.
            One other id holds the topic names of `broker/auto_create_blocks.py`.
        usage: The counters of tenants and of keys with quotas, by key label.
        grown: Collects `AppliedEntry.grown` while an entry is being applied.
    """

    cluster: bytes = bytes(8)
    streams: InternalStreams = field(default_factory=InternalStreams)
    at: Offset = Offset(0)
    era: int = 0
    level: int = FIRST_LEVEL
    level_offsets: dict[int, int] = {}
    is_closed: bool = False
    work: int = 0
    highest: int = 0
    first_offset: int = 0
    restored_floor: int = 0
    dictionaries: list[int] = []
    writers: dict[int, CommandWriter] = {}
    nodes: dict[int, GatewayNode] = {}
    fences: list[int] = field(default_factory=lambda: [0] * SLOTS)
    leaders: list[int] = field(default_factory=lambda: [NO_NODE] * SLOTS)
    topics: dict[int, Topic] = {}
    names: dict[str, int] = {}
    unnamed: dict[StreamId, Topic] = {}
    generations: dict[StreamId, int] = {}
    deleted: DeletedStreams = field(default_factory=DeletedStreams)
    topics_revision: int = 0
    broker_configs: dict[str, dict[str, str]] = {}
    groups: KafkaGroups = field(default_factory=KafkaGroups)
    transactions: Transactions = field(default_factory=Transactions)
    usage: dict[str, KeyUsage] = {}
    grown: list[tuple[int, int]] = []

    def pack(self) -> bytes:
        """Serialize the state for a checkpoint."""
        return b"".join(StateSnapshot(self).pieces())

    @staticmethod
    def unpack(packed: bytes) -> GatewayState:
        """Deserialize the state from the bytes of a checkpoint."""
        return finish(unpack_state(packed))

    def raise_level(self, level: int, offset: int) -> None:
        """Apply the entries from the log offset `offset` on at this level, if it is higher."""
        while self.level < level:
            self.level += 1
            self.level_offsets[self.level] = offset

    def check_invariants(self) -> None:
        """Assert that the topics and their partitions are consistent. It decodes all of them."""
        assert self.names == {topic.name: generation for generation, topic in self.topics.items()}
        assert self.partition_count == sum(len(each.partitions) for each in self.topics.values())
        for topic in (*self.topics.values(), *self.unnamed.values()):
            for partition in topic.partitions:
                partition.check_invariants()
                assert partition.end <= self.highest

    # Queries.

    def level_at(self, offset: int) -> int:
        """Return the level at which the entry at a log offset was, or will be, applied."""
        return self.level - sum([offset < first for first in self.level_offsets.values()])

    def topic(self, name: str) -> Topic | None:
        """Return the topic with this name, if it exists."""
        return self.topics.get(self.names.get(name, 0))

    def topic_by_id(self, id_: bytes) -> Topic | None:
        """Return the topic with this Kafka topic id, if it exists."""
        topic = self.topics.get(int.from_bytes(id_[8:]))
        return topic if topic is not None and topic.id == id_ else None

    def topic_of(self, stream: StreamId) -> Topic | None:
        """Return the topic that is stored in this stream, if it exists."""
        return self.topics.get(self.generations.get(stream, 0))

    def next_generation(self, stream: StreamId) -> int:
        """Return the generation that a topic on this stream would get if created now."""
        return self.generations.get(stream, stream) + GENERATION_STEP

    def is_new(self, generation: int) -> bool:
        """Return True if a topic with this generation can still be created."""
        stream = stream_of(generation)
        is_later = self.generations.get(stream, 0) < generation < 2**63
        is_reserved = stream in (NO_STREAM, *self.streams) or stream in self.deleted.removing
        return is_later and not is_reserved

    @cached_property
    def partition_count(self) -> int:
        """The partitions of all topics. It is updated with each change, and not checkpointed."""
        return sum([len(each.partitions) for each in self.topics.values()])

    def has_room(self, partitions: int) -> bool:
        """Return True if adding this many partitions stays within `PARTITIONS_MAX`."""
        return self.partition_count + partitions <= PARTITIONS_MAX

    def leader(self, slot: int) -> GatewayNode | None:
        """Return the node that last claimed a slot, unless it has left. It may have crashed."""
        return self.nodes.get(self.leaders[slot])

    def live_nodes(self) -> list[GatewayNode]:
        """Return the gateways that lead at least one slot, sorted by id."""
        return [self.nodes[id_] for id_ in sorted({*self.leaders} - {NO_NODE})]

    def is_fenced(self, slot: int, fence: int) -> bool:
        """Return True if writes under this fencing token are ignored because of a newer claim."""
        # A higher token is accepted, because the claim that introduced it may have been lost.
        return fence < self.fences[slot]

    def validate(self, label: BatchLabel) -> int | Code | None:
        """Return None for an acceptable batch, the offset of a duplicate, or an error code."""
        topic = self.topics.get(label.generation)
        if topic is None or label.partition >= len(topic.partitions):
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if self.is_fenced(topic.slot(label.partition), label.fence):
            return Code.NOT_LEADER_OR_FOLLOWER
        return topic.partitions[label.partition].validate(label)

    # Entries.

    def parse_entry(self, value: Value, codec: EntryCodec) -> ParsedEntry:
        """Decode the headers of the next entry, without changing the state.

        The main entry of a large append is replaced by its head; its parts are not read.

        Raises:
            MissingCodecError: This gateway lacks a codec or dictionary that other gateways have.
        """
        headers, count = value.headers, value.record_count
        if (module := native()) and (found := module.decode_batches(headers, count, BatchLabel)):
            return ParsedEntry(value, *found)
        if not headers or is_part(headers):
            # A value without a size only marks the progress of a filtered read.
            is_unreadable = value.size > 0 and not count
            return ParsedEntry(value, problem="its format is unknown" if is_unreadable else "")
        try:
            if is_main(headers):
                level = EXTENDED_LEVEL if is_extended(value) else LARGE_LEVEL
                if self.level_at(value.offset) < level:
                    problem = f"a large append needs level {level}: run corfu gateway upgrade"
                    return ParsedEntry(value, problem=problem)
                value = head_of_main(value)
                headers = value.headers
            if batches := batch_labels(headers):
                if len(batches) != count:
                    return ParsedEntry(value, problem="its labels do not fit its batches")
                return ParsedEntry(value, sum([label.count for label in batches]), batches)
            if not 0 < count <= ENTRY_BYTES_MAX // 4:
                return ParsedEntry(value, problem="no entry has so many records")
            summary, needed = summary_of(headers), columns_of(headers).dictionary
            if needed and needed not in self.dictionaries:
                problem = f"no gateway was started with the zstd dictionary {needed:016x}"
                return ParsedEntry(value, problem=problem)
            columns = codec.columns(headers)
            if isinstance(columns, MissingCodec):
                raise MissingCodecError(value.offset, columns.library, columns.dictionary)
            return ParsedEntry(value, count, columns=decode_columns(summary, columns, count))
        except WireError as error:
            return ParsedEntry(value, problem=str(error))

    def accept_entries(
        self, values: list[Value], start: int, own: OwnEntries, offset_max: int
    ) -> tuple[int, int]:
        """Apply some entries from an index on, on the fast path. Count them and their batches.

        It stops before an entry that concerns `own`, has anything but batches that are simply
        accepted, or may take a partition beyond `offset_max`. `grown` does not change.
        """
        counts = 0, 0
        if module := native():
            bounds = offset_max, _BATCHES_AT_ONCE, _WORK_BYTES
            counts = module.accept_entries(self, values, start, own, bounds, producer_limits())
        return counts

    def apply_batches(self, labels: Sequence[BatchLabel], at: Offset, time_ms: int) -> list[object]:
        """Apply the batches of the entry at a log offset, and return their results."""
        results: list[object] = []
        module = native()
        while len(results) < len(labels):
            if module is not None:
                # The fast path stops at the first batch that is not simply accepted.
                module.accept_batches(self, labels, results, at, time_ms, producer_limits())
            if (index := len(results)) < len(labels):
                context = ApplyContext(Position(at, index), time_ms)
                results.append(self.apply_batch(labels[index], context))
        return results

    def apply_batch(self, label: BatchLabel, at: ApplyContext) -> int | Code:
        """Apply a Kafka batch; return its first offset, or the error code that rejects it."""
        if label.flags & BATCH_COPY:
            # A copy counts regardless of its fence, because native readers will receive it.
            self.transactions.mark_copied((label.generation, label.partition), label.origin)
            return Code.NONE
        if (result := self.validate(label)) is not None:
            return result
        topic = self.topics[label.generation]
        partition = topic.partitions[label.partition]
        if label.flags & BATCH_TRANSACTIONAL:
            # This check is not in `validate`: before it appends, a partition leader may not yet
            # have applied the coordinator's command.
            if error := self.transactions.validate_batch(topic.name, label):
                return error
            self.transactions.add_batch(topic.name, label, partition.end, at)
        result = partition.append_batch(label, at.position, at.time_ms, self.level)
        self.record_growth(label.generation, label.partition)
        return result

    def append_native(self, value: Value, columns: Columns, streams: Iterable[StreamId]) -> None:
        """Assign partition offsets to a native entry's records of some of its streams."""
        for stream in streams:
            # A native writer has cached this stream's id, so the stream must stay.
            self.deleted.waiting.pop(stream, None)
            if (topic := self.native_topic(stream)) is not None:
                topic.is_removable = False
                slices = native_slices(value, columns, stream, len(topic.partitions))
                for number, slice_ in slices.items():
                    topic.partitions[number].append_native(slice_, value.offset)
                    self.highest = max(self.highest, topic.partitions[number].end)
                    if topic.name:
                        self.grown.append((topic.generation, number))

    def add_work(self, parsed: ParsedEntry) -> None:
        """Add an entry's cost to `work`, unless it is part of a checkpoint."""
        first_stream = NO_STREAM if parsed.columns is None else parsed.columns.runs[0][0]
        if parsed.offsets and first_stream != self.streams.checkpoints:
            self.work += 1 + parsed.value.entry_bytes // _WORK_BYTES

    def record_growth(self, generation: int, partition: int) -> None:
        """Record that the entry being applied has changed a partition."""
        self.highest = max(self.highest, self.topics[generation].partitions[partition].end)
        self.grown.append((generation, partition))

    def skip_to_floor(self, floor: int, at: ApplyContext) -> None:
        """Continue after unreadable entries at `floor`, an offset that no client has seen."""
        if not floor:
            return
        self.skip_partitions_to(floor)
        self.groups.reset_after_rebuild()
        self.transactions.reset_after_rebuild(self, at)
        self.grown.clear()

    def skip_partitions_to(self, floor: int) -> None:
        """Like `skip_to_floor`, but leave groups and transactions unchanged."""
        self.first_offset, self.highest = floor, max(self.highest, floor)
        for topic in (*self.topics.values(), *self.unnamed.values()):
            for partition in topic.partitions:
                partition.skip_to_floor(floor)

    def skip_topic_to(self, topic: Topic, floor: int) -> None:
        """Continue a topic's partitions at `floor`. A group that had no lag still has none."""
        ends = {n: each.end for n, each in enumerate(topic.partitions) if each.end < floor}
        gaps = {n: (*topic.skipped.get(n, ()), (end, floor)) for n, end in ends.items()}
        topic.skipped = topic.skipped | gaps
        for number in ends:
            topic.partitions[number].append_gap(floor)
        self.highest = max(self.highest, floor)
        if topic.name:
            self.groups.skip_commits(topic.generation, ends, floor)
            self.grown += [(topic.generation, number) for number in ends]

    # Topics.

    def needs_unnamed_topic(self, stream: StreamId) -> bool:
        """Return True if a native record of this stream would create an unnamed topic."""
        if stream in self.generations or stream in self.unnamed:
            return False
        return self.is_new(stream) and self.has_room_for_unnamed(1)

    def has_room_for_unnamed(self, count: int) -> bool:
        """Return True if this many more unnamed topics stay within their limit."""
        return len(self.unnamed) + count <= STREAMS_MAX

    def native_topic(self, stream: StreamId) -> Topic | None:
        """Return the topic for a stream's native records, or None if it was deleted.

        The first record of an unknown stream creates an unnamed topic.
        """
        if self.needs_unnamed_topic(stream):
            self.unnamed[stream] = self._new_topic(TopicSpec("", stream, NATIVE_PARTITIONS))
        return self.topic_of(stream) or self.unnamed.get(stream)

    def add_topic(self, spec: TopicSpec) -> None:
        """Add a topic whose generation `is_new`, replacing any topic whose deletion was lost."""
        stream = stream_of(spec.generation)
        for old in (self.generations.get(stream, 0), self.names.get(spec.name, 0)):
            self.remove_topic(old)
        topic = self.unnamed.pop(stream, None)
        is_unused = topic is None and stream not in self.generations
        if topic is None or topic.generation != spec.generation:
            topic = self._new_topic(spec)
        was_removable = self.deleted.waiting.pop(stream, None) is not None
        if self.level >= 2 and spec.generation >= GENERATION_STEP:
            topic.is_removable = is_unused or was_removable
        self.partition_count += len(topic.partitions)
        topic.name = spec.name
        self.topics[spec.generation] = topic
        self.names[spec.name] = self.generations[stream] = spec.generation
        self.topics_revision += 1
        self.grown += [(spec.generation, n) for n, each in enumerate(topic.partitions) if each.end]

    def remove_topic(self, generation: int) -> bool:
        """Remove a topic and all state that refers to it. Return True if it existed."""
        topic = self.topics.get(generation)
        if topic is not None:
            self.partition_count -= len(topic.partitions)
            del self.topics[generation], self.names[topic.name]
            if topic.is_removable:
                self.deleted.waiting[topic.stream] = topic.name
            self.topics_revision += 1
            self.grown = [each for each in self.grown if each[0] != generation]
            self.groups.remove_topic(generation)
            self.transactions.remove_topic(generation)
        return topic is not None

    def add_partitions(self, topic: Topic, partitions: int, at: Offset) -> bool:
        """Increase a topic's partition count from the log offset `at` on.

        Returns:
            False if the topic already has that many partitions, or a limit would be exceeded.
        """
        old_count = len(topic.partitions)
        if not (old_count < partitions <= SLOTS and self.has_room(partitions - old_count)):
            return False
        self.partition_count += partitions - old_count
        topic.earlier.append((at, old_count))
        is_recreated = topic.generation >= 2 * GENERATION_STEP
        topic.partitions += self._new_partitions(partitions - old_count, is_recreated=is_recreated)
        topic.skipped = topic.skipped | self._restored_gaps(range(old_count, partitions))
        self.topics_revision += 1
        return True

    def _new_partitions(self, count: int, *, is_recreated: bool) -> list[Partition]:
        partitions = [
            Partition(forgotten=ALL_PRODUCERS) if is_recreated else Partition()
            for _ in range(count)
        ]
        for partition in partitions:
            partition.append_gap(self.restored_floor)
            partition.start = partition.end
            if self.first_offset:
                partition.skip_to_floor(self.first_offset)
        return partitions

    def _restored_gaps(self, numbers: range) -> dict[int, tuple[tuple[int, int], ...]]:
        """Return `Topic.skipped` for new partitions."""
        return dict.fromkeys(numbers if self.restored_floor else (), ((0, self.restored_floor),))

    def _new_topic(self, spec: TopicSpec) -> Topic:
        is_recreated = stream_of(spec.generation) in self.generations
        partitions = self._new_partitions(spec.partitions, is_recreated=is_recreated)
        # Kafka's tools show ids in base64, and mistake an id with a leading dash for a flag.
        id_ = b"k" + self.cluster[:7] + spec.generation.to_bytes(8)
        topic = Topic(spec.name, spec.generation, id_, partitions, spec.hash, dict(spec.configs))
        topic.skipped = self._restored_gaps(range(spec.partitions))
        return topic

    def release_slots(self, node: int) -> None:
        """Mark all slots that a node leads as leaderless."""
        self.leaders = [NO_NODE if each == node else each for each in self.leaders]


class StateSnapshot:
    """A state at one moment, which can be serialized in pieces while replay continues.

    It shares the packed producers and extents with the state, so taking it is fast.
    """

    def __init__(self, state: GatewayState) -> None:
        self._topics = _copy_topics(state.topics)
        self._unnamed = _copy_topics(state.unnamed)
        rest = asdict(replace(state, topics={}, unnamed={}))
        self._fields = {name: Raw(msgpack.encode(value)) for name, value in rest.items()}

    def restore(self) -> GatewayState:
        """Return a new state that equals the one of which the snapshot was taken."""
        state = GatewayState.unpack(msgpack.encode(self._fields))
        state.topics = _copy_topics(self._topics)
        state.unnamed = _copy_topics(self._unnamed)
        return state

    def pieces(self) -> Iterator[bytes]:
        """Yield the bytes of the checkpoint. Each partition is one piece."""
        yield map_header(len(self._fields))
        for name, packed in self._fields.items():
            yield msgpack.encode(name)
            if name == "topics":
                yield from _pack_topics(self._topics)
            elif name == "unnamed":
                yield from _pack_topics(self._unnamed)
            else:
                yield bytes(packed)


def _copy_topics(topics: dict[K, Topic]) -> dict[K, Topic]:
    # A topic's configs are replaced and never modified.
    return {
        key: replace(each, partitions=list(map(replace, each.partitions)), earlier=each.earlier[:])
        for key, each in topics.items()
    }


def _pack_topics(topics: dict[K, Topic]) -> Iterator[bytes]:
    yield map_header(len(topics))
    for key, topic in topics.items():
        fields = asdict(topic)
        pending = msgpack.encode(key) + map_header(len(fields))
        for name, value in fields.items():
            pending += msgpack.encode(name)
            if name == "partitions":
                yield pending + array_header(len(value))
                yield from map(Partition.pack, value)
                pending = b""
            else:
                pending += msgpack.encode(value)
        yield pending


class _StoredTopic(Topic):
    """A topic whose partitions are not decoded yet."""

    partitions: list[Raw]  # type: ignore[assignment]


class _StoredState(GatewayState, kw_only=True):
    """A state whose partitions are not decoded yet. As objects, all would take too much memory."""

    topics: dict[int, _StoredTopic] = {}  # type: ignore[assignment]
    unnamed: dict[StreamId, _StoredTopic] = {}  # type: ignore[assignment]


def unpack_state(packed: bytes | bytearray, *, with_producers: bool = True) -> Steps[GatewayState]:
    """Deserialize a checkpoint. A state without producers must not be used for replay.

    Raises:
        DecodeError: The checkpoint is malformed or incomplete.
    """
    fields = asdict(msgpack.decode(packed, type=_StoredState))
    for topics in (fields["topics"], fields["unnamed"]):
        for key, stored in topics.items():
            partitions = []
            for each in stored.partitions:
                yield _UNPACK_US + len(each) // _UNPACKED_BYTES_PER_US
                partitions.append(Partition.unpack(each, with_producers=with_producers))
            topics[key] = replace(Topic(**asdict(stored)), partitions=partitions)
    return GatewayState(**fields)


def find_partition(state: GatewayState, generation: int, number: int) -> Partition | None:
    """Return a partition, unless there is none or its topic was deleted."""
    topic = state.topics.get(generation)
    if topic is None or not 0 <= number < len(topic.partitions):
        return None
    return topic.partitions[number]


def empty_group(state: GatewayState, name: str) -> KafkaGroup | None:
    """Return a group if it exists, and has no members and no offsets in open transactions."""
    group = state.groups.named.get(name)
    is_used = group is None or group.roster.members or state.transactions.unstable_offsets(name)
    return None if is_used else group
