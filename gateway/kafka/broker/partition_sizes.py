"""The sizes of partitions, on the units and in the archive."""

from __future__ import annotations

from corfu.gateway.kafka.state.partitions import SIZED_EXTENTS, IndexPage, Partition, PartitionKey
from corfu.types import Offset

from .broker import Broker
from .checkpoints import request_deadline


class PartitionSizes:
    """Adds the records from the log offset `start` on to the archived sizes below it."""

    def __init__(self, start: Offset, archived: dict[PartitionKey, int]) -> None:
        self._start = start
        self._archived = archived

    @classmethod
    async def read(cls, broker: Broker) -> PartitionSizes:
        """Ask an archiver if the units have evicted records. May raise UnavailableError."""
        if not broker.has_evicted:
            return cls(broker.trim_mark, {})
        usage = await broker.log.archive.usage(request_deadline(broker.log))
        archived = {(generation, number): size for generation, number, size in usage.partitions}
        return cls(usage.end, archived)

    def size_of(self, key: PartitionKey, partition: Partition) -> int:
        """Return a partition's size in bytes. A part of an index page is estimated."""
        size, start = self._archived.get(key, 0), self._start
        for each in partition.extents_from_entry(start):
            if isinstance(each, IndexPage) and each.first_at < start:
                size += each.size * (each.at + 1 - start) // (each.at + 1 - each.first_at)
            elif isinstance(each, SIZED_EXTENTS):
                size += each.size
        return size
