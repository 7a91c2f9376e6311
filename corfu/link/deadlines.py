"""A deadline heap with lazy deletion, which is cheap if most items finish before they are due."""

from __future__ import annotations

import heapq
from typing import Generic, TypeVar


class Scheduled:
    """Base class of the items in a `DeadlineHeap`.

    `due` is the item's deadline. `scheduled` is the time of its heap entry, which may be earlier,
    or None if it has no entry. An item that is `done` is dropped when it reaches the top of the
    heap.
    """

    __slots__ = ("done", "due", "scheduled")

    def __init__(self) -> None:
        self.done = False
        self.due = 0.0
        self.scheduled: float | None = None


T = TypeVar("T", bound=Scheduled)


class DeadlineHeap(Generic[T]):
    """Min-heap of items with one deadline each. Postponing a deadline needs no heap operation."""

    __slots__ = ("_heap", "_pushes")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, T]] = []
        self._pushes = 0

    def set(self, item: T, due: float) -> None:
        """Set the deadline of `item` to `due`, replacing its previous deadline."""
        item.due = due
        if item.scheduled is None or due < item.scheduled:
            item.scheduled = due
            # The counter breaks ties in insertion order.
            self._pushes += 1
            heapq.heappush(self._heap, (due, self._pushes, item))

    @property
    def deadline(self) -> float | None:
        """The earliest deadline, or None if there is none."""
        heap = self._heap
        while heap:
            when, _, item = heap[0]
            if not item.done and item.scheduled == when and item.due <= when:
                return when
            heapq.heappop(heap)
            if not item.done and item.scheduled == when:
                item.scheduled = None
                self.set(item, item.due)
        return None

    def pop(self, now: float) -> T | None:
        """Remove and return the next item that is due at `now`, or None if there is none."""
        deadline = self.deadline
        if deadline is None or deadline > now:
            return None
        item = heapq.heappop(self._heap)[2]
        item.scheduled = None
        return item
