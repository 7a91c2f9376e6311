"""The newest backup that was reported to this replica, for monitoring. No I/O.

A backup reports to every replica, and each keeps the report in a file of its own. Nothing is
replicated, because a new Paxos command would lock out older replicas for the sake of a metric.
"""

from __future__ import annotations

from corfu.messages import BackupReported, ReportBackup
from corfu.sequencer.events import BackupChanged, PendingEffects
from corfu.sequencer.paxos.storage import LastBackup
from corfu.types import Address


class BackupHandler:
    """Handles `ReportBackup`. Times are on the process's clock."""

    def __init__(self, outbox: PendingEffects) -> None:
        self._out = outbox
        self._last: LastBackup | None = None

    def on_report(self, message: ReportBackup, sender: Address, now: float) -> None:
        """Record a backup, unless one that is newer or reaches further was reported."""
        new, old = LastBackup(message.offset, now - message.age_ms / 1000), self._last
        if old is None or (new.offset, new.time) > (old.offset, old.time):
            self._last = new
            self._out.notify(BackupChanged())
        self._out.send(sender, BackupReported(message.request), ordered=False)

    def counts(self, now: float) -> dict[str, int]:
        """Return the counters for `GetCounts`. There are none before the first report."""
        if (last := self._last) is None:
            return {}
        return {"backup_age_s": max(0, int(now - last.time)), "backup_offset": last.offset}

    def restore(self, stored: LastBackup | None, began: float) -> None:
        """Load a stored report. `began` is the Unix epoch on this process's clock."""
        self._last = None if stored is None else LastBackup(stored.offset, began + stored.time)

    def export(self, began: float) -> LastBackup:
        """Return the report to store. `began` is the Unix epoch on this process's clock."""
        assert self._last is not None
        return LastBackup(self._last.offset, self._last.time - began)
