"""`Transaction`: reads, and writes that are committed only if what was read is unchanged."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any, TypeVar, overload

from corfu.api.function_calls import FunctionCall
from corfu.api.internals import LogInternals
from corfu.api.policy_arguments import Duration
from corfu.client.directory.client import checked_name
from corfu.errors import (
    ChangedError,
    NotAppendedError,
    TableDroppedError,
    TooLargeError,
    UnavailableError,
    UsageError,
)
from corfu.formats.conditions import Condition, written_keys
from corfu.formats.labels import NewRecord, slot_of
from corfu.places import LATEST, Edge, OnLost, Place, check_on_lost, checked_offset, checked_place
from corfu.refusals import NameReleasedError
from corfu.streams import GivenHeaders, Stream, StreamRecord, checked_bytes
from corfu.transactional.contention import PLAIN_WRITERS_ADVICE, TransactionLock, append_with_locks
from corfu.transactional.guarded import check_one_append
from corfu.transactional.histories import HistoryQuery, OpenedStream
from corfu.transactional.stream_conditions import check_ids, checked_condition, open_stream
from corfu.transactional.tables import (
    Table,
    checked_key,
    checked_keys,
    checked_prefix,
    checked_value,
    sorted_rows,
)
from corfu.transactional.transaction_reads import CHANGED, TransactionReads
from corfu.types import OFFSET_MAX, Offset, Position

T = TypeVar("T")

_RowName = tuple[str, bytes]

_KEYED_APPENDS_MAX = 64
"""With more appends, the leader learns only the keys of the plain streams that were read."""

_READS_PER_PAUSE = 256
"""A function with a lock yields to the event loop after this many reads, to renew its lease."""


class Transaction:
    """One attempt of a function that was passed to `Log.transact` or `Member.process`.

    Its reads see one state of the log, and its own writes. Its writes are buffered, and appended
    in one entry when the function returns. A read may raise ChangedError if an earlier one is out
    of date; let that propagate, and the function is called again.
    """

    def __init__(
        self, log: LogInternals, deadline: float | None, lock: TransactionLock | None = None
    ) -> None:
        """Without a deadline, each read and the commit have the log's default timeout."""
        self._log = log
        self._fixed_deadline = deadline
        self._began_at = log.now()
        self._lock = lock
        self._reads = TransactionReads(log)
        self._written_tables: dict[str, Table] = {}
        self._writes: dict[_RowName, bytes | None] = {}
        self._undo: list[tuple[_RowName, bool, bytes | None]] = []
        """For each write: its row, whether that had a buffered write before, and which."""
        self._appends: list[NewRecord] = []
        self._slots: list[int | None] = []
        """The hash slots of `_appends`, if they come from `ManualTransaction.append_copy`."""
        self._named_streams: dict[str, Stream] = {}
        self._written_streams: list[OpenedStream] = []
        self._unchecked: list[tuple[NewRecord, Offset]] = []
        """The appends with `unchanged_since` that `_check_appends` has not seen yet."""
        self._failure: ChangedError | UnavailableError | None = None
        """Why a read has failed. The attempt is void then, even if the function caught that."""
        self._must_wait_for_queue = True
        """Whether appends that the program made before the transaction may still be unfinished."""
        self._has_ended = False
        self._locked_reads = 0
        self._rows_at_extension = 0
        self._read_s = 0.0
        """The time spent waiting for reads."""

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
        else:
            if (rows := self._reads.cached(table, own)) is None:
                rows = await self._read(self._reads.read_rows(table, (own,), self._deadline()))
            value = rows.get(own)
            if self._lock is not None and self._lock.is_held:
                await self._count_locked_reads(self._lock, 1)
        return default if value is None else value

    @overload
    async def get_many(self, table: Table, keys: Iterable[bytes | str]) -> list[bytes | None]: ...

    @overload
    async def get_many(
        self, table: Table, keys: Iterable[bytes | str], default: T
    ) -> list[bytes | T]: ...

    async def get_many(
        self, table: Table, keys: Iterable[bytes | str], default: Any = None
    ) -> list[Any]:
        """Like `get` for each key, but look all rows up together. The values are in that order."""
        name, wanted = self._checked(table), checked_keys(keys)
        values: dict[bytes, bytes | None] = dict.fromkeys(wanted)
        unknown = []
        for key in values:
            if (name, key) in self._writes:
                values[key] = self._writes[name, key]
            elif (rows := self._reads.cached(table, key)) is not None:
                values[key] = rows.get(key)
            else:
                unknown.append(key)
        if unknown:
            values.update(await self._read(self._reads.read_rows(table, unknown, self._deadline())))
        if self._lock is not None and self._lock.is_held:
            await self._count_locked_reads(self._lock, len(values))
        return [default if (value := values[key]) is None else value for key in wanted]

    async def items(self, table: Table, prefix: bytes | str = b"") -> list[tuple[bytes, bytes]]:
        """Return the rows whose keys begin with `prefix`, sorted by key.

        The commit depends on no row of the whole table being added or changed.
        """
        name, start = self._checked(table), checked_prefix(prefix)
        rows = await self._read(self._reads.read_prefix(table, start, self._deadline()))
        writes = {key: value for (own, key), value in self._writes.items() if own == name}
        return sorted_rows(rows, writes, start)

    async def scan(
        self,
        stream: Stream | str,
        *,
        key: bytes | str | None = None,
        start: Place | Edge | None = None,
        on_lost: OnLost = "raise",
    ) -> list[StreamRecord]:
        """Return the records of one key, or of a whole stream, in log order.

        The commit depends on no further such record being appended. The list ends with this
        transaction's own appends, whose positions are placeholders above every real one.

        Args:
            stream: A stream or its name. It is created if it does not exist.
            key: The record key, or None for all records. An erased key has no records.
            start: The position or offset to start at. None asks for the whole history, and exempts
                a stream without a policy from the log's retention. EARLIEST accepts whatever
                retention, trims and compaction have kept.
            on_lost: What to do at an offset with no intact copy: "raise" or "skip".

        Raises:
            TrimmedError: Records from `start` on may have been deleted.
            LostError: An offset has no intact copy, and `on_lost` is "raise".
            UsageError: `start` is above the tail, or the name is that of a table.
        """
        name = self._checked_stream(stream).name
        check_on_lost(on_lost)
        if (start := checked_place(0 if start is None else start)) is LATEST:
            raise UsageError("a transaction cannot scan from LATEST: pass an offset or EARLIEST")
        query = HistoryQuery(name, checked_bytes(key, "a key"), start, on_lost)
        opened = await self._read(self._open_history(name))
        stored = await self._read(self._reads.read_history(opened, query, self._deadline()))
        if self._lock is not None and self._lock.is_held:
            await asyncio.sleep(0)
        return stored + [
            _uncommitted_record(record, index, self._log.wall_us())
            for index, record in enumerate(self._appends)
            if record.stream == name and query.key in (None, record.key)
        ]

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
        unchanged_since: int | None = None,
    ) -> None:
        """Append a record to a stream. See `Stream.append` for the arguments.

        If the condition `unchanged_since` does not hold, the effect is as if the function had ended
        by raising ChangedError: nothing is written, and `Log.transact` raises that error.
        """
        own = self._checked_stream(stream)
        record = own.record(data, key=key, headers=headers, time=time, delay=delay)
        if unchanged_since is not None:
            self._unchecked.append((record, checked_offset(unchanged_since)))
        self._appends.append(record)

    def _checked_stream(self, stream: Stream | str) -> Stream:
        self._check_running()
        if not isinstance(stream, Stream):
            return self._stream_named(stream)
        if stream._log is not self._log:
            raise UsageError(f"the stream {stream.name!r} belongs to another log object")
        return stream

    def _open_stream(self, name: str, *, is_read: bool = False) -> Awaitable[OpenedStream]:
        return open_stream(self._log.backend, name, self._deadline(), is_read=is_read)

    async def _open_history(self, name: str) -> OpenedStream:
        # The leader refuses only writes of an id that has lost its name.
        await self._log.backend.check_names((name,), self._deadline())
        return await self._open_stream(name, is_read=True)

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

    async def _count_locked_reads(self, lock: TransactionLock, count: int) -> None:
        self._locked_reads += count
        if self._locked_reads >= _READS_PER_PAUSE:
            self._locked_reads = 0
            self._extend_lock(lock)
            await asyncio.sleep(0)

    def _extend_lock(self, lock: TransactionLock) -> None:
        """Keep the lock during a long series of reads, unless they only repeat earlier ones."""
        if (rows := self._reads.row_count) != self._rows_at_extension:
            self._rows_at_extension = rows
            lock.extend_hold()

    async def _read(self, read: Awaitable[T]) -> T:
        if (lock := self._lock) is not None:
            lock.pending_reads += 1
        began = self._log.now()
        try:
            result = await read
        except (ChangedError, UnavailableError) as error:
            self._check_running()
            self._failure = error
            raise
        finally:
            self._read_s += self._log.now() - began
            if lock is not None:
                lock.pending_reads -= 1
        self._check_running()
        if lock is not None and lock.is_held:
            self._extend_lock(lock)
        return result

    # Internal methods, for the loops that run transactions.

    def _expect_keys(self, keys: Collection[bytes], *, is_main_writer: bool) -> None:
        """See `TransactionReads.likely_keys`."""
        self._reads.likely_keys, self._reads.is_main_writer = keys, is_main_writer

    async def _confirm(self) -> None:
        """See `TransactionReads.confirm`."""
        await self._read(self._reads.confirm(self._deadline()))

    async def _check_appends(self, savepoint: tuple[int, int] = (0, 0)) -> None:
        """Raise ChangedError unless each `unchanged_since` holds in the snapshot.

        The keys then count as read. The appends before `savepoint` are those of earlier calls of a
        handler, and so they are changes too.
        """
        unchecked, self._unchecked = self._unchecked, []
        for name, key, since in dict.fromkeys([(r.stream, r.key, at) for r, at in unchecked]):
            earlier = self._appends[: savepoint[1]]
            if any(each.stream == name and key in (None, each.key) for each in earlier):
                raise ChangedError(f"the handler of an earlier record has changed stream {name}")
            stream = await self._read(self._open_stream(name, is_read=True))
            search = self._reads.find_change(stream, key, since, self._deadline())
            if (change := await self._read(search)) is not None:
                raise change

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
        self._unchecked.clear()

    def _raise_failure(self) -> None:
        """Raise the error of a failed read, which voids what the function did after it."""
        if self._failure is not None:
            raise self._failure

    def _end(self) -> None:
        """Stop tracking the reads. Any thread may call this."""
        self._has_ended = True
        self._reads.end()

    async def _commit(self, *, large: bool = True) -> None:
        """Append the writes, if any, in one entry, or with `large` in a large append.

        Without writes, the transaction took effect in its snapshot. Raises TooLargeError, and the
        errors of `Log.append`.
        """
        tables = self._written_tables
        rows = [tables[name]._record(key, value) for (name, key), value in self._writes.items()]
        if not (records := (*rows, *self._appends)):
            if self._reads.is_unconfirmed:
                await self._confirm()
            await self._reads.confirm_tables(self._deadline())
            return
        try:
            self._check_size(records, large=large)
        except TooLargeError:
            # The writes may be this large only because the function has read outdated rows.
            if self._reads.is_unconfirmed:
                await self._confirm()
            raise
        finally:
            self._has_ended = True
        slots = [None] * len(rows) + self._slots if self._slots else None
        await self._commit_records(records, slots)

    def _check_size(self, records: tuple[NewRecord, ...], *, large: bool) -> None:
        check_one_append(records, large=large)

    async def _commit_records(
        self, records: tuple[NewRecord, ...], slots: list[int | None] | None
    ) -> None:
        log, backend, tables = self._log, self._log.backend, self._written_tables
        deadline = self._deadline()
        try:
            await self._open_streams(deadline)
            snapshot = await self._reads.check_log(Offset(0), Offset(0), deadline)
        except UnavailableError as error:
            raise NotAppendedError(str(error)) from error
        if self._must_wait_for_queue and self._appends:
            await backend.wait_for_queue(records, deadline)
            self._must_wait_for_queue = False
        if any(name not in backend.guarded for name in tables):
            raise TableDroppedError("a table was dropped")
        streams = [backend.guarded[name] for name in tables]
        condition = self._condition(snapshot)
        if self._lock is not None and log.locks.queue.locks:
            if not await self._lock.before_commit(condition, deadline):
                raise ChangedError(CHANGED)
            self._reads.check_unchanged()

        def append() -> Awaitable[tuple[Position, ...]]:
            if any(backend.guarded.get(each.name) != each for each in streams):
                raise TableDroppedError("a table was dropped")
            check_ids(backend, [*self._reads.streams, *self._written_streams])
            return self._append_if(records, condition, deadline, slots)

        try:
            first, *_ = await append_with_locks(
                log.locks, append, condition, deadline, self._lock, self._began_at
            )
        except TableDroppedError:
            with suppress(UnavailableError):
                await backend.refresh_guarded([*self._reads.table_names, *tables], deadline)
            raise
        except NameReleasedError as error:
            # The next attempt looks up the name again.
            raise ChangedError(str(error)) from error
        if dropped := [each.name for each in streams if backend.guarded.get(each.name) != each]:
            self._writes = {row: v for row, v in self._writes.items() if row[0] not in dropped}
        self._reads.on_committed()
        log.table_cache.on_written(first.offset, self._writes)
        if self._lock is not None:
            self._lock.on_committed(condition)

    def _condition(self, snapshot: Offset) -> Condition:
        """Return the condition. A plain stream that it omits counts as written in every key."""
        guarded, streams = self._log.backend.guarded, {e.name: e for e in self._reads.streams}
        if len(self._appends) <= _KEYED_APPENDS_MAX:
            streams = {each.name: each for each in self._written_streams} | streams
        names = {each.stream for each in self._appends}
        keys = written_keys(self._appends, {n for n in names if n in streams or n in guarded})
        for name, key in self._writes:
            if name in guarded:
                keys.setdefault(name, {})[key] = None
        written = {(streams.get(name) or guarded[name]).id: own for name, own in keys.items()}
        read, check_log = self._reads.by_stream(), self._reads.check_log
        return checked_condition(snapshot, read, written, check_log, streams.values())

    async def _next_attempt(self, pause_s: float) -> Transaction:
        """After a conflict, wait for the lock on this attempt's rows, and return a new attempt.

        Without a lease from the leader, it also waits for `pause_s`.
        """
        log, lock, deadline = self._log, self._lock, self._deadline()
        self._end()
        tx = Transaction(log, self._fixed_deadline, lock)
        tx._must_wait_for_queue = self._must_wait_for_queue
        if lock is not None:
            await lock.before_retry(self._condition(Offset(0)), deadline)
        if lock is None or lock.tail is None:
            await asyncio.sleep(min(pause_s, deadline - log.now()))
        else:
            tx._reads.continue_after(self._reads, lock.tail)
        if lock is not None:
            lock.limit_hold()
        return tx

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Measure the time in the program's function."""
        began = self._log.now()
        try:
            yield
        finally:
            if self._lock is not None:
                self._lock.function_s = self._log.now() - began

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
        for table in self._written_tables.values():
            await table._open(deadline)
        names = () if self._slots else dict.fromkeys([each.stream for each in self._appends])
        self._written_streams = [await self._open_stream(name) for name in names]


