"""Keeps a gateway informed of the archive: whether it is on, and how far the units have evicted."""

from __future__ import annotations

from corfu.gateway.core.cache_lease import RENEWAL_S, CacheLease

from .stream_removal import StreamRemover
from .topic_retention import publish_retention


async def watch_archive(broker: StreamRemover, lease: CacheLease) -> None:
    """Renew the lease, which updates the marks, until cancelled. May raise UnavailableError."""
    log, has_published = broker.log, False
    while True:
        await log.endpoint.sleep(RENEWAL_S)
        await lease.renew()
        is_on = await log.archive.is_on(fresh=False)
        if is_on and not has_published and broker.fence(0) is not None:
            await publish_retention(log, broker.state)
            has_published = True
