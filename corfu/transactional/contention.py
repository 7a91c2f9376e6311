"""Orders the transactions that have had a conflict, so that each of them commits.

A retry first locks its rows among the transactions of its own client, and then gets a lease on them
from the leader. So does a commit that the leader keeps refusing although it has no conflict. See
"Row locks" in docs/internals/rules-transactions.md.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from corfu.api.context import LogContext
from corfu.errors import AppendError, CorfuError, NotAppendedError
from corfu.formats.conditions import Condition, RefusalLimitError, RowHashes
from corfu.messages import CONDITION_HASHES_MAX
from corfu.refusals import reports_full_disk
from corfu.runtime.event_loop import call_soon_if_open, wait_until_done
from corfu.transactional.lock_queue import LockQueue
from corfu.types import Offset

T = TypeVar("T")

_HOLD_S_MIN, _HOLD_S_MAX = 0.25, 10.0
"""Bounds of the time for which a function may run with a lock."""

_TURN_COMMITS, _TURN_S = 16, 0.2
"""Consecutive transactions share a lease within both limits, which saves most handovers."""

_IDLE_S_MIN, _IDLE_S_MAX = 0.002, 0.025

_LEASES_MAX = 64

_LOCK_TIMEOUT = "not appended in time: transactions had locked the rows"

PLAIN_WRITERS_ADVICE = (
    "Plain appends to a stream wait at most 0.3 s for a transaction: make them in transactions "
    "too, move them to another stream"
)

_EXPIRIES_MAX = 3
"""After this many expired locks in a row, all waiters run: the holders may be waiting for one."""

_UNLOCKED_CHECKS, _LOCKED_CHECKS = 1, 8
"""How many refusals without a conflict a commit accepts before it takes a lock, or a new one.

With a lock, they come from this client's writes in flight, or mean that the lease was lost.
"""

_UNLOCKED_CHECK_S_MIN = 0.1
"""A check without a lock may always take this long, because round trips dominate a short one."""

_STARVED_CHECKS = 4
"""After this many checks with a lock, the pauses of plain appends have their full length."""

_LocalLock = asyncio.Future[None]
"""A lock within the client. It is done once the lock is held, or was given up."""


@dataclass(eq=False, slots=True)
class _Lease:
    """A lock at the leader. See `Backend.lock_rows`."""

    rows: RowHashes
    granted: asyncio.Future[Offset | None]
    released: asyncio.Future[None]
    shared_until: float = math.inf
    commits: int = 0
    users: int = 0


class ClientLocks:
    """The locks and leases of one log. Without conflicts, there are none."""

    def __init__(self, log: LogContext) -> None:
        self.log = log
        self.queue: LockQueue[_LocalLock] = LockQueue()
        self.leases: list[_Lease] = []
        self.began_at = self.committed_at = -math.inf
        """When a transaction last began, and when one last committed."""
        self.last_commit: Condition | None = None
        self.append_s = 0.0
        """The smoothed duration of the commits that had a lease, which no lock has delayed."""
        self._expiries = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    @property
    def idle_s(self) -> float:
        """Transactions are consecutive if one begins this soon after the commit of another."""
        return min(max(_IDLE_S_MIN, self.append_s), _IDLE_S_MAX)

    def unlock(self, local: _LocalLock, *, has_expired: bool = False) -> bool:
        """Remove a lock, and return True if that has ended another one's wait."""
        self._expiries = self._expiries + 1 if has_expired else 0
        ready = self.queue.remove(local)
        if self._expiries >= _EXPIRIES_MAX:
            ready, self.queue, self._expiries = list(self.queue.locks), LockQueue(), 0
        for each in ready:
            if not each.done():
                each.set_result(None)
        return bool(ready)

    def lease(self, rows: RowHashes, lease_s: float, *, needs_all: bool) -> _Lease | None:
        """Return a lease for one more user. Unless `needs_all`, one updated row may be enough."""
        now, updated = self.log.now(), rows.reads & rows.writes
        for lease in self.leases:
            fits = lease.rows.covers(rows) or (not needs_all and updated & lease.rows.writes)
            if fits and now < lease.shared_until:
                break
        else:
            self.release_unused()
            if len(self.leases) >= _LEASES_MAX or rows.size > CONDITION_HASHES_MAX:
                return None
            released = asyncio.get_running_loop().create_future()
            if (granted := self.log.backend.lock_rows(rows, lease_s, released)) is None:
                return None
            lease = _Lease(rows, granted, released)
            self.leases.append(lease)
        lease.users += 1
        return lease

    def release_unused(self, expected: frozenset[int] = frozenset()) -> None:
        """Release the leases without users, except those on rows that are `expected` next."""
        now, ends = self.log.now(), []
        for lease in [each for each in self.leases if not each.users]:
            if now < lease.shared_until < math.inf and expected & lease.rows.reads:
                ends.append(lease.shared_until)
            else:
                self.leases.remove(lease)
                lease.released.set_result(None)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if ends:
            loop = asyncio.get_running_loop()
            self._idle_timer = loop.call_later(self.idle_s, self._release_if_idle, now, min(ends))

    def _release_if_idle(self, since: float, shared_until: float) -> None:
        left_s = shared_until - self.log.now() if self.began_at >= since else 0
        self._idle_timer = asyncio.get_running_loop().call_later(left_s, self.release_unused)