def _uncommitted_record(record: NewRecord, index: int, now_us: int) -> StreamRecord:
    return StreamRecord(
        record.stream,
        Position(OFFSET_MAX, index),
        record.data,
        record.key,
        record.headers,
        (now_us if record.time_us is None else record.time_us) / 1e6,
        0 if record.key is None else slot_of(record.key),
    )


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

    if not callable(function):
        raise UsageError(f"transact() takes a function, not {type(function).__name__}")
    deadline, next_pause_s = await caller.in_loop(begin())
    lock = TransactionLock(log.locks)
    tx, attempts = Transaction(log, deadline, lock), 0
    tx._reads.is_optimistic = True
    try:
        while True:
            attempts, result = attempts + 1, None
            try:
                with tx._running():
                    with FunctionCall(log.identity):
                        result = await caller.call(function, tx, *args)
                    if tx._unchecked:
                        await caller.in_loop(tx._check_appends())
            except Exception:
                if tx._failure is None and tx._reads.is_unconfirmed:
                    with suppress(ChangedError):
                        await caller.in_loop(tx._confirm())
                if not isinstance(tx._failure, ChangedError):
                    raise
            with suppress(ChangedError):
                tx._raise_failure()
                await caller.in_loop(tx._commit())
                return result
            has_read_streams = bool(tx._reads.streams)
            tx = await caller.in_loop(tx._next_attempt(next_pause_s() if attempts > 1 else 0))
            if log.now() >= deadline:
                text = f"not committed in time, after {attempts} attempts: {CHANGED}"
                if has_read_streams and attempts > 1:
                    text += f". {PLAIN_WRITERS_ADVICE}, or shorten the function"
                    text += f", which took {lock.function_s:.2f} s"
                raise ChangedError(text)
    finally:
        tx._end()
        lock.close()
