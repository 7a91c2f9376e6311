"""The deadlines of the append calls that Python handles, behind one timer."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable

from corfu.client.appends.packing import Call

_KEPT_MIN = 1024


class CallDeadlines:
    """Reports each call that has not completed by its deadline."""

    def __init__(self, now: Callable[[], float], expire: Callable[[Call], None]) -> None:
        """`now` is the clock of the deadlines, and `expire` must fail the call."""
        self._now = now
        self._expire = expire
        self._heap: list[tuple[float, int, Call]] = []
        self._added = 0
        self._kept_max = _KEPT_MIN
        self._timer: asyncio.TimerHandle | None = None

    def add(self, call: Call) -> None:
        """Start to watch a call."""
        self._added += 1
        heap = self._heap
        heapq.heappush(heap, (call.deadline, self._added, call))
        if len(heap) > self._kept_max:
            # Most of these calls completed long before their deadline. Pruning each time the heap
            # doubles keeps the amortized cost per call constant.
            heap[:] = [item for item in heap if not item[2].future.done()]
            heapq.heapify(heap)
            self._kept_max = max(_KEPT_MIN, 2 * len(heap))
        if heap and (self._timer is None or heap[0][2] is call):
            self._set_timer()

    def cancel(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self) -> None:
        self.cancel()
        if self._heap:
            delay = max(0.0, self._heap[0][0] - self._now())
            self._timer = asyncio.get_running_loop().call_later(delay, self._expire_due)

    def _expire_due(self) -> None:
        now = self._now()
        self._timer = None
        while self._heap and self._heap[0][0] <= now:
            call = heapq.heappop(self._heap)[2]
            if not call.future.done():
                self._expire(call)
        self._set_timer()
