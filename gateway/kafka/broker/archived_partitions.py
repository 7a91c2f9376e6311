"""Reads the part of a partition that the units have evicted to the archive.

Archivers have each record's Kafka offset, and return batches that are ready for a consumer. The
partition's index is not needed for them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.formats.archive_results import ArchiveProblem, FoundOffset, PartitionPage
from corfu.formats.batches import batch_bounds
from corfu.gateway.core.cache_lease import CacheLease, CacheVersion
from corfu.gateway.core.tasks import run_until_first
from corfu.gateway.kafka.state.errors import RefusedError
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.state.topics import PARTITIONS_MAX
from corfu.messages import PartitionRead, PartitionSeek
from corfu.messages.gateways import CACHE_LEASE_S

from .partition_queries import PartitionQueries

_READS_IN_FLIGHT_MAX = 8

_SLOW_S, _SLOW_TOPICS_MAX = 1.0, 1000
"""Topics whose last read took this long are read separately, so that they delay no others."""

_KEPT_BYTES_MAX, _KEPT_S = 64 << 20, 2.0
"""Limits on the pages that wait for their consumer."""


class ArchivedPage(NamedTuple):
    """The result of a read from one Kafka offset.

    Attributes:
        start: The partition's offsets below this one are deleted.
        batches: The batches. If there are none, the offsets up to `reached` have no records.
        reached: The offset at which to continue.
        loaded_at: When the page arrived.
        aborted: The end of each aborted batch, and its transaction's producer id and first offset.
        requested: When its query was sent, and the lease's version at that time.
    """

    start: int
    batches: memoryview
    reached: int
    loaded_at: float
    aborted: list[tuple[int, tuple[int, int]]]
    requested: tuple[float, CacheVersion]

    def split(self, bytes_max: int) -> tuple[ArchivedPage, ArchivedPage | None]:
        """Return the batches that fit in `bytes_max`, or else the first one, and the rest."""
        batches, aborted = self.batches, self.aborted
        if len(batches) <= max(bytes_max, 0):
            return self, None
        size, end = batch_bounds(batches)
        if size == len(batches):
            return self, None
        while (following := batch_bounds(batches, size))[0] <= bytes_max:
            size, end = following
        count = bisect_right(aborted, end, key=lambda each: each[0])
        return (
            self._replace(batches=batches[:size], reached=end, aborted=aborted[:count]),
            self._replace(batches=batches[size:], aborted=aborted[count:]),
        )

    def aborted_transactions(self) -> list[tuple[int, int]]:
        """Return the producer id and first offset of each aborted transaction in the page."""
        return list(dict.fromkeys(transaction for _, transaction in self.aborted))


class PageRequest(NamedTuple):
    """A read of about `bytes_max` from the Kafka offsets `[offset, end)` of a partition."""

    key: PartitionKey
    offset: int
    end: int
    bytes_max: int


class PageRequests(NamedTuple):
    """The reads of one Fetch request, which become one query.

    `units_starts` returns some partitions' first offsets that the units had when it was called.
    `on_error` gets the reason if a partition's read fails.
    """

    requests: list[PageRequest]
    units_starts: Callable[[list[PartitionKey]], Awaitable[dict[PartitionKey, int | RefusedError]]]
    on_error: Callable[[PartitionKey, object], object]

    @property
    def topics(self) -> frozenset[int]:
        """The generations of the topics."""
        return frozenset([each.key[0] for each in self.requests])


class ArchivedPartitions:
    """The reads from archivers that are in progress, and the pages that wait for their consumer."""

    def __init__(self, log: LogClient, lease: CacheLease) -> None:
        self._log = log
        self._lease = lease
        self._queries = PartitionQueries(log)
        self._queue: asyncio.Queue[PageRequests] = asyncio.Queue()
        self._slow_queue: asyncio.Queue[PageRequests] = asyncio.Queue()
        self._reads: asyncio.Queue[asyncio.Task[None]] = asyncio.Queue()
        """The reads from `_queue`. A slow one continues while its loop starts the next."""
        self._slow_topics: set[frozenset[int]] = set()
        self._pending: dict[tuple[PartitionKey, int], asyncio.Future[bool]] = {}
        self._pages: dict[tuple[PartitionKey, int], ArchivedPage] = {}
        self._bytes = 0
        self._starts: dict[PartitionKey, int] = {}

    async def run(self) -> None:
        """Execute the reads that `load` queues, until cancelled."""
        loops = [self._read_loop, self._slow_read_loop] * _READS_IN_FLIGHT_MAX
        try:
            await run_until_first(self._await_reads(), *[loop() for loop in loops])
        finally:
            while not self._reads.empty():
                self._reads.get_nowait().cancel()

    def known_start(self, key: PartitionKey) -> int:
        """Return a lower bound on the offset below which the archive has deleted a partition."""
        return self._starts.get(key, 0)

    async def read_starts(self, keys: Sequence[PartitionKey]) -> list[int | CorfuError]:
        """Return the offsets below which the archive has deleted some distinct partitions."""
        reads = [PartitionRead(*key, 0, 0, 0) for key in keys]
        pages = await self._queries.ask_all(PartitionPage, reads)
        return [
            page if isinstance(page, CorfuError) else self._learn_start(key, page.start)
            for key, page in zip(keys, pages, strict=True)
        ]

    async def try_read_starts(self, keys: Sequence[PartitionKey]) -> list[int | None]:
        """Like `read_starts` with at most one query, so that no failing partition delays others."""
        reads = [PartitionRead(*key, 0, 0, 0) for key in keys]
        pages = await self._queries.ask(PartitionPage, reads)
        return [
            self._learn_start(key, page.start) if isinstance(page, PartitionPage) else None
            for key, page in zip(keys, pages, strict=True)
        ]

    async def seek(self, seeks: Sequence[PartitionSeek]) -> list[FoundOffset | CorfuError]:
        """Search some distinct partitions by time."""
        return await self._queries.ask_all(FoundOffset, seeks)

    def page(self, key: PartitionKey, offset: int) -> ArchivedPage | None:
        """Return the page from an offset on, if it is recent and has no deleted records."""
        since, page = self._expire(), self._pages.get((key, offset))
        # The rest of a split page may be listed after newer pages.
        if page is None or page.loaded_at < since:
            return None
        sent, version = page.requested
        is_recent = self._log.endpoint.now() < sent + CACHE_LEASE_S
        return page if is_recent or not self._lease.has_deletions_since(version) else None

    def put(self, key: PartitionKey, offset: int, page: ArchivedPage) -> None:
        """Keep a page for the consumer that will fetch from `offset`."""
        self.drop(key, offset)
        self._pages[key, offset] = page
        self._bytes += len(page.batches)

    def drop(self, key: PartitionKey, offset: int) -> None:
        """Forget a page that has been served."""
        if (page := self._pages.pop((key, offset), None)) is not None:
            self._bytes -= len(page.batches)

    def load(self, batch: PageRequests) -> list[asyncio.Future[bool]]:
        """Start the reads that are not in progress. Each shared result is False after a failure.

        A read ends without a page if the other partitions have filled the archiver's result.
        """
        pending, loop = self._pending, asyncio.get_running_loop()
        if new := [each for each in batch.requests if (each.key, each.offset) not in pending]:
            pending |= {(each.key, each.offset): loop.create_future() for each in new}
            self._queue.put_nowait(batch._replace(requests=new))
        return [pending[each.key, each.offset] for each in batch.requests]

    def _expire(self) -> float:
        """Drop the first pages while they exceed a limit. Return the earliest valid load time."""
        since = self._log.endpoint.now() - _KEPT_S
        while self._pages:
            name, oldest = next(iter(self._pages.items()))
            is_too_large = self._bytes > _KEPT_BYTES_MAX and len(self._pages) > 1
            if oldest.loaded_at >= since and not is_too_large:
                break
            self.drop(*name)
        return since

    async def _await_reads(self) -> None:
        while True:
            await (await self._reads.get())

    async def _read_loop(self) -> None:
        while True:
            batch = await self._queue.get()
            if batch.topics in self._slow_topics:
                self._slow_queue.put_nowait(batch)
                continue
            self._reads.put_nowait(reading := asyncio.create_task(self._read_pages(batch)))
            await asyncio.wait([reading], timeout=_SLOW_S)
            if not reading.done():
                if len(self._slow_topics) >= _SLOW_TOPICS_MAX:
                    self._slow_topics.clear()
                self._slow_topics.add(batch.topics)

    async def _slow_read_loop(self) -> None:
        while True:
            batch, began = await self._slow_queue.get(), self._log.endpoint.now()
            await self._read_pages(batch)
            if self._log.endpoint.now() - began < _SLOW_S:
                self._slow_topics.discard(batch.topics)

    async def _read_pages(self, batch: PageRequests) -> None:
        # This comes first: the archive has everything that was evicted before it is asked.
        units_starts = await batch.units_starts([each.key for each in batch.requests])
        reads = [PartitionRead(*e.key, e.offset, e.end, e.bytes_max) for e in batch.requests]
        requested = self._log.endpoint.now(), self._lease.version()
        outcomes, failed = await self._queries.ask(PartitionPage, reads), []
        for request, found in zip(batch.requests, outcomes, strict=True):
            units_start, error = units_starts[request.key], None
            if isinstance(found, ArchiveProblem):
                failed.append(request)
                continue
            if isinstance(found, CorfuError) or isinstance(units_start, RefusedError):
                error = found if isinstance(found, CorfuError) else units_start
                batch.on_error(request.key, error)
            elif isinstance(found, PartitionPage):
                self._keep(request, found, units_start, requested)
            self._pending.pop((request.key, request.offset)).set_result(error is None)
        self._expire()
        if failed:
            # Without the others, the whole query fails, and so goes to the next archiver.
            self._slow_queue.put_nowait(batch._replace(requests=failed))

    def _keep(
        self,
        request: PageRequest,
        found: PartitionPage,
        units_start: int,
        requested: tuple[float, CacheVersion],
    ) -> None:
        # Records from `request.end` on may have been evicted while the request was queued.
        reached = found.reached or min(units_start, request.end)
        now = self._log.endpoint.now()
        aborted = [(batch_bounds(e.data)[1], (e.producer, e.first_offset)) for e in found.aborted]
        start = self._learn_start(request.key, found.start)
        page = ArchivedPage(start, found.all_batches(), reached, now, aborted, requested)
        self.put(request.key, request.offset, page)

    def _learn_start(self, key: PartitionKey, start: int) -> int:
        if start > self._starts.get(key, 0):
            if len(self._starts) >= 2 * PARTITIONS_MAX:
                # Most of them belong to deleted topics.
                self._starts.clear()
            self._starts[key] = start
        return start
