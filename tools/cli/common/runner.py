"""Execution of the coroutine of a command, with cancellation on Ctrl-C and SIGTERM."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from .failure import SilentExit, Status

Result = TypeVar("Result")


def run(
    procedure: Coroutine[Any, Any, Result],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> Result:
    """Run a command's coroutine. Ctrl-C and SIGTERM cancel it, and are raised after it ends."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(_terminable(procedure))


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Make an otherwise unhandled SIGTERM raise SystemExit, so that blocking code cleans up."""
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(Status.TERMINATED))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


@contextmanager
def first_interrupt() -> Iterator[asyncio.Event]:
    """Yield an event that the first Ctrl-C sets. A second one aborts the program."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()

    def interrupt() -> None:
        stop.set()
        loop.remove_signal_handler(signal.SIGINT)

    loop.add_signal_handler(signal.SIGINT, interrupt)
    try:
        yield stop
    finally:
        loop.remove_signal_handler(signal.SIGINT)


async def _terminable(procedure: Coroutine[Any, Any, Result]) -> Result:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    terminated = False

    def terminate() -> None:
        nonlocal terminated
        terminated = True
        task.cancel()

    loop.add_signal_handler(signal.SIGTERM, terminate)
    try:
        return await procedure
    except asyncio.CancelledError:
        if not terminated:
            raise
        raise SilentExit(Status.TERMINATED) from None
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
