"""Control of the unit's fast path (`corfu/fastpath/src/unit/handler.rs`).

The fast path and the Python handlers share their state, and `catch_up` pauses the fast path. So it
only needs to know which offsets it may handle, and reports only the changes that the
handlers track separately.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import TYPE_CHECKING

from msgspec.structs import replace

from corfu.journal.format import journal_name
from corfu.ports import DiskOperation, Sync, WriteAt
from corfu.types import OFFSET_MAX, Incarnation, Offset, Range

from .handlers.context import UnitContext
from .handlers.notices import NoticeHandler
from .handlers.reads import FilteredReadHandler, ReadHandler
from .handlers.selection import FastSelector
from .storage.index_file import JunkRun

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread, FastPathHandler, Unit

_READABLE_FILES_MAX = 4
"""Most descriptors that the fast path holds for scans."""


class UnitFastPath:
    """Controller of the fast path: decides after each Python event what Rust may handle."""

    def __init__(
        self,
        native: ModuleType,
        context: UnitContext,
        notices: NoticeHandler,
        reads: ReadHandler,
        filtered: FilteredReadHandler,
        *,
        session: Incarnation,
    ) -> None:
        store = context.store
        self._context = context
        self._spares = store.journal.spare_pool
        self._unit: Unit = native.Unit(
            store.journal.tail,
            store.index,
            store.memory,
            store.tentative,
            store.streams,
            context.reducer,
            notices.confirmations,
            notices.early_notices,
            reads.parked,
            filtered.parked,
            context.settings,
            session,
        )
        selector = FastSelector(context, self._unit, self._open_for_reads)
        reads.fast_selector = filtered.fast_selector = selector
        self.fast_handler = self._unit.handler
        """The Rust message handler. It may hold back replies until their commit."""
        self._may_commit = False
        self._descriptor: Callable[[str], int] | None = None
        self._thread: DiskThread | None = None
        self._file: int | None = None
        self._readable: list[int] = []
        """Serials of the journal files that the fast path may read, oldest first."""
        self._configured = False
        self._open = False

    def active_handler(self) -> FastPathHandler | None:
        """Return the Rust handler, or None if Python must handle all messages now."""
        if not self._configured:
            self._configured = True
            self._open = self._configure()
        # Only Python writes to the reserve; see `Store.has_room`. Spare files appear and disappear
        # without an event at the unit, so they are checked on every call.
        spares = self._spares
        has_room = len(spares.names) > 1 or (spares.names and not spares.is_paused)
        return self.fast_handler if self._open and has_room else None

    def commit_directly(
        self, descriptor: Callable[[str], int] | None, thread: DiskThread | None
    ) -> None:
        """Allow the fast path to start commits; see `StorageUnit.commit_directly`."""
        self._may_commit, self._descriptor, self._thread = True, descriptor, thread

    def close_files(self) -> None:
        """Close all descriptors, and open no more."""
        self._may_commit, self._descriptor, self._file = False, None, None
        self._unit.commit_to(None)
        while self._readable:
            self._unit.close_file(self._readable.pop())

    def take_commit_operations(self) -> tuple[DiskOperation, ...]:
        """Return the disk operations, if any, left to the caller by a fast-path commit."""
        batch = self._unit.take_batch()
        if batch is None:
            return ()
        serial, position, data = batch
        name = journal_name(serial)
        return WriteAt(name, position, data), Sync(name)

    @property
    def has_fresh(self) -> bool:
        """True if the fast path stored entries that some waiting Reads have not received."""
        return self._unit.has_fresh

    @property
    def is_waking(self) -> bool:
        """True if woken Reads remain that the fast path will serve in the next turn."""
        return self._unit.waking and self.active_handler() is not None

    def catch_up(self) -> None:
        """Apply the fast path's changes to the Python state. Call before each Python handler."""
        unit_state, store = self._context.unit_state, self._context.store
        self._configured = False
        window_end, fresh, blocks, junk = self._unit.take_changes()
        unit_state.window_end = max(unit_state.window_end, Offset(window_end))
        if fresh is not None:
            low, high = fresh
            store.fresh.append(Range(Offset(low), Offset(high + 1)))
        for serial, block in blocks:
            store.files.put_block(serial, block)
        for commit, serial, run in junk:
            store.other_commit = commit
            store.files.put_run(serial, JunkRun(*run))

    def raise_marks(self, closed_until: Offset, window_end: Offset) -> None:
        """Pass on the marks of a probe between two writes, and fetch the window end."""
        unit_state = self._context.unit_state
        window_end = Offset(self._unit.raise_marks(closed_until, window_end))
        unit_state.window_end = max(unit_state.window_end, window_end)

    def _open_for_reads(self, serial: int) -> None:
        """Let the fast path serve the following Reads of a journal file."""
        seed = self._context.store.journal.seed_of(serial)
        if self._descriptor is None or seed is None or serial in self._readable:
            return
        if len(self._readable) == _READABLE_FILES_MAX:
            self._unit.close_file(self._readable.pop(0))
        # Without a descriptor, Python continues to serve them.
        with suppress(OSError):
            self._unit.open_file(serial, seed, self._descriptor(journal_name(serial)))
            self._readable.append(serial)

    def _close_released_files(self) -> None:
        """Close released files, whose space would otherwise remain in use after their removal."""
        for serial in tuple(self._readable):
            if self._context.store.journal.seed_of(serial) is None:
                self._unit.close_file(serial)
                self._readable.remove(serial)

    def _configure(self) -> bool:
        self._close_released_files()
        context = self._context
        unit_state, store, damage = context.unit_state, context.store, context.store.damage
        position = unit_state.chain_positions[-1] if unit_state.chain_positions else None
        if (
            not unit_state.serving
            or damage.offsets
            or damage.unknown
            or position is None
            or position.end is not None
        ):
            self._unit.close()
            return False
        # From this offset on, neither the trim mark nor a LOST range applies.
        lost = unit_state.lost[-1].end if unit_state.lost else Offset(0)
        readable_from = max(position.start, unit_state.trim_mark, lost)
        # A unit that is frozen, or heads a full chain, still serves reads on the fast path.
        may_store = not (unit_state.frozen or context.is_chain_full)
        # The fast path uses the state's trim mark only in its replies.
        mark = unit_state.mark_for_readers
        self._unit.open(
            unit_state if mark == unit_state.trim_mark else replace(unit_state, trim_mark=mark),
            position,
            start=max(readable_from, unit_state.closed_until) if may_store else OFFSET_MAX,
            readable_from=readable_from,
            other_commit=store.other_commit,
            awaited=store.awaited,
        )
        self._unit.scans_queued = context.scheduler.has_scans
        self._set_commit_file()
        return True

    def _set_commit_file(self) -> None:
        """Let the fast path start the next commit, if that only writes the next batch."""
        if not self._may_commit:
            return
        journal = self._context.store.journal
        serial = journal.serial if journal.allows_fast_commit else None
        if serial != self._file:
            descriptor = None
            if serial is not None and self._descriptor is not None:
                descriptor = self._descriptor(journal_name(serial))
            self._unit.commit_to(serial, descriptor, self._thread)
            self._file = serial
