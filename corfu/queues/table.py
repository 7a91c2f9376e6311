"""The table of a native queue, and the transactions with which tools change and reset it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import TypeVar

from corfu.api.internals import LogInternals
from corfu.api.retries import LASTING_ERRORS, ConsumerBackoff, retry
from corfu.errors import LostError
from corfu.messages import QUEUE_PREFIX
from corfu.places import OnLost
from corfu.queues.change import QueueChange
from corfu.queues.checkpointer import checkpoint_if_due
from corfu.queues.claims import CLAIM_PREFIX, SPANS_KEY, fence_of
from corfu.queues.ranges import (
    FENCE_KEY,
    RangeChange,
    reset_ranges,
    stored_ranges,
)
from corfu.queues.rows import PARKED_PREFIX, rows_per_write
from corfu.queues.stream_rows import STREAMS_KEY, SUSPENDED_PREFIX
from corfu.queues.view import QueueView
from corfu.transactional.table_reader import Rows
from corfu.transactional.tables import Table, read_rows
from corfu.transactional.transactions import Caller, Transaction, run_transaction
from corfu.types import Position

T = TypeVar("T")


async def until_available(log: LogInternals, name: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an attempt for the queue `name` through conflicts and outages."""
    backoff = ConsumerBackoff(f"queue {name}", log.backend.new_backoff())
    return await retry(
        attempt, lambda error: asyncio.sleep(backoff.on_error(error)), ends_on=LASTING_ERRORS
    )


class QueueTable:
    """The rows of one queue. `corfu.queues.ranges` decides what they must hold."""

    def __init__(self, log: LogInternals, name: str, on_lost: OnLost = "raise") -> None:
        self._log = log
        self._name = name
        self._on_lost = on_lost
        # Trims cannot make the rows wrong. Lost offsets can, so `_checked` looks for those.
        self._table = Table(log, QUEUE_PREFIX + name, "skip")

    async def create(self) -> None:
        """Create the table if it does not exist."""
        await self._table.create()

    async def rows(self) -> Rows:
        """Return the present rows. They may change when the caller next waits."""
        log = self._log
        return self._checked(await read_rows(log, self._table.name, "skip", log.deadline(None)))

    async def change(self, function: Callable[[QueueChange], T]) -> T:
        """Commit what `function` adds to a change, and return its result. It may be repeated."""

        async def attempt(tx: Transaction) -> T:
            change = QueueChange(self._log.queue_views.view(self._name, await self._read(tx)))
            result = function(change)
            await self._write(tx, change.build())
            return result

        return await self._transact(attempt)

    async def view(self) -> QueueView:
        """Return the present state. It may change when the caller next waits."""
        return self._log.queue_views.view(self._name, await self.rows())

    async def reset(self, cursor: Position) -> int:
        """Forget all outcomes, and have the queue continue from `cursor`. Return the new fence."""

        async def attempt(tx: Transaction) -> int:
            rows, fence = await self._read(tx), self._next_fence()
            await self._write(tx, reset_ranges(rows, cursor, fence))
            return fence

        return await self._transact(attempt)

    async def delete_obsolete_rows(self, progress: Callable[[int, int], None]) -> None:
        """Delete the rows from before a reset, unless a worker has taken over that work."""

        async def attempt(tx: Transaction, keys: list[bytes]) -> bool:
            if any(each.fence != each.reset_fence for each in stored_ranges(await self._read(tx))):
                return False
            for key in keys:
                value = await tx.get(self._table, key)
                if value is not None and fence_of(value) < fence:
                    tx.delete(self._table, key)
            return True

        rows = await self.rows()
        fence = max((each.reset_fence for each in stored_ranges(rows)), default=0)
        kinds = PARKED_PREFIX, CLAIM_PREFIX, SPANS_KEY, STREAMS_KEY, SUSPENDED_PREFIX
        fenced = (key for key in rows if key.startswith(kinds))
        obsolete = [key for key in fenced if fence_of(rows[key]) < fence]
        size = rows_per_write(
            max((k for k in obsolete if k[:1] == SUSPENDED_PREFIX), key=len, default=b"")
        )
        for at in range(0, len(obsolete), size):
            progress(at, len(obsolete))
            if not await self._transact(attempt, obsolete[at : at + size]):
                return

    async def _transact(self, function: Callable[..., Awaitable[T]], *args: object) -> T:
        result: T = await run_transaction(self._log, Caller(), function, args, None)
        await checkpoint_if_due(self._log, self._table.name)
        return result

    async def _read(self, tx: Transaction) -> Rows:
        """Make a transaction depend on there being no new fence. Return the rows that it sees."""
        await tx.get(self._table, FENCE_KEY)
        return self._checked(self._log.tables.rows[self._table.name])

    async def _write(self, tx: Transaction, change: RangeChange) -> None:
        # The table is loaded, so these reads do not wait, and see the same rows as `_read` did.
        for key in change.reads:
            await tx.get(self._table, key)
        for key, value in change.rows:
            if value is None:
                tx.delete(self._table, key)
            else:
                tx.put(self._table, key, value)

    def _next_fence(self) -> int:
        """Return a fence above all committed ones, even if their rows were trimmed."""
        return self._log.tables.offset + 1

    def _checked(self, rows: Rows) -> Rows:
        loss = self._log.tables.losses.get(self._table.name)
        if isinstance(loss, LostError) and self._on_lost != "skip":
            error = copy(loss)
            error.args = (
                f"offset {loss.offset} is lost, and may have held unfinished jobs of queue "
                f'{self._name}: restore a backup, or accept their loss with on_lost="skip"',
            )
            raise error
        return rows
