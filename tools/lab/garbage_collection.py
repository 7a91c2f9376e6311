"""Pauses the cyclic garbage collector."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_gc() -> Iterator[None]:
    """Disable the cyclic garbage collector.

    It is slow on millions of acyclic objects. It also runs the finalizers of unrelated objects at
    arbitrary points, which would change a count of calls or lines.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
