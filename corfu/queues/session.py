"""The background tasks of a queue's worker: they request jobs, and have the outcomes stored."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import aclosing

from msgspec.structs import replace

from corfu.api.internals import LogInternals
from corfu.errors import UsageError
from corfu.groups.group_connection import GroupConnection
from corfu.messages import RangeCursor
from corfu.queues.context import WorkerContext
from corfu.queues.delivery import JobDelivery
from corfu.queues.dispatcher import IDLE_AFTER_S
from corfu.queues.held_jobs import PlannedReport
from corfu.queues.membership import SlotAssignment
from corfu.queues.reading import QueueReader
from corfu.queues.requests import (
    Demand,
    DispatcherReply,
    QueueStatus,
    WaitRequest,
    WriteEffect,
    WriteRequest,
    WriteResult,
    pack_slots,
    streams_digest,
)
from corfu.queues.router import DispatcherRouter
from corfu.queues.state import WRITE_INTERVAL_S
from corfu.queues.tasks import WorkerTasks
from corfu.runtime.event_loop import ThreadSafeEvent
from corfu.stream_records import StreamRecord
from corfu.types import Position

_QUIET_S = 0.5
"""A busy worker sends a `WaitRequest` this long after its last write, to keep getting statuses."""


class QueueSession:
    """Serves a worker until it closes. Its log may be in another thread than the program's."""

    def __init__(
        self, context: WorkerContext, log: LogInternals, connection: GroupConnection
    ) -> None:
        options = context.options
        self._context = context
        self._sender = context.worker, streams_digest(options.streams)
        self._changed = ThreadSafeEvent()
        self._step_number, self._notified_step = 0, -1
        self._tasks = WorkerTasks(context.buffer.fail)
        self._router = DispatcherRouter(context, log, connection, self._tasks, self._on_status)
        self._reader = QueueReader(log, options.name, options.streams, options.on_lost)
        self._delivery = JobDelivery(context)
        self._held = self._delivery.held
        self._status = QueueStatus()
        self._assignment = SlotAssignment()
        """An assignment that is older than the status, which therefore has any reset before it."""
        self._lease_number = 0
        """The lease under which the last write was requested."""
        self._idle_lease_number = 0
        """The lease under which the worker last held no job. It has no older record."""
        self._wait: tuple[object, asyncio.Task[None]] | None = None
        """What the open `WaitRequest` waits for, and its task."""
        self._expects_jobs = False
        """Whether the last reply suggests that a claim will find a job."""
        self._heard = SlotAssignment(), 0
        """The assignment and the target in the last heartbeat's reply."""
        self._written_at = -math.inf
        self._is_done = False

    async def run(self) -> None:
        """Serve until the worker has closed and stored everything. Raises the table's errors."""
        context = self._context
        context.buffer.wake = context.outcomes.wake = self._wake
        context.membership.on_reply = self._on_heartbeat
        context.membership.is_idle = self._is_idle
        async with aclosing(self._tasks):
            try:
                while not self._is_done:
                    await self._step()
                await self._router.finish()
            finally:
                context.buffer.clear()

    def _wake(self) -> None:
        """Have another step follow the present one. Any thread may call this."""
        # A notification from another thread is a system call, and one for each step is enough.
        if (number := self._step_number) != self._notified_step:
            self._changed.notify()
            self._notified_step = number

    def _is_idle(self) -> bool:
        is_quiet = self._context.now() >= self._written_at + IDLE_AFTER_S
        return is_quiet and self._wait is not None and not self._held and self._router.is_idle

    def _on_heartbeat(self) -> None:
        membership = self._context.membership
        previous, self._heard = self._heard, (membership.assigned, membership.target)
        if membership.lease_number != self._lease_number:
            # An embedded log's leases do not end by themselves.
            self._context.buffer.deliver_until = -math.inf
        elif self._heard == previous and not self._status.sharing.unshared and self._is_idle():
            # Waking the session's thread would cost as much as the heartbeat, and change nothing.
            return
        self._changed.notify()
        self._router.on_heartbeat()

    def _on_status(self, status: QueueStatus) -> None:
        if status.offset < self._status.offset or not self._held.version:
            return
        if status.differs_from(self._status):
            self._changed.set()
        self._status, (slots, fence) = status, self._assignment
        shared = slots & ~int.from_bytes(status.sharing.unshared)
        self._context.membership.report(SlotAssignment(shared, fence), status.cursor)
        if self._wait is not None:
            self._context.buffer.expects_jobs = status.has_backlog

    async def _step(self) -> None:
        """Make the next write, or wait until one may be necessary."""
        context = self._context
        self._changed.clear()
        self._step_number += 1
        # These two must be read before the outcomes that precede them.
        flushes, is_closing = len(context.flushes), context.is_closing
        self._delivery.collect()
        if is_closing and (failed := self._delivery.release_all()) is not None:
            for record in (await self._reader.fetch([failed])).values():
                self._delivery.reject_for_exit(record)
            return
        planned, purge_version = self._delivery.plan(), context.membership.purge_version
        if await self._drop_erased(planned.report.rejected):
            return
        demand = Demand() if is_closing else self._demand(planned)
        if is_closing:
            is_due = bool(self._held.version)
        else:
            is_due = self._must_write(planned, demand, is_flushing=bool(flushes))
        # The last write deletes the worker's row, which shows whether letters were stored.
        is_last = is_closing and planned.is_complete and not planned.report.rejected
        if is_due and not await self._write(planned, demand, purge_version, is_last=is_last):
            return
        if planned.is_complete:
            self._is_done = is_last
            for _ in range(flushes):
                context.flushes.popleft()()
        if not is_due and not self._is_done:
            self._request_wake(demand)
            await self._sleep(planned)

    async def _drop_erased(self, rejected: Sequence[Position]) -> bool:
        """Cancel the dead letters of purged jobs. Return True if there are any."""
        context = self._context
        if not rejected:
            return False
        if context.now() < context.membership.lease_until(self._idle_lease_number):
            return False
        found = await self._reader.fetch(rejected)
        self._delivery.drop(deleted := [each for each in rejected if each not in found])
        return bool(deleted)

    def _demand(self, planned: PlannedReport) -> Demand:
        context, delivery, now = self._context, self._delivery, self._context.now()
        buffer, membership = context.buffer, context.membership
        is_empty = not (buffer or delivery.pending) and planned.passed == len(self._held.batch)
        if not (waiting := len(buffer.waiters)) or not (is_empty and planned.is_complete):
            return Demand()
        # A dispatcher of release 0.6 needs this worker's lease to share the slots that it is about
        # to get, so no job may block it yet.
        must_share = membership.target & int.from_bytes(self._status.sharing.unserved)
        if must_share or now >= membership.lease_until(membership.lease_number):
            return Demand()
        prefetch = delivery.prefetch.count(now) if context.options.prefetch else 0
        slots = pack_slots(membership.assigned.slots if context.options.tries else 0)
        return Demand(waiting, prefetch, delivery.tries, slots, planned.is_idle)

    def _leased_ranges(self) -> tuple[RangeCursor, ...]:
        unshared = int.from_bytes(self._status.sharing.unshared)
        return tuple(self._context.membership.leased_ranges(unshared)) if unshared else ()

    # Writes. There is one in flight, and it is repeated until it has a result.

    def _must_write(self, planned: PlannedReport, demand: Demand, *, is_flushing: bool) -> bool:
        held, membership = self._held, self._context.membership
        # After a gap between its leases, only a write shows whether the worker was evicted.
        is_current = (
            membership.lease_number == self._lease_number
            and membership.assigned == self._assignment
            and self._status.reset_fence <= held.reset_fence
        )
        if not is_current or not planned.is_complete or held.unclaimed:
            return True
        if demand.waiting and (self._expects_jobs or held.releases):
            return True
        is_overdue = is_flushing or self._context.now() >= self._due_at(planned)
        return is_overdue and not planned.is_empty

    def _due_at(self, planned: PlannedReport) -> float:
        """Return the time at which to begin the write of a report that is not empty."""
        report, delivery, since = planned.report, self._delivery, self._written_at
        has_only_acks = report.acked and len(report.acked) == len(report.ended)
        if has_only_acks and not self._context.buffer.waiters:
            # A busy worker's next claim may store these too, so wait for as long as a write of its
            # own would still end in time.
            since = max(since, delivery.first_ack_at - delivery.prefetch.claim_s)
        return since + WRITE_INTERVAL_S

    async def _write(
        self, planned: PlannedReport, demand: Demand, purge_version: int, *, is_last: bool
    ) -> bool:
        """Have a report stored and jobs claimed. Return False if it must be planned again."""
        context, delivery, membership = self._context, self._delivery, self._context.membership
        self._cancel_wait()
        context.buffer.expects_jobs = True
        began, lease, assigned = context.now(), membership.lease_number, membership.assigned
        common = *self._sender, demand, self._status, self._leased_ranges()
        has_slots = membership.keep_slots()
        dead = context.options.dead_stream if planned.report.rejected else context.options.dead
        request = WriteRequest(*common, planned.report, has_slots, is_last, dead)
        reply = await self._call_with_letters(replace(request, purge_version=purge_version))
        assert reply.result is not None
        is_stored = reply.result.effect is not WriteEffect.REGISTERED
        # After a later change of the version, `lease` is void (rule `purge-outwaits-leases`).
        is_fresh = reply.result.purge_version == membership.purge_version
        result = reply.result if is_fresh else reply.result.without_records()
        claim = delivery.on_result(planned, result)
        if not has_slots:
            membership.release_slots()
        self._lease_number, self._assignment = lease, assigned
        if is_stored and planned.is_idle and planned.is_complete:
            self._idle_lease_number = lease
        self._written_at = began if is_stored else -math.inf
        was_in_vain = is_stored and demand.waiting and claim is None
        self._expects_jobs = reply.status.has_backlog and not was_in_vain
        self._on_status(reply.status)
        self._reader.letter_rows = reply.letter_rows
        if claim is not None:
            self._deliver(claim, began)
        return is_stored

    async def _call_with_letters(self, request: WriteRequest) -> DispatcherReply:
        letters, rejected = self._delivery.letters, request.report.rejected
        while True:
            reply = await self._router.call(replace(request, letters=letters.records(rejected)))
            if not isinstance(reply, UsageError):
                return reply
            # Any cause of the error other than the letters' size recurs in the next attempt.
            if not letters.omit_contents(rejected, reply):
                if rejected:
                    reply.add_note(
                        f"queue {self._context.options.name}: job {rejected[0]} stays unfinished, "
                        f"because its dead letter was not appended to {request.dead!r}. To use "
                        "another stream, pass dead="
                    )
                raise reply

    def _deliver(self, claim: WriteResult, began: float) -> None:
        context, delivery, lease = self._context, self._delivery, self._lease_number
        missing = [each.position for each in claim.claimed if each.record is None]
        missing += () if claim.records else claim.batch

        def deliver(found: dict[Position, StreamRecord]) -> None:
            if delivery.pending is claim:
                delivery.prefetch.on_claimed(context.now() - began, context.now())
                delivery.deliver(found, context.membership.lease_until(lease))
                self._changed.set()

        async def fetch() -> None:
            deliver(await self._reader.fetch(missing))

        if missing:
            self._tasks.start(fetch())
        else:
            deliver({})

    # Waits.

    def _request_wake(self, demand: Demand) -> None:
        """Keep a `WaitRequest` open that matches the worker's state."""
        context, leased = self._context, self._leased_ranges()
        is_quiet = context.now() >= self._written_at + _QUIET_S
        if not self._held.version or not (demand.waiting or leased or is_quiet):
            return
        if demand.waiting:
            context.buffer.expects_jobs = self._status.has_backlog
        purpose = bool(demand.waiting), demand.is_idle, leased, self._status.sharing
        if self._wait is None or self._wait[0] != purpose:
            self._cancel_wait()
            request = WaitRequest(*self._sender, replace(demand, prefetch=0), self._status, leased)
            self._wait = purpose, self._tasks.start(self._wait_for_reply(request))

    async def _wait_for_reply(self, request: WaitRequest) -> None:
        reply = await self._router.call(request)
        assert isinstance(reply, DispatcherReply)
        self._on_status(reply.status)
        self._wait, self._expects_jobs = None, reply.status.has_backlog
        self._changed.set()

    def _cancel_wait(self) -> None:
        if self._wait is not None:
            self._wait[1].cancel()
            self._wait = None

    async def _sleep(self, planned: PlannedReport) -> None:
        buffer, now = self._context.buffer, self._context.now()
        left_s = _QUIET_S if self._wait is None else math.inf
        if not planned.is_empty:
            left_s = self._due_at(planned) - now
        elif self._held:
            # An acknowledgement wakes nobody, because that would take longer than a short job.
            left_s = self._written_at + WRITE_INTERVAL_S - now
            left_s = left_s if left_s > 0 else WRITE_INTERVAL_S
        if buffer:
            left_s = min(left_s, buffer.deliver_until - now)
        await self._changed.wait_at_most(max(left_s, 0.001))
