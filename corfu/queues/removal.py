"""Drops a work queue: its group, and then its table."""

from __future__ import annotations

from corfu.api.internals import LogInternals
from corfu.messages import QUEUE_PREFIX
from corfu.queues.context import queue_group
from corfu.transactional.tables import Table


async def drop_queue(log: LogInternals, name: str, deadline: float) -> None:
    """See `Log.drop_queue`. A second call completes one that was interrupted."""
    backend, group = log.backend, queue_group(name)
    table = Table(log, QUEUE_PREFIX + name, "skip")
    await backend.refresh_guarded((table.name,), deadline)
    # Without a table, a group of this name is not a queue's.
    if (stream := backend.guarded.get(table.name)) is not None:
        await backend.drop_table(stream, None, deadline)
        await backend.remove_group(group, deadline)
        await table.drop(timeout=max(deadline - log.now(), 0.001))
