"""Divides the bytes of an archived entry among the Kafka partitions of its records. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from corfu.archiver.files.data_file import MeasurePartitions, PartitionBytes, StreamSizes
from corfu.archiver.files.entries import OpenEntry, UnreadableError, head_of_row
from corfu.archiver.files.manifest import PartitionKey
from corfu.errors import WireError
from corfu.formats.archived_entry import Row, is_marker_span
from corfu.formats.compression import EntryCodec
from corfu.formats.generations import stream_of
from corfu.formats.labels import BATCH_COPY, BatchLabel, batch_labels
from corfu.messages import ArchiveStatus
from corfu.types import StreamId

_Part = tuple[PartitionKey, PartitionBytes]


def measure_for(status: ArchiveStatus, codec: EntryCodec) -> MeasurePartitions | None:
    """Return how a new file measures its partitions; None in a cluster without gateways.

    Measuring decodes the records. A topic that later needs the sizes has them measured then.
    """
    return partial(partition_sizes, codec=codec) if status.has_gateways else None


def partition_sizes(row: Row, sizes: StreamSizes, codec: EntryCodec) -> list[_Part]:
    """Return the partitions of a row with their sizes, given those of its streams."""
    labels: list[BatchLabel] = []
    if headers := head_of_row(row)[1]:
        with suppress(WireError):
            # The gateways have skipped an entry with malformed labels, so it is in no partition.
            labels = batch_labels(headers)
    if labels:
        return list(_batch_sizes(row, dict(sizes), labels))
    return list(_native_sizes(row, dict(sizes), codec)) if row.details.spans else []


def _batch_sizes(row: Row, sizes: dict[StreamId, int], labels: list[BatchLabel]) -> Iterator[_Part]:
    spans, totals = {span.batch: span for span in row.details.spans}, Counter[StreamId]()
    for label in labels:
        totals[label.topic] += 1 + label.size
    for number, label in enumerate(labels):
        is_copy = bool(label.flags & BATCH_COPY)
        if is_copy or number in spans:
            size = max(1, sizes.get(label.topic, 0) * (1 + label.size) // totals[label.topic])
            # Gateways do not count the markers of the records on the units either.
            is_uncounted = is_copy or is_marker_span(spans[number])
            counted, copied = (0, size) if is_uncounted else (label.size, 0)
            key = label.generation, label.partition
            yield key, PartitionBytes(row.offset, row.offset, size, counted, copied)


def _native_sizes(row: Row, sizes: dict[StreamId, int], codec: EntryCodec) -> Iterator[_Part]:
    weights = {(s.generation, s.partition): s.end - s.offset for s in row.details.spans}
    if len({generation for generation, _ in weights}) < len(weights):
        # An entry that cannot be decoded is divided by the number of records.
        with suppress(UnreadableError):
            entry = OpenEntry(row, codec)
            lengths = list(map(len, entry.value.records))
            for group in list(entry.groups()):
                if (key := group.partition) is not None:
                    weights[key] = sum(map(lengths.__getitem__, group.indexes), len(group.indexes))
    totals = Counter[int]()
    for (generation, _), weight in weights.items():
        totals[generation] += weight
    for key, weight in weights.items():
        size = max(1, sizes.get(stream_of(key[0]), 0) * weight // totals[key[0]])
        yield key, PartitionBytes(row.offset, row.offset, size, size, 0)
