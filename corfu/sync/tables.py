"""Tables and transactions with blocking methods."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterable
from datetime import datetime
from typing import Any, Literal, Protocol, TypeVar, overload

from corfu.api.context import LogContext
from corfu.api.policy_arguments import Duration
from corfu.errors import UsageError
from corfu.groups.handler_calls import refuse_coroutine
from corfu.places import LATEST, Edge, OnLost, Place
from corfu.streams import GivenHeaders, Stream, StreamRecord
from corfu.sync.iterators import blocking, resolved_start
from corfu.sync.thread import LogThread
from corfu.transactional.tables import Change, Table, checked_keys
from corfu.transactional.transactions import Caller, Transaction
from corfu.types import Offset, Position

T = TypeVar("T")


class _StreamHandle(Protocol):
    """A `SyncStream`."""

    @property
    def _stream(self) -> Stream: ...


class SyncTable:
    """A table with blocking methods. Created by `SyncLog.table`. See `corfu.Table`."""

    def __init__(self, thread: LogThread, log: LogContext, table: Table) -> None:
        self._thread = thread
        self._log = log
        self._table = table

    def __repr__(self) -> str:
        return f"<SyncTable {self.name!r}>"

    @property
    def name(self) -> str:
        """See `Table.name`."""
        return self._table.name

    def create(self, *, timeout: float | None = None) -> None:
        """See `Table.create`."""
        self._thread.call(self._table.create(timeout=timeout))

    def drop(self, *, timeout: float | None = None) -> None:
        """See `Table.drop`."""
        self._thread.call(self._table.drop(timeout=timeout))

    @overload
    def get(
        self, key: bytes | str, *, stale: bool = ..., timeout: float | None = ...
    ) -> bytes | None: ...

    @overload
    def get(
        self, key: bytes | str, default: T, *, stale: bool = ..., timeout: float | None = ...
    ) -> bytes | T: ...

    def get(
        self,
        key: bytes | str,
        default: T | None = None,
        *,
        stale: bool = False,
        timeout: float | None = None,
    ) -> bytes | T | None:
        """See `Table.get`."""
        return self._thread.call(self._table.get(key, default, stale=stale, timeout=timeout))

    @overload
    def get_many(
        self, keys: Iterable[bytes | str], *, stale: bool = ..., timeout: float | None = ...
    ) -> list[bytes | None]: ...

    @overload
    def get_many(
        self,
        keys: Iterable[bytes | str],
        default: T,
        *,
        stale: bool = ...,
        timeout: float | None = ...,
    ) -> list[bytes | T]: ...

    def get_many(
        self,
        keys: Iterable[bytes | str],
        default: Any = None,
        *,
        stale: bool = False,
        timeout: float | None = None,
    ) -> list[Any]:
        """See `Table.get_many`."""
        # The program's iterator must not run in the log's thread.
        own = checked_keys(keys)
        return self._thread.call(self._table.get_many(own, default, stale=stale, timeout=timeout))

    def items(
        self, prefix: bytes | str = b"", *, stale: bool = False, timeout: float | None = None
    ) -> list[tuple[bytes, bytes]]:
        """See `Table.items`."""
        return self._thread.call(self._table.items(prefix, stale=stale, timeout=timeout))

    def put(
        self, key: bytes | str, value: bytes | str, *, timeout: float | None = None
    ) -> Position:
        """See `Table.put`."""
        return self._thread.call(self._table.put(key, value, timeout=timeout))

    def delete(self, key: bytes | str, *, timeout: float | None = None) -> Position:
        """See `Table.delete`."""
        return self._thread.call(self._table.delete(key, timeout=timeout))

    def erase_key(
        self, key: bytes | str, *, purge: bool = False, timeout: float | None = None
    ) -> Offset:
        """See `Table.erase_key`."""
        return self._thread.call(self._table.erase_key(key, purge=purge, timeout=timeout))

    def retain(
        self,
        *,
        time: Duration | None = None,
        max_compaction_lag: Duration | None = None,
        timeout: float | None = None,
    ) -> None:
        """See `Table.retain`."""
        self._thread.call(
            self._table.retain(time=time, max_compaction_lag=max_compaction_lag, timeout=timeout)
        )

    @overload
    def watch(
        self,
        prefix: bytes | str = ...,
        *,
        idle_timeout: float | None = ...,
        mark_loaded: Literal[False] = ...,
    ) -> Generator[Change, None, None]: ...

    @overload
    def watch(
        self, prefix: bytes | str = ..., *, idle_timeout: float | None = ..., mark_loaded: bool
    ) -> Generator[Change | None, None, None]: ...

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        idle_timeout: float | None = None,
        mark_loaded: bool = False,
    ) -> Generator[Change | None, None, None]:
        """See `Table.watch`."""
        self._thread.check()
        # A watch starts no lower than the tail that its client knows.
        resolved_start(self._thread, self._log, LATEST)
        changes = self._table.watch(prefix, idle_timeout=idle_timeout, mark_loaded=mark_loaded)
        return blocking(self._thread, changes)


class SyncTransaction:
    """A transaction with blocking reads. See `corfu.Transaction`."""

    def __init__(self, thread: LogThread, tx: Transaction) -> None:
        self._thread = thread
        self._tx = tx

    @overload
    def get(self, table: SyncTable, key: bytes | str) -> bytes | None: ...

    @overload
    def get(self, table: SyncTable, key: bytes | str, default: T) -> bytes | T: ...

    def get(self, table: SyncTable, key: bytes | str, default: T | None = None) -> bytes | T | None:
        """See `Transaction.get`."""
        return self._thread.call(self._tx.get(_table_of(table), key, default))

    @overload
    def get_many(self, table: SyncTable, keys: Iterable[bytes | str]) -> list[bytes | None]: ...

    @overload
    def get_many(
        self, table: SyncTable, keys: Iterable[bytes | str], default: T
    ) -> list[bytes | T]: ...

    def get_many(
        self, table: SyncTable, keys: Iterable[bytes | str], default: Any = None
    ) -> list[Any]:
        """See `Transaction.get_many`."""
        return self._thread.call(self._tx.get_many(_table_of(table), checked_keys(keys), default))

    def items(self, table: SyncTable, prefix: bytes | str = b"") -> list[tuple[bytes, bytes]]:
        """See `Transaction.items`."""
        return self._thread.call(self._tx.items(_table_of(table), prefix))

    def scan(
        self,
        stream: _StreamHandle | str,
        *,
        key: bytes | str | None = None,
        start: Place | Edge | None = None,
        on_lost: OnLost = "raise",
    ) -> list[StreamRecord]:
        """See `Transaction.scan`."""
        own: Any = getattr(stream, "_stream", stream)
        return self._thread.call(self._tx.scan(own, key=key, start=start, on_lost=on_lost))

    def put(self, table: SyncTable, key: bytes | str, value: bytes | str) -> None:
        """See `Transaction.put`."""
        self._tx.put(_table_of(table), key, value)

    def delete(self, table: SyncTable, key: bytes | str) -> None:
        """See `Transaction.delete`."""
        self._tx.delete(_table_of(table), key)

    def append(
        self,
        stream: _StreamHandle | str,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
        unchanged_since: int | None = None,
    ) -> None:
        """See `Transaction.append`."""
        own: Any = getattr(stream, "_stream", stream)
        self._tx.append(
            own,
            data,
            key=key,
            headers=headers,
            time=time,
            delay=delay,
            unchanged_since=unchanged_since,
        )


def _table_of(table: SyncTable) -> Table:
    if not isinstance(table, SyncTable):
        raise UsageError(f"a transaction takes a result of its log's table(), not {table!r:.60}")
    return table._table


class BlockingCaller(Caller):
    """Runs a program's functions in the calling thread. Its coroutines never suspend."""

    def __init__(self, thread: LogThread) -> None:
        self._thread = thread

    async def call(self, function: Callable[..., object], tx: Transaction, *args: object) -> Any:
        """See `Caller`."""
        result = function(SyncTransaction(self._thread, tx), *args)
        refuse_coroutine(result)
        return result

    async def in_loop(self, work: Coroutine[object, object, T]) -> T:
        """See `Caller`."""
        return self._thread.call(work)
