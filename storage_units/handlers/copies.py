"""Fetches entries from other units, for fills, repairs and rebuilds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from corfu.config import HELD_MAX
from corfu.core.effects import Effect, Send
from corfu.core.timers import Timers
from corfu.messages import (
    Copy,
    Entries,
)
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import EntryName, entry_digest
from corfu.storage_units.storage.predecessors import missing_predecessor
from corfu.storage_units.storage.store import Store
from corfu.types import Address, Digest, EntryId, Epoch, Incarnation, Offset, RequestId, State

from .loads import RecordLoader

Continuation = Callable[[float], list[Effect]]

_RESTART_AFTER_S = 1.0
"""Minimum age of a pending copy before a retransmitted request starts it again."""

_WAITERS_MAX = 8
"""Most requests that wait for one copy. The oldest is dropped, and must be retransmitted."""

_WRITABLE = (State.EMPTY, State.DAMAGED)
_REPLACEABLE = (*_WRITABLE, State.DATA, State.JUNK)


class WantedEntry(Struct, frozen=True):
    """An entry to copy. Only an entry with this id and digest is accepted."""

    offset: Offset
    entry_id: EntryId
    digest: Digest


class _Waiter(Struct, frozen=True):
    """The continuations of a request that waits for a copy; see `EntryCopier.start`."""

    then: Continuation
    no_room: Continuation | None
    no_entry: Continuation | None


class _PendingCopy(Struct):
    source: Address
    epoch: Epoch
    wanted: dict[Offset, WantedEntry]
    reserve: bool
    replace: bool
    waiters: dict[RequestId, _Waiter]
    expires: float = 0.0

    def is_same(self, other: _PendingCopy) -> bool:
        """Return True if both fetch the same entries, and store them in the same way."""
        return (
            (self.source, self.epoch, self.reserve, self.replace)
            == (other.source, other.epoch, other.reserve, other.replace)
        ) and self.wanted == other.wanted


class EntryCopier:
    """Fetches entries from other units and stores them, on behalf of pending requests.

    The number of copies in progress is bounded, and each request has at most one. The copier never
    retransmits: the original request is retransmitted if it still matters, and then asks for the
    entries that are still missing. Entries that have arrived are kept in any case. Requests for the
    same entries share one copy, which has one reply of at most 1 MiB in flight.
    """

    def __init__(
        self,
        store: Store,
        loads: RecordLoader,
        settings: UnitSettings,
        session: Incarnation,
        timers: Timers,
    ) -> None:
        self._store = store
        self._loads = loads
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
        no_entry: Continuation | None = None,
    ) -> list[Effect]:
        """Request the wanted entries from `source`, and call `then` once all are stored.

        Args:
            origin: The request that needs the entries. It stops waiting for any other copy.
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
            no_entry: Called if the source has no intact copy of the remaining entries.
        """
        by_offset = {each.offset: each for each in wanted}
        copy = _PendingCopy(source, epoch, by_offset, reserve, replace, {})
        request = None
        for pending_request, pending in list(self._pending.items()):
            pending.waiters.pop(origin, None)
            if request is None and pending.is_same(copy):
                # Keep the Copy's id: a reply in flight stays valid, and the source reads only once.
                request = pending_request
                copy = self._pending.pop(request)
            elif not pending.waiters:
                del self._pending[pending_request]
        if len(self._pending) >= self._settings.copies_max:
            del self._pending[next(iter(self._pending))]
        if len(copy.waiters) >= _WAITERS_MAX:
            del copy.waiters[next(iter(copy.waiters))]
        copy.waiters[origin] = _Waiter(then, no_room, no_entry)
        return self._send_copy(request or self.new_request(), copy, now)

    def is_copying(self, origin: RequestId, now: float) -> bool:
        """Return True if a copy for the request is incomplete, and has recently made progress."""
        recent_expiry = now + self._settings.copy_s_max - _RESTART_AFTER_S
        return any(
            origin in c.waiters and c.expires > recent_expiry for c in self._pending.values()
        )

    def is_full(self, now: float) -> bool:
        """Return True if another copy would cancel one that has recently made progress."""
        recent_expiry = now + self._settings.copy_s_max - _RESTART_AFTER_S
        return (
            sum(c.expires > recent_expiry for c in self._pending.values())
            >= self._settings.copies_max
        )

    def on_entries(self, message: Entries, sender: Address, now: float) -> list[Effect]:
        """Handle the reply to a Copy: store the entries that are wanted and intact."""
        if message.request in self._pending:
            self._store.pages.require(entry.offset for entry in message.entries)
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
            # Rule `stored-after-predecessor`. The reply is ascending, but may omit an entry.
            if missing_predecessor(self._store, entry.offset, entry.entry_id) is not None:
                continue
            if self._store_entry(copy, wanted, entry.entry):
                del copy.wanted[entry.offset]
            else:
                lacks_room = True
        waiters = copy.waiters.values()
        if not copy.wanted:
            return self._resume_all([each.then for each in waiters], now)
        if lacks_room:
            # A refusal decides nothing, so it is always safe. Without one, the requester would wait
            # for its full timeout and then blame the unit that it asked.
            return self._resume_all([each.no_room for each in waiters], now)
        if len(copy.wanted) == before:
            return self._resume_all([each.no_entry for each in waiters], now)
        # A reply carries as many entries as fit, so ask for the rest.
        return self._send_copy(self.new_request(), copy, now)

    def _resume_all(self, continuations: Iterable[Continuation | None], now: float) -> list[Effect]:
        run = self._loads.with_index
        return [effect for each in continuations if each is not None for effect in run(each, now)]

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
        tentative = store.tentative.get(offset)
        if tentative is not None and tentative.name[:2] == (wanted.entry_id, wanted.digest):
            # A forward has delivered it meanwhile, and the requester knows that it is durable
            # upstream.
            store.confirm(offset)
            return True
        if store.state(offset) not in (_REPLACEABLE if copy.replace else _WRITABLE):
            # It was forwarded or trimmed meanwhile. The resumed request checks the offset again.
            return True
        if not self._has_room(copy, len(entry)):
            return False
        store.put_data(offset, copy.epoch, wanted.entry_id, wanted.digest, entry)
        if offset < store.unit_state.closed_until:
            # The resumed request compares the name, and would otherwise read the entry again.
            store.memory.remember(offset, EntryName(wanted.entry_id, wanted.digest, len(entry)))
        return True

    def _has_room(self, copy: _PendingCopy, size: int) -> bool:
        store = self._store
        if store.memory.uncommitted_bytes > self._settings.backlog_bytes_max:
            return False
        if store.has_room(size, reserve=copy.reserve):
            return True
        # While the next journal file is being allocated, a rebuild leaves the rest to appends.
        must_wait = copy.replace and store.journal.spare_pool.can_grow
        return not must_wait and store.has_completion_room(size)

    def _send_copy(self, request: RequestId, copy: _PendingCopy, now: float) -> list[Effect]:
        copy.expires = now + self._settings.copy_s_max
        self._pending[request] = copy
        self._timer.move()
        offsets = tuple(sorted(copy.wanted)[:HELD_MAX])
        return [Send(copy.source, Copy(request, copy.epoch, offsets[0], offsets))]
