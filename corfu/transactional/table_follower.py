"""Keeps all rows of some tables in memory, as of one offset (rule `one-follower`).

It reads the log only when a call needs a later offset, so an idle table costs nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable
from contextlib import aclosing, suppress
from copy import copy
from typing import Any

from corfu.api.backend import TombstoneCheck
from corfu.errors import (
    ArchiveFileError,
    LostError,
    MissedTombstoneError,
    TableDroppedError,
    TrimmedError,
    UnavailableError,
)
from corfu.formats.conditions import DROP_MARKER_KEY
from corfu.messages import GuardedInfo, is_droppable
from corfu.places import OnLost
from corfu.runtime.event_loop import shared_task, wait_until_done
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord
from corfu.transactional.sorted_rows import SortedRows
from corfu.transactional.table_loader import CheckpointState, TableLoad, load_table
from corfu.transactional.table_reader import (
    GAP_ERRORS,
    SKIP_LOST_REMEDY,
    Rows,
    TableReader,
    TableSource,
    explain_loss,
    find_table,
    snapshot_end,
)
from corfu.types import Offset

_FILE_RETRY_S = 0.5
"""The pause before a table is loaded again that needs a missing archive file."""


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
        checkpoints: The state of those loaded tables that may have checkpoints.
        was_loaded: The tables that are or were in `rows`.
        offset: The rows reflect exactly the entries below this offset.
        read_sets: The read sets of the running transactions.
        written_until: This client's commits are below this offset.
    """

    def __init__(self, scanner: Scanner) -> None:
        self.rows: dict[str, SortedRows] = {}
        self.checkpoints: dict[str, CheckpointState] = {}
        self.was_loaded: set[str] = set()
        self.offset = Offset(0)
        self.read_sets: dict[ReadSet, None] = {}
        self._confirmed_at = -math.inf
        """When a confirmed tail was last requested that `offset` has since reached."""
        self._unconfirmed: dict[str, float] = {}
        """Tables that may be dropped, each with the offset from which a lookup can refute that."""
        self.written_until = Offset(0)
        self._log = scanner.log
        self._scanner = scanner
        self._is_snapshot = True
        """False from a read of the archive until a later tail (rule `history-is-no-snapshot`)."""
        self._wanted = Offset(0)
        self.losses: dict[str, TrimmedError | LostError] = {}
        """Why each loaded table that may lack rows does so. Only `on_lost="skip"` accepts it."""
        self._step: asyncio.Task[None] | None = None
        self._preloads: dict[str, asyncio.Task[TableLoad]] = {}
        """The first read of each new table. In a step, a slow file would delay all tables."""

    def has(self, tables: Iterable[TableSource]) -> bool:
        """Return True if the tables are loaded, and all rows are a state that really existed."""
        return self._is_snapshot and all(
            each.stream.name in self.rows and self._exists(each.stream) and self._loss(each) is None
            for each in tables
        )

    def _loss(self, table: TableSource) -> TrimmedError | LostError | None:
        return None if table.on_lost == "skip" else self.losses.get(table.stream.name)

    def _exists(self, stream: GuardedInfo) -> bool:
        return self._log.backend.guarded.get(stream.name) == stream

    def may_be_dropped(self, name: str) -> bool:
        """Return True if only the directory can show that a loaded table still exists."""
        return name in self._unconfirmed

    def confirmed_at(self, name: str) -> float:
        """Return a time at which a table's rows were current."""
        is_known = name in self.rows and not self.may_be_dropped(name)
        return self._confirmed_at if is_known else -math.inf

    def on_dropped(self, table: GuardedInfo) -> None:
        """Forget a table that was dropped, and restart the transactions that have read it."""
        for by_name in (self._preloads, self._unconfirmed):
            by_name.pop(table.name, None)
        self.was_loaded.discard(table.name)
        self._unload_table(table.name)

    def _unload_table(self, name: str) -> None:
        for by_name in (self.rows, self.losses, self.checkpoints):
            by_name.pop(name, None)
        for reads in list(self.read_sets):
            reads.has_changed |= name in reads.keys

    async def read(self, name: str, on_lost: OnLost, deadline: float) -> Rows:
        """Return a table's present rows, which may change when the caller next waits."""
        while (stream := await find_table(self._log.backend, name, deadline)) is not None:
            with suppress(TableDroppedError):
                table = TableSource(stream, on_lost)
                await self.catch_up((table,), deadline)
                return self.rows[name]
        return {}

    async def catch_up(self, tables: Collection[TableSource], deadline: float) -> None:
        """Like `reach_existing`, for a tail that is confirmed during this call."""
        began = self._log.now()
        await self.reach_existing((await self._log.backend.edges(deadline)).tail, tables, deadline)
        self._confirmed_at = max(self._confirmed_at, began)

    async def reach_existing(
        self, until: Offset, tables: Collection[TableSource], deadline: float
    ) -> None:
        """Like `reach`, but also notice tables that other clients have dropped."""
        try:
            await self.reach(until, tables, deadline)
        except (TrimmedError, LostError):
            await self._log.backend.refresh_guarded([e.stream.name for e in tables], deadline)
            self._check_existing(tables)
            raise
        if self._unconfirmed:
            await self.confirm(tables, deadline)
            await self.reach(until, tables, deadline)

    async def confirm(self, tables: Collection[TableSource], deadline: float) -> None:
        """Raise TableDroppedError if a loaded table was dropped below `offset`."""
        if names := [each.stream.name for each in tables if each.stream.name in self._unconfirmed]:
            offset = self.offset
            await self._log.backend.refresh_guarded(names, deadline)
            for name in names:
                if self._unconfirmed.get(name, math.inf) <= offset:
                    del self._unconfirmed[name]
        self._check_existing(tables)

    def _check_existing(self, tables: Iterable[TableSource]) -> None:
        for each in tables:
            if not self._exists(each.stream):
                raise TableDroppedError(f"the table {each.stream.name} was dropped")

    def _suspect_drop(self, stream: GuardedInfo, until: float) -> None:
        """Rule `marker-before-drop`: a marker was read, or may have been deleted unread."""
        if is_droppable(stream) and self._exists(stream):
            self._unconfirmed[stream.name] = max(until, self._unconfirmed.get(stream.name, 0))

    async def reach(self, until: Offset, tables: Collection[TableSource], deadline: float) -> None:
        """Wait until `has(tables)`, at an offset of at least `until`, which must be granted.

        The work continues in the background after a timeout or a cancellation.

        Raises:
            TrimmedError, LostError: A table may lack rows, and its source does not accept that.
            ArchiveFileError: Until the deadline, no archiver had a file of one of the tables.
            TableDroppedError: One of the tables is known to be dropped.
        """
        log = self._log
        missing_file: ArchiveFileError | None = None
        self._wanted = max(self._wanted, until)
        if self._preloads:
            self._drop_failed_preloads(tables)
        while not (self.offset >= until and self.has(tables)):
            log.enter()
            self._check_existing(tables)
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
            self._step = shared_task(self._advance())
            return self._step, True
        if (name := table.stream.name) not in self._preloads:
            self._preloads[name] = shared_task(self._first_read(table.stream, "raise"))
        if not self._preloads[name].done():
            return self._preloads[name], False
        self._step = shared_task(self._load(table))
        return self._step, True

    async def _load(self, table: TableSource) -> None:
        stream = table.stream
        try:
            await self._read_rows(stream, "raise")
        except (TrimmedError, LostError) as error:
            explain_loss(error, stream.name, SKIP_LOST_REMEDY)
            if table.on_lost != "skip":
                raise
            await self._read_rows(stream, "skip")
            if stream.name in self.rows:
                self.losses[stream.name] = error.with_traceback(None)
            if stream.name in self.checkpoints and isinstance(error, LostError):
                self.checkpoints[stream.name].lost = error.offset

    async def _first_read(self, stream: GuardedInfo, on_lost: OnLost) -> TableLoad:
        return await load_table(self._scanner, TableSource(stream, on_lost), self.offset)

    async def _read_rows(self, stream: GuardedInfo, on_lost: OnLost) -> None:
        if not self._exists(stream):
            return
        preload = self._preloads.pop(stream.name, None)
        try:
            load = await (preload or self._first_read(stream, on_lost))
            reader = load.reader
            is_snapshot = reader.is_snapshot
            if reader.offset < self.offset:
                # The other tables have advanced during the preload.
                await load.read(self.offset)
        except MissedTombstoneError:
            return
        if not self._exists(stream):
            return
        if on_lost == "skip" or not (is_snapshot and reader.is_snapshot):
            self._suspect_drop(stream, self.offset)
        if load.has_drop_marker:
            self._suspect_drop(stream, math.inf)
        if load.checkpoints is not None:
            self.checkpoints[stream.name] = load.checkpoints
        self.rows[stream.name] = load.rows
        self.was_loaded.add(stream.name)
        self._is_snapshot = is_snapshot and reader.is_snapshot

    async def _advance(self) -> None:
        if not self._is_snapshot:
            self._wanted = max(self._wanted, await snapshot_end(self._log))
        until, tables = self._wanted, [self._log.backend.guarded[name] for name in self.rows]
        reader = TableReader(
            self._scanner, tables, self.offset, TombstoneCheck.ALL, waits_for_files=False
        )
        if tables and self.offset < until:
            read_before = {name: each.read_bytes for name, each in self.checkpoints.items()}
            try:
                async with aclosing(reader.batches(until)) as batches:
                    async for records in batches:
                        self._is_snapshot &= reader.is_snapshot
                        self._apply(records)
                        self.offset = reader.offset
                        if self.offset < until and self._unload_outdated(read_before):
                            return
            except (*GAP_ERRORS, ArchiveFileError):
                # Tables are loaded one at a time, so only those that are affected fail again.
                self.unload()
            finally:
                for each in () if reader.is_snapshot else tables:
                    self._suspect_drop(each, until)
        self.offset = max(self.offset, until)
        self._is_snapshot = reader.is_snapshot or not self.rows

    def _unload_outdated(self, read_before: dict[str, int]) -> bool:
        """Unload the tables that are far behind their checkpoints. Return True if there are any."""
        names = [n for n, e in self.checkpoints.items() if e.is_reload_cheaper(read_before[n])]
        for name in names:
            self._unload_table(name)
        return bool(names)

    def _apply(self, records: list[StreamRecord]) -> None:
        changed: dict[str, set[bytes | None]] = {}
        for record in records:
            # The table may have been dropped during this step.
            if (rows := self.rows.get(record.stream)) is not None:
                rows.apply(record)
                changed.setdefault(record.stream, set()).add(record.key)
                if record.stream in self.checkpoints:
                    self.checkpoints[record.stream].apply((record,))
        for name in [name for name, own in changed.items() if DROP_MARKER_KEY in own]:
            self._suspect_drop(self._log.backend.guarded[name], math.inf)
        # A blocking transaction removes its read set from another thread.
        for reads in list(self.read_sets) if changed else ():
            for name in changed.keys() & reads.keys.keys():
                keys = reads.keys[name]
                reads.has_changed |= keys is None or not changed[name].isdisjoint(keys)
            if reads.has_changed:
                # Thousands of such transactions may be waiting for one row's lock.
                self.read_sets.pop(reads, None)

    def unload(self) -> None:
        """Forget all rows, and fail the transactions that have read any."""
        self.rows, self.losses, self.checkpoints = {}, {}, {}
        for reads in list(self.read_sets):
            reads.has_changed |= bool(reads.keys)