class TransactionLock:
    """The lock of one transaction, through all its attempts. Use it in the log's event loop.

    Attributes:
        function_s: How long the transaction's function last ran.
        pending_reads: The number of the function's reads that are waiting for the log.
        tail: With a lease, other clients' writes to the rows are below this offset.
        committed: The condition of the last commit.
        turn_ends_at: Until when a member intends to handle records with the lock, if it is known.
        was_refused: Whether the last commit has needed a new lock because of refusals.
    """

    function_s = 0.0
    was_refused = False
    pending_reads = 0
    tail: Offset | None = None
    committed: Condition | None = None
    turn_ends_at: float | None = None
    _rows = RowHashes()
    _local: _LocalLock | None = None
    _lease: _Lease | None = None
    _timer: asyncio.TimerHandle | None = None
    _is_unused = False
    """Whether the lock was acquired after the function last ran."""
    _runs = 0
    _commit_began = math.inf

    def __init__(self, locks: ClientLocks, *, is_batch: bool = False) -> None:
        """The lock of a batch of records outlasts its commit, until `TurnPolicy` releases it."""
        self._is_batch = is_batch
        self._locks = locks
        locks.began_at = locks.log.now()
        is_consecutive = locks.began_at - locks.committed_at < locks.idle_s
        self._previous = locks.last_commit if is_consecutive else None

    @property
    def is_held(self) -> bool:
        """Whether other transactions of this client may be waiting for this one."""
        return self._local is not None

    @property
    def _hold_s(self) -> float:
        return min(_HOLD_S_MIN * 2 ** min(self._runs, 6) + 2 * self.function_s, _HOLD_S_MAX)

    async def before_retry(self, condition: Condition, deadline: float) -> None:
        """Lock the rows of an attempt that has had a conflict, or wait until the deadline."""
        await self._lock_with_lease(condition, deadline, needs_all=self._runs > 0)

    async def after_refusals(self, condition: Condition, deadline: float) -> None:
        """Lock the hashes of a refused condition, and check the log up to the lease's tail."""
        self._is_unused, self.was_refused = False, True
        await self._lock_with_lease(condition, deadline, needs_all=True)
        self._commit_began = math.inf
        if self._locks.log.now() >= deadline:
            raise NotAppendedError(_LOCK_TIMEOUT)
        try:
            await condition.advance(self.tail or Offset(0), deadline)
        except AppendError:
            raise
        except CorfuError as error:
            raise NotAppendedError(f"its condition could not be checked: {error}") from error

    def protects(self, condition: Condition) -> bool:
        """Return True if a granted lease delays all writes that would refuse a condition."""
        if self._lease is None or self.tail is None:
            return False
        return RowHashes.decode(condition.reads, condition.hashes).reads <= self._lease.rows.reads

    async def _lock_with_lease(
        self, condition: Condition, deadline: float, *, needs_all: bool
    ) -> None:
        locks, log, self.turn_ends_at = self._locks, self._locks.log, None
        if not self._is_unused:
            await self._acquire(RowHashes.decode(condition.reads, condition.hashes), deadline)
        self._is_unused = False
        if self._local in locks.queue.locks and self._rows.reads and log.now() < deadline:
            lease = self._lease = locks.lease(self._rows, self._hold_s, needs_all=needs_all)
            if lease is not None and await wait_until_done(lease.granted, deadline - log.now()):
                lease.shared_until = min(lease.shared_until, log.now() + _TURN_S)
                self.tail = lease.granted.result()

    def limit_hold(self) -> None:
        """Have the lock expire unless the function, which runs next, ends in time."""
        self._start_timer(_HOLD_S_MAX)
        self._runs += 1

    def extend_hold(self) -> None:
        """Restart the time limit of a held lock, because the function keeps reading new rows."""
        if self.is_held and self._timer is not None and not self._timer.cancelled():
            self._start_timer(_HOLD_S_MAX)

    async def before_commit(self, condition: Condition, deadline: float) -> bool:
        """Wait for this client's locks on the written rows. Return False at the deadline."""
        queue = self._locks.queue
        if not queue.locks:
            return True
        rows = RowHashes.decode(condition.reads, condition.hashes)
        if self._timer is not None:
            self._timer.cancel()
        unlocked = rows.writes - self._rows.writes if self.is_held else rows.writes
        if queue.is_read(unlocked, self._local):
            await self._acquire(rows, deadline)
            self._is_unused = True
        self._commit_began = self._locks.log.now()
        return self._commit_began < deadline

    def on_committed(self, condition: Condition) -> None:
        """Release the lock, unless it is a batch's. The lease stays if the rows are needed next."""
        locks, previous = self._locks, self._previous
        locks.last_commit = self.committed = condition
        locks.committed_at = locks.log.now()
        if self.tail is not None and (took_s := locks.committed_at - self._commit_began) >= 0:
            locks.append_s += (took_s - locks.append_s) / (4 if locks.append_s else 1)
        if self._is_batch:
            return
        has_successor = self._unlock()
        if locks.leases:
            expected = RowHashes.decode(condition.reads, condition.hashes).writes
            for lease in locks.leases:
                if lease.granted.done() and expected & lease.rows.reads:
                    lease.commits += 1
                    if lease.commits >= _TURN_COMMITS:
                        lease.shared_until = -math.inf
            if not has_successor:
                before = previous and RowHashes.decode(previous.reads, previous.hashes)
                expected &= before.writes if before else frozenset()
            locks.release_unused(expected)

    def close(self) -> None:
        """Release the lock soon, if it is held or requested. Any thread may call this."""
        if (local := self._local) is not None:
            call_soon_if_open(local.get_loop(), self.release)

    def release(self) -> None:
        """Release the lock and its lease."""
        self._unlock()
        self._locks.release_unused()

    def release_after(self, delay_s: float) -> None:
        """Keep the lock after a commit, and release it unless `limit_hold` is called in time."""
        self._runs = 0
        self._set_timer(delay_s, self.release)

    async def _acquire(self, rows: RowHashes, deadline: float) -> None:
        locks = self._locks
        if self.is_held:
            self.release()
        # Attempts may use different rows, and one that a read has ended has not shown them all.
        merged = RowHashes(rows.reads | self._rows.reads, rows.writes | self._rows.writes)
        self._rows = merged if merged.size <= CONDITION_HASHES_MAX else rows
        local = self._local = asyncio.get_running_loop().create_future()
        if not locks.queue.add(local, self._rows):
            try:
                await wait_until_done(local, deadline - locks.log.now())
            except asyncio.CancelledError:
                # An interrupted thread may have called `close` before the lock was requested.
                self.release()
                raise

    def _start_timer(self, left_s: float) -> None:
        delay_s = min(self._hold_s, left_s)
        self._set_timer(delay_s, partial(self._expire, left_s - delay_s))

    def _set_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def _expire(self, left_s: float) -> None:
        is_in_turn = self._locks.log.now() < (self.turn_ends_at or -math.inf) + _HOLD_S_MIN
        if (self.pending_reads or is_in_turn) and left_s > 0:
            # Rule `reads-keep-lock`.
            self._start_timer(left_s)
            return
        self._unlock(has_expired=True)
        self._locks.release_unused()

    def _unlock(self, *, has_expired: bool = False) -> bool:
        if (local := self._local) is None:
            return False
        if self._timer is not None:
            self._timer.cancel()
        if self._lease is not None:
            self._lease.users -= 1
        self._local = self._lease = self.tail = None
        self._is_unused = False
        return self._locks.unlock(local, has_expired=has_expired)


