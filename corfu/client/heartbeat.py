"""A member's talk with the leader: it opens the group, says that it lives, and hears its slots."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Protocol

from corfu.client.assignment import Saying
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
from corfu.runtime.event_loop import lasting_task
from corfu.runtime.loggers import LOG
from corfu.types import Address

_WORD_S = 3.0
"""So long one word is repeated. The next one says more, and its lease would last longer."""

_LISTEN_S = 60.0
"""Longer than any pause between two words."""

Talk = Callable[[Cluster], Coroutine[object, object, None]]


class Voice:
    """Where the words of members leave from: this one, from the log's own loop and endpoint."""

    def __init__(self, now: Callable[[], float], label: str = "") -> None:
        """Take the clock of leases, and what people know this process by."""
        self.now = now
        self.label = label

    def lock(self) -> AbstractContextManager[object]:
        """Return a new lock that keeps the talk apart from the rest of a member."""
        return nullcontext()

    async def run(self, talk: Talk, cluster: Cluster) -> None:
        """Talk to the end, or until this is cancelled."""
        await talk(cluster)


class Bell(asyncio.Event):
    """An event of the running loop that any thread can set, by `ring`."""

    def __init__(self) -> None:
        super().__init__()
        self._own_loop = asyncio.get_running_loop()

    def ring(self) -> None:
        """Set it, now or soon."""
        if asyncio._get_running_loop() is self._own_loop:
            self.set()
        else:
            soon(self._own_loop, self.set)

    async def rung(self) -> None:
        """Wait until it was rung since the last time."""
        await self.wait()
        self.clear()


def soon(loop: asyncio.AbstractEventLoop, call: Callable[[], object]) -> None:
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


class Speaker(Protocol):
    """For whom words are said: the `Share` of a member that reads, or a gateway."""

    wake_words: Callable[[], None]
    """It calls this when it has news."""

    def now(self) -> float:
        """Return the time by the clock of its lease."""

    def word(self) -> Saying:
        """Return all that there is to say now."""

    def heard(self, answer: GroupHeartbeatReply, sent: float) -> None:
        """Take the answer to the newest word, which first left at `sent`."""


class Words:
    """The words of one member, one at a time. Made in the loop from which they leave."""

    def __init__(
        self, cluster: Cluster, share: Speaker, who: tuple[str, GroupId, MemberId], label: str
    ) -> None:
        self._cluster = cluster
        self._share = share
        self._who = who
        self._label = label
        self._due = Bell()
        self._listening: asyncio.Task[bool] | None = None
        share.wake_words = self._due.ring

    async def say_all(self, admitted: Callable[[], None]) -> None:
        """Go on, whoever answers or not, until the member has left and its cursors are durable.

        Raises:
            UsageError: The leader refuses the member.
        """
        share, endpoint, backoff = self._share, self._cluster.endpoint, self._cluster.backoff()
        try:
            for number in itertools.count(1):
                self._due.clear()
                said = share.word()._asdict()
                word = GroupHeartbeat(
                    endpoint.new_request(), *self._who, number, self._label, **said
                )
                sent = share.now()
                answer = await self._say(word)
                if isinstance(answer, GroupRefused):
                    raise error_of(answer)
                if isinstance(answer, GroupHeartbeatReply) and answer.number == number:
                    share.heard(answer, sent)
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

    async def _say(self, word: GroupHeartbeat) -> Message | None:
        deadline = self._cluster.endpoint.now() + _WORD_S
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
        listening = self._listening = lasting_task(loop, asking)
        await asyncio.wait((first, listening), return_when=asyncio.FIRST_COMPLETED)
        if not first.done():
            listening.result()
        return first.result()

    async def _stop_listening(self) -> None:
        listening, self._listening = self._listening, None
        if listening is not None:
            listening.cancel()
            await asyncio.gather(listening, return_exceptions=True)
