"""Decides from a group's members which of a queue's workers are dead. No I/O."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping

from corfu.queues.claims import WorkerRow
from corfu.queues.view import QueueView

_IDLE_POLL_S = 30.0
"""How often the members are listed while no other worker holds a job."""


class WorkerLiveness:
    """A dispatcher's knowledge of the other workers (rule `queue-evict-only-dead`)."""

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self._absent_since: dict[tuple[int, WorkerRow], float] = {}
        self._dead: dict[int, WorkerRow] = {}
        self._polled_at = -math.inf

    def others(self, view: QueueView) -> dict[int, WorkerRow]:
        """Return the rows of the other workers."""
        return {worker: row for worker, row in view.workers.items() if worker != self._worker}

    def must_poll(self, view: QueueView, now: float) -> bool:
        """Return True if the members must be listed after this heartbeat."""
        busy = {*view.held, *(each.worker for each in view.spans)} & self.others(view).keys()
        return bool(self._absent_since or busy) or now >= self._polled_at + _IDLE_POLL_S

    def on_members(
        self, rows: Mapping[int, WorkerRow], members: Container[int], now: float, expired: float
    ) -> None:
        """Apply a list of the group's members that was requested after `rows` were read.

        A lease from before the time `expired` had ended when the list was requested.
        """
        self._polled_at = now
        absent = [each for each in rows.items() if each[0] not in members]
        self._absent_since = {each: self._absent_since.get(each, now) for each in absent}
        # A new leader lists a member without slots only after its next heartbeat.
        self._dead = {
            worker: row
            for (worker, row), since in self._absent_since.items()
            if row.has_slots or since <= expired
        }

    def next_dead(self, view: QueueView) -> int | None:
        """Return a worker to evict, if any. One that has written since is alive."""
        dead = (worker for worker, row in self._dead.items() if view.workers.get(worker) == row)
        return next(dead, None)
