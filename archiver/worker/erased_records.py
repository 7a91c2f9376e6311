"""Selects the records that erasures remove from archived rows. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from xxhash import xxh3_64_intdigest

from corfu.archiver.files.entries import (
    BatchGroup,
    OpenEntry,
    RecordGroup,
    UnreadableError,
    describe,
    head_of_row,
    keys_by_stream,
)
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.errors import WireError
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import BATCH_COPY, has_batch_column, summary_of, unlisted_runs
from corfu.messages import UNKNOWN_STREAM, ErasedKey, Erasure
from corfu.types import Offset, StreamId


class ErasedRecords:
    """Applies some erasures to rows. A Kafka transaction's copy must follow its original.

    Attributes:
        streams: The streams of the erasures.
        blocked: For each key that may be in a row that cannot be decoded, its offset and the error.
    """

    def __init__(self, view: ArchiveView, codec: EntryCodec, erasures: Sequence[Erasure]) -> None:
        self._view = view
        self._codec = codec
        self._erasures = {each.key: each for each in erasures}
        self._hashes = {each.key.fast_hash for each in erasures}
        self._later_batches: dict[tuple[ErasedKey, PartitionKey], int] = {}
        """The Kafka offset of a key's first batch after its erasure, in each partition."""
        self.streams = {each.key.stream for each in erasures}
        self.blocked: dict[ErasedKey, tuple[Offset, str]] = {}

    def remove_from(self, row: Row) -> Row | None:
        """Return what stays of a row: the same object if it is unchanged."""
        if not (candidates := self._candidates(row)):
            return row
        try:
            return OpenEntry(row, self._codec).with_only(self._kept)
        except UnreadableError as error:
            if self._view.without_deleted(row, self._codec) is None:
                return None
            for erasure in candidates:
                if row.offset < erasure.until:
                    self.blocked.setdefault(erasure.key, (row.offset, str(error)))
            return row

    def _candidates(self, row: Row) -> list[Erasure]:
        """Return the erasures whose keys a row may have, by its labels."""
        if not (headers := head_of_row(row)[1]):
            return []
        if not has_batch_column(headers):
            # If the keys are unknown, the row counts for every key of its streams.
            with suppress(UnreadableError):
                found = keys_by_stream(row, self._codec).items()
                return [each for pair in found for each in self._matches(*pair) if each]
        streams = {stream for stream, _ in describe(row, self._codec)[0]}
        if UNKNOWN_STREAM in streams and self._has_unlisted_streams(headers):
            streams = self.streams
        return [each for key, each in self._erasures.items() if key.stream in streams]

    def _has_unlisted_streams(self, headers: bytes) -> bool:
        """Return False for malformed labels, whose records belong to no stream."""
        try:
            summary_of(headers)
            columns = self._codec.columns(headers)
            return isinstance(columns, MissingCodec) or bool(unlisted_runs(columns))
        except WireError:
            return False

    def _matches(self, stream: StreamId, keys: Iterable[bytes | None]) -> list[Erasure | None]:
        return [
            self._erasures.get(ErasedKey.of(stream, key))
            if key is not None and xxh3_64_intdigest(key) in self._hashes
            else None
            for key in keys
        ]

    def _kept(self, group: RecordGroup) -> Sequence[int]:
        if group.stream not in self.streams:
            return range(len(group.indexes))
        matches = enumerate(self._matches(group.stream, group.keys))
        return [n for n, erasure in matches if erasure is None or self._is_later(group, erasure)]

    def _is_later(self, group: RecordGroup, erasure: Erasure) -> bool:
        """Return True if records were written after an erasure (rule `erasure-covers-copies`)."""
        if group.entry.row.offset < erasure.until:
            return False
        if not isinstance(group, BatchGroup) or group.partition is None:
            return True
        name = erasure.key, group.partition
        if group.label.flags & BATCH_COPY:
            return name in self._later_batches and group.label.origin >= self._later_batches[name]
        assert group.span is not None
        self._later_batches.setdefault(name, group.span.offset)
        return True
