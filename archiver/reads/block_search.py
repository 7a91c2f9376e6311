"""Finds the rows of a block that partitions' queries need, without decoding all others. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from functools import cache

from corfu.archiver.files.data_file import BlockRows
from corfu.archiver.files.entries import KafkaEntry

from .partition_cursors import PageCursor, PartitionCursor

_ROWS_PER_SEARCH_MIN = 16
"""With fewer rows for each cursor, binary searches cost more than they save."""


def needed_entries(
    block: BlockRows,
    entries_from: Callable[[int], Iterator[KafkaEntry]],
    cursors: Collection[PartitionCursor],
) -> Iterator[KafkaEntry]:
    """Yield, in order, at least the entries that the cursors need. They may finish meanwhile."""
    if len(block.offsets) < _ROWS_PER_SEARCH_MIN * len(cursors):
        yield from entries_from(0)
        return
    entry_at, number = cache(lambda at: next(entries_from(at))), 0
    firsts = {cursor: _first_row(block, entry_at, cursor) for cursor in cursors}
    for cursor in sorted(firsts, key=firsts.__getitem__):
        number = max(number, firsts[cursor])
        for entry in entries_from(number):
            if entry.row.offset >= cursor.high:
                break
            number += 1
            yield entry


def _first_row(
    block: BlockRows, entry_at: Callable[[int], KafkaEntry], cursor: PartitionCursor
) -> int:
    """Return a number of leading rows that a cursor does not need."""
    key, low, high = cursor.key, bisect_left(block.offsets, cursor.low), len(block.offsets)
    if not isinstance(cursor, PageCursor) or cursor.offset <= block.contents.partitions[key].offset:
        return low
    while low < high:
        at = middle = (low + high) // 2
        ends: list[int] = []
        # A row of a shared block may lack the partition.
        while at < high and not ends:
            spans, at = entry_at(at).row.details.spans, at + 1
            ends = [span.end for span in spans if (span.generation, span.partition) == key]
        if ends and max(ends) <= cursor.offset:
            low = at
        else:
            high = middle
    return low
