"""The embedded log's use of the storage unit's index by stream and key."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

from corfu.embedded.store import LocalStore
from corfu.formats.filters import Filter
from corfu.ports import DiskWorker
from corfu.runtime.event_loop import background_task, wait_until_done
from corfu.storage_units.storage.index_search import Candidates, IndexSearch, KeyCandidates
from corfu.storage_units.storage.index_writer import IndexWriter
from corfu.types import Offset

T = TypeVar("T")

Fetch = Callable[[str, int, int, float], Awaitable[bytes]]
"""Reads a file at a position, with a length and a timeout in seconds."""

_CANDIDATES_MAX = 4096

_POLL_S = 0.5
"""Pause between runs of the writer. The log is idle after one without an append."""

_CLOSE_S = 0.25
"""The longest time for which closing the log waits for the index. The next open does the rest."""


class LocalIndex:
    """Searches the index, and runs its writer, whose `IndexOwner` and `Clock` it is."""

    def __init__(
        self, store: LocalStore, worker: DiskWorker, loop: asyncio.AbstractEventLoop, fetch: Fetch
    ) -> None:
        self._store = store
        self._index = store.stream_index
        self._loop = loop
        self._fetch = fetch
        self._writer = IndexWriter(self._index, self, worker, self)
        self._task: asyncio.Task[None] | None = None
        self._closing: asyncio.Future[None] = loop.create_future()
        self._durable_until, self._appended_at = store.next, -math.inf
        self._final_until = Offset(0)

    async def forward(
        self, only: Filter, offsets: range, timeout_s: float, most: int = _CANDIDATES_MAX
    ) -> Candidates:
        """See `IndexSearch.forward`."""
        search = IndexSearch(self._index, only)
        return await self._look_up(search, lambda: search.forward(offsets, most), timeout_s)

    async def backward(self, only: Filter, offsets: range, timeout_s: float) -> Candidates:
        """See `IndexSearch.backward`."""
        search = IndexSearch(self._index, only)
        return await self._look_up(search, lambda: search.backward(offsets), timeout_s)

    async def last_of_keys(self, only: Filter, offsets: range, timeout_s: float) -> KeyCandidates:
        """See `IndexSearch.last_of_keys`."""
        search = IndexSearch(self._index, only)
        return await self._look_up(search, lambda: search.last_of_keys(offsets), timeout_s)

    async def _look_up(self, search: IndexSearch, attempt: Callable[[], T], timeout_s: float) -> T:
        found = attempt()
        while search.missing:
            search.add_pages([await self._fetch(*each, timeout_s) for each in search.extents()])
            if self._index.obsolete:
                # A damaged file must be rebuilt.
                self.update(self._durable_until)
            found = attempt()
        return found

    def update(self, durable_until: Offset) -> None:
        """Start the writer after a commit. It runs until the index files are up to date.

        Only durable offsets may be written to files, because a crash frees the others for reuse.
        """
        if durable_until > self._durable_until:
            self._durable_until, self._appended_at = durable_until, self._loop.time()
        if (self._task is None or self._task.done()) and not self._closing.done():
            self._task = background_task(self._loop, self._maintain())

    async def finish(self, timeout_s: float) -> None:
        """Write the buffered postings, so that the next open need not read their entries."""
        if not self._closing.done():
            self._closing.set_result(None)
        if self._task is not None:
            await asyncio.wait((self._task,), timeout=min(timeout_s, _CLOSE_S))

    def stop(self) -> None:
        """Stop the writer permanently."""
        self._closing.cancel()
        if self._task is not None:
            self._task.cancel()

    async def _maintain(self) -> None:
        while True:
            if self._final_until < self._durable_until:
                self._final_until = self._durable_until
                self._index.add_final(range(self._final_until))
            if self._writer.poll():
                await self._writer.run()
            elif self.idle:
                return
            await wait_until_done(self._closing, _POLL_S)

    @property
    def idle(self) -> bool:
        """See `IndexOwner`."""
        return self._closing.done() or self._loop.time() >= self._appended_at + _POLL_S

    @property
    def free_bytes(self) -> int:
        """See `IndexOwner`."""
        return self._store.free_bytes()

    def now(self) -> float:
        """See `Clock`."""
        return self._loop.time()

    async def sleep(self, seconds: float) -> None:
        """See `Clock`."""
        await asyncio.sleep(seconds)
