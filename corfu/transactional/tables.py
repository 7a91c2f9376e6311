"""`Table`: a replicated key-value map."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Mapping
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import NamedTuple, TypeVar, overload

from corfu.api.backend import TailAtCall, TombstoneCheck
from corfu.api.internals import LogInternals
from corfu.api.policy_arguments import Duration, checked_policy
from corfu.errors import (
    AppendError,
    NotAppendedError,
    TableDroppedError,
    UnavailableError,
    UsageError,
)
from corfu.formats.conditions import DROP_MARKER_KEY, Condition
from corfu.formats.disk_reserve import Reserve
from corfu.formats.labels import NewRecord, new_record
from corfu.messages import MIRROR_REGISTRY, GuardedInfo, GuardedKind, is_droppable
from corfu.places import OnLost, checked_timeout
from corfu.refusals import MirrorCopyError, NameTakenError
from corfu.runtime.event_loop import cancel_and_wait, wait_until_done
from corfu.scans.iterators import ResumableIterator
from corfu.stream_records import StreamRecord
from corfu.streams import Stream, checked_bytes
from corfu.transactional.contention import TransactionLock
from corfu.transactional.guarded import check_one_append, open_guarded
from corfu.transactional.table_reader import (
    GAP_ERRORS,
    Rows,
    TableReader,
    TableSource,
    apply_records,
    find_table,
)
from corfu.types import Offset, Position

T = TypeVar("T")

_DROP_POLL_S = 0.5
"""After a drop marker, an idle watcher asks this often whether its table still exists."""


class Change(NamedTuple):
    """A row's new value, or None if the row was deleted."""

    key: bytes
    value: bytes | None


