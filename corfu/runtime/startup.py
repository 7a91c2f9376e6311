"""Faster imports for the entry points of commands and servers. The library never uses this."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def imports_without_gc() -> Iterator[None]:
    """Pause the garbage collector while a block imports modules, and exempt them from it.

    Modules live as long as the process. Scanning them repeatedly during the imports, and again at
    exit, takes a quarter of the CPU time of a short command.
    """
    was_enabled = gc.isenabled()
    module_count = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > module_count:
            gc.freeze()
        if was_enabled:
            gc.enable()
