"""The leader's row locks of one epoch, and the token requests that they delay. No I/O.

See "Row locks" in docs/internals/rules-transactions.md.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

from corfu.formats.conditions import RowHashes
from corfu.messages import (
    CONDITION_HASHES_MAX,
    LOCK_LEASE_S_MAX,
    LOCK_POLL_S,
    GetToken,
    GetTokenIf,
    LockRows,
    LockState,
    MayHaveChanged,
    RowsLocked,
)
from corfu.transactional.lock_queue import LockQueue
from corfu.types import Address, Incarnation, RequestId, StreamId

from .grants import Grants
from .stream_pauses import LockId, Resume, StreamPauses

_LOCKS_MAX, _HASHES_MAX, _DELAYED_MAX = 1024, 65_536, 4096
"""Beyond these limits, transactions compete without locks."""

_ENDED_MAX = 4096

_REPEAT_S = 0.3
"""A waiting client loses its place unless it repeats its request this soon after a reply."""


@dataclass(eq=False, slots=True)
class _Lock:
    """A lock, and the unanswered request for it. At `due`, that is answered or the lock ends."""

    id: LockId
    rows: RowHashes
    streams: frozenset[StreamId]
    """The streams that it reads, and that may have plain writers."""
    lease_s: float
    request: tuple[LockRows, Address] | None = None
    due: float = math.inf
    is_held: bool = False


class _DelayedWrite(NamedTuple):
    request: GetTokenIf
    sender: Address
    writes: frozenset[int]
    due: float


class RowLocks:
    """Grants leases on rows in order of arrival, and delays other clients' writes to those rows."""

    def __init__(self, grants: Grants) -> None:
        self._grants = grants
        self._pauses = StreamPauses(grants)
        self._queue: LockQueue[_Lock] = LockQueue()
        self._locks: dict[LockId, _Lock] = {}
        self._ready: dict[_Lock, None] = {}
        """The locks that wait for no other lock, but are not held yet."""
        self._holders: dict[int, list[Incarnation]] = {}
        """For each hash that held locks read, their clients."""
        self._ended: OrderedDict[LockId, None] = OrderedDict()
        """Recently released locks, which a late duplicate must not take again."""
        self._delayed: dict[RequestId, _DelayedWrite] = {}
        self._refused: dict[tuple[Incarnation, frozenset[int]], float] = {}
        """Delayed writes that must be requested again, and until when they keep their place."""
        self._hashes = 0
        self._has_released = False
        self._replies: list[tuple[Address, RowsLocked | MayHaveChanged]] = []
        self.deadline = math.inf
        """When `serve` must be called next."""

    def handle(self, message: LockRows, sender: Address, now: float) -> None:
        """Request, renew or release a lock. Call `serve` next."""
        id_ = message.request.client, message.lock
        if not message.lease_ms:
            self._ended[id_] = None
            if len(self._ended) > _ENDED_MAX:
                self._ended.popitem(last=False)
            if id_ in self._locks:
                self._remove(self._locks[id_])
        if (lock := self._locks.get(id_) or self._add(id_, message)) is None:
            self._reply(message, sender, LockState.NONE)
            return
        if lock.request is None:
            lock.due = now + LOCK_POLL_S
        elif lock.request[0].request.sequence >= message.request.sequence:
            return
        lock.request = message, sender
        if lock.is_held:
            self._answer(lock, now)

    def delays(self, request: GetToken, sender: Address, now: float) -> bool:
        """Return True if a well-formed request must wait. `serve` then resumes or answers it."""
        if isinstance(request, GetTokenIf) and self._delays_rows(request, sender, now):
            return True
        return self._pauses.delays(request, sender)

    def on_checked(self, request: GetTokenIf, now: float, *, is_granted: bool) -> None:
        """Record the outcome of a condition, which may begin or end a pause of its streams."""
        if self._pauses.on_checked(request, is_granted=is_granted):
            # No plain token may be granted between a refusal and its pause.
            self._pauses.begin_pending(now)
            self.deadline = min(self.deadline, max(now, self._pauses.deadline))

    def _delays_rows(self, request: GetTokenIf, sender: Address, now: float) -> bool:
        if not (self._holders or self._refused) or len(self._delayed) >= _DELAYED_MAX:
            return False
        client = request.request.client
        writes = RowHashes.decode(request.reads, request.hashes).writes
        if self._refused.pop((client, writes), None) is not None:
            self.deadline = now
        holders = self._holders_of(writes) - {client}
        if not holders or self._grants.snapshot_needed(request) > request.snapshot:
            return False
        # Holders may write rows that their locks do not name, and must not wait for each other.
        for other in self._delayed.values():
            if other.request.request.client in holders and client in self._holders_of(other.writes):
                return False
        self._delayed[request.request] = _DelayedWrite(request, sender, writes, now + LOCK_POLL_S)
        self.deadline = min(self.deadline, now + LOCK_POLL_S)
        return True

    def is_delayed(self, request: RequestId) -> bool:
        """Return True if a token request is waiting for a lock."""
        return request in self._delayed or request in self._pauses.delayed

    def delayed(self) -> list[tuple[GetToken, Address]]:
        """Return the delayed token requests with their senders."""
        paused = [(each.request, each.sender) for each in self._pauses.delayed.values()]
        return [*paused, *((each.request, each.sender) for each in self._delayed.values())]

    def serve(
        self, now: float, resume: Resume, resume_paused: Resume
    ) -> list[tuple[Address, RowsLocked | MayHaveChanged]]:
        """End leases, resume delayed writes, and then grant locks. Return the replies to send."""
        for lock in [each for each in self._locks.values() if each.due <= now]:
            if lock.request is None:
                self._remove(lock)
            else:
                self._answer(lock, now)
        self._pauses.end_due(now, resume_paused)
        if self._has_released or now >= self.deadline:
            self._serve_writes(now, resume)
        wanted = {each for write in self._delayed.values() for each in write.writes}
        self._refused = {write: due for write, due in self._refused.items() if due > now}
        wanted.update(*(writes for _, writes in self._refused))
        # Otherwise overlapping locks of readers could delay a write forever.
        for lock in [each for each in self._ready if wanted.isdisjoint(each.rows.reads)]:
            if self._pauses.may_begin(lock.streams):
                self._grant(lock, now)
        self._pauses.begin_pending(now)
        times = [*self._refused.values(), *(each.due for each in self._locks.values())]
        times.append(max(now, self._pauses.deadline))
        self.deadline = min([*times, *(each.due for each in self._delayed.values())])
        replies, self._replies, self._has_released = self._replies, [], False
        return replies

    def _serve_writes(self, now: float, resume: Resume) -> None:
        for id_, write in list(self._delayed.items()):
            if self._holders_of(write.writes) <= {id_.client}:
                del self._delayed[id_]
                resume(write.request, write.sender, now)
            elif now >= write.due:
                # Clients of all versions ask again at once, and do not suspect the leader.
                del self._delayed[id_]
                self._refused[id_.client, write.writes] = now + LOCK_POLL_S
                until = write.request.snapshot if write.request.reads else self._grants.next
                refusal = MayHaveChanged(id_, self._grants.epoch, until)
                self._replies.append((write.sender, refusal))

    def _holders_of(self, writes: frozenset[int]) -> set[Incarnation]:
        return {client for each in writes for client in self._holders.get(each, ())}

    def _add(self, id_: LockId, message: LockRows) -> _Lock | None:
        count, rest = divmod(len(message.hashes), 8)
        is_valid = not rest and message.reads <= count <= CONDITION_HASHES_MAX
        has_room = len(self._locks) < _LOCKS_MAX and self._hashes + count <= _HASHES_MAX
        if id_ in self._ended or not (is_valid and has_room):
            return None
        rows = RowHashes.decode(message.reads, message.hashes)
        streams = frozenset(self._grants.streams_read(list(rows.reads)))
        lock = self._locks[id_] = _Lock(id_, rows, streams, message.lease_ms / 1000)
        self._hashes += lock.rows.size
        if self._queue.add(lock, lock.rows):
            self._ready[lock] = None
        return lock

    def _grant(self, lock: _Lock, now: float) -> None:
        del self._ready[lock]
        lock.is_held = True
        for each in lock.rows.reads:
            self._holders.setdefault(each, []).append(lock.id[0])
        self._grants.watch_locked(list(lock.rows.reads), [])
        self._pauses.add(lock.id, lock.rows.reads, lock.streams, lock.lease_s)
        self._answer(lock, now)

    def _remove(self, lock: _Lock) -> None:
        del self._locks[lock.id]
        self._hashes -= lock.rows.size
        self._ready.pop(lock, None)
        self._ready |= dict.fromkeys(self._queue.remove(lock))
        if lock.is_held:
            self._has_released = True
            self._pauses.remove(lock.id)
            for each in lock.rows.reads:
                self._holders[each].remove(lock.id[0])
                if not self._holders[each]:
                    del self._holders[each]
            self._grants.watch_locked([], [h for h in lock.rows.reads if h not in self._holders])

    def _answer(self, lock: _Lock, now: float) -> None:
        if lock.request is not None:
            (message, sender), lock.request = lock.request, None
            lease_s = min(message.lease_ms / 1000, LOCK_LEASE_S_MAX)
            lock.due = now + (lease_s if lock.is_held else _REPEAT_S)
            self._reply(message, sender, LockState.HELD if lock.is_held else LockState.WAITING)

    def _reply(self, message: LockRows, sender: Address, state: LockState) -> None:
        self._replies.append((sender, RowsLocked(message.request, state, self._grants.next)))
