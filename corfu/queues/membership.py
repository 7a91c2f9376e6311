"""A queue worker's membership of its consumer group. No I/O.

The group decides which workers are alive, and which hash slots each reports cursors for.
The cursors that a worker reports hold back retention, and give a new queue its start.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import islice
from typing import NamedTuple

from corfu.groups.assignment import HeartbeatPayload
from corfu.groups.reader_state import ORIGIN, no_op
from corfu.messages import (
    IN_PROGRESS_MAX,
    GroupHeartbeatReply,
    InProgressRecord,
    RangeCursor,
    purge_version_of,
)
from corfu.queues.ranges import position_slot, slot_bits
from corfu.types import Position


class SlotAssignment(NamedTuple):
    """The slots that a worker should keep, as bits, and their highest fence in the group."""

    slots: int = 0
    fence: int = 0


class QueueMembership:
    """The `HeartbeatSource` of a queue worker. All methods are thread-safe.

    Attributes:
        assigned: The assignment as of the latest reply.
        target: The slots that the worker should own, as bits.
        lease_number: Increases when a lease is renewed after it has expired, or after a purge.
        purge_version: See `PurgeHeartbeatReply`.
        keeps_slots: Whether the worker's row may state that it has slots. It then keeps some.
        is_idle: Returns True if heartbeats may be less frequent. It is called in their thread.
        on_reply: Called after each reply, in the thread of the heartbeats.
    """

    def __init__(self, now: Callable[[], float], lock: AbstractContextManager[object]) -> None:
        self.now = now
        self.wake_heartbeat: Callable[[], None] = no_op
        self.on_reply: Callable[[], None] = no_op
        self.is_idle: Callable[[], bool] = lambda: False
        self.assigned = SlotAssignment()
        self.target = self.lease_number = self.purge_version = 0
        self.lease_s = math.inf
        self.keeps_slots = False
        self._lock = lock
        self._ranges: tuple[RangeCursor, ...] = ()
        self._lease_until = -math.inf
        self._progress = SlotAssignment(), ORIGIN
        self._is_leaving = False
        self._stuck: dict[Position, float] = {}

    @property
    def cursor(self) -> Position:
        """The group's lowest cursor in this worker's slots."""
        return min((each.cursor for each in self._ranges), default=ORIGIN)

    def lease_until(self, number: int) -> float:
        """Return the end of a lease. A later one is void for its jobs, which may have moved."""
        with self._lock:
            return self._lease_until if number == self.lease_number else -math.inf

    def has_lease_under(self, purge_version: int) -> bool:
        """Return True if no purge can have ended since this version was the current one."""
        with self._lock:
            return purge_version == self.purge_version and self.now() < self._lease_until

    def leased_ranges(self, slots: int) -> list[RangeCursor]:
        """Return the assigned ranges among some slots, or none if the lease has expired.

        Only a dispatcher of release 0.6 needs them. See `SlotSharing`.
        """
        with self._lock:
            is_leased = self.now() < self._lease_until
            return list(self._parts(self.assigned.slots & slots)) if is_leased else []

    def keep_slots(self) -> bool:
        """Return True if the worker has slots. It then keeps some until `release_slots`."""
        with self._lock:
            self.keeps_slots |= bool(self.assigned.slots)
            return bool(self.assigned.slots)

    def release_slots(self) -> None:
        """Allow the release of the last slots, once the worker's row states that it has none."""
        if self.keeps_slots:
            self.keeps_slots = False
            self.wake_heartbeat()

    def report(self, served: SlotAssignment, cursor: Position) -> None:
        """Record that all jobs of some slots below `cursor` are finished."""
        self._progress = served, cursor

    def report_stuck(self, started: Mapping[Position, float]) -> None:
        """Name the jobs that hold all slots, with their start times. No others are ever named."""
        self._stuck = dict(islice(started.items(), IN_PROGRESS_MAX))
        self.wake_heartbeat()

    def leave(self) -> None:
        """Give up the assignment permanently."""
        with self._lock:
            self._is_leaving, self.assigned = True, SlotAssignment()
        self.wake_heartbeat()

    def heartbeat(self) -> HeartbeatPayload:
        """See `HeartbeatSource`."""
        with self._lock:
            kept, (served, cursor) = self._kept(), self._progress

            def updated(part: RangeCursor) -> RangeCursor:
                # A higher fence means a reset, or another owner in between.
                is_served = part.fence <= served.fence and part.cursor <= cursor
                if is_served and not slot_bits([part]) & ~served.slots:
                    return part._replace(fence=served.fence, cursor=cursor)
                return part

            cursors = tuple(map(updated, self._parts(kept)))
            released = tuple(map(updated, self._parts(~kept)))
            stuck = tuple(
                InProgressRecord(position_slot(position), position, int((self.now() - since) * 1e3))
                for position, since in self._stuck.items()
            )
            is_idle = self.is_idle()
            return HeartbeatPayload(cursors, released, stuck, self._is_leaving, is_idle=is_idle)

    def handle_reply(self, reply: GroupHeartbeatReply, sent: float) -> None:
        """See `HeartbeatSource`."""
        with self._lock:
            self.target = 0 if self._is_leaving else slot_bits([reply.target])
            version = purge_version_of(reply)
            self.lease_number += self.now() >= self._lease_until or version != self.purge_version
            self.purge_version = version
            self.lease_s = reply.lease_ms / 1e3
            self._ranges, self._lease_until = reply.ranges, sent + self.lease_s
            parts = list(self._parts(self.target))
            fence = max((part.fence for part in parts), default=0)
            self.assigned = SlotAssignment(slot_bits(parts), fence)
            must_release = any(self._parts(~self._kept()))
        self.on_reply()
        if must_release:
            self.wake_heartbeat()

    def _kept(self) -> int:
        must_keep = self.keeps_slots and not self._is_leaving
        return self.assigned.slots or (slot_bits(self._ranges) if must_keep else 0)

    def _parts(self, slots: int) -> Iterator[RangeCursor]:
        """Yield the parts of the owned ranges whose slots have a bit in `slots`."""
        for owned in self._ranges:
            left = slots & slot_bits([owned])
            while left:
                lowest = left & -left
                # The carry runs through the lowest run of ones, and sets the bit after it.
                after = (left + lowest) & ~left
                yield owned._replace(first=lowest.bit_length() - 1, end=after.bit_length() - 1)
                left &= -after
