"""The hand-over before a clean stop: the unit serves until the leader has detached it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from corfu.messages import AnnounceStop, StopAnnounced
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.types import Address, RequestId

HAND_OVER_S_MAX = 5.0
"""The longest delay of a stop. Docker kills a process after 10 s."""

_LEADER_S = 1.0
"""How long a unit waits without a reply from a leader. An election takes less."""

_POLL_S = 0.05

_REDIRECT_S = 0.1
"""How long a detached unit keeps running, so that its readers learn of the new epoch from it."""


class HandOver:
    """Announces a stop to all replicas, and waits for the leader's decision."""

    def __init__(self, driver: Driver, announcement: Callable[[RequestId], AnnounceStop]) -> None:
        self._driver = driver
        self._announcement = announcement
        self._reply: StopAnnounced | None = None
        self._silent_s = 0.0
        """Time slept since the last reply. It omits delays in which this process read no reply."""

    async def run(self, replicas: Sequence[Address]) -> str | None:
        """Hand over. Return None once no chain has the unit, or else why that is not possible."""
        driver = self._driver
        deadline = driver.now() + HAND_OVER_S_MAX
        tasks = [asyncio.ensure_future(self._announce(replica)) for replica in replicas]
        needed_at = driver.now()
        try:
            while driver.now() - needed_at < _REDIRECT_S:
                if self._reply is not None and self._reply.refusal:
                    return self._reply.refusal
                if all(task.done() and task.result() for task in tasks):
                    return "no replica is running"
                if self._silent_s >= _LEADER_S:
                    return "no leader answers, or its version has no maintenance"
                if driver.now() >= deadline:
                    return f"the leader did not finish within {HAND_OVER_S_MAX:g} s"
                await driver.sleep(_POLL_S / 2)
                self._silent_s += _POLL_S / 2
                # A spare may have been chosen just before its announcement arrived.
                if self._reply is None or not self._reply.done:
                    needed_at = driver.now()
        finally:
            for task in tasks:
                task.cancel()
        return None

    async def _announce(self, replica: Address) -> bool:
        """Repeat the announcement until cancelled. Return True if the replica's port is closed."""
        driver, budget_s = self._driver, _POLL_S
        while True:
            try:
                reply = await driver.ask(
                    replica, self._announcement(driver.new_request()), budget_s
                )
            except UnansweredError:
                if budget_s < _LEADER_S and await driver.is_port_closed(replica):
                    return True
                budget_s = _LEADER_S
            else:
                if isinstance(reply, StopAnnounced):
                    self._reply, self._silent_s = reply, 0.0
            await driver.sleep(_POLL_S)
