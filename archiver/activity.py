"""Measures how long an archiver's tasks have made no progress, which shows hangs. No I/O.

A task is a loop of steps, and a step may take hours. So it also makes progress with each request
to a store or a peer that it completes, in any asyncio task that it has started.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from corfu.archiver.stores.store import ArchiveStore, FileFilter, any_file
from corfu.messages import UnfinishedTask

_UPLOAD_BYTES_PER_S = 256 << 10
"""A store reports no progress of an upload, so its age begins after its duration at this rate."""

_CURRENT: ContextVar[Work | None] = ContextVar("work", default=None)


class Work:
    """A task, or a request to a store. It does not age while it waits for a request."""

    def __init__(self, name: str, now: Callable[[], float]) -> None:
        self.name = name
        self.since = now()
        self.requests = 0
        self._now = now

    def progressed(self) -> None:
        """Restart its age."""
        self.since = self._now()


@contextmanager
def waiting() -> Iterator[None]:
    """Mark a wait of the current task for new work, or for a request with its own limit or age."""
    if (work := _CURRENT.get()) is None:
        yield
        return
    work.requests += 1
    try:
        yield
    finally:
        work.requests -= 1
        work.progressed()


class Activity:
    """The unfinished work of one archiver."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._running: dict[Work, None] = {}

    @property
    def oldest(self) -> UnfinishedTask | None:
        """The work that has made no progress for longest."""
        ageing = (each for each in self._running if not each.requests)
        if (work := min(ageing, key=lambda each: each.since, default=None)) is None:
            return None
        return UnfinishedTask(work.name, max(0, int(self._now() - work.since)))

    def begin_task(self, name: str) -> Work:
        """Return a task with a verb phrase as its name, to which later requests belong."""
        _CURRENT.set(work := Work(name, self._now))
        return work

    @contextmanager
    def running(self, work: Work) -> Iterator[Work]:
        """Mark a step of a task."""
        work.progressed()
        self._running[work] = None
        try:
            yield work
        finally:
            del self._running[work]

    @contextmanager
    def request(self, name: str) -> Iterator[Work]:
        """Mark a request to a store."""
        with waiting(), self.running(Work(name, self._now)) as work:
            yield work


class WatchedStore:
    """An `ArchiveStore` whose requests are part of an `Activity`."""

    def __init__(self, store: ArchiveStore, activity: Activity) -> None:
        self._store = store
        self._activity = activity

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """See `ArchiveStore`."""
        with self._activity.request(f"write {name}") as work:
            work.since += len(data) / _UPLOAD_BYTES_PER_S
            await self._store.put(name, data, frees_space=frees_space)

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """See `ArchiveStore`."""
        with self._activity.request(f"read {name}"):
            return await self._store.get(name, position, length, fresh=fresh)

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """See `ArchiveStore`."""
        with self._activity.request("list the archive's files") as work:

            def is_wanted(name: str, size: int) -> bool:
                work.progressed()
                return where(name, size)

            return await self._store.sizes(prefix, where=is_wanted)

    async def delete(self, name: str) -> None:
        """See `ArchiveStore`."""
        with self._activity.request(f"delete {name}"):
            await self._store.delete(name)
