"""`Table`: a replicated key-value map."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar, overload

from corfu.api.backend import TailAtCall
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
from corfu.scans.iterators import ResumableIterator
from corfu.stream_records import StreamRecord
from corfu.streams import Stream, checked_bytes
from corfu.transactional.change_feed import Watch
from corfu.transactional.contention import TransactionLock
from corfu.transactional.guarded import check_one_append, open_guarded
from corfu.transactional.sorted_rows import with_prefix
from corfu.transactional.table_reader import (
    GAP_ERRORS,
    Rows,
    TableSource,
    apply_records,
    find_table,
)
from corfu.types import Offset, Position

T = TypeVar("T")


class Change(NamedTuple):
    """A row's new value, or None if the row was deleted."""

    key: bytes
    value: bytes | None


class Table:
    """A map from keys to values, shared by all clients of a log. Created by `Log.table`.

    A table is a guarded stream that keeps the last record of each key. The first write creates it,
    and so do `watch` and a transaction's reads.
    `get` and `get_many` read only their rows, while `items`, `watch` and stale reads load all rows
    into memory. Keys and values are bytes; a str is encoded as UTF-8. Use `Log.transact` to change
    several rows at once, or depending on their values.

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
        own = checked_key(key)
        value = (await self._read((own,), stale, timeout)).get(own)
        return default if value is None else value

    @overload
    async def get_many(
        self, keys: Iterable[bytes | str], *, stale: bool = ..., timeout: float | None = ...
    ) -> list[bytes | None]: ...

    @overload
    async def get_many(
        self,
        keys: Iterable[bytes | str],
        default: T,
        *,
        stale: bool = ...,
        timeout: float | None = ...,
    ) -> list[bytes | T]: ...

    async def get_many(
        self,
        keys: Iterable[bytes | str],
        default: Any = None,
        *,
        stale: bool = False,
        timeout: float | None = None,
    ) -> list[Any]:
        """Return the value of each key, or `default`, in the order of `keys`.

        The values are those of one moment, and the rows are looked up together. See `get`.
        """
        wanted = checked_keys(keys)
        rows = await self._read(dict.fromkeys(wanted), stale, timeout)
        return [default if (value := rows.get(key)) is None else value for key in wanted]

    async def _read(
        self, keys: Collection[bytes], stale: bool, timeout: float | None
    ) -> Mapping[bytes, bytes | None]:
        cache, deadline = self._log.table_cache, self._log.deadline(timeout)
        if not stale:
            return await cache.get(self._name, self._on_lost, keys, deadline)
        rows, written = await cache.read_stale(self._name, self._on_lost, keys, deadline)
        return {key: written[key][1] if key in written else rows.get(key) for key in keys}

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
        self,
        *,
        time: Duration | None = None,
        max_compaction_lag: Duration | None = None,
        timeout: float | None = None,
    ) -> None:
        """Replace how long the table keeps its rows, and their replaced and deleted values.

        In a cluster, this needs an admin key and an archiver. It creates the table if
        necessary, unless the call is refused.

        Args:
            time: Delete each row that has not been written for this long, in seconds or as a
                timedelta. That is an ordinary deletion, and reads return the row until it happens.
                With None, rows never expire.
            max_compaction_lag: Start a compaction at the latest this long after a row was changed,
                in seconds or as a timedelta. With None, it waits until the table's records have
                doubled in size.
            timeout: The timeout in seconds.

        Raises:
            UsageError: A duration is invalid, the archive is off, or a stream has the table's name.
        """
        deadline = self._log.deadline(timeout)
        policy = checked_policy(
            time, None, None, forever=False, compact=True, max_compaction_lag=max_compaction_lag
        ).for_table()
        await self._log.backend.check_policy(policy, deadline)
        await self._open_current(deadline)
        await self._log.backend.set_policy(self._name, policy, deadline)

    @overload
    def watch(
        self,
        prefix: bytes | str = ...,
        *,
        idle_timeout: float | None = ...,
        mark_loaded: Literal[False] = ...,
    ) -> AsyncGenerator[Change, None]: ...

    @overload
    def watch(
        self, prefix: bytes | str = ..., *, idle_timeout: float | None = ..., mark_loaded: bool
    ) -> AsyncGenerator[Change | None, None]: ...

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        idle_timeout: float | None = None,
        mark_loaded: bool = False,
    ) -> AsyncGenerator[Change | None, None]:
        """Iterate over the present rows, and then over their changes, waiting for new ones.

        It yields every change that begins after this call has returned, but a reader that is far
        behind may get only the last of a key's changes. It creates the table if necessary. See
        `Log.follow` for changes just before the call, `idle_timeout` and cancelled waits.

        With `mark_loaded`, it yields None once, after the present rows. The changes up to then add
        up to the rows of one moment after the call.

        It yields only keys that begin with `prefix`. If the table is dropped, it yields the
        deletion of each row, and then raises TableDroppedError.
        """
        self._log.check()
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        tail_at_call = self._log.scanner.tail_at_call()
        changes = self._changes(checked_prefix(prefix), tail_at_call, mark_loaded=mark_loaded)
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
        self, prefix: bytes, tail_at_call: TailAtCall, *, mark_loaded: bool
    ) -> AsyncGenerator[Sequence[Change | None], None]:
        log, follower = self._log, self._log.table_cache.follower(self._name)
        is_known = self._name in log.backend.guarded
        table = await log.ask_until_available(self._open_current, log.timeout_s, waits=is_known)
        seen: Rows = {}
        first: Offset | None = await tail_at_call()
        catch_up = partial(self._catch_up, table)
        while await log.ask_until_available(catch_up, log.timeout_s, waits=True):
            start, rows = follower.offset, with_prefix(follower.rows[self._name], prefix)
            watch = Watch(log.scanner, table.stream, prefix, log.table_cache.feeds)
            is_marked, changes = follower.may_be_dropped(self._name), list[Change | None]()
            if first is not None:
                # The rows are newer than the call. Those that have changed since follow as changes.
                since: list[StreamRecord] = []
                with suppress(*GAP_ERRORS):
                    since = [each async for some in watch.between(first, start) for each in some]
                changed = {each.key for each in since}
                seen = {key: value for key, value in rows.items() if key not in changed}
                changes += [*map(Change._make, seen.items()), *_changes_of(since)]
                apply_records(seen, since)
            changes += [Change(key, None) for key in seen if key not in rows]
            changes += [Change(*row) for row in rows.items() if seen.get(row[0]) != row[1]]
            if mark_loaded and first is not None:
                changes.append(None)
            seen, first = rows, None
            if changes:
                yield changes
            # Rule `dropped-tombstone-is-loud`: after a gap, the difference is yielded.
            with suppress(*GAP_ERRORS):
                async with aclosing(watch.follow(start, is_marked=is_marked)) as batches:
                    async for records in batches:
                        apply_records(seen, records)
                        yield _changes_of(records)
        if seen:
            yield [Change(key, None) for key in seen]
        raise TableDroppedError(f"the table {self._name} was dropped")

    async def _catch_up(self, table: TableSource, deadline: float) -> bool:
        """Bring the table's rows up to date. Return False if it was dropped."""
        with suppress(TableDroppedError):
            await self._log.table_cache.follower(self._name).catch_up((table,), deadline)
            return True
        return False


