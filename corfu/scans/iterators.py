"""The async iterators of scans and follows, which remain usable after a cancelled wait.

Cancellation would end an async generator, so the generator runs in a task of its own, one step at a
time. Each step yields a chunk of items, so that the cost of the task is shared by many records.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from typing import Any, NoReturn, TypeVar

from corfu.errors import UsageError
from corfu.runtime.event_loop import call_soon_if_open, retrieve_error, wait_until_done

T = TypeVar("T")


class IdleTimeoutError(Exception):
    """No item arrived within an iterator's idle timeout. Programs see the end of the loop."""


class ResumableIterator(AsyncGenerator[T, None]):
    """Iterates over the items of chunks. After a cancelled wait, it continues with the next item.

    It also continues after the idle timeout has ended a loop over it.
    """

    __slots__ = ("_chunks", "_items", "_step", "idle_timeout")

    def __init__(
        self, chunks: AsyncGenerator[Iterable[T], None], idle_timeout: float | None = None
    ) -> None:
        """`chunks` must yield no empty chunk, which would restart the idle timeout."""
        self.idle_timeout = idle_timeout
        self._chunks = chunks
        self._items: Iterator[T] = iter(())
        self._step: asyncio.Task[Iterable[T] | None] | None = None
        """The task that gets the next chunk, until its result has been taken."""

    async def __anext__(self) -> T:
        while True:
            for item in self._items:
                return item
            try:
                chunk = await self.next_chunk()
            except IdleTimeoutError:
                chunk = None
            except asyncio.CancelledError:
                # The traceback must not keep an abandoned iterator from stopping its task.
                del self
                raise
            if chunk is None:
                raise StopAsyncIteration
            self._items = iter(chunk)

    async def next_chunk(self) -> Iterable[T] | None:
        """Return the next chunk, or None at the end. Raises IdleTimeoutError."""
        if (step := self._step) is None:
            step = self._step = asyncio.get_running_loop().create_task(_next(self._chunks))
            # The next call raises the step's error. If there is none, asyncio need not log it.
            step.add_done_callback(retrieve_error)
        try:
            if not await wait_until_done(step, self.idle_timeout):
                raise IdleTimeoutError
        except asyncio.CancelledError:
            del self  # as in `__anext__`
            raise
        if self._step is not step:
            # Another caller has taken the chunk, or has closed the iterator.
            return self._items
        if step.cancelled():
            raise UsageError("the iterator's background task was cancelled: start a new iterator")
        self._step = None
        return step.result()

    async def asend(self, _value: None) -> T:
        """Return the next item."""
        return await self.__anext__()

    async def athrow(self, error: Any, value: Any = None, _traceback: Any = None) -> NoReturn:
        """Close the iterator, and raise the error."""
        await self.aclose()
        raise value or error

    async def aclose(self) -> None:
        """Stop reading, and end the iteration."""
        step, self._step, self._items = self._step, None, iter(())
        if step is not None and step.cancel():
            await asyncio.wait((step,))
        await self._chunks.aclose()

    def __del__(self) -> None:
        if (step := self._step) is not None:
            call_soon_if_open(step.get_loop(), step.cancel)


def resumable(
    items: AsyncGenerator[T, None], idle_timeout: float | None = None
) -> ResumableIterator[T]:
    """Wrap an async generator of batches. Each item costs a task, which is too much for records."""

    async def chunks() -> AsyncGenerator[tuple[T], None]:
        async with aclosing(items):
            async for item in items:
                yield (item,)

    return ResumableIterator(chunks(), idle_timeout)


async def _next(chunks: AsyncGenerator[T, None]) -> T | None:
    return await anext(chunks, None)
