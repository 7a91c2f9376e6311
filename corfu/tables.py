"""`Table`: a replicated key-value map, which each client keeps in memory."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple, TypeVar, overload

from corfu.backend import TombstoneCheck
from corfu.errors import NotAppendedError, UnavailableError, UsageError
from corfu.formats.conditions import Condition
from corfu.formats.labels import NewRecord, new_record
from corfu.guarded import check_one_append, checked_kind, open_guarded
from corfu.log_internals import LogInternals
from corfu.messages import GuardedKind
from corfu.places import OnLost, checked_timeout
from corfu.policy_arguments import Duration, checked_policy
from corfu.scans.iterators import ResumableIterator
from corfu.streams import checked_bytes
from corfu.table_reader import GAP_ERRORS, Rows, TableReader, TableSource, apply_records
from corfu.types import Position

T = TypeVar("T")

_STALE_S = 1.0
_REFRESH_S = 0.5
"""A stale read waits this long for rows that are older than `_STALE_S` to be refreshed."""


class Change(NamedTuple):
    """A row's new value, or None if the row was deleted."""

    key: bytes
    value: bytes | None


class Table:
    """A map from keys to values, shared by all clients of a log. Created by `Log.table`.

    A table is a guarded stream that keeps the last record of each key. The first write creates it,
    and the first read loads all its rows into memory. Keys and values are bytes; a str is encoded
    as UTF-8. Use `Log.transact` to change several rows at once, or depending on their values.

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
        await self._open(self._log.deadline(timeout))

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
        request. While the cluster is unreachable, it then returns the last known value.
        """
        own = checked_key(key)
        return (await self._rows(timeout, stale=stale)).get(own, default)

    async def items(
        self, *, stale: bool = False, timeout: float | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Return all rows as of one moment, sorted by key. See `get` for `stale`."""
        return sorted((await self._rows(timeout, stale=stale)).items())

    async def put(
        self, key: bytes | str, value: bytes | str, *, timeout: float | None = None
    ) -> Position:
        """Set a row, whatever it holds. Raises the errors of `Log.append`."""
        return await self._write(self._record(checked_key(key), checked_value(value)), timeout)

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> Position:
        """Delete a row, if it exists. Raises the errors of `Log.append`."""
        return await self._write(self._record(checked_key(key), None), timeout)

    async def retain(
        self, *, max_compaction_lag: Duration | None = None, timeout: float | None = None
    ) -> None:
        """Set how long the archive may keep replaced and deleted values. Rows are never affected.

        This needs an admin key, and a cluster whose archive is on. It creates the table if
        necessary.

        Args:
            max_compaction_lag: Start a compaction at the latest this long after a row was changed,
                in seconds or as a timedelta. With None, it waits until the table's records have
                doubled in size.
            timeout: The timeout in seconds.

        Raises:
            UsageError: The lag is invalid, the archive is off, or a stream has the table's name.
            OldReplicaError: A replica must be upgraded first.
        """
        deadline = self._log.deadline(timeout)
        policy = checked_policy(
            None, None, None, forever=False, compact=True, max_compaction_lag=max_compaction_lag
        )
        await self._open(deadline)
        await self._log.backend.set_policy(self._name, policy, deadline)

    def watch(self, *, idle_timeout: float | None = None) -> AsyncGenerator[Change, None]:
        """Iterate over the present rows, and then over their changes, waiting for new ones.

        A reader that is far behind may get only the last of a key's changes. It creates the table
        if necessary. See `Log.follow` for `idle_timeout`, and for cancelled waits.
        """
        self._log.check()
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        return ResumableIterator(self._changes(), idle_s)

    def _record(self, key: bytes, value: bytes | None) -> NewRecord:
        return new_record(self._name, value, key, (), None)

    async def _open(self, deadline: float) -> TableSource:
        stream = await open_guarded(self._log.backend, self._name, GuardedKind.TABLE, deadline)
        return TableSource(stream, self._on_lost)

    def _rows(self, timeout: float | None, *, stale: bool) -> Awaitable[Rows]:
        log = self._log
        return read_rows(log, self._name, self._on_lost, log.deadline(timeout), stale=stale)

    async def _write(self, record: NewRecord, timeout: float | None) -> Position:
        log = self._log
        deadline = log.deadline(timeout)
        check_one_append((record,), large=log.backend.allows_large)
        try:
            stream = (await self._open(deadline)).stream
        except UnavailableError as error:
            raise NotAppendedError(str(error)) from error
        condition = Condition.always({stream.id: [record.key or b""]})
        (position,) = await log.backend.append_if((record,), condition, deadline)
        log.tables.on_written(position.offset)
        return position

    async def _changes(self) -> AsyncGenerator[list[Change], None]:
        log, follower = self._log, self._log.tables
        table = await self._open(log.deadline(None))
        seen: Rows = {}
        while True:
            catch_up = partial(follower.catch_up, (table,))
            await log.ask_until_available(catch_up, log.timeout_s, waits=True)
            start, rows = follower.offset, dict(follower.rows[self._name])
            changes = [Change(key, None) for key in seen if key not in rows]
            changes += [Change(*row) for row in rows.items() if seen.get(row[0]) != row[1]]
            seen = rows
            if changes:
                yield changes
            reader = TableReader(log.scanner, (table.stream,), start, TombstoneCheck.ALL)
            # Rule `dropped-tombstone-is-loud`: after a gap, the difference is yielded.
            with suppress(*GAP_ERRORS):
                async with aclosing(reader.batches(None)) as batches:
                    async for records in batches:
                        if records:
                            apply_records(seen, records)
                            yield [Change(each.key or b"", each.data) for each in records]


async def read_rows(
    log: LogInternals, name: str, on_lost: OnLost, deadline: float, *, stale: bool = False
) -> Rows:
    """Return a table's rows, which may change when the caller next waits. See `Table.get`."""
    follower = log.tables
    if (stream := await log.backend.find_guarded(name, deadline)) is None:
        return {}
    tables = (TableSource(checked_kind(stream, GuardedKind.TABLE), on_lost),)
    if stale and follower.has(tables) and log.now() - follower.confirmed_at > _STALE_S:
        with suppress(UnavailableError):
            await follower.catch_up(tables, min(deadline, log.now() + _REFRESH_S))
    if not (stale and follower.has(tables) and follower.offset >= follower.written_until):
        await follower.catch_up(tables, deadline)
    return follower.rows[name]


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
