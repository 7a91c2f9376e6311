"""Heartbeats of a group member, which keep its lease and receive its slots from the leader."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from corfu.client.cluster import Cluster
from corfu.client.heartbeat_runner import HeartbeatStandby
from corfu.errors import AccessError, LimitError, UnavailableError, UsageError
from corfu.groups.assignment import HeartbeatPayload
from corfu.messages import (
    GROUPS_MAX,
    SLOT_RANGES_MAX,
    GetServer,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    GroupId,
    GroupRefusal,
    GroupRefused,
    IsolatedHeartbeat,
    MemberId,
    Message,
)
from corfu.messages.overloads import first_heartbeat_number
from corfu.refusals import has_code, with_code
from corfu.runtime.event_loop import (
    ThreadSafeEvent,
    background_task,
    cancel_and_wait,
    wait_until_set,
)
from corfu.runtime.loggers import LOG
from corfu.types import Address

_HEARTBEAT_BUDGET_S = 3.0
"""Time for which one heartbeat is retried. A new one is fresher and gets a longer lease."""

_LISTEN_S = 60.0
"""Time to keep listening for further replies; longer than any heartbeat interval."""

_UNANSWERED_LEASES = 2
"""After this many leases without a reply, a heartbeat is sent only to a replica that answers."""

_IDLE_PAUSE_SHARE = 0.5
"""The pause between an idle member's heartbeats, as a fraction of the lease: usually 3.5 s."""

_LATE_SHARE = 0.2
"""The standby takes over once a heartbeat is late by this fraction of the lease."""

_PUNCTUAL_SHARE = 0.05
"""A thread can run if its timer is late by less than this fraction of the standby's delay."""


class StreamsChangedError(UsageError):
    """The streams of a group have changed since a member opened it."""


def error_of(refused: GroupRefused) -> UsageError:
    """Return the exception that reports a refusal to the program."""
    if refused.reason is GroupRefusal.TOO_MANY_GROUPS:
        return LimitError("groups", GROUPS_MAX)
    if refused.reason is GroupRefusal.TOO_MANY_RUNS:
        return LimitError("runs", SLOT_RANGES_MAX)
    if refused.reason is GroupRefusal.OTHER_STREAMS:
        return StreamsChangedError(refused.detail)
    if has_code(AccessError, refused.detail):
        return AccessError(refused.detail.removesuffix(with_code(AccessError, "")))
    return UsageError(refused.detail)


class HeartbeatSource(Protocol):
    """The state behind a heartbeat loop: a member's `Assignment`, or a gateway's membership."""

    wake_heartbeat: Callable[[], None]
    """Called by the source to have a heartbeat sent early."""

    def now(self) -> float:
        """Return the time on the lease clock."""

    def heartbeat(self) -> HeartbeatPayload:
        """Return the payload of the next heartbeat."""

    def handle_reply(self, reply: GroupHeartbeatReply, sent: float) -> None:
        """Apply the reply to the latest heartbeat, which was first sent at time `sent`."""


async def repeat_heartbeat(cluster: Cluster, heartbeat: GroupHeartbeat) -> None:
    """Send a copy of a member's last heartbeat, and ignore the reply.

    Rule `standby-only-repeats`: to the leader this is a retransmission, which restarts the member's
    timeout. The member's lease is not extended, so it still ends before that timeout.
    """
    copy = replace(heartbeat, request=cluster.endpoint.new_request())
    deadline = cluster.endpoint.now() + _HEARTBEAT_BUDGET_S
    try:
        await cluster.ask_leader(copy, deadline, f"group {heartbeat.name}")
    except UnavailableError as error:
        LOG.info("%s", error)
        await cluster.refresh()