async def append_with_locks(
    locks: ClientLocks,
    append: Callable[[], Awaitable[T]],
    condition: Condition,
    deadline: float,
    lock: TransactionLock | None = None,
    snapshot_at: float | None = None,
) -> T:
    """Run a conditional append, and repeat it with a lock if the leader keeps refusing it.

    Rule `refusals-take-lock`: a condition with too many keys has the hashes of whole streams, so
    writes of unrelated keys refuse it, and a busy writer would precede every token request.

    Args:
        locks: The log's locks.
        append: Appends the entry with `condition`. Its errors are passed on.
        condition: The entry's condition.
        deadline: The time at which to give up.
        lock: The caller's lock, after its `before_commit`. The caller releases it.
        snapshot_at: When the condition's snapshot was the tail, if that is known.
    """
    if lock is None and locks.queue.locks:
        with closing(TransactionLock(locks)) as own:
            if not await own.before_commit(condition, deadline):
                raise NotAppendedError(_LOCK_TIMEOUT)
            return await append_with_locks(locks, append, condition, deadline, own, snapshot_at)
    is_protected = lock is not None and lock.protects(condition)
    condition.checks_left = _LOCKED_CHECKS if is_protected else _UNLOCKED_CHECKS
    if lock is not None and lock.was_refused:
        lock.was_refused = False
        if not is_protected:
            # The log would grow during a check without a lock, which has just failed to help.
            condition.checks_left = 0
    if snapshot_at is not None and not is_protected:
        condition.check_timeout = partial(_unlocked_check_timeout, locks.log, snapshot_at)
    with suppress(RefusalLimitError):
        return await append()
    condition.check_timeout = nullcontext
    with closing(TransactionLock(locks)) if lock is None else nullcontext(lock) as held:
        return await _append_locked(locks.log, append, condition, deadline, held)


