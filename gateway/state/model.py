"""The ledger: all that gateways know, worked out from the log's entries in their order.

Pure and deterministic: no clock, no directory, no setting of one gateway. So all gateways agree at
each offset, and a new leader has nothing to load. Field names are a stored format: a checkpoint is
the whole ledger as MessagePack.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct, field, msgpack

from corfu.client.chain_reader import Value
from corfu.compression import EntryCodec, MissingCodec
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import MissingCodecError, WireError
from corfu.labels import (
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
from corfu.messages import STREAMS_MAX
from corfu.types import Offset, StreamId

from .errors import Code
from .groups import KafkaGroups
from .partitions import (
    ALL_PRODUCERS,
    ApplyContext,
    Partition,
    native_slices,
)
from .topics import GENERATION_STEP, NATIVE_PARTITIONS, PARTITIONS_MAX, Topic, TopicSpec, stream_of
from .transactions import Transactions

NO_NODE = -1


def slot_of_name(name: str) -> int:
    """Return the slot whose leader coordinates a group or a transactional id."""
    return slot_of(name.encode())


class GatewayNode(Struct, frozen=True):
    """A gateway as clients know it; `member` is the process that took the id at offset `since`."""

    id: int
    host: str
    port: int
    member: int
    since: int


class InternalStreams(NamedTuple):
    """The gateways' streams, which are no topics."""

    notes: StreamId = NO_STREAM
    checkpoints: StreamId = NO_STREAM
    pending: StreamId = NO_STREAM


class CommandWriter(Struct):
    """A process's last entry of notes, and what has come of a long note."""

    serial: int = 0
    chunks: list[bytes] = []


class ParsedEntry(NamedTuple):
    """What an entry's head says. No partition grows by more than `offsets` through it."""

    value: Value
    offsets: int = 0
    batches: Sequence[BatchLabel] = ()
    columns: Columns | None = None
    problem: str = ""

    def generations(self) -> list[int]:
        """Return the topics that it has records for; for native records, their first lives."""
        runs = () if self.columns is None else self.columns.runs
        return [label.generation for label in self.batches] + [stream for stream, _ in runs]


