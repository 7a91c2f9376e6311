"""Selects the records and dead letters that erasures remove from archived rows. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import product, takewhile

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
from corfu.core.steps import Steps
from corfu.errors import WireError
from corfu.formats.archived_entry import Row
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.labels import BATCH_COPY, Headers, has_batch_column, summary_of, unlisted_runs
from corfu.formats.letter_origins import is_letter_below, origin_streams
from corfu.messages import UNKNOWN_STREAM, ErasedKey, Erasure
from corfu.types import OFFSET_MAX, Offset, Position, Range, StreamId


class ErasedRecords:
    """Applies some erasures to rows. A Kafka transaction's copy must follow its original.

    Attributes:
        streams: The streams of the erasures.
        letter_streams: The streams in which it has found dead letters of erased records.
        blocked: For each key that may be in a row that cannot be decoded, its offset and the error.
    """

    def __init__(
        self,
        view: ArchiveView,
        codec: EntryCodec,
        erasures: Sequence[Erasure],
        names: Mapping[StreamId, str],
        prefixes: Sequence[str] = (),
        copied: Sequence[tuple[StreamId, Range]] = (),
    ) -> None:
        """`names` has those of the streams, by which dead letters name their origin.

        A copied letter's origin lacks the prefix of its mirror. `prefixes` has the promoted ones,
        and `copied` has the streams and offsets at which all letters lack one.
        """
        self._view = view
        self._codec = codec
        self._names, self._prefixes, self._copied = names, prefixes, copied
        self._erasures = {each.key: each for each in sorted(erasures, key=lambda e: e.reach)}
        self._by_hash: dict[int, list[Erasure]] = {}
        for key, erasure in self._erasures.items():
            self._by_hash.setdefault(key.fast_hash, []).append(erasure)
        self._later_batches: dict[tuple[ErasedKey, PartitionKey], int] = {}
        """The Kafka offset of a key's first batch after its erasure, in each partition."""
        self.streams = {each.key.stream for each in erasures}
        self.letter_streams: set[StreamId] = set()
        self.blocked: dict[ErasedKey, tuple[Offset, str]] = {}

    def remove_from(self, row: Row) -> Steps[Row | None]:
        """Return what stays of a row: the same object if it is unchanged."""
        if not (candidates := self._candidates(row)):
            return row
        try:
            return (
                yield from OpenEntry(row, self._codec).with_only_steps(self._kept, self.streams)
            )
        except UnreadableError as error:
            if self._view.without_deleted(row, self._codec) is None:
                return None
            for erasure in candidates:
                if Position(row.offset, 0) < erasure.end:
                    self.blocked.setdefault(erasure.key, (row.offset, str(error)))
            return row

    def _candidates(self, row: Row) -> list[Erasure]:
        """Return the erasures whose keys a row may have, by its labels."""
        if not (headers := head_of_row(row)[1]):
            return []
        if not has_batch_column(headers):
            # If the keys are unknown, the row counts for every key of its streams.
            with suppress(UnreadableError):
                found = keys_by_stream(row, self._codec).values()
                return [each for keys in found for key in keys for each in self._matches(key)]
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

    def _matches(self, key: bytes | None) -> list[Erasure]:
        """Return the erasures of a key, in any stream."""
        if key is None:
            return []
        found = self._by_hash.get(xxh3_64_intdigest(key), ())
        return [each for each in found if each.key == ErasedKey.of(each.key.stream, key)]

    def _kept(self, group: RecordGroup) -> Sequence[int]:
        if group.stream not in self.streams and isinstance(group, BatchGroup):
            return range(len(group.indexes))
        return [
            number
            for number, key in enumerate(group.keys)
            if not any(self._removes(each, group, number) for each in self._matches(key))
        ]

    def _removes(self, erasure: Erasure, group: RecordGroup, number: int) -> bool:
        """Return True if an erasure removes a record that has its key."""
        entry, index = group.entry, group.indexes[number]
        is_own = erasure.key.stream == group.stream
        if isinstance(group, BatchGroup):
            return is_own and not self._is_later(group, erasure)
        if is_own and Position(entry.row.offset, entry.original_index(index)) < erasure.end:
            return True
        headers, offset = entry.columns.headers[index], entry.row.offset
        if is_letter := self._is_letter(erasure, group.stream, headers, offset):
            self.letter_streams.add(group.stream)
        return is_letter

    def _is_letter(
        self, erasure: Erasure, stream: StreamId, headers: Headers, offset: Offset
    ) -> bool:
        """Return True for a dead letter of an erased record. A copied one names the original."""
        name, origins = self._names.get(erasure.key.stream, ""), origin_streams(headers)

        def has_prefix(origin: str) -> bool:
            """Distinguish a mirror's copy from the letter of another stream of the same name."""
            prefix = name.removesuffix(origin) if name.endswith(origin) else ""
            # The letter of a letter also names the stream of the first one.
            streams = *origins[origins.index(origin) + 1 :], self._names.get(stream, "")
            return any(each.startswith(prefix) for each in streams)

        for source, origin in product(erasure.source, origins):
            if xxh3_64_intdigest(origin.encode()) == source.name_hash and has_prefix(origin):
                is_earlier = offset < erasure.until
                return is_earlier or is_letter_below(headers, OFFSET_MAX, origin, source.until)
        own = [e for e in origins for p in self._prefixes if p + e == name and has_prefix(e)]
        if name in origins and not self._lacks_prefix(name, stream, headers, offset):
            own.append(name)
        return any(is_letter_below(headers, offset, each, erasure.until) for each in own)

    def _lacks_prefix(
        self, origin: str, stream: StreamId, headers: Headers, offset: Offset
    ) -> bool:
        """Return True if a letter's origin is a stream of a mirror's source, and not this log's."""
        # The letter of a copied letter has that one's headers, followed by its position.
        later = [*takewhile(origin.__ne__, reversed(origin_streams(headers)))]
        return any(
            (copy == stream and start <= offset < end)
            or (
                (name := self._names.get(copy, "")) in later
                and is_letter_below(headers, offset, name, end)
                and not is_letter_below(headers, offset, name, start)
            )
            for copy, (start, end) in self._copied
        )

    def _is_later(self, group: BatchGroup, erasure: Erasure) -> bool:
        """Return True if a batch was written after an erasure (rule `erasure-covers-copies`)."""
        if group.entry.row.offset < erasure.until:
            return False
        if group.partition is None or not erasure.until:
            return True
        name = erasure.key, group.partition
        if group.label.flags & BATCH_COPY:
            return name in self._later_batches and group.label.origin >= self._later_batches[name]
        assert group.span is not None
        self._later_batches.setdefault(name, group.span.offset)
        return True
