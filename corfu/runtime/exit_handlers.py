"""Exit handlers that also run in the children of `multiprocessing`, which skip `atexit`."""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable
from functools import cache

_handlers: list[Callable[[], None]] = []


def at_exit(handler: Callable[[], None]) -> None:
    """Like `atexit.register`, for a handler that may run twice. See `prepare_child_exit`."""
    atexit.register(handler)
    _handlers.append(handler)


@cache
def prepare_child_exit(_process_id: int) -> None:
    """If this process is a child of `multiprocessing`, have it run the handlers when it ends."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, _on_child_exit, exitpriority=0)


def _on_child_exit() -> None:
    if _other_threads():
        # They may still use their logs. The process waits for all threads, including this one.
        threading.Thread(target=_run_handlers, name="corfu-exit", daemon=False).start()
    else:
        _run_handlers()


def _run_handlers() -> None:
    while threads := _other_threads():
        threads[0].join()
    for handler in reversed(_handlers):
        handler()


def _other_threads() -> list[threading.Thread]:
    """Return the threads that delay the exit, except the main thread and the calling one."""
    own = threading.main_thread(), threading.current_thread()
    return [each for each in threading.enumerate() if not each.daemon and each not in own]
