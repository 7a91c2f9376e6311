"""`TurnPolicy`: when the transactions of `Member.process` take a lock, and how long they run.

Members that update the same rows can only commit one after another. An attempt without a lock would
be wasted, so they lock first. A *turn* is the time for which a member holds that lock. It is long
compared with a handover, so several members are about as fast as one (rule `members-take-turns`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import TypeVar

from corfu.api.internals import LogInternals
from corfu.formats.conditions import Condition
from corfu.formats.labels import NewRecord
from corfu.runtime.event_loop import wait_until_done
from corfu.transactional.contention import TransactionLock
from corfu.transactional.transactions import Transaction

T = TypeVar("T")

_UNLOCKED_S = 0.2
"""Without a lock, the records so far are committed after this much time in the handler."""

_UNLOCKED_SHARE_MIN = 1 / 8
"""The share of that time at first, and after a conflict. Each commit without a lock doubles it.

An attempt that conflicts is wasted, and may take CPU time from the member whose turn it is.
"""

SAMPLE_RECORDS = 32
"""That share applies only after this many records, because a retry locks the rows that they used.

The rows of a few records may not overlap. Two members would then run whole batches at once. Nor do
their reads count towards the time: a distant member would never read enough rows to start a scan.
"""

_TURN_S_MIN, _TURN_S_MAX = 0.1, 1.0
_TURN_FACTOR = 16
"""Within those bounds, a turn lasts this many times as long as its first reads and a commit."""

_TURNS_MIN, _TURNS_MAX = 4, 64
"""How many turns follow a conflict. The number grows until an attempt commits without a lock."""

_POLL_S = 0.05
"""How often a member that waits for its turn checks for an interruption."""


class TurnPolicy:
    """Creates the transactions of one member. Await its coroutines in the log's event loop."""

    def __init__(self, log: LogInternals) -> None:
        self._log = log
        self._lock = TransactionLock(log.locks, is_batch=True)
        self._turns = self._turns_left = 0
        self._unlocked_share = _UNLOCKED_SHARE_MIN
        self._began_at = -math.inf
        """When the present attempt began."""
        self._pausable_appends: list[NewRecord] = []
        """The last commit's appends, if it has read streams: only then does a lock pause any."""

    async def begin(self, is_interrupted: Callable[[], bool]) -> Transaction | None:
        """Return the first attempt for a batch, or None if its wait is interrupted."""
        log, last = self._log, self._lock
        if not last.is_held:
            lock = self._lock = TransactionLock(log.locks, is_batch=True)
            lock.function_s, lock.committed = last.function_s, last.committed
            if self._turns_left and lock.committed is not None:
                self._turns_left -= 1
                lock.was_refused = last.was_refused
                # The last commit's rows predict which ones the members share.
                if not await self._wait(self._lock_first(lock.committed), is_interrupted):
                    return None
        self._began_at = log.now()
        tx = Transaction(log, None, self._lock)
        if self._lock.is_held:
            self._lock.limit_hold()
            tx._must_wait_for_queue = not self._pausable_appends
        return tx

    async def _lock_first(self, condition: Condition) -> None:
        """Wait for queued appends (rule `condition-follows-queue`), and then lock the rows."""
        log = self._log
        await log.backend.wait_for_queue(self._pausable_appends, log.deadline(None))
        await self._lock.before_retry(condition, log.deadline(None))

    async def retry(
        self, tx: Transaction, pause_s: float, is_interrupted: Callable[[], bool]
    ) -> Transaction | None:
        """Like `begin`, after a conflict. See `Transaction._next_attempt`."""
        self._begin_turns()
        locked = await self._wait(tx._next_attempt(pause_s), is_interrupted)
        self._began_at = self._log.now()
        return None if locked is None else locked.result()

    def time_limit(self, tx: Transaction, records: int) -> float:
        """Return the time at which to commit. Call this after the calls for the first records."""
        assert 1 <= records <= SAMPLE_RECORDS
        log, lock = self._log, self._lock
        # The first reads may be slow, and they fetch the rows of most other records too.
        start = min(self._began_at + tx._read_s, log.now())
        if not lock.is_held:
            return start + _UNLOCKED_S * (1 if records < SAMPLE_RECORDS else self._unlocked_share)
        if lock.turn_ends_at is None:
            turn_s = _TURN_FACTOR * (tx._read_s + log.locks.append_s)
            lock.turn_ends_at = start + min(max(_TURN_S_MIN, turn_s), _TURN_S_MAX)
        return lock.turn_ends_at

    async def commit(self, tx: Transaction, has_backlog: bool, *, large: bool) -> None:
        """Commit an attempt. The turn continues if it has time for another such batch."""
        lock, handled_at = self._lock, self._log.now()
        was_locked = lock.is_held
        await tx._commit(large=large)
        now = self._log.now()
        self._pausable_appends = tx._appends if tx._reads.streams else []
        if lock.is_held and not was_locked and now - handled_at > handled_at - self._began_at:
            # After refusals, checking the log has taken longer than running with the lock would.
            self._begin_turns()
        if not (lock.is_held or self._turns_left):
            self._turns, self._unlocked_share = 0, min(2 * self._unlocked_share, 1.0)
        left_s = (lock.turn_ends_at or now) - now
        if has_backlog and lock.is_held and left_s > now - self._began_at:
            lock.release_after(left_s)
        else:
            lock.release()

    def end_turn(self) -> None:
        """Release the lock soon, if there is one. Any thread may call this."""
        self._lock.close()

    def _begin_turns(self) -> None:
        """Have the next batches lock their rows first."""
        if not self._turns_left:
            self._turns = min(max(_TURNS_MIN, _TURNS_MIN * self._turns), _TURNS_MAX)
        self._turns_left, self._unlocked_share = self._turns, _UNLOCKED_SHARE_MIN

    async def _wait(
        self, locking: Coroutine[object, object, T], is_interrupted: Callable[[], bool]
    ) -> asyncio.Task[T] | None:
        """Return the finished task of `locking`, or None after an interruption."""
        task = asyncio.create_task(locking)
        try:
            while not await wait_until_done(task, _POLL_S):
                if is_interrupted():
                    return None
        finally:
            if task.cancel():
                self._lock.release()
        task.result()
        return task
