"""`QueueEditor`: changes the jobs of a work queue while its workers may be running."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TypeVar

from corfu.api.internals import LogInternals
from corfu.backlog.queue_lookup import QueueInfo, queue_info
from corfu.errors import UnavailableError
from corfu.messages import LetterHold
from corfu.queues.change import QueueChange
from corfu.queues.context import queue_group
from corfu.queues.ranges import NO_WORKER
from corfu.queues.reading import QueueReader
from corfu.queues.view import QueueView
from corfu.stream_records import StreamRecord
from corfu.types import Position

T = TypeVar("T")


class _UnknownWorkerError(Exception):
    """A row names a worker that has either died, or joined since the members were listed."""

    def __init__(self, worker: int) -> None:
        self.worker = worker


class QueueEditor:
    """The reads and transactions of one cancellation or replay. A dry run commits nothing."""

    def __init__(self, log: LogInternals, queue: QueueInfo, *, is_dry_run: bool = False) -> None:
        self.log = log
        self.queue = queue
        self._is_dry_run = is_dry_run
        self._absent = {NO_WORKER}

    async def fetch(
        self, positions: Iterable[Position], streams: Sequence[str] | None = None
    ) -> dict[Position, StreamRecord]:
        """Return the existing records at some positions, by default of the queue's streams."""
        log, name = self.log, self.queue.name
        tail = (await log.backend.edges(log.deadline(None))).tail
        if not (streams := self.queue.group.streams if streams is None else streams):
            return {}
        reader = QueueReader(log, name, streams, "skip")
        try:
            async with asyncio.timeout(log.timeout_s):
                return await reader.fetch_records([p for p in positions if p.offset < tail])
        except TimeoutError as error:
            text = f"the jobs of queue {name} could not be read within {log.timeout_s:g} s"
            raise UnavailableError(text) from error

    async def change(self, function: Callable[[QueueChange], T]) -> T:
        """See `QueueTable.change`. `function` may call `is_held`."""
        while True:
            try:
                if self._is_dry_run:
                    return function(QueueChange(await self.queue.table.view()))
                return await self.queue.table.change(function)
            except _UnknownWorkerError as unknown:
                self.queue = await queue_info(self.log, self.queue.name)
                self._absent.add(unknown.worker)

    async def hold(self, positions: Iterable[Position]) -> None:
        """Have retention keep some jobs that become unfinished again."""
        if (first := min(positions, default=None)) is not None and not self._is_dry_run:
            group = queue_group(self.queue.name)
            await self.log.backend.hold_jobs(group, first, self.log.deadline(None))

    async def hold_letters(self, letters: Collection[StreamRecord]) -> None:
        """Let `hold` apply to some dead letters, which are the only copies of their jobs."""
        if letters and not self._is_dry_run:
            streams = tuple(sorted({each.stream for each in letters}))
            hold = LetterHold(streams, max(each.position for each in letters))
            group = queue_group(self.queue.name)
            await self.log.backend.hold_letters(group, hold, self.log.deadline(None))

    def is_held(self, view: QueueView, position: Position) -> bool:
        """Return True if a live worker has claimed a job."""
        if (worker := view.worker_of(position)) in self.queue.group.members:
            return True
        if worker not in self._absent:
            raise _UnknownWorkerError(worker)
        # A new leader lists a worker without slots late, so leave the decision to the others.
        row = view.workers.get(worker)
        return row is not None and not row.has_slots and bool(self.queue.group.members)
