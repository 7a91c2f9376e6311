"""Lets a mirror read its source while earlier records are still being committed in its target."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import NoReturn

Commit = Callable[[], Awaitable[None]]

_COMMITS_MAX = 12
"""Covers a few round trips to a distant source. A commit usually has 1 or 2 MB of records."""


class CommitQueue:
    """Runs commits one at a time, in the order in which a reader has queued them."""

    def __init__(self) -> None:
        self._queue = asyncio.Queue[Commit | Exception](_COMMITS_MAX)

    async def put(self, commit: Commit) -> None:
        """Queue a commit, and wait only while the queue is full."""
        await self._queue.put(commit)

    async def drain(self) -> None:
        """Wait until all queued commits have succeeded."""
        await self._queue.join()

    async def run(self, read: Callable[[], Coroutine[object, object, NoReturn]]) -> NoReturn:
        """Run the reader and its commits until one of them fails. This can be called only once.

        The reader's error is raised after its earlier commits. A commit's error is raised at once,
        and discards the later commits.
        """

        async def read_until_error() -> None:
            try:
                await read()
            except Exception as error:  # noqa: BLE001 - it is raised in its turn
                await self._queue.put(error)

        reader = asyncio.create_task(read_until_error())
        try:
            while not isinstance(item := await self._queue.get(), Exception):
                await item()
                self._queue.task_done()
            raise item
        finally:
            reader.cancel()
            await asyncio.wait([reader])
