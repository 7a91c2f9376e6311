"""What the handlers of queues and groups share: their validation, thread, context and errors."""

from __future__ import annotations

import asyncio
import inspect
import math
import traceback
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Protocol, TypeVar, TypeVarTuple

from corfu.api.context import LogContext
from corfu.errors import NotAwaitedError, PortableError, UsageError
from corfu.runtime.bytecode import line_mentions
from corfu.runtime.loggers import warn_always
from corfu.runtime.threads import new_lock

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_RETURNED = object()

_AWAITABLE_RESULTS_MIN = 100
"""An ordinary function whose first calls all return awaitables counts as `async` after so many."""


class CallContext(Protocol):
    """What runs the code of one call: a `Context`, or an `InterruptibleCall`."""

    def run(self, function: Callable[[*Ts], T], /, *args: *Ts) -> T:
        """Return the result of a function."""


class LoopNeededError(Exception):
    """A call has failed only because its thread has no event loop. That must use up no try."""


class RemoteHandlerError(PortableError):
    """The error of a handler in another process: its `error_text`, with its traceback as a note."""

    def __init__(self, text: str, traceback: str) -> None:
        super().__init__(text)
        self.add_note(traceback)


class ThreadPolicy:
    """Decides whether the async API calls a handler in threads, or in the event loop.

    Only an ordinary function with `parallel` needs threads, unless it turns out to be `async` in
    effect, like `lambda job: asyncio.gather(...)`. A simulation has no threads.
    """

    def __init__(self, consumer: str, handle: object, parallel: int) -> None:
        """`consumer` names the queue or group in a warning."""
        may_block = not (_is_async_function(handle) or is_simulated())
        self._thread_calls: float = _AWAITABLE_RESULTS_MIN if may_block and parallel > 1 else 0
        self._consumer = consumer
        self._needs_loop = False
        self._lock = new_lock()

    @property
    def uses_threads(self) -> bool:
        """Whether the next call needs a thread."""
        return self._thread_calls > 0 and not self._needs_loop

    def call(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Make a call of the handler in this thread, which has no loop. Raises LoopNeededError."""
        try:
            result = function(*args)
        except (RuntimeError, UsageError) as error:
            if not _is_from_missing_loop(error):
                raise
            self._move_to_loop()
            raise LoopNeededError from error
        if result is not None and inspect.isawaitable(result):
            self._thread_calls -= 1
        else:
            self._thread_calls = math.inf
        return result

    def _move_to_loop(self) -> None:
        with self._lock:
            is_first, self._needs_loop = not self._needs_loop, True
        if is_first:
            text = "%s: the handler uses the event loop, so it runs there: declare it `async`"
            warn_always(text, self._consumer)


def is_simulated() -> bool:
    """Return True if the running event loop is the simulator's, without threads or signals."""
    return getattr(asyncio.get_running_loop(), "is_simulated", False)


def check_handler(handle: object) -> None:
    """Raise UsageError unless a call of `handle` runs its code, or returns an awaitable."""
    if not callable(handle):
        raise UsageError(f"the handler must be a function, not {type(handle).__name__}")
    for each in (handle, type(handle).__call__):
        if inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each):
            raise UsageError(
                f"the handler {handle!r:.100} is a generator, so a call would not run its code: "
                "pass a function without `yield`"
            )


def _is_async_function(handle: object) -> bool:
    """Return True if a function or a callable object is declared `async`."""
    return any(map(inspect.iscoroutinefunction, (handle, type(handle).__call__)))


def refuse_coroutine(result: object) -> None:
    """Raise NotAwaitedError if a function that `corfu.sync` has called was `async`.

    Also raise it if the function returned an unfinished future of a loop that is not running, such
    as the result of `asyncio.gather`. Nothing would ever do that work.
    """
    if inspect.iscoroutine(result):
        result.close()
    elif not asyncio.isfuture(result) or result.done() or result.get_loop().is_running():
        return
    raise NotAwaitedError("corfu.sync cannot call an `async` function: pass a normal one")


def error_text(error: BaseException) -> str:
    """Return an error as the reason in a dead letter. A group stands for its members."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(map(error_text, error.exceptions))
    if isinstance(error, RemoteHandlerError):
        return str(error)
    try:
        return f"{type(error).__name__}: {error}"
    except Exception as failure:  # noqa: BLE001 - the record must still become a dead letter
        return f"{type(error).__name__}: <its __str__ raised {type(failure).__name__}>"


def _is_from_missing_loop(error: Exception) -> bool:
    places = list(traceback.walk_tb(error.__traceback__))
    modules = [frame.f_globals.get("__name__") for frame, _ in places]
    code, line = places[-1][0].f_code, places[-1][1]
    if "asyncio.base_events" in modules or any(_runs_loop(frame.f_code) for frame, _ in places):
        # The handler runs a loop of its own, which it cannot do inside another one either.
        return False
    if type(error) is not RuntimeError:
        return code is LogContext.enter.__code__
    is_in_asyncio = modules[-1] in ("asyncio.events", "asyncio.tasks")
    # `get_running_loop` is written in C, and has no frame.
    return is_in_asyncio or line_mentions(code, line, "get_running_loop")


def _runs_loop(code: types.CodeType) -> bool:
    """Return True if a function starts an event loop without checking for a running one."""
    names = code.co_names
    return ("run_until_complete" in names or "run_forever" in names) and "is_running" not in names


def start_in_context(context: CallContext, work: Awaitable[object]) -> Awaitable[None] | None:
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
    context: CallContext, steps: Generator[Any, Any, object], awaited: object
) -> Generator[Any, None, None]:
    while True:
        thrown = None
        try:
            yield awaited
        except GeneratorExit:
            # The garbage collector may have closed `steps` first, and `throw` would then fail.
            context.run(steps.close)
            raise
        except BaseException as error:  # noqa: BLE001 - it is raised in the handler
            thrown = error
        # Outside the `except` block, so that its later errors are not chained to this one.
        try:
            awaited = (
                context.run(next, steps) if thrown is None else context.run(steps.throw, thrown)
            )
        except StopIteration:
            return
