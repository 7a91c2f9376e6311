"""What `corfu.runtime.threads` needs from gevent. Imported only after gevent's monkey patching."""

from __future__ import annotations

import asyncio
import logging
import queue
import selectors
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Generic, TypeVar

import gevent
import gevent.hub
import gevent.monkey
import gevent.queue

from corfu.runtime.loggers import LOG

T = TypeVar("T")

_WAIT_S = 3600.0
_thread_state = gevent.monkey.get_original("_thread", "_local")()


def can_switch() -> bool:
    """Return True if other greenlets can run while the caller waits.

    They cannot in a thread of `start_thread`, in one without a hub, or in the hub itself, where
    signal handlers and finalizers may run.
    """
    return not _is_background() and gevent.hub._get_hub() not in (None, gevent.getcurrent())


class _HubCalls:
    """Runs calls from any thread in the hub of the thread that created it, in order."""

    def __init__(self) -> None:
        self.hub = gevent.get_hub()
        self._calls: deque[Callable[[], object]] = deque()
        self._watcher = self.hub.loop.async_(ref=False)
        self._watcher.start(self._run)

    def add(self, call: Callable[[], object]) -> None:
        self._calls.append(call)
        # gevent raises ValueError if the hub was destroyed, and then nothing is waiting.
        with suppress(ValueError):
            self._watcher.send()

    def _run(self) -> None:
        try:
            while self._calls:
                self._calls.popleft()()
        finally:
            if self._calls:
                # Ctrl-C has interrupted the loop.
                self._watcher.send()


def _is_background() -> bool:
    return hasattr(_thread_state, "is_background")


def _hub_calls() -> _HubCalls:
    """Return the calls of this thread's hub. A background thread inherits those of its starter."""
    calls: _HubCalls | None = getattr(_thread_state, "calls", None)
    if calls is None or not (_is_background() or calls.hub is gevent.get_hub()):
        calls = _thread_state.calls = _HubCalls()
    return calls


def _log_in_greenlet(record: logging.LogRecord) -> bool:
    """Logging filter that passes the records of background threads to the program's hub.

    A handler's patched lock can lose a wake-up when two threads compete for it.
    """
    if not _is_background():
        return True
    _hub_calls().add(partial(gevent.spawn, logging.getLogger(record.name).handle, record))
    return False


LOG.addFilter(_log_in_greenlet)
logging.getLogger("asyncio").addFilter(_log_in_greenlet)


class GreenletMailbox(Generic[T]):
    """A `Mailbox` for the greenlets of this thread. gevent's own queues are not thread-safe."""

    def __init__(self) -> None:
        self._calls = _hub_calls()
        self._items: queue.Queue[T] = gevent.queue.Queue()

    def put(self, item: T, /) -> None:
        """See `Mailbox`."""
        self._calls.add(partial(self._items.put, item))

    def get(self, *, timeout: float | None = None) -> T:
        """See `Mailbox`."""
        while timeout is None:
            # Without a timer, gevent would take a wait for another thread for a deadlock.
            with suppress(queue.Empty):
                return self._items.get(timeout=_WAIT_S)
        return self._items.get(timeout=timeout)


class CallerGreenlet:
    """The greenlet that has created this object. Any thread may call its methods."""

    def __init__(self) -> None:
        self._greenlet = gevent.getcurrent()
        self._calls = _hub_calls()

    def waiting_frame(self) -> FrameType | None:
        """Return the frame in which it waits, or None if it is running."""
        frame: FrameType | None = self._greenlet.gr_frame
        return frame

    def throw_soon(self, take_error: Callable[[], BaseException | None]) -> None:
        """Have its hub call `take_error`, and raise the result, if any, in its wait."""

        def throw() -> None:
            if (error := take_error()) is not None:
                self._greenlet.throw(error)

        self._calls.add(throw)


def start_thread(run: Callable[[], None], on_end: Callable[[], None] = lambda: None) -> None:
    """Call `run` and then `on_end` in a new operating system thread.

    `run` must not wait in gevent's functions: the process crashes if Python stops a daemon thread
    at exit while that is in a hub.
    """
    calls = _hub_calls()

    def serve() -> None:
        _thread_state.is_background, _thread_state.calls = True, calls
        try:
            run()
        finally:
            # A patched socket creates a hub, which has file descriptors.
            if (hub := gevent.hub._get_hub()) is not None:
                hub.destroy(destroy_loop=True)
            on_end()

    gevent.monkey.get_original("_thread", "start_new_thread")(serve, ())


class _UnpatchedSelector(selectors.PollSelector):
    _selector_cls = gevent.monkey.get_original("select", "poll")


class UnpatchedEventLoop(asyncio.SelectorEventLoop):
    """An event loop for `start_thread`, which uses neither a hub nor greenlets."""

    def __init__(self) -> None:
        super().__init__(_UnpatchedSelector())


class CallbackGreenlet:
    """Runs calls from any thread in a greenlet of the thread that created it, in order."""

    def __init__(self) -> None:
        self._calls = GreenletMailbox[Callable[[], None] | None]()
        self._greenlet = gevent.spawn(self._run)

    def call_soon(self, call: Callable[[], None]) -> None:
        """Queue a call."""
        self._calls.put(call)

    def close(self, budget_s: float | None) -> None:
        """End the greenlet after the queued calls. Wait for that if the caller is able to."""
        self._calls.put(None)
        greenlet = self._greenlet
        if can_switch() and greenlet.parent is gevent.get_hub() and greenlet != gevent.getcurrent():
            greenlet.join(budget_s)

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            try:
                call()
            except BaseException:  # noqa: BLE001 - later calls must still run
                # The hub prints the error, or passes Ctrl-C and SystemExit to the main greenlet.
                hub = gevent.get_hub()
                hub.loop.run_callback(hub.handle_error, call, *sys.exc_info())
