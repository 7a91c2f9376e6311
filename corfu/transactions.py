"""`Transaction`: reads of tables, and writes that are committed only if those are unchanged."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from typing import Any, TypeVar, overload

from corfu.client.directory import checked_name
from corfu.errors import (
    ChangedError,
    NotAppendedError,
    TooLargeError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.formats.conditions import Condition, written_keys
from corfu.formats.labels import NewRecord
from corfu.guarded import GuardedStream, check_one_append, checked_kind
from corfu.log_internals import LogInternals
from corfu.messages import CONDITION_HASHES_MAX, GuardedKind
from corfu.policy_arguments import Duration
from corfu.streams import GivenHeaders, Stream
from corfu.table_follower import ReadSet
from corfu.table_reader import Rows, TableSource
from corfu.tables import Table, checked_key, checked_value
from corfu.types import Offset, Position

T = TypeVar("T")

_CHANGED = "another transaction has changed a row that this one has read"

_RowName = tuple[str, bytes]


class Transaction:
    """One attempt of a function that was passed to `Log.transact` or `Member.process`.

    Its reads see one state of all tables, and its own writes. Its writes are buffered, and appended
    in one entry when the function returns. A read raises ChangedError if an earlier one is out of
    date; let that propagate, and the function is called again.
    """

    def __init__(self, log: LogInternals, deadline: float | None) -> None:
        """Without a deadline, each read and the commit have the log's default timeout."""
        self._log = log
        self._follower = log.tables
        self._fixed_deadline = deadline
        self._reads = ReadSet()
        self._sources: dict[str, TableSource] = {}
        """The tables that were read."""
        self._written_tables: dict[str, Table] = {}
        self._writes: dict[_RowName, bytes | None] = {}
        self._undo: list[tuple[_RowName, bool, bytes | None]] = []
        """For each write: its row, whether that had a buffered write before, and which."""
        self._appends: list[NewRecord] = []
        self._slots: list[int | None] = []
        """The hash slots of `_appends`, if they come from `ManualTransaction.append_copy`."""
        self._named_streams: dict[str, Stream] = {}
        self._guarded: dict[str, GuardedStream] = {}
        self._failure: ChangedError | UnavailableError | None = None
        """Why a read has failed. The attempt is void then, even if the function caught that."""
        self._has_ended = False

    @overload
    async def get(self, table: Table, key: bytes | str) -> bytes | None: ...

    @overload
    async def get(self, table: Table, key: bytes | str, default: T) -> bytes | T: ...

    async def get(
        self, table: Table, key: bytes | str, default: T | None = None
    ) -> bytes | T | None:
        """Return a row's value, or `default`. The commit depends on it, even if it is missing."""
        name, own = self._checked(table), checked_key(key)
        if (name, own) in self._writes:
            value = self._writes[name, own]
            return default if value is None else value
        rows = await self._rows(table)
        if (keys := self._reads.keys.setdefault(name, set())) is not None:
            keys.add(own)
        return rows.get(own, default)

    async def items(self, table: Table) -> list[tuple[bytes, bytes]]:
        """Return all rows, sorted by key. The commit depends on no row being added or changed."""
        name = self._checked(table)
        rows: dict[bytes, bytes | None] = dict(await self._rows(table))
        self._reads.keys[name] = None
        rows |= {key: value for (own, key), value in self._writes.items() if own == name}
        return sorted((key, value) for key, value in rows.items() if value is not None)

    def put(self, table: Table, key: bytes | str, value: bytes | str) -> None:
        """Set a row."""
        self._write(table, checked_key(key), checked_value(value))

    def delete(self, table: Table, key: bytes | str) -> None:
        """Delete a row, if it exists."""
        self._write(table, checked_key(key), None)

    def append(
        self,
        stream: Stream | str,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
    ) -> None:
        """Append a record to a plain or guarded stream. See `Stream.record` for the arguments."""
        self._check_running()
        if not isinstance(stream, Stream):
            stream = self._stream_named(stream)
        elif stream._log is not self._log:
            raise UsageError(f"the stream {stream.name!r} belongs to another log object")
        elif isinstance(stream, GuardedStream):
            self._guarded[stream.name] = stream
        self._appends.append(stream.record(data, key=key, headers=headers, time=time, delay=delay))

    def _stream_named(self, name: str) -> Stream:
        self._log.check()
        if not isinstance(name, str) or name not in self._named_streams:
            self._named_streams[name] = Stream(self._log, checked_name(name))
        return self._named_streams[name]

    def _check_running(self) -> None:
        if self._has_ended:
            raise UsageError("the transaction has ended: use it only inside its function")

    def _checked(self, table: Table) -> str:
        self._check_running()
        if not isinstance(table, Table) or table._log is not self._log:
            raise UsageError(
                f"a transaction takes a result of its log's table(), not {table!r:.60}"
            )
        return table._name

    def _write(self, table: Table, key: bytes, value: bytes | None) -> None:
        row = self._checked(table), key
        self._written_tables[row[0]] = table
        self._undo.append((row, row in self._writes, self._writes.get(row)))
        self._writes[row] = value

    def _deadline(self) -> float:
        return self._log.deadline(None) if self._fixed_deadline is None else self._fixed_deadline

    async def _rows(self, table: Table) -> Rows:
        follower, name, sources = self._follower, table._name, self._sources
        try:
            is_new = name not in sources or sources[name].on_lost != table._on_lost
            if is_new or not follower.has(sources.values()):
                await self._load(table)
            self._check_unchanged()
        except (ChangedError, UnavailableError) as error:
            self._failure = error
            raise
        return follower.rows[name]

    async def _load(self, table: Table) -> None:
        follower, deadline = self._follower, self._deadline()
        source = await table._open(deadline)
        tables = [*self._sources.values(), source]
        if self._sources:
            await follower.reach(follower.offset, tables, deadline)
        else:
            await follower.catch_up(tables, deadline)
        self._check_running()
        self._sources[table._name] = source
        follower.read_sets[self._reads] = None

    def _check_unchanged(self) -> None:
        if self._reads.has_changed:
            raise ChangedError(_CHANGED)

    # Internal methods, for the loops that run transactions.

    def _savepoint(self) -> tuple[int, int]:
        return len(self._undo), len(self._appends)

    def _roll_back(self, savepoint: tuple[int, int]) -> None:
        """Discard the writes since a savepoint. The reads remain part of the condition."""
        while len(self._undo) > savepoint[0]:
            row, was_written, value = self._undo.pop()
            if was_written:
                self._writes[row] = value
            else:
                del self._writes[row]
        del self._appends[savepoint[1] :]

    def _raise_failure(self) -> None:
        """Raise the error of a failed read, which voids what the function did after it."""
        if self._failure is not None:
            raise self._failure

    def _end(self) -> None:
        """Stop tracking the reads. Any thread may call this."""
        self._has_ended = True
        self._follower.read_sets.pop(self._reads, None)

    async def _commit(self, *, large: bool = False) -> None:
        """Append the writes, if any. `large` allows a large append, whatever the log's setting.

        Without writes, the transaction took effect at its last read. Raises TooLargeError, and the
        errors of `Log.append`.
        """
        log, backend, tables = self._log, self._log.backend, self._written_tables
        rows = [tables[name]._record(key, value) for (name, key), value in self._writes.items()]
        if not (records := (*rows, *self._appends)):
            return
        self._has_ended = True
        check_one_append(records, large=large or backend.allows_large)
        deadline = self._deadline()
        try:
            await self._open_streams(deadline)
            snapshot = await self._check_log(Offset(0), Offset(0), deadline)
        except UnavailableError as error:
            raise NotAppendedError(str(error)) from error
        guarded = backend.guarded
        read = {guarded[name].id: keys for name, keys in self._reads.keys.items()}
        written = {guarded[name].id: keys for name, keys in written_keys(records, guarded).items()}
        if len(read) + len(written) > CONDITION_HASHES_MAX // 2:
            most = CONDITION_HASHES_MAX // 4
            raise TooLargeError(
                f"a transaction may use at most {most:,} tables and guarded streams"
            )
        slots = [None] * len(rows) + self._slots if self._slots else None
        condition = Condition(snapshot, read, written, self._check_log)
        first, *_ = await self._append_if(records, condition, deadline, slots)
        log.tables.on_written(first.offset)

    def _append_if(
        self,
        records: tuple[NewRecord, ...],
        condition: Condition,
        deadline: float,
        slots: list[int | None] | None,
    ) -> Awaitable[tuple[Position, ...]]:
        return self._log.backend.append_if(records, condition, deadline, slots)

    async def _open_streams(self, deadline: float) -> None:
        """Learn the ids of all streams that are written, and create those that do not exist."""
        backend = self._log.backend
        for table in self._written_tables.values():
            await table._open(deadline)
        for stream in self._guarded.values():
            await stream._open(deadline)
        names = [] if self._slots else list(dict.fromkeys(each.stream for each in self._appends))
        for name in [name for name in names if not backend.is_appendable(name)]:
            try:
                await backend.stream_ids((name,), deadline, create=False)
            except UnknownStreamError:
                await backend.stream_ids((name,), deadline, create=True)
            if name in backend.guarded:
                checked_kind(backend.guarded[name], GuardedKind.STREAM)
            else:
                await backend.stream_ids((name,), deadline, create=True)

    async def _check_log(self, _start: Offset, until: Offset, deadline: float) -> Offset:
        """See `CheckLog`. The follower has already checked everything below its offset."""
        if not self._reads.keys:
            return until
        self._check_unchanged()
        await self._follower.reach(until, (), deadline)
        self._check_unchanged()
        return self._follower.offset


