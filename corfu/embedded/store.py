"""What an embedded log holds: the store of a storage unit that is a chain of one.

There is one epoch, nobody above or below, and one process that appends. So offsets are given in the
order of the journal and without gap, and each is decided once it is given: `closed_until` of the
store is always the next offset. An offset below it that has no sound record is lost: it is reported
as lost, and its place never given to another entry.
"""

from __future__ import annotations

import struct
from types import ModuleType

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
from corfu.storage_units.index import (
    FILE_BYTES_MAX,
    INDEX_BLOCK_OFFSETS,
    cell_limit,
    cell_place,
    entry_digest,
    pack_cell,
)
from corfu.storage_units.recovery import Replayer, UnitIdentity
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.standing import RecordKind
from corfu.storage_units.store import Store
from corfu.types import JUNK_ID, Epoch, Offset, State, StreamId, SyncMode, UnitId

KIND_STATE = RecordKind.JUNK.value
"""What version 1 had instead of a unit's small state. An embedded log never has junk."""

STATE = struct.Struct(">QQQ")
"""Its body: trim mark, next offset, and below which offsets are reserved."""

_DATA = RecordKind.DATA.value
_EPOCH = Epoch(0)

_RESERVE = 256
"""Offsets reserved ahead. After damage that nobody can name, so many may be called lost."""

_GROWTH_BYTES = 32
"""So much longer the small state may be when it is written next: its numbers grow."""

_RUN_OFFSETS_MAX = 8192
"""Offsets looked at for one read."""


