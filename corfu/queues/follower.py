"""`QueueFollower`: keeps a dispatcher's `QueueView` current, and commits changes of it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice

from corfu.api.backend import TombstoneCheck
from corfu.api.internals import LogInternals
from corfu.errors import ChangedError, TableDroppedError, UsageError
from corfu.formats.conditions import PURGE_FENCE, Condition, ReadKeys, written_keys
from corfu.formats.labels import NewRecord, new_record
from corfu.messages import QUEUE_PREFIX, GuardedInfo
from corfu.places import OnLost
from corfu.queues.checkpointer import QueueCheckpointer, TableSnapshot
from corfu.queues.ranges import RangeChange
from corfu.queues.stream_rows import check_streams
from corfu.queues.table import QueueTable
from corfu.queues.view import JOB_PREFIXES, QueueView
from corfu.transactional.contention import append_with_locks
from corfu.transactional.guarded import check_one_append
from corfu.transactional.table_loader import CheckpointState
from corfu.transactional.table_reader import GAP_ERRORS, TableReader
from corfu.types import Offset, Position, StreamId

_IDLE_WAIT_S = 30.0
"""How long an idle Read stays parked. If it is lost, the dispatcher's probes read the changes."""

_ROWS_PER_STEP = 2000
"""A load indexes this many rows at a time, so that its worker can keep polling the leader."""


