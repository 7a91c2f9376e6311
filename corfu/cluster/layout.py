"""The layout: the configuration of one epoch, which maps each offset to a chain.

A layout is what the CORFU paper calls a projection (NSDI 2012, section 3.2). The sequencer's state
machine uses the functions here to decide whether a proposed layout is a valid successor.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter

import xxhash
from msgspec import Struct
from msgspec.structs import replace

from corfu.formats import schema
from corfu.types import (
    OFFSET_MAX,
    Address,
    Ballot,
    ClusterId,
    Epoch,
    Incarnation,
    Offset,
    Range,
    ReplicaId,
    SyncMode,
    UnitId,
)

_START = attrgetter("start")


class Unit(Struct, frozen=True):
    """A storage unit: its id, the incarnation of its data folder, and its address.

    The address is always numeric, so that appends never wait for DNS. A returning unit causes a new
    epoch, which lists its new address.
    """

    id: UnitId
    incarnation: Incarnation
    address: Address


class Replica(Struct, frozen=True):
    """A sequencer replica: its id, the incarnation of its data folder, and its address.

    The address may be a host name, because only DNS can locate the replicas after all of them have
    moved.
    """

    id: ReplicaId
    incarnation: Incarnation
    address: Address


class Leader(Struct, frozen=True):
    """The process that may grant tokens in an epoch: the one that won exactly this ballot."""

    replica: ReplicaId
    ballot: Ballot


class Segment(Struct, frozen=True):
    """An offset range `[start, end)` and its chains. `end` is None for the open segment.

    A chain lists unit ids from head to tail unit. An empty chain in a closed segment was abandoned,
    and its untrimmed offsets are LOST. A closed segment without any chain was skipped by a restore
    or a promotion: all its offsets hold junk, which no unit stores.
    """

    start: Offset
    end: Offset | None
    chains: tuple[tuple[UnitId, ...], ...]

    @property
    def is_skipped(self) -> bool:
        """Whether a restore or a promotion has skipped these offsets."""
        return not self.chains and self.end is not None

    def holds(self, offset: Offset) -> bool:
        """Return True if `offset` is in this segment."""
        return self.start <= offset and (self.end is None or offset < self.end)

    def chain_of(self, offset: Offset) -> tuple[UnitId, ...]:
        """Return the chain of an offset in this segment, or () if it has none.

        The chain index is the absolute offset modulo the number of chains, so merging adjacent
        segments with equal chains moves no offset to another chain.
        """
        return self.chains[offset % len(self.chains)] if self.chains else ()


class Layout(Struct, frozen=True):
    """The configuration of one epoch. It is immutable, and activated at most once.

    `first_offset` is T, the epoch's first offset: its tokens are at or above T, and Writes below T
    are refused. `replicas` lists the sequencer replicas. `min_replicas`, in contrast, is the
    minimum number of units that a chain needs to accept appends.
    """

    cluster: ClusterId
    epoch: Epoch
    first_offset: Offset
    leader: Leader
    replicas: tuple[Replica, ...]
    units: tuple[Unit, ...]
    sync: SyncMode
    min_replicas: int
    segments: tuple[Segment, ...]

    def segment_of(self, offset: Offset) -> Segment:
        """Return the segment that contains `offset`. Every offset has one."""
        # Nearly every request is for the open segment.
        if (last := self.segments[-1]).start <= offset:
            return last
        count = bisect_right(self.segments, offset, key=_START)
        assert count, f"offset {offset} lies below the first segment"
        return self.segments[count - 1]

    def stride_end(self, offset: Offset) -> Offset:
        """Return the next offset at which the number of chains changes, or else `OFFSET_MAX`."""
        stride = len(self.segment_of(offset).chains)
        later = (each for each in self.segments if each.start > offset)
        return next((each.start for each in later if len(each.chains) != stride), OFFSET_MAX)

    @property
    def open_segment(self) -> Segment:
        """The last segment, which receives new entries."""
        return self.segments[-1]

    @property
    def skipped(self) -> tuple[Range, ...]:
        """The skipped ranges, ascending. They are too long to examine offset by offset."""
        every = Range(Offset(0), OFFSET_MAX)
        return tuple(overlap(each, every) for each in self.segments if each.is_skipped)

    def unskipped(self, start: Offset, end: Offset) -> list[Range]:
        """Return the parts of `[start, end)` that were not skipped."""
        return without_ranges(Range(start, end), self.skipped)

    def count_unskipped(self, start: Offset, end: Offset) -> int:
        """Return the number of offsets in `[start, end)` that were not skipped."""
        return sum(part.end - part.start for part in self.unskipped(start, end))

    def chain_of(self, offset: Offset) -> tuple[Unit, ...]:
        """Return the units of an offset's chain, head first, or () if it has none."""
        return tuple(map(self.unit, self.segment_of(offset).chain_of(offset)))

    def unit(self, id_: UnitId) -> Unit:
        """Return the unit with this id. Raises KeyError if there is none."""
        for unit in self.units:
            if unit.id == id_:
                return unit
        raise KeyError(id_)

    def replica(self, id_: ReplicaId) -> Replica:
        """Return the replica with this id. Raises KeyError if there is none."""
        for replica in self.replicas:
            if replica.id == id_:
                return replica
        raise KeyError(id_)

    def chains_from(self, from_offset: Offset) -> list[tuple[UnitId, ...]]:
        """Return the chains of all segments that extend above `from_offset`."""
        return [
            chain
            for segment in self.segments
            if segment.end is None or segment.end > from_offset
            for chain in segment.chains
        ]

    def chain_units(self, from_offset: Offset) -> tuple[Unit, ...]:
        """Return the units in the chains of all segments that extend above `from_offset`."""
        ids = {id_ for chain in self.chains_from(from_offset) for id_ in chain}
        return tuple(unit for unit in self.units if unit.id in ids)

    def units_of(self, start: Offset, end: Offset) -> set[UnitId]:
        """Return the units whose chains contain an offset in `[start, end)`."""
        found: set[UnitId] = set()
        for segment in self.segments:
            first, last = overlap(segment, Range(start, end))
            for offset in range(first, min(last, first + len(segment.chains))):
                found.update(segment.chain_of(Offset(offset)))
        return found

    def digest(self) -> int:
        """Return the xxh3_64 of the canonical encoding. Equal layouts have equal digests."""
        return xxhash.xxh3_64_intdigest(schema.pack(self))


