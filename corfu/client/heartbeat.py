"""A member's talk with the leader: it opens the group, says that it lives, and hears its slots."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Protocol

from corfu.client.assignment import HeartbeatPayload
from corfu.client.cluster import Cluster
from corfu.errors import LimitError, UnavailableError, UsageError
from corfu.messages import (
    GROUPS_MAX,
    SLOT_RANGES_MAX,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupHeartbeatWanted,
    GroupId,
    GroupRefusal,
    GroupRefused,
    MemberId,
    Message,
)
from corfu.runtime.event_loop import background_task
from corfu.runtime.loggers import LOG
from corfu.types import Address

_HEARTBEAT_BUDGET_S = 3.0
"""So long one word is repeated. The next one says more, and its lease would last longer."""

_LISTEN_S = 60.0
"""Longer than any pause between two words."""

HeartbeatTask = Callable[[Cluster], Coroutine[object, object, None]]


class HeartbeatRunner:
    """Where the words of members leave from: this one, from the log's own loop and endpoint."""

    def __init__(self, now: Callable[[], float], label: str = "") -> None:
        """Take the clock of leases, and what people know this process by."""
        self.now = now
        self.label = label

    def lock(self) -> AbstractContextManager[object]:
        """Return a new lock that keeps the talk apart from the rest of a member."""
        return nullcontext()

    async def run(self, heartbeats: HeartbeatTask, cluster: Cluster) -> None:
        """Talk to the end, or until this is cancelled."""
        await heartbeats(cluster)


class ThreadSafeEvent(asyncio.Event):
    """An event of the running loop that any thread can set, by `notify`."""

    def __init__(self) -> None:
        super().__init__()
        self._own_loop = asyncio.get_running_loop()

    def notify(self) -> None:
        """Set it, now or soon."""
        if asyncio._get_running_loop() is self._own_loop:
            self.set()
        else:
            call_soon_if_open(self._own_loop, self.set)

    async def wait_and_clear(self) -> None:
        """Wait until it was rung since the last time."""
        await self.wait()
        self.clear()


def call_soon_if_open(loop: asyncio.AbstractEventLoop, call: Callable[[], object]) -> None:
    """Have a loop call something, from any thread; in one that is closed nobody waits for it."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call)


def error_of(refused: GroupRefused) -> UsageError:
    """Return a refusal as the program is to see it."""
    if refused.reason is GroupRefusal.TOO_MANY_GROUPS:
        return LimitError("groups", GROUPS_MAX)
    if refused.reason is GroupRefusal.TOO_MANY_RUNS:
        return LimitError("runs", SLOT_RANGES_MAX)
    return UsageError(refused.detail)


class HeartbeatSource(Protocol):
    """For whom words are said: the `Assignment` of a member that reads, or a gateway."""

    wake_heartbeat: Callable[[], None]
    """It calls this when it has news."""

    def now(self) -> float:
        """Return the time by the clock of its lease."""

    def heartbeat(self) -> HeartbeatPayload:
        """Return all that there is to say now."""

    def handle_reply(self, answer: GroupHeartbeatReply, sent: float) -> None:
        """Take the answer to the newest word, which first left at `sent`."""


class HeartbeatLoop:
    """The words of one member, one at a time. Made in the loop from which they leave."""

    def __init__(
        self,
        cluster: Cluster,
        source: HeartbeatSource,
        identity: tuple[str, GroupId, MemberId],
        label: str,
    ) -> None:
        self._cluster = cluster
        self._source = source
        self._identity = identity
        self._label = label
        self._due = ThreadSafeEvent()
        self._listening: asyncio.Task[bool] | None = None
        source.wake_heartbeat = self._due.notify

    async def run_until_left(self, admitted: Callable[[], None]) -> None:
        """Go on, whoever answers or not, until the member has left and its cursors are durable.

        Raises:
            UsageError: The leader refuses the member.
        """
        source, endpoint, backoff = self._source, self._cluster.endpoint, self._cluster.backoff()
        try:
            for number in itertools.count(1):
                self._due.clear()
                payload = source.heartbeat()._asdict()
                word = GroupHeartbeat(
                    endpoint.new_request(), *self._identity, number, self._label, **payload
                )
                sent = source.now()
                answer = await self._send(word)
                if isinstance(answer, GroupRefused):
                    raise error_of(answer)
                if isinstance(answer, GroupHeartbeatReply) and answer.number == number:
                    source.handle_reply(answer, sent)
                    admitted()
                    if word.leaving and not answer.ranges:
                        return
                    backoff, pause_s = self._cluster.backoff(), answer.next_heartbeat_ms / 1e3
                else:
                    pause_s = backoff.next_s()
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._due.wait()
        finally:
            await self._stop_listening()

    async def _send(self, word: GroupHeartbeat) -> Message | None:
        deadline = self._cluster.endpoint.now() + _HEARTBEAT_BUDGET_S
        try:
            return await self._cluster.ask_leader(
                word, deadline, f"group {word.name}", ask=self._ask
            )
        except UnavailableError as error:
            LOG.warning("%s", error)
            await self._cluster.refresh()
            return None

    async def _ask(self, to: Address, word: Message, budget_s: float) -> Message:
        """Return the first reply, and listen on: the leader tells by it when there is news."""
        await self._stop_listening()
        loop = asyncio.get_running_loop()
        first: asyncio.Future[Message] = loop.create_future()

        def take(reply: Message) -> bool:
            if not first.done():
                first.set_result(reply)
            if isinstance(reply, GroupHeartbeatWanted):
                self._due.set()
            return False

        asking = self._cluster.endpoint.ask_parts(to, word, budget_s, _LISTEN_S, take)
        listening = self._listening = background_task(loop, asking)
        await asyncio.wait((first, listening), return_when=asyncio.FIRST_COMPLETED)
        if not first.done():
            listening.result()
        return first.result()

    async def _stop_listening(self) -> None:
        listening, self._listening = self._listening, None
        if listening is not None:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
