"""The event loop's side of a server's data-path thread (rule `one-owner-at-a-time`).

Any use of the thread's state from Python pauses it, and the driver's next flush resumes it. While
it does not run, the event loop reads the socket.
"""

from __future__ import annotations

import asyncio
import socket
import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

from corfu.runtime.sockets import is_readable

if TYPE_CHECKING:
    from corfu.fastpath._native import DataPathThread, FastPathHandler


T = TypeVar("T")


async def run_concurrently(
    section: AbstractContextManager[None], work: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    """Run a coroutine function in a concurrent section, which it leaves during each await.

    Rule `background-work-runs-concurrently`: the thread may store entries between any two calls.
    """
    return await _in_steps(section, work())


@types.coroutine
def _in_steps(
    section: AbstractContextManager[None], work: Coroutine[Any, Any, T]
) -> Generator[Any, Any, T]:
    resume: Callable[[], Any] = partial(work.send, None)
    while True:
        try:
            with section:
                awaited = resume()
        except StopIteration as end:
            return cast("T", end.value)
        try:
            resume = partial(work.send, (yield awaited))
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resume = partial(work.throw, error)


class DataPath:
    """Passes a socket between the event loop and a thread. Use it only on the event loop."""

    def __init__(
        self,
        thread: DataPathThread,
        concurrently: AbstractContextManager[None],
        sock: socket.socket,
        loop: asyncio.AbstractEventLoop,
        *,
        read: Callable[[], None],
        on_processed: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Take over a paused thread.

        Args:
            thread: The thread, which `close` stops.
            concurrently: The context in which Python reads its state without pausing it.
            sock: The socket, which the event loop is reading.
            loop: The event loop.
            read: The socket's callback. It also handles what the thread has declined.
            on_processed: Called after `read` for the thread's events. It must call `run`.
            failed: Called with the error at which the thread has stopped.
        """
        self.thread = thread
        self.concurrently = concurrently
        self._sock = sock
        self._loop = loop
        self._read = read
        self._on_processed = on_processed
        self._failed = failed
        self._handler: FastPathHandler | None = None
        """The handler that the thread has; None while the event loop reads the socket."""
        loop.add_reader(thread.fileno(), self._on_events)

    def has_events(self) -> bool:
        """Return True if the thread may have left messages to Python."""
        return is_readable(self.thread.fileno())

    def run(self, handler: FastPathHandler | None) -> None:
        """Let the thread run the active handler, if there is one and the traffic suits it."""
        if self._sock.fileno() < 0:
            # The callback that is ending has stopped the server.
            return
        if self.thread.is_running:
            if handler is self._handler:
                return
            self.thread.pause()
        if handler is not None and not self.thread.resume(handler):
            handler = None
        if handler is None and self._handler is not None:
            self._loop.add_reader(self._sock, self._read)
        elif handler is not None and self._handler is None:
            self._loop.remove_reader(self._sock)
        self._handler = handler

    def close(self) -> None:
        """Stop the thread. The socket must stay open until then."""
        self._loop.remove_reader(self.thread.fileno())
        self.thread.close()

    def _on_events(self) -> None:
        try:
            self.thread.clear_events()
        except Exception as error:  # noqa: BLE001 - reported; the process ends
            self._failed(error)
        else:
            self._read()
            self._on_processed()
