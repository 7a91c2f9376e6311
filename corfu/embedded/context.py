"""`LocalContext`: the state that the parts of an embedded log share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from corfu.client.reads.cache import ValueCache
from corfu.embedded.catalog import SegmentCatalog
from corfu.embedded.groups import LocalCoordinator
from corfu.embedded.names import LocalNames
from corfu.embedded.store import LocalStore
from corfu.formats.compression import EntryCodec
from corfu.ports import DiskWorker
from corfu.runtime.event_loop import background_task
from corfu.types import Offset

_RECENT_BYTES = 16 << 20


class LocalContext:
    """The contents of an open folder, the log's edges (`KnownEdges`), and its background tasks."""

    def __init__(
        self,
        store: LocalStore,
        worker: DiskWorker,
        loop: asyncio.AbstractEventLoop,
        wall_us: Callable[[], int],
        codec: EntryCodec,
    ) -> None:
        self.store = store
        self.worker = worker
        self.loop = loop
        self.wall_us = wall_us
        self.codec = codec
        self.catalog = catalog = SegmentCatalog(store, worker, codec)
        self.names = LocalNames(
            store.streams, worker, lambda: len(catalog.deleted_streams()), lambda: self
        )
        self.coordinator = LocalCoordinator(store.groups, worker, lambda: catalog.manifest.revision)
        self.cache = ValueCache(_RECENT_BYTES)
        """Recently appended values. All are durable."""
        self.tail = store.next
        """All entries below this offset are durable, and readers see no others.

        Only `JournalWriter` changes it. It never falls, and is at most `store.durable_until`.
        """
        self.progress: asyncio.Future[None] = loop.create_future()
        """Completes, and is replaced, at the next `wake`."""
        self.tasks: set[asyncio.Task[None]] = set()
        self.is_closing = False
        self.is_stopped = False
        """Whether writing has stopped permanently, after a close or a disk error."""
        self.stop_reason = "the log was closed"

    @property
    def trim_mark(self) -> Offset:
        """The durable trim mark. It never falls."""
        return self.catalog.log_start

    def wake(self) -> None:
        """Wake the tasks that wait for a commit, for room in the queue, or for the log's end."""
        progress, self.progress = self.progress, self.loop.create_future()
        if not progress.done():
            progress.set_result(None)

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start a task that `stop` cancels."""
        task = background_task(self.loop, work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def stop(self, reason: str) -> None:
        """Forbid further writes, and cancel the tasks."""
        self.stop_reason = reason
        self.is_stopped = self.names.closed = self.coordinator.closed = True
        for task in self.tasks:
            task.cancel()
