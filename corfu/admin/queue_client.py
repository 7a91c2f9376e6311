"""Reads the status of work queues, and resets them."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from corfu.admin.errors import AdminError
from corfu.admin.group_client import GroupClient
from corfu.admin.record_lag import time_shares
from corfu.backlog.queue_lookup import queue_info
from corfu.backlog.statistics import QueueStats, queue_stats
from corfu.client.directory.client import nearest
from corfu.client.log_client import LogClient
from corfu.messages import (
    QUEUE_GROUP_SUFFIX,
    QUEUE_PREFIX,
    GroupIs,
    GroupSummary,
)
from corfu.queues.context import queue_group
from corfu.queues.table import QueueTable
from corfu.queues.view import QueueView
from corfu.text.position_json import position_fields
from corfu.types import Position

Progress = Callable[[int, int], None]
"""Receives the number of rows that are deleted so far, and their total."""


class ParkedJob(NamedTuple):
    """A job with a row, and the live worker that is running it, if any.

    Attributes:
        running_s: For how long it has run. None if it is not running, or its worker stores no time.
    """

    position: Position
    due: float
    deliveries: int
    worker: int | None
    running_s: float | None

    def as_json(self, worker_names: Mapping[int, str]) -> dict[str, object]:
        """Return an item of the `jobs` of `corfu queue show -o json`."""
        return {
            **position_fields(self.position),
            "due": self.due or None,
            "deliveries": self.deliveries,
            "worker": None if self.worker is None else worker_names.get(self.worker),
            "running_s": self.running_s,
        }


class QueueReport(NamedTuple):
    """The status of one queue.

    Attributes:
        group: The consumer group of its workers.
        problem: Why the counts in `stats` are only lower bounds, or "".
        parked: The number of unfinished jobs that have rows.
        retried: How many of those have had a delivery that counts as a try.
        dropped: The number of jobs whose records were deleted while they were parked.
        first_due: Some parked jobs: those that have run longest, and then those due first.
        now: The time of the status, on the clock of the due times.
    """

    name: str
    group: GroupSummary
    stats: QueueStats
    problem: str
    dead_streams: list[str]
    parked: int
    retried: int
    dropped: int
    first_due: list[ParkedJob]
    now: float

    @property
    def delayed(self) -> int:
        """The number of jobs that are not yet due."""
        return self.stats.delayed

    def as_json(self) -> dict[str, object]:
        """Return the summary that `corfu queue ls -o json` prints."""
        return {
            "name": self.name,
            "streams": list(self.group.streams),
            "worker_count": self.group.members,
            **position_fields(self.group.cursor, "cursor"),
            "lag_offsets": self.group.lag_offsets,
            "lag_s": self.group.lag_ms / 1000,
            "waiting": self.stats.waiting,
            "running": self.stats.running,
            "delayed": self.delayed,
            "dead": self.stats.dead,
            "oldest_due_s": self.stats.oldest_due_s,
            "count_problem": self.problem or None,
            "dead_streams": self.dead_streams,
            "parked": self.parked,
            "retried": self.retried,
            "dropped": self.dropped,
        }


async def queue_of_group(log: LogClient, group: str) -> str | None:
    """Return the name of the queue whose workers form a group; None for an ordinary group."""
    if (name := group.removesuffix(QUEUE_GROUP_SUFFIX)) in (group, ""):
        return None
    table = await log.internals.backend.find_guarded(
        QUEUE_PREFIX + name, log.internals.deadline(None)
    )
    return None if table is None else name


async def queue_names(log: LogClient) -> list[str]:
    """Return the names of all queues."""
    names = [await queue_of_group(log, each.name) for each in await GroupClient(log).all()]
    return sorted(filter(None, names))


async def queue_status(
    log: LogClient, group: GroupSummary, jobs_max: int = 0, seconds: float = math.inf
) -> QueueReport:
    """Return the status of the queue of a group. Its records are counted for about `seconds`."""
    queue = await queue_info(log.internals, group.name.removesuffix(QUEUE_GROUP_SUFFIX))
    view = await queue.table.view()
    from_rows = (
        queue.letters(view).streams,
        len(view.parked),
        sum(each.deliveries > 0 for each in view.parked.values()),
        sum(each.dropped for each in view.ranges),
        _first_jobs(view, queue.group.members, jobs_max, log.internals.wall_time()),
    )
    stats, problem = await queue_stats(log.internals, queue, log.internals.now() + seconds)
    return QueueReport(queue.name, group, stats, problem, *from_rows, log.internals.wall_time())


def running_jobs(
    view: QueueView, workers: Collection[int], count: int, now: float
) -> list[ParkedJob]:
    """Return the `count` jobs that have run longest in some workers. `now` is a Unix time."""
    held = ((view.claim(at).since, at, each) for each in workers for at in view.held.get(each, ()))
    found = []
    for since, at, worker in heapq.nsmallest(count, held):
        job, running_s = view.parked[at], round(max(0.0, now - since), 3) if since else None
        found.append(ParkedJob(at, job.due, job.deliveries, worker, running_s))
    return found


def _first_jobs(
    view: QueueView, workers: Collection[int], count: int, now: float
) -> list[ParkedJob]:
    running, jobs = running_jobs(view, workers, count, now), view.parked
    listed = {each.position for each in running}
    others = ((job.due, at) for at, job in jobs.items() if at not in listed)
    first = heapq.nsmallest(count - len(running), others)
    return running + [ParkedJob(at, due, jobs[at].deliveries, None, None) for due, at in first]


async def list_queues(
    log: LogClient, groups: Iterable[GroupSummary], seconds: float = math.inf
) -> list[QueueReport]:
    """Return the status of the queues among some groups, sorted by name."""
    queues = [each for each in groups if await queue_of_group(log, each.name)]
    for each in queues:
        # Loading the tables must not use up the time for the counts.
        await QueueTable(log.internals, each.name.removesuffix(QUEUE_GROUP_SUFFIX), "skip").view()
    shares = time_shares(log, queues, seconds)
    found = [await queue_status(log, group, seconds=share) for group, share in shares]
    return sorted(found, key=lambda each: each.name)


async def find_queue(groups: GroupClient, name: str) -> GroupIs:
    """Return the group of a queue. Raises AdminError, with a similar name, if there is none."""
    group = queue_group(name)
    if await queue_of_group(groups.log, group) and (info := await groups.find(group)):
        return info
    similar = nearest(name, await queue_names(groups.log))
    hint = "corfu queue ls lists them" if similar is None else f"did you mean {similar!r}?"
    raise AdminError(f"there is no queue {name!r}: {hint}")


async def reset_queue(groups: GroupClient, info: GroupIs, to: Position, progress: Progress) -> None:
    """Forget a queue's outcomes, and have it deliver all records from `to` on."""
    table = QueueTable(
        groups.log.internals, info.summary.name.removesuffix(QUEUE_GROUP_SUFFIX), "skip"
    )
    await table.reset(to)
    # The group's new fence makes idle workers claim their slots again, and so find the reset.
    await groups.reset(info, to)
    await table.delete_obsolete_rows(progress)