def _changes_of(records: Iterable[StreamRecord]) -> list[Change]:
    return [Change(each.key or b"", each.data) for each in records]


def read_rows(log: LogInternals, name: str, on_lost: OnLost, deadline: float) -> Awaitable[Rows]:
    """Return a table's rows, which may change when the caller next waits. See `Table.get`."""
    return log.tables.read(name, on_lost, deadline)


def sorted_rows(
    rows: Rows, writes: Mapping[bytes, bytes | None], prefix: bytes
) -> list[tuple[bytes, bytes]]:
    """Return the rows whose keys begin with a prefix, after some writes, sorted by key."""
    found = with_prefix(rows, prefix)
    for key, value in writes.items():
        if value is None:
            found.pop(key, None)
        elif key.startswith(prefix):
            found[key] = value
    return sorted(found.items())


def checked_prefix(prefix: bytes | str) -> bytes:
    """Return a prefix of keys as bytes. Raises UsageError."""
    return _row_bytes(prefix, "the prefix")


def checked_key(key: bytes | str) -> bytes:
    """Return a row's key as bytes. Raises UsageError."""
    if type(key) is bytes:
        return key
    return _row_bytes(key, "the key of a row")


def checked_keys(keys: Iterable[bytes | str]) -> list[bytes]:
    """Return the keys of some rows as bytes. Raises UsageError."""
    if isinstance(keys, bytes | str | bytearray | memoryview) or not isinstance(keys, Iterable):
        raise UsageError(f"keys must be a list of keys, not {type(keys).__name__}")
    return list(map(checked_key, keys))


def checked_value(value: bytes | str) -> bytes:
    """Return a row's value as bytes. Raises UsageError."""
    return _row_bytes(value, "the value of a row", ": use delete to remove a row")


def _row_bytes(given: bytes | str | None, what: str, advice_for_none: str = "") -> bytes:
    if type(given) is bytes:
        return given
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
