"""The gateway's side of the trim limit: the lowest log offset that the gateway state needs.

The state needs its newest checkpoint and all later entries, and the batches of transactions that
are open or not yet copied. The sequencer leader trims nothing from the limit on, and records a
request when a trim or retention wants more. A gateway then checkpoints and raises the limit.

A checkpoint that is being written is safe, because its parts follow the previous checkpoint. Index
pages need no limit, because a page follows everything that it lists.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count

from corfu.cluster.trim_holds import (
    HOLD_EVERYTHING,
    LIMIT_CELL,
    OVERDUE_CELL,
    REQUEST_CELL,
    TOPICS_CELL,
    TRANSACTION_CELL,
    LimitReason,
    OldestTransaction,
    TopicRetentions,
    TrimLimit,
)
from corfu.errors import UnavailableError
from corfu.formats import schema
from corfu.formats.disk_reserve import Reserve
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.state.commands import EndTransaction
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import Cell
from corfu.types import Offset

from .checkpoints import CheckpointPointer, request_deadline
from .recovery import RecoveringReplayer
from .topic_retention import publish_retention, topic_retentions

_CATCH_UP_S = 2.0
"""Longest wait for replay before a requested checkpoint. On a full disk, a hole can block it."""

_STANDBY_POLLS = 3
"""Gateways that do not lead slot 0 look for requests this many times less often."""

_NAME_LENGTH_MAX = 200
"""The part of a transactional id that is published."""

_Write = Callable[[EndTransaction], Awaitable[object]]


def _open_batches(state: GatewayState) -> dict[str, Offset]:
    """Return the offset of each open transaction's oldest batch, by transactional id."""
    oldest = {}
    for name, transaction in state.transactions.open.items():
        offsets = [
            batch.at.offset
            for partitions in transaction.topics.values()
            for batches in partitions.values()
            for batch in batches
            if batch.generation in state.topics
        ]
        if offsets:
            oldest[name] = min(offsets)
    return oldest


def needed_from(
    state: GatewayState, pointer: CheckpointPointer, applied_until: Offset, overdue: int = 0
) -> TrimLimit:
    """Return the lowest offset that a gateway needs to continue from the checkpoint.

    A transaction that was copied after the checkpoint needs nothing, since replay finds the copies.
    Committed batches below `overdue` are copied from the archive, unless they have been deleted.
    """
    uncopied = (
        batch.at.offset
        for batches in state.transactions.uncopied.values()
        for batch in batches.values()
        if batch.at.offset >= overdue
    )
    # A state that is behind the checkpoint does not know the batches in between.
    checkpointed = Offset(min(pointer.at, applied_until))
    oldest = min((*_open_batches(state).values(), *uncopied), default=checkpointed)
    if oldest < checkpointed:
        return TrimLimit(oldest, LimitReason.TRANSACTION)
    return TrimLimit(checkpointed, LimitReason.CHECKPOINT)


