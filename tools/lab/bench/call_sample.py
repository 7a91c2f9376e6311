"""What a workload of `corfu bench calls` gets, so that it can be written once for both APIs."""

from __future__ import annotations

import inspect
import secrets
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, TypeVar

import corfu

from .call_data import COUNT, EVENTS, PER_KEY, QUIET, USERS, DataSet, user_key

T = TypeVar("T")

_STRIDE = 7919
"""A prime, which spreads the keys of consecutive samples over the log."""


class Sample:
    """The log object, keys and names of one call.

    Each sample has a new log object and other keys, so that no cache hides a cost. With the
    blocking API, the handles are those of `corfu.sync`, whatever their annotations. A workload
    therefore uses `wait`, `enter` and `take` in place of `await`, `async with` and `async for`.
    """

    def __init__(self, data: DataSet, number: int) -> None:
        self.number = number
        self.position, self.time = data.position, data.time
        self.name = f"sample-{secrets.token_hex(6)}"
        """A new name for a stream, table, group or queue."""

        self.key = user_key(number * _STRIDE % (data.records // PER_KEY))
        self.rows = [
            user_key((number + n * data.records // COUNT) % data.records) for n in range(COUNT)
        ]
        self.row = user_key(number * _STRIDE % data.records)
        self.prefix = self.row[:-2]
        self.end = 0
        """The offset after the records that a workload has prepared."""

        self.stack = AsyncExitStack()
        """Ends what the workload has entered, after the measurement."""

    def bind(self, log: corfu.Log) -> None:
        """Use this log object."""
        self.log = log
        self.events, self.quiet, self.own = map(log.stream, (EVENTS, QUIET, self.name))
        self.users, self.own_table = log.table(USERS), log.table(self.name)

    async def wait(self, result: Awaitable[T]) -> T:
        """Return the result of a call. A blocking `submit` returns a future."""
        given: Any = result
        if inspect.isawaitable(given):
            return await result
        value: T = given.result() if hasattr(given, "add_done_callback") else given
        return value

    async def enter(self, manager: AbstractAsyncContextManager[T]) -> T:
        """Enter a context until the sample ends."""
        given: Any = manager
        if hasattr(given, "__aenter__"):
            return await self.stack.enter_async_context(manager)
        value: T = self.stack.enter_context(given)
        return value

    async def take(
        self,
        items: AsyncIterable[T],
        count: int | None = None,
        size: Callable[[T], int] | None = None,
    ) -> int:
        """Iterate to the end, or over `count` records, and return their number.

        `size` returns the number of records in an item that is a batch.
        """
        given: Any = items
        taken = 0
        iterator = aiter(given) if hasattr(given, "__aiter__") else _as_async(given)
        if inspect.isasyncgen(iterator):
            self.stack.push_async_callback(iterator.aclose)
        async for item in iterator:
            taken += 1 if size is None else size(item)
            if count is not None and taken >= count:
                return count
        return taken


async def _as_async(items: Iterable[T]) -> AsyncIterable[T]:
    for item in items:
        yield item
