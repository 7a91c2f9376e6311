"""The lease under which a gateway serves records from memory (rule `deletion-outwaits-caches`)."""

from __future__ import annotations

from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.messages.gateways import CACHE_LEASE_S
from corfu.types import Epoch, Offset

RENEWAL_S = CACHE_LEASE_S / 2


class CacheVersion(NamedTuple):
    """What a gateway knew of deletions at some time.

    Attributes:
        expirations: How often the lease had expired.
        deletions: Changes with each trim, drop, finished erasure and finished `ArchiveRun`.
        trim_mark: The offsets below this one were trimmed or evicted.
    """

    expirations: int = 0
    deletions: tuple[int, ...] = ()
    trim_mark: Offset = Offset(0)


class CacheLease:
    """Reports which of the records that were read earlier may have been deleted since.

    A finished deletion has its offsets trimmed or evicted, so it affects no later ones. Without a
    renewal, all records become stale after `CACHE_LEASE_S`, and reads continue from the log.
    """

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._now = log.endpoint.now
        self._version = CacheVersion()
        self._valid_until = self._now() + CACHE_LEASE_S
        self._no_archive_epoch: Epoch | None = None

    def version(self) -> CacheVersion:
        """Return the version of a read that starts now. It is the same object until it changes."""
        if (now := self._now()) >= self._valid_until:
            self._version = self._version._replace(expirations=self._version.expirations + 1)
            self._valid_until = now + CACHE_LEASE_S
        return self._version

    def is_stale(self, version: CacheVersion, start: Offset) -> bool:
        """Return True if a read with a version may have deleted records from `start` on."""
        if (current := self.version()) is version:
            return False
        return current.expirations != version.expirations or start < current.trim_mark

    def has_deletions_since(self, version: CacheVersion) -> bool:
        """Like `is_stale` for a read from an archiver, which no eviction affects."""
        current = self.version()
        return (current.expirations, current.deletions) != (version.expirations, version.deletions)

    async def renew(self) -> None:
        """Ask the leader for the state of the deletions. May raise UnavailableError."""
        sent = self._now()
        deletions, trim_mark = await self._ask_leader()
        if (new := CacheVersion(self._version.expirations, deletions, trim_mark)) != self._version:
            self._version = new
        self._valid_until = max(self._valid_until, sent + CACHE_LEASE_S)

    async def _ask_leader(self) -> tuple[tuple[int, ...], Offset]:
        """Return the `deletions` and the `trim_mark` of the current version."""
        log, deadline = self._log, self._log.internals.deadline(None)
        tail = None if self._version.deletions else await log.connection.confirmed_tail(deadline)
        # Turning the archive on starts a new epoch.
        if tail is None or tail.epoch != self._no_archive_epoch:
            if (status := (await log.archive.report_erasures(deadline)).status) is not None:
                erased = sum(each.finished for each in status.erasures)
                deletions = status.log_start, status.revision, status.finished_run, erased
                return deletions, status.trim_mark
            tail = tail or await log.connection.confirmed_tail(deadline)
            self._no_archive_epoch = tail.epoch
        return (), tail.trim_mark
