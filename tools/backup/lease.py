"""A backup's lease on archive files, which compaction may replace faster than they are copied."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from corfu.archiver.copies.leases import LEASE_S
from corfu.client.log_client import LogClient
from corfu.messages import LeaseArchiveFiles
from corfu.ports import UnansweredError
from corfu.types import Address

_RENEWAL_S = LEASE_S / 5
_REQUEST_S = 1.0


class ArchiveLease:
    """A lease at every known archiver, because any of them may become the worker."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._number: int | None = None

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Keep all files during the block. After an error, the lease is left to expire."""
        self._number = None
        await self._renew()
        renewals = asyncio.ensure_future(self._keep_renewing())
        try:
            yield
        finally:
            if not renewals.cancel():
                renewals.result()
        self._number = 0
        await self._renew()

    def limit_to(self, number: int) -> None:
        """From the next renewal on, keep no file that is newer than this manifest."""
        self._number = number

    async def _keep_renewing(self) -> None:
        while True:
            await self._log.endpoint.sleep(_RENEWAL_S)
            await self._renew()

    async def _renew(self) -> None:
        await asyncio.gather(*(self._ask(each.address) for each in self._log.archive.archivers))

    async def _ask(self, archiver: Address) -> None:
        # An archiver that is down grants no lease. A copy that fails is then repeated.
        with suppress(UnansweredError):
            make = partial(LeaseArchiveFiles, number=self._number)
            await self._log.archive.connection.query(archiver, make, _REQUEST_S)
