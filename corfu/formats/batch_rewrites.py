"""Lists the keys of a stored Kafka batch, and encodes it again with fewer records. No I/O.

A small batch is decoded whole, which the fast path does fastest. Two kilobytes can also expand to
millions of headers, so the records of a large batch are located and copied without their headers
being decoded, in steps.
"""

from __future__ import annotations

import io
from array import array
from collections.abc import Sequence
from typing import TypeAlias

from corfu.core.steps import Steps
from corfu.formats.batches import (
    _AFTER_CRC,
    _ITEM_US,
    ExpandedBatch,
    _compress,
    _head_of,
    _read_varint,
    _varint,
    _with_crc,
    codec_of,
    expand_steps,
    fields_of,
    is_transactional,
    make_batch,
    open_batch,
    stamped,
    survey_expanded,
)

_SMALL_BYTES_MAX = 2 << 20
"""The largest decompressed batch that is decoded whole. It can take 70 MB as objects."""

_RECORDS_PER_STEP = 256


class _DecodedBatch:
    """A small batch. `nulls` has the numbers of its records without data."""

    def __init__(self, batch: bytes, expanded: ExpandedBatch) -> None:
        self._batch, self._stamp_ms = batch, expanded.stamp_ms
        self._fields = self.keys, data, _, _ = fields_of(expanded)
        self.nulls = [n for n, each in enumerate(data) if each is None] if None in data else []

    def with_only(self, numbers: Sequence[int], deltas: Sequence[int] = ()) -> Steps[bytes]:
        """Return the batch with only these records. See `make_batch` for `deltas`."""
        yield len(self.keys)
        head, every = _head_of(self._batch), list(zip(*self._fields, strict=True))
        records = [every[number] for number in numbers]
        # Consumers recognize an aborted batch by its producer and its transactional flag.
        batch = make_batch(
            records,
            codec=codec_of(self._batch),
            producer=head.producer,
            epoch=head.epoch,
            is_transactional=is_transactional(self._batch),
            deltas=deltas,
        )
        batch = batch if self._stamp_ms is None else stamped(batch, self._stamp_ms)
        if not deltas and open_batch(batch) != records:
            raise AssertionError("a batch was rewritten wrongly")
        return batch


class _LocatedBatch:
    """Like `_DecodedBatch`, for a large batch, once `locate` has run."""

    def __init__(self, batch: bytes, expanded: ExpandedBatch) -> None:
        self._batch, self._expanded = batch, expanded
        self.keys: list[bytes | None] = []
        self.nulls: list[int] = []
        self._times, self._starts, self._ends = array("q"), array("q"), array("q")
        """Each record's relative timestamp, and the range of its key, data and headers."""

    def locate(self) -> Steps[None]:
        """Find the records. Raises BadBatchError if they are malformed."""
        yield from survey_expanded(self._expanded)
        data, end = self._expanded[:2]
        for number in range(self._expanded.records):
            length, at = _read_varint(data, end)
            end = at + length
            since_ms, at = _read_varint(data, at + 1, 64)
            start = _read_varint(data, at)[1]
            length, at = _read_varint(data, start)
            self.keys.append(None if length < 0 else data[at : at + length])
            if _read_varint(data, at + max(0, length))[0] < 0:
                self.nulls.append(number)
            self._times.append(since_ms)
            self._starts.append(start)
            self._ends.append(end)
            if not number % _RECORDS_PER_STEP:
                yield _ITEM_US * _RECORDS_PER_STEP

    def with_only(self, numbers: Sequence[int], deltas: Sequence[int] = ()) -> Steps[bytes]:
        """See `_DecodedBatch`. The batch keeps its base timestamp."""
        data, raw, count = memoryview(self._expanded.data), io.BytesIO(), len(numbers)
        for index, (number, delta) in enumerate(zip(numbers, deltas or range(count), strict=True)):
            prefix = b"\0" + _varint(self._times[number]) + _varint(delta)
            rest = data[self._starts[number] : self._ends[number]]
            raw.writelines((_varint(len(prefix) + len(rest)), prefix, rest))
            if not index % _RECORDS_PER_STEP:
                yield _ITEM_US * _RECORDS_PER_STEP
        head, newest_ms = _head_of(self._batch), self._expanded.stamp_ms
        if newest_ms is None:
            newest_ms = head.first_ms + max(map(self._times.__getitem__, numbers))
        last = deltas[-1] if deltas else count - 1
        after_crc = _AFTER_CRC.pack(
            head.attributes, last, head.first_ms, newest_ms, head.producer, head.epoch, -1, count
        )
        batch = _with_crc(0, after_crc, _compress(codec_of(self._batch), raw.getvalue()))
        if not deltas:
            written = _LocatedBatch(batch, (yield from expand_steps(batch)))
            yield from written.locate()
            if written.keys != [self.keys[number] for number in numbers]:
                raise AssertionError("a batch was rewritten wrongly")
        return batch


RewritableBatch: TypeAlias = _DecodedBatch | _LocatedBatch


def open_for_rewrite(batch: bytes, expanded: ExpandedBatch) -> Steps[RewritableBatch]:
    """Read the keys of a batch. Raises BadBatchError if it is malformed."""
    if len(expanded.data) <= _SMALL_BYTES_MAX:
        return _DecodedBatch(batch, expanded)
    located = _LocatedBatch(batch, expanded)
    yield from located.locate()
    return located
