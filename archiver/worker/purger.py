"""The worker's purge after each erasure, for which no client needs to wait (`erasures-purge`)."""

from __future__ import annotations

from collections.abc import Callable

from corfu.admin.erasures import ErasureClient
from corfu.admin.waiting import Waiter
from corfu.archiver.files.follower import request_deadline
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError

PURGE_DELAY_S = 60.0
"""The pause before each attempt, so that one purge serves many erasures."""

_ATTEMPT_S = 600.0
"""Each attempt evicts all records and replaces the journal files, so it waits long for a server."""


class Purger:
    """Purges the finished erasures.

    A failure goes to the leader, for the status. It is no problem of this archiver, because another
    worker would fail too.
    """

    def __init__(self, log: LogClient, warn: Callable[[str], None]) -> None:
        self._log = log
        self._warn = warn
        self._purged = 0
        """How many erasures are known to be purged. Only an upgraded cluster records that."""

    async def run(self) -> None:
        """Purge whenever an erasure has finished, until cancelled."""
        while True:
            await self._log.endpoint.sleep(PURGE_DELAY_S)
            try:
                await self._purge_if_due()
            except (UnavailableError, UsageError) as error:
                self._warn(f"a purge has failed, and is repeated: {error}")

    async def _purge_if_due(self) -> None:
        log, archive, now = self._log, self._log.archive, self._log.endpoint.now
        try:
            finished = (await archive.erasures(request_deadline(log))).finished
        except UnavailableError:
            # The heartbeats report that the cluster is unavailable.
            return
        if finished == self._purged:
            return
        before = await archive.purge_status(request_deadline(log))
        if before is None or before.purged < finished:
            try:
                await ErasureClient(archive, Waiter(now, now() + _ATTEMPT_S)).purge()
            except (UnavailableError, UsageError) as error:
                await archive.report_purge(before, str(error), request_deadline(log))
                raise
        self._purged = finished