class QueueFollower:
    """Follows a queue's table, so that a claim needs no read and released jobs are seen at once.

    Attributes:
        view: The rows, which reflect exactly the entries below `offset`.
        checkpointer: Writes checkpoints of the view, while its `run` is a task.
    """

    def __init__(
        self,
        log: LogInternals,
        name: str,
        on_lost: OnLost,
        on_change: Callable[[], None],
        streams: Sequence[str],
    ) -> None:
        self.view = QueueView({})
        self.offset = Offset(0)
        self.checkpointer = QueueCheckpointer(log, self._snapshot, self.catch_up)
        self._checkpoints = CheckpointState()
        self._log = log
        self._name = QUEUE_PREFIX + name
        self._table = QueueTable(log, name, on_lost)
        self._stream: GuardedInfo | None = None
        self._is_dropped = False
        self._streams = streams
        self._on_change = on_change
        self._reads: set[bytes] = set()
        """The keys on which the commit in flight depends."""
        self._has_conflict = False
        self._load_lock = asyncio.Lock()
        self._loads = self._indexed_rows = 0

    @property
    def progress(self) -> int:
        """A number that increases while a load is making progress."""
        return self._log.reads.entries + self._indexed_rows

    async def load(self) -> None:
        """Read all rows. Raises the errors of `QueueTable.rows`."""
        loads = self._loads
        async with self._load_lock:
            if loads == self._loads:
                await self._load()
                self._loads += 1

    async def _load(self) -> None:
        rows, tables = await self._table.rows(), self._log.tables
        self._existing_stream()
        offset, checkpoints = tables.offset, tables.checkpoints[self._name]
        self._unload_from_log()
        view = await self._new_view(rows)
        if offset > self.offset:
            self.view, self.offset, self._checkpoints = view, offset, checkpoints
            self.checkpointer.on_change()
            self._has_conflict = True
            self._on_change()

    def _unload_from_log(self) -> None:
        """Make the log forget its copy of the table, which it would keep until it is closed."""
        if (stream := self._log.backend.guarded.get(self._name)) is not None:
            self._log.tables.on_dropped(stream)

    async def _new_view(self, rows: Mapping[bytes, bytes]) -> QueueView:
        if len(rows) <= _ROWS_PER_STEP:
            return QueueView(rows)
        # The other rows come first, because they decide what those of the jobs mean.
        view = QueueView({key: rows[key] for key in rows if not key.startswith(JOB_PREFIXES)})
        jobs = (each for each in rows.items() if each[0].startswith(JOB_PREFIXES))
        while some := list(islice(jobs, _ROWS_PER_STEP)):
            view.apply(some)
            self._indexed_rows += len(some)
            await asyncio.sleep(0)
        return view

    def close(self) -> None:
        """Free the rows, which reference cycles would keep."""
        self._unload_from_log()
        self.view = QueueView({})

    async def follow(self) -> None:
        """Apply the table's changes until this call is cancelled."""
        while True:
            await self._read(None)

    async def reach(self, until: Offset) -> None:
        """Apply the changes below a granted offset."""
        while self.offset < until:
            await self._read(until)

    async def catch_up(self, *, linearizable: bool = True) -> None:
        """Apply all changes that were committed before this call. See `Backend.edges`."""
        edges = await self._log.backend.edges(self._log.deadline(None), linearizable=linearizable)
        await self.reach(edges.tail)

    async def commit(
        self,
        change: RangeChange,
        letters: Sequence[NewRecord] = (),
        check_letters: Callable[[], Awaitable[None]] | None = None,
        *,
        large: bool = False,
    ) -> Offset:
        """Append a change of the present view with its dead letters. Return the offset after it.

        `check_letters` may raise ChangedError. It is called first, and again if a purge may have
        overtaken the append (rule `purge-fences-letters`).

        Raises:
            ChangedError: A row that it depends on has changed. Nothing was written.
            UsageError: The dead letters are too large, or the queue has other streams by now.
                Nothing was written.
            AppendError: See `Log.append`.
        """
        check_streams(self.view, self._name.removeprefix(QUEUE_PREFIX), self._streams)
        log, guarded = self._log, self._log.backend.guarded
        rows = (new_record(self._name, value, key, (), None) for key, value in change.rows)
        records = (*rows, *letters)
        check_one_append(records, large=large)
        self._reads, self._has_conflict = set(change.reads), False
        written = {guarded[name].id: keys for name, keys in written_keys(records, guarded).items()}
        read: dict[StreamId, ReadKeys] = {self._existing_stream().id: change.reads}
        if check_letters is not None:
            read[PURGE_FENCE] = None
        check_log = partial(self._check_log, self._reads, check_letters)
        condition = Condition(self.offset, read, written, check_log)
        if check_letters is not None:
            await check_letters()
        deadline = log.deadline(None)

        def append() -> Awaitable[tuple[Position, ...]]:
            if guarded.get(self._name) != self._stream:
                raise TableDroppedError("the queue was dropped")
            return log.backend.append_if(records, condition, deadline)

        try:
            positions = await append_with_locks(log.locks, append, condition, deadline)
        except TableDroppedError:
            # The next attempt ends the worker.
            self._is_dropped = True
            raise
        return Offset(positions[0].offset + 1)

    def _snapshot(self) -> TableSnapshot:
        assert self._stream is not None
        return TableSnapshot(self._stream, self.view.rows, self.offset, self._checkpoints)

    def _existing_stream(self) -> GuardedInfo:
        present = self._log.backend.guarded.get(self._name)
        self._stream = self._stream or present
        if self._is_dropped or present is None or present != self._stream:
            raise UsageError(
                f"queue {self._name.removeprefix(QUEUE_PREFIX)} was dropped while this worker was "
                "starting or unreachable: start a new worker to create it again"
            )
        return present

    async def _check_log(
        self,
        reads: set[bytes],
        check_letters: Callable[[], Awaitable[None]] | None,
        _start: Offset,
        until: Offset,
        _deadline: float,
    ) -> Offset:
        await self.reach(until)
        # The changes are no longer tracked for an earlier commit that has timed out.
        if self._has_conflict or reads is not self._reads:
            raise ChangedError("another worker has changed the queue")
        snapshot = self.offset
        if check_letters is not None:
            await check_letters()
        return snapshot

    async def _read(self, until: Offset | None) -> None:
        """Read up to an offset, or load the rows again after a gap. Calls may overlap."""
        table = self._existing_stream()
        reader = TableReader(
            self._log.scanner, (table,), self.offset, TombstoneCheck.ALL, idle_wait_s=_IDLE_WAIT_S
        )
        with suppress(*GAP_ERRORS):
            async with aclosing(reader.batches(until)) as batches:
                async for records in batches:
                    if not reader.is_snapshot:
                        break
                    new = [each for each in records if each.position.offset >= self.offset]
                    self.offset = max(self.offset, reader.offset)
                    if new:
                        self._has_conflict |= any(each.key in self._reads for each in new)
                        self.view.apply([(each.key or b"", each.data) for each in new])
                        self._checkpoints.apply(new)
                        self.checkpointer.on_change()
                        self._on_change()
            if reader.is_snapshot:
                self.offset = max(self.offset, reader.offset)
                return
        await self.load()
