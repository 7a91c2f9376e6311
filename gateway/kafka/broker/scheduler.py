"""The scheduler, which limits the work that clients cause in one turn of the event loop.

Each client has a `WorkBudget`, to which code that works for the client charges estimated costs. An
ordinary request fits in the client's allowance. A client that exhausts its budget waits for a time
slice, and the scheduler grants one slice per turn, round robin. All costs also count towards the
gateway's `TurnBudget`, so that the length of a turn does not grow with the number of clients.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from itertools import islice
from typing import TypeVar

from corfu.core.steps import Steps
from corfu.gateway.core.turn_budget import TurnBudget

T = TypeVar("T")
R = TypeVar("R")

ALLOWANCE_US = 500
"""The work that a client may cause without waiting, each time that its budget is refilled."""

SLICE_US = 2000
"""The work in one time slice. A step that costs more takes a whole slice."""

TURN_US = 12_000
"""The work of all clients in one turn. Beyond it, even requests that were admitted wait."""

LONG_JOBS_MAX = 2
"""Limit on suspended computations that have used a whole slice. Each may hold 64 MiB or more."""


class SliceScheduler(TurnBudget):
    """Grants time slices to the clients of one gateway, in the order in which they ask."""

    def __init__(self) -> None:
        super().__init__()
        self.long_jobs = asyncio.Semaphore(LONG_JOBS_MAX)
        self._waiting: deque[asyncio.Future[None]] = deque()

    def next_slice(self) -> asyncio.Future[None]:
        """Return a future that resolves when the caller may use a time slice."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._grant)
        self._waiting.append(loop.create_future())
        return self._waiting[-1]

    def _grant(self) -> None:
        self._schedule_turn()
        if not (first := self._waiting.popleft()).cancelled():
            first.set_result(None)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._grant)


class WorkBudget:
    """The work that one client, or one background task, may still cause before it must wait."""

    __slots__ = ("_left_us", "_scheduler")

    def __init__(self, scheduler: SliceScheduler) -> None:
        self._scheduler = scheduler
        self._left_us = ALLOWANCE_US

    def refill(self) -> None:
        """Restore the allowance. Call this when new input has arrived from the client."""
        self._left_us = max(self._left_us, ALLOWANCE_US)

    def try_spend(self, cost_us: int) -> bool:
        """Charge a cost and return True, or return False if the budget or the turn is used up."""
        scheduler = self._scheduler
        if cost_us > self._left_us or scheduler.spent_us >= TURN_US:
            return False
        self._left_us -= cost_us
        scheduler.spent_us += cost_us
        return True

    def charge(self, cost_us: int) -> None:
        """Charge the cost of short work that is already done."""
        self._left_us = max(self._left_us - cost_us, 0)
        self._scheduler.spent_us += cost_us

    async def spend(self, cost_us: int) -> None:
        """Charge a cost, after waiting for a time slice or a later turn if necessary."""
        if self.try_spend(cost_us):
            return
        if cost_us > self._left_us:
            await self._scheduler.next_slice()
            self._left_us = SLICE_US
        else:
            await self._scheduler.wait("suspended")
        self.charge(cost_us)

    async def paced(self, items: Iterable[T], cost_us: int) -> AsyncIterator[T]:
        """Yield items, and charge `cost_us` for each. They must not change during the iteration."""
        for item in items:
            await self.spend(cost_us)
            yield item

    async def collect(self, items: Iterable[T], cost_us: int) -> list[T]:
        """Return the items of a lazy iterable, and charge `cost_us` for computing each."""
        iterator, count = iter(items), max(1, SLICE_US // cost_us)
        collected: list[T] = []
        while chunk := list(islice(iterator, count)):
            collected += chunk
            await self.spend(cost_us * len(chunk))
        return collected

    async def count(self, keys: Iterable[T]) -> Counter[T]:
        """Return how often each key of a lazy iterable occurs, and charge 1 us for each."""
        iterator, counts = iter(keys), Counter[T]()
        while chunk := list(islice(iterator, SLICE_US)):
            counts.update(chunk)
            await self.spend(len(chunk))
        return counts

    async def gather(
        self, work: Callable[[T], Coroutine[object, object, R]], items: Iterable[T], cost_us: int
    ) -> list[R]:
        """Run `work` on all items concurrently, and charge `cost_us` for starting each."""
        tasks = [asyncio.create_task(work(item)) async for item in self.paced(items, cost_us)]
        return await asyncio.gather(*tasks)

    async def run(self, steps: Steps[T]) -> T:
        """Run a computation that holds little memory, in as many time slices as it needs."""
        try:
            while True:
                if not self.try_spend(cost_us := next(steps)):
                    await self.spend(cost_us)
        except StopIteration as end:
            result: T = end.value
            return result

    async def run_limited(self, steps: Steps[T]) -> T:
        """Like `run`, for a computation whose memory grows with its cost; see `LONG_JOBS_MAX`."""
        return await self._resume(steps, 0)

    def start(self, steps: Steps[T]) -> T | asyncio.Task[T]:
        """Like `run_limited`, but return the result, or a task if the budget does not suffice.

        An exception is raised either here or by the task.
        """
        try:
            while self.try_spend(cost_us := next(steps)):
                pass
        except StopIteration as end:
            result: T = end.value
            return result
        return asyncio.get_running_loop().create_task(self._resume(steps, cost_us))

    def start_all(self, jobs: Iterator[Steps[None]]) -> asyncio.Task[None] | None:
        """Run computations in order. Return None, or a task for those that exceed the budget.

        Unlike one long computation, these let other clients' long computations run between them.
        """
        for steps in jobs:
            if (first := self.start(steps)) is not None:
                return asyncio.get_running_loop().create_task(self._run_all(first, jobs))
        return None

    async def _run_all(self, first: asyncio.Task[None], others: Iterator[Steps[None]]) -> None:
        await first
        for steps in others:
            await self.run_limited(steps)

    async def _resume(self, steps: Steps[T], cost_us: int) -> T:
        spent_us, is_long = 0, False
        try:
            while True:
                spent_us += cost_us
                if spent_us > SLICE_US and not is_long:
                    is_long = await self._scheduler.long_jobs.acquire()
                if not self.try_spend(cost_us):
                    await self.spend(cost_us)
                cost_us = next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            if is_long:
                self._scheduler.long_jobs.release()
