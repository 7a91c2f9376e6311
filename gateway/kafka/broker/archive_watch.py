"""Keeps a gateway informed of the archive: whether it is on, and how far the units have evicted."""

from __future__ import annotations

from .checkpoints import request_deadline
from .stream_removal import StreamRemover
from .topic_retention import publish_retention

_POLL_S = 1.0


async def watch_archive(broker: StreamRemover) -> None:
    """Poll the archive's marks, until cancelled. May raise UnavailableError."""
    log, has_published = broker.log, False
    while True:
        await log.endpoint.sleep(_POLL_S)
        if not await log.archive.is_on(fresh=False):
            continue
        await log.archive.status(request_deadline(log))
        if not has_published and broker.fence(0) is not None:
            await publish_retention(log, broker.state)
            has_published = True
