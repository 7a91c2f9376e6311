"""Runs of a partition's consecutive small batches, which a Fetch reads, caches and sends as one.

The cost of a backlog then depends on its bytes, and hardly on its number of batches. No I/O.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, groupby
from operator import attrgetter
from typing import cast

from msgspec import Struct

from corfu.fastpath import native
from corfu.formats.batches import BATCH_HEAD_BYTES, copy_at_offset, is_transactional
from corfu.formats.value import Value
from corfu.gateway.kafka.state.partitions import BatchExtent, Extent
from corfu.types import Offset

_OFFSET, _END, _SIZE = attrgetter("offset"), attrgetter("end"), attrgetter("size")

JoinedBatches = tuple[bytes | memoryview, bool]
"""Batches with their Kafka offsets, and whether any of them may belong to a transaction."""


class BatchRun(Struct, gc=False):
    """At least two batches of an index page. `offset`, `end` and `at` are as in an extent.

    Attributes:
        bounds: The position of each batch among the joined batches, and the end of the last.
        is_split: True if a read has omitted a batch, so that they must be read one by one.
    """

    offset: int
    end: int
    at: Offset
    size: int
    batches: Sequence[BatchExtent]
    bounds: Sequence[int]
    is_split: bool = False

    def select(self, offset: int, end: int, bytes_max: int) -> range:
        """Return the indexes of the batches from the one that contains `offset` on.

        Those after the first start below `end`, and stay within `bytes_max` in total.
        """
        assert offset < self.end
        first = bisect_right(self.batches, offset, key=_END)
        fitting = bisect_right(self.bounds, self.bounds[first] + bytes_max) - 1
        stop = min(fitting, bisect_left(self.batches, end, key=_OFFSET))
        return range(first, max(stop, first + 1))

    def size_of(self, indexes: range) -> int:
        """Return the total size of some batches."""
        return self.bounds[indexes.stop] - self.bounds[indexes.start]


def group_into_runs(extents: Sequence[Extent], bytes_max: int) -> list[Extent | BatchRun]:
    """Return a page's extents, with runs of at most `bytes_max` in place of their batches."""
    grouped: list[Extent | BatchRun] = []
    for kind, group in groupby(extents, type):
        if kind is BatchExtent:
            grouped += _runs_of(cast("list[BatchExtent]", list(group)), bytes_max)
        else:
            grouped += group
    return grouped


def _runs_of(batches: list[BatchExtent], bytes_max: int) -> list[Extent | BatchRun]:
    runs: list[Extent | BatchRun] = []
    totals, first = list(accumulate(map(_SIZE, batches), initial=0)), 0
    while first < len(batches):
        stop = max(bisect_right(totals, totals[first] + bytes_max) - 1, first + 1)
        if stop == first + 1:
            runs.append(batches[first])
        else:
            own, last = batches[first:stop], batches[stop - 1]
            bounds = list(accumulate(map(_SIZE, own), initial=0))
            runs.append(BatchRun(own[0].offset, last.end, last.at, bounds[-1], own, bounds))
        first = stop
    return runs


def join_batches(
    batches: Sequence[BatchExtent], value_at: Callable[[Offset], Value | None]
) -> JoinedBatches | None:
    """Copy batches from their whole or partial entries. Return None if any is not there."""
    join = _join_batches if (module := native()) is None else module.join_batches
    return join(batches, value_at)


def _join_batches(
    batches: Sequence[BatchExtent], value_at: Callable[[Offset], Value | None]
) -> JoinedBatches | None:
    copies: list[bytes] = []
    for extent in batches:
        value = value_at(extent.at)
        batch = None if value is None else value.record_at(extent.index)
        if batch is None or not BATCH_HEAD_BYTES <= len(batch) == extent.size:
            return None
        copies.append(copy_at_offset(batch, extent.offset))
    return b"".join(copies), any(map(is_transactional, copies))
