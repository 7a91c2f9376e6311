"""Exit handlers that also run in the children of `multiprocessing`, which skip `atexit`.

A handler can also make the exit status non-zero, which `atexit` does not provide for.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache

_handlers: list[Callable[[], None]] = []
_exit_threads: dict[int, threading.Thread] = {}
"""The thread that runs the handlers, by process id, because a fork copies this."""
_failed: set[int] = set()
"""The ids of the processes that have called `fail_exit`."""

_FAILED_STATUS = 1


def at_exit(handler: Callable[[], None]) -> None:
    """Like `atexit.register`, for a handler that may run twice. See `prepare_child_exit`."""
    atexit.register(handler)
    _handlers.append(handler)


def is_exiting() -> bool:
    """Return True in an exit handler of the main thread."""
    main = threading.main_thread()
    return threading.current_thread() is main and not main.is_alive()


def fail_exit() -> None:
    """Make the process end with status 1. Call this from an exit handler.

    The C library calls `_Exit` once Python has shut down, so the other handlers still run and open
    files are flushed, unlike after `os._exit`.
    """
    import ctypes

    _failed.add(os.getpid())
    library = ctypes.CDLL(None)
    library["__cxa_atexit"](library["_Exit"], ctypes.c_void_p(_FAILED_STATUS), None)


@cache
def prepare_child_exit(process_id: int) -> None:
    """If this process is a child of `multiprocessing`, have it run the handlers when it ends."""
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing import parent_process, util

    def register(_module: object = None) -> None:
        if os.getpid() == process_id:
            util.Finalize(None, _on_child_exit, exitpriority=0)
            util.Finalize(None, _end_failed_child, exitpriority=-sys.maxsize)

    if parent_process() is None:
        # A child of the fork server imports the main module before it knows its parent.
        util.register_after_fork(util, register)
    elif util.is_exiting():
        # The target has returned, and the finalizers have run.
        _start_exit_thread()
    else:
        register()


def _on_child_exit() -> None:
    if _other_threads():
        # They may still use their logs.
        _start_exit_thread()
    else:
        _run_handlers()


def _start_exit_thread() -> None:
    """Run the handlers after all other threads. The process waits for this one too."""

    def run() -> None:
        threading.main_thread().join()
        while threads := _other_threads():
            threads[0].join()
        _run_handlers()
        _end_failed_child()

    thread = threading.Thread(target=run, name="corfu-exit", daemon=False)
    # Two such threads would wait for each other.
    if _exit_threads.setdefault(os.getpid(), thread) is thread:
        thread.start()


def _run_handlers() -> None:
    for handler in reversed(_handlers):
        handler()


def _end_failed_child() -> None:
    """Apply `fail_exit` in a child, which may end without the exit handlers of the C library."""
    if os.getpid() in _failed:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        os._exit(_FAILED_STATUS)


def _other_threads() -> list[threading.Thread]:
    """Return the threads that delay the exit, except the main thread and the calling one."""
    own = threading.main_thread(), threading.current_thread()
    return [each for each in threading.enumerate() if not each.daemon and each not in own]
