"""Storage of an embedded log: a storage unit's store, used as a chain of length one.

There is one epoch and one writer. Offsets are assigned in journal order without gaps, and each is
decided as soon as it is assigned, so the store's `closed_until` is always the next offset. A lower
offset without a valid record is reported as lost and is never reused.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from types import ModuleType

from corfu.embedded.group_file import StoredGroup
from corfu.embedded.manifest import LocalManifest
from corfu.embedded.names import StoredNames
from corfu.embedded.segment import LocalSegment
from corfu.journal.format import (
    SECTOR_BYTES,
    DamagedRecordError,
    JournalFullError,
    JournalIdentity,
    Location,
    RecordHeader,
    journal_name,
    journal_serial,
    record_bytes,
)
from corfu.journal.planner import Journal
from corfu.journal.recovery import Damage, Recovered
from corfu.ports import Disk, DiskOperation
from corfu.runtime.loggers import LOG
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitIdentity
from corfu.storage_units.storage.index import (
    FILE_BYTES_MAX,
    INDEX_BLOCK_OFFSETS,
    SERIAL_AT,
    cell_length,
    cell_limit,
    cell_location,
    entry_digest,
    pack_cell,
)
from corfu.storage_units.storage.records import RecordKind
from corfu.storage_units.storage.recovery import Replayer
from corfu.storage_units.storage.store import Store
from corfu.storage_units.storage.stream_index import PostingIndex
from corfu.types import JUNK_ID, Epoch, Offset, State, SyncMode, UnitId

KIND_STATE = RecordKind.JUNK.value
"""Kind of the state record of version 1. An embedded log never has junk records."""

STATE = struct.Struct(">QQQ")
"""Body of that record: trim mark, next offset, and end of the reserved offsets."""

_DATA = RecordKind.DATA.value
_EPOCH = Epoch(0)

_RESERVE = 256
"""Offsets reserved ahead. After unidentifiable damage, this many may be reported lost."""

_GROWTH_BYTES = 32
"""Bytes by which the state record may grow as its numbers get larger."""

_RUN_OFFSETS_MAX = 8192
"""Most offsets covered by one read."""

_GAP_BYTES_MAX = 32 << 10
"""Unwanted entries of up to this size are read too, which is cheaper than a second read."""


class LocalReplayer(Replayer):
    """Rebuilds an embedded log's store from the records that recovery finds, oldest first.

    Offsets increase along the journal. Unidentifiable damage before a valid record that shows the
    next offset is therefore just a gap of lost offsets. Damage after the last such record may hide
    an acknowledged entry at any reserved offset, so none of those is reused.
    """

    def __init__(self, disk: Disk, identity: JournalIdentity, native: ModuleType | None) -> None:
        """`native` is the fast-path module, or None."""
        unit, sync = UnitId(identity.owner_id), SyncMode.ALWAYS
        unit_identity = UnitIdentity(
            identity.cluster, unit, identity.incarnation, (), sync, "", clean=True
        )
        super().__init__(disk, unit_identity, native)
        # Every folder has these offsets reserved from the start.
        self._unit_state.window_end = Offset(_RESERVE)
        self.unindexable: dict[Offset, Location] = {}
        """Entries of version 1 at positions that the index cannot hold; see `FILE_BYTES_MAX`."""
        self._last_progress_at = (0, 0)
        """Serial and position of the last record that shows how far offsets were assigned."""
        self._next = Offset(0)
        self._unknown = False

    def skip(self, serial: int) -> bool:
        """See `Replayer`."""
        skipped = super().skip(serial)
        if skipped:
            self._last_progress_at = (serial + 1, 0)
        return skipped

    def record(self, place: Location, header: RecordHeader, body: bytes) -> None:
        """See `Replayer`."""
        if header.kind == _DATA:
            self._replay_data(Offset(header.offset), place, header)
        elif header.kind == KIND_STATE:
            self._replay_version_1_state(body)
        else:
            super().record(place, header, body)
            if header.kind == RecordKind.TRIM:
                return
        self._last_progress_at = place.serial, place.position

    def local_store(self, recovered: Recovered, file_bytes: int) -> LocalStore:
        """Return the store, after all records have been replayed."""
        store = self.store(recovered, UnitSettings(cache_bytes_max=0))
        unit_state = store.unit_state
        next_ = max(self._next, store.local_tail, unit_state.closed_until)
        if self._unknown:
            next_ = max(next_, Offset(unit_state.window_end + _RESERVE))
        unit_state.closed_until = next_
        return LocalStore(store, self._disk, self._native, file_bytes)

    # Records that an embedded log handles differently from a storage unit.

    def _replay_data(self, offset: Offset, place: Location, header: RecordHeader) -> None:
        if place.position >= FILE_BYTES_MAX:
            self.unindexable[offset] = place
            self._next = Offset(offset + 1)
            return
        self._index.set(offset, pack_cell(State.DATA, place))
        log = self._logs.get(place.serial) or self._file_log(place.serial)
        log.blocks.add(offset // INDEX_BLOCK_OFFSETS)

    def _replay_version_1_state(self, body: bytes) -> None:
        unit_state = self._unit_state
        trim_mark, next_, reserved = map(Offset, STATE.unpack(body))
        unit_state.trim_mark = max(unit_state.trim_mark, trim_mark)
        unit_state.closed_until = max(unit_state.closed_until, next_)
        unit_state.window_end = max(unit_state.window_end, reserved)

    def _record_damage(self, damage: Damage) -> None:
        header = damage.header
        if header is not None and header.kind == _DATA:
            self._next = max(self._next, Offset(header.offset + 1))
            return
        if header is not None:
            self._salvage_header(header)
        if (journal_serial(damage.file) or 0, damage.position) > self._last_progress_at:
            # This includes a damaged state record, which may have been the only evidence of offsets
            # that were reported lost.
            self._unknown = True

    def _record_doubt(self, recovered: Recovered) -> None:
        # There is no other unit to ask whether a record in doubt was acknowledged, so it is treated
        # as lost, never as unwritten.
        doubt = recovered.doubt
        self._unknown = self._unknown or doubt.unknown
        for header in doubt.named:
            if header.kind == _DATA:
                self._next = max(self._next, Offset(header.offset + 1))
            else:
                self._salvage_header(header)
                self._unknown = True


class LocalStore:
    """Assigns offsets and appends journal records, which take effect when committed."""

    def __init__(
        self, store: Store, disk: Disk, native: ModuleType | None, file_bytes: int
    ) -> None:
        self._store = store
        self.file_bytes = file_bytes
        self.free_bytes = disk.free_bytes
        self.stream_index = PostingIndex(store, UnitSettings(), LOG.warning, native)
        self.stream_index.open(disk)
        self.streams = StoredNames({}, {})
        """The streams that the folder had when it was opened."""
        self.groups: dict[str, StoredGroup] = {}
        """The consumer groups that the folder had when it was opened."""
        self.manifest = LocalManifest()
        self.segments: list[LocalSegment] = []
        """The manifest and the segments that the folder had when it was opened."""
        self.upgrade: Sequence[DiskOperation] = ()
        """The operations that must precede the first change of the manifest."""
        self.cleans_by_default = True
        """Whether tables are compacted although the manifest has never changed."""
        self.has_reserve = False
        """Whether the folder had the file of a `DiskReserve`."""
        self.durable_until = self.next
        """The entries below this offset are durable."""
        self._reserved_durable = store.unit_state.window_end
        self._freed_at_serial = store.journal.serial

    @property
    def journal(self) -> Journal:
        """The journal this store appends to."""
        return self._store.journal

    @property
    def trim_mark(self) -> Offset:
        """Offsets below this have been trimmed, or moved to segments."""
        return self._store.unit_state.trim_mark

    @property
    def log_start(self) -> Offset:
        """The log's trim mark. Use this only before the first change of the folder."""
        # Only a trim of the log takes the journal's mark beyond that of a durable manifest.
        is_trimmed = self.trim_mark > self.manifest.journal_start
        return self.trim_mark if is_trimmed else self.manifest.log_start

    @property
    def next(self) -> Offset:
        """The offset of the next entry."""
        return self._store.unit_state.closed_until

    # Appending.

    def has_state_room(self) -> bool:
        """Return True if the journal has room for a state record."""
        needed = len(self._store.unit_state.state_record().body) + _GROWTH_BYTES
        return self._store.has_room(needed, reserve=True)

    def append_state(self) -> None:
        """Append a state record that reserves more offsets.

        Raises:
            JournalFullError: There is no room. Nothing was changed.
        """
        if not self.has_state_room():
            raise JournalFullError("no spare journal file")
        unit_state = self._store.unit_state
        unit_state.window_end = Offset(max(unit_state.window_end, self.next + _RESERVE))
        self._store.put_other(unit_state.state_record())

    @property
    def needs_reservation(self) -> bool:
        """Whether reserved offsets are running out, so that a state record is due."""
        return self._store.unit_state.window_end - self.next < _RESERVE // 2

    def entry_room(self, wanted: int) -> int:
        """Return the size of the largest entry that can be appended now, up to `wanted`.

        One journal file is kept in reserve for trims.
        """
        if self.next >= self._reserved_durable:
            return 0
        journal = self._store.journal
        # Recovery may rewrite the entry into a file with larger opening and state records.
        overhead = record_bytes(2 * SECTOR_BYTES)
        if journal.fits(wanted + overhead, reserve=False):
            # The common case.
            return wanted
        return max(0, min(journal.room(reserve=False), journal.record_bytes_max()) - overhead)

    def append(self, entry: bytes) -> Offset:
        """Assign the next offset to an entry and append it to the journal.

        Raises:
            JournalFullError: There is no room. Nothing was appended.
        """
        store, offset = self._store, self.next
        if offset >= self._reserved_durable:
            raise JournalFullError("no offset is reserved")
        if not store.has_room(len(entry), reserve=True):
            raise JournalFullError("no spare journal file")
        # Advance first: if the entry starts a new file, that file's opening must count it.
        store.unit_state.closed_until = Offset(offset + 1)
        store.put_data(offset, _EPOCH, JUNK_ID, entry_digest(entry), entry)
        return offset

    def rewrite(self, offset: Offset, entry: bytes) -> None:
        """Append an entry again under its existing offset."""
        self._store.put_data(offset, _EPOCH, JUNK_ID, entry_digest(entry), entry)

    def committed(self) -> None:
        """Record that everything appended so far is durable."""
        store = self._store
        self._reserved_durable = store.unit_state.window_end
        self.durable_until = self.next
        store.release_committed()
        store.fresh.clear()
        store.files.drain_finished()

    # Trimming and file maintenance.

    def trim(self, mark: Offset) -> None:
        """Raise the trim mark. The caller then commits, and calls `free` while `freeing`.

        Raises:
            JournalFullError: There is no room. Nothing was changed.
        """
        if not self._store.has_trim_room():
            raise JournalFullError("no spare journal file")
        self._store.raise_marks(mark, self.next)

    @property
    def freeing(self) -> bool:
        """Whether `free` has more work to do."""
        return self._store.reclaiming or self._freed_at_serial != self.journal.serial

    def free(self) -> None:
        """Release journal files that hold no entry above the durable trim mark.

        Works for a few milliseconds, and may leave the rest for the next call.
        """
        self._freed_at_serial = self.journal.serial
        self._store.reclaim()

    def next_index(self) -> tuple[int, tuple[DiskOperation, ...]] | None:
        """See `JournalFiles.next_index`. Call only when everything appended is durable.

        An index file records how far offsets were assigned. If it survived a crash that the entries
        did not, offsets that were never acknowledged would be reported lost.
        """
        work = self._store.files.next_index()
        return None if work is None else (work[0], tuple(work[1]))

    def index_done(self, serial: int, error: OSError | None) -> None:
        """See `JournalFiles.index_done`."""
        self._store.files.index_done(serial, error)

    # Reading.

    def holds(self, offset: Offset) -> bool:
        """Return True if the index has an entry at `offset`. The entry may be damaged."""
        return offset >= self.trim_mark and bool(self._store.index.get(offset))

    def first_file(self, offsets: range) -> tuple[int, Offset, int]:
        """Return the serial of a range's first file, the range's end in it, and about its bytes."""
        serial = size = 0
        for offset in offsets:
            if cell := self._store.index.get(offset):
                serial = serial or cell >> SERIAL_AT
                if cell >> SERIAL_AT != serial:
                    return serial, Offset(offset), size
                size += cell_length(cell)
        return serial, Offset(offsets.stop), size

    def run(self, offsets: Sequence[int], bytes_max: int) -> list[int]:
        """Return the index cells of as many of these ascending offsets as one disk read covers.

        There is at least one cell. A lost offset has the cell 0.
        """
        get = self._store.index.get
        cells: list[int] = []
        first = limit = last = previous = 0
        for offset in offsets[:_RUN_OFFSETS_MAX]:
            if cell := get(offset):
                if not first:
                    first, limit = cell, cell_limit(cell, bytes_max)
                elif not first <= cell < limit or (
                    offset > previous + 1
                    and cell >= cell_limit(last, cell_length(last) + _GAP_BYTES_MAX)
                ):
                    break
                last, previous = cell, offset
            cells.append(cell)
        return cells

    def place(self, cells: list[int]) -> tuple[str, int, int] | None:
        """Return the file name, position and length to read for cells; None if all are lost."""
        found = [cell for cell in cells if cell]
        if not found:
            return None
        first, last = cell_location(found[0]), cell_location(found[-1])
        length = last.position + last.length - first.position
        return journal_name(first.serial), first.position, length

    def entry(self, offset: Offset, cell: int, data: memoryview, start: int) -> bytes | None:
        """Extract the entry at `offset` from `data`, which was read at file position `start`.

        Returns None if the entry is lost. A damaged entry is lost too, as there is no other copy.
        """
        if not cell:
            return None
        place = cell_location(cell)
        at = place.position - start
        try:
            header, body = self._store.journal.parse_prefix(
                place.serial, place.position, data[at : at + place.length]
            )
        except DamagedRecordError:
            return None
        return bytes(body) if header.offset == offset else None


__all__ = ["KIND_STATE", "STATE", "LocalReplayer", "LocalStore"]
