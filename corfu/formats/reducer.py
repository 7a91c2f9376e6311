"""`EntryReducer`, with which a server builds partial entries (`corfu.formats.partial`). No I/O.

This is the Python fallback of `partial/reducer.rs`. Whatever cannot be reduced at a bounded cost is
sent whole, including a malformed entry, whose reader then reports the error.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple, TypeVar

from msgspec import Struct, field
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.steps import Steps
from corfu.errors import UsageError, WireError
from corfu.formats.batches import BatchRecord, expand_steps, is_compressed, open_steps
from corfu.formats.compression import (
    Compression,
    EntryCodec,
    MissingCodec,
    dictionary_id,
    dictionary_of,
)
from corfu.formats.entry import CODEC_NONE, decode_entry, headers_of, record_count_of
from corfu.formats.filters import streams_in
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    BatchLabel,
    Label,
    batch_indexes,
    batch_labels,
    columns_of,
    encode_headers,
    slot_of,
    summary_of,
)
from corfu.formats.large import is_main
from corfu.formats.partial import (
    ACCEPTS_ZSTD,
    BLOCK_MARKER,
    BLOCK_ROW,
    BY_KEY,
    EVERY_SLOT,
    MARKER,
    NO_RECORDS,
    STORED_RECORDS,
    IndexRange,
    RecordChoice,
    encode_partial,
)
from corfu.formats.record_slots import keyless_slot
from corfu.types import Offset, StreamId

T = TypeVar("T")

_CACHED_OVERHEAD_BYTES = 512
_ROW_BYTES = 300

_DICTIONARIES_MAX = 16
_DICTIONARY_CLIENTS_MAX = 16384
"""Beyond these limits, dictionaries are forgotten. Clients that need them send them again."""

_COMPRESSED_PERCENT_MAX = 40
"""A reader of a larger share of a compressed entry gets all of it, which saves compressing it."""

_MIXED_BYTES_MIN = 4096
"""A reader of all slots gets a smaller entry whole, even if it has records of other streams."""

_BLOCK_ENTRY_BYTES_MAX = 8192
"""A larger partial entry compresses well by itself."""

_RECORD_US = 3
_EXPANDING_US_MAX = 30_000
"""Estimated cost of one record or header, and the most that Python spends on one entry."""

_EXPANDED_BYTES_MAX = 8 << 20
"""An entry is sent whole if its wanted Kafka batches expand to more than this."""

_FAILURE_US = 1000
"""The cost that is charged for a failure, which may come after much decompression."""

_TIME_MS_END = 253_402_300_799_000
"""The end of the year 9999. A Kafka record with a later time gets the time of its entry."""

_decode_choice = lru_cache(maxsize=32)(RecordChoice.decode)


class PartialReader(NamedTuple):
    """A reader and the records that it wants.

    Attributes:
        client: The client whose dictionaries are used, or None for the server's.
        streams: The wanted streams, in ascending order; empty for all.
        choice: An encoded `RecordChoice`.
        uses_blocks: Whether the caller compresses small partial entries with `encode_block`.
    """

    client: bytes | None
    streams: Sequence[StreamId]
    choice: bytes
    uses_blocks: bool = False


class _IrreducibleError(Exception):
    """An entry needs too much work, or a missing library."""


class _Row(NamedTuple):
    """One record. `number` is its index in the entry."""

    number: int
    label: Label
    key_slot: int
    data: bytes


class _Expanded(Struct):
    """The records that an entry has of some streams. `count` includes those of other streams."""

    timestamp_us: int
    count: int
    is_compressed: bool
    has_batches: bool = False
    size: int = 0
    rows: list[_Row] = field(default_factory=list)


class _Dictionary(NamedTuple):
    id: int
    codec: EntryCodec
    clients: set[bytes | None]


def _cached_bytes(expanded: _Expanded | None) -> int:
    own = 0 if expanded is None else expanded.size + _ROW_BYTES * len(expanded.rows)
    return _CACHED_OVERHEAD_BYTES + own


def _is_mixed(entry: bytes, streams: Sequence[StreamId]) -> bool:
    """Return True if removing the records of other streams from an entry may be worthwhile."""
    if len(entry) < _MIXED_BYTES_MIN:
        return False
    own = streams_in(entry).streams
    return not (own and own.issubset(streams))


def _has_index(ranges: Sequence[IndexRange], index: int) -> bool:
    """Return True if the ranges of one offset include an index."""
    if not ranges:
        return True
    begun = bisect_left(ranges, (ranges[0][0], index + 1))
    return begun > 0 and index < ranges[begun - 1][2]


class EntryReducer:
    """Builds partial entries, and caches expanded entries for the other members of a group."""

    def __init__(self, cache_bytes_max: int) -> None:
        self.spent_us = 0
        """The estimated microseconds of all work so far."""
        self._until_us = 0
        self._cache: OrderedDict[object, _Expanded | None] = OrderedDict()
        self._cache_room = cache_bytes_max
        self._dictionaries: dict[bytes, _Dictionary] = {}
        self._codec: EntryCodec | None = None

    def add_dictionary(self, client: bytes | None, dictionary: bytes) -> bool:
        """Add a dictionary for one client's reads. Return False if it cannot be loaded.

        Rule `dictionary-per-client`. The client None is the server itself, whose dictionaries are
        used only to decompress.
        """
        if (known := self._dictionaries.pop(dictionary, None)) is None:
            try:
                codec = EntryCodec(Compression("zstd", dictionaries=(dictionary,)))
            except (UsageError, ValueError):
                return False
            known = _Dictionary(dictionary_id(dictionary), codec, set())
        if len(known.clients) == _DICTIONARY_CLIENTS_MAX:
            known.clients.clear()
        known.clients.add(client)
        self._dictionaries[dictionary] = known
        if len(self._dictionaries) > _DICTIONARIES_MAX:
            del self._dictionaries[next(iter(self._dictionaries))]
            # The keys would keep the dictionary in memory.
            self._cache_room += sum(map(_cached_bytes, self._cache.values()))
            self._cache.clear()
        return True

    def encode_block(self, entries: Sequence[tuple[Offset, bytes]]) -> bytes:
        """Compress partial entries, which come with their ascending offsets, as one block."""
        self.spent_us += 10
        plain = b"".join([BLOCK_ROW.pack(offset, len(entry)) + entry for offset, entry in entries])
        return BLOCK_MARKER + self._plain_codec().pack(memoryview(plain))

    def reduce(
        self, offset: Offset, digest: int, entry: bytes, reader: PartialReader
    ) -> tuple[bytes, bool] | None:
        """Return the partial entry for a reader, and whether it belongs in a block.

        `digest` is the one with which the entry was stored. None means to send the whole entry.
        """
        client, streams, choice, uses_blocks = reader
        if (decoded := _decode_choice(choice)) is None:
            return None
        if entry.startswith((MARKER, BLOCK_MARKER)):
            # The stored entry is unreadable, and must not pass for a partial one.
            return MARKER, False
        flags, slots, ranges = decoded
        ranges = ranges[bisect_left(ranges, (offset,)) : bisect_left(ranges, (offset + 1,))]
        if not ranges and (
            slots is None or (slots == EVERY_SLOT and not _is_mixed(entry, streams))
        ):
            return None
        self.spent_us += 10 + len(entry) // 8192
        if xxh3_64_intdigest(entry) != digest:
            # Rule `verify-before-reducing`.
            return None
        if is_main(headers_of(entry)):
            return None
        partial = None
        if flags & STORED_RECORDS:
            partial = self._stored_records(entry, ranges)
        elif headers_of(entry) and (codec := self._codec_for(dictionary_of(entry), client)):
            expanded = self._expand_cached((offset, digest), entry, streams, codec)
            partial = self._encode(expanded, decoded._replace(ranges=ranges)) if expanded else None
            compresses = expanded and expanded.is_compressed and flags & ACCEPTS_ZSTD
            if compresses and partial and len(NO_RECORDS) < len(partial) <= ENTRY_BYTES_MAX:
                if uses_blocks and len(partial) <= _BLOCK_ENTRY_BYTES_MAX:
                    return partial, True
                packer = codec if client is not None else self._plain_codec()
                partial = min(partial, MARKER + packer.pack(memoryview(partial)[2:]), key=len)
        return (partial, False) if partial and len(partial) < len(entry) else None

    def _stored_records(self, entry: bytes, ranges: Sequence[IndexRange]) -> bytes | None:
        self._until_us = self.spent_us + _EXPANDING_US_MAX
        try:
            self._spend(record_count_of(entry) // 2)
            body = decode_entry(entry)
        except (WireError, _IrreducibleError):
            return None
        indexes = [index for index in range(len(body.records)) if _has_index(ranges, index)]
        return encode_partial(body.timestamp_us, b"", indexes, [body.records[n] for n in indexes])

    def _plain_codec(self) -> EntryCodec:
        if self._codec is None:
            has_zstd = EntryCodec(Compression()).has_zstd
            self._codec = EntryCodec(Compression("zstd" if has_zstd else None))
        return self._codec

    def _codec_for(self, dictionary: int | None, client: bytes | None) -> EntryCodec | None:
        if dictionary is None:
            return self._plain_codec()
        own = (each for each in reversed(self._dictionaries.values()) if client in each.clients)
        return next((each.codec for each in own if each.id == dictionary), None)

    def _encode(self, expanded: _Expanded, choice: RecordChoice) -> bytes | None:
        (flags, slots, ranges), rows = choice, expanded.rows
        by_key = flags & BY_KEY
        self.spent_us += len(rows) // 4
        if slots is not None:
            rows = [r for r in rows if slots >> (r.key_slot if by_key else r.label.slot) & 1]
        if ranges:
            rows = [row for row in rows if _has_index(ranges, row.number)]
        if not rows:
            return NO_RECORDS
        is_large_share = 100 * len(rows) > _COMPRESSED_PERCENT_MAX * expanded.count
        if len(rows) == expanded.count or (expanded.is_compressed and is_large_share):
            return None
        indexes, labels, _, records = zip(*rows, strict=True)
        if by_key and expanded.has_batches:
            # The reader gets no batch label, from which it would compute a keyless record's slot.
            labels = tuple([replace(row.label, slot=row.key_slot) for row in rows])
        plain = encode_partial(expanded.timestamp_us, encode_headers(labels), indexes, records)
        self.spent_us += 20 + len(rows) + len(plain) // 256
        return plain

    def _expand_cached(
        self, name: tuple[Offset, int], entry: bytes, streams: Sequence[StreamId], codec: EntryCodec
    ) -> _Expanded | None:
        if (key := (name, tuple(streams), codec)) in self._cache:
            return self._cache[key]
        self._until_us = self.spent_us + _EXPANDING_US_MAX
        try:
            expanded = self._expand(entry, streams, codec)
        except (WireError, ImportError, _IrreducibleError):
            expanded = None
            self.spent_us += _FAILURE_US
        self._cache[key] = expanded
        self._cache_room -= _cached_bytes(expanded)
        while self._cache_room < 0:
            self._cache_room += _cached_bytes(self._cache.popitem(last=False)[1])
        return expanded

    def _spend(self, cost_us: int) -> None:
        if self.spent_us + cost_us > self._until_us:
            raise _IrreducibleError
        self.spent_us += cost_us

    def _expand(self, entry: bytes, streams: Sequence[StreamId], codec: EntryCodec) -> _Expanded:
        headers, count = headers_of(entry), record_count_of(entry)
        runs = summary_of(headers).runs
        if runs and streams and not any(stream in streams for stream, _ in runs):
            return _Expanded(0, count, is_compressed=False)
        batches, columns = batch_labels(headers), columns_of(headers)
        self._spend(_RECORD_US * count + columns.expanded_bytes // 16)
        if isinstance(body := codec.decode(entry), MissingCodec):
            raise _IrreducibleError
        expanded = _Expanded(body.timestamp_us, count, {entry[1], columns.codec} != {CODEC_NONE})
        if batches:
            if expanded.is_compressed or len(batches) != count:
                raise _IrreducibleError
            expanded.has_batches, expanded.count = True, sum([each.count for each in batches])
            for batch, own, indexes in zip(
                body.records, batches, batch_indexes(batches), strict=True
            ):
                if not streams or own.stream in streams:
                    self._add_batch(expanded, batch, own, indexes.start)
            return expanded
        if isinstance(labels := codec.decode_labels(entry), MissingCodec):
            raise _IrreducibleError
        expanded.size = columns.expanded_bytes + sum(map(len, body.records))
        self.spent_us += expanded.size // 1024
        expanded.rows = [
            _Row(index, label, label.slot if label.key is None else slot_of(label.key), data)
            for index, (label, data) in enumerate(zip(labels, body.records, strict=True))
            if not streams or label.stream in streams
        ]
        return expanded

    def _add_batch(self, expanded: _Expanded, batch: bytes, own: BatchLabel, first: int) -> None:
        records = self._decode_batch(expanded, batch)
        if len(records) != own.count:
            raise _IrreducibleError
        expanded.is_compressed |= is_compressed(batch)
        for index, (key, data, headers, time_ms) in enumerate(records, first):
            time_us = 1000 * time_ms if 0 <= time_ms < _TIME_MS_END else expanded.timestamp_us
            sizes = [max(len(name.encode()), len(value or b"")) for name, value in headers]
            if time_us >= 2**63 or max(sizes, default=0) > HEADERS_BYTES_MAX:
                raise _IrreducibleError
            label = Label(own.stream, own.slot, key, headers, time_us, data is None)
            slot = keyless_slot(own) if key is None else slot_of(key)
            expanded.rows.append(_Row(index, label, slot, data or b""))

    def _decode_batch(self, expanded: _Expanded, batch: bytes) -> list[BatchRecord]:
        opened = self._run(expand_steps(batch))
        expanded.size += len(opened.data)
        if expanded.size > _EXPANDED_BYTES_MAX:
            raise _IrreducibleError
        return self._run(open_steps(opened))

    def _run(self, steps: Steps[T]) -> T:
        """Run steps within the limit for one entry."""
        try:
            while True:
                self._spend(int(next(steps)))
        except StopIteration as stop:
            result: T = stop.value
            return result
