"""Formats a unit's folder with given entries, as a restore from a backup does."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.cluster.layout import without_ranges
from corfu.journal.execute import execute_all
from corfu.journal.format import record_bytes
from corfu.ports import Disk
from corfu.runtime.key_manager import REQUIRED, rules_operations
from corfu.storage_units.settings import UnitSettings
from corfu.types import Digest, EntryId, Epoch, Offset, Range

from .identity import FORMAT_VERSION, WITH_KEYS_VERSION, FolderError, UnitIdentity, write_identity
from .index_pager import BlockingIndex
from .index_pages import PAGES_PREFIX
from .records import closed_record
from .recovery import create_journal, recover_store

_COMMIT_BYTES = 8 << 20


class UnitLoader:
    """Writes one chain's share of the closed `offsets` into an empty folder. Calls raise OSError.

    `place` is the chain's index and the number of chains. Offsets that are not added hold junk,
    which is not stored for the `skipped` ranges. The identity file is written last, so an
    interrupted load leaves a folder that cannot be started.
    """

    def __init__(
        self,
        disk: Disk,
        identity: UnitIdentity,
        settings: UnitSettings,
        offsets: Range,
        place: tuple[int, int],
        skipped: Sequence[Range] = (),
    ) -> None:
        self._disk, self._identity = disk, identity
        chain, self._step = place
        self._next = Offset(offsets.start + (chain - offsets.start) % self._step)
        self._end, self._skipped = offsets.end, skipped
        self._uncommitted = 0
        create_journal(disk, identity, settings)
        self._settings = replace(settings, cache_bytes_max=0)
        self._store = recover_store(disk, identity, self._settings, paged=True)
        self._index = BlockingIndex(self._store.pages, disk)
        self._store.index.expect_step(self._step)
        self._commit()
        self._store.raise_marks(*offsets)
        self._store.put_other(closed_record(offsets.end))

    def add(self, offset: Offset, entry: bytes) -> None:
        """Store the chain's next entry."""
        self._add_junk(offset)
        self._next = Offset(offset + self._step)
        self._make_room(offset, len(entry))
        # The units of a chain must agree on the id, and may be loaded on different machines.
        entry_id = EntryId(self._identity.cluster + (offset + 1).to_bytes(8))
        self._store.put_data(offset, Epoch(0), entry_id, Digest(xxh3_64_intdigest(entry)), entry)

    def add_lost(self, lost: Range) -> None:
        """Record that the next offsets are LOST, if this chain has any of them."""
        if (first := Offset(lost.start + (self._next - lost.start) % self._step)) < lost.end:
            self._add_junk(first)
            self._next = Offset(lost.end + (first - lost.end) % self._step)
            self._make_room(first, 0)
            self._store.put_lost([lost])

    def finish(self, *, required: bool) -> None:
        """Make the folder durable and ready to start. With `required`, the unit requires keys."""
        self._add_junk(self._end)
        self._commit()
        if operations := self._store.journal.mark(clean=True):
            execute_all(self._disk, operations)
        for name in self._disk.names():
            if name.startswith(PAGES_PREFIX):
                self._disk.remove(name)
        if required:
            execute_all(self._disk, rules_operations(REQUIRED))
        write_identity(
            self._disk, self._identity, WITH_KEYS_VERSION if required else FORMAT_VERSION
        )

    def _add_junk(self, end: Offset) -> None:
        for part in without_ranges(Range(self._next, end), self._skipped):
            if (first := Offset(part.start + (self._next - part.start) % self._step)) < part.end:
                self._make_room(first, 0)
                self._store.put_junk(Range(first, part.end), self._step, Epoch(0))

    def _make_room(self, offset: Offset, body_bytes: int) -> None:
        if not self._store.fits(body_bytes):
            raise FolderError(
                f"an entry of {body_bytes:,} bytes does not fit a journal file: use larger ones"
            )
        if self._uncommitted >= _COMMIT_BYTES or not self._store.has_room(
            body_bytes, reserve=False
        ):
            self._commit()
            # With a small limit, that has paged out the block of the next record.
            self._index.get(offset)
        self._uncommitted += record_bytes(body_bytes)

    def _commit(self) -> None:
        """Make the records durable, index the finished files, and allocate the next ones."""
        store, journal = self._store, self._store.journal
        if operations := journal.cut():
            execute_all(self._disk, operations)
            journal.committed()
        self._uncommitted = 0
        store.release_committed()
        store.fresh.clear()
        store.files.drain_finished()
        while (index := self._index.call(store.files.next_index)) is not None:
            execute_all(self._disk, index[1])
            store.files.index_done(index[0], None)
        while (allocation := journal.spare_wanted()) is not None:
            execute_all(self._disk, allocation)
            journal.spare_ready()
        self._index.shrink(self._settings.journal_file_bytes)
