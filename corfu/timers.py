"""The timers of a core, in one heap. Pure: the time is passed in."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable

from corfu.ports import Effect

TimerCallback = Callable[[float], list[Effect] | None]
"""Does what is due at the given time, and returns its effects unless it has put them elsewhere."""

DueTime = Callable[[], float | None]
"""Works out from a part's state when it is due; None or infinity: never."""


class Timer:
    """One thing that waits for its time, `at`. Made by `Timers.add`."""

    def __init__(
        self, heap: list[Timer], run: TimerCallback, when: DueTime | None, *, early: bool
    ) -> None:
        self._heap = heap
        self.run = run
        self.when = when
        self.early = early
        self.at = math.inf

    def __lt__(self, other: Timer) -> bool:
        return self.at < other.at

    def set(self, at: float | None) -> None:
        """Be due at this time instead; None or infinity: never."""
        if at is None:
            at = math.inf
        if at != self.at:
            self.at = at
            # A core has a handful: cheaper than to keep track of old entries.
            heapq.heapify(self._heap)

    def move(self) -> None:
        """Follow `when`; to be called wherever the state that it reads has changed."""
        if self.when is not None:
            self.set(self.when())


class Timers:
    """All timers of one core."""

    def __init__(self) -> None:
        self._added: list[Timer] = []
        self._heap: list[Timer] = []
        self.checked = False
        """Whether each look at `deadline` runs `check`, as in the simulator."""

    def add(self, run: TimerCallback, when: DueTime | None = None, *, early: bool = False) -> Timer:
        """Register a timer, once.

        Args:
            run: What it does.
            when: Its time, where that follows from other state; else it is `set`, also by `run`.
            early: It also runs whenever another timer has woken the core.
        """
        timer = Timer(self._heap, run, when, early=early)
        self._added.append(timer)
        heapq.heappush(self._heap, timer)
        timer.move()
        return timer

    @property
    def deadline(self) -> float | None:
        """When the first one is due; None: none ever is."""
        if self.checked:
            self.check()
        at = self._heap[0].at if self._heap else math.inf
        return None if at == math.inf else at

    def run_due(self, now: float) -> list[Effect]:
        """Run and then move each one that is due: once, in the order in which they were added."""
        effects: list[Effect] = []
        for timer in self._added:
            if timer.at <= now or timer.early:
                effects += timer.run(now) or ()
                timer.move()
        return effects

    def check(self) -> None:
        """Raise AssertionError if a part's state has changed and its timer was not moved."""
        for timer in self._added:
            if timer.when is not None:
                due = timer.when()
                if timer.at != (math.inf if due is None else due):
                    name = timer.run.__qualname__
                    raise AssertionError(f"timer of {name} not moved from {timer.at} to {due}")