def merged(segments: tuple[Segment, ...]) -> tuple[Segment, ...]:
    """Merge adjacent segments with equal chains, and drop empty ones. No offset changes chain."""
    result: list[Segment] = []
    for segment in segments:
        if segment.end is not None and segment.end == segment.start:
            continue
        # An open segment without chains only refuses appends, so it is not part of a skip.
        is_equal = bool(result) and result[-1].chains == segment.chains
        if is_equal and result[-1].is_skipped == segment.is_skipped:
            result[-1] = Segment(result[-1].start, segment.end, segment.chains)
        else:
            result.append(segment)
    return tuple(result)


def with_skip(
    segments: Sequence[Segment], skipped: Range, *, is_lost: bool = False
) -> tuple[Segment, ...]:
    """Cut a skipped or lost range out of the open segment, whose chains continue after it."""
    *closed, last = segments
    assert last.start <= skipped.start <= skipped.end
    before, after = replace(last, end=skipped.start), replace(last, start=skipped.end)
    gap = Segment(*skipped, ((),) * len(last.chains) if is_lost else ())
    return merged((*closed, before, gap, after))


def segments_in(segments: Sequence[Segment], start: Offset, end: Offset) -> Sequence[Segment]:
    """Return those of some adjacent segments that overlap the non-empty range `[start, end)`."""
    first = bisect_right(segments, start, key=_START)
    if first and segments[first - 1].holds(start):
        first -= 1
    return segments[first : bisect_left(segments, end, key=_START)]


def overlap(segment: Segment, offsets: Range) -> Range:
    """Return the part of `offsets` that lies in `segment` (possibly empty)."""
    end = offsets.end if segment.end is None else min(offsets.end, segment.end)
    start = max(offsets.start, segment.start)
    return Range(start, max(start, end))


def without_ranges(offsets: Range, omitted: Sequence[Range]) -> list[Range]:
    """Return the non-empty parts of `offsets` outside some ascending ranges."""
    starts = [offsets.start, *(max(each.end, offsets.start) for each in omitted)]
    ends = [*(min(each.start, offsets.end) for each in omitted), offsets.end]
    return [Range(start, end) for start, end in zip(starts, ends, strict=True) if start < end]


def problems(layout: Layout) -> list[str]:
    """Return the structural problems of a layout, or [] if it is well-formed."""
    found: list[str] = []
    ids = [unit.id for unit in layout.units]
    if len(set(ids)) != len(ids):
        found.append("a unit is listed twice")
    if not layout.segments or layout.segments[0].start != 0:
        found.append("the first segment does not start at 0")
    if layout.segments and layout.segments[-1].end is not None:
        found.append("the last segment is not open")
    for before, after in zip(layout.segments, layout.segments[1:], strict=False):
        if before.end != after.start:
            found.append(f"a gap or overlap at {after.start}")
    for segment in layout.segments:
        if segment.end is not None and segment.end <= segment.start:
            found.append(f"the segment at {segment.start} is empty")
        members = [id_ for chain in segment.chains for id_ in chain]
        if len(set(members)) != len(members):
            found.append(f"a unit stands in two places of the segment at {segment.start}")
        found.extend(f"unit {id_} is not listed" for id_ in members if id_ not in ids)
    return found


def join_ranges(ranges: list[Range]) -> tuple[Range, ...]:
    """Return the union of `ranges`: ascending, and neither overlapping nor adjacent."""
    joined: list[Range] = []
    for found in sorted(ranges):
        if joined and found.start <= joined[-1].end:
            joined[-1] = Range(joined[-1].start, max(joined[-1].end, found.end))
        else:
            joined.append(found)
    return tuple(joined)
