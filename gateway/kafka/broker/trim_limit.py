"""The gateway's side of the trim limit: the lowest log offset that the gateway state needs.

The state needs its newest checkpoint and all later entries, and the batches of transactions that
are open or not yet copied. The sequencer leader trims nothing from the limit on, and records a
request when a trim or retention wants more. A gateway then checkpoints and raises the limit.

A checkpoint that is being written is safe, because its parts follow the previous checkpoint. Index
pages need no limit, because a page follows everything that it lists.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count

from corfu.cluster.trim_holds import (
    HOLD_EVERYTHING,
    LIMIT_CELL,
    REQUEST_CELL,
    TOPICS_CELL,
    LimitReason,
    TopicRetentions,
    TrimLimit,
)
from corfu.errors import UnavailableError
from corfu.formats import schema
from corfu.formats.disk_reserve import Reserve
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


def needed_from(
    state: GatewayState, pointer: CheckpointPointer, applied_until: Offset
) -> TrimLimit:
    """Return the lowest offset that a gateway needs to continue from the checkpoint.

    A transaction that was copied after the checkpoint needs nothing, since replay finds the copies.
    """
    transactions = state.transactions
    open_batches = (
        batch
        for transaction in transactions.open.values()
        for partitions in transaction.topics.values()
        for batches in partitions.values()
        for batch in batches
        if batch.generation in state.topics
    )
    uncopied = (batch for batches in transactions.uncopied.values() for batch in batches.values())
    # A state that is behind the checkpoint does not know the batches in between.
    checkpointed = Offset(min(pointer.at, applied_until))
    oldest = min((batch.at.offset for batch in (*open_batches, *uncopied)), default=checkpointed)
    if oldest < checkpointed:
        return TrimLimit(oldest, LimitReason.TRANSACTION)
    return TrimLimit(checkpointed, LimitReason.CHECKPOINT)


class TrimLimitPublisher:
    """Publishes the trim limit. Every call may raise UnavailableError or AppendError."""

    def __init__(self, replayer: RecoveringReplayer, poll_s: float) -> None:
        self._replayer = replayer
        self._log = replayer.log
        self._poll_s = poll_s
        self._cells: dict[str, Cell] = {}

    async def hold(self) -> None:
        """Stop all trims if there is no limit. Call this before the state is loaded."""
        await self.refresh()
        while self._limit is None:
            await self._store(HOLD_EVERYTHING)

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
            await self.advance()
        if is_released or self._replayer.checkpoints.pointer.at < self._wanted:
            await self._checkpoint()
            await self.advance()

    async def advance(self) -> None:
        """Raise the limit as far as the newest checkpoint and the transactions allow."""
        state, pointer = self._replayer.state, self._replayer.checkpoints.pointer
        if not self._replayer.is_replaying or state.era != pointer.era:
            return
        needed = needed_from(state, pointer, self._replayer.deferred.applied_until)
        if not self._is_raised_by(needed):
            return
        # First, because retention may pass a topic's records once the limit is raised.
        has_archive = await self._log.archive.is_on(fresh=False)
        wanted = TopicRetentions() if has_archive else topic_retentions(state)
        if wanted != _published_topics(self._cells):
            await publish_retention(self._log, state)
        while self._is_raised_by(needed):
            await self._store(needed)

    @property
    def _limit(self) -> TrimLimit | None:
        """The most recently seen limit; None if there was none, or it was released."""
        cell = self._cells.get(LIMIT_CELL)
        limit = None if cell is None else TrimLimit.from_cell(cell)
        return None if limit is None or limit.reason is LimitReason.RELEASED else limit

    @property
    def _wanted(self) -> int:
        cell = self._cells.get(REQUEST_CELL)
        return 0 if cell is None else cell.number

    def _is_raised_by(self, needed: TrimLimit) -> bool:
        limit = self._limit
        return limit is None or (limit.offset, limit.reason) < (needed.offset, needed.reason)

    async def refresh(self) -> None:
        """Fetch the current limit and request."""
        self._cells = await self._replayer.checkpoints.refresh_cells()

    async def _store(self, limit: TrimLimit) -> None:
        """Compare and set: store the limit, unless its cell has changed since it was last seen."""
        number = self._cells[LIMIT_CELL].number if LIMIT_CELL in self._cells else 0
        cell = Cell(LIMIT_CELL, number + 1, schema.pack(limit))
        stored = await self._log.directory.raise_cell(cell, request_deadline(self._log))
        self._cells[LIMIT_CELL] = stored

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
