"""Writes the folder of an embedded log in format version 1."""

from __future__ import annotations

import struct
from dataclasses import dataclass

import xxhash

from corfu.errors import UsageError
from corfu.journal.execute import execute_all
from corfu.journal.format import JournalIdentity, JournalRecord, JournalSettings
from corfu.journal.planner import Journal, replace_file
from corfu.journal.recovery import allocate_spares, create
from corfu.ports import Disk
from corfu.types import JUNK_ID, ClusterId, Incarnation

ENTRY, STATE = 1, 2
RESERVE = 256


def write_identity(disk: Disk, cluster: bytes, incarnation: bytes, *, formatted: bool) -> None:
    fields = struct.pack(">8sHB5x8s16s", b"CORFULOG", 1, formatted, cluster, incarnation)
    digest = struct.pack(">Q", xxhash.xxh3_64_intdigest(fields))
    execute_all(disk, replace_file("identity", fields + digest))


@dataclass(slots=True)
class FirstLocalLog:
    """An embedded log as release 0.1 writes it."""

    disk: Disk
    trim_mark: int = 0
    next: int = 0
    reserved: int = RESERVE
    _journal: Journal | None = None

    @classmethod
    def fresh(cls, disk: Disk, incarnation: bytes, settings: JournalSettings) -> FirstLocalLog:
        if disk.names():
            raise UsageError("the folder is in use")
        log = cls(disk)
        cluster = incarnation[:8]
        write_identity(disk, cluster, incarnation, formatted=False)
        identity = JournalIdentity(ClusterId(cluster), 3, 0, Incarnation(incarnation))
        log._journal = create(disk, identity, settings, lambda: [log._state()])
        write_identity(disk, cluster, incarnation, formatted=True)
        return log

    def append(self, *entries: bytes) -> list[int]:
        """Append entries by one commit; returns their offsets."""
        journal = self._journal
        assert journal is not None
        allocate_spares(self.disk, journal)
        if self.reserved - self.next < RESERVE // 2:
            self.reserved = self.next + RESERVE
            journal.append(self._state())
        first = self.next
        for entry in entries:
            journal.append(JournalRecord(ENTRY, 0, self.next, 0, JUNK_ID, entry))
            self.next += 1
        self._commit(journal)
        return list(range(first, self.next))

    def trim(self, mark: int) -> None:
        """Raise the trim mark."""
        assert self._journal is not None
        self.trim_mark = mark
        self._journal.append(self._state())
        self._commit(self._journal)

    def mark(self) -> None:
        """Write a mark, as an idle process does."""
        assert self._journal is not None
        execute_all(self.disk, self._journal.mark())
        self._journal.committed()

    def _commit(self, journal: Journal) -> None:
        execute_all(self.disk, journal.cut())
        journal.committed()

    def _state(self) -> JournalRecord:
        body = struct.pack(">QQQ", self.trim_mark, self.next, self.reserved)
        return JournalRecord(STATE, 0, 0, 0, JUNK_ID, body)
