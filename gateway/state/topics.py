"""Topics in the gateway state: their generations, streams, partitions and hash slots."""

from __future__ import annotations

from msgspec import Struct, field

from corfu.labels import (
    SLOTS,
    first_slot,
)
from corfu.messages import KeyHash
from corfu.types import Offset, StreamId

from .partitions import Partition

NATIVE_PARTITIONS = 4
"""Of a stream that no gateway made."""

PARTITIONS_MAX = 100_000
"""Of all topics together: every gateway has each of them in memory."""

GENERATION_STEP = 1 << 32


def stream_of(generation: int) -> StreamId:
    """Return the stream of a topic."""
    return StreamId(generation % GENERATION_STEP)


class Topic(Struct):
    """One life of a topic. `generation` is its stream's id, plus 2^32 for each time it was made."""

    name: str
    generation: int
    id: bytes
    partitions: list[Partition]
    hash: KeyHash
    configs: dict[str, str]
    earlier: list[tuple[Offset, int]] = []
    """For each time it got more partitions: where in the log, and how many it had until then."""

    @property
    def stream(self) -> StreamId:
        """Where its records stand."""
        return stream_of(self.generation)

    def slot(self, partition: int) -> int:
        """Return the slot whose leader leads a partition."""
        # 633 / 1024 is the golden ratio: topics made one after the other lie far apart.
        first = self.earlier[0][1] if self.earlier else len(self.partitions)
        # Fences are by slot, so a partition keeps its slot when the topic gets more.
        apart = first_slot(partition, first) if partition < first else 633 * partition
        return (633 * self.generation + apart) % SLOTS

    def partitions_at(self, offset: Offset) -> int:
        """Return over how many partitions the native records of an entry were shared."""
        return next((count for end, count in self.earlier if offset < end), len(self.partitions))


class TopicSpec(Struct, frozen=True):
    """The parameters of a topic that is to be created."""

    name: str
    generation: int
    partitions: int
    hash: KeyHash = KeyHash.NATIVE
    configs: dict[str, str] = field(default_factory=dict)
