"""Recovery of a unit's store from its data folder at startup.

The journal replays its records, from which this module rebuilds the index and the unit state. A
finished journal file with a valid index file is not read at all.
"""

from __future__ import annotations

from types import ModuleType

from corfu.cluster.layout import Layout
from corfu.errors import CorruptionError, WireError
from corfu.formats import schema
from corfu.journal.format import (
    JournalError,
    JournalLostError,
    JournalRecord,
    JournalSettings,
    Location,
    RecordHeader,
    journal_name,
    journal_serial,
    record_bytes,
)
from corfu.journal.recovery import Damage, Recovered, create, recover
from corfu.ports import Disk
from corfu.storage_units.settings import UnitSettings
from corfu.types import (
    JUNK_ID,
    Digest,
    EntryId,
    Epoch,
    Offset,
    Range,
    State,
)

from . import memory
from .damage import DamageTracker
from .identity import UnitIdentity
from .incarnations import index_bounds, read_incarnations
from .index import (
    INDEX_BLOCK_OFFSETS,
    SERIAL_AT,
    STATE_MASK,
    TENTATIVE,
    EntryName,
    OffsetIndex,
    cell_location,
    pack_cell,
)
from .index_file import JunkRun, decode_index, index_name, index_serial, index_writer, is_intact
from .index_pager import BlockingIndex
from .index_pages import UNLIMITED, IndexPages
from .journal_files import FileContents
from .records import FLAG_TENTATIVE, OFFSET_KINDS, RecordKind, clip_range, range_of
from .state import UnitState
from .store import Store
from .tentative import TentativeEntry

_DATA = RecordKind.DATA.value


def journal_settings(settings: UnitSettings) -> JournalSettings:
    """Return the journal's part of a unit's settings."""
    return JournalSettings(settings.journal_file_bytes, settings.spares_wanted, OFFSET_KINDS)


def new_unit_state(identity: UnitIdentity) -> UnitState:
    """Return the state of a unit that has never been sealed."""
    return UnitState(identity.cluster, identity.unit, identity.incarnation, identity.sync)


def create_journal(disk: Disk, identity: UnitIdentity, settings: UnitSettings) -> None:
    """Durably create the first journal file of a new folder.

    Raises:
        JournalError: The folder already contains a journal.
        OSError: A disk operation failed.
    """
    unit_state = new_unit_state(identity)
    create(
        disk,
        identity.journal_identity(),
        journal_settings(settings),
        lambda: [unit_state.state_record()],
    )


def recover_store(
    disk: Disk,
    identity: UnitIdentity,
    settings: UnitSettings,
    native: ModuleType | None = None,
    *,
    paged: bool = False,
    has_lost_power: bool = False,
) -> Store:
    """Recover the unit's store from disk. Everything in the returned store is durable.

    `native` is the fast-path module, or None to use the Python fallback. With `paged`, the
    offset index stays within its limit, and the caller must handle `PagedOutError`.
    `has_lost_power` is for a folder with `--sync os`.

    Raises:
        CorruptionError: The journal cannot be used in its current state.
        OSError: A disk operation failed. Retry the recovery in a new process.
    """
    replay = Replayer(disk, identity, native, settings if paged else None)
    try:
        recovered = recover(
            disk,
            identity.journal_identity(),
            journal_settings(settings),
            replay=replay.record,
            opening=replay.opening,
            skip=replay.skip,
            clip=clip_range,
            native=native,
            has_lost_writes=has_lost_power,
        )
    except JournalLostError as error:
        raise CorruptionError(
            "journal",
            f"{error}: if each of its chains has another unit that serves, run corfu-storage "
            "format --force, and its data is rebuilt from them. Otherwise keep this folder",
        ) from error
    except JournalError as error:
        raise CorruptionError("journal", str(error)) from error
    return replay.store(recovered, settings)


