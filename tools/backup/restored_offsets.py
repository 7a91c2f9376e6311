"""The Kafka offsets of a restored archive, in a cluster that has had no gateway.

A restore may join one point's archive, its entries, and the next point's archive. The entries are
counted as a cut counts them. That normally leads to the offsets at which the next archive goes on.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from corfu.archiver.files.manifest import DataFile, PartitionKey
from corfu.archiver.worker.native_offsets import NO_RECORDS, count_rows, with_counts
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec
from corfu.types import Offset

from .archive_reader import ArchiveReader


class RestoredOffsets:
    """Keeps the offsets of each partition ascending while the parts are joined in log order.

    Attributes:
        ends: The `Manifest.partition_ends` of what was added so far.
        missing_until: The offset after the last entry that could not be counted; 0 if none.
        shifts: How much the next archive's offsets must be raised. A trim or a loss between the
            points can keep the cluster from counting entries that the backup has.
    """

    def __init__(self) -> None:
        self.ends = dict(NO_RECORDS)
        self.missing_until = Offset(0)
        self.shifts: dict[PartitionKey, int] = {}

    async def add_archive(self, archive: ArchiveReader) -> None:
        """Begin with the first point's archive."""
        manifest = archive.manifest
        self.ends |= manifest.partition_ends or manifest.partition_starts
        for file in () if manifest.partition_ends else manifest.files:
            for key, _, end in await _ranges(archive, file, file.start, file.end):
                self.ends[key] = max(end, self.ends.get(key, 0))

    async def add_entries(self, rows: Sequence[Row], codec: EntryCodec) -> list[Row]:
        """Return the next entries with their Kafka offsets."""
        counts = await count_rows(rows, codec)
        offsets = await counts.offsets(self.ends)
        self.ends |= counts.ends_after(self.ends)
        self.missing_until = max(self.missing_until, counts.missing_until)
        return [with_counts(row, offsets) for row in rows]

    async def add_next(self, archive: ArchiveReader, start: Offset, end: Offset) -> None:
        """End with the offsets `[start, end)` of the next point's archive, and set `shifts`."""
        ends: dict[PartitionKey, int] = {}
        for file in archive.files(start, end):
            for key, first, last in await _ranges(archive, file, start, end):
                ends[key] = max(last, ends.get(key, 0))
                if (overlap := self.ends.get(key, 0) - first) > self.shifts.get(key, 0):
                    self.shifts[key] = overlap
        self.ends |= {key: last + self.shifts.get(key, 0) for key, last in ends.items()}

    def shifted(self, row: Row) -> Row:
        """Return a row of the next archive with its offsets in the restored one."""
        spans = []
        for span in row.details.spans:
            shift = self.shifts.get((span.generation, span.partition), 0)
            spans.append(replace(span, offset=span.offset + shift, end=span.end + shift))
        return row._replace(details=replace(row.details, spans=tuple(spans))) if spans else row


async def _ranges(
    archive: ArchiveReader, file: DataFile, start: Offset, end: Offset
) -> list[tuple[PartitionKey, int, int]]:
    """Return the ranges of Kafka offsets that a file has at the log offsets `[start, end)`."""
    if start <= file.start and file.end <= end:
        blocks = await archive.blocks(file)
        return [(k, r.offset, r.end) for e in blocks for k, r in e.contents.partitions.items()]
    rows = await archive.file_rows(file, start, end)
    return [((s.generation, s.partition), s.offset, s.end) for e in rows for s in e.details.spans]
