"""Fails a run whose work has stopped, however long that work takes while it advances.

The end of a run consists of *steps*. A step makes progress only when a measure of its own work
reaches a new best value. Messages, retries, new epochs and the work of other tasks are no progress,
so a livelock fails like a deadlock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import ContextVar

from corfu.tools.lab.sim.world import World

from .invariants import RuleBroken

Remaining = Callable[[], Sequence[int]]
"""Returns the amount of each kind of work that is left."""

_CHECK_S = 1.0
_POLL_S = 0.2

_CURRENT: ContextVar[_Step | None] = ContextVar("step", default=None)


class _Step:
    """The progress of one step. Its time stands still while an inner step runs."""

    def __init__(self, world: World, limit_s: float, remaining: Remaining) -> None:
        self.world = world
        self.task = asyncio.current_task()
        self.timeout = asyncio.timeout(None)
        self.has_inner_step = False
        self.progress_at = world.loop.now
        self._limit_s = limit_s
        self._remaining = remaining
        self._least: dict[Hashable, int] = {}
        self._timer = world.loop.call_later(_CHECK_S, self._check)

    def report(self, measure: Hashable, amount: int) -> None:
        """Count an amount as progress if it is the lowest of its measure so far."""
        if amount < self._least.get(measure, math.inf):
            self._least[measure], self.progress_at = amount, self.world.loop.now

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()

    def _check(self) -> None:
        loop = self.world.loop
        if not self.has_inner_step:
            for measure, amount in enumerate(self._remaining()):
                self.report(measure, amount)
            if loop.now - self.progress_at >= self._limit_s:
                self.timeout.reschedule(loop.time())
                return
        self._timer = loop.call_later(_CHECK_S, self._check)


def _current_step() -> _Step | None:
    """Return the calling task's innermost step. A task does not inherit that of its creator."""
    step = _CURRENT.get()
    return step if step is not None and step.task is asyncio.current_task() else None


@asynccontextmanager
async def expect_progress(
    world: World,
    violation: str | Callable[[], str],
    remaining: Remaining = tuple,
    limit_s: float | None = None,
) -> AsyncIterator[None]:
    """Run a block as a step. Raise RuleBroken if it makes no progress for `limit_s`.

    Args:
        world: The simulation. A failure that it has recorded is the likely cause, and is raised.
        violation: The rule and the problem, or a function that describes them at the failure.
        remaining: Called once a second. The block can also call `report_remaining`.
        limit_s: By default, the option `settle_s`.
    """
    limit_s = world.options.settle_s if limit_s is None else limit_s
    outer, step, began = _current_step(), _Step(world, limit_s, remaining), world.loop.now
    _CURRENT.set(step)
    if outer is not None:
        outer.has_inner_step = True
    try:
        async with step.timeout:
            yield
    except TimeoutError:
        if not step.timeout.expired():
            raise
        world.check()
        text = violation if isinstance(violation, str) else violation()
        raise RuleBroken(f"{text} (no progress for {limit_s:g} s)") from None
    finally:
        step.close()
        _CURRENT.set(outer)
        if outer is not None:
            outer.has_inner_step = False
            outer.progress_at += world.loop.now - began


def inner_step(violation: str) -> AbstractAsyncContextManager[None]:
    """Like `expect_progress` if the calling task is in a step. Under faults, a block may stall."""
    outer = _current_step()
    return nullcontext() if outer is None else expect_progress(outer.world, violation)


def report_remaining(measure: str, amount: int) -> None:
    """Report to the calling task's step, if any, how much of one kind of work is left."""
    if (step := _current_step()) is not None:
        step.report(measure, amount)


def report_done(measure: str, amount: int) -> None:
    """Like `report_remaining`, for how far the current attempt at a finite task has come."""
    report_remaining(measure, -amount)


async def wait_until_none(
    world: World,
    rule: str,
    list_problems: Callable[[], Sequence[str]],
    pause_s: float,
    limit_s: float | None = None,
) -> None:
    """Poll the simulation's own state until it has no problem. Fewer problems are progress."""
    problems: Sequence[str] = ()
    async with expect_progress(world, lambda: f"{rule}: {problems[0]}", limit_s=limit_s):
        while problems := list_problems():
            world.check()
            report_remaining(rule, len(problems))
            await asyncio.sleep(pause_s)


async def wait_until_finished(
    world: World, rule: str, unfinished: Callable[[], Awaitable[Sequence[str]]]
) -> None:
    """Like `wait_until_none`, for work that only a read of the log shows. The pauses grow."""
    problems: Sequence[str] = ["the work could not be inspected"]
    pause_s, pause_s_max = _POLL_S, world.options.settle_s / 8
    async with expect_progress(world, lambda: f"{rule}: {problems[0]}"):
        while problems := await unfinished():
            world.check()
            report_remaining(rule, len(problems))
            await asyncio.sleep(pause_s := min(1.5 * pause_s, pause_s_max))
