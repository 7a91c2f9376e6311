"""Binary search of the log by entry timestamp, using read functions that the caller supplies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from corfu.client.chain_reader import Value
from corfu.types import Offset, State

_RANGE_OFFSETS = 8
"""So few offsets are read at once; each step of the search would cost as much as all of them."""

_PROBE_RADII = (4, 32, 256, 2048)
"""How far on both sides of the middle is read, step by step, until there is an entry: where a
reach has none, there are few in the next one, however large they are."""

ReadOne = Callable[[Offset], Awaitable[Value]]
ReadRange = Callable[[Offset, Offset], Awaitable[list[Value]]]


async def seek_time(
    start: Offset, end: Offset, wanted_us: int, *, read_one: ReadOne, read_range: ReadRange
) -> Offset:
    """Return an offset of `[start, end]` where timestamps cross `wanted_us`.

    What holds at each step: the last entry known before `start`, if any, is older than wanted,
    and the first known from `end` on is not. An offset without a time (junk, trimmed, lost) says
    nothing, so its neighbours are looked at: ranges that grow, then single offsets in distances
    that double. So a step takes O(log n) reads at most, and one of offsets with entries takes
    one. Where none of these has a time the search ends at `start`, the early side: nothing that
    is wanted lies before it.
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
    """Return the timestamps of the first and the last entry of `[start, end)`.

    None if the offsets near one of the ends hold no entries.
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
    """Return entries of `[start, end)` near its middle, and whether they are all it has."""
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
    return [], False


def _entries(values: list[Value]) -> list[Value]:
    return [value for value in values if value.state is State.DATA]


def _first_from(entries: list[Value], wanted_us: int, end: Offset) -> Offset:
    """Return the offset of the first entry that is not older than wanted, `end` if all are."""
    return next((e.offset for e in entries if e.timestamp_us >= wanted_us), end)
