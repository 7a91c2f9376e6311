"""A gateway's membership of its protocol's group, which assigns it hash slots and fences.

The gateway sends group heartbeats but consumes no records. The heartbeats are sent from its main
event loop on purpose: a gateway that is too stalled to send them cannot serve clients either.
A gateway that is only busy sends them in time, because `turn_budget.py` keeps its turns short.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from itertools import groupby

from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.groups.assignment import HeartbeatPayload
from corfu.groups.heartbeat import HeartbeatLoop
from corfu.messages import (
    GATEWAYS_GROUP,
    MEMBER_LABEL_MAX,
    GetGroup,
    GroupHeartbeatReply,
    GroupId,
    GroupIs,
    MemberId,
    MemberStatus,
    RangeCursor,
)
from corfu.runtime.loggers import LOG
from corfu.types import Offset, Position

_DRAIN_S = 2.5
"""Longest wait for in-flight appends. It exceeds the lease, within which an append gives up."""

_REQUEST_TIMEOUT_S = 5.0
_NO_CURSOR = Position(Offset(0), 0)


class GatewayMembership:
    """Tracks one gateway's lease and slots. A slot keeps its fencing token while it is held."""

    def __init__(
        self,
        log: LogClient,
        member: int,
        label: str,
        changed: Callable[[dict[int, int], frozenset[int]], None],
        drain: Callable[[frozenset[int]], Awaitable[None]] | None = None,
        group: str = GATEWAYS_GROUP,
    ) -> None:
        """Start with no slots.

        Args:
            log: A client whose directory has been opened for gateways.
            member: A random, nonzero 64-bit id.
            label: The name that `live_gateways` reports for this gateway.
            changed: Called with the gained slots and their fences, and with the lost slots. A slot
                whose fence changed appears in both.
            drain: Waits for the in-flight appends of lost slots. The slots are released to the next
                gateway when it returns, or after `_DRAIN_S`.
            group: One of `GATEWAY_GROUPS`.
        """
        self.now = log.endpoint.now
        self.wake_heartbeat: Callable[[], None] = lambda: None
        self.fences: dict[int, int] = {}
        self.lease_until = -math.inf
        self._log = log
        self.member = MemberId(member)
        self._label = label[:MEMBER_LABEL_MAX]
        self._changed = changed
        self._drain = drain
        self.group = group
        self._last_reply: GroupHeartbeatReply | None = None
        self._owned: dict[int, int] = {}
        """The slots that the sequencer has on record: `fences`, plus those being released."""
        self._highest: dict[int, int] = {}
        self._draining: dict[asyncio.Task[None], frozenset[int]] = {}
        self._leaving = False
        self.is_cut_off = False
        """Whether the gateway cannot reach the storage units. `ReachabilityMonitor` sets it."""
        self.is_withdrawn = False
        """Whether it is cut off and the leader has taken its slots. It then has no lease."""

    def fence(self, slot: int) -> int | None:
        """Return a slot's fencing token, or None if it is not held or the lease has expired."""
        return self.fences.get(slot) if self.now() < self.lease_until else None

    async def run(self) -> None:
        """Send heartbeats, even without replies, until `leave` has handed over all slots."""
        identity = self.group, await self._group_id(), self.member
        heartbeats = HeartbeatLoop(self._log.internals.backend.cluster, self, identity, self._label)
        try:
            await heartbeats.run_until_left(lambda: None)
        finally:
            for task in self._draining:
                task.cancel()

    def leave(self) -> None:
        """Release all slots permanently."""
        self._leaving = True
        self._set_fences({})
        self.wake_heartbeat()

    def heartbeat(self) -> HeartbeatPayload:
        """Return the next heartbeat's payload, which releases the slots that have drained."""
        for task in [each for each in self._draining if each.done()]:
            del self._draining[task]
            task.result()
        is_releasing = len(self._owned) > len(self.fences)
        return HeartbeatPayload(
            (), tuple(self._releasable()) if is_releasing else (), (), self._leaving
        )

    def handle_reply(self, reply: GroupHeartbeatReply, sent: float) -> None:
        """Renew the lease, and update the held slots from a heartbeat reply."""
        # The state of a withdrawn gateway is stale, so its clients must go to the others.
        self.is_withdrawn = self.is_cut_off and reply.target.first == reply.target.end
        self.lease_until = -math.inf if self.is_withdrawn else sent + reply.lease_ms / 1e3
        last, self._last_reply = self._last_reply, reply
        if last is not None and (last.ranges, last.target) == (reply.ranges, reply.target):
            return
        self._owned = {
            slot: run.fence for run in reply.ranges for slot in range(run.first, run.end)
        }
        wanted = range(0) if self._leaving else range(*reply.target)
        # Never resume a slot under a released fence: the release may already be in flight.
        held = {
            slot: fence
            for slot, fence in self._owned.items()
            if slot in wanted and (slot in self.fences or fence > self._highest.get(slot, 0))
        }
        self._highest |= self._owned
        self._set_fences(held)
        if any(self._releasable()):
            self.wake_heartbeat()

    def _set_fences(self, fences: dict[int, int]) -> None:
        before, self.fences = self.fences, fences
        gained = {slot: fence for slot, fence in fences.items() if before.get(slot) != fence}
        lost = frozenset(slot for slot, fence in before.items() if fences.get(slot) != fence)
        if gained or lost:
            self._changed(gained, lost)
        if lost:
            task = asyncio.create_task(self._wait_for_drain(lost))
            task.add_done_callback(lambda _: self.wake_heartbeat())
            self._draining[task] = lost

    async def _wait_for_drain(self, slots: frozenset[int]) -> None:
        if self._drain is not None:
            # An append that lands later follows the next leader's claim, and is ignored.
            with suppress(TimeoutError):
                async with asyncio.timeout(_DRAIN_S):
                    await self._drain(slots)

    def _releasable(self) -> Iterator[RangeCursor]:
        """Yield the slot ranges that have drained and can be handed to another gateway."""
        free = sorted(set(self._owned).difference(self.fences, *self._draining.values()))
        ranges = groupby(enumerate(free), lambda at: (at[1] - at[0], self._owned[at[1]]))
        for (_, fence), adjacent in ranges:
            slots = [slot for _, slot in adjacent]
            yield RangeCursor(slots[0], slots[-1] + 1, fence, _NO_CURSOR)

    async def _group_id(self) -> GroupId:
        while True:
            try:
                deadline = self.now() + _REQUEST_TIMEOUT_S
                return (await get_group(self._log, deadline, self.group)).summary.group
            except UnavailableError as error:
                LOG.warning("%s", error)


async def live_gateways(
    log: LogClient, deadline: float, group: str = GATEWAYS_GROUP
) -> tuple[MemberStatus, ...]:
    """Return the live gateways. One that a new sequencer leader has not heard from has no label."""
    return (await get_group(log, deadline, group)).members


async def get_group(log: LogClient, deadline: float, group: str = GATEWAYS_GROUP) -> GroupIs:
    """Return the status of a group of gateways. Raises UsageError if none has run."""
    message = GetGroup(log.endpoint.new_request(), group)
    reply = await log.directory.ask(message, deadline, "find the gateways")
    if not isinstance(reply, GroupIs):
        raise UsageError("no gateway has run in this cluster")
    return reply
