"""State, checks and refusals that all request handlers of a unit share."""

from __future__ import annotations

import errno
from collections.abc import Callable

from msgspec import Struct

from corfu.config import WINDOW_OFFSETS_MAX
from corfu.core.effects import Effect, Send
from corfu.core.scheduler import Scheduler
from corfu.formats.reducer import EntryReducer
from corfu.messages import (
    AlreadyWritten,
    Copy,
    Durable,
    FanOutWrite,
    Fill,
    FillList,
    FindEmpty,
    Forward,
    Offer,
    Read,
    Reason,
    Refused,
    Write,
    WrongEpoch,
)
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.records import frozen_record
from corfu.storage_units.storage.state import UnitState
from corfu.storage_units.storage.store import Store
from corfu.storage_units.storage.stream_index import PostingIndex
from corfu.types import Address, EntryId, Offset, State

from .loads import RecordLoader

DataRequest = (
    FindEmpty | Write | FanOutWrite | Offer | Forward | Fill | FillList | Read | Copy | Durable
)


class UnitContext(Struct):
    """Components and helpers shared by a unit's request handlers.

    `log` receives lines for the operator, including alarms. `free_bytes` is the file system's free
    space at the last check.
    """

    unit_state: UnitState
    store: Store
    stream_index: PostingIndex
    scheduler: Scheduler
    loads: RecordLoader
    settings: UnitSettings
    log: Callable[[str], None]
    reducer: EntryReducer
    free_bytes: int = 0
    is_chain_full: bool = False
    """Whether this unit is a head, and a later unit of its chain has reported a full disk."""
    logged_no_room: tuple[int | None, bool] = (None, False)
    """The last cause for a lack of journal room: its error number, and whether the disk is full."""
    logged_sender: Address | None = None
    """The address most recently logged as an unexpected source of forwards."""

    def check_epoch(self, message: DataRequest, to: Address) -> list[Effect] | None:
        """Return a WrongEpoch reply if the request's epoch is not being served, else None.

        Rule `epoch-before-identity`: this check precedes all others, so a late forward from an old
        epoch that meets a different value is not a conflict. The check runs when the request is
        handled, in the same queue as seals, so nothing from an old epoch is admitted after the
        seal.
        """
        if message.epoch == self.unit_state.sealed and self.unit_state.serving:
            return None
        sealed = self.unit_state.sealed
        return [Send(to, WrongEpoch(message.request, sealed, message.offset))]

    def refuse(self, message: DataRequest, reason: Reason, to: Address) -> list[Effect]:
        """Return a refusal. It is sent unordered, because it promises nothing a crash can undo."""
        refused = Refused(message.request, message.epoch, message.offset, reason)
        return [Send(to, refused, ordered=False)]

    def not_in_chain_reason(self, offset: Offset) -> Reason:
        """Return the refusal reason for an offset whose chain does not include this unit.

        A unit that is being rebuilt reports REBUILDING for old offsets, whatever it stores there:
        its data may be incomplete, or contain values that the chain did not choose.
        """
        chain_positions = self.unit_state.chain_positions
        old = bool(chain_positions) and offset < chain_positions[-1].start
        return Reason.REBUILDING if old else Reason.WRONG_UNIT

    def already_written(
        self, message: Write | FanOutWrite | Forward, to: Address, entry_id: EntryId, state: State
    ) -> list[Effect]:
        """Return an AlreadyWritten reply, which reports the offset's existing value.

        The reply is ordered, so it waits until the stored record is durable. Otherwise a crash
        could undo the record after the writer has already appended its entry elsewhere.
        """
        reply = AlreadyWritten(message.request, message.epoch, message.offset, entry_id, state)
        return [Send(to, reply)]

    def freeze(self, detail: str) -> None:
        """Permanently stop accepting new values, after detecting a protocol violation.

        The unit cannot determine which of two values is correct, so it overwrites nothing. Reads
        and inspection continue, and an operator must decide.
        """
        self.log(
            f"ALARM: CONFLICT at unit {self.unit_state.unit}: {detail}; it takes no writes any more"
        )
        if not self.unit_state.frozen:
            self.unit_state.frozen = True
            if self.store.has_room(0, reserve=True):
                self.store.put_other(frozen_record(self.unit_state.sealed))

    def log_unexpected_sender(self, sender: Address, known: Address) -> None:
        """Log a forward of this epoch from an address other than the predecessor's, `known`.

        Repeats from the same sender are not logged. Without this line it would be hard to see why
        no append is acknowledged, since every unit answers at its listed address.
        """
        if sender != self.logged_sender:
            self.logged_sender = sender
            self.log(
                f"entries of the unit at {known} come from {sender}, and are refused: it must send "
                "from the address and port at which others know it"
            )

    def raise_window_end(self, end: Offset) -> None:
        """Raise the window end to the value that a token or forward implies, by at most a window.

        The limit keeps one corrupt number from opening offsets that will never be granted.
        """
        unit_state = self.unit_state
        if end > unit_state.window_end:
            unit_state.window_end = min(end, Offset(unit_state.window_end + WINDOW_OFFSETS_MAX))

    def no_room_reason(self) -> Reason:
        """Return the refusal reason for a lack of journal room, and log each new cause.

        A full disk gives NO_SPACE. Otherwise the next journal file is not ready yet, which gives
        BUSY: a failed creation is retried every second and may succeed at any moment.
        """
        refused = self.store.journal.spare_refused
        cause = None if refused is None else refused.errno or errno.EIO
        detail = "" if refused is None else refused.strerror or str(refused)
        is_full = self.free_bytes < self.settings.journal_file_bytes
        if is_full:
            cause = errno.ENOSPC
        elif cause == errno.ENOSPC:
            # The free space may be unusable: another unit on the same disk can take it first.
            detail += (
                f", though {self.free_bytes >> 20} MiB are free: see whether inodes are (df -i)"
            )
        # `free_bytes` is polled, so an allocation can fail before it shows that the disk is full.
        logged_cause, was_full = self.logged_no_room
        if cause != logged_cause or (is_full and not was_full):
            self.logged_no_room = cause, is_full
            if cause is not None:
                self._log_no_room("" if is_full else detail)
        return Reason.NO_SPACE if cause == errno.ENOSPC else Reason.BUSY

    def _log_no_room(self, detail: str) -> None:
        """Log that entries are refused because of `detail`, which is empty if the disk is full."""
        if detail:
            self.log(
                f"no new journal file can be made ({detail}): "
                "entries are refused until the cause is fixed"
            )
        else:
            self.log(
                f"the disk is full ({self.free_bytes >> 20} MiB left): entries are refused until "
                "the log is trimmed or space is made"
            )
