"""Long computations that their caller can suspend between steps."""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeVar

T = TypeVar("T")

Steps = Generator[int, None, T]
"""A computation as a generator, which returns the result.

Before each step it yields the step's estimated CPU time in microseconds. If the cost is known only
afterwards, it yields it then, and the step must be short.
"""


def finish(steps: Steps[T]) -> T:
    """Run a computation to its end without suspending it, and return the result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
