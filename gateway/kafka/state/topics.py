"""Topics in the gateway state: their generations, streams, partitions and hash slots."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.formats.generations import stream_of
from corfu.formats.key_placement import NATIVE_SHAPE, applied_hash
from corfu.formats.labels import SLOTS, first_slot
from corfu.messages import KeyHash
from corfu.types import Offset, StreamId

from .partitions import Partition

NATIVE_PARTITIONS = NATIVE_SHAPE.partitions
"""Number of partitions of a stream that was created natively, not through a gateway."""

PARTITIONS_MAX = 100_000
"""Limit on the partitions of all topics together, since every gateway keeps them in memory."""


class Topic(Struct):
    """One incarnation of a topic, from its creation to its deletion.

    `generation` identifies the incarnation. It is the stream id, plus 2^32 for each time that a
    gateway has created the topic.
    """

    name: str
    generation: int
    id: bytes
    partitions: list[Partition]
    hash: KeyHash
    configs: dict[str, str]
    earlier: list[tuple[Offset, int]] = []
    """One item per partition increase: its log offset, and the partition count before it."""
    is_removable: bool = False
    """Whether a gateway created the stream at level 2, and it holds no native records."""
    is_read_only: bool = False
    """Whether the stream is guarded. Its settings are fixed. See `GuardedTopics` for batches."""
    skipped: dict[int, tuple[tuple[int, int], ...]] = {}
    """The offset ranges that restores and promotions have skipped, by partition. Never modified."""

    @property
    def stream(self) -> StreamId:
        """The stream that stores the topic's records."""
        return stream_of(self.generation)

    def slot(self, partition: int) -> int:
        """Return the hash slot of a partition. The slot's leader is the partition's leader."""
        first = self.earlier[0][1] if self.earlier else len(self.partitions)
        # Fences are per slot, so a partition must keep its slot when partitions are added.
        apart = first_slot(partition, first) if partition < first else 633 * partition
        # 633 / 1024 approximates the golden ratio, which spreads consecutive topics far apart.
        return (633 * self.generation + apart) % SLOTS

    def offsets_from(self, partition: int, start: int) -> int:
        """Return the number of a partition's offsets from `start` on that were not skipped."""
        gaps = (max(0, end - max(start, begin)) for begin, end in self.skipped.get(partition, ()))
        return max(0, self.partitions[partition].end - start - sum(gaps))

    @property
    def applied_hash(self) -> KeyHash:
        """The hash with which native writers choose a key's partition."""
        return applied_hash(self.stream, self.hash)

    def partitions_at(self, offset: Offset) -> int:
        """Return the number of partitions that the topic had at a log offset."""
        return next((count for end, count in self.earlier if offset < end), len(self.partitions))


class TopicSpec(Struct, frozen=True):
    """The parameters of a topic that is to be created."""

    name: str
    generation: int
    partitions: int
    hash: KeyHash = KeyHash.NATIVE
    configs: dict[str, str] = field(default_factory=dict)
