"""A queue worker's membership of its consumer group, which assigns it hash slots. No I/O.

The group decides only who should deliver which slots. The queue's table decides what is finished.
The cursors that a worker reports give the group its lag, and a new queue its start.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple

from corfu.groups.assignment import HeartbeatPayload
from corfu.groups.reader_state import ORIGIN, no_op
from corfu.messages import GroupHeartbeatReply, RangeCursor, SlotRange
from corfu.queues.jobs import JobBuffer
from corfu.types import Position


class SlotAssignment(NamedTuple):
    """The slots that a worker should serve, as bits, and their highest fence in the group."""

    slots: int = 0
    fence: int = 0


class QueueMembership:
    """The `HeartbeatSource` of a queue worker. All methods are thread-safe.

    Attributes:
        assigned: The assignment as of the latest reply.
    """

    def __init__(
        self, now: Callable[[], float], lock: AbstractContextManager[object], buffer: JobBuffer
    ) -> None:
        self.now = now
        self.wake_heartbeat: Callable[[], None] = no_op
        self.assigned = SlotAssignment()
        self._lock = lock
        self._buffer = buffer
        self._ranges: tuple[RangeCursor, ...] = ()
        self._lease_until = -math.inf
        self._served = SlotAssignment()
        """The assignment of the running session. Its slots are not released."""
        self._progress = SlotAssignment(), ORIGIN
        self._is_leaving = False

    def may_serve(self, assignment: SlotAssignment) -> bool:
        """Return True if this is the present assignment, and its lease has not expired."""
        with self._lock:
            return assignment == self.assigned and self.now() < self._lease_until

    def begin(self) -> tuple[SlotAssignment, list[RangeCursor]]:
        """Begin to serve the present assignment. Return it, and its ranges in the group."""
        with self._lock:
            self._served = self.assigned
            self._publish_lease()
            return self.assigned, list(self._parts(self.assigned.slots))

    def end(self) -> None:
        """End the session, and release the slots that are no longer assigned."""
        with self._lock:
            self._served = SlotAssignment()
            self._publish_lease()
        self.wake_heartbeat()

    def report(self, cursor: Position) -> None:
        """Record that the table reflects all records of the served slots below `cursor`."""
        self._progress = self._served, cursor

    def leave(self) -> None:
        """Give up the assignment permanently. Its slots are released when the session ends."""
        with self._lock:
            self._is_leaving, self.assigned = True, SlotAssignment()
            self._publish_lease()
        self._buffer.wake()
        self.wake_heartbeat()

    def heartbeat(self) -> HeartbeatPayload:
        """See `HeartbeatSource`."""
        with self._lock:
            kept, (served, cursor) = self.assigned.slots | self._served.slots, self._progress

            def updated(part: RangeCursor) -> RangeCursor:
                # A higher fence means a reset, or another owner in between.
                is_served = part.fence <= served.fence and part.cursor <= cursor
                if is_served and not _bits(part) & ~served.slots:
                    return part._replace(fence=served.fence, cursor=cursor)
                return part

            cursors = tuple(map(updated, self._parts(kept)))
            released = tuple(map(updated, self._parts(~kept)))
            return HeartbeatPayload(cursors, released, (), self._is_leaving)

    def handle_reply(self, reply: GroupHeartbeatReply, sent: float) -> None:
        """See `HeartbeatSource`."""
        with self._lock:
            target = 0 if self._is_leaving else _bits(reply.target)
            self._ranges, self._lease_until = reply.ranges, sent + reply.lease_ms / 1e3
            parts = list(self._parts(target))
            self.assigned = SlotAssignment(
                sum(map(_bits, parts)),
                max((part.fence for part in parts), default=0),
            )
            self._publish_lease()
            kept = self.assigned.slots | self._served.slots
            must_release = any(self._parts(~kept))
        self._buffer.wake()
        self._buffer.notify()
        if must_release:
            self.wake_heartbeat()

    def _publish_lease(self) -> None:
        # A renewed lease is void for the buffered jobs if another worker had their slots meanwhile.
        is_current = self._served.slots and self._served == self.assigned
        self._buffer.lease_until = self._lease_until if is_current else -math.inf

    def _parts(self, slots: int) -> Iterator[RangeCursor]:
        """Yield the parts of the owned ranges whose slots have a bit in `slots`."""
        for owned in self._ranges:
            left = slots & _bits(owned)
            while left:
                lowest = left & -left
                # The carry runs through the lowest run of ones, and sets the bit after it.
                after = (left + lowest) & ~left
                yield owned._replace(first=lowest.bit_length() - 1, end=after.bit_length() - 1)
                left &= -after


def _bits(slots: RangeCursor | SlotRange) -> int:
    return (1 << slots.end) - (1 << slots.first)
