"""The blocking iterators of scans and follows, which remain usable after an interrupted wait.

An exception such as KeyboardInterrupt would end a generator. `itertools.chain` survives exceptions
of its current iterator, so all Python code runs in one: the `_ChunkFetcher` between two chunks.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterable
from contextlib import suppress
from itertools import chain, compress, repeat
from typing import Any, Generic, NoReturn, Self, TypeVar, cast

from corfu.api.context import LogContext
from corfu.errors import UnavailableError
from corfu.places import LATEST, Edge, Place
from corfu.runtime.portability import is_free_threaded
from corfu.scans.iterators import IdleTimeoutError, ResumableIterator, resumable
from corfu.sync.thread import LogThread

T = TypeVar("T")

_TAIL_WAIT_S = 1.0


def resolved_start(thread: LogThread, log: LogContext, start: Place | Edge) -> Place | Edge:
    """Return the confirmed tail for LATEST, and otherwise `start`.

    Without a leader the result stays LATEST, which the iterator resolves as an async one does.
    """

    async def confirmed_tail() -> Place:
        return (await log.backend.edges(log.deadline(_TAIL_WAIT_S))).tail

    if start is LATEST and not thread.is_current:
        with suppress(UnavailableError):
            return thread.call(confirmed_tail())
    return start


def blocking(thread: LogThread, items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    """Return a blocking iterator over an async one that runs in the log's thread."""
    source = items if isinstance(items, ResumableIterator) else resumable(items)
    fetcher = _ChunkFetcher(thread, source)
    kind = _Iterator if source.idle_timeout is None else _IdleTimeoutIterator
    if is_free_threaded():
        kind = _LockedIterator
    chunks = chain((fetcher,), iter(fetcher.queue.popleft, None))
    iterator = cast("_Iterator[T]", kind.from_iterable(chunks))
    iterator.fetcher = fetcher
    if isinstance(iterator, _LockedIterator):
        iterator.lock = threading.RLock()
    return iterator


class _ChunkFetcher(Generic[T]):
    """An empty iterator that blocks until the queue has the next chunk, or None for the end."""

    def __init__(self, thread: LogThread, source: ResumableIterator[T]) -> None:
        self.queue: deque[Iterable[T] | None] = deque()
        self._thread = thread
        self._source = source
        self._is_open = [True]
        """Emptied by `close`, so that the reader itself skips the rest of its chunk.

        A chunk decodes its records lazily, so the closing thread must not iterate over it too.
        """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while not self.queue:
            self._thread.call(self._fetch())
        raise StopIteration

    async def _fetch(self) -> None:
        # The log's thread fills the queue, so that no chunk is lost if the caller is interrupted.
        if not self.queue:
            chunk = await self._source.next_chunk()
            if chunk is None:
                self.queue.append(None)
            else:
                self.queue.extend((compress(chunk, repeat(self._is_open)), self))

    def close(self) -> None:
        self._is_open.clear()
        thread = self._thread
        if not (thread.closed or thread.is_forked or thread.is_current):
            thread.call(self._source.aclose())
        # Another thread may be reading, so the queue must never be empty: the first None ends the
        # iteration, and the second prevents a further fetch.
        self.queue.extendleft((None, None))
        while self.queue[-1] is not None:
            self.queue.pop()


class _Iterator(chain[T], Generator[T, None, None]):
    fetcher: _ChunkFetcher[T] | None

    def send(self, _value: None) -> T:
        return next(self)

    def throw(self, error: Any, value: Any = None, _traceback: Any = None) -> NoReturn:
        self.close()
        raise value or error

    def close(self) -> None:
        fetcher, self.fetcher = self.fetcher, None
        if fetcher is not None:
            fetcher.close()

    def __del__(self) -> None:
        if self.fetcher is not None:
            self.fetcher.close()


class _IdleTimeoutIterator(_Iterator[T]):
    def __next__(self) -> T:
        try:
            return super().__next__()
        except IdleTimeoutError:
            raise StopIteration from None


class _LockedIterator(_IdleTimeoutIterator[T]):
    """The iterator of free-threaded Python, whose `chain` and `zip` are not thread-safe."""

    lock: threading.RLock

    def __next__(self) -> T:
        with self.lock:
            return super().__next__()