class TrimLimitPublisher:
    """Publishes the trim limit. Every call may raise UnavailableError or AppendError."""

    def __init__(self, replayer: RecoveringReplayer, poll_s: float, write: _Write) -> None:
        """`write` appends a command, and returns its result."""
        self._write = write
        self._replayer = replayer
        self._log = replayer.log
        self._poll_s = poll_s
        self._cells: dict[str, Cell] = {}

    async def hold(self) -> None:
        """Stop all trims if there is no limit. Call this before the state is loaded."""
        await self.refresh()
        while self._limit is None:
            await self._store(LIMIT_CELL, HOLD_EVERYTHING)

    async def run(self, leads: Callable[[], bool]) -> None:
        """Serve the leader's requests, until cancelled. `leads` is true for one gateway.

        The others step in if a request stays unserved.
        """
        was_pending = False
        for poll in count(1):
            await self._log.endpoint.sleep(self._poll_s)
            if not leads() and poll % _STANDBY_POLLS:
                continue
            await self.refresh()
            limit = self._limit
            is_pending = limit is None or limit.offset < self._wanted
            if leads() or (is_pending and was_pending):
                await self._serve(is_released=limit is None)
            was_pending = is_pending

    async def _serve(self, *, is_released: bool) -> None:
        # A released limit returns only with a new checkpoint. If none fits on the disk, the
        # operator can therefore still trim.
        if not is_released:
            await self.abort_overdue()
            await self.advance()
        if is_released or self._replayer.checkpoints.pointer.at < self._wanted:
            await self._checkpoint()
            await self.advance()

    async def abort_overdue(self) -> list[str]:
        """Abort the transactions that keep the cluster full, and return their ids."""
        state, overdue, aborted = self._replayer.state, self._number(OVERDUE_CELL), []
        limit = self._limit
        if not self._replayer.is_replaying or limit is None or overdue <= limit.offset:
            return []
        # Without the bump, a producer would continue and commit a partial transaction.
        commands = [
            EndTransaction(name, state.transactions.transactors[name].identity, False, bumps=True)
            for name, offset in _open_batches(state).items()
            if offset < overdue
        ]
        results = await asyncio.gather(*map(self._write, commands))
        for command, result in zip(commands, results, strict=True):
            if not isinstance(result, Code):
                LOG.warning("aborted the transaction of %r: the cluster is full", command.name)
                aborted.append(command.name)
        return aborted

    async def advance(self) -> None:
        """Raise the limit as far as the newest checkpoint and the transactions allow."""
        state, pointer = self._replayer.state, self._replayer.checkpoints.pointer
        if not self._replayer.is_replaying or state.era != pointer.era:
            return
        applied_until = self._replayer.deferred.applied_until
        oldest = needed_from(state, pointer, applied_until)
        needed = oldest
        if (overdue := self._number(OVERDUE_CELL)) > oldest.offset:
            needed = needed_from(state, pointer, applied_until, overdue)
        # First, because erasures must wait for the copies of the batches below the limit.
        await self._publish_transaction(state, oldest)
        if not self._is_raised_by(needed):
            return
        # First, because retention may pass a topic's records once the limit is raised.
        has_archive = await self._log.archive.is_on(fresh=False)
        wanted = TopicRetentions() if has_archive else topic_retentions(state)
        if wanted != _published_topics(self._cells):
            await publish_retention(self._log, state)
        while self._is_raised_by(needed):
            await self._store(LIMIT_CELL, needed)

    async def _publish_transaction(self, state: GatewayState, oldest: TrimLimit) -> None:
        names = (name for name, at in _open_batches(state).items() if at == oldest.offset)
        new = OldestTransaction(oldest, next(names, "")[:_NAME_LENGTH_MAX])
        while True:
            old = OldestTransaction.from_cells(self._cells).limit
            is_later = (old.offset, old.reason) < (oldest.offset, oldest.reason)
            is_needed = LimitReason.TRANSACTION in (old.reason, oldest.reason)
            if not (is_later and is_needed) or self._limit is None:
                return
            await self._store(TRANSACTION_CELL, new)

    @property
    def _limit(self) -> TrimLimit | None:
        """The most recently seen limit; None if there was none, or it was released."""
        cell = self._cells.get(LIMIT_CELL)
        limit = None if cell is None else TrimLimit.from_cell(cell)
        return None if limit is None or limit.reason is LimitReason.RELEASED else limit

    @property
    def _wanted(self) -> int:
        return max(self._number(REQUEST_CELL), self._number(OVERDUE_CELL))

    def _number(self, name: str) -> int:
        cell = self._cells.get(name)
        return 0 if cell is None else cell.number

    def _is_raised_by(self, needed: TrimLimit) -> bool:
        limit = self._limit
        return limit is None or (limit.offset, limit.reason) < (needed.offset, needed.reason)

    async def refresh(self) -> None:
        """Fetch the current limit and request."""
        self._cells = await self._replayer.checkpoints.refresh_cells()

    async def _store(self, name: str, value: TrimLimit | OldestTransaction) -> None:
        """Compare and set: store a value, unless its cell has changed since it was last seen."""
        cell = Cell(name, self._number(name) + 1, schema.pack(value))
        self._cells[name] = await self._log.directory.raise_cell(cell, request_deadline(self._log))

    async def _checkpoint(self) -> None:
        """Checkpoint as much as can be replayed: trimming that much may unblock the rest."""
        replayer = self._replayer
        with suppress(TimeoutError, UnavailableError):
            async with asyncio.timeout(_CATCH_UP_S):
                await replayer.catch_up()
        if replayer.state.at > replayer.checkpoints.pointer.at:
            await replayer.checkpoint_now(Reserve.TRIM)


def _published_topics(cells: Mapping[str, Cell]) -> TopicRetentions:
    cell = cells.get(TOPICS_CELL)
    return TopicRetentions() if cell is None else TopicRetentions.from_cell(cell)
