"""Scans a journal file for all batches and records that verify, however damaged it is."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import Struct

from corfu.journal.format import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    RECORD_HEADER_BYTES,
    RECORD_MAGIC,
    SECTOR_BYTES,
    RecordHeader,
    align_sector,
    body_of,
    decode_batch_header,
    decode_record_header,
    record_bytes,
)
from corfu.journal.state import KIND_COMPACT_STATE, KIND_STATE


class FoundRecord(NamedTuple):
    """A record with an intact header. `sound` is True if its body is intact too."""

    position: int
    length: int
    header: RecordHeader
    sound: bool


class ScannedBatch(Struct, frozen=True):
    """What a scan found of one batch.

    Attributes:
        start: Position of the batch.
        end: Position at which the next batch starts or would start.
        framed: Whether the batch header is intact.
        clean: Whether the batch marks a clean shutdown.
        records: The records with intact headers, in order.
        gaps: Start positions of bytes that should be records but cannot be identified.
    """

    start: int
    end: int
    framed: bool
    clean: bool
    records: tuple[FoundRecord, ...]
    gaps: tuple[int, ...]

    @property
    def whole(self) -> bool:
        """Whether the header and all records of the batch are intact."""
        return self.framed and not self.gaps and all(record.sound for record in self.records)

    @property
    def completes_recovery(self) -> bool:
        """Whether the batch is intact and has the state record that completes a recovery."""
        kinds = KIND_STATE, KIND_COMPACT_STATE
        return self.whole and any(record.header.kind in kinds for record in self.records)


def scan_file(data: bytes, seed: int, end: int | None) -> list[ScannedBatch]:
    """Return the batches of a journal file, in order and contiguous.

    Args:
        data: The file's bytes from its start.
        seed: The file's seed. Data written under any other seed fails verification.
        end: The file's known end. Anything missing before it is returned as a batch with gaps. None
            means that the file ends with its last batch.
    """
    view = memoryview(data)
    stop = len(data) if end is None else end
    batches: list[ScannedBatch] = []
    position = SECTOR_BYTES
    while position < stop:
        scanned = _framed_batch(view, position, seed)
        if scanned is None:
            following = _next_batch(data, view, position + SECTOR_BYTES, stop, seed)
            scanned = _unframed_batch(data, position, following or stop, seed)
            if not scanned.records and following is None and end is None:
                # Nothing from here on was written under this seed, so the batches end here.
                break
        batches.append(scanned)
        position = scanned.end
    return batches


def _framed_batch(view: memoryview, position: int, seed: int) -> ScannedBatch | None:
    batch = decode_batch_header(view, position, seed)
    if batch is None:
        return None
    stop = position + batch.length
    records, gaps = _records(view, position + BATCH_HEADER_BYTES, stop, seed)
    return ScannedBatch(
        position, align_sector(stop), True, batch.clean, tuple(records), tuple(gaps)
    )


def _unframed_batch(data: bytes, position: int, stop: int, seed: int) -> ScannedBatch:
    """Return the identifiable records in `[position, stop)`, whose batch header is bad."""
    records, gaps = _records(memoryview(data), position + BATCH_HEADER_BYTES, stop, seed)
    if records and gaps:
        last = records[-1].position + records[-1].length
        # Batches are padded with zeros, so zeros up to the next batch hide no record.
        if gaps == [last] and last + SECTOR_BYTES > stop and not any(data[last:stop]):
            gaps = []
    if not records:
        gaps = [position]
    return ScannedBatch(position, stop, False, False, tuple(records), tuple(gaps))


def _records(
    view: memoryview, start: int, stop: int, seed: int
) -> tuple[list[FoundRecord], list[int]]:
    records: list[FoundRecord] = []
    gaps: list[int] = []
    limit = min(stop, len(view))
    position = start
    while position < limit:
        header = decode_record_header(view, position, position, seed)
        if header is None:
            gaps.append(position)
            position = _next_record(view, position + 8, limit, seed)
            continue
        # The header's digest is valid, so its length is reliable even if the body is bad.
        length = record_bytes(header.body_bytes)
        sound = position + length <= limit and body_of(view, position, header) is not None
        records.append(FoundRecord(position, length, header, sound))
        position += length
    if limit < stop and position < stop:
        # The file is truncated.
        gaps.append(position)
    return records, gaps


def _next_record(view: memoryview, start: int, stop: int, seed: int) -> int:
    data = view.obj
    assert isinstance(data, bytes)
    for position in _occurrences(data, RECORD_MAGIC, 8, start, stop - RECORD_HEADER_BYTES):
        if decode_record_header(view, position, position, seed) is not None:
            return position
    return stop


def _next_batch(data: bytes, view: memoryview, start: int, stop: int, seed: int) -> int | None:
    for position in _occurrences(data, BATCH_MAGIC, SECTOR_BYTES, start, stop - 1):
        if decode_batch_header(view, position, seed) is not None:
            return position
    return None


def _occurrences(data: bytes, magic: bytes, grain: int, start: int, last: int) -> Iterator[int]:
    position = data.find(magic, start, last + len(magic))
    while position >= 0:
        if position % grain == 0:
            yield position
        position = data.find(magic, position + 1, last + len(magic))
