"""Assigns Kafka offsets to the records that are archived before a cluster's first gateway starts.

Until then every stream is a native topic, so the labels of an entry suffice to count it. No client
has seen these offsets, and the first gateway continues from them (rule `first-gateway-continues`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from functools import lru_cache

from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.entries import expanded_size, head_of_row
from corfu.archiver.files.manifest import Manifest, PartitionKey
from corfu.archiver.stores.pacer import Pacer
from corfu.archiver.stores.store import FileError
from corfu.client.log_client import LogClient
from corfu.cluster.skips import SKIPPED_MIN, first_number
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import WireError
from corfu.formats.archived_entry import NATIVE_SPAN, KafkaSpan, Row, joined_head
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import record_count_of
from corfu.formats.labels import (
    NO_STREAM,
    SLOTS,
    batch_labels,
    decode_slots_and_times,
    partition_of,
    summary_of,
)
from corfu.formats.large import is_main, is_part
from corfu.gateway.kafka.state.partitions import time_ms_of
from corfu.gateway.kafka.state.topics import NATIVE_PARTITIONS
from corfu.types import Offset

from .counts_cell import enable_counts
from .kafka_offsets import KafkaOffsets

PartitionEnds = Mapping[PartitionKey, int]

NO_RECORDS = {(0, 0): 0}
"""Part of every `Manifest.partition_ends`, so that empty ones are known to have been dropped.

No topic has the generation 0.
"""

_PARTITIONS_KEPT = 4096
"""Beyond this many partitions, a manifest forgets those whose records are all deleted."""

_PARTITION_OF_SLOT = [partition_of(slot, NATIVE_PARTITIONS) for slot in range(SLOTS)]

_CACHED_HEADERS_BYTES = 32
"""Labels this short have no keys, so many entries have the same."""

_EntryCounts = tuple[Mapping[PartitionKey, int], int | None]
"""An entry's records in each partition, and the highest timestamp that a writer gave to one."""


class RangeCounts:
    """The records of a range of the log, by entry and partition. It depends on no other range.

    Attributes:
        totals: The number of records in each partition.
        missing_until: The offset after the last entry that could not be counted; 0 if none.
    """

    def __init__(self) -> None:
        self.totals: dict[PartitionKey, int] = {}
        self.missing_until = Offset(0)
        self._entries: list[tuple[Offset, int, Mapping[PartitionKey, int]]] = []

    def add(self, row: Row, codec: EntryCodec) -> None:
        """Count the next row."""
        timestamp_us, headers = head_of_row(row)
        if not headers or is_part(headers):
            return
        entry = row.entry
        count = joined_head(entry)[1] if row.details.is_joined else record_count_of(entry)
        count_entry = _count_entry if len(headers) > _CACHED_HEADERS_BYTES else _count_cached
        if (found := count_entry(headers, count, codec)) is None:
            self.missing_until = Offset(row.offset + 1)
            return
        counts, newest_us = found
        newest_ms = time_ms_of(timestamp_us if newest_us is None else newest_us)
        self._entries.append((row.offset, newest_ms, counts))
        for key, records in counts.items():
            self.totals[key] = self.totals.get(key, 0) + records

    def ends_after(self, ends: PartitionEnds) -> dict[PartitionKey, int]:
        """Return the new ends of this range's partitions, given the `ends` at its start."""
        return {key: ends.get(key, 0) + total for key, total in self.totals.items()}

    async def offsets(self, ends: PartitionEnds) -> KafkaOffsets:
        """Return the Kafka offsets of the range, given the `ends` of partitions at its start."""
        found, pacer = KafkaOffsets(), Pacer()
        reached = {key: ends.get(key, 0) for key in self.totals}
        for offset, newest_ms, counts in self._entries:
            spans = found.spans[offset]
            for key, records in counts.items():
                first = reached[key]
                end = reached[key] = first + records
                spans.append(KafkaSpan(*key, first, end, newest_ms, NATIVE_SPAN, NATIVE_PARTITIONS))
            if pacer.is_due(0, len(counts)):
                await asyncio.sleep(0)
        return found


async def count_rows(rows: Sequence[Row], codec: EntryCodec) -> RangeCounts:
    """Count the records of consecutive rows, without decoding their keys or data."""
    counts, pacer = RangeCounts(), Pacer()
    for row in rows:
        counts.add(row, codec)
        if pacer.is_due(expanded_size(row), 1):
            await asyncio.sleep(0)
    return counts


