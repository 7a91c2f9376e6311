"""Fetches entries from other units, for fills, repairs and rebuilds."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import Struct

from corfu.config import HELD_MAX
from corfu.effects import Effect, Send
from corfu.messages import (
    Copy,
    Entries,
)
from corfu.timers import Timers
from corfu.types import Address, Digest, EntryId, Epoch, Incarnation, Offset, RequestId, State

from .index import entry_digest
from .settings import UnitSettings
from .store import Store

Continuation = Callable[[float], list[Effect]]

_RESTART_AFTER_S = 1.0
"""A request that comes again is not begun anew before."""


class WantedEntry(Struct, frozen=True):
    """One value to copy: only an entry with this id and digest will do."""

    offset: Offset
    entry_id: EntryId
    digest: Digest


class _PendingCopy(Struct):
    origin: RequestId
    source: Address
    epoch: Epoch
    wanted: dict[Offset, WantedEntry]
    reserve: bool
    replace: bool
    expires: float
    then: Continuation
    no_room: Continuation | None


class EntryCopier:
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
        self._pending: dict[RequestId, _PendingCopy] = {}
        """By the request for their values."""
        self._timer = timers.add(self._expire, self._deadline)

    def _deadline(self) -> float | None:
        """Return when the first of them is given up."""
        return min([copy.expires for copy in self._pending.values()], default=None)

    def new_request(self) -> RequestId:
        """Return a request id of this unit's own."""
        self._sequence += 1
        return RequestId(self._session, self._sequence)

    def start(
        self,
        origin: RequestId,
        source: Address,
        epoch: Epoch,
        wanted: Sequence[WantedEntry],
        then: Continuation,
        now: float,
        *,
        reserve: bool,
        replace: bool = False,
        no_room: Continuation | None = None,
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
        for request in [r for r, copy in self._pending.items() if copy.origin == origin]:
            del self._pending[request]
        if len(self._pending) >= self._settings.copies_max:
            del self._pending[next(iter(self._pending))]
        by_offset = {each.offset: each for each in wanted}
        expires = now + self._settings.copy_s_max
        return self._send_copy(
            _PendingCopy(origin, source, epoch, by_offset, reserve, replace, expires, then, no_room)
        )

    def is_copying(self, origin: RequestId, now: float) -> bool:
        """Tell whether values for a request were asked for lately, and are not all here yet."""
        recent_expiry = now + self._settings.copy_s_max - _RESTART_AFTER_S
        return any(c.origin == origin and c.expires > recent_expiry for c in self._pending.values())

    def on_entries(self, message: Entries, sender: Address, now: float) -> list[Effect]:
        """Take the answer of a Copy; store what is sound and wanted."""
        copy = self._pending.pop(message.request, None)
        self._timer.move()
        if copy is None or copy.epoch != message.epoch or copy.source != sender:
            return []
        before = len(copy.wanted)
        lacks_room = False
        for entry in message.entries:
            wanted = copy.wanted.get(entry.offset)
            if wanted is None or entry.state is not State.DATA:
                continue
            # Only exactly the entry that the head named, whole.
            if entry.entry_id != wanted.entry_id or entry_digest(entry.entry) != wanted.digest:
                continue
            if self._store_entry(copy, wanted, entry.entry):
                del copy.wanted[entry.offset]
            else:
                lacks_room = True
        if not copy.wanted:
            return copy.then(now)
        if lacks_room and copy.no_room is not None:
            # A refusal settles nothing, so it may always be said; silence would cost the asker
            # all its time, and it would blame whom it asked.
            return copy.no_room(now)
        # A reply carries as many values as fit; without progress the source lacks them, too.
        return self._send_copy(copy) if len(copy.wanted) < before else []

    def cancel_all(self) -> None:
        """Drop all: what an old epoch admitted is not completed in a new one."""
        self._pending.clear()
        self._timer.move()

    def _expire(self, now: float) -> None:
        """Drop those that waited too long."""
        for request in [r for r, copy in self._pending.items() if copy.expires <= now]:
            del self._pending[request]

    def _store_entry(self, copy: _PendingCopy, wanted: WantedEntry, entry: bytes) -> bool:
        store, offset = self._store, wanted.offset
        writable_states = {State.EMPTY, State.DAMAGED}
        if copy.replace:
            writable_states |= {State.DATA, State.JUNK}
        tentative = store.tentative.get(offset)
        if tentative is not None and tentative.name[:2] == (wanted.entry_id, wanted.digest):
            # A forward brought it meanwhile; who asked for it knows it to be durable above.
            store.confirm(offset)
            return True
        if store.state(offset) not in writable_states:
            # A forward brought it meanwhile, or it was trimmed; the request will see.
            return True
        size = len(entry)
        fits = store.has_room(size, reserve=copy.reserve)
        if not (fits or store.has_completion_room(size)):
            return False
        store.put_data(offset, copy.epoch, wanted.entry_id, wanted.digest, entry)
        return True

    def _send_copy(self, copy: _PendingCopy) -> list[Effect]:
        request = self.new_request()
        self._pending[request] = copy
        self._timer.move()
        offsets = tuple(sorted(copy.wanted)[:HELD_MAX])
        return [Send(copy.source, Copy(request, copy.epoch, offsets[0], offsets))]