@asynccontextmanager
async def _unlocked_check_timeout(log: LogContext, snapshot_at: float) -> AsyncIterator[None]:
    """End a check of the log once it has taken longer than the writes that it checks.

    The log grows faster than such a check advances, so more would remain to check with the lock.
    """
    try:
        async with asyncio.timeout(max(_UNLOCKED_CHECK_S_MIN, log.now() - snapshot_at)):
            yield
    except TimeoutError:
        raise RefusalLimitError("the log grows faster than this client reads it") from None


async def _append_locked(
    log: LogContext,
    append: Callable[[], Awaitable[T]],
    condition: Condition,
    deadline: float,
    lock: TransactionLock,
) -> T:
    """Repeat a refused append with new leases. A timeout explains why those did not help."""
    checks = 0.0
    try:
        while True:
            condition.checks_left = _LOCKED_CHECKS
            await lock.after_refusals(condition, deadline)
            with suppress(RefusalLimitError):
                return await append()
            checks += _LOCKED_CHECKS
    except NotAppendedError as error:
        checks += _LOCKED_CHECKS - condition.checks_left
        if type(error) is not NotAppendedError or log.now() < deadline or checks < _STARVED_CHECKS:
            raise
        if reports_full_disk(error):
            # The tokens of its own failed writes have caused the checks.
            raise
        raise NotAppendedError(
            f"{error}. The log was checked {checks:.0f} times without a conflict, but other keys "
            f"were written again each time. {PLAIN_WRITERS_ADVICE}, or run this client nearer to "
            "the cluster"
        ) from error
