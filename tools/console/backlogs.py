"""The job counts of queues and the lag of groups in records, for pages and metrics."""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from operator import attrgetter

from corfu.admin.group_client import GroupClient
from corfu.admin.queue_client import (
    QueueReport,
    queue_of_group,
    queue_status,
    running_jobs,
)
from corfu.admin.record_lag import NOT_COUNTED, record_lag
from corfu.backlog.counter import CountProblem
from corfu.backlog.statistics import RecordLag
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.messages import GroupSummary
from corfu.queues.table import QueueTable
from corfu.runtime.event_loop import background_task, wait_until_done
from corfu.text.position_json import position_fields
from corfu.tools.cli.common.failure import CommandError

_FRESH_S = 1.9
_WAIT_S = 2.0
"""After this time, a request gets the previous counts of the groups that are not yet done."""

_COUNT_S = 1.0
"""The time for one group in each round."""

_PAUSE_PER_CPU_S = 3.0
"""Counting takes at most a quarter of the console's time."""

_UNATTENDED_S = 120.0
"""An unfinished count continues for this long after the last request."""

_JOBS_MAX = 100
"""The number of running jobs, and of jobs that await a retry, that are listed for each queue."""


class BacklogMonitor:
    """Counts all backlogs in rounds, in the background.

    Attributes:
        lags: The latest lag of each native group, including those of queues.
    """

    def __init__(
        self,
        log: Callable[[], Awaitable[LogClient]],
        cpu_time: Callable[[], float] = time.process_time,
    ) -> None:
        self.lags: dict[str, RecordLag] = {}
        self._log = log
        self._cpu_time = cpu_time
        self._groups: Sequence[GroupSummary] = ()
        self._queues: dict[str, QueueReport] = {}
        self._jobs: dict[str, dict[str, object]] = {}
        self._round: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._fresh_until = self._requested_at = -math.inf

    @property
    def queues(self) -> list[QueueReport]:
        """The latest status of each queue, sorted by name."""
        return sorted(self._queues.values(), key=attrgetter("name"))

    def queues_as_json(self) -> list[dict[str, object]]:
        """Return the summary of each queue, with some of its running and retrying jobs."""
        return [each.as_json() | self._jobs[each.group.name] for each in self.queues]

    async def poll(self, groups: Sequence[GroupSummary] | None) -> None:
        """Bring the counts up to date. `groups` is None if no leader has listed them."""
        if groups is None:
            for name in self.lags:
                self._set_problem(name, "no leader responds")
            return
        self._groups, self._requested_at = groups, asyncio.get_running_loop().time()
        has_new = any(each.name not in self.lags for each in groups)
        self.lags = {each.name: self.lags.get(each.name, NOT_COUNTED) for each in groups}
        self._queues = {name: each for name, each in self._queues.items() if name in self.lags}
        self._jobs = {name: each for name, each in self._jobs.items() if name in self.lags}
        if has_new or self._requested_at >= self._fresh_until:
            await wait_until_done(self._start_round(), _WAIT_S)

    async def close(self) -> None:
        """Stop counting."""
        if self._timer is not None:
            self._timer.cancel()
        if self._round is not None and self._round.cancel():
            await asyncio.wait([self._round])

    def _start_round(self) -> asyncio.Task[None]:
        if self._timer is not None:
            self._timer.cancel()
        if self._round is None or self._round.done():
            self._round = background_task(asyncio.get_running_loop(), self._count_all())
        return self._round

    async def _count_all(self) -> None:
        loop, began_cpu_s = asyncio.get_running_loop(), self._cpu_time()
        for group in sorted(self._groups, key=attrgetter("lag_offsets")):
            try:
                await self._count(await self._log(), group)
            except (CommandError, CorfuError) as error:
                self._set_problem(group.name, str(error))
        pause_s = max(_FRESH_S, (self._cpu_time() - began_cpu_s) * _PAUSE_PER_CPU_S)
        self._fresh_until = loop.time() + pause_s
        is_unfinished = any(each.problem is CountProblem.UNFINISHED for each in self.lags.values())
        if is_unfinished and loop.time() < self._requested_at + _UNATTENDED_S:
            self._timer = loop.call_later(pause_s, self._start_round)

    async def _count(self, log: LogClient, group: GroupSummary) -> None:
        if await queue_of_group(log, group.name):
            status = await queue_status(log, group, seconds=_COUNT_S)
            jobs = await _jobs_as_json(log, status)
            self._queues[group.name], self._jobs[group.name] = status, jobs
            lag = RecordLag(status.stats.waiting + status.stats.running, status.problem)
        else:
            lag = await record_lag(log, group, _COUNT_S)
        self.lags[group.name] = lag

    def _set_problem(self, group: str, problem: str) -> None:
        self.lags[group] = self.lags.get(group, NOT_COUNTED)._replace(problem=problem)
        if group in self._queues:
            self._queues[group] = self._queues[group]._replace(problem=problem)


async def _jobs_as_json(log: LogClient, queue: QueueReport) -> dict[str, object]:
    """Return the jobs that have run longest, and the failed ones that are due first."""
    if not (queue.stats.running or queue.retried):
        return {"running_jobs": [], "retrying_jobs": []}
    group = await GroupClient(log).find(queue.group.name) if queue.stats.running else None
    names: dict[int, str] = {each.member: each.label for each in group.members} if group else {}
    view = await QueueTable(log.internals, queue.name, "skip").view()
    now = log.internals.wall_time()
    held = {at for worker in names for at in view.held.get(worker, ())}
    failed = ((job.due, at) for at, job in view.parked.items() if job.deliveries and at not in held)
    return {
        "running_jobs": [each.as_json(names) for each in running_jobs(view, names, _JOBS_MAX, now)],
        "retrying_jobs": [
            {
                **position_fields(at),
                "deliveries": view.parked[at].deliveries,
                "due_in_s": round(max(0.0, due - now), 3),
            }
            for due, at in heapq.nsmallest(_JOBS_MAX, failed)
        ],
    }
