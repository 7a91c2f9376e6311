"""Keeps the rows of a log's open tables in memory, all as of one offset (rule `one-follower`).

It reads the log only when a call needs a later offset, so an idle table costs nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Coroutine, Iterable
from contextlib import aclosing
from copy import copy
from functools import partial
from typing import Any, TypeVar

from corfu.backend import TombstoneCheck
from corfu.errors import (
    ArchiveFileError,
    LostError,
    MissedTombstoneError,
    TrimmedError,
    UnavailableError,
)
from corfu.messages import GuardedInfo
from corfu.places import OnLost
from corfu.runtime.event_loop import background_task, retrieve_error, wait_until_done
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.table_reader import (
    GAP_ERRORS,
    Rows,
    TableReader,
    TableSource,
    apply_record,
    apply_records,
    explain_loss,
    snapshot_end,
)
from corfu.types import Offset

_T = TypeVar("_T")

_FILE_RETRY_S = 0.5
"""The pause before a table is loaded again that needs a missing archive file."""


def _start(work: Coroutine[object, object, _T]) -> asyncio.Task[_T]:
    task = background_task(asyncio.get_running_loop(), work)
    # The call that started the work may have ended. The next call then repeats it.
    task.add_done_callback(retrieve_error)
    return task


class ReadSet:
    """What a transaction has read.

    Attributes:
        keys: The keys by table name. None stands for the whole table.
        has_changed: Whether the follower has since applied a change to one of them.
    """

    __slots__ = ("has_changed", "keys")

    def __init__(self) -> None:
        self.keys: dict[str, set[bytes] | None] = {}
        self.has_changed = False


class TableFollower:
    """Loads tables, and applies whole entries to all of them.

    Attributes:
        rows: The rows of the loaded tables, by name. They are valid only while `has` is True.
        offset: The rows reflect exactly the entries below this offset.
        read_sets: The read sets of the running transactions.
        confirmed_at: When a confirmed tail was last requested that `offset` has since reached.
        written_until: This client's commits are below this offset. Stale reads include them.
    """

    def __init__(self, scanner: Scanner) -> None:
        self.rows: dict[str, Rows] = {}
        self.offset = Offset(0)
        self.read_sets: dict[ReadSet, None] = {}
        self.confirmed_at = -math.inf
        self.written_until = Offset(0)
        self._log = scanner.log
        self._scanner = scanner
        self._is_snapshot = True
        """False from a read of the archive until a later tail (rule `history-is-no-snapshot`)."""
        self._wanted = Offset(0)
        self.losses: dict[str, TrimmedError | LostError] = {}
        """Why each loaded table that may lack rows does so. Only `on_lost="skip"` accepts it."""
        self._step: asyncio.Task[None] | None = None
        self._preloads: dict[str, asyncio.Task[tuple[TableReader, Rows]]] = {}
        """The first read of each new table. In a step, a slow file would delay all tables."""

    def has(self, tables: Iterable[TableSource]) -> bool:
        """Return True if the tables are loaded, and all rows are a state that really existed."""
        return self._is_snapshot and all(
            each.stream.name in self.rows and self._loss(each) is None for each in tables
        )

    def _loss(self, table: TableSource) -> TrimmedError | LostError | None:
        return None if table.on_lost == "skip" else self.losses.get(table.stream.name)

    def on_written(self, offset: Offset) -> None:
        """Record that this client has committed at an offset."""
        self.written_until = max(self.written_until, Offset(offset + 1))

    async def catch_up(self, tables: Collection[TableSource], deadline: float) -> None:
        """Like `reach`, for a tail that is confirmed during this call."""
        began = self._log.now()
        await self.reach((await self._log.backend.edges(deadline)).tail, tables, deadline)
        self.confirmed_at = max(self.confirmed_at, began)

    async def reach(self, until: Offset, tables: Collection[TableSource], deadline: float) -> None:
        """Wait until `has(tables)`, at an offset of at least `until`, which must be granted.

        The work continues in the background after a timeout or a cancellation.

        Raises:
            TrimmedError, LostError: A table may lack rows, and its source does not accept that.
            ArchiveFileError: Until the deadline, no archiver had a file of one of the tables.
        """
        log = self._log
        missing_file: ArchiveFileError | None = None
        self._wanted = max(self._wanted, until)
        if self._preloads:
            self._drop_failed_preloads(tables)
        while not (self.offset >= until and self.has(tables)):
            log.enter()
            for loss in filter(None, map(self._loss, tables)):
                raise copy(loss)
            step, is_own = self._next_work(until, tables)
            if not await wait_until_done(step, max(0.0, deadline - log.now())):
                raise missing_file or UnavailableError(
                    "the tables were still loading or catching up: try again"
                )
            try:
                if is_own:
                    step.result()
            except ArchiveFileError as error:
                # The call waits for the file, and not the step, which all tables share.
                if log.now() + _FILE_RETRY_S >= deadline:
                    raise
                missing_file = error
                await asyncio.sleep(_FILE_RETRY_S)

    def _drop_failed_preloads(self, tables: Iterable[TableSource]) -> None:
        """Forget the errors that ended a preload after its caller had left."""
        for name in (each.stream.name for each in tables):
            task = self._preloads.get(name)
            if task is not None and task.done() and (task.cancelled() or task.exception()):
                del self._preloads[name]

    def _next_work(
        self, until: Offset, tables: Iterable[TableSource]
    ) -> tuple[asyncio.Task[Any], bool]:
        """Return the task to wait for, and whether its error is for the caller to raise."""
        if self._step is not None and not self._step.done():
            return self._step, False
        table = next((each for each in tables if each.stream.name not in self.rows), None)
        if table is None or self.offset < until or not self._is_snapshot:
            self._step = _start(self._advance())
            return self._step, True
        if (name := table.stream.name) not in self._preloads:
            self._preloads[name] = _start(self._read_from_start(table.stream, "raise"))
        if not self._preloads[name].done():
            return self._preloads[name], False
        self._step = _start(self._load(table))
        return self._step, True

    async def _load(self, table: TableSource) -> None:
        stream = table.stream
        try:
            await self._read_rows(stream, "raise")
        except (TrimmedError, LostError) as error:
            remedy = 'accept their loss with on_lost="skip" (in a command: --skip-lost)'
            explain_loss(error, stream.name, remedy)
            if table.on_lost != "skip":
                raise
            await self._read_rows(stream, "skip")
            if stream.name in self.rows:
                self.losses[stream.name] = error.with_traceback(None)

    async def _read_from_start(
        self, stream: GuardedInfo, on_lost: OnLost
    ) -> tuple[TableReader, Rows]:
        tombstones = TombstoneCheck.SINCE_FIRST_PAGE
        reader = TableReader(
            self._scanner, (stream,), stream.start, tombstones, on_lost, waits_for_files=False
        )
        rows: Rows = {}
        await reader.read(self.offset, partial(apply_records, rows))
        return reader, rows

    async def _read_rows(self, stream: GuardedInfo, on_lost: OnLost) -> None:
        preload = self._preloads.pop(stream.name, None)
        try:
            reader, rows = await (preload or self._read_from_start(stream, on_lost))
            is_snapshot = reader.is_snapshot
            if reader.offset < self.offset:
                # The other tables have advanced during the preload.
                await reader.read(self.offset, partial(apply_records, rows))
        except MissedTombstoneError:
            return
        self.rows[stream.name] = rows
        self._is_snapshot = is_snapshot and reader.is_snapshot

    async def _advance(self) -> None:
        if not self._is_snapshot:
            self._wanted = max(self._wanted, await snapshot_end(self._log))
        until, tables = self._wanted, [self._log.backend.guarded[name] for name in self.rows]
        reader = TableReader(
            self._scanner, tables, self.offset, TombstoneCheck.ALL, waits_for_files=False
        )
        if tables and self.offset < until:
            try:
                async with aclosing(reader.batches(until)) as batches:
                    async for records in batches:
                        self._is_snapshot &= reader.is_snapshot
                        self._apply(records)
                        self.offset = reader.offset
            except (*GAP_ERRORS, ArchiveFileError):
                # Tables are loaded one at a time, so only those that are affected fail again.
                self._unload()
        self.offset = max(self.offset, until)
        self._is_snapshot = reader.is_snapshot or not self.rows

    def _apply(self, records: list[StreamRecord]) -> None:
        changed: dict[str, set[bytes | None]] = {}
        for record in records:
            apply_record(self.rows[record.stream], record)
            changed.setdefault(record.stream, set()).add(record.key)
        # A blocking transaction removes its read set from another thread.
        for reads in list(self.read_sets) if changed else ():
            for name in changed.keys() & reads.keys.keys():
                keys = reads.keys[name]
                reads.has_changed |= keys is None or not changed[name].isdisjoint(keys)

    def _unload(self) -> None:
        self.rows, self.losses = {}, {}
        for reads in list(self.read_sets):
            reads.has_changed |= bool(reads.keys)
