"""`LogInternals`: the interface of an opened log to handles, gateways and tools.

Handles such as `Stream` and `Table` hold this object instead of their `Log`. Gateways and tools,
which also use the public methods, find it in `Log.internals`. It may change in any release.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from corfu.backend import Backend
from corfu.backlog.counter import RecordCounter
from corfu.client.appends.large_limits import check_large, check_record_size
from corfu.client.appends.packing import AnyRecord, chunks
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import AppendError, UsageError
from corfu.formats.labels import NewRecord
from corfu.log_context import LogContext
from corfu.messages import SlotMapping
from corfu.places import Edge, checked_offset, trim_end
from corfu.queues.view_cache import ViewCache
from corfu.scans.scanner import Scanner
from corfu.transactional.contention import ClientLocks
from corfu.transactional.histories import HistoryReader
from corfu.transactional.table_cache import TableCache
from corfu.transactional.table_follower import TableFollower
from corfu.types import Offset, Position


class JoinedMember(NamedTuple):
    """The callbacks of a `Member` that is in its group."""

    leave: Callable[[float], Awaitable[object]]
    """Leaves the group within a timeout."""
    stop: Callable[[], None]
    uses_stored_slots: Callable[[Sequence[str]], bool]
    """Returns True if the group reads one of these streams, and does not map by key."""


class JoinedWorker(NamedTuple):
    """The callbacks of a `WorkQueue` that is in its queue."""

    leave: Callable[[float], Awaitable[object]]
    """Stores the outcomes and leaves the queue within a timeout."""
    fail: Callable[[Exception], None]


class LogInternals(LogContext):
    """A log's context, with the state that all its handles share.

    Attributes:
        scanner: Reads values, records and batches.
        tables: All rows of the internal tables that were read, as of one offset.
        row_cache: Single rows of the other tables.
        table_cache: Chooses the source of a read, and serves stale reads.
        histories: Reads the records of streams for transactions.
        locks: The row locks of transactions that have had a conflict.
        counter: The indexes of the backlogs that were counted.
        queue_views: The decoded rows of the queues that were counted or changed.
        members: The group members that must leave when the log is closed.
        workers: The queue workers that must leave before the log is closed.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        now: Callable[[], float],
        wall_us: Callable[[], int],
        timeout_s: float,
        close_s: float,
        pid: Callable[[], int],
        here: Callable[[], bool],
    ) -> None:
        super().__init__(
            backend,
            now=now,
            wall_us=wall_us,
            timeout_s=timeout_s,
            close_s=close_s,
            pid=pid,
            here=here,
        )
        self.scanner = Scanner(self, self._mapping_for)
        self.tables = TableFollower(self.scanner)
        self.table_cache = TableCache(self.scanner, self.tables)
        self.row_cache = self.table_cache.row_cache
        self.histories = HistoryReader(self.scanner)
        self.locks = ClientLocks(self)
        backend.on_dropped += self.row_cache.on_dropped, self.table_cache.on_dropped
        self.counter = RecordCounter(self.scanner)
        self.queue_views = ViewCache()
        self.members: list[JoinedMember] = []
        self.workers: list[JoinedWorker] = []

    def free_caches(self) -> None:
        """Free the caches of a closed log, which reference cycles would keep."""
        assert self.is_closed
        self.backend.cache.clear()
        self.table_cache.clear()
        self.counter = RecordCounter(self.scanner)
        self.queue_views = ViewCache()

    async def append_all(self, records: tuple[AnyRecord, ...], deadline: float) -> list[Position]:
        """Append validated records, entry by entry. See `Log.append_many`."""
        parts, large = chunks(records, ENTRY_BYTES_MAX), self.backend.allows_large
        if len(parts) > 1 and len({getattr(each, "stream", None) for each in records}) > 1:
            if not large:
                raise UsageError(
                    "records of several streams must fit in one entry (1 MiB, and 64 KB of keys "
                    f"and headers), which holds only {len(parts[0]):,} of these {len(records):,}: "
                    "append fewer at a time, or open the log with large=True"
                )
            check_large(records)
            parts = [records]
        for first in [part[0] for part in parts if len(part) == 1]:
            # The record may come from the `Stream.record` of a log that allows large appends.
            if isinstance(first, NewRecord):
                check_record_size(first, large=large)
        appended: list[Position] = []
        for part in parts:
            try:
                appended += await self.backend.append(part, deadline)
            except AppendError as error:
                error.appended = tuple(appended)
                raise
        return appended

    async def trim_end(self, offset: int | Edge, deadline: float) -> Offset:
        """Validate the argument of a trim, and return it as an offset that is at most the tail."""
        wanted = offset if isinstance(offset, Edge) else checked_offset(offset)
        if not isinstance(wanted, Edge) and wanted <= self.backend.known.tail:
            return wanted
        return trim_end(wanted, *await self.backend.edges(deadline))

    def _mapping_for(self, names: Sequence[str]) -> SlotMapping:
        """Return the slot mapping of a scan: by key, unless a member of this log differs.

        A program that rebuilds the state of its gained slots must see the slots of its group.
        """
        differs = any(member.uses_stored_slots(names) for member in self.members)
        return SlotMapping.STORED if differs else SlotMapping.KEY
