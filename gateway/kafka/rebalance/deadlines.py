"""The deadlines of a group's members."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Iterator

_STALE_MIN = 16


class Deadlines:
    """A deadline for each of some member ids. Finding the expired ones visits no others."""

    def __init__(self, member_ids: Iterable[str] = (), deadline: float = 0.0) -> None:
        self._by_member = dict.fromkeys(member_ids, deadline)
        self._heap: list[tuple[float, str]] = []
        """It also has the deadlines that were replaced or discarded since the last rebuild."""
        self._rebuild_heap()

    def __contains__(self, member_id: str) -> bool:
        return member_id in self._by_member

    def __iter__(self) -> Iterator[str]:
        return iter(self._by_member)

    def __setitem__(self, member_id: str, deadline: float) -> None:
        self._by_member[member_id] = deadline
        heapq.heappush(self._heap, (deadline, member_id))
        if len(self._heap) > 2 * len(self._by_member) + _STALE_MIN:
            self._rebuild_heap()

    @property
    def earliest(self) -> float:
        """A time before which no deadline passes."""
        return self._heap[0][0] if self._heap else math.inf

    def discard(self, member_id: str) -> None:
        """Remove a member's deadline, if it has one."""
        self._by_member.pop(member_id, None)

    def pop_expired(self, now: float) -> list[str]:
        """Remove the deadlines that have passed, and return their members."""
        expired = []
        while self._heap and self._heap[0][0] <= now:
            deadline, member_id = heapq.heappop(self._heap)
            if self._by_member.get(member_id) == deadline:
                del self._by_member[member_id]
                expired.append(member_id)
        return expired

    def _rebuild_heap(self) -> None:
        self._heap = [(deadline, member_id) for member_id, deadline in self._by_member.items()]
        heapq.heapify(self._heap)
