"""The fast path: an optional Rust extension that handles the most common messages.

The sources are in `src/`, and the built module is `_native`. Everything in it has a Python
fallback with the same behaviour, which is used when `native()` returns None.
"""

from __future__ import annotations

import os
from functools import cache
from types import ModuleType

from corfu.runtime.portability import is_free_threaded


def is_disabled() -> bool:
    """Return True if `CORFU_FAST_PATH` is `off`."""
    return os.environ.get("CORFU_FAST_PATH") == "off"


@cache
def native() -> ModuleType | None:
    """Return the extension module, or None if it was not built or is disabled."""
    # Free-threaded Python would crash on a module that another build has left in a checkout.
    if is_disabled() or is_free_threaded():
        return None
    try:
        from corfu.fastpath import _native
    except ImportError:
        return None
    # Clients created before a fork would reuse the parent's ids, so the child invalidates them.
    os.register_at_fork(after_in_child=_native.forked)
    return _native
