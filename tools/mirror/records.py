"""Builds the copies of records, with their Kafka partitions and Pulsar's metadata."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

from msgspec import DecodeError, Struct, msgpack
from msgspec.structs import replace

from corfu.client.appends.packing import positions_from
from corfu.client.log_client import LogClient
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import TooLargeError, WireError
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.conditions import Condition
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.labels import (
    BATCH_COPY,
    HEADERS_BYTES_MAX,
    BatchLabel,
    NewRecord,
    batch_indexes,
    batch_labels,
    encode_new_headers,
    first_slot,
    new_record,
    partition_of,
)
from corfu.formats.large import LARGE_BYTES_MAX, LARGE_LABEL_BYTES_MAX
from corfu.formats.origins import BatchOrigin, encode_origins, origins_of
from corfu.formats.record_slots import keyless_slot
from corfu.formats.value import Value
from corfu.stream_records import StreamRecord
from corfu.transactional.guarded import check_one_append
from corfu.transactional.manual_transaction import ManualTransaction
from corfu.types import Offset, Position

from .state import MirrorSpec
from .topics import SourceTopic

_MESSAGE_COUNT_TAG = b"\x58"
"""The field `num_messages_in_batch` of Pulsar's `MessageMetadata`. Its last occurrence counts."""


class _BatchMetadata(Struct, array_like=True):
    """The Pulsar gateway's `BatchMetadata`, whose module needs optional packages."""

    kind: int
    outer: bytes
    count: int = 1
    flags: bytes = b""
    sequence_ids: tuple[int, ...] = ()


class EntryDetails:
    """What a `StreamRecord` does not show of some source entries: their producers' batches."""

    def __init__(self, codec: EntryCodec) -> None:
        self._codec = codec
        self._batches: dict[Offset, tuple[list[int], Sequence[BatchLabel | BatchOrigin]]] = {}
        """The batches of each entry, and their first indexes."""

    def add(self, value: Value) -> None:
        """Remember the batches of an entry."""
        if not value.headers or value.missing is not None:
            return
        # The scan reports malformed labels, and gateways also ignore a malformed origin.
        with suppress(WireError):
            if labels := batch_labels(value.headers):
                firsts = [each.start for each in batch_indexes(labels)]
                if value.indexes is not None:
                    firsts = [value.indexes[each] for each in firsts]
                self._batches[value.offset] = firsts, labels
            elif not isinstance(columns := self._codec.columns(value.headers), MissingCodec) and (
                origins := origins_of(columns)
            ):
                self._batches[value.offset] = [each.first for each in origins], origins

    def take(self, reached: Position) -> EntryDetails:
        """Return the details so far, and forget the entries that a scan has completed."""
        taken = EntryDetails(self._codec)
        taken._batches = self._batches
        self._batches = {at: each for at, each in self._batches.items() if at >= reached.offset}
        return taken

    @property
    def has_transactions(self) -> bool:
        """Whether an entry has the copies of committed Kafka transactions."""
        batches = (each for _, own in self._batches.values() for each in own)
        return any(type(each) is BatchLabel and each.flags & BATCH_COPY for each in batches)

    def batch_of(self, position: Position) -> BatchLabel | BatchOrigin | None:
        """Return the Kafka or Pulsar batch of a record, if it has one."""
        if (entry := self._batches.get(position.offset)) is None:
            return None
        if not (passed := bisect_right(entry[0], position.index)):
            return None
        batch = entry[1][passed - 1]
        is_beyond = isinstance(batch, BatchOrigin) and position.index >= batch.first + batch.count
        return None if is_beyond else batch

    def split_index(self, records: Sequence[StreamRecord]) -> int | None:
        """Return where to halve records: between entries if possible, never in a Pulsar batch."""
        pairs = list(enumerate(pairwise(each.position for each in records), 1))
        splits = [n for n, (left, right) in pairs if left.offset != right.offset] or [
            n
            for n, (left, right) in pairs
            if not isinstance(own := self.batch_of(left), BatchOrigin)
            or own is not self.batch_of(right)
        ]
        return min(splits, key=lambda n: abs(2 * n - len(records)), default=None)


def _remaining_batch(origin: BatchOrigin, kept: list[int]) -> BatchOrigin:
    """Return the origin of a batch of only these messages: compaction has removed the others."""
    if len(kept) == origin.count:
        return origin
    details = [origin.details[n] for n in kept] if origin.details else ()
    origin = replace(origin, count=len(kept), details=details)
    try:
        old = msgpack.decode(origin.metadata, type=_BatchMetadata)
        flags = bytes(old.flags[n] for n in kept) if len(old.flags) > 1 else old.flags
        ids = old.sequence_ids
        ids = ids and tuple(ids[n] if len(ids) > 1 else (ids[0] + n) % 2**64 for n in kept)
    except (DecodeError, IndexError):
        # The gateways of both clusters deliver the records of a malformed batch one by one.
        return origin
    high, low = divmod(len(kept), 128)
    outer = old.outer + _MESSAGE_COUNT_TAG + bytes([low | 128, high % 128] if high else [low])
    new = _BatchMetadata(old.kind, outer, len(kept), flags, ids)
    return replace(origin, metadata=msgpack.encode(new))


