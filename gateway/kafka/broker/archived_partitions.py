"""Reads the part of a partition that the units have evicted to the archive.

Archivers have each record's Kafka offset, and return batches that are ready for a consumer. The
partition's index is not needed for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.formats.archive_results import FoundOffset, PartitionPage
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.kafka.state.errors import RefusedError
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.state.topics import PARTITIONS_MAX
from corfu.messages import ReadPartition, SeekPartition

from .checkpoints import request_deadline

_READS_IN_FLIGHT_MAX = 8

_SLOW_S = 1.0
"""A topic whose last read took this long is read separately, so that it delays no other."""

_KEPT_BYTES_MAX, _KEPT_S = 64 << 20, 2.0
"""Limits on the pages that wait for their consumer. A deletion is noticed after that time."""


class ArchivedPage(NamedTuple):
    """The result of a read from one Kafka offset.

    Attributes:
        start: The partition's offsets below this one are deleted.
        batches: The batches. If there are none, the offsets up to `reached` have no records.
        reached: The offset at which to continue.
        loaded_at: When the page arrived.
        aborted: The producer id and first offset of each aborted transaction among the batches.
    """

    start: int
    batches: memoryview
    reached: int
    loaded_at: float
    aborted: list[tuple[int, int]]


class PageRequest(NamedTuple):
    """A read of about `bytes_max` from the Kafka offsets `[offset, end)` of a partition.

    `units_start` returns the partition's first offset that the units had when it was called.
    `on_error` gets the reason if the read fails.
    """

    key: PartitionKey
    offset: int
    end: int
    bytes_max: int
    units_start: Callable[[], Awaitable[int]]
    on_error: Callable[[object], object]


class ArchivedPartitions:
    """The reads from archivers that are in progress, and the pages that wait for their consumer."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._queue: asyncio.Queue[PageRequest] = asyncio.Queue()
        self._slow_queue: asyncio.Queue[PageRequest] = asyncio.Queue()
        self._slow_topics: set[int] = set()
        self._pending: dict[tuple[PartitionKey, int], asyncio.Future[bool]] = {}
        self._pages: dict[tuple[PartitionKey, int], ArchivedPage] = {}
        self._bytes = 0
        self._starts: dict[PartitionKey, int] = {}

    async def run(self) -> None:
        """Execute the reads that `load` queues, until cancelled."""
        loops = [self._read_loop, self._slow_read_loop] * _READS_IN_FLIGHT_MAX
        await run_until_first(*[loop() for loop in loops])

    def known_start(self, key: PartitionKey) -> int:
        """Return a lower bound on the offset below which the archive has deleted a partition."""
        return self._starts.get(key, 0)

    async def read_start(self, key: PartitionKey) -> int:
        """Return the offset below which the archive has deleted a partition."""
        return (await self._read(key, 0, 0, 0)).start

    async def seek(self, key: PartitionKey, start: int, time_ms: int | None) -> FoundOffset:
        """Return the result of a `SeekPartition`."""
        return await self._log.archive.expect(
            FoundOffset,
            lambda request, burst: SeekPartition(request, burst, *key, start, time_ms),
            request_deadline(self._log),
            "search the archive",
        )

    def page(self, key: PartitionKey, offset: int) -> ArchivedPage | None:
        """Return the page from an offset on, if it was loaded recently."""
        self._expire()
        return self._pages.get((key, offset))

    def drop(self, key: PartitionKey, offset: int) -> None:
        """Forget a page that has been served."""
        if (page := self._pages.pop((key, offset), None)) is not None:
            self._bytes -= len(page.batches)

    def load(self, request: PageRequest) -> asyncio.Future[bool]:
        """Start a read unless it is in progress. The shared result is False if it has failed."""
        name = request.key, request.offset
        if name not in self._pending:
            self._pending[name] = asyncio.get_running_loop().create_future()
            self._queue.put_nowait(request)
        return self._pending[name]

    def _expire(self) -> None:
        since = self._log.endpoint.now() - _KEPT_S
        while self._pages:
            name, oldest = next(iter(self._pages.items()))
            is_too_large = self._bytes > _KEPT_BYTES_MAX and len(self._pages) > 1
            if oldest.loaded_at >= since and not is_too_large:
                return
            self.drop(*name)

    async def _read_loop(self) -> None:
        while True:
            request = await self._queue.get()
            if (topic := request.key[0]) not in self._slow_topics:
                try:
                    async with asyncio.timeout(_SLOW_S):
                        await self._execute(request)
                    continue
                except TimeoutError:
                    self._slow_topics.add(topic)
            self._slow_queue.put_nowait(request)

    async def _slow_read_loop(self) -> None:
        while True:
            request, began = await self._slow_queue.get(), self._log.endpoint.now()
            await self._execute(request)
            if self._log.endpoint.now() - began < _SLOW_S:
                self._slow_topics.discard(request.key[0])

    async def _execute(self, request: PageRequest) -> None:
        name, is_valid = (request.key, request.offset), True
        try:
            page = await self._read_page(request)
        except (CorfuError, RefusedError) as error:
            request.on_error(error)
            is_valid = False
        else:
            self.drop(*name)
            self._pages[name] = page
            self._bytes += len(page.batches)
            self._expire()
        self._pending.pop(name).set_result(is_valid)

    async def _read_page(self, request: PageRequest) -> ArchivedPage:
        # This comes first: the archive has everything that was evicted before it is asked.
        units_start = await request.units_start()
        found = await self._read(request.key, request.offset, request.end, request.bytes_max)
        # Records from `request.end` on may have been evicted while the request was queued.
        reached = found.reached or min(units_start, request.end)
        now, aborted = self._log.endpoint.now(), found.aborted_transactions()
        return ArchivedPage(found.start, found.all_batches(), reached, now, aborted)

    async def _read(self, key: PartitionKey, start: int, end: int, bytes_max: int) -> PartitionPage:
        page = await self._log.archive.expect(
            PartitionPage,
            lambda request, burst: ReadPartition(request, burst, *key, start, end, bytes_max),
            request_deadline(self._log),
            "read the archive",
        )
        if len(self._starts) >= 2 * PARTITIONS_MAX:
            # Most of them belong to deleted topics.
            self._starts.clear()
        self._starts[key] = max(page.start, self.known_start(key))
        return page
