"""Drops a work queue: its group, and then its table."""

from __future__ import annotations

from corfu.admin.waiting import unfinished
from corfu.api.internals import LogInternals
from corfu.messages import QUEUE_PREFIX
from corfu.queues.context import queue_group
from corfu.transactional.tables import check_not_mirrored, drop_table


async def drop_queue(log: LogInternals, name: str, deadline: float) -> None:
    """See `Log.drop_queue`. A second call completes one that was interrupted."""
    backend = log.backend
    await backend.refresh_guarded((QUEUE_PREFIX + name,), deadline)
    # Without a table, a group of this name is not a queue's.
    if (table := backend.guarded.get(QUEUE_PREFIX + name)) is not None:
        await check_not_mirrored(log, table.name, "table", deadline)
        await backend.drop_table(table, None, deadline)
        await backend.remove_group(queue_group(name), deadline)
        with unfinished("the queue is removed, but not the state of its jobs, so repeat the drop"):
            await drop_table(log, table, deadline)
