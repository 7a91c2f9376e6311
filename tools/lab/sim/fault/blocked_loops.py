"""Client processes whose event loops keep blocking, so that they switch to relayed appends."""

from __future__ import annotations

import contextvars
import random

from corfu.tools.lab.sim.machine.loop import ProcessTasks, VirtualLoop

_BLOCKED_S = (0.03, 0.15)

_RUNNING_S = (0.002, 0.01, 0.03, 0.1, 0.3)
"""Choices for the longest time between two blocking calls."""


def block_repeatedly(
    loop: VirtualLoop, process: ProcessTasks, rng: random.Random, seconds: float
) -> None:
    """Block a process again and again for about `seconds`, independently of its other pauses."""
    outside = contextvars.Context()

    def block(left_s: float) -> None:
        blocked_s = rng.uniform(*_BLOCKED_S)
        process.set_busy(True)
        loop.call_later(blocked_s, unblock, left_s - blocked_s, context=outside)

    def unblock(left_s: float) -> None:
        process.set_busy(False)
        running_s = rng.uniform(0, rng.choice(_RUNNING_S))
        if running_s < left_s and not process.killed:
            loop.call_later(running_s, block, left_s - running_s, context=outside)

    loop.call_soon(unblock, seconds, context=outside)
