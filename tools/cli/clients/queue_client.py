"""Reads the status of work queues, and resets and removes them."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from corfu.client.directory import nearest
from corfu.client.log_client import LogClient
from corfu.messages import QUEUE_GROUP_SUFFIX, QUEUE_PREFIX, GroupIs, GroupSummary
from corfu.queues.context import queue_group
from corfu.queues.ranges import UNSET, parked_records, stored_ranges
from corfu.queues.state import Unfinished
from corfu.queues.table import QueueTable
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.position_json import position_fields
from corfu.types import Position

from .group_client import GroupClient

Progress = Callable[[int, int], None]
"""Receives the number of rows that are deleted so far, and their total."""


class QueueStatus(NamedTuple):
    """The status of one queue.

    Attributes:
        group: The consumer group of its workers, which has the lag of the jobs not yet parked.
        parked: The number of unfinished jobs below the cursors.
        delayed: How many of those are not yet due.
        retried: How many of those have had a delivery that counts as a try.
        dropped: The number of jobs whose records were deleted while they were parked.
        first_due: The parked jobs that are due first.
    """

    name: str
    group: GroupSummary
    parked: int
    delayed: int
    retried: int
    dropped: int
    first_due: list[tuple[Position, Unfinished]]

    @classmethod
    def of(
        cls, group: GroupSummary, rows: Mapping[bytes, bytes], now: float, jobs_max: int = 0
    ) -> QueueStatus:
        """Summarize a queue's rows as of the Unix time `now`. Raises WireError."""
        ranges = stored_ranges(rows)
        parked, _ = parked_records(rows, ranges)
        return cls(
            group.name.removesuffix(QUEUE_GROUP_SUFFIX),
            group,
            len(parked),
            sum(each.due > now for each in parked.values()),
            sum(each.deliveries > 0 for each in parked.values()),
            sum(each.dropped for each in ranges),
            heapq.nsmallest(jobs_max, parked.items(), key=lambda job: (job[1].due, job[0])),
        )

    def as_json(self) -> dict[str, object]:
        """Return the summary that `corfu queue ls -o json` prints."""
        return {
            "name": self.name,
            "streams": list(self.group.streams),
            "worker_count": self.group.members,
            **position_fields(self.group.cursor, "cursor"),
            "lag_offsets": self.group.lag_offsets,
            "lag_s": self.group.lag_ms / 1000,
            "parked": self.parked,
            "delayed": self.delayed,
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


async def queue_status(log: LogClient, group: GroupSummary, jobs_max: int = 0) -> QueueStatus:
    """Return the status of the queue of a group. The log keeps the queue's rows in memory."""
    rows = await QueueTable(
        log.internals, group.name.removesuffix(QUEUE_GROUP_SUFFIX), "skip"
    ).rows()
    return QueueStatus.of(group, rows, log.internals.wall_time(), jobs_max)


async def list_queues(log: LogClient, groups: Iterable[GroupSummary]) -> list[QueueStatus]:
    """Return the status of the queues among some groups, sorted by name."""
    found = [await queue_status(log, g) for g in groups if await queue_of_group(log, g.name)]
    return sorted(found, key=lambda each: each.name)


async def find_queue(groups: GroupClient, name: str) -> GroupIs:
    """Return the group of a queue. Raises CommandError, with a similar name, if there is none."""
    group = queue_group(name)
    if await queue_of_group(groups.log, group) and (info := await groups.find(group)):
        return info
    similar = nearest(name, await queue_names(groups.log))
    hint = "corfu queue ls lists them" if similar is None else f"did you mean {similar!r}?"
    raise CommandError(f"there is no queue {name!r}: {hint}", Status.NO)


async def is_half_removed(groups: GroupClient, name: str) -> bool:
    """Return True if an interrupted removal has left a queue's rows without its group."""
    if await groups.find(queue_group(name)) is not None:
        return False
    rows = await QueueTable(groups.log.internals, name, "skip").rows()
    ranges = stored_ranges(rows)
    return any(each.cursor != UNSET for each in ranges) or any(parked_records(rows, ranges))


async def reset_queue(groups: GroupClient, info: GroupIs, to: Position, progress: Progress) -> None:
    """Forget a queue's outcomes, and have it deliver all records from `to` on."""
    table = QueueTable(
        groups.log.internals, info.summary.name.removesuffix(QUEUE_GROUP_SUFFIX), "skip"
    )
    await table.reset(to)
    # The group's new fence makes idle workers claim their slots again, and so find the reset.
    await groups.reset(info, to)
    await table.delete_obsolete_rows(progress)


async def remove_queue(
    groups: GroupClient, name: str, group: GroupSummary | None, progress: Progress
) -> None:
    """Remove a queue that has no workers. Its table remains, with one row."""
    if group is not None:
        await groups.remove(group)
    table = QueueTable(groups.log.internals, name, "skip")
    await table.reset(UNSET)
    await table.delete_obsolete_rows(progress)