class Replayer:
    """Rebuilds a unit's index and state from its journal records, oldest first."""

    def __init__(
        self,
        disk: Disk,
        identity: UnitIdentity,
        native: ModuleType | None,
        paging: UnitSettings | None = None,
    ) -> None:
        self._disk = disk
        self._identity = identity
        self._unit_state = new_unit_state(identity)
        self._unit_state.intact_incarnations = read_incarnations(disk, identity)
        self._index_bounds = index_bounds(identity, self._unit_state.intact_incarnations)
        self._native = native
        self._damage = DamageTracker()
        self._names: dict[Offset, EntryName] = {}
        self._tentative: dict[Offset, TentativeEntry] = {}
        self._confirmed: list[range] = []
        self._logs: dict[int, FileContents] = {}
        self._indexed_names: dict[Offset, tuple[int, EntryName]] = {}
        self._indexed: set[int] = set()
        self._paging = paging
        index: OffsetIndex = (native or memory).OffsetIndex(INDEX_BLOCK_OFFSETS)
        bytes_max = UNLIMITED if paging is None else paging.offset_index_bytes_max
        self._pages = IndexPages(index, self._unit_state, self._tentative.keys, bytes_max)
        self._index = BlockingIndex(self._pages, disk)
        self._pruned_names = 0

    def skip(self, serial: int) -> bool:
        """Load a finished journal file's index file. Return True if its records can be skipped."""
        name = index_name(serial)
        try:
            data = self._disk.read(name, 0, self._disk.size(name))
        except OSError:
            # The index file is missing or unreadable, so replay the journal file.
            return False
        writer = index_writer(data)
        index = decode_index(data, serial, self._identity.unit, writer)
        if index is None or writer not in self._index_bounds:
            # An intact index file is from an incarnation that may have lost writes: obsolete, but
            # not damaged.
            if not is_intact(data):
                self._damage.log(f"{name} is damaged: {journal_name(serial)} is read instead")
            return False
        if writer != self._identity.incarnation:
            index.truncate(self._index_bounds[writer])
        self._unit_state.closed_until = max(self._unit_state.closed_until, index.closed_until)
        for run in index.runs:
            self._index_junk(run)
        self._index.load(serial, index.offsets, index.cells)
        for offset, entry_name in index.names.items():
            self._indexed_names[offset] = (self._index.get(offset), entry_name)
        self._indexed.add(serial)
        self._free_memory()
        return True

    def record(self, place: Location, header: RecordHeader, body: bytes) -> None:
        """Apply one record. See `corfu.journal.recovery.Replay`."""
        offset = Offset(header.offset)
        # Checked first: nearly all records are DATA, and each one adds to the startup time.
        if header.kind == _DATA:
            self._replay_data(offset, place, header)
            return
        match RecordKind(header.kind):
            case RecordKind.JUNK:
                run, step = range_of(header)
                cell = pack_cell(State.JUNK, place)
                junk = JunkRun(run.start, run.end, step, cell)
                self._index_junk(junk)
                self._file_log(place.serial).runs.append(junk)
            case RecordKind.CONFIRMED:
                self._replay_confirmed(*range_of(header))
            case RecordKind.LOST:
                self._unit_state.add_lost(range_of(header)[0])
            case RecordKind.LAYOUT:
                self._replay_layout(place, body)
            case RecordKind.STATE:
                self._replay_state(place, body)
                self._free_memory()
            case RecordKind.SEAL | RecordKind.TRIM | RecordKind.CLOSED | RecordKind.FROZEN:
                self._replay_header_only(header)
            case RecordKind.DATA:
                raise AssertionError("DATA is handled above")

    def opening(self) -> list[JournalRecord]:
        """Return the opening records for a new journal file, from the state replayed so far."""
        return [self._unit_state.state_record()]

    def store(self, recovered: Recovered, settings: UnitSettings) -> Store:
        """Return the store, after all records have been replayed."""
        self._load_indexed_names()
        for damage in recovered.damage:
            self._record_damage(damage)
        self._record_doubt(recovered)
        unit_state = self._unit_state
        unit_state.restart()
        self._index.call(lambda: self._pages.index.drop_below(unit_state.trim_mark, 2**63))
        self._remove_stale_indexes(recovered)
        first = max(unit_state.closed_until, unit_state.trim_mark)
        names = {offset: name for offset, name in self._names.items() if offset >= first}
        named = self._damage.offsets
        # Trimmed and lost offsets are never served, so their damage would never be repaired.
        for offset in [o for o in named if o < unit_state.trim_mark or unit_state.is_lost(o)]:
            self._damage.drop(offset)
        return Store(
            recovered.journal,
            unit_state,
            self._pages,
            self._damage,
            names=names,
            tentative=self._still_tentative(),
            unindexed=self._logs,
            indexed=self._indexed,
            cache_bytes_max=settings.cache_bytes_max,
            names_loaded_max=settings.names_loaded_max,
            native=self._native,
            was_stopped_cleanly=recovered.clean,
        )

    def _file_log(self, serial: int) -> FileContents:
        log = self._logs.get(serial)
        if log is None:
            log = self._logs[serial] = FileContents()
        return log

    def _free_memory(self) -> None:
        """Page out old blocks and drop the names of closed entries. Call it once for each file."""
        if self._paging is not None:
            self._index.shrink(self._paging.journal_file_bytes)
        if len(self._indexed_names) > 2 * self._pruned_names:
            self._indexed_names = {
                offset: (cell, name)
                for offset, (cell, name) in self._indexed_names.items()
                if offset >= self._unit_state.closed_until or cell & STATE_MASK == State.DAMAGED
            }
            self._pruned_names = len(self._indexed_names)

    def _replay_data(self, offset: Offset, place: Location, header: RecordHeader) -> None:
        tentative = bool(header.flags & FLAG_TENTATIVE)
        self._index.set(offset, pack_cell(TENTATIVE if tentative else State.DATA, place))
        log = self._logs.get(place.serial) or self._file_log(place.serial)
        log.blocks.add(offset // INDEX_BLOCK_OFFSETS)
        if offset >= self._unit_state.closed_until:
            self._names[offset] = _name(header)
        if tentative:
            # Everything that recovery reads is durable before the unit starts serving.
            epoch = Epoch(header.epoch)
            self._tentative[offset] = TentativeEntry(_name(header), epoch, place.serial, -1)

    def _replay_confirmed(self, run: Range, step: int) -> None:
        start = run.start
        if self._confirmed and self._confirmed[-1].step == step:
            # Nearly every commit has such a record, so consecutive ones are kept as one range.
            last = self._confirmed[-1]
            if last.start + len(last) * step == start:
                start = Offset(self._confirmed.pop().start)
        self._confirmed.append(range(start, run.end, step))
        for number in range(run.start, run.end, step):
            cell = self._index.get(number)
            if cell & STATE_MASK == TENTATIVE:
                self._index.set(number, cell & ~STATE_MASK | State.DATA)
                self._tentative.pop(Offset(number), None)

    def _was_confirmed(self, offset: Offset) -> bool:
        return any(offset in run for run in self._confirmed)

    def _suspect_name(self, header: RecordHeader) -> EntryName | None:
        """Return the id and digest under which a damaged record is reported to others.

        Returns None for a tentative entry. Given its id and digest, a reader would accept another
        unit's copy, which may be tentative too, as the stored value.
        """
        tentative = header.flags & FLAG_TENTATIVE and not self._was_confirmed(Offset(header.offset))
        return None if tentative else _name(header)

    def _still_tentative(self) -> dict[Offset, TentativeEntry]:
        """Return the tentative entries that were not confirmed, replaced, trimmed or lost."""
        found: dict[Offset, TentativeEntry] = {}
        for offset, entry in self._tentative.items():
            if self._index.get(offset) & STATE_MASK != TENTATIVE:
                continue
            if self._unit_state.is_lost(offset):
                self._index.set(offset, 0)
            else:
                found[offset] = entry
        return found

    def _index_junk(self, run: JunkRun) -> None:
        for offset in range(run.start, run.end, run.step):
            self._index.set(offset, run.cell)

    def _replay_layout(self, place: Location, body: bytes) -> None:
        try:
            layout = schema.unpack(Layout, body)
        except WireError as error:
            raise CorruptionError(journal_name(place.serial), str(error)) from error
        self._unit_state.layout = layout
        self._pages.index.expect_step(self._unit_state.step)

    def _replay_state(self, place: Location, body: bytes) -> None:
        try:
            self._unit_state.merge_state_record(body)
        except WireError as error:
            raise CorruptionError(journal_name(place.serial), str(error)) from error
        self._pages.index.expect_step(self._unit_state.step)

    def _replay_header_only(self, header: RecordHeader) -> None:
        unit_state = self._unit_state
        if header.kind == RecordKind.SEAL and header.epoch > unit_state.sealed:
            unit_state.sealed = Epoch(header.epoch)
            unit_state.epoch_before = Epoch(header.offset)
        elif header.kind == RecordKind.TRIM:
            unit_state.trim_mark = max(unit_state.trim_mark, Offset(header.offset))
            # The trim mark is never above closed_until, which is journalled lazily.
            unit_state.closed_until = max(unit_state.closed_until, unit_state.trim_mark)
        elif header.kind == RecordKind.CLOSED:
            unit_state.closed_until = max(unit_state.closed_until, Offset(header.offset))
            # Prune now, not at the end: the names of one file of small entries take 60 MB of
            # memory.
            first = unit_state.closed_until
            self._names = {known: name for known, name in self._names.items() if known >= first}
        elif header.kind == RecordKind.FROZEN:
            unit_state.frozen = True

    def _load_indexed_names(self) -> None:
        """Adopt the entry names from the index files, except those of superseded records."""
        for offset, (cell, name) in self._indexed_names.items():
            if self._index.get(offset) != cell:
                continue
            if cell & STATE_MASK == State.DAMAGED:
                self._damage.add(offset, None if name.entry_id == JUNK_ID else name)
            elif offset >= self._unit_state.closed_until:
                self._names[offset] = name
        self._indexed_names.clear()

    def _record_damage(self, damage: Damage) -> None:
        """Record a bad record that precedes a mark: it was durable, and maybe acknowledged."""
        serial = journal_serial(damage.file)
        assert serial is not None
        header = damage.header
        if header is None:
            # The record may belong to any offset that appears EMPTY.
            self._damage.log(
                f"{damage.file} is damaged at byte {damage.position}: "
                "the affected offsets are unknown, "
                "and need another copy; check the disk"
            )
            self._damage.unknown = True
            self._damage.serials.add(serial)
            return
        if header.kind != RecordKind.DATA:
            self._salvage_header(header)
            return
        place = Location(serial, damage.position, record_bytes(header.body_bytes))
        known = self._index.get(header.offset)
        if known and _is_after(known, place):
            # A later intact record has repaired it.
            return
        offset = Offset(header.offset)
        if offset < self._unit_state.trim_mark or self._unit_state.is_lost(offset):
            # The offset is no longer served, and its damage would be reported forever.
            return
        self._damage.log(
            f"{damage.file} is damaged at byte {damage.position}: "
            f"the entry at offset {offset} fails its digest, "
            "and needs another copy; check the disk if this repeats"
        )
        self._index.set(offset, pack_cell(State.DAMAGED, place))
        self._file_log(serial).blocks.add(offset // INDEX_BLOCK_OFFSETS)
        self._names.pop(offset, None)
        self._damage.add(offset, self._suspect_name(header))

    def _record_doubt(self, recovered: Recovered) -> None:
        """Record missing files, and bad records after the last mark, which are in doubt."""
        damage = self._damage
        damage.unknown = damage.unknown or recovered.doubt.unknown or bool(recovered.missing)
        damage.missing = recovered.missing
        for torn in recovered.torn:
            damage.log(
                f"{torn.file} is torn at byte {torn.position}: the last record is incomplete"
            )
        for serial in recovered.missing:
            damage.log(
                f"{journal_name(serial)} is missing: the affected offsets are unknown, "
                "and need another copy; find out what deleted it"
            )
        for header in recovered.doubt.named:
            if header.kind != RecordKind.DATA:
                self._salvage_header(header)
            elif not self._index.get(header.offset):
                # Only without an intact record of the offset, which would settle it.
                damage.add(Offset(header.offset), self._suspect_name(header))
                damage.doubtful.add(Offset(header.offset))

    def _salvage_header(self, header: RecordHeader) -> None:
        """Apply the header of a LAYOUT or STATE record whose body is damaged.

        The body needs no repair, because the unit serves nothing until the next epoch's layout is
        installed.
        """
        unit_state = self._unit_state
        unit_state.sealed = max(unit_state.sealed, Epoch(header.epoch))
        if header.kind == RecordKind.STATE:
            unit_state.trim_mark = max(unit_state.trim_mark, Offset(header.offset))
            unit_state.closed_until = max(unit_state.closed_until, unit_state.trim_mark)

    def _remove_stale_indexes(self, recovered: Recovered) -> None:
        live = set(recovered.journal.live)
        for name in self._disk.names():
            serial = index_serial(name)
            if serial is not None and (serial not in live or serial not in self._indexed):
                self._disk.remove(name)


def _name(header: RecordHeader) -> EntryName:
    return EntryName(EntryId(header.entry_id), Digest(header.body_digest), header.body_bytes)


def _is_after(cell: int, place: Location) -> bool:
    return (cell >> SERIAL_AT, cell_location(cell).position) > (place.serial, place.position)
