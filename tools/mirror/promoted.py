"""What the promotions of all kinds of consumers share: the fenced mirror, and their results."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from msgspec import msgpack

from corfu.queues.rows import Row
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction
from corfu.types import Position

from .positions import PositionMap, Translation, records_at
from .state import BEGINNING, FENCE_PREFIX, PROMOTED_PREFIX, in_commits, row_key, write_rows
from .store import MirrorStore

POSITIONS_DELETED = (
    "it starts at the first record, because it is so far behind that its positions were deleted"
)
STREAMS_CHANGING = "its progress is inexact, because it had not caught up after a change of streams"
OTHER_ORDER = "it may repeat records, because an earlier failover has left them in another order"


class PromotedGroup(NamedTuple):
    """The outcome for one consumer. `problem` says why it is missing, or may repeat records."""

    name: str
    is_created: bool
    problem: str = ""


class FencedWrite(NamedTuple):
    """Rows that the owner of a queue or a topic must load together.

    Attributes:
        fence: The table and key of the row that changes with each new owner.
        take_fence: Changes that row.
        table: The table of the rows.
        rows: Returns the rows, given the value of the fence.
    """

    fence: tuple[Table, bytes]
    take_fence: Callable[[Transaction], Awaitable[None]]
    table: Table
    rows: Callable[[bytes], list[Row]]


class PromotedMirror:
    """The rows of a mirror that copies nothing more."""

    def __init__(self, store: MirrorStore) -> None:
        assert store.state.promoted_at is not None
        self.log, self.table, self.rows = store.log, store.table, store.rows
        self.state, self.options, self.spec = store.state, store.options, store.state.spec
        self.positions = PositionMap(self.log, store.name, self.state, store.state.promoted_at)

    def earlier_results(self, kind: str, name: str) -> list[PromotedGroup] | None:
        """Return the results of a part that an earlier promotion has completed."""
        row = self.rows.get(row_key(PROMOTED_PREFIX, kind, name))
        return None if row is None else msgpack.decode(row, type=list[PromotedGroup])

    async def complete(
        self, kind: str, name: str, results: list[PromotedGroup], write: FencedWrite | None = None
    ) -> list[PromotedGroup]:
        """Store a part's rows and then its results, unless another promotion has. Return those."""
        key, fence_key = (row_key(each, kind, name) for each in (PROMOTED_PREFIX, FENCE_PREFIX))

        async def write_next(
            tx: Transaction, fence: bytes, parts: list[list[Row]]
        ) -> tuple[bytes, list[list[Row]]]:
            if await tx.get(self.table, key) is not None:
                return fence, []
            if write is not None:
                # Concurrent promotions share a fence. After any other, the rows are written again.
                if await tx.get(*write.fence, b"") != await tx.get(self.table, fence_key):
                    await write.take_fence(tx)
                    tx.put(self.table, fence_key, await tx.get(*write.fence, b""))
                if fence != (fence := await tx.get(*write.fence, b"")):
                    parts = in_commits(write.rows(fence))
                write_rows(tx, write.table, parts[0] if parts else ())
            if len(parts) <= 1:
                tx.put(self.table, key, msgpack.encode(results))
            return fence, parts[1:]

        no_parts: list[list[Row]] = []
        fence, parts = await self.log.transact(write_next, b"", no_parts)
        while parts:
            fence, parts = await self.log.transact(write_next, fence, parts)
        return results

    async def has_other_slots(self, streams: Sequence[str], start: Position, end: Position) -> bool:
        """Return True if these target streams have a copy from a range whose slot has changed."""
        async with aclosing(self.positions.pairs(start, end)) as lists:
            async for pairs in lists:
                if await records_at(self.log, streams, [e.target for e in pairs if e.slots]):
                    return True
        return False

    async def has_other_order(self, streams: Sequence[str], found: Translation) -> bool:
        """Return True if a record of these streams is below a position, but not below its cursor.

        A record that only the source had is copied after all shared ones, even after later ones.
        """
        until = BEGINNING if self.state.history is None else self.state.history.until
        if not (wanted := sorted(at for at in found.cursors.keys() - found.unknown if at < until)):
            return False
        cursors = [found.cursors[at] for at in wanted]
        async with aclosing(self.positions.pairs(BEGINNING, wanted[-1])) as lists:
            async for pairs in lists:
                late = [
                    at for source, at, _ in pairs if at >= cursors[bisect_right(wanted, source)]
                ]
                if await records_at(self.log, streams, late):
                    return True
        return False

    async def problem_of(self, streams: Sequence[str], found: Translation) -> str:
        """Return why a consumer of these streams may repeat records from these cursors, or ""."""
        if found.unknown:
            return POSITIONS_DELETED
        return OTHER_ORDER * await self.has_other_order(streams, found)