class CopyTransaction(ManualTransaction):
    """A transaction of a mirror's target that can append copies."""

    def __init__(self, log: LogClient) -> None:
        super().__init__(log.internals)
        self._client = log
        self._origins: list[BatchOrigin] = []
        self._allows_large = False
        self._copied_bytes = 0

    def append_copies(
        self,
        records: Sequence[StreamRecord],
        details: EntryDetails,
        spec: MirrorSpec,
        topics: Mapping[str, tuple[SourceTopic, int]],
    ) -> list[tuple[int, int] | None]:
        """Append copies of records that have their stored slots. Return each one's `Pair.slots`.

        `topics` has the streams that keep their partitions, with the target's partition counts.
        """
        names = {name: spec.target_name(name) for name in {each.stream for each in records}}
        moves: list[tuple[int, int] | None] = []
        sent: list[tuple[BatchOrigin, int, list[int]]] = []
        for each in records:
            batch, slot = details.batch_of(each.position), each.slot
            group_slot = keyless_slot(batch) if type(batch) is BatchLabel else slot
            if is_topic := each.stream in topics:
                slot = _partition_slot(each, batch, *topics[each.stream])
            elif spec.groups:
                slot = group_slot
            if type(batch) is BatchOrigin:
                if not sent or sent[-1][0] is not batch:
                    sent.append((batch, len(self._appends), []))
                sent[-1][2].append(each.position.index - batch.first)
            copy = new_record(
                names[each.stream], each.data, each.key, each.headers, round(each.time * 1e6)
            )
            self.append_copy(copy, slot if is_topic or each.key is None else None)
            moves.append((group_slot, slot) if each.key is None and slot != group_slot else None)
        self._copied_bytes += sum([len(each.data or b"") for each in records])
        self._origins += [replace(_remaining_batch(b, kept), first=at) for b, at, kept in sent]
        return moves

    async def commit(self, *, large: bool) -> None:
        """See `ManualTransaction`."""
        self._allows_large = large
        directory = self._client.directory
        if directory.expects_removals:
            # Rule `deleted-id-expires`.
            names = sorted({each.stream for each in self._appends} - directory.guarded.keys())
            await directory.stream_ids(names, self._client.internals.deadline(None), create=True)
        await super().commit(large=large)

    def _check_size(self, records: tuple[NewRecord, ...], *, large: bool) -> None:
        total = sum([len(each.data or b"") for each in records])
        progress_bytes = total - self._copied_bytes if self._copied_bytes else 0
        check_one_append(records, large=large, progress_bytes=progress_bytes)

    async def _append_if(
        self,
        records: tuple[NewRecord, ...],
        condition: Condition,
        deadline: float,
        slots: list[int | None] | None,
    ) -> tuple[Position, ...]:
        if not self._origins:
            return await super()._append_if(records, condition, deadline, slots)
        log, rows = self._client, len(records) - len(self._appends)
        origins = encode_origins(replace(each, first=rows + each.first) for each in self._origins)
        directory, now_us = log.directory, log.internals.wall_us()
        headers = encode_new_headers(
            records, directory.known, directory.placements, 0, now_us, slots, origins
        )
        data = [each.data or b"" for each in records]
        data_bytes = sum(map(len, data))
        size = ENTRY_HEAD_BYTES + len(headers) + RECORD_LENGTH_BYTES * len(data) + data_bytes
        if not self._allows_large and (size > ENTRY_BYTES_MAX or len(headers) > HEADERS_BYTES_MAX):
            raise TooLargeError("the records and their Pulsar metadata exceed one entry")
        if len(headers) + max(0, data_bytes - LARGE_BYTES_MAX) > LARGE_LABEL_BYTES_MAX:
            raise TooLargeError("the records and their Pulsar metadata exceed a large append")
        appender = log.internals.backend.appender
        first = await appender.direct.begin_columns_if(data, headers, now_us, condition, deadline)
        return positions_from(first, len(records))


def _partition_slot(
    record: StreamRecord, batch: BatchLabel | BatchOrigin | None, topic: SourceTopic, count: int
) -> int:
    """Return a slot that selects a record's own partition among the target's `count`."""
    if isinstance(batch, BatchLabel):
        # A deleted topic of the same name may have had more partitions.
        return first_slot(batch.partition % count, count)
    partition = partition_of(record.slot, topic.partitions_at(record.position.offset))
    is_same = partition_of(record.slot, count) == partition
    return record.slot if is_same else first_slot(partition, count)
