"""Runs the queries that an archiver receives, and sends their results in parts."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine

from corfu.archiver.files.entries import UnreadableError
from corfu.archiver.stores.store import BadFileError, OfflineFileError, StoreError
from corfu.config import ENTRY_BYTES_MAX, PART_BYTES_MAX
from corfu.errors import UnavailableError
from corfu.formats.archive_results import ArchiveProblem, ArchiveResult, encode_result
from corfu.messages import (
    ArchivePart,
    ArchiveQuery,
    CopyArchiveFiles,
    GetArchiveParts,
    LeaseArchiveFiles,
    ReadArchiveFile,
    VerifyArchive,
)
from corfu.messages.overloads import RunTaskStep, named_request
from corfu.ports import Clock, Network
from corfu.types import Address, Offset, RequestId

_QUERIES_MAX = 2048
"""Further queries are dropped, and their senders retransmit them."""

_READS_MAX = 16
"""Limit on the reads that run at a time. Copies, verifications and tasks do not wait for them."""

_ABANDONED_S = 5.0
"""A waiting read is dropped if its sender has not retransmitted it for this long.

That is two of the link's longest retransmission intervals. A client whose read times out sends a
new one, so an overloaded archiver would otherwise spend its time on results that nobody awaits. If
the sender does still wait, its next retransmission starts the read again.
"""

_RESULTS_MAX = 4096

_PAGE_BYTES_MIN = 128 << 10


class QueryServer:
    """Answers each query once, however often it is retransmitted, and keeps recent results."""

    def __init__(
        self,
        network: Network,
        clock: Clock,
        answer: Callable[[ArchiveQuery, int], Awaitable[ArchiveResult]],
        spawn: Callable[[Coroutine[object, object, None]], object],
        results_bytes_max: int,
    ) -> None:
        """`answer` gets a query, and the size to which it should limit a page."""
        self._network = network
        self._clock = clock
        self._answer = answer
        self._spawn = spawn
        self._bytes_max = results_bytes_max
        self._running: dict[RequestId, float] = {}
        """When each waiting or running query last arrived."""
        self._reads = asyncio.Semaphore(_READS_MAX)
        self._results: OrderedDict[RequestId, bytearray] = OrderedDict()
        self._bytes = 0

    def on_query(self, query: ArchiveQuery, sender: Address) -> None:
        """Start a query, or send its result again."""
        if query.request in self._results:
            self._send(sender, query.request, query.request, 0, query.burst_bytes)
        elif query.request in self._running:
            self._running[query.request] = self._clock.now()
        elif len(self._running) < _QUERIES_MAX:
            self._running[query.request] = self._clock.now()
            named = named_request(query)
            assert isinstance(named, ArchiveQuery)
            self._spawn(self._run(named, sender))

    def on_get_parts(self, message: GetArchiveParts, sender: Address) -> None:
        """Send more of an earlier result."""
        query = RequestId(message.request.client, message.sequence)
        self._send(sender, message.request, query, message.at, message.burst_bytes)

    async def _run(self, query: ArchiveQuery, sender: Address) -> None:
        try:
            is_copy = isinstance(query, CopyArchiveFiles | LeaseArchiveFiles | ReadArchiveFile)
            if is_copy or isinstance(query, RunTaskStep | VerifyArchive):
                result = await self._result_of(query)
            else:
                async with self._reads:
                    if self._clock.now() - self._running[query.request] > _ABANDONED_S:
                        return
                    result = await self._result_of(query)
        finally:
            del self._running[query.request]
        self._results[query.request] = encoded = encode_result(result)
        self._bytes += len(encoded)
        while len(self._results) > 1 and (
            self._bytes > self._bytes_max or len(self._results) > _RESULTS_MAX
        ):
            self._bytes -= len(self._results.popitem(last=False)[1])
        self._send(sender, query.request, query.request, 0, query.burst_bytes)

    async def _result_of(self, query: ArchiveQuery) -> ArchiveResult:
        # Smaller pages for many readers, so that each result is still there for its last part.
        page_bytes = max(_PAGE_BYTES_MIN, self._bytes_max // (4 * len(self._running)))
        try:
            return await self._answer(query, page_bytes)
        except (BadFileError, OfflineFileError) as error:
            return ArchiveProblem(str(error), error.name)
        except (StoreError, UnavailableError, UnreadableError) as error:
            return ArchiveProblem(str(error))

    def _send(self, to: Address, request: RequestId, query: RequestId, at: int, burst: int) -> None:
        result = memoryview(self._results.get(query, b""))
        if at >= len(result):
            self._network.send(to, ArchivePart(request, Offset(0), 0, b""))
            return
        self._results.move_to_end(query)
        end = min(len(result), at + min(max(burst, 1), ENTRY_BYTES_MAX))
        for first in range(at, end, PART_BYTES_MAX):
            part = bytes(result[first : first + PART_BYTES_MAX])
            self._network.send(to, ArchivePart(request, Offset(first), len(result), part))
