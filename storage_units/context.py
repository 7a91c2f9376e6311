"""State and refusals that all handlers of a unit share, and copies from other units."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence

from msgspec import Struct

from corfu.config import HELD_MAX, WINDOW_OFFSETS_MAX
from corfu.effects import Effect, Send
from corfu.messages import (
    AlreadyWritten,
    Copy,
    Durable,
    Entries,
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
from corfu.timers import Timers
from corfu.types import Address, Digest, EntryId, Epoch, Incarnation, Offset, RequestId, State

from .index import entry_digest
from .loads import Loads
from .settings import UnitSettings
from .state import UnitState, frozen_record
from .store import Store

DataRequest = Write | FanOutWrite | Offer | Forward | Fill | FillList | Read | Copy | Durable


class UnitContext(Struct):
    """The parts that handlers work on. `log` takes alarms: lines for an operator.

    `free_bytes` is what the file system would still take, as last looked at.
    """

    unit_state: UnitState
    store: Store
    scheduler: Scheduler
    loads: Loads
    settings: UnitSettings
    log: Callable[[str], None]
    free_bytes: int = 0
    said_no_room: int | None = None
    """The error number that was last given as the reason for having no room."""
    said_sender: Address | None = None
    """Who was last named as sending entries in the place of the unit before this one."""

    def not_served(self, message: DataRequest, to: Address) -> list[Effect] | None:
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

    def already(
        self, message: Write | FanOutWrite | Forward, to: Address, entry_id: EntryId, state: State
    ) -> list[Effect]:
        """Return what the offset holds instead.

        Ordered: said before the stored record is durable, a crash could take it back after the
        writer has already appended its entry elsewhere.
        """
        answer = AlreadyWritten(message.request, message.epoch, message.offset, entry_id, state)
        return [Send(to, answer)]

    def freeze(self, why: str) -> None:
        """Stop taking new values for ever: a rule of the protocol was seen broken.

        Which of two values is right, nobody here can tell; so nothing is overwritten, reads and
        inspection go on, and an operator decides.
        """
        self.log(
            f"ALARM: CONFLICT at unit {self.unit_state.unit}: {why}; it takes no writes any more"
        )
        if not self.unit_state.frozen:
            self.unit_state.frozen = True
            if self.store.has_room(0, reserve=True):
                self.store.put_other(frozen_record(self.unit_state.sealed))

    def tell_other_sender(self, sender: Address, known: Address) -> None:
        """Log, once for each, that a forward of this epoch came from an address not in the layout.

        Else nobody would see why no append is acknowledged: all units answer, at their addresses.
        """
        if sender != self.said_sender:
            self.said_sender = sender
            self.log(
                f"entries of the unit at {known} come from {sender}, and are refused: it must send "
                "from the address and port at which others know it"
            )

    def believe_window(self, end: Offset) -> None:
        """Raise the window end by what a token or a forward shows: one window ahead at most.

        One bad number must not open the way to offsets that nobody will ever grant.
        """
        unit_state = self.unit_state
        if end > unit_state.window_end:
            unit_state.window_end = min(end, Offset(unit_state.window_end + WINDOW_OFFSETS_MAX))

    def no_room(self) -> Reason:
        """Return why there is no room: a full disk, or a journal file that is not there yet.

        One that cannot be made for another reason than space is tried again each second, and may
        be there any moment: to a client that is BUSY, and the log names the reason.
        """
        refused = self.store.journal.spare_refused
        cause = None if refused is None else refused.errno or errno.EIO
        why = "" if refused is None else refused.strerror or str(refused)
        is_full = self.free_bytes < self.settings.journal_file_bytes
        if is_full:
            cause = errno.ENOSPC
        elif cause == errno.ENOSPC:
            # What is free may not be for us: another unit on the same disk takes it while we try.
            why += f", though {self.free_bytes >> 20} MiB are free: see whether inodes are (df -i)"
        if cause is not None and cause != self.said_no_room:
            self._tell_no_room("" if is_full else why)
        self.said_no_room = cause
        return Reason.NO_SPACE if cause == errno.ENOSPC else Reason.BUSY

    def _tell_no_room(self, why: str) -> None:
        """Say that no entries are taken: for the reason `why`, or "" if the disk is full."""
        if why:
            self.log(
                f"no new journal file can be made ({why}): entries are refused until that is mended"
            )
        else:
            self.log(
                f"the disk is full ({self.free_bytes >> 20} MiB left): entries are refused until "
                "the log is trimmed or space is made"
            )


# Values asked of another unit: for a fill that names what is lacking here, or for a repair.

Then = Callable[[float], list[Effect]]

_PATIENCE_S = 1.0
"""A request that comes again is not begun anew before."""


class Wanted(Struct, frozen=True):
    """One value to copy: only an entry with this id and digest will do."""

    offset: Offset
    entry_id: EntryId
    digest: Digest


class _Copying(Struct):
    origin: RequestId
    source: Address
    epoch: Epoch
    wanted: dict[Offset, Wanted]
    reserve: bool
    replace: bool
    expires: float
    then: Then
    no_room: Then | None


class Copies:
    """The copies under way, bounded; keyed by the request that needs them.

    Nothing is repeated from here: the request that needs the values comes again, if it matters,
    and then asks again for what still lacks. What came is kept either way.
    """

    def __init__(
        self, store: Store, settings: UnitSettings, session: Incarnation, timers: Timers
    ) -> None:
        self._store = store
        self._settings = settings
        self._session = session
        self._sequence = 0
        self.asked: dict[RequestId, _Copying] = {}
        """By the request for their values."""
        self._timer = timers.add(self._expire, self._deadline)

    def _deadline(self) -> float | None:
        """Return when the first of them is given up."""
        return min([copying.expires for copying in self.asked.values()], default=None)

    def new_request(self) -> RequestId:
        """Return a request id of this unit's own."""
        self._sequence += 1
        return RequestId(self._session, self._sequence)

    def start(
        self,
        origin: RequestId,
        source: Address,
        epoch: Epoch,
        wanted: Sequence[Wanted],
        then: Then,
        now: float,
        *,
        reserve: bool,
        replace: bool = False,
        no_room: Then | None = None,
    ) -> list[Effect]:
        """Ask `source` for what is wanted; `then` once all of it is stored here.

        Args:
            origin: The request that needs it; takes the place of an earlier start for it.
            source: A unit of the chain.
            epoch: The epoch that admitted the request.
            wanted: What to copy.
            then: Goes on with the request.
            now: The time.
            reserve: The values may use the journal's last file.
            replace: They take the place of what is held; never where the unit has a seat.
            no_room: Says that there is no room for them; None: nobody waits to be told.
        """
        for request in [r for r, copying in self.asked.items() if copying.origin == origin]:
            del self.asked[request]
        if len(self.asked) >= self._settings.copies_max:
            del self.asked[next(iter(self.asked))]
        by_offset = {each.offset: each for each in wanted}
        expires = now + self._settings.copy_s_max
        return self._ask(
            _Copying(origin, source, epoch, by_offset, reserve, replace, expires, then, no_room)
        )

    def busy(self, origin: RequestId, now: float) -> bool:
        """Tell whether values for a request were asked for lately, and are not all here yet."""
        began = now + self._settings.copy_s_max - _PATIENCE_S
        return any(c.origin == origin and c.expires > began for c in self.asked.values())

    def received(self, message: Entries, sender: Address, now: float) -> list[Effect]:
        """Take the answer of a Copy; store what is sound and wanted."""
        copying = self.asked.pop(message.request, None)
        self._timer.move()
        if copying is None or copying.epoch != message.epoch or copying.source != sender:
            return []
        before = len(copying.wanted)
        lacks_room = False
        for entry in message.entries:
            wanted = copying.wanted.get(entry.offset)
            if wanted is None or entry.state is not State.DATA:
                continue
            # Only exactly the entry that the head named, whole.
            if entry.entry_id != wanted.entry_id or entry_digest(entry.entry) != wanted.digest:
                continue
            if self._take(copying, wanted, entry.entry):
                del copying.wanted[entry.offset]
            else:
                lacks_room = True
        if not copying.wanted:
            return copying.then(now)
        if lacks_room and copying.no_room is not None:
            # A refusal settles nothing, so it may always be said; silence would cost the asker
            # all its time, and it would blame whom it asked.
            return copying.no_room(now)
        # A reply carries as many values as fit; without progress the source lacks them, too.
        return self._ask(copying) if len(copying.wanted) < before else []

    def sealed(self) -> None:
        """Drop all: what an old epoch admitted is not completed in a new one."""
        self.asked.clear()
        self._timer.move()

    def _expire(self, now: float) -> None:
        """Drop those that waited too long."""
        for request in [r for r, copying in self.asked.items() if copying.expires <= now]:
            del self.asked[request]

    def _take(self, copying: _Copying, wanted: Wanted, entry: bytes) -> bool:
        store, offset = self._store, wanted.offset
        free = {State.EMPTY, State.DAMAGED}
        if copying.replace:
            free |= {State.DATA, State.JUNK}
        tentative = store.tentative.get(offset)
        if tentative is not None and tentative.name[:2] == (wanted.entry_id, wanted.digest):
            # A forward brought it meanwhile; who asked for it knows it to be durable above.
            store.confirm(offset)
            return True
        if store.state(offset) not in free:
            # A forward brought it meanwhile, or it was trimmed; the request will see.
            return True
        size = len(entry)
        fits = store.has_room(size, reserve=copying.reserve)
        if not (fits or store.has_completion_room(size)):
            return False
        store.put_data(offset, copying.epoch, wanted.entry_id, wanted.digest, entry)
        return True

    def _ask(self, copying: _Copying) -> list[Effect]:
        request = self.new_request()
        self.asked[request] = copying
        self._timer.move()
        offsets = tuple(sorted(copying.wanted)[:HELD_MAX])
        return [Send(copying.source, Copy(request, copying.epoch, offsets[0], offsets))]
