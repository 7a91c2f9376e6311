"""`CallThread`: makes blocking calls for a task of an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Generic, TypeVar

from corfu.runtime.event_loop import call_soon_if_open
from corfu.runtime.threads import Mailbox, new_mailbox

T = TypeVar("T")


class ThreadCall(Generic[T]):
    """A call in a `CallThread`. Unlike a future, it can hold any error, such as StopIteration.

    Attributes:
        ended: Set once the call has ended.
    """

    _result: T

    def __init__(self, work: Callable[[], T]) -> None:
        self.ended = asyncio.Event()
        self._work, self._context = work, copy_context()
        self._loop = asyncio.get_running_loop()
        self._error: BaseException | None = None

    def result(self) -> T:
        """Return the result of a call that has ended, or raise its error."""
        assert self.ended.is_set()
        if self._error is not None:
            raise self._error
        return self._result

    def _run(self) -> None:
        try:
            self._result = self._context.run(self._work)
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            self._error = error
        call_soon_if_open(self._loop, self.ended.set)


class CallThread:
    """A daemon thread that starts at its first call. An executor would delay the program's exit."""

    def __init__(self) -> None:
        self._calls: Mailbox[Callable[[], None] | None] | None = None

    def start_call(self, work: Callable[[], T]) -> ThreadCall[T]:
        """Have the thread call `work` after its earlier calls."""
        if self._calls is None:
            self._calls = new_mailbox()
            threading.Thread(
                target=_serve, args=(self._calls,), name="corfu-call", daemon=True
            ).start()
        call = ThreadCall(work)
        self._calls.put(call._run)
        return call

    def close(self) -> None:
        """Have the thread end after its calls."""
        if self._calls is not None:
            self._calls.put(None)
            self._calls = None


def _serve(calls: Mailbox[Callable[[], None] | None]) -> None:
    while (call := calls.get()) is not None:
        call()
