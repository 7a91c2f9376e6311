"""Threads, locks and waits of clients, which also work after gevent's monkey patching.

gevent turns `threading.Thread` into a greenlet. An event loop still needs an operating system
thread: asyncio allows one running loop per thread, and a busy greenlet must not delay heartbeats or
appends. The patches are looked up at each call, because gunicorn applies them after `--preload`.
"""

from __future__ import annotations

import _thread
import asyncio
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from types import ModuleType
from typing import Any, Protocol, TypeVar

from corfu.runtime.event_loop import call_soon_if_open

T = TypeVar("T")


def uses_gevent() -> bool:
    """Return True if gevent has replaced threads with greenlets."""
    # Another thread may be in the middle of importing the module.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and is_patched("threading")


def unpatched(module: ModuleType, name: str) -> Any:
    """Return an attribute of a standard module as it was before gevent's patches."""
    get_original = getattr(sys.modules.get("gevent.monkey"), "get_original", None)
    return getattr(module, name) if get_original is None else get_original(module.__name__, name)


def thread_id() -> int:
    """Return the identifier of the calling operating system thread."""
    identifier: int = unpatched(_thread, "get_ident")()
    return identifier


def new_lock() -> AbstractContextManager[object]:
    """Return a lock of operating system threads. Its holder must not wait or log."""
    lock: AbstractContextManager[object] = unpatched(_thread, "allocate_lock")()
    return lock


def new_reentrant_lock() -> AbstractContextManager[object]:
    """Like `new_lock`, for a lock that its holder may acquire again."""
    lock: AbstractContextManager[object] = unpatched(_thread, "RLock")()
    return lock


class Mailbox(Protocol[T]):
    """An unbounded queue whose `get` blocks only the calling thread or greenlet."""

    def put(self, item: T, /) -> None:
        """Add an item. Any thread or signal handler may call this."""

    def get(self, *, timeout: float | None = None) -> T:
        """Remove and return the oldest item. Raises `queue.Empty` after `timeout` seconds."""


def new_mailbox() -> Mailbox[T]:
    """Return an empty mailbox. Under gevent, only this thread's greenlets may wait for it."""
    if "gevent.monkey" not in sys.modules:
        return queue.SimpleQueue()
    if uses_gevent():
        from corfu.runtime import greenlets

        if greenlets.can_switch():
            return greenlets.GreenletMailbox()
    mailbox: Mailbox[T] = unpatched(queue, "SimpleQueue")()
    return mailbox


def new_event_loop(
    usual: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop,
) -> asyncio.AbstractEventLoop:
    """Return an event loop for a `BackgroundThread`. Without gevent, `usual` creates it."""
    if not uses_gevent():
        return usual()
    from corfu.runtime import greenlets

    return greenlets.UnpatchedEventLoop()


class BackgroundThread:
    """A daemon thread of the operating system. Its code must wait with `unpatched` functions."""

    def __init__(self, name: str, run: Callable[[], None]) -> None:
        """Start the thread, which calls `run`."""
        self._has_ended = False
        self._joining: list[Mailbox[None]] = []
        self._thread: threading.Thread | None = None
        if uses_gevent():
            from corfu.runtime import greenlets

            greenlets.start_thread(run, self._on_end)
        else:
            self._thread = threading.Thread(target=run, name=name, daemon=True)
            self._thread.start()

    def join(self, budget_s: float | None = None) -> None:
        """Wait up to `budget_s` for the thread to end."""
        if self._thread is not None:
            self._thread.join(budget_s)
            return
        ended: Mailbox[None] = new_mailbox()
        self._joining.append(ended)
        if not self._has_ended:
            with suppress(queue.Empty):
                ended.get(timeout=budget_s)

    def _on_end(self) -> None:
        self._has_ended = True
        for ended in self._joining:
            ended.put(None)


async def in_background_thread(name: str, work: Callable[[], T]) -> T:
    """Return the result of calling `work` in a new `BackgroundThread`.

    An executor would refuse the call once the main thread has returned, although other threads
    continue. Under gevent, its workers would be greenlets.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        try:
            resolve = partial(future.set_result, work())
        except Exception as error:  # noqa: BLE001 - the future raises it
            resolve = partial(future.set_exception, error)
        call_soon_if_open(loop, lambda: None if future.cancelled() else resolve())

    BackgroundThread(name, run)
    return await future


@contextmanager
def repeating(name: str, step: Callable[[], float]) -> Iterator[None]:
    """Call `step` in a `BackgroundThread` during the block. It returns the pause, in seconds."""
    stops: Mailbox[None] = unpatched(queue, "SimpleQueue")()

    def repeat() -> None:
        while True:
            pause_s = step()
            with suppress(queue.Empty):
                return stops.get(timeout=pause_s)

    thread = BackgroundThread(name, repeat)
    try:
        yield
    finally:
        stops.put(None)
        thread.join()