class GatewayState(Struct, kw_only=True):
    """See the module.

    Attributes:
        at: All entries below this offset are applied.
        era: See `Anchor`.
        is_closed: A `Recount` has ended its era.
        work: Rises with each entry, by about what it costs to read it again.
        highest: The highest end that any partition has had.
        first_offset: Where new topics begin: 0, but the floor during a recount.
        dictionaries: The zstd dictionaries that any gateway was started with. Entries that need
            another one are skipped, by all alike.
        fences: By slot, that of its newest claim.
        leaders: By slot, the id of the node that made it.
        topics: By generation.
        names: The generation of each topic.
        unnamed: Native streams that are being counted, until a `TopicMade` tells their names.
        generations: By stream, its newest, also if that was deleted.
        topics_revision: Rises when a topic comes, goes or gets more partitions.
        broker_configs: What admins have set, by node id or "" for all. It has no effect.
        grown: `Applied.grown` of the entry in hand.
    """

    cluster: bytes = bytes(8)
    streams: InternalStreams = field(default_factory=InternalStreams)
    at: Offset = Offset(0)
    era: int = 0
    is_closed: bool = False
    work: int = 0
    highest: int = 0
    first_offset: int = 0
    dictionaries: list[int] = []
    writers: dict[int, CommandWriter] = {}
    nodes: dict[int, GatewayNode] = {}
    fences: list[int] = field(default_factory=lambda: [0] * SLOTS)
    leaders: list[int] = field(default_factory=lambda: [NO_NODE] * SLOTS)
    topics: dict[int, Topic] = {}
    names: dict[str, int] = {}
    unnamed: dict[StreamId, Topic] = {}
    generations: dict[StreamId, int] = {}
    topics_revision: int = 0
    broker_configs: dict[str, dict[str, str]] = {}
    groups: KafkaGroups = field(default_factory=KafkaGroups)
    transactions: Transactions = field(default_factory=Transactions)
    grown: list[tuple[int, int]] = []

    def pack(self) -> bytes:
        """Return the bytes of a checkpoint."""
        return msgpack.encode(self)

    @staticmethod
    def unpack(packed: bytes) -> GatewayState:
        """Return the ledger that was packed."""
        return msgpack.decode(packed, type=GatewayState)

    # Questions.

    def topic(self, name: str) -> Topic | None:
        """Return the topic of this name."""
        return self.topics.get(self.names.get(name, 0))

    def topic_by_id(self, id_: bytes) -> Topic | None:
        """Return the topic of this id."""
        topic = self.topics.get(int.from_bytes(id_[8:]))
        return topic if topic is not None and topic.id == id_ else None

    def topic_of(self, stream: StreamId) -> Topic | None:
        """Return the topic of this stream."""
        return self.topics.get(self.generations.get(stream, 0))

    def next_generation(self, stream: StreamId) -> int:
        """Return the generation that a stream's topic gets if it is made now."""
        return self.generations.get(stream, stream) + GENERATION_STEP

    def is_new(self, generation: int) -> bool:
        """Tell whether a topic of this generation can still come."""
        stream = stream_of(generation)
        is_later = self.generations.get(stream, 0) < generation < 2**63
        return is_later and stream not in (NO_STREAM, *self.streams)

    def has_room(self, partitions: int) -> bool:
        """Tell whether clients may add so many partitions."""
        old_count = sum([len(each.partitions) for each in self.topics.values()])
        return old_count + partitions <= PARTITIONS_MAX

    def leader(self, slot: int) -> GatewayNode | None:
        """Return who claimed a slot last, unless it has left since. It may have died."""
        return self.nodes.get(self.leaders[slot])

    def live_nodes(self) -> list[GatewayNode]:
        """Return the gateways that lead any slot, by id."""
        return [self.nodes[id_] for id_ in sorted({*self.leaders} - {NO_NODE})]

    def is_fenced(self, slot: int, fence: int) -> bool:
        """Tell whether what is written under this fence counts for nothing."""
        # Not "another fence": the claim itself may have been lost.
        return fence < self.fences[slot]

    def validate(self, label: BatchLabel) -> int | Code | None:
        """Return None if a batch would be counted now, its offset if it is a repeat, or why not."""
        topic = self.topics.get(label.generation)
        if topic is None or label.partition >= len(topic.partitions):
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if self.is_fenced(topic.slot(label.partition), label.fence):
            return Code.NOT_LEADER_OR_FOLLOWER
        return topic.partitions[label.partition].validate(label)

    # Entries.

    def parse_entry(self, value: Value, codec: EntryCodec) -> ParsedEntry:
        """Read the head of the next entry; changes nothing.

        Raises:
            MissingCodecError: Other gateways can read it, and this one cannot.
        """
        headers, count = value.headers, value.record_count
        if not headers:
            return ParsedEntry(value)
        try:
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

    def apply_batch(self, label: BatchLabel, at: ApplyContext) -> int | Code:
        """Apply a Kafka batch; return its first offset, or the error code that rejects it."""
        if label.flags & BATCH_COPY:
            # Whatever its fence: native readers get it.
            self.transactions.mark_copied((label.generation, label.partition), label.origin)
            return Code.NONE
        if (result := self.validate(label)) is not None:
            return result
        topic = self.topics[label.generation]
        partition = topic.partitions[label.partition]
        if label.flags & BATCH_TRANSACTIONAL:
            # Not in `validate`: before it appends, a leader may not have met the coordinator's note.
            if error := self.transactions.validate_batch(topic.name, label):
                return error
            self.transactions.add_batch(topic.name, label, partition.end, at)
        result = partition.append_batch(label, at.position, at.time_ms)
        self.record_growth(label.generation, label.partition)
        return result

    def append_native(self, value: Value, columns: Columns) -> None:
        """Assign partition offsets to the records of a native entry."""
        for stream in dict(columns.runs):
            if (topic := self.native_topic(stream)) is not None:
                slices = native_slices(value, columns, stream, len(topic.partitions))
                for number, slice_ in slices.items():
                    topic.partitions[number].append_native(slice_, value.offset)
                    self.highest = max(self.highest, topic.partitions[number].end)
                    if topic.name:
                        self.grown.append((topic.generation, number))

    def record_growth(self, generation: int, partition: int) -> None:
        """Note that the entry in hand has made a partition longer."""
        self.highest = max(self.highest, self.topics[generation].partitions[partition].end)
        self.grown.append((generation, partition))

    def skip_to_floor(self, floor: int, at: ApplyContext) -> None:
        """Go on after entries that could not be counted, at an offset that nobody was told."""
        if not floor:
            return
        self.first_offset, self.highest = floor, max(self.highest, floor)
        for topic in (*self.topics.values(), *self.unnamed.values()):
            for partition in topic.partitions:
                partition.skip_to_floor(floor)
        self.groups.reset_after_rebuild()
        self.transactions.reset_after_rebuild(self, at)
        self.grown.clear()

    # Topics.

    def native_topic(self, stream: StreamId) -> Topic | None:
        """Return what counts a stream's native records, from its first one on; None: deleted."""
        is_first = stream not in self.unnamed and self.is_new(stream)
        if is_first and len(self.unnamed) < STREAMS_MAX:
            self.unnamed[stream] = self._new_topic(TopicSpec("", stream, NATIVE_PARTITIONS))
        return self.topic_of(stream) or self.unnamed.get(stream)

    def add_topic(self, spec: TopicSpec) -> None:
        """Add a topic that `is_new`. It replaces one whose deletion was lost."""
        stream = stream_of(spec.generation)
        for old in (self.generations.get(stream, 0), self.names.get(spec.name, 0)):
            self.remove_topic(old)
        topic = self.unnamed.pop(stream, None)
        if topic is None or topic.generation != spec.generation:
            topic = self._new_topic(spec)
        topic.name = spec.name
        self.topics[spec.generation] = topic
        self.names[spec.name] = self.generations[stream] = spec.generation
        self.topics_revision += 1
        self.grown += [(spec.generation, n) for n, each in enumerate(topic.partitions) if each.end]

    def remove_topic(self, generation: int) -> bool:
        """Forget a topic, and all that is kept about it; tell whether it was there."""
        topic = self.topics.pop(generation, None)
        if topic is not None:
            del self.names[topic.name]
            self.topics_revision += 1
            self.grown = [each for each in self.grown if each[0] != generation]
            self.groups.remove_topic(generation)
            self.transactions.remove_topic(generation)
        return topic is not None

    def widen_topic(self, topic: Topic, partitions: int, at: Offset) -> bool:
        """Give a topic more partitions from an entry on; False if it has that many."""
        old_count = len(topic.partitions)
        if not (old_count < partitions <= SLOTS and self.has_room(partitions - old_count)):
            return False
        topic.earlier.append((at, old_count))
        is_recreated = topic.generation >= 2 * GENERATION_STEP
        topic.partitions += self._new_partitions(partitions - old_count, is_recreated=is_recreated)
        self.topics_revision += 1
        return True

    def _new_partitions(self, count: int, *, is_recreated: bool) -> list[Partition]:
        partitions = [
            Partition(forgotten=ALL_PRODUCERS) if is_recreated else Partition()
            for _ in range(count)
        ]
        if self.first_offset:
            for partition in partitions:
                partition.skip_to_floor(self.first_offset)
        return partitions

    def _new_topic(self, spec: TopicSpec) -> Topic:
        is_recreated = stream_of(spec.generation) in self.generations
        partitions = self._new_partitions(spec.partitions, is_recreated=is_recreated)
        # Tools show ids in base64, and take one that begins with a dash for a flag.
        id_ = b"k" + self.cluster[:7] + spec.generation.to_bytes(8)
        return Topic(spec.name, spec.generation, id_, partitions, spec.hash, dict(spec.configs))

    def release_slots(self, node: int) -> None:
        """Leave a node's slots without a leader."""
        self.leaders = [NO_NODE if each == node else each for each in self.leaders]


def find_partition(state: GatewayState, generation: int, number: int) -> Partition | None:
    """Return a partition, unless there is none or its topic was deleted."""
    topic = state.topics.get(generation)
    if topic is None or not 0 <= number < len(topic.partitions):
        return None
    return topic.partitions[number]
