"""The coordinator's in-memory copy of a group, and the writing of its changes.

The coordinator changes a group in memory first, ahead of the gateway state. It then writes the
changes in order, one command at a time, and delays each response until all earlier changes have
been applied. If a command fails, the in-memory group is discarded. This is safe, because the state
contains everything that any client has been told.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

from corfu.errors import UnavailableError
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.messages import ClientSession
from corfu.gateway.kafka.rebalance.members import IndexedRoster
from corfu.gateway.kafka.rebalance.rebalancer import GroupRebalancer
from corfu.gateway.kafka.state.commands import UpdateGroup
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import (
    CommittedOffset,
    GroupChange,
    GroupDeleted,
    OffsetsCommitted,
    OffsetsDeleted,
    Roster,
)
from corfu.gateway.kafka.state.model import slot_of_name
from corfu.gateway.kafka.state.partitions import PartitionKey

_STALLED_S = 1.0


class _PendingUpdate:
    """The contents of one `UpdateGroup` command. Retries during an outage do not make it grow.

    Attributes:
        deletes_group: Whether the group is deleted before the other changes.
        offsets: The last commit for each partition, or None if its offset is deleted.
        waiters: The requests that wait to learn whether the command was applied.
    """

    def __init__(self) -> None:
        self.deletes_group = False
        self.offsets: dict[PartitionKey, CommittedOffset | None] = {}
        self.waiters: dict[asyncio.Future[bool], None] = {}

    def changes(self, rebalancer: GroupRebalancer) -> tuple[GroupChange, ...]:
        changes: list[GroupChange] = [GroupDeleted()] if self.deletes_group else []
        if rebalancer.has_change:
            changes.append(rebalancer.take_change())
        if commits := tuple(filter(None, self.offsets.values())):
            changes.append(OffsetsCommitted(commits))
        if deleted := tuple(key for key, commit in self.offsets.items() if commit is None):
            changes.append(OffsetsDeleted(deleted))
        return tuple(changes)

    def finish(self, *, is_applied: bool) -> None:
        for waiter in self.waiters:
            _resolve(waiter, is_applied=is_applied)


class ActiveKafkaGroup:
    """The coordinator's in-memory copy of an active group, and its unwritten changes."""

    def __init__(self, broker: Broker, name: str) -> None:
        self.name, self.slot = name, slot_of_name(name)
        self.requests = 0
        self.closed = False
        self.next_tick_at = -math.inf
        """Until this time or its next request, it needs no tick while the gateway is connected."""
        self._broker = broker
        self._queued = _PendingUpdate()
        self._in_flight: _PendingUpdate | None = None
        self._writer: asyncio.Task[None] | None = None
        self._has_failed = self._is_changing = False
        self._awaiting_change: deque[asyncio.Event] = deque()
        self._log_waits: dict[object, float] = {}
        """The start of each wait for the log that is in progress, oldest first."""
        self._paused_s = 0.0
        self.rebalancer = GroupRebalancer(broker.state.groups.roster(name), self.now())

    @property
    def roster(self) -> IndexedRoster:
        """The newest roster, including changes that have not been written yet."""
        return self.rebalancer.protocol.roster

    @property
    def busy(self) -> bool:
        """Whether there are changes that have not been applied to the gateway state yet."""
        return self._in_flight is not None or self._has_queued

    @property
    def _has_queued(self) -> bool:
        queued = self._queued
        return self.rebalancer.has_change or queued.deletes_group or bool(queued.offsets)

    @property
    def exists(self) -> bool:
        """Whether the group exists from the clients' point of view."""
        return bool(self.roster.members) or self.name in self._broker.state.groups.named

    @property
    def is_unused(self) -> bool:
        """Whether the copy holds nothing that the gateway state lacks, and can be dropped."""
        return self.rebalancer.protocol.is_empty and not self.requests and not self.busy

    def now(self) -> float:
        """Return the time on the group's clock, which does not advance while it is stalled."""
        return self._broker.now() - self._paused_s

    @property
    def stalled(self) -> bool:
        """Whether the log is unavailable, so that members cannot be served and must not expire."""
        since = next(iter(self._log_waits.values()), math.inf)
        return self._broker.is_disconnected or self._broker.now() - since > _STALLED_S

    @contextmanager
    def awaiting_log(self) -> Iterator[None]:
        """Mark a wait that delays heartbeats. If it lasts, the group is `stalled`."""
        self._log_waits[wait := object()] = self._broker.now()
        try:
            yield
        finally:
            del self._log_waits[wait]

    def tick(self, elapsed_s: float) -> None:
        """Advance the timers. If writing the result fails, the next coordinator repeats it."""
        self.next_tick_at = -math.inf
        if self.stalled:
            self._paused_s += elapsed_s
        elif not self._is_changing:
            self.rebalancer.protocol.tick(self.now())
            self._start_writer()
            if not (self.requests or self.busy):
                self.next_tick_at = self.rebalancer.protocol.next_tick_at + self._paused_s

    def expire_members(self) -> None:
        """Remove the members whose deadlines have passed, unless a change is in progress."""
        if not (self.stalled or self._is_changing):
            self.rebalancer.protocol.tick(self.now())

    @asynccontextmanager
    async def change(self) -> AsyncIterator[None]:
        """Give one request at a time the rebalancer, whose changes may take several turns.

        Raises:
            RefusedError: The group was closed in the meantime.
        """
        # An asyncio.Lock that has waiters would admit only one request per turn.
        enqueue = self._awaiting_change.append
        while self._is_changing:
            enqueue(is_free := asyncio.Event())
            await is_free.wait()
            enqueue = self._awaiting_change.appendleft
            self.expire_members()
        self._check_open()
        self._is_changing = True
        try:
            yield
        finally:
            self._is_changing = False
            if self._awaiting_change:
                self._broker.scheduler.defer(ActiveKafkaGroup, self._resume_change)
        self._check_open()

    def _resume_change(self) -> None:
        if self._awaiting_change and not self._is_changing:
            self._awaiting_change.popleft().set()
            self._broker.scheduler.defer(ActiveKafkaGroup, self._resume_change)

    def _check_open(self) -> None:
        if self.closed:
            raise RefusedError(Code.NOT_COORDINATOR)

    def commit(self, commits: Iterable[CommittedOffset]) -> None:
        """Queue committed offsets for the next command."""
        self._queued.offsets.update({(each.topic, each.partition): each for each in commits})

    def may_change(self, commits: Iterable[CommittedOffset]) -> bool:
        """Return True if an unapplied change concerns the partition of one of these commits."""
        keys = [(each.topic, each.partition) for each in commits] if self.busy else []
        return any(
            update.deletes_group or not update.offsets.keys().isdisjoint(keys)
            for update in filter(None, (self._in_flight, self._queued))
        )

    def delete_offsets(self, partitions: Iterable[PartitionKey]) -> None:
        """Queue the deletion of committed offsets for the next command."""
        self._queued.offsets.update(dict.fromkeys(partitions))

    def delete(self) -> None:
        """Delete the group. Raise RefusedError if it has members."""
        if self.roster.members:
            raise RefusedError(Code.NON_EMPTY_GROUP)
        self._queued.deletes_group, self._queued.offsets = True, {}
        self.rebalancer = GroupRebalancer(Roster(), self.now())

    async def flush(self, session: ClientSession | None) -> None:
        """Wait until all changes made so far have been applied, or raise RefusedError.

        The wait, but not the write, ends when the client's connection is lost. During an outage,
        clients repeat their requests on new connections, and the old ones would accumulate.
        """
        update = self._queued if self._has_queued else self._in_flight
        if self._has_failed or update is self._queued:
            self._check_open()
        if update is None:
            return
        self._start_writer()
        if session is not None and session.is_lost:
            raise RefusedError(Code.NOT_COORDINATOR)
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        on_closed = [] if session is None else session.on_closed
        on_closed.append(give_up := partial(_resolve, waiter, is_applied=False))
        update.waiters[waiter] = None
        try:
            if not await waiter:
                raise RefusedError(Code.NOT_COORDINATOR)
        finally:
            del update.waiters[waiter]
            if give_up in on_closed:
                on_closed.remove(give_up)

    def _start_writer(self) -> None:
        if self._writer is None and self._has_queued:
            self._writer = asyncio.create_task(self._write_queued())

    async def _write_queued(self) -> None:
        while self._has_queued and not self.closed:
            update, self._queued = self._queued, _PendingUpdate()
            self._in_flight = update
            command, is_applied = UpdateGroup(self.name, update.changes(self.rebalancer)), False
            try:
                # The waiters answer NOT_COORDINATOR, after which clients retry.
                with suppress(UnavailableError), self.awaiting_log():
                    await self._broker.write(command, self.slot)
                    is_applied = True
            finally:
                self._in_flight = None
                update.finish(is_applied=is_applied)
                if not is_applied:
                    self._has_failed = True
                    self.close()
        self._writer = None

    def close(self) -> None:
        """Stop writing, and fail all requests except those whose command is in flight."""
        self.closed = True
        self.rebalancer.close()
        self._queued.finish(is_applied=False)


def _resolve(waiter: asyncio.Future[bool], *, is_applied: bool) -> None:
    if not waiter.done():
        waiter.set_result(is_applied)
