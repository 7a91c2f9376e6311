"""The async iterators of scans and follows, which remain usable after a cancelled wait.

Cancellation would end an async generator, so the generator runs in a task of its own, one step at a
time. Each step yields a chunk of items, so that its cost is shared by many records.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from typing import Any, Generic, NoReturn, TypeVar

from corfu.errors import UsageError
from corfu.runtime.event_loop import call_soon_if_open, retrieve_error

T = TypeVar("T")


class IdleTimeoutError(Exception):
    """No item arrived within an iterator's idle timeout. Programs see the end of the loop."""


class ChunkFetcher(Generic[T]):
    """Gets the chunks of a generator in a background task, each when a caller waits for it."""

    def __init__(self, chunks: AsyncGenerator[T, None]) -> None:
        self.chunks = chunks
        self.task: asyncio.Task[None] | None = None
        self.result: tuple[T | None] | BaseException | None = None
        """The next chunk (None at the end) or an error, until a caller has taken it."""
        self.waiters: list[asyncio.Future[bool]] = []
        self.offered: T | None = None
        """A chunk that has bypassed the waiting generator, and therefore precedes `result`."""

    def offer(self, chunk: T) -> None:
        """Pass a chunk to the next caller. `offered` must be None."""
        self.offered = chunk
        for waiter in self.waiters:
            _resolve(waiter, True)

    def add_waiter(self) -> asyncio.Future[bool]:
        """Return a future that becomes True when there is a result, or the task has ended."""
        if self.task is None or self.task.done():
            self.task = asyncio.get_running_loop().create_task(self._run())
            self.task.add_done_callback(self._on_done)
        waiter: asyncio.Future[bool] = self.task.get_loop().create_future()
        self.waiters.append(waiter)
        return waiter

    async def _run(self) -> None:
        while self.result is None:
            try:
                self.result = (await anext(self.chunks, None),)
            except BaseException as error:
                self.result = error
                raise
            for waiter in self.waiters:
                _resolve(waiter, True)
            # A caller that is back within this turn of the loop needs no new task.
            await asyncio.sleep(0)
            if not self.waiters:
                return

    def _on_done(self, task: asyncio.Task[None]) -> None:
        # The next call raises the error. If there is no such call, asyncio need not log it.
        retrieve_error(task)
        for waiter in self.waiters if task is self.task else ():
            _resolve(waiter, True)


def _resolve(waiter: asyncio.Future[bool], is_in_time: bool) -> None:
    if not waiter.done():
        waiter.set_result(is_in_time)


async def _no_chunks() -> AsyncGenerator[Any, None]:
    return
    yield


class ResumableIterator(AsyncGenerator[T, None]):
    """Iterates over the items of chunks. After a cancelled wait, it continues with the next item.

    It also continues after the idle timeout has ended a loop over it.
    """

    __slots__ = ("_items", "fetcher", "idle_timeout")

    def __init__(
        self, chunks: AsyncGenerator[Iterable[T], None], idle_timeout: float | None = None
    ) -> None:
        """`chunks` must yield no empty chunk, which would restart the idle timeout."""
        self.idle_timeout = idle_timeout
        self.fetcher = ChunkFetcher(chunks)
        self._items: Iterator[T] = iter(())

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
        fetcher = self.fetcher
        if fetcher.result is None and fetcher.offered is None:
            waiter, timer = fetcher.add_waiter(), None
            if self.idle_timeout is not None:
                timer = waiter.get_loop().call_later(self.idle_timeout, _resolve, waiter, False)
            try:
                if not await waiter and fetcher.result is None and fetcher.offered is None:
                    raise IdleTimeoutError
            except asyncio.CancelledError:
                del self  # as in `__anext__`
                raise
            finally:
                fetcher.waiters.remove(waiter)
                if timer is not None:
                    timer.cancel()
        result = fetcher.result
        if fetcher is not self.fetcher:
            # Another caller has closed the iterator.
            return None
        if (offered := fetcher.offered) is not None:
            fetcher.offered = None
            return offered
        if result is None:
            # Another caller has taken the chunk.
            return self._items
        if isinstance(result, asyncio.CancelledError):
            raise UsageError("the iterator's background task was cancelled: start a new iterator")
        fetcher.result = None
        if isinstance(result, tuple):
            return result[0]
        raise result

    async def asend(self, _value: None) -> T:
        """Return the next item."""
        return await self.__anext__()

    async def athrow(self, error: Any, value: Any = None, _traceback: Any = None) -> NoReturn:
        """Close the iterator, and raise the error."""
        await self.aclose()
        raise value or error

    async def aclose(self) -> None:
        """Stop reading, and end the iteration."""
        task, chunks = self.fetcher.task, self.fetcher.chunks
        # A concurrent reader must not resume `chunks` while its cleanup is awaited.
        self.fetcher, self._items = ChunkFetcher(_no_chunks()), iter(())
        if task is not None and task.cancel():
            await asyncio.wait((task,))
        await chunks.aclose()

    def __del__(self) -> None:
        if (task := self.fetcher.task) is not None and not task.done():
            call_soon_if_open(task.get_loop(), task.cancel)


def resumable(
    items: AsyncGenerator[T, None], idle_timeout: float | None = None
) -> ResumableIterator[T]:
    """Wrap an async generator of batches. Each item costs a step, which is too much for records."""

    async def chunks() -> AsyncGenerator[tuple[T], None]:
        async with aclosing(items):
            async for item in items:
                yield (item,)

    return ResumableIterator(chunks(), idle_timeout)
