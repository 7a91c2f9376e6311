"""The limit on the work that all clients of a gateway start in one turn of the event loop.

The gateway's own heartbeats, replay and requests to the log are never charged, so they run in every
turn. Each of them takes several turns, and turns must therefore stay far shorter than the lease.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import TypeVar

from corfu.core.steps import Steps

T = TypeVar("T")

ADMISSION_US = 100
"""Estimated cost of starting or resuming a client's work, in addition to what that work charges."""

_ADMITTED_US_MAX = 4000
"""A turn that has been charged this much admits no further work."""

_SLOW_TURN_S = 0.05
"""A full turn that takes longer halves the limit: replay needs the time, or the machine is slow."""


class TurnBudget:
    """Admits work until a turn is full, and queues the rest for later turns.

    Each kind of work has a FIFO queue, and the queues are served round robin. A Produce request
    therefore does not wait behind thousands of Fetch requests.

    Attributes:
        spent_us: The estimated cost of this turn. Under a light load it also includes earlier
            turns, because resetting it takes a callback.
    """

    def __init__(self) -> None:
        self.spent_us = 0
        self._limit_us = _ADMITTED_US_MAX
        self._queues: dict[Hashable, OrderedDict[Callable[[], None], None]] = {}
        self._scheduled_at: float | None = None

    def admit(self, kind: Hashable, resume: Callable[[], None]) -> bool:
        """Return True if work may start now. Otherwise `resume` is called when it may."""
        if self._try_admit():
            return True
        self.defer(kind, resume)
        return False

    def defer(self, kind: Hashable, resume: Callable[[], None]) -> None:
        """Call `resume` from its queue, when a turn has room. A callback is queued only once."""
        if kind not in self._queues:
            self._queues[kind] = OrderedDict()
        self._queues[kind][resume] = None
        self._schedule_turn()

    async def wait(self, kind: Hashable) -> None:
        """Return when work may start, which may be immediately."""
        if not self._try_admit():
            admitted = asyncio.Event()
            self.defer(kind, admitted.set)
            await admitted.wait()

    async def run(self, kind: Hashable, steps: Steps[T]) -> T:
        """Run a computation of work that was admitted, and suspend it whenever a turn is full."""
        admitted_us = ADMISSION_US
        try:
            while True:
                self.spent_us += (cost_us := next(steps))
                admitted_us -= cost_us
                if admitted_us < 0 and self.spent_us >= self._limit_us:
                    await self.wait(kind)
                    admitted_us = ADMISSION_US
        except StopIteration as end:
            result: T = end.value
            return result

    def _try_admit(self) -> bool:
        if self._queues or self.spent_us >= self._limit_us:
            return False
        self.spent_us += ADMISSION_US
        if 2 * self.spent_us >= self._limit_us:
            self._schedule_turn()
        return True

    def _schedule_turn(self) -> None:
        if self._scheduled_at is None:
            loop = asyncio.get_running_loop()
            self._scheduled_at = loop.time()
            loop.call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        assert self._scheduled_at is not None
        if asyncio.get_running_loop().time() - self._scheduled_at > _SLOW_TURN_S:
            self._limit_us = max(self._limit_us // 2, ADMISSION_US)
        else:
            self._limit_us = min(self._limit_us + ADMISSION_US, _ADMITTED_US_MAX)
        self.spent_us, self._scheduled_at, queues = 0, None, self._queues
        if queues:
            self._schedule_turn()
        while queues and self.spent_us < self._limit_us:
            queue = queues.pop(kind := next(iter(queues)))
            resume, _ = queue.popitem(last=False)
            if queue:
                queues[kind] = queue
            self.spent_us += ADMISSION_US
            resume()
