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
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import entry_digest
from corfu.storage_units.storage.store import Store
from corfu.timers import Timers
from corfu.types import Address, Digest, EntryId, Epoch, Incarnation, Offset, RequestId, State

Continuation = Callable[[float], list[Effect]]

_RESTART_AFTER_S = 1.0
"""Minimum age of a pending copy before a retransmitted request starts it again."""


class WantedEntry(Struct, frozen=True):
    """An entry to copy. Only an entry with this id and digest is accepted."""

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
    """Fetches entries from other units and stores them, on behalf of pending requests.

    The number of copies in progress is bounded, and each request has at most one. The copier never
    retransmits: the original request is retransmitted if it still matters, and then asks for the
    entries that are still missing. Entries that have arrived are kept in any case.
    """

    def __init__(
        self, store: Store, settings: UnitSettings, session: Incarnation, timers: Timers
    ) -> None:
        self._store = store
        self._settings = settings
        self._session = session
        self._sequence = 0
        self._pending: dict[RequestId, _PendingCopy] = {}
        """Copies in progress, by the request id of their Copy message."""
        self._timer = timers.add(self._expire, self._deadline)

    def _deadline(self) -> float | None:
        """Return the time at which the first pending copy expires."""
        return min([copy.expires for copy in self._pending.values()], default=None)

    def new_request(self) -> RequestId:
        """Return a new id for a request that this unit sends."""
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
        """Request the wanted entries from `source`, and call `then` once all are stored.

        Args:
            origin: The request that needs the entries. Its earlier copy, if any, is cancelled.
            source: Address of a unit of the chain.
            epoch: The epoch in which the request was admitted.
            wanted: The entries to copy.
            then: Resumes the request.
            now: The current time.
            reserve: Whether the entries may use the journal's reserve file.
            replace: Whether the entries overwrite stored values. Never true for offsets whose chain
                includes this unit.
            no_room: Called if the journal has no room for the entries; None if no requester is
                waiting for a refusal.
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
        """Return True if a copy for the request started recently and is still incomplete."""
        recent_expiry = now + self._settings.copy_s_max - _RESTART_AFTER_S
        return any(c.origin == origin and c.expires > recent_expiry for c in self._pending.values())

    def on_entries(self, message: Entries, sender: Address, now: float) -> list[Effect]:
        """Handle the reply to a Copy: store the entries that are wanted and intact."""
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
            # Accept only the exact entry that the head named, with a matching digest.
            if entry.entry_id != wanted.entry_id or entry_digest(entry.entry) != wanted.digest:
                continue
            if self._store_entry(copy, wanted, entry.entry):
                del copy.wanted[entry.offset]
            else:
                lacks_room = True
        if not copy.wanted:
            return copy.then(now)
        if lacks_room and copy.no_room is not None:
            # A refusal decides nothing, so it is always safe. Without one, the requester would wait
            # for its full timeout and then blame the unit that it asked.
            return copy.no_room(now)
        # A reply carries as many entries as fit, so ask for the rest. If there was no progress, the
        # source lacks them too.
        return self._send_copy(copy) if len(copy.wanted) < before else []

    def cancel_all(self) -> None:
        """Cancel all copies at a seal: requests of an old epoch do not complete in a new one."""
        self._pending.clear()
        self._timer.move()

    def _expire(self, now: float) -> None:
        """Cancel the copies that have timed out."""
        for request in [r for r, copy in self._pending.items() if copy.expires <= now]:
            del self._pending[request]

    def _store_entry(self, copy: _PendingCopy, wanted: WantedEntry, entry: bytes) -> bool:
        store, offset = self._store, wanted.offset
        writable_states = {State.EMPTY, State.DAMAGED}
        if copy.replace:
            writable_states |= {State.DATA, State.JUNK}
        tentative = store.tentative.get(offset)
        if tentative is not None and tentative.name[:2] == (wanted.entry_id, wanted.digest):
            # A forward has delivered it meanwhile, and the requester knows that it is durable
            # upstream.
            store.confirm(offset)
            return True
        if store.state(offset) not in writable_states:
            # It was forwarded or trimmed meanwhile. The resumed request checks the offset again.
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