class Table:
    """A map from keys to values, shared by all clients of a log. Created by `Log.table`.

    A table is a guarded stream that keeps the last record of each key. The first write creates it,
    and so do `watch` and a transaction's reads.
    `get` reads one row, while `items`, `watch` and stale reads load all rows into memory. Keys and
    values are bytes; a str is encoded as UTF-8. Use `Log.transact` to change several rows at once,
    or depending on their values.

    Besides the errors of `Log`, a read raises TrimmedError or LostError if the table may lack rows.
    """

    def __init__(self, log: LogInternals, name: str, on_lost: OnLost) -> None:
        """Create a handle for a validated name. This sends no request."""
        self._log = log
        self._name = name
        self._on_lost: OnLost = on_lost

    def __repr__(self) -> str:
        return f"<Table {self._name!r}>"

    @property
    def name(self) -> str:
        """The table's name."""
        return self._name

    async def create(self, *, timeout: float | None = None) -> None:
        """Create the table if it does not exist. Raises UsageError if a stream has its name."""
        await self._open_current(self._log.deadline(timeout))

    async def drop(self, *, timeout: float | None = None) -> None:
        """Delete the table with all its rows, if it exists, and free its name.

        This is atomic, and needs an admin key. Afterwards reads find no rows, and a write or a
        transaction creates a new table. A running `watch` raises TableDroppedError.

        Raises:
            UsageError: A group reads the table, a mirror writes it, or a stream has its name.
            UnavailableError: The table may or may not have been dropped.
        """
        backend, deadline = self._log.backend, self._log.deadline(timeout, writes=True)
        await backend.refresh_guarded((self._name,), deadline)
        if (table := await find_table(backend, self._name, deadline)) is not None:
            await check_not_mirrored(self._log, self._name, "table", deadline)
            await drop_table(self._log, table, deadline)

    @overload
    async def get(
        self, key: bytes | str, *, stale: bool = ..., timeout: float | None = ...
    ) -> bytes | None: ...

    @overload
    async def get(
        self, key: bytes | str, default: T, *, stale: bool = ..., timeout: float | None = ...
    ) -> bytes | T: ...

    async def get(
        self,
        key: bytes | str,
        default: T | None = None,
        *,
        stale: bool = False,
        timeout: float | None = None,
    ) -> bytes | T | None:
        """Return a row's value, or `default`. It includes every write that ended before this call.

        With `stale`, it may lack the last second of other clients' writes, and usually needs no
        request. While the cluster is unreachable, it then returns the last known value. Only the
        reads that discover the outage wait, for at most a quarter of a second.
        """
        own, cache, deadline = checked_key(key), self._log.table_cache, self._log.deadline(timeout)
        if stale:
            rows, written = await cache.read_stale(self._name, self._on_lost, own, deadline)
            value = written[own][1] if own in written else rows.get(own)
        else:
            value = await cache.get(self._name, self._on_lost, own, deadline)
        return default if value is None else value

    async def items(
        self, prefix: bytes | str = b"", *, stale: bool = False, timeout: float | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Return the rows whose keys begin with `prefix`, as of one moment, sorted by key.

        See `get` for `stale`.
        """
        own, cache = checked_prefix(prefix), self._log.table_cache
        deadline = self._log.deadline(timeout)
        if not stale:
            return sorted_rows(await cache.read(self._name, self._on_lost, deadline), {}, own)
        rows, written = await cache.read_stale(self._name, self._on_lost, None, deadline)
        return sorted_rows(rows, {key: value for key, (_, value) in written.items()}, own)

    async def put(
        self, key: bytes | str, value: bytes | str, *, timeout: float | None = None
    ) -> Position:
        """Set a row, whatever it holds. Raises the errors of `Log.append`."""
        return await self._write(checked_key(key), checked_value(value), timeout)

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> Position:
        """Delete a row, if it exists. Raises the errors of `Log.append`."""
        return await self._write(checked_key(key), None, timeout)

    async def erase_key(
        self, key: bytes | str, *, purge: bool = False, timeout: float | None = None
    ) -> Offset:
        """Delete a row, and remove all its earlier values from the log. See `Stream.erase_key`.

        Returns the offset of the row's tombstone, which keeps the key until compaction drops it.
        If the erasure fails, the row may already be deleted. In a mirror's copy, the mirror must
        have deleted the row.
        """
        backend, checked = self._log.backend, checked_key(key)
        deadline = self._log.deadline(timeout, writes=True)
        await backend.stream_ids((self._name,), deadline, create=False)
        until = await delete_for_erasure(self._log, self._name, checked, timeout)
        await backend.erase_key(self._name, checked, until, deadline, purges=purge)
        return until

    async def retain(
        self, *, max_compaction_lag: Duration | None = None, timeout: float | None = None
    ) -> None:
        """Set how long the archive may keep replaced and deleted values. Rows are never affected.

        In a cluster, this needs an admin key and an archiver. It creates the table if
        necessary.

        Args:
            max_compaction_lag: Start a compaction at the latest this long after a row was changed,
                in seconds or as a timedelta. With None, it waits until the table's records have
                doubled in size.
            timeout: The timeout in seconds.

        Raises:
            UsageError: The lag is invalid, the archive is off, or a stream has the table's name.
        """
        deadline = self._log.deadline(timeout)
        policy = checked_policy(
            None, None, None, forever=False, compact=True, max_compaction_lag=max_compaction_lag
        )
        await self._open_current(deadline)
        await self._log.backend.set_policy(self._name, policy, deadline)

    def watch(
        self, prefix: bytes | str = b"", *, idle_timeout: float | None = None
    ) -> AsyncGenerator[Change, None]:
        """Iterate over the present rows, and then over their changes, waiting for new ones.

        It yields every change that begins after this call has returned, but a reader that is far
        behind may get only the last of a key's changes. It creates the table if necessary. See
        `Log.follow` for changes just before the call, `idle_timeout` and cancelled waits.

        It yields only keys that begin with `prefix`. If the table is dropped, it yields the
        deletion of each row, and then raises TableDroppedError.
        """
        self._log.check()
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        changes = self._changes(checked_prefix(prefix), self._log.scanner.tail_at_call())
        return ResumableIterator(changes, idle_s)

    def _record(self, key: bytes, value: bytes | None) -> NewRecord:
        return new_record(self._name, value, key, (), None)

    async def _open(self, deadline: float) -> TableSource:
        await self._log.table_cache.check_id(self._name, deadline)
        backend, name = self._log.backend, self._name
        try:
            stream = await open_guarded(backend, name, GuardedKind.TABLE, deadline)
        except NameTakenError:
            if await find_table(backend, name, deadline) is None:
                # A mirror needs its target streams, even after it has copied their deletion.
                await check_not_mirrored(self._log, name, "stream", deadline)
                await backend.release_name(name, deadline)
            stream = await open_guarded(backend, name, GuardedKind.TABLE, deadline)
        return TableSource(stream, self._on_lost)

    async def _open_current(self, deadline: float) -> TableSource:
        """Like `_open`, but do not trust a cached id."""
        if is_droppable(self._log.backend.guarded.get(self._name)):
            await self._log.backend.refresh_guarded((self._name,), deadline)
        return await self._open(deadline)

    async def _write(self, key: bytes, value: bytes | None, timeout: float | None) -> Position:
        record, deadline = self._record(key, value), self._log.deadline(timeout, writes=True)
        check_one_append((record,))
        async with self._log.row_order.turn(self._name, key, deadline):
            return await self._append(key, record, deadline)

    async def _append(self, key: bytes, record: NewRecord, deadline: float) -> Position:
        log, value, open_table = self._log, record.data, self._open
        while True:
            try:
                stream = (await open_table(deadline)).stream
            except UnavailableError as error:
                raise NotAppendedError(str(error)) from error
            condition, lock = Condition.always({stream.id: [key]}), TransactionLock(log.locks)
            with closing(lock), suppress(TableDroppedError):
                if not await lock.before_commit(condition, deadline):
                    raise NotAppendedError("not written in time: transactions had locked the row")
                if log.backend.guarded.get(self._name) == stream:
                    (position,) = await log.backend.append_if((record,), condition, deadline)
                    if log.backend.guarded.get(self._name) == stream:
                        log.table_cache.on_written(position.offset, {(self._name, key): value})
                    return position
            open_table = self._open_current

    async def _changes(
        self, prefix: bytes, tail_at_call: TailAtCall
    ) -> AsyncGenerator[list[Change], None]:
        log, follower = self._log, self._log.table_cache.follower(self._name)
        is_known = self._name in log.backend.guarded
        table = await log.ask_until_available(self._open_current, log.timeout_s, waits=is_known)
        seen: Rows = {}
        first: Offset | None = await tail_at_call()
        while True:
            catch_up = partial(self._catch_up, table)
            if not await log.ask_until_available(catch_up, log.timeout_s, waits=True):
                break
            start, rows = follower.offset, _with_prefix(follower.rows[self._name], prefix)
            is_marked = follower.may_be_dropped(self._name)
            if first is not None and first < start:
                # The rows are newer than the call. Those that have changed since follow as changes.
                read_keys = partial(self._changed_keys, table.stream, first, start)
                with suppress(*GAP_ERRORS):
                    for key in await log.ask_until_available(read_keys, log.timeout_s, waits=True):
                        rows.pop(key, None)
                    start = first
            first = None
            changes = [Change(key, None) for key in seen if key not in rows]
            changes += [Change(*row) for row in rows.items() if seen.get(row[0]) != row[1]]
            seen = rows
            if changes:
                yield changes
            reader = TableReader(
                log.scanner, (table.stream,), start, TombstoneCheck.ALL, may_share=True
            )
            batches = _until_dropped(log, table.stream, reader, is_marked=is_marked)
            # Rule `dropped-tombstone-is-loud`: after a gap, the difference is yielded.
            with suppress(*GAP_ERRORS):
                async with aclosing(batches):
                    async for records in batches:
                        if own := [e for e in records if (e.key or b"").startswith(prefix)]:
                            apply_records(seen, own)
                            yield [Change(each.key or b"", each.data) for each in own]
        if seen:
            yield [Change(key, None) for key in seen]
        raise TableDroppedError(f"the table {self._name} was dropped")

    async def _changed_keys(
        self, table: GuardedInfo, start: Offset, end: Offset, _deadline: float
    ) -> set[bytes]:
        reader = TableReader(self._log.scanner, (table,), start, TombstoneCheck.NONE)
        async with aclosing(reader.batches(end)) as batches:
            return {each.key or b"" async for records in batches for each in records}

    async def _catch_up(self, table: TableSource, deadline: float) -> bool:
        """Bring the table's rows up to date. Return False if it was dropped."""
        with suppress(TableDroppedError):
            await self._log.table_cache.follower(self._name).catch_up((table,), deadline)
            return True
        return False


async def _until_dropped(
    log: LogInternals, table: GuardedInfo, reader: TableReader, *, is_marked: bool
) -> AsyncGenerator[list[StreamRecord], None]:
    """Yield a table's records without its drop markers, until the table is dropped."""

    async def exists() -> bool:
        refresh = partial(log.backend.refresh_guarded, (table.name,))
        await log.ask_until_available(refresh, log.timeout_s, waits=True)
        return log.backend.guarded.get(table.name) == table

    async def next_while_existing() -> list[StreamRecord] | None:
        task = asyncio.ensure_future(anext(batches))
        try:
            await wait_until_done(task, _DROP_POLL_S)
            while await exists():
                if await wait_until_done(task, _DROP_POLL_S):
                    return task.result()
            return None
        finally:
            await cancel_and_wait(task)

    async with aclosing(reader.batches(None)) as batches:
        while True:
            start = reader.offset
            if (records := await (next_while_existing() if is_marked else anext(batches))) is None:
                return
            rows = [e for e in records if e.data is not None or e.key != DROP_MARKER_KEY]
            is_marked |= len(rows) < len(records)
            yield rows
            # The archive deletes the marker of a dropped table.
            if start < log.backend.archived_until and not await exists():
                return


def read_rows(log: LogInternals, name: str, on_lost: OnLost, deadline: float) -> Awaitable[Rows]:
    """Return a table's rows, which may change when the caller next waits. See `Table.get`."""
    return log.tables.read(name, on_lost, deadline)


def sorted_rows(
    rows: Rows, writes: Mapping[bytes, bytes | None], prefix: bytes
) -> list[tuple[bytes, bytes]]:
    """Return the rows whose keys begin with a prefix, after some writes, sorted by key."""
    found = _with_prefix(rows, prefix)
    for key, value in writes.items():
        if value is None:
            found.pop(key, None)
        elif key.startswith(prefix):
            found[key] = value
    return sorted(found.items())


def _with_prefix(rows: Rows, prefix: bytes) -> Rows:
    return {k: v for k, v in rows.items() if k.startswith(prefix)} if prefix else dict(rows)


def checked_prefix(prefix: bytes | str) -> bytes:
    """Return a prefix of keys as bytes. Raises UsageError."""
    return _row_bytes(prefix, "the prefix")


def checked_key(key: bytes | str) -> bytes:
    """Return a row's key as bytes. Raises UsageError."""
    if type(key) is bytes:
        return key
    return _row_bytes(key, "the key of a row")


def checked_value(value: bytes | str) -> bytes:
    """Return a row's value as bytes. Raises UsageError."""
    return _row_bytes(value, "the value of a row", ": use delete to remove a row")


def _row_bytes(given: bytes | str | None, what: str, advice_for_none: str = "") -> bytes:
    if given is None:
        raise UsageError(f"{what} must be bytes or str, not None{advice_for_none}")
    if not isinstance(given, bytes | str | bytearray | memoryview):
        raise UsageError(f"{what} must be bytes or str, not {type(given).__name__}")
    return checked_bytes(given, what) or b""


async def delete_for_erasure(
    log: LogInternals, name: str, key: bytes, timeout: float | None
) -> Offset:
    """Delete a row, and return an offset above all its values. Its tombstone is not below that.

    Only a mirror writes to its copy, so there the tombstone must be one that it has copied.
    """
    try:
        return (await Table(log, name, "raise").delete(key, timeout=timeout)).offset
    except MirrorCopyError as refusal:
        stream, tail = Stream(log, name), (await log.backend.edges(log.deadline(timeout))).tail
        if (last := await stream.last(key=key, on_lost="skip", timeout=timeout)) is None:
            return tail
        until = last.position.offset
        # A mirror may copy a value and its tombstone in one entry.
        records = stream.scan(until, until + 1, key=key, timeout=timeout)
        if any([record.data is not None async for record in records]):
            raise MirrorCopyError(
                f"{name} is a mirror's copy, and the last entry of the key still has a value: "
                "delete the row in the original, let the mirror catch up, and repeat the erasure"
            ) from refusal
        return until


async def drop_table(log: LogInternals, table: GuardedInfo, deadline: float) -> None:
    """Drop exactly this table, and no later one of its name. First call `check_not_mirrored`."""
    backend, name = log.backend, table.name
    await backend.drop_table(table, None, deadline)
    while backend.guarded.get(name) == table:
        # Rule `marker-before-drop`. This table may be what has filled the cluster.
        condition = Condition.always({table.id: [DROP_MARKER_KEY]})
        marker = new_record(name, None, DROP_MARKER_KEY, Reserve.TRIM.headers, None)
        try:
            (position,) = await backend.append_if((marker,), condition, deadline)
            await backend.drop_table(table, position.offset, deadline)
        except TableDroppedError:
            await backend.refresh_guarded((name,), deadline)
        except AppendError as error:
            raise UnavailableError(f"the table {name} was not dropped: {error}") from error
        except UnavailableError as error:
            raise UnavailableError(str(error), "unknown") from error


async def check_not_mirrored(log: LogInternals, name: str, noun: str, deadline: float) -> None:
    """Raise UsageError if a mirror writes the table."""
    targets = await read_rows(log, MIRROR_REGISTRY, "skip", deadline)
    if mirror := targets.get(name.encode()):
        raise UsageError(f"the mirror {mirror.decode()} writes the {noun} {name}: promote it first")
