"""A journal on a simulated disk, with helpers to write records and collect recovered ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import ClassVar

from msgspec.structs import replace

from corfu.journal.execute import execute_all
from corfu.journal.format import (
    JournalIdentity,
    JournalRecord,
    JournalSettings,
    Location,
    RecordHeader,
)
from corfu.journal.planner import Journal
from corfu.journal.recovery import Recovered, create, recover
from corfu.types import ClusterId, Incarnation
from tests.unit.corfu.disk_faults import CrashingDisk, durable_copy

IDENTITY = JournalIdentity(ClusterId(b"cluster1"), 1, 7, Incarnation(b"incarnation-0001"))
SETTINGS = JournalSettings(file_bytes=4096, spares_wanted=2, offset_kinds=frozenset({1}))
DATA, STATE = 1, 2


def data_record(offset: int, size: int = 100) -> JournalRecord:
    body = bytes((offset * 7 + i) % 256 for i in range(size))
    return JournalRecord(DATA, offset % 5, offset, 4, offset.to_bytes(16, "big"), body)


@dataclass(slots=True)
class RecoveryResult:
    """Records replayed by a recovery, by offset and in order, and the opening records."""

    recovered: Recovered
    records: dict[int, JournalRecord]
    places: dict[int, Location]
    openings: int
    skip_asked: list[int]

    @property
    def journal(self) -> Journal:
        return self.recovered.journal


@dataclass(slots=True)
class Folder:
    native: ClassVar[ModuleType | None] = None
    disk: CrashingDisk = field(default_factory=CrashingDisk)
    identity: JournalIdentity = IDENTITY
    settings: JournalSettings = SETTINGS
    opening_bytes: int = 11

    def opening(self) -> Sequence[JournalRecord]:
        return [JournalRecord(STATE, 0, 0, 0, bytes(16), bytes(self.opening_bytes))]

    def create(self) -> Journal:
        return create(self.disk, self.identity, self.settings, self.opening, self.native)

    def commit(self, journal: Journal, *records: JournalRecord) -> list[Location]:
        places = [journal.append(record) for record in records]
        operations = journal.cut()
        execute_all(self.disk, operations)
        if operations:
            journal.committed()
        return places

    def mark(self, journal: Journal, *, clean: bool = False) -> None:
        execute_all(self.disk, journal.mark(clean=clean))
        journal.committed()

    def spare(self, journal: Journal) -> None:
        operations = journal.spare_wanted()
        if operations is not None:
            execute_all(self.disk, operations)
            journal.spare_ready()

    def recover(
        self, skip: Callable[[int], bool] = lambda serial: False, *, has_lost_writes: bool = False
    ) -> RecoveryResult:
        records: dict[int, JournalRecord] = {}
        places: dict[int, Location] = {}
        openings = 0
        asked: list[int] = []

        def replay(place: Location, header: RecordHeader, body: bytes) -> None:
            nonlocal openings
            if header.kind == STATE:
                openings += 1
                return
            assert header.offset not in records, "replayed twice"
            records[header.offset] = JournalRecord(
                header.kind, header.flags, header.offset, header.epoch, header.entry_id, body
            )
            places[header.offset] = place

        def asked_skip(serial: int) -> bool:
            asked.append(serial)
            return skip(serial)

        recovered = recover(
            self.disk,
            self.identity,
            self.settings,
            replay=replay,
            opening=self.opening,
            skip=asked_skip,
            native=self.native,
            has_lost_writes=has_lost_writes,
        )
        return RecoveryResult(recovered, records, places, openings, asked)

    def copy_and_recover(self) -> RecoveryResult:
        """Recover a copy of the folder, so that the current journal stays usable."""
        return Folder(durable_copy(self.disk), self.identity, self.settings).recover()

    def as_incarnation(
        self, incarnation: bytes, earlier: Mapping[Incarnation, int | None]
    ) -> Folder:
        identity = replace(
            self.identity, incarnation=Incarnation(incarnation), incarnations=earlier
        )
        return Folder(self.disk, identity, self.settings)
