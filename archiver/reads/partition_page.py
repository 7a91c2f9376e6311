"""Collects the batches of a partition for a gateway. No I/O."""

from __future__ import annotations

from corfu.archiver.files.entries import BatchGroup, RecordGroup
from corfu.formats.archive_results import AbortedBatch, PartitionPage
from corfu.formats.archived_entry import TransactionSpan
from corfu.formats.batches import at_offset, copy_at_offset

_BATCHES_MAX = 4096


class PageBuilder:
    """Builds a `PartitionPage` of about `bytes_max`, from the Kafka offset `offset` on.

    Attributes:
        size: The size of the batches so far.
    """

    def __init__(self, offset: int, bytes_max: int) -> None:
        self._offset = offset
        self._bytes_max = bytes_max
        self._parts: list[bytes | memoryview] = []
        self._aborted: list[AbortedBatch] = []
        self._awaiting_marker: dict[int, int] = {}
        """The first offsets of the aborted transactions without a marker so far, by producer."""
        self._position = self._count = self._reached = self.size = 0

    def add(self, group: RecordGroup) -> bool:
        """Add the partition's next batch if it fits. Return False if the page is complete."""
        span, deltas = group.span, group.deltas
        assert span is not None
        first, end = span.offset + deltas[0], span.offset + deltas[-1] + 1
        if end <= self._offset:
            return True
        producer = group.label.producer if isinstance(group, BatchGroup) else -1
        aborted_from = span.aborted_from if isinstance(span, TransactionSpan) else None
        if self._awaiting_marker.pop(producer, aborted_from) != aborted_from:
            # The marker is missing, so a consumer would take this batch for an aborted one.
            return False
        batch = group.kafka_batch()
        if self.size and self.size + len(batch) > self._bytes_max:
            return False
        if aborted_from is None:
            self._parts += at_offset(batch, first)
            self._position += len(batch)
        else:
            data = memoryview(copy_at_offset(batch, first))
            self._aborted.append(AbortedBatch(self._position, producer, aborted_from, data))
            if not group.is_marker:
                self._awaiting_marker[producer] = aborted_from
        self.size += len(batch)
        self._count += 1
        self._reached = end
        return self.size < self._bytes_max and self._count < _BATCHES_MAX

    def finish(self, start: int) -> PartitionPage:
        """Return the page of a partition whose offsets below `start` are deleted."""
        batches = memoryview(b"".join(self._parts))
        return PartitionPage(start, self._reached, batches, tuple(self._aborted))
