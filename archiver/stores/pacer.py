"""Divides long work into steps, so that an archiver keeps sending heartbeats and serving reads."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from corfu.core.steps import Steps

T = TypeVar("T")

_STEP_BYTES = 2 << 20
"""Copying this much into new memory takes a few milliseconds."""

_ITEM_BYTES = 1024
"""Handling one row or other small item takes about as long as copying this much."""


class Pacer:
    """Counts work instead of time, so that a simulation stays deterministic."""

    __slots__ = ("_work",)

    def __init__(self) -> None:
        self._work = 0

    def add(self, size: int) -> None:
        """Count `size` bytes towards the next `is_due`."""
        self._work += size

    async def run(self, steps: Steps[T]) -> T:
        """Run a computation, and let other tasks run in between. An item takes a microsecond."""
        while True:
            try:
                cost_us = next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            if self.is_due(0, cost_us):
                await asyncio.sleep(0)

    def is_due(self, size: int, items: int = 1) -> bool:
        """Count `size` bytes and some items. Return True if other tasks should run now."""
        self._work += size + items * _ITEM_BYTES
        if self._work < _STEP_BYTES:
            return False
        self._work = 0
        return True
