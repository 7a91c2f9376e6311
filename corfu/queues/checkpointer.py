"""Writes the checkpoints of a queue's table, so that a load skips the rows of finished jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from corfu.api.backend import TombstoneCheck
from corfu.api.internals import LogInternals
from corfu.errors import ChangedError, CorfuError, TableDroppedError
from corfu.formats.conditions import Condition
from corfu.formats.labels import new_record
from corfu.formats.table_checkpoint import (
    FENCE_KEY,
    POINTER_KEY,
    TableCheckpointPointer,
    encode_parts,
    part_key,
)
from corfu.messages import GuardedInfo
from corfu.queues.rows import Row
from corfu.runtime.event_loop import wait_until_set
from corfu.runtime.loggers import LOG
from corfu.stream_records import StreamRecord
from corfu.transactional.contention import append_with_locks
from corfu.transactional.table_loader import CheckpointState
from corfu.transactional.table_reader import GAP_ERRORS, TableReader, TableSource
from corfu.types import Offset, Position

_WRITER_IDLE_S = 1.0
"""An incomplete checkpoint counts as abandoned after this long without a new part."""

_RETRY_S = 5.0
"""The pause after a checkpoint has failed."""

_FINISH_S = 1.0
"""A closing worker waits at most this long for its checkpoint."""


class _FencedError(ChangedError):
    """Another client has appended a part since this writer's snapshot or last part."""


class TableSnapshot(NamedTuple):
    """A table as of exactly the entries below `offset`. It is valid until the caller next waits."""

    stream: GuardedInfo
    rows: Mapping[bytes, bytes]
    offset: Offset
    checkpoints: CheckpointState

    @property
    def is_checkpoint_due(self) -> bool:
        """See `CheckpointState.is_due`."""
        return self.checkpoints.is_due(len(self.rows))


class QueueCheckpointer:
    """Writes checkpoints in the background, for a worker that follows its queue's table."""

    def __init__(
        self,
        log: LogInternals,
        snapshot: Callable[[], TableSnapshot],
        catch_up: Callable[[], Awaitable[None]],
    ) -> None:
        """`snapshot` returns the worker's rows, and `catch_up` brings them up to date."""
        self._log = log
        self._snapshot = snapshot
        self._catch_up = catch_up
        self._due, self._idle = asyncio.Event(), asyncio.Event()
        self._idle.set()

    def on_change(self) -> None:
        """Start a checkpoint if it is due after the records that the worker has just applied."""
        if self._snapshot().is_checkpoint_due:
            self._due.set()
            self._idle.clear()

    async def run(self) -> None:
        """Write checkpoints until this call is cancelled."""
        while await self._due.wait():
            try:
                while self._snapshot().is_checkpoint_due:
                    await self._write_next()
            except CorfuError as error:
                _report_failure(self._snapshot().stream, error)
                self._idle.set()
                await asyncio.sleep(_RETRY_S)
            self._due.clear()
            self._idle.set()

    async def finish(self) -> None:
        """Wait briefly for the checkpoint that `run` is writing."""
        await wait_until_set(self._idle, min(_FINISH_S, self._log.timeout_s / 4))

    async def _write_next(self) -> None:
        if pending := self._snapshot().checkpoints.pending_parts():
            # Two writers of a large table would otherwise keep fencing each other.
            await asyncio.sleep(_WRITER_IDLE_S)
            if pending != self._snapshot().checkpoints.pending_parts():
                return
        with suppress(_FencedError):
            await _write(self._log, self._snapshot())
        await self._catch_up()


async def checkpoint_if_due(log: LogInternals, table: str) -> None:
    """Write a checkpoint of a table that the log has loaded, since its queue may have no worker."""
    follower, stream = log.tables, log.backend.guarded.get(table)
    if stream is None or not follower.has((TableSource(stream, "skip"),)):
        return
    state = follower.checkpoints[table]
    snapshot = TableSnapshot(stream, follower.rows[table], follower.offset, state)
    if snapshot.is_checkpoint_due and not state.pending_parts():
        try:
            await _write(log, snapshot)
        except CorfuError as error:
            _report_failure(stream, error)


def _report_failure(stream: GuardedInfo, error: CorfuError) -> None:
    """Log the error instead of raising it, because no job depends on a checkpoint."""
    report = LOG.debug if isinstance(error, ChangedError) else LOG.warning
    report("the checkpoint of table %s is postponed: %s", stream.name, error)


async def _write(log: LogInternals, table: TableSnapshot) -> None:
    """Append a checkpoint, and delete all earlier parts. Raises the errors of `_append`."""
    stream, offset, state, rows = table.stream, table.offset, table.checkpoints, dict(table.rows)
    for key in (POINTER_KEY, *state.part_keys):
        rows.pop(key, None)
    pointer = TableCheckpointPointer(offset, 0, len(rows), state.lost, state.has_drop_marker)
    # The previous checkpoint stays usable until the last append.
    previous = [] if state.pointer is None else state.pointer.part_keys()
    changes: list[Row] = [(key, None) for key in state.pending_parts()]
    snapshot = offset
    for number, (part, is_last) in enumerate(encode_parts(rows)):
        changes.append((part_key(offset, number), part))
        if is_last:
            changes += [(key, None) for key in previous]
            changes.append((POINTER_KEY, pointer._replace(parts=number + 1).encode()))
        snapshot, changes = await _append(log, stream, changes, snapshot), []


async def _append(
    log: LogInternals, stream: GuardedInfo, rows: list[Row], snapshot: Offset
) -> Offset:
    """Append rows of a checkpoint (rule `checkpoint-has-one-writer`). Return the offset after them.

    Raises `_FencedError`, and the errors of `Log.append`.
    """

    def refuse(records: list[StreamRecord]) -> None:
        if records:
            raise _FencedError("another client is writing one")

    async def check_log(start: Offset, until: Offset, _deadline: float) -> Offset:
        reader = TableReader(log.scanner, (stream,), start, TombstoneCheck.ALL, keys=(FENCE_KEY,))
        try:
            await reader.read_snapshot(until, refuse)
        except GAP_ERRORS as error:
            raise ChangedError(f"another client may be writing one: {error}") from error
        return reader.offset

    def append() -> Awaitable[tuple[Position, ...]]:
        if log.backend.guarded.get(stream.name) != stream:
            raise TableDroppedError("the queue was dropped")
        return log.backend.append_if(records, condition, deadline)

    changes, deadline = dict([*rows, (FENCE_KEY, None)]), log.deadline(None)
    records = tuple(new_record(stream.name, value, key, (), None) for key, value in changes.items())
    condition = Condition(snapshot, {stream.id: [FENCE_KEY]}, {stream.id: changes}, check_log)
    positions = await append_with_locks(log.locks, append, condition, deadline)
    return Offset(positions[0].offset + 1)