class _StandbyUpdater:
    """Gives the standby each heartbeat, and holds it back for as long as this thread can run."""

    def __init__(self, standby: HeartbeatStandby) -> None:
        self._standby = standby
        self._timing: tuple[float, float] | None = None
        """The standby's delay and interval, which follow from the last reply."""
        self._timer: asyncio.TimerHandle | None = None

    def on_sending(self, heartbeat: GroupHeartbeat) -> None:
        """Call this first: the leader ignores the previous heartbeat once it has this one."""
        self._cancel_timer()
        if self._timing is not None:
            self._standby.put(heartbeat, *self._timing)
            self._set_timer(heartbeat, self._timing[0])

    def on_reply(
        self, heartbeat: GroupHeartbeat, reply: GroupHeartbeatReply, pause_s: float
    ) -> None:
        """Call this before the member can deliver a record under the reply's lease."""
        self._cancel_timer()
        timing = pause_s + _LATE_SHARE * reply.lease_ms / 1e3, reply.next_heartbeat_ms / 1e3
        if timing != self._timing:
            self._timing = timing
            self._standby.put(heartbeat, *timing)

    def close(self) -> None:
        self._cancel_timer()
        self._standby.close()

    def _set_timer(self, heartbeat: GroupHeartbeat, delay_s: float) -> None:
        """Keep an outage from starting the standby, which would not reach the leader either."""
        loop = asyncio.get_running_loop()
        due = loop.time() + delay_s / 8

        def on_timer() -> None:
            if loop.time() < due + _PUNCTUAL_SHARE * delay_s:
                self.on_sending(heartbeat)
            else:
                self._set_timer(heartbeat, delay_s)

        self._timer = loop.call_at(due, on_timer)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class HeartbeatLoop:
    """Sends one member's heartbeats, one at a time. Create it in the loop that runs it."""

    def __init__(
        self,
        cluster: Cluster,
        source: HeartbeatSource,
        identity: tuple[str, GroupId, MemberId],
        label: str,
        inputs_version: int = 0,
        standby: HeartbeatStandby | None = None,
    ) -> None:
        self._cluster = cluster
        self._source = source
        self._identity = identity
        self.label = label
        self._numbers = itertools.count(first_heartbeat_number(inputs_version))
        self._due = ThreadSafeEvent()
        self._standby = None if standby is None else _StandbyUpdater(standby)
        self._listening: asyncio.Task[bool] | None = None
        self._probes_from = source.now() + _HEARTBEAT_BUDGET_S
        source.wake_heartbeat = self._due.notify

    async def run_until_left(self, admitted: Callable[[], None]) -> None:
        """Send heartbeats, even through outages, until the member has left the group.

        When this returns, the member's cursors are durable. `admitted` is called after each
        accepted heartbeat.

        Raises:
            UsageError: The leader refuses the member.
        """
        source, endpoint, backoff = self._source, self._cluster.endpoint, self._cluster.backoff()
        try:
            for number in self._numbers:
                self._due.clear()
                payload = source.heartbeat()._asdict()
                kind = IsolatedHeartbeat if payload.pop("is_isolated") else GroupHeartbeat
                is_idle = payload.pop("is_idle")
                message = kind(
                    endpoint.new_request(), *self._identity, number, self.label, **payload
                )
                sent = source.now()
                if self._standby is not None:
                    self._standby.on_sending(message)
                reply = await self._send(message)
                if isinstance(reply, GroupRefused):
                    raise error_of(reply)
                if isinstance(reply, GroupHeartbeatReply) and reply.number == number:
                    idle_ms = _IDLE_PAUSE_SHARE * reply.lease_ms if is_idle else 0
                    pause_s = max(reply.next_heartbeat_ms, idle_ms) / 1e3
                    if self._standby is not None:
                        self._standby.on_reply(message, reply, pause_s)
                    self._probes_from = sent + _UNANSWERED_LEASES * reply.lease_ms / 1e3
                    source.handle_reply(reply, sent)
                    admitted()
                    if message.leaving and not reply.ranges:
                        return
                    backoff = self._cluster.backoff()
                else:
                    pause_s = backoff.next_s()
                await wait_until_set(self._due, pause_s)
        finally:
            if self._standby is not None:
                self._standby.close()
            await self._stop_listening()

    async def _send(self, message: GroupHeartbeat) -> Message | None:
        deadline = self._cluster.endpoint.now() + _HEARTBEAT_BUDGET_S
        try:
            return await self._cluster.ask_leader(
                message, deadline, f"group {message.name}", ask=self._ask
            )
        except UnavailableError as error:
            LOG.warning("%s", error)
            await self._cluster.refresh()
            return None

    async def _ask(self, to: Address, message: Message, budget_s: float) -> Message:
        """Return the first reply, and keep listening in case the leader asks for a heartbeat."""
        await self._stop_listening()
        endpoint, loop = self._cluster.endpoint, asyncio.get_running_loop()
        if self._source.now() >= self._probes_from:
            # Rule `heartbeats-need-replies`.
            await endpoint.ask(to, GetServer(endpoint.new_request()), budget_s)
        first: asyncio.Future[Message] = loop.create_future()

        def take(reply: Message) -> bool:
            if not first.done():
                first.set_result(reply)
            if isinstance(reply, GroupHeartbeatWanted):
                self._due.set()
            return False

        asking = endpoint.ask_parts(to, message, budget_s, _LISTEN_S, take)
        listening = self._listening = background_task(loop, asking)
        await asyncio.wait((first, listening), return_when=asyncio.FIRST_COMPLETED)
        if not first.done():
            listening.result()
        return first.result()

    async def _stop_listening(self) -> None:
        listening, self._listening = self._listening, None
        if listening is not None:
            await cancel_and_wait(listening)