class LocalReplayer(Replayer):
    """Takes what recovery finds in the folder of an embedded log, oldest first.

    Offsets rise along the journal. So what is bad and cannot be named, but lies before a sound
    record that tells how far they had been given, is a gap below that, hence lost. What lies behind
    the last such record may have been acknowledged at any offset reserved; none is given again.
    """

    def __init__(self, disk: Disk, identity: JournalIdentity, native: ModuleType | None) -> None:
        """Make one for the folder of `identity`; `native` is the compiled module."""
        unit, sync = UnitId(identity.owner_id), SyncMode.ALWAYS
        unit_identity = UnitIdentity(
            identity.cluster, unit, identity.incarnation, (), sync, "", clean=True
        )
        super().__init__(disk, unit_identity, native)
        # In every folder, from its first record on.
        self._standing.window_end = Offset(_RESERVE)
        self.unindexable: dict[Offset, Location] = {}
        """Entries of version 1 that lie where no cell can point; see `FILE_BYTES_MAX`."""
        self._last_progress_at = (0, 0)
        """Where the last record stands that tells how far offsets had been given."""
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
            self._take_data(Offset(header.offset), place, header)
        elif header.kind == KIND_STATE:
            self._take_state(body)
        else:
            super().record(place, header, body)
            if header.kind == RecordKind.TRIM:
                return
        self._last_progress_at = place.serial, place.position

    def local_store(self, recovered: Recovered) -> LocalStore:
        """Return the store, once all records were taken."""
        store = self.store(recovered, UnitSettings(cache_bytes_max=0))
        standing = store.standing
        next_ = max(self._next, store.local_tail, standing.closed_until)
        if self._unknown:
            next_ = max(next_, Offset(standing.window_end + _RESERVE))
        standing.closed_until = next_
        return LocalStore(store)

    # What of a record a log of its own has other use for than a unit.

    def _take_data(self, offset: Offset, place: Location, header: RecordHeader) -> None:
        if place.position >= FILE_BYTES_MAX:
            self.unindexable[offset] = place
            self._next = Offset(offset + 1)
            return
        self._index.set(offset, pack_cell(State.DATA, place))
        log = self._logs.get(place.serial) or self._log(place.serial)
        log.blocks.add(offset // INDEX_BLOCK_OFFSETS)

    def _take_state(self, body: bytes) -> None:
        standing = self._standing
        trim_mark, next_, reserved = map(Offset, STATE.unpack(body))
        standing.trim_mark = max(standing.trim_mark, trim_mark)
        standing.closed_until = max(standing.closed_until, next_)
        standing.window_end = max(standing.window_end, reserved)

    def _take_damage(self, damage: Damage) -> None:
        header = damage.header
        if header is not None and header.kind == _DATA:
            self._next = max(self._next, Offset(header.offset + 1))
            return
        if header is not None:
            self._take_headline(header)
        if (journal_serial(damage.file) or 0, damage.position) > self._last_progress_at:
            # Also a small state: it may have been the only one to tell of offsets that were called
            # lost.
            self._unknown = True

    def _take_doubt(self, recovered: Recovered) -> None:
        # Nobody else can tell whether what is in doubt was acknowledged. So it is called lost,
        # never unwritten.
        doubt = recovered.doubt
        self._unknown = self._unknown or doubt.unknown
        for header in doubt.named:
            if header.kind == _DATA:
                self._next = max(self._next, Offset(header.offset + 1))
            else:
                self._take_headline(header)
                self._unknown = True


class LocalStore:
    """Gives offsets and plans journal records. What is appended counts when it is committed."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.streams: dict[str, StreamId] = {}
        """Those that the folder had when it was opened."""
        self._reserved_durable = store.standing.window_end

    @property
    def journal(self) -> Journal:
        """The journal this store appends to."""
        return self._store.journal

    @property
    def trim_mark(self) -> Offset:
        """Offsets below it were given up."""
        return self._store.standing.trim_mark

    @property
    def next(self) -> Offset:
        """The offset of the next entry."""
        return self._store.standing.closed_until

    # Appending.

    def has_state_room(self) -> bool:
        """Tell whether the small state can be appended to the journal as it is."""
        needed = len(self._store.standing.opening().body) + _GROWTH_BYTES
        return self._store.has_room(needed, reserve=True)

    def append_state(self) -> None:
        """Append the small state, with offsets reserved ahead.

        Raises:
            JournalFullError: There is no room; nothing was changed.
        """
        if not self.has_state_room():
            raise JournalFullError("no spare journal file")
        standing = self._store.standing
        standing.window_end = Offset(max(standing.window_end, self.next + _RESERVE))
        self._store.put_other(standing.opening())

    @property
    def needs_reservation(self) -> bool:
        """The offsets reserved run out: append the state with the next entries."""
        return self._store.standing.window_end - self.next < _RESERVE // 2

    def entry_room(self, wanted: int) -> int:
        """Return how large an entry may be appended now, at most `wanted` bytes.

        One journal file is kept for trims.
        """
        if self.next >= self._reserved_durable:
            return 0
        journal = self._store.journal
        # A restart writes the entry again, perhaps into a file that has more to say of others.
        overhead = record_bytes(2 * SECTOR_BYTES)
        if journal.fits(wanted + overhead, reserve=False):
            # As nearly always.
            return wanted
        return max(0, min(journal.room(reserve=False), journal.record_bytes_max()) - overhead)

    def append(self, entry: bytes) -> Offset:
        """Give an entry its offset and append it to the journal.

        Raises:
            JournalFullError: There is no room; nothing was appended.
        """
        store, offset = self._store, self.next
        if offset >= self._reserved_durable:
            raise JournalFullError("no offset is reserved")
        if not store.has_room(len(entry), reserve=True):
            raise JournalFullError("no spare journal file")
        # Before: a journal file that begins with this entry must not say that it is still to come.
        store.standing.closed_until = Offset(offset + 1)
        store.put_data(offset, _EPOCH, JUNK_ID, entry_digest(entry), entry)
        return offset

    def rewrite(self, offset: Offset, entry: bytes) -> None:
        """Append an entry that has its offset already."""
        self._store.put_data(offset, _EPOCH, JUNK_ID, entry_digest(entry), entry)

    def committed(self) -> None:
        """Note that all that was appended is durable."""
        store = self._store
        self._reserved_durable = store.standing.window_end
        store.settle()
        store.fresh.clear()
        store.files.drain_finished()

    # Trimming, and the files.

    def trim(self, mark: Offset) -> None:
        """Raise the trim mark; the caller commits, and then calls `free` until it is done.

        Raises:
            JournalFullError: There is no room; nothing was changed.
        """
        if not self._store.has_mark_room():
            raise JournalFullError("no spare journal file")
        self._store.raise_marks(mark, self.next)

    @property
    def freeing(self) -> bool:
        """There is more for `free` to do."""
        return self._store.reclaiming

    def free(self) -> None:
        """Release journal files in which no entry is left above the durable trim mark.

        Does some milliseconds of work, and may leave the rest for the next call.
        """
        self._store.reclaim()

    def next_index(self) -> tuple[int, tuple[DiskOperation, ...]] | None:
        """See `Store.next_index`. To be called when all that was appended is durable.

        An index file says how far offsets were given, and outlives a crash: it would call lost what
        nobody was told of.
        """
        work = self._store.next_index()
        return None if work is None else (work[0], tuple(work[1]))

    def index_done(self, serial: int, error: OSError | None) -> None:
        """See `Store.index_done`."""
        self._store.index_done(serial, error)

    # Reading.

    def holds(self, offset: Offset) -> bool:
        """Tell whether an entry is there; it may turn out to be damaged."""
        return offset >= self.trim_mark and bool(self._store.index.get(offset))

    def run(self, start: Offset, end: Offset, bytes_max: int) -> list[int]:
        """Return the cells of offsets from `start` on that one read of the disk covers.

        That is at least one, and none from `end` on. The cell of a lost offset is 0.
        """
        get = self._store.index.get
        cells: list[int] = []
        first = limit = 0
        for offset in range(start, min(end, start + _RUN_OFFSETS_MAX)):
            cell = get(offset)
            if cell and not first:
                first, limit = cell, cell_limit(cell, bytes_max)
            elif cell and not first <= cell < limit:
                break
            cells.append(cell)
        return cells

    def place(self, cells: list[int]) -> tuple[str, int, int] | None:
        """Return (file name, position, length) of what a run points at; None: all is lost."""
        found = [cell for cell in cells if cell]
        if not found:
            return None
        first, last = cell_place(found[0]), cell_place(found[-1])
        length = last.position + last.length - first.position
        return journal_name(first.serial), first.position, length

    def entry(self, offset: Offset, cell: int, data: memoryview, start: int) -> bytes | None:
        """Return the entry at an offset out of bytes of its file from `start` on.

        None if it is lost: found damaged just now, too, for there is no other copy.
        """
        if not cell:
            return None
        place = cell_place(cell)
        at = place.position - start
        try:
            header, body = self._store.journal.parse_prefix(
                place.serial, place.position, data[at : at + place.length]
            )
        except DamagedRecordError:
            return None
        return bytes(body) if header.offset == offset else None


__all__ = ["KIND_STATE", "STATE", "LocalReplayer", "LocalStore"]
