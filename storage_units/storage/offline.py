"""The store of a unit that does not serve, for disaster recovery. It calls the `Disk` directly."""

from __future__ import annotations

from collections.abc import Iterable
from types import ModuleType

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.journal.execute import execute_all
from corfu.journal.format import (
    SECTOR_BYTES,
    DamagedRecordError,
    decode_file_header,
    journal_name,
    journal_serial,
    spare_number,
)
from corfu.journal.overlay import OverlayDisk
from corfu.journal.recovery import allocate_spares
from corfu.messages import StoredValue
from corfu.ports import Disk
from corfu.runtime.key_manager import REQUIRED, RULES_NAME, read_rules
from corfu.storage_units.settings import UnitSettings
from corfu.types import JUNK_ID, Digest, EntryId, Epoch, Offset, Range, State

from .identity import UnitIdentity
from .index import STATE_MASK, TENTATIVE, cell_location
from .index_file import index_serial
from .posting_file import POSTINGS_PREFIX
from .records import seal_record
from .recovery import recover_store


class OfflineStore:
    """A unit's folder, which stays unchanged until `put` or `seal` is called."""

    def __init__(
        self,
        disk: Disk,
        identity: UnitIdentity,
        settings: UnitSettings,
        native: ModuleType | None,
        *,
        has_lost_power: bool,
    ) -> None:
        """Recover the store. After a power loss with `--sync os`, that reads the whole journal.

        Raises:
            CorruptionError: The journal cannot be used.
            OSError: A disk operation failed.
        """
        self.has_lost_power = has_lost_power
        self._folder = disk
        self._overlay: OverlayDisk | None = OverlayDisk(disk)
        if has_lost_power:
            _repair_names(self._overlay)
        settings = replace(settings, cache_bytes_max=0)
        self.store = recover_store(
            self._overlay, identity, settings, native, has_lost_power=has_lost_power
        )
        bounds = [each.bound for each in identity.earlier]
        self.final_until = max([self.store.unit_state.closed_until, *bounds])
        """The unit's confirmed values below this offset are final, even outside its chains."""

    @property
    def requires_keys(self) -> bool:
        """Whether the unit refuses clients without a key, as it does if its rules are damaged."""
        return (
            RULES_NAME in self._folder.names() and (read_rules(self._folder) or REQUIRED).required
        )

    def read(self, offset: Offset, *, tentative: bool = False) -> StoredValue | None:
        """Return the confirmed or the `tentative` value of an offset; None unless it is intact."""
        cell = self.store.index.get(offset)
        if cell & STATE_MASK == State.JUNK:
            return StoredValue(offset, JUNK_ID, b"")
        if cell & STATE_MASK != (TENTATIVE if tentative else State.DATA):
            return None
        at, disk = cell_location(cell), self._overlay or self._folder
        try:
            data = disk.read(journal_name(at.serial), at.position, at.length)
            header, body = self.store.parse(cell, memoryview(data))
        except (DamagedRecordError, OSError):
            self.store.mark_damaged(offset, cell, None)
            return None
        return StoredValue(offset, EntryId(header.entry_id), bytes(body))

    def put(self, values: Iterable[StoredValue]) -> None:
        """Durably store each value whose offset has none. Raises OSError."""
        store, epoch = self.store, self.store.unit_state.sealed
        for value in values:
            offset, entry = value.offset, value.entry
            if store.state(offset) not in (State.EMPTY, State.DAMAGED):
                continue
            self._make_room(len(entry))
            if value.entry_id == JUNK_ID:
                store.put_junk(Range(offset, Offset(offset + 1)), 1, epoch)
            else:
                digest = Digest(xxh3_64_intdigest(entry))
                store.put_data(offset, epoch, value.entry_id, digest, entry)
        self._commit()

    def seal(self, epoch: Epoch) -> None:
        """Durably refuse the epochs below `epoch`. Raises OSError."""
        state = self.store.unit_state
        if epoch > state.sealed:
            self._make_room(0)
            state.epoch_before, state.sealed = state.sealed, epoch
            self.store.put_other(seal_record(epoch, state.epoch_before))
        self._commit()

    def _make_room(self, body_bytes: int) -> None:
        if not self.store.has_room(body_bytes, reserve=False):
            self._commit()
            allocate_spares(self._folder, self.store.journal)

    def _commit(self) -> None:
        if self._overlay is not None:
            self._overlay.apply()
            self._overlay = None
        if operations := self.store.journal.cut():
            execute_all(self._folder, operations)
            self.store.journal.committed()
        self.store.release_committed()
        self.store.fresh.clear()


def _repair_names(disk: Disk) -> None:
    """Undo the effects of changes that reached the disk in any order, because nothing was synced.

    An index file may list records that were never written. A journal file may still have the name
    of the spare, or of the older file, that it was made from.
    """
    for name in reversed(disk.names()):
        own = journal_serial(name) or spare_number(name)
        if index_serial(name) is not None or name.startswith(POSTINGS_PREFIX):
            disk.remove(name)
        elif own is not None and (serial := _serial_in_header(disk, name)) not in (0, own):
            is_newer = serial > (journal_serial(name) or 0)
            if is_newer and journal_name(serial) not in disk.names():
                disk.rename(name, journal_name(serial))
    disk.sync_folder()


def _serial_in_header(disk: Disk, name: str) -> int:
    try:
        header = decode_file_header(name, disk.read(name, 0, SECTOR_BYTES))
    except OSError:
        # The journal's recovery reports what cannot be read.
        return 0
    return 0 if header is None else header.serial
