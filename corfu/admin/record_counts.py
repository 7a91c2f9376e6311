"""Counts the records of each stream in a range of the log exactly, by reading it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from corfu.api.backend import KEPT
from corfu.client.log_client import LogClient
from corfu.errors import ConflictError, MissingCodecError, TrimmedError, WireError
from corfu.formats.batches import ENTRY_EXPANDED_BYTES_MAX
from corfu.formats.compression import EntryCodec, MissingCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES
from corfu.formats.labels import NO_STREAM, batch_labels, decode_columns, summary_of
from corfu.formats.large import is_main, is_part
from corfu.formats.stream_totals import SIZE_ESTIMATED, Totals, add_totals
from corfu.formats.value import Value
from corfu.stream_records import batches_in, checked_parts, expand_counted
from corfu.types import Offset, State, StreamId

_ENTRY_COST, _JUNK_COST, _RECORD_COST = 2000, 20, 10
"""The cost of a read is its size in bytes plus these amounts, which stand for CPU time."""

_LIMIT_REACHED = "the read has reached its limit"


@dataclass(slots=True)
class RangeTotals:
    """The totals of a range of the log.

    Attributes:
        gap: Why they lack some records, of any streams; empty if they are complete.
        unreadable: The number of lost or malformed entries.
        uncounted: The stored size of each stream whose number of records is unknown.
    """

    totals: Totals = field(default_factory=dict)
    gap: str = ""
    unreadable: int = 0
    uncounted: dict[StreamId, int] = field(default_factory=dict)

    @property
    def is_exact(self) -> bool:
        """Whether reading the range would add nothing."""
        return not (self.gap or self.uncounted or any(each[1] for each in self.totals.values()))

    @property
    def read_cost(self) -> int:
        """A lower bound on the cost of reading the range."""
        costs = (
            size + _RECORD_COST * records for _, _, records, size, _, _ in self.totals.values()
        )
        return sum(costs) + sum(self.uncounted.values())


class StreamCount(NamedTuple):
    """Records of one stream in one entry. `size` is the uncompressed size of their values.

    `other_bytes` is the rest of a decompressed Kafka batch, such as its keys and headers.
    """

    stream: StreamId
    records: int
    size: int
    is_exact: bool = True
    other_bytes: int = 0


def stream_runs(value: Value, codec: EntryCodec) -> tuple[tuple[StreamId, int], ...]:
    """Return an entry's (stream, number of stored records) pairs, in order.

    Raises:
        WireError: The labels are malformed.
        MissingCodecError: The pairs are compressed, and this process lacks the codec.
    """
    if not value.headers:
        return ((NO_STREAM, value.record_count),)
    summary = summary_of(value.headers)
    if summary.runs is not None:
        return summary.runs
    columns = codec.columns(value.headers)
    if isinstance(columns, MissingCodec):
        raise MissingCodecError(value.offset, columns.library, columns.dictionary)
    return decode_columns(summary, columns, value.record_count).runs


def count_value(value: Value, codec: EntryCodec) -> Iterator[StreamCount]:
    """Count the records that stream readers receive from an entry. Raises as `stream_runs` does.

    The size is approximate if it takes a codec that this process lacks.
    """
    if labels := batch_labels(value.headers):
        if value.missing is not None:
            yield from (StreamCount(each.stream, each.count, each.size, False) for each in labels)
            return
        for batch, label, indexes in batches_in(value, labels):
            try:
                expanded = expand_counted(value, batch, label.count)
                parts = checked_parts(value, expanded, indexes)
                size = sum(sum(map(len, filter(None, fields[1]))) for _, fields in parts)
            except (MissingCodecError, ConflictError):
                yield StreamCount(label.stream, label.count, label.size, False)
            else:
                yield StreamCount(label.stream, label.count, size, True, len(expanded.data) - size)
        return
    runs, total = stream_runs(value, codec), value.record_count
    if sum(count for _, count in runs) != total:
        raise WireError(f"the labels do not match the entry's {total} records")
    size = value.entry_bytes - ENTRY_HEAD_BYTES - len(value.headers) - RECORD_LENGTH_BYTES * total
    if len(runs) == 1:
        yield StreamCount(runs[0][0], total, size)
    elif value.missing is not None:
        yield from (StreamCount(stream, n, size * n // total, False) for stream, n in runs)
    else:
        lengths = map(len, value.records)
        yield from (StreamCount(stream, n, sum(islice(lengths, n))) for stream, n in runs)


async def scan_kept(log: LogClient, start: int, end: int) -> AsyncGenerator[list[Value], None]:
    """Yield the values of a range, without what the streams' policies have deleted."""
    backend, timeout_s = log.internals.backend, log.settings.timeout_s
    while (start := max(start, backend.known.trim_mark)) < end:
        scan = backend.scan(Offset(start), Offset(end), timeout_s, rules=KEPT)
        # The error means that a start has risen during the scan. A new scan accepts that.
        with suppress(TrimmedError):
            async with aclosing(scan):
                async for values in scan:
                    start = values[-1].offset + 1 if values else start
                    yield values
            return


async def read_totals(
    log: LogClient, offsets: range, cost_max: float, on_progress: Callable[[int], None]
) -> RangeTotals:
    """Count a range until the cost reaches a limit. `on_progress` gets the offset reached.

    Raises:
        UnavailableError: The units or archivers do not reply.
    """
    found, cost = RangeTotals(), 0
    async with aclosing(scan_kept(log, offsets.start, offsets.stop)) as lists:
        async for values in lists:
            for value in values:
                if cost >= cost_max:
                    found.gap = _LIMIT_REACHED
                else:
                    cost += await _add_value(log, found, value, cost_max - cost)
                if found.gap:
                    return found
            if values:
                on_progress(values[-1].offset + 1)
    return found


async def _counts(
    log: LogClient, found: RangeTotals, value: Value, cost_max: float
) -> list[StreamCount]:
    counts, size = [], 0
    for count in count_value(value, log.internals.backend.codec):
        if size > ENTRY_EXPANDED_BYTES_MAX:
            if size >= cost_max:
                found.gap = _LIMIT_REACHED
                break
            await asyncio.sleep(0)
        counts.append(count)
        size += count.size + count.other_bytes
    return counts


async def _add_value(log: LogClient, found: RangeTotals, value: Value, cost_max: float) -> int:
    """Count one offset, and return the cost. An entry that expands too far may leave a gap."""
    if value.state is not State.DATA:
        found.unreadable += value.offset_count if value.state is State.LOST else 0
        return _JUNK_COST
    counts: list[StreamCount] = []
    joined = value
    try:
        joined = await log.joined(value) if is_main(value.headers) else value
        if joined.state is not State.DATA:
            found.unreadable += 1
        elif not is_part(value.headers):
            counts = await _counts(log, found, joined, cost_max)
    except (WireError, ConflictError, MissingCodecError):
        found.unreadable += 1
    for stream, records, size, is_exact, _ in counts:
        flags = 0 if is_exact and not (joined is not value and joined.missing) else SIZE_ESTIMATED
        add_totals(found.totals, [(stream, flags, records, size, value.offset, value.offset)])
    costs = (each.size + each.other_bytes + _RECORD_COST * each.records for each in counts)
    return _ENTRY_COST + max(value.size, sum(costs))
