"""Expiry of the cached ids of deleted streams (rule `deleted-id-expires`).

The next append to such a stream looks its name up, which restores the stream or creates a new one.
"""

from __future__ import annotations

import asyncio

from corfu.client.archive.client import ArchiveClient
from corfu.client.cluster import Endpoint
from corfu.client.directory.client import ID_VALID_S, DirectoryClient
from corfu.client.directory.guarded import GuardedDirectory
from corfu.errors import CorfuError
from corfu.runtime.loggers import LOG


async def expire_deleted_ids(
    endpoint: Endpoint,
    directory: DirectoryClient,
    guarded: GuardedDirectory,
    archive: ArchiveClient,
) -> None:
    """Check the cached ids periodically, and expire all if that fails. Never returns."""
    checked_at = endpoint.now()
    while True:
        deadline = checked_at + ID_VALID_S
        await endpoint.sleep(max(0.0, checked_at + ID_VALID_S / 2 - endpoint.now()))
        checked_at = endpoint.now()
        # Rule `guarded-id-expires`.
        directory.expire_ids(directory.guarded)
        try:
            # A process that was suspended is already past the deadline.
            async with asyncio.timeout(deadline - endpoint.now()):
                await _check_ids(directory, archive, deadline)
                # Follows and listings learn of removals in this way.
                await guarded.refresh_expired(directory.guarded, deadline)
        except (CorfuError, TimeoutError) as error:
            LOG.debug("cannot check for deleted streams: %r", error)
            directory.expire_all_ids()
            checked_at = endpoint.now()


async def _check_ids(directory: DirectoryClient, archive: ArchiveClient, deadline: float) -> None:
    await directory.count_streams(deadline)
    await directory.forget_released(deadline)
    if directory.expects_removals:
        directory.watch_shapes()
        names = {id_: name for name, id_ in directory.permanent.items()}
        states = await archive.states_of(list(names), deadline)
        directory.expire_ids([names[each.stream] for each in states if each.is_hidden])
