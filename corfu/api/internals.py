"""`LogInternals`: the interface of an opened log to handles, gateways and tools.

Handles such as `Stream` and `Table` hold this object instead of their `Log`. Gateways and tools,
which also use the public methods, find it in `Log.internals`. It may change in any release.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from corfu.api.context import LogContext
from corfu.client.appends.large_limits import check_large
from corfu.client.appends.packing import AnyRecord, EntrySize
from corfu.messages import SlotMapping
from corfu.places import Edge, checked_offset, trim_end
from corfu.scans.scanner import Scanner
from corfu.types import Offset, Position

if TYPE_CHECKING:
    from corfu.backlog.counter import RecordCounter
    from corfu.queues.view_cache import ViewCache
    from corfu.transactional.contention import ClientLocks
    from corfu.transactional.histories import HistoryReader
    from corfu.transactional.row_cache import RowCache
    from corfu.transactional.row_order import RowOrder
    from corfu.transactional.table_cache import TableCache
    from corfu.transactional.table_follower import TableFollower

T = TypeVar("T")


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

    The state of tables and queues is created, and its code imported, when it is first used.

    Attributes:
        scanner: Reads values, records and batches.
        members: The group members that must leave when the log is closed.
        workers: The queue workers that must leave before the log is closed.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self.scanner = Scanner(self, self._mapping_for)
        self.members: list[JoinedMember] = []
        self.workers: list[JoinedWorker] = []

    @cached_property
    def table_cache(self) -> TableCache:
        """Chooses the source of a read, and serves stale reads."""
        from corfu.transactional.table_cache import TableCache

        cache = TableCache(self.scanner)
        self.backend.on_dropped.extend((cache.row_cache.on_dropped, cache.on_dropped))
        return self._keep_first("table_cache", cache)

    @cached_property
    def tables(self) -> TableFollower:
        """All rows of the internal tables that were read, as of one offset."""
        return self.table_cache.internal

    @cached_property
    def row_cache(self) -> RowCache:
        """Single rows of the other tables."""
        return self.table_cache.row_cache

    @cached_property
    def histories(self) -> HistoryReader:
        """Reads the records of streams for transactions."""
        from corfu.transactional.histories import HistoryReader

        return self._keep_first("histories", HistoryReader(self.scanner))

    @cached_property
    def locks(self) -> ClientLocks:
        """The row locks of transactions that have had a conflict."""
        from corfu.transactional.contention import ClientLocks

        return self._keep_first("locks", ClientLocks(self))

    @cached_property
    def row_order(self) -> RowOrder:
        """The unfinished puts and deletes."""
        from corfu.transactional.row_order import RowOrder

        return self._keep_first("row_order", RowOrder(self.now))

    @cached_property
    def counter(self) -> RecordCounter:
        """The indexes of the backlogs that were counted."""
        from corfu.backlog.counter import RecordCounter

        return self._keep_first("counter", RecordCounter(self.scanner))

    @cached_property
    def queue_views(self) -> ViewCache:
        """The decoded rows of the queues that were counted or changed."""
        from corfu.queues.view_cache import ViewCache

        return self._keep_first("queue_views", ViewCache())

    def _keep_first(self, name: str, created: T) -> T:
        """Return a property's first value: threads of `corfu.sync` may each have created one."""
        first: T = vars(self).setdefault(name, created)
        return first

    async def finish_row_writes(self, deadline: float) -> None:
        """Wait for the puts and deletes, which the backend does not know until their turn."""
        if "row_order" in vars(self):
            await self.row_order.finish(deadline)

    def free_caches(self) -> None:
        """Free the caches of a closed log, which reference cycles would keep."""
        assert self.is_closed
        self.backend.cache.clear()
        created = vars(self)
        if "table_cache" in created:
            self.table_cache.clear()
        created.pop("counter", None)
        created.pop("queue_views", None)

    async def append_all(self, records: tuple[AnyRecord, ...], deadline: float) -> list[Position]:
        """Append validated records atomically. See `Log.append_many`."""
        if EntrySize(records).is_large:
            check_large(records)
        return list(await self.backend.append(records, deadline)) if records else []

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
