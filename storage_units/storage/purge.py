"""Removal of trimmed entries from a unit's folder, after an erasure. No I/O."""

from __future__ import annotations

from corfu.messages import PurgeStage
from corfu.types import Offset

from .store import Store


class JournalPurge:
    """Replaces the journal files that may hold trimmed entries (rule `purge-asks-every-folder`).

    The progress is not stored. After a restart, the next request begins again.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._trim_mark = -1
        """The trim mark when the last purge began. No entry below it was stored afterwards."""

    def request(self, until: Offset) -> PurgeStage:
        """Begin to purge the entries below `until` once they are trimmed. Return the progress."""
        journal, trim_mark = self._store.journal, self._store.unit_state.trim_mark
        if self._trim_mark < until <= trim_mark:
            self._trim_mark = trim_mark
            journal.begin_purge()
        self.advance()
        if until <= self._trim_mark and journal.is_purged:
            return PurgeStage.DONE
        return PurgeStage.WAITING if journal.spare_refused is None else PurgeStage.DISK_FULL

    def advance(self) -> None:
        """Continue a purge, even if its client has gone."""
        if self._store.journal.advance_purge():
            self._store.appended = True
            self._store.unpin_files()
