"""What the procedures of a leading term work with: the core, the ports, and a way to decide.

Async over ports only: no socket, clock or randomness of its own.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from corfu.layout import Unit
from corfu.messages import Message
from corfu.ports import Clock, Effect, Network, UnansweredError
from corfu.sequencer.replica import ReplicaCore
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import ApplyResult, Command, ReplicaState
from corfu.types import Address

_FULL_S = 0.01
_POLL_S = 0.1
"""How often it is looked whether a wait may end early."""


class ReplicaDriver(Network, Clock, Protocol):
    """The driver, as procedures see it."""

    def run(self, effects: Sequence[Effect]) -> None:
        """Carry out a core's effects."""
        ...

    def place(self, to: Address) -> Address | None:
        """Return the numeric address of a process; None: its name was not found, or not yet."""
        ...

    async def doze(self, seconds: float) -> None:
        """Wait for `seconds`, or a little less, to go on when the process is awake anyway."""
        ...


Spawn = Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"]
"""Starts a task whose failure ends the process."""


class TermContext(Struct, frozen=True):
    """Handed to each procedure; the process cancels them all when the term ends."""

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
        """Return the time."""
        return self.driver.now()

    def locate(self, unit: Unit) -> Unit:
        """Return a unit as the next layout is to list it: where it is now, by its number.

        Units and clients reach it there at each entry: no name server is to be needed for that.
        """
        unit = self.core.locator.locate(unit)
        at = self.driver.place(unit.address)
        return unit if at is None else replace(unit, address=at)

    async def ask(self, to: Address, message: Message, budget_s: float) -> Message | None:
        """Ask; None if nobody answered in time."""
        try:
            return await self.driver.ask(to, message, budget_s)
        except UnansweredError:
            return None

    async def decide(self, command: Command) -> ApplyResult:
        """Propose a command and wait for its applied outcome.

        A term that ends meanwhile ends the waiting by cancelling the caller.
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
            # Not proposed, as too much is under way; or the term is over, and this ends here.
            await self.driver.sleep(_FULL_S)


class RetryBackoff:
    """Doubling waits with jitter: none before the first retry if `eager`."""

    def __init__(self, context: TermContext, *, eager: bool = False) -> None:
        self._context = context
        self._eager = eager
        self._next_s = 0.0 if eager else context.settings.backoff_s_min

    def reset(self) -> None:
        """Begin again with the shortest wait."""
        self._next_s = 0.0 if self._eager else self._context.settings.backoff_s_min

    async def wait(self, until: Callable[[], bool] | None = None) -> bool:
        """Wait, and double the next wait; ends early, with True, once `until` is true."""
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
