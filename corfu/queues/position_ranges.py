"""Half-open ranges of positions."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.types import Position

Range = tuple[Position, Position]


def position_after(position: Position) -> Position:
    """Return the lowest position above this one."""
    return Position(position.offset, position.index + 1)


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """Return the union of some ranges, as ranges in ascending order that do not touch."""
    merged: list[Range] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end)
        else:
            merged.append((start, end))
    return merged