def with_counts(row: Row, offsets: KafkaOffsets) -> Row:
    """Return a row with the Kafka offsets that `RangeCounts.offsets` has assigned, if any."""
    if spans := offsets.spans.get(row.offset):
        return Row(row.offset, replace(row.details, spans=tuple(spans)), row.entry)
    return row


def _count_entry(headers: bytes, count: int, codec: EntryCodec) -> _EntryCounts | None:
    """Count an entry as a gateway does. Return None if that needs a codec or dictionary."""
    if is_main(headers):
        return None
    try:
        if batch_labels(headers) or not 0 < count <= ENTRY_BYTES_MAX // 4:
            return {}, None
        summary, columns = summary_of(headers), codec.columns(headers)
        if isinstance(columns, MissingCodec):
            return None
        runs, slots, times = decode_slots_and_times(summary, columns, count)
    except WireError:
        # Gateways also skip an entry with malformed labels.
        return {}, None
    counts, end = dict[PartitionKey, int](), 0
    partitions = bytes(map(_PARTITION_OF_SLOT.__getitem__, slots))
    for stream, records in runs:
        own = partitions[end : (end := end + records)]
        for number in sorted({*own}) if stream != NO_STREAM else ():
            counts[stream, number] = counts.get((stream, number), 0) + own.count(number)
    return counts, None if times is None else max(times)


_count_cached = lru_cache(maxsize=4096)(_count_entry)


async def partition_ends(catalog: Catalog, manifest: Manifest) -> PartitionEnds:
    """Return the end of each partition in the archive. May raise StoreError.

    A rebuild or an older worker drops them from the manifest, and the files then provide them.
    """
    if manifest.partition_ends:
        return manifest.partition_ends
    ends = NO_RECORDS | manifest.partition_starts
    async for _, summary in catalog.summaries(list(manifest.files)):
        if isinstance(summary, FileError):
            raise summary
        for key, found in summary.partitions.items():
            ends[key] = max(found.end, ends.get(key, 0))
    return ends


async def partition_gaps(
    catalog: Catalog, manifest: Manifest, ends: PartitionEnds
) -> list[tuple[int, int, int, int]]:
    """Return the `PartitionEnds.gaps`, which must not count as lag. May raise StoreError.

    An unreadable file must not keep the first gateway from starting, so it only widens a gap.
    """
    # A skip is far longer than any range of records, even a deleted or compacted one.
    gap_min = first_number(Offset(SKIPPED_MIN)) // 2
    ranges = {key: [(end, end)] for key, end in ends.items() if end >= gap_min}
    async for file, summary in catalog.summaries(list(manifest.files) if ranges else []):
        if isinstance(summary, FileError):
            continue
        found = [(k, r.offset, r.end) for k, r in summary.partitions.items() if k in ranges]
        if any(end - start >= gap_min for _, start, end in found):
            found = []
            with suppress(FileError):
                async with aclosing(catalog.runs([file], lambda _: True)) as runs:
                    async for run in runs:
                        spans = (span for row in run.rows() for span in row.details.spans)
                        found += [((e.generation, e.partition), e.offset, e.end) for e in spans]
        for key, start, end in found:
            if key in ranges:
                ranges[key].append((start, end))
    gaps = []
    for key, own in ranges.items():
        reached = 0
        for start, end in sorted(own):
            if start - reached >= gap_min:
                gaps.append((*key, reached, start))
            reached = max(reached, end)
    return gaps


def is_complete(ends: PartitionEnds) -> bool:
    """Return True for the ends of all partitions, and False for only those that a cut changes."""
    return NO_RECORDS.keys() <= ends.keys()


def forget_deleted(starts: dict[PartitionKey, int], ends: dict[PartitionKey, int]) -> None:
    """Remove empty partitions if there are many, so that deleted streams do not accumulate."""
    if len(ends) > _PARTITIONS_KEPT:
        for key in [key for key, start in starts.items() if start >= ends.get(key, start + 1)]:
            del starts[key], ends[key]


async def ends_for_cut(log: LogClient, catalog: Catalog, manifest: Manifest) -> PartitionEnds:
    """Return the ends from which the next cut counts."""
    if manifest.partition_ends:
        return manifest.partition_ends
    counts = await enable_counts(log)
    return await partition_ends(catalog, manifest) if counts.counted_until else NO_RECORDS
