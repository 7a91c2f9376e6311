"""The timers of a sans-I/O core, kept in one heap. The caller passes in the time."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable

from corfu.core.effects import Effect

TimerCallback = Callable[[float], list[Effect] | None]
"""A timer's action. It receives the time, and returns any effects it has not queued itself."""

DueTime = Callable[[], float | None]
"""Computes a timer's due time from its owner's state. None or infinity means never."""


class Timer:
    """A timer that is due at the time `at`. Created by `Timers.add`."""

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
        """Set the due time. None or infinity means never."""
        if at is None:
            at = math.inf
        if at != self.at:
            self.at = at
            # A core has only a few timers, so this is cheaper than tracking stale heap entries.
            heapq.heapify(self._heap)

    def move(self) -> None:
        """Recompute the due time. Call this whenever the state that `when` reads changes."""
        if self.when is not None:
            self.set(self.when())


class Timers:
    """All timers of one core."""

    def __init__(self) -> None:
        self._added: list[Timer] = []
        self._heap: list[Timer] = []
        self.checked = False
        """If True, each read of `deadline` runs `check`. The simulator enables this."""

    def add(self, run: TimerCallback, when: DueTime | None = None, *, early: bool = False) -> Timer:
        """Register a timer for the lifetime of the core.

        Args:
            run: The action to run when the timer is due.
            when: Computes the due time from other state. Without it, the owner or `run` calls
                `set`.
            early: Also run the action whenever another timer wakes the core.
        """
        timer = Timer(self._heap, run, when, early=early)
        self._added.append(timer)
        heapq.heappush(self._heap, timer)
        timer.move()
        return timer

    @property
    def deadline(self) -> float | None:
        """The earliest due time, or None if no timer is set."""
        if self.checked:
            self.check()
        at = self._heap[0].at if self._heap else math.inf
        return None if at == math.inf else at

    def run_due(self, now: float) -> list[Effect]:
        """Run each due timer once, in registration order, and recompute its due time."""
        effects: list[Effect] = []
        for timer in self._added:
            if timer.at <= now or timer.early:
                effects += timer.run(now) or ()
                timer.move()
        return effects

    def check(self) -> None:
        """Raise AssertionError if a timer's due time is stale because `move` was not called."""
        for timer in self._added:
            if timer.when is not None:
                due = timer.when()
                if timer.at != (math.inf if due is None else due):
                    name = timer.run.__qualname__
                    raise AssertionError(f"timer of {name} not moved from {timer.at} to {due}")
