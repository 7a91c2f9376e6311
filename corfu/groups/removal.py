"""Drops a consumer group, unless it belongs to a work queue."""

from __future__ import annotations

from corfu.api.backend import Backend
from corfu.errors import UsageError
from corfu.messages import QUEUE_GROUP_SUFFIX, QUEUE_PREFIX


async def drop_group(backend: Backend, name: str, deadline: float) -> None:
    """See `Log.drop_group`."""
    if (queue := name.removesuffix(QUEUE_GROUP_SUFFIX)) not in (name, ""):
        await backend.refresh_guarded((QUEUE_PREFIX + queue,), deadline)
        if QUEUE_PREFIX + queue in backend.guarded:
            raise UsageError(f"{name!r} is the group of queue {queue}: use drop_queue({queue!r})")
    await backend.remove_group(name, deadline)
