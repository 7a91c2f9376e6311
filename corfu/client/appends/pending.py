"""`PendingAppends`: the calls and entries that have no outcome yet, and the limits on them.

A call is in exactly one place: a queue, or an entry in flight. Python and the fast path each have a
queue and entries in flight. Everything in Python's queue precedes the fast path's queue, and the
limits apply to the entries of both together.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import chain

from corfu.client.appends.barrier import WriteBarrier
from corfu.client.appends.deadlines import CallDeadlines
from corfu.client.appends.fast_path import FastPathAppender, PendingLoad
from corfu.client.appends.order import AppendOrder, FastPathProgress
from corfu.client.appends.packing import EARLIER_APPEND_FAILED, Call, OutgoingEntry, Queue
from corfu.client.cluster import Cluster
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import NotAppendedError
from corfu.types import Offset

_LONG_ENTRY_BYTES = 512 << 10
"""Each entry has a fixed cost in the client, the leader and every unit, so long calls share one."""

_WINDOWS_IN_FLIGHT = 2
"""Entries in flight may fill a head's congestion window this many times.

Further entries would hold their tokens for so long on a slow link that their offsets are filled.
"""

_NO_LOAD = PendingLoad(0, 0, 0)
_NO_PROGRESS = FastPathProgress(0, 0, 0, 0)


class PendingAppends:
    """The state that the parts of the append pipeline share. It sends nothing."""

    order: AppendOrder
    """The order of the `entries` that come from a queue. `EntrySender` sets it."""

    def __init__(
        self,
        cluster: Cluster,
        queue: Queue,
        barrier: WriteBarrier,
        deadlines: CallDeadlines,
        tail_age_s_max: Callable[[], float],
    ) -> None:
        """`tail_age_s_max` returns the limit of rule `relay-from-recent-tail`."""
        self._cluster = cluster
        self._settings = cluster.settings
        self._tail_age_s_max = tail_age_s_max
        self.queue = queue
        """The calls in Python that are not in an entry yet. None of them has a token."""
        self.barrier = barrier
        """While it is closed, no call leaves either queue (rule `later-write-waits`)."""
        self.deadlines = deadlines
        """It has every unfinished call in Python, except the placeholders of the fast path."""
        self.fast_path: FastPathAppender | None = None
        """None if it is unavailable, or after a fatal error."""
        self.is_closing = False
        """Once it is True, it stays so, and no call is admitted."""
        self.entries: dict[OutgoingEntry, int] = {}
        """The entries in flight in Python, with their sizes when they were added.

        Each has one task, which ends by removing it.
        """
        self._bytes = 0
        """The sum of the sizes in `entries`."""
        self._stalled: dict[OutgoingEntry, int] = {}
        """The subset of `entries` that wait for unresponsive units, and that others may pass.

        They do not count against the in-flight limits, so other entries can be sent. The same
        limits on number and bytes apply to them separately.
        """
        self._bytes_stalled = 0
        """The sum of the sizes in `_stalled`."""
        self._last_serial = 0
        self.is_ahead = False
        """Whether `sync_fast_path` last told the fast path to wait for calls in Python."""

    @property
    def is_idle(self) -> bool:
        """Whether no record is queued or in flight."""
        if self.entries or self.queue:
            return False
        # This runs after each append, so it does not build a `PendingLoad`.
        return self.fast_path is None or not any(self.fast_path.client.load())

    @property
    def fast_path_load(self) -> PendingLoad:
        """What the fast path has queued and in flight."""
        return _NO_LOAD if self.fast_path is None else self.fast_path.load

    @property
    def queued_bytes(self) -> int:
        """The bytes in both queues."""
        return self.queue.packed + self.fast_path_load.queued

    @property
    def unsettled_bytes(self) -> int:
        """The bytes in both queues and in all entries in flight."""
        load = self.fast_path_load
        return self.queue.packed + self._bytes + load.queued + load.bytes

    def fast_path_progress(self) -> FastPathProgress:
        """Return the state of the fast path's entries from the queue."""
        if self.fast_path is None:
            return _NO_PROGRESS
        return FastPathProgress(*self.fast_path.client.order())

    def oldest_began(self) -> float:
        """Return when the oldest unfinished call of the queues began; infinity if there is none."""
        entries = (each for each in self.entries if each.serial)
        calls = chain(self.queue, *(entry.calls for entry in entries))
        oldest = min((call.began for call in calls if not call.future.done()), default=math.inf)
        if self.fast_path is None:
            return oldest
        return min(oldest, self.fast_path.client.oldest_began())

    def take_serial(self) -> int:
        """Return the serial number of the next entry from Python's queue."""
        if self.fast_path is not None:
            return self.fast_path.client.take_serial()
        self._last_serial += 1
        return self._last_serial

    def is_only_queued_append(self, entry: OutgoingEntry) -> bool:
        """Return True if an entry's calls came from the queue, and nothing else is pending."""
        has_others = len(self.entries) > 1 or self.queue or any(self.fast_path_load)
        return bool(entry.serial) and all(call.records for call in entry.calls) and not has_others

    def add(self, entry: OutgoingEntry) -> None:
        """Register an entry as in flight."""
        size = len(entry.body)
        assert size <= ENTRY_BYTES_MAX
        assert entry not in self.entries
        self.entries[entry] = size
        self._bytes += size
        if entry.serial:
            self.order.add(entry)

    def remove(self, entry: OutgoingEntry, offset: Offset | None) -> None:
        """Remove a finished entry, which may be at `offset`, and free the records of its calls."""
        self._bytes -= self.entries.pop(entry)
        self._bytes_stalled -= self._stalled.pop(entry, 0)
        if entry.serial:
            self.order.remove(entry, offset)
        for call in entry.calls:
            call.release()
        assert 0 <= self._bytes_stalled <= self._bytes
        assert self.entries or not self._bytes

    def mark_stalled(self, entry: OutgoingEntry) -> bool:
        """Let other entries pass one, if possible. Return True if that made room."""
        settings, size = self._settings, self.entries[entry]
        if (
            entry in self._stalled
            or len(self._stalled) >= settings.entries_in_flight_max
            or self._bytes_stalled + size > settings.bytes_in_flight_max
        ):
            return False
        if entry.serial:
            # An entry that is passed fails if its offset is filled, so it waits out a failover.
            if settings.ordered or not self._has_left_open_segment(entry):
                return False
            self.order.pass_stalled(entry)
        self._stalled[entry] = size
        self._bytes_stalled += size
        self.sync_fast_path()
        return True

    def unmark_stalled(self, entry: OutgoingEntry) -> None:
        """Count an entry against the limits again, because its offset is settled."""
        self._bytes_stalled -= self._stalled.pop(entry, 0)

    def has_room(self) -> bool:
        """Return True if the limits allow another entry from a queue."""
        load = self.fast_path_load
        entries, size = self._active_load
        entries += load.entries
        if not entries:
            return True
        settings = self._settings
        return (
            entries < settings.entries_in_flight_max
            and size + load.bytes < settings.bytes_in_flight_max
            and size <= _WINDOWS_IN_FLIGHT * max(self._windows(), default=0)
            and self.order.has_room()
        )

    def long_entry_bytes(self) -> int:
        """Return the size of an entry whose first call needs a transfer in any case."""
        return min(_LONG_ENTRY_BYTES, min(self._windows(), default=0) // 2)

    def sync_fast_path(self) -> None:
        """Report to the fast path what is queued and in flight in Python."""
        fast_path = self.fast_path
        if fast_path is not None:
            self.is_ahead = bool(
                self.queue or self.order.blocks_fast_path or self.barrier.is_closed
            )
            fast_path.client.set_python_load(
                *self._active_load, self.is_ahead, self.order.has_placed
            )
            cluster = self._cluster
            fast_path.client.observe_tail(
                cluster.tail, cluster.tail_seen_at, self._tail_age_s_max()
            )

    def take_over_queue(self) -> None:
        """Move the fast path's queue to Python, where calls can be failed."""
        if self.fast_path is not None:
            self.fast_path.hand_over_calls()

    def fail_queued(self, behind: Call | None) -> None:
        """Fail the queued calls after a failed append, as ordered mode requires."""
        assert self._settings.ordered
        self.take_over_queue()
        self.queue.fail_all(lambda: NotAppendedError(EARLIER_APPEND_FAILED), behind=behind)

    @property
    def _active_load(self) -> tuple[int, int]:
        """Number and total bytes of Python's entries that count against the in-flight limits."""
        return len(self.entries) - len(self._stalled), self._bytes - self._bytes_stalled

    def _has_left_open_segment(self, entry: OutgoingEntry) -> bool:
        """Return True if the leader appends without the chain of an entry's offset."""
        assert entry.unsettled is not None
        layout = self._cluster.layout
        in_use = {id_ for ids in layout.open_segment.chains for id_ in ids}
        return bool(in_use) and in_use.isdisjoint(u.id for u in layout.chain_of(entry.unsettled))

    def _windows(self) -> Iterator[int]:
        layout = self._cluster.layout
        heads = (layout.unit(ids[0]).address for ids in layout.open_segment.chains if ids)
        return map(self._cluster.endpoint.window_bytes, heads)
