"""Iteration over a heap."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from typing import TypeVar

T = TypeVar("T", bound=tuple[object, ...])


def ascending(heap: Sequence[T]) -> Iterator[T]:
    """Yield the items of a heap in order, without removing them. It must not change meanwhile."""
    frontier = [(heap[0], 0)] if heap else []
    while frontier:
        item, index = heapq.heappop(frontier)
        yield item
        for child in range(2 * index + 1, min(2 * index + 3, len(heap))):
            heapq.heappush(frontier, (heap[child], child))
