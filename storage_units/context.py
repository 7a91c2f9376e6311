"""State and refusals that all handlers of a unit share, and copies from other units."""

from __future__ import annotations

import errno
from collections.abc import Callable

from msgspec import Struct

from corfu.config import WINDOW_OFFSETS_MAX
from corfu.effects import Effect, Send
from corfu.messages import (
    AlreadyWritten,
    Copy,
    Durable,
    FanOutWrite,
    Fill,
    FillList,
    Forward,
    Offer,
    Read,
    Reason,
    Refused,
    Write,
    WrongEpoch,
)
from corfu.scheduler import Scheduler
from corfu.types import Address, EntryId, Offset, State

from .loads import RecordLoader
from .records import frozen_record
from .settings import UnitSettings
from .state import UnitState
from .store import Store

DataRequest = Write | FanOutWrite | Offer | Forward | Fill | FillList | Read | Copy | Durable


class UnitContext(Struct):
    """The parts that handlers work on. `log` takes alarms: lines for an operator.

    `free_bytes` is what the file system would still take, as last looked at.
    """

    unit_state: UnitState
    store: Store
    scheduler: Scheduler
    loads: RecordLoader
    settings: UnitSettings
    log: Callable[[str], None]
    free_bytes: int = 0
    logged_no_room_errno: int | None = None
    """The error number that was last given as the reason for having no room."""
    logged_sender: Address | None = None
    """Who was last named as sending entries in the place of the unit before this one."""

    def check_epoch(self, message: DataRequest, to: Address) -> list[Effect] | None:
        """Return the answer to a request of an epoch that is not served; None if it is.

        Rule `epoch-before-identity`: nothing else is looked at before. A late forward of an old
        epoch that meets another value is no Conflict, just late. And as this is asked at the
        request's turn, in the one queue that seals go through, nothing of an old epoch is
        admitted once the seal is.
        """
        if message.epoch == self.unit_state.sealed and self.unit_state.serving:
            return None
        sealed = self.unit_state.sealed
        return [Send(to, WrongEpoch(message.request, sealed, message.offset))]

    def refuse(self, message: DataRequest, reason: Reason, to: Address) -> list[Effect]:
        """Return a refusal: it settles nothing, and a crash takes nothing of it back."""
        refused = Refused(message.request, message.epoch, message.offset, reason)
        return [Send(to, refused, ordered=False)]

    def not_in_chain_reason(self, offset: Offset) -> Reason:
        """Return why there is no seat for an offset.

        A unit that is being rebuilt says so of old offsets, whatever it holds there: it may hold
        too little, or values that lost.
        """
        chain_positions = self.unit_state.chain_positions
        old = bool(chain_positions) and offset < chain_positions[-1].start
        return Reason.REBUILDING if old else Reason.WRONG_UNIT

    def already_written(
        self, message: Write | FanOutWrite | Forward, to: Address, entry_id: EntryId, state: State
    ) -> list[Effect]:
        """Return what the offset holds instead.

        Ordered: said before the stored record is durable, a crash could take it back after the
        writer has already appended its entry elsewhere.
        """
        reply = AlreadyWritten(message.request, message.epoch, message.offset, entry_id, state)
        return [Send(to, reply)]

    def freeze(self, detail: str) -> None:
        """Stop taking new values for ever: a rule of the protocol was seen broken.

        Which of two values is right, nobody here can tell; so nothing is overwritten, reads and
        inspection go on, and an operator decides.
        """
        self.log(
            f"ALARM: CONFLICT at unit {self.unit_state.unit}: {detail}; it takes no writes any more"
        )
        if not self.unit_state.frozen:
            self.unit_state.frozen = True
            if self.store.has_room(0, reserve=True):
                self.store.put_other(frozen_record(self.unit_state.sealed))

    def log_unexpected_sender(self, sender: Address, known: Address) -> None:
        """Log, once for each, that a forward of this epoch came from an address not in the layout.

        Else nobody would see why no append is acknowledged: all units answer, at their addresses.
        """
        if sender != self.logged_sender:
            self.logged_sender = sender
            self.log(
                f"entries of the unit at {known} come from {sender}, and are refused: it must send "
                "from the address and port at which others know it"
            )

    def raise_window_end(self, end: Offset) -> None:
        """Raise the window end by what a token or a forward shows: one window ahead at most.

        One bad number must not open the way to offsets that nobody will ever grant.
        """
        unit_state = self.unit_state
        if end > unit_state.window_end:
            unit_state.window_end = min(end, Offset(unit_state.window_end + WINDOW_OFFSETS_MAX))

    def no_room_reason(self) -> Reason:
        """Return why there is no room: a full disk, or a journal file that is not there yet.

        One that cannot be made for another reason than space is tried again each second, and may
        be there any moment: to a client that is BUSY, and the log names the reason.
        """
        refused = self.store.journal.spare_refused
        cause = None if refused is None else refused.errno or errno.EIO
        detail = "" if refused is None else refused.strerror or str(refused)
        is_full = self.free_bytes < self.settings.journal_file_bytes
        if is_full:
            cause = errno.ENOSPC
        elif cause == errno.ENOSPC:
            # What is free may not be for us: another unit on the same disk takes it while we try.
            detail += (
                f", though {self.free_bytes >> 20} MiB are free: see whether inodes are (df -i)"
            )
        if cause is not None and cause != self.logged_no_room_errno:
            self._log_no_room("" if is_full else detail)
        self.logged_no_room_errno = cause
        return Reason.NO_SPACE if cause == errno.ENOSPC else Reason.BUSY

    def _log_no_room(self, detail: str) -> None:
        """Say that no entries are taken: for the reason `detail`, or "" if the disk is full."""
        if detail:
            self.log(
                f"no new journal file can be made ({detail}): entries are refused until that is mended"
            )
        else:
            self.log(
                f"the disk is full ({self.free_bytes >> 20} MiB left): entries are refused until "
                "the log is trimmed or space is made"
            )
