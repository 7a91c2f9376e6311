"""The context shared by the leader's tasks: the replica core, the driver, and proposals.

The tasks are asynchronous and use only the ports: no sockets, clock or randomness of their own.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.layout import Unit
from corfu.core.effects import Effect
from corfu.messages import Message
from corfu.ports import Clock, Network, ask_or_none
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import ApplyResult, Command, ReplicaState
from corfu.types import Address

_FULL_S = 0.01
_POLL_S = 0.1
"""How often a backoff checks whether it may end early."""


class ReplicaDriver(Network, Clock, Protocol):
    """The part of the driver that the replica's asynchronous tasks use."""

    def run(self, effects: Sequence[Effect]) -> None:
        """Carry out the effects that the core returned."""
        ...

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric form of an address; None if its name is not resolved (yet)."""
        ...

    async def is_port_closed(self, to: Address) -> bool:
        """Return True if the host reports that no process listens at an address."""
        ...

    async def sleep_coalesced(self, seconds: float) -> None:
        """Sleep for `seconds`, or slightly less if the process wakes up then anyway."""
        ...


Spawn = Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"]
"""A function that starts a named task, whose failure stops the process."""


class TermContext(Struct, frozen=True):
    """The dependencies of a leader's task. The process cancels all tasks when the term ends."""

    core: ReplicaCore
    driver: ReplicaDriver
    settings: SequencerSettings
    rng: random.Random
    spawn: Spawn
    log: Callable[[str], None]

    @property
    def state(self) -> ReplicaState:
        """The applied state."""
        return self.core.state

    def now(self) -> float:
        """Return the current time, in seconds."""
        return self.driver.now()

    def locate(self, unit: Unit) -> Unit:
        """Return a unit as the next layout must list it: with its current, numeric address.

        Units and clients use that address for every entry, so it must not need a name server.
        """
        unit = self.core.locator.locate(unit)
        at = self.driver.resolve(unit.address)
        return unit if at is None else replace(unit, address=at)

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message | None:
        """Send a request and return the reply; None if none arrives within `budget_s`.

        The budget grows with the failure timeout, because most replies wait for a disk.
        """
        slowness = self.core.tracker.slowness(self.now())
        return await ask_or_none(self.driver, to, message, slowness * budget_s)

    def is_responsive(self, unit: Unit) -> bool:
        """Return True if a unit has replied within `unit_silent_s`, which grows likewise."""
        tracker, now = self.core.tracker, self.now()
        silent_s_max = tracker.slowness(now) * self.settings.unit_silent_s
        reply = tracker.last_reply(unit)
        return reply is not None and now - reply.heard_at <= silent_s_max

    async def decide(self, command: Command) -> ApplyResult:
        """Propose a command through Paxos, and return its result once it is applied.

        If the term ends first, the calling task is cancelled.
        """
        while True:
            future: asyncio.Future[ApplyResult | None] = asyncio.get_running_loop().create_future()

            def done(
                outcome: ApplyResult | None, to: asyncio.Future[ApplyResult | None] = future
            ) -> None:
                if not to.done():
                    to.set_result(outcome)

            self.driver.run(self.core.propose(command, done, self.now()))
            outcome = await future
            if outcome is not None:
                return outcome
            # Either too many proposals are in flight, or the term has ended and this task is about
            # to be cancelled.
            await self.driver.sleep(_FULL_S)


class RetryBackoff:
    """Exponential backoff with jitter. With `eager`, the first retry does not wait."""

    def __init__(self, context: TermContext, *, eager: bool = False) -> None:
        self._context = context
        self._eager = eager
        self._next_s = 0.0 if eager else context.settings.backoff_s_min

    def reset(self) -> None:
        """Start again from the shortest delay."""
        self._next_s = 0.0 if self._eager else self._context.settings.backoff_s_min

    async def wait(self, until: Callable[[], bool] | None = None) -> bool:
        """Sleep and double the next delay. Return True early as soon as `until()` is true."""
        settings = self._context.settings
        wait_s = self._next_s * self._context.rng.uniform(0.75, 1.0)
        self._next_s = min(max(2 * self._next_s, settings.backoff_s_min), settings.backoff_s_max)
        driver = self._context.driver
        if until is None:
            await driver.sleep(wait_s)
            return False
        ends = driver.now() + wait_s
        while not until():
            if driver.now() >= ends:
                return False
            await driver.sleep(min(_POLL_S, max(0.0, ends - driver.now())))
        return True
