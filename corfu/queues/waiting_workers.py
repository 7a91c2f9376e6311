"""Decides which waiting workers a dispatcher wakes (rule `queue-wake-before-claim`). No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec.structs import replace

from corfu.queues.requests import Demand, QueueStatus, WaitRequest, WriteRequest
from corfu.queues.selection import JobSelection

_WAKES_PER_TIMEOUT = 3
"""The extra workers that are woken for each silent one, since many may have died together."""


class WaitingWorkers:
    """The unanswered `WaitRequest`s of a queue.

    Attributes:
        requests: The requests by worker.
    """

    def __init__(self) -> None:
        self.requests: dict[int, WaitRequest] = {}
        self._idle: dict[int, Demand] = {}
        """The workers that want jobs, longest waiting first."""
        self._woken: dict[int, tuple[float, Demand]] = {}
        """The workers that were woken, each with the time until which jobs are left for it."""
        self._status = QueueStatus()
        self._unchecked: dict[int, WaitRequest] = {}
        """The requests that have a status that may differ from `_status`."""

    @property
    def has_demand(self) -> bool:
        """Whether a worker waits for a job."""
        return bool(self._idle)

    @property
    def deadline(self) -> float:
        """The time at which a woken worker is late, or infinity."""
        return min((until for until, _ in self._woken.values()), default=math.inf)

    def add(self, request: WaitRequest) -> None:
        """Add the request of a worker that has none here."""
        self.requests[request.worker] = self._unchecked[request.worker] = request
        if request.demand.waiting:
            self._idle[request.worker] = request.demand

    def remove(self, worker: int) -> None:
        """Forget a worker, if it is known."""
        for each in (self.requests, self._idle, self._woken, self._unchecked):
            each.pop(worker, None)

    def take_outdated(self, status: QueueStatus) -> list[WaitRequest]:
        """Remove and return the requests whose workers must act on a later status."""
        if status.differs_from(self._status):
            self._status, self._unchecked = status, dict(self.requests)
        if not (unchecked := self._unchecked.values()):
            return []
        differing = [each for each in unchecked if status.differs_from(each.status)]
        self._unchecked = {each.worker: each for each in differing}
        outdated = [each for each in differing if each.status.offset <= status.offset]
        for each in outdated:
            self.remove(each.worker)
        return outdated

    def take_woken(
        self, trial: JobSelection, writes: Iterable[WriteRequest], now: float, timeout_s: float
    ) -> list[WaitRequest]:
        """Remove and return the requests for which jobs are left after the expected claims.

        Args:
            trial: A selection whose change is never committed.
            writes: The requests that have not been served yet.
            now: The time by the lease clock.
            timeout_s: The time within which a live worker answers.
        """
        late = [worker for worker, (until, _) in self._woken.items() if until <= now]
        for worker in late:
            del self._woken[worker]
        for write in writes:
            if write.demand.waiting:
                trial.select(write.worker, replace(write.demand, prefetch=0), write.report.ended)
        for worker, (_, demand) in self._woken.items():
            trial.select(worker, demand)
        woken: list[WaitRequest] = []
        extra = _WAKES_PER_TIMEOUT * len(late)
        for worker, demand in self._idle.items():
            selected = trial.select(worker, demand)
            if selected.claimed or (woken and extra):
                extra -= not selected.claimed
                woken.append(self.requests[worker])
            elif not selected.has_suspects:
                break
        for each in woken:
            self.remove(each.worker)
            self._woken[each.worker] = now + timeout_s, each.demand
        return woken
