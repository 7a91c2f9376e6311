"""What the handlers of queues and groups share: their validation, and a context for each call."""

from __future__ import annotations

import inspect
import types
from collections.abc import Awaitable, Generator
from contextvars import Context
from typing import Any

from corfu.errors import NotAwaitedError, UsageError

_RETURNED = object()


def check_handler(handle: object) -> None:
    """Raise UsageError unless a call of `handle` runs its code, or returns an awaitable."""
    if not callable(handle):
        raise UsageError(f"run() takes a function, not {type(handle).__name__}")
    for each in (handle, type(handle).__call__):
        if inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each):
            raise UsageError(
                f"the handler {handle!r:.100} is a generator, so a call would not run its code: "
                "pass a function without `yield`"
            )


def is_async_function(handle: object) -> bool:
    """Return True if a function or a callable object is declared `async`."""
    return any(map(inspect.iscoroutinefunction, (handle, type(handle).__call__)))


def refuse_coroutine(result: object) -> None:
    """Raise NotAwaitedError if a function that `corfu.sync` has called was `async`."""
    if inspect.iscoroutine(result):
        result.close()
        raise NotAwaitedError("corfu.sync cannot call an `async` function: pass a normal one")


def start_in_context(context: Context, work: Awaitable[object]) -> Awaitable[None] | None:
    """Run `work` in the present task, but with the context variables of `context`.

    A task for each call would have the same effect, but costs several times as much as a short job.

    Returns:
        None if it has ended without waiting, and otherwise its rest, to be awaited at once.
    """
    steps = work if isinstance(work, types.GeneratorType) else work.__await__()
    awaited = context.run(next, steps, _RETURNED)
    return None if awaited is _RETURNED else _resume(context, steps, awaited)


@types.coroutine
def _resume(
    context: Context, steps: Generator[Any, Any, object], awaited: object
) -> Generator[Any, None, None]:
    while True:
        thrown = None
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - it is raised in the handler
            thrown = error
        # Outside the `except` block, so that its later errors are not chained to this one.
        try:
            awaited = (
                context.run(next, steps) if thrown is None else context.run(steps.throw, thrown)
            )
        except StopIteration:
            return
