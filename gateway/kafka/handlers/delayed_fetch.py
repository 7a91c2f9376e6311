"""Runs Fetch requests without a task or a timer for each.

Most requests are answered at once, or only wait for a record. A task would delay their responses by
turns of the event loop, and cost about as much as the rest of their handling.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Protocol

from corfu.gateway.kafka.broker.scheduler import SliceScheduler, WorkBudget
from corfu.gateway.kafka.messages import FetchResponse

FetchSteps = Generator[int | Callable[[], Awaitable[None]] | None, None, None]
"""Like `Steps`, but it may also yield a function to await, or None to wait for `wake`."""

_TICK_MS, _ROUNDED_WAIT_MS_MIN = 25, 250
"""Waits of at least this length end at the previous tick, so that idle consumers share timers."""


class WaitingFetch(Protocol):
    """A request in progress, as its session and its timer see it.

    Attributes:
        is_expired: Whether the time that was passed to `FetchTimers.start` has come.
    """

    is_expired: bool

    def wake(self) -> None:
        """Stop waiting, because a partition has changed or the time has come."""

    def cancel(self) -> None:
        """End the request without a response."""


class DelayedFetch:
    """The execution of one Fetch request, a `WaitingFetch`. Its steps complete `response`."""

    __slots__ = (
        "_is_waiting",
        "_loop",
        "_scheduler",
        "_steps",
        "_task",
        "budget",
        "is_expired",
        "response",
    )

    def __init__(
        self, loop: asyncio.AbstractEventLoop, scheduler: SliceScheduler, budget: WorkBudget
    ) -> None:
        self.response: asyncio.Future[FetchResponse] = loop.create_future()
        self.is_expired = self._is_waiting = False
        self._loop, self._scheduler, self.budget = loop, scheduler, budget
        self._task: asyncio.Task[None] | None = None

    def start(self, steps: FetchSteps) -> None:
        """Run the steps, at once as far as they need not wait."""
        self._steps = steps
        self._resume()

    def wake(self) -> None:
        """Continue in a later turn of the event loop, if the steps have yielded None."""
        if self._is_waiting:
            self._is_waiting = False
            self._loop.call_soon(self._admit)

    def wake_soon(self) -> None:
        """Like `wake`, for steps that are about to yield None."""
        self._loop.call_soon(self._admit)

    def cancel(self) -> None:
        """Run no further step."""
        self.response.cancel()
        self._steps.close()
        if self._task is not None:
            self._task.cancel()

    def _admit(self) -> None:
        if self._scheduler.admit(DelayedFetch, self._resume_refilled):
            self._resume_refilled()

    def _resume_refilled(self) -> None:
        self._is_waiting = False
        self.budget.refill()
        self._resume()

    def _resume(self) -> None:
        try_spend = self.budget.try_spend
        try:
            for step in self._steps:
                if step is None:
                    self._is_waiting = True
                    return
                if not (isinstance(step, int) and try_spend(step)):
                    work = partial(self.budget.spend, step) if isinstance(step, int) else step
                    self._task = self._loop.create_task(self._resume_after(work))
                    return
        except Exception as error:
            if self.response.done():
                raise
            self.response.set_exception(error)

    async def _resume_after(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:  # noqa: BLE001 - the connection logs it and closes
            self._steps.close()
            self.response.set_exception(error)
        else:
            self._resume()


class FetchTimers:
    """The timers of waiting requests. Requests with equal deadlines share one."""

    def __init__(self, loop: asyncio.AbstractEventLoop, now: Callable[[], float]) -> None:
        self._loop, self._now = loop, now
        self._timers: dict[float, tuple[asyncio.TimerHandle, dict[WaitingFetch, None]]] = {}

    def deadline(self, wait_ms: int) -> float:
        """Return the end of a wait of at most this length."""
        end_ms = self._now() * 1000 + wait_ms
        return (end_ms if wait_ms < _ROUNDED_WAIT_MS_MIN else end_ms // _TICK_MS * _TICK_MS) / 1000

    def start(self, fetch: WaitingFetch, deadline: float) -> None:
        """Set `fetch.is_expired` and wake it at the deadline."""
        if (timer := self._timers.get(deadline)) is None:
            handle = self._loop.call_later(deadline - self._now(), self._expire, deadline)
            timer = self._timers[deadline] = handle, {}
        timer[1][fetch] = None

    def stop(self, fetch: WaitingFetch, deadline: float) -> None:
        """Undo `start`, if it was called and the timer has not expired."""
        if (timer := self._timers.get(deadline)) is not None:
            handle, waiting = timer
            waiting.pop(fetch, None)
            if not waiting:
                handle.cancel()
                del self._timers[deadline]

    def _expire(self, deadline: float) -> None:
        for fetch in self._timers.pop(deadline)[1]:
            fetch.is_expired = True
            fetch.wake()
