"""Binary search of the log by entry timestamp, using read functions that the caller supplies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from corfu.formats.value import Value
from corfu.types import Offset, State

_RANGE_OFFSETS = 8
"""A range this small is read in one request, which costs about as much as one search step."""

_PROBE_RADII = (4, 32, 256, 2048)
"""Growing distances to read on both sides of the middle until an entry is found.

If one radius has no entries, the next has few, so a read stays small even if entries are large.
"""

ReadOne = Callable[[Offset], Awaitable[Value]]
ReadRange = Callable[[Offset, Offset], Awaitable[list[Value]]]


async def seek_time(
    start: Offset, end: Offset, wanted_us: int, *, read_one: ReadOne, read_range: ReadRange
) -> Offset:
    """Return an offset in `[start, end]` at which the timestamps cross `wanted_us`.

    Invariant: the last known entry before `start`, if any, is older than the target, and the first
    known entry from `end` on is not. A junk, trimmed or lost offset has no timestamp, so its
    neighbours are probed: first in growing ranges, then as single offsets at doubling distances,
    and last by bisecting for the ends of the gap. A step therefore takes at most O(log n) reads,
    and one read if the offsets hold entries. If no probe finds an entry, the search returns
    `start`, which is safe because no wanted entry lies before it.
    """
    while end - start > _RANGE_OFFSETS:
        found, all_seen = await _near_middle(start, end, read_one, read_range)
        boundary = _first_from(found, wanted_us, end)
        if all_seen:
            return boundary
        if not found:
            return start
        older = [value.offset for value in found if value.offset < boundary]
        start, end = Offset(older[-1] + 1) if older else start, boundary
    if start == end:
        return end
    return _first_from(_entries(await read_range(start, end)), wanted_us, end)


async def span_times(start: Offset, end: Offset, read_range: ReadRange) -> tuple[int, int] | None:
    """Return the timestamps of the first and the last entry in `[start, end)`.

    Returns None if there is no entry near one of the two ends.
    """
    first: list[Value] = []
    last: list[Value] = []
    for radius in _PROBE_RADII:
        if not first:
            first = _entries(await read_range(start, Offset(min(end, start + radius))))
        if not last:
            last = _entries(await read_range(Offset(max(start, end - radius)), end))
    return (first[0].timestamp_us, last[-1].timestamp_us) if first and last else None


async def _near_middle(
    start: Offset, end: Offset, read_one: ReadOne, read_range: ReadRange
) -> tuple[list[Value], bool]:
    """Return entries near the middle of `[start, end)`, and whether it has no others."""
    middle = Offset((start + end) // 2)
    value = await read_one(middle)
    if value.state is State.DATA:
        return [value], False
    for radius in _PROBE_RADII:
        first, last = Offset(max(start, middle - radius)), Offset(min(end, middle + radius))
        found = _entries(await read_range(first, last))
        if found or (first, last) == (start, end):
            return found, (first, last) == (start, end)
    distance = 2 * _PROBE_RADII[-1]
    while middle + distance < end or middle - distance >= start:
        for offset in (middle + distance, middle - distance):
            if not start <= offset < end:
                continue
            known = await read_one(Offset(offset))
            if known.state is State.DATA:
                return [known], False
        distance *= 2
    # The gap that an epoch change leaves can be far longer than the entries on both sides of it.
    for outside in (start - 1, end):
        if (known_edge := await _edge_of_gap(middle, outside, read_one)) is not None:
            return [known_edge], False
    return [], False


async def _edge_of_gap(inside: int, outside: int, read_one: ReadOne) -> Value | None:
    """Bisect for an entry next to the gap around `inside`, in the direction of `outside`."""
    nearest = None
    while abs(outside - inside) > 1:
        value = await read_one(Offset((inside + outside) // 2))
        if value.state is State.DATA:
            outside, nearest = value.offset, value
        else:
            inside = value.offset
    return nearest


def _entries(values: list[Value]) -> list[Value]:
    return [value for value in values if value.state is State.DATA]


def _first_from(entries: list[Value], wanted_us: int, end: Offset) -> Offset:
    """Return the offset of the first entry not older than `wanted_us`, or `end` if none."""
    return next((e.offset for e in entries if e.timestamp_us >= wanted_us), end)