class Caller:
    """Runs a program's functions in the log's event loop. `corfu.sync` has a blocking subclass."""

    async def call(self, function: Callable[..., object], tx: Transaction, *args: object) -> Any:
        """Return the result of a function of the program."""
        result = function(tx, *args)
        return await result if inspect.isawaitable(result) else result

    async def in_loop(self, work: Coroutine[object, object, T]) -> T:
        """Return the result of a coroutine that needs the log's event loop."""
        return await work


async def run_transaction(
    log: LogInternals,
    caller: Caller,
    function: Callable[..., object],
    args: tuple[object, ...],
    timeout: float | None,  # noqa: ASYNC109 - it decides which error is raised
) -> Any:
    """See `Log.transact`."""

    async def begin() -> tuple[float, Callable[[], float]]:
        return log.deadline(timeout), log.backend.new_backoff()

    async def pause(attempts: int) -> None:
        if (left := deadline - log.now()) > 0 and attempts > 1:
            await asyncio.sleep(min(left, next_pause_s()))
        if log.now() >= deadline:
            raise ChangedError(f"not committed in time, after {attempts} attempts: {_CHANGED}")

    if not callable(function):
        raise UsageError(f"transact() takes a function, not {type(function).__name__}")
    deadline, next_pause_s = await caller.in_loop(begin())
    attempts = 0
    while True:
        tx, attempts, result = Transaction(log, deadline), attempts + 1, None
        try:
            try:
                result = await caller.call(function, tx, *args)
            except Exception:
                if not isinstance(tx._failure, ChangedError):
                    raise
            try:
                tx._raise_failure()
                await caller.in_loop(tx._commit())
            except ChangedError:
                await caller.in_loop(pause(attempts))
            else:
                return result
        finally:
            tx._end()
