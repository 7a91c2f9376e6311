"""Mapping between a segment's chains and the offsets that they store. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from corfu.cluster.layout import Layout, Segment, Unit
from corfu.types import Offset


class ChainSpan(Struct, frozen=True):
    """One chain of one segment in one layout, which stores every `stride`-th offset."""

    layout: Layout
    segment: Segment
    index: int
    units: tuple[Unit, ...]

    @property
    def stride(self) -> int:
        """Distance between consecutive offsets of this chain."""
        return len(self.segment.chains)

    @property
    def head(self) -> Unit:
        """The first unit of the chain, which decides each offset's value."""
        return self.units[0]

    @property
    def tail_unit(self) -> Unit:
        """The last unit of the chain, which serves reads."""
        return self.units[-1]

    def first_from(self, offset: Offset) -> Offset:
        """Return the chain's first offset at or above `offset`."""
        return Offset(offset + (self.index - offset) % self.stride)

    def offsets(self, start: Offset, end: Offset) -> range:
        """Return the chain's offsets in `[start, end)`."""
        return range(self.first_from(start), end, self.stride)

    def to_ranges(self, offsets: Iterable[Offset]) -> list[tuple[Offset, Offset]]:
        """Group ascending offsets into ranges `(start, end)` of consecutive chain offsets."""
        result: list[tuple[Offset, Offset]] = []
        for offset in offsets:
            end = Offset(offset + 1)
            if result and offset - (result[-1][1] - 1) == self.stride:
                result[-1] = (result[-1][0], end)
            else:
                result.append((offset, end))
        return result


def spans_of(layout: Layout, segment: Segment) -> list[ChainSpan]:
    """Return a span for each chain of a segment. The span of an abandoned chain has no units."""
    return [
        ChainSpan(layout, segment, index, tuple(layout.unit(id_) for id_ in chain))
        for index, chain in enumerate(segment.chains)
    ]
