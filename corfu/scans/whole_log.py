"""Converts the values of a scan of the whole log into batches of records."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from msgspec.structs import replace

from corfu.errors import ConflictError, UsageError, WireError
from corfu.formats.batches import Fields
from corfu.formats.compression import EntryCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.labels import BatchLabel, batch_labels, has_batch_column
from corfu.formats.value import Value
from corfu.read_batch import Batch, EntrySlice
from corfu.scans.internal_rows import PartlyInternalValue
from corfu.scans.record_labels import DecodedLabels, EntryLabels, ShiftedLabels
from corfu.stream_records import batches_in, checked_parts, expand_counted
from corfu.types import Position

_BATCH_BYTES = 230_000
"""A batch ends once it has this many bytes, so that its record objects fit in the CPU's cache."""


class BatchBuilder:
    """Collects the records of consecutive entries, from a start position on.

    Unless `raw` is set, a Kafka batch is replaced by the records inside it. The batches of
    transactions are skipped, because gateways append a copy of each one that is committed.

    Attributes:
        expanded_bytes: The size of the Kafka batches that were decompressed. The caller resets it.
    """

    def __init__(self, start: Position | None, codec: EntryCodec, *, raw: bool) -> None:
        self._codec = codec
        self._start = start
        self._raw = raw
        self._pool: object = None
        self._slices: list[EntrySlice] = []
        self._bytes = self.expanded_bytes = 0

    def add(self, value: Value) -> Iterator[Batch]:
        """Add the records of an entry. Yield a batch whenever one is full.

        Raises:
            MissingCodecError: The library for a Kafka batch is missing.
            ConflictError: A Kafka batch is malformed.
        """
        start = self._start
        is_first = start is not None and start.offset == value.offset
        first = value.own_index(start.index) if start is not None and is_first else 0
        may_expand = not self._raw and value.headers and has_batch_column(value.headers)
        if may_expand and (labels := _readable_labels(value)):
            return self._add_batches(value, labels, first)
        part = slice_from(first, value, self._codec)
        if type(value) is PartlyInternalValue:
            for each in value.visible_ranges(self._codec):
                low, high = max(0, each.start - first), min(len(part.data), each.stop - first)
                self._slices += renumbered(part.only(low, high)) if low < high else ()
        else:
            self._slices += renumbered(part)
        self._bytes += value.size
        return _NO_BATCHES if self._bytes < _BATCH_BYTES else iter((self.take(),))

    def take(self) -> Batch:
        """Return the records that were added since the last batch. There may be none."""
        slices, self._slices, self._bytes = self._slices, [], 0
        if self._pool is None and slices and hasattr(data := slices[0].data, "new_pool"):
            self._pool = data.new_pool()
        return Batch(slices, self._pool)

    def _add_batches(self, value: Value, labels: list[BatchLabel], first: int) -> Iterator[Batch]:
        try:
            for batch, label, indexes in batches_in(value, labels):
                if label.stream != label.topic or indexes.stop <= first:
                    continue
                if self._bytes >= _BATCH_BYTES:
                    yield self.take()
                expanded = expand_counted(value, batch, len(indexes))
                for own, fields in checked_parts(value, expanded, indexes, first):
                    if own.start > max(first, indexes.start):
                        yield self.take()
                    self._add_fields(value, own, fields, max(0, first - own.start))
                    self._bytes += len(expanded.data)
                    self.expanded_bytes += len(expanded.data)
        except WireError as error:
            raise ConflictError(
                f"offset {value.offset} holds unreadable labels: {error}"
            ) from error

    def _add_fields(self, value: Value, indexes: range, fields: Fields, skipped: int) -> None:
        keys, values, headers, _ = fields
        data = [each or b"" for each in values[skipped:]]
        packed = sum(map(len, data)) + RECORD_LENGTH_BYTES * len(data)
        labels = DecodedLabels(indexes.start, keys, headers)
        first, time_us = indexes[skipped], value.timestamp_us
        self._slices += renumbered(
            EntrySlice(value.offset, first, data, time_us, packed, labels, value)
        )


_NO_BATCHES: Iterator[Batch] = iter(())


def check_not_raw(raw: bool) -> None:
    """Raise UsageError if a reader of streams asks for the raw view."""
    if raw:
        raise UsageError("raw=True reads the whole log, and cannot be combined with streams")


def slice_from(first: int, value: Value, codec: EntryCodec) -> EntrySlice:
    """Return an entry's records as they are stored, from the index `first` on."""
    offset, records, headers = value.offset, value.records, value.headers
    packed = value.size - ENTRY_HEAD_BYTES - len(headers)
    labels = EntryLabels(offset, headers, len(records), codec) if headers else None
    part = EntrySlice(
        offset, 0, records, value.timestamp_us, packed, labels, value if headers else None
    )
    return part.only(first) if first else part


def renumbered(part: EntrySlice) -> list[EntrySlice]:
    """Return a slice with its original indexes: one slice for each run, if the entry is sparse."""
    if part.value is None or (indexes := part.value.indexes) is None:
        return [part]
    runs: list[EntrySlice] = []
    own = range(part.first, part.first + len(part.data))
    for _, same in groupby(own, lambda index: indexes[index] - index):
        run = list(same)
        piece, first = part.only(run[0] - part.first, run[-1] + 1 - part.first), indexes[run[0]]
        labels = None if piece.labels is None else ShiftedLabels(piece.labels, first - run[0])
        runs.append(replace(piece, first=first, labels=labels))
    return runs


def _readable_labels(value: Value) -> list[BatchLabel]:
    try:
        return batch_labels(value.headers)
    except WireError:
        # The records of an entry stay readable even if its labels are from a later version.
        return []
