"""Records transactions for the history checker, in the simulator and against real processes.

A transaction that writes also appends its steps to an audit stream, in the same entry. That stream
gives the order of all commits, including those of clients that were killed:

    recorded = TransactionRecorder(log, Recorder(clock, history.append), "client-1", "audit")
    await recorded.transact(function, *args, timeout=3)  # function(RecordedTransaction, *args)
    await member.process(recorded.handler(function))     # function(RecordedTransaction, record)
    ...
    await recorded.read_tables(tables)                   # after all other calls have ended
    await recorded.read_commits()
    violations = check_transaction_history(history)
"""

# ruff: noqa: ASYNC109 - the timeout is that of `Log.transact`.

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from msgspec import msgpack

from corfu.errors import NotAppendedError, UnavailableError
from corfu.log import Log
from corfu.stream_records import StreamRecord
from corfu.tools.lab.history import operations
from corfu.tools.lab.history.operations import Commit, Get, Items, Outcome, Put, Step
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction

from .recorder import Recorder

T = TypeVar("T")

_AUDIT_DECODER = msgpack.Decoder(tuple[float, str, str, tuple[Step, ...]])
"""An audit record has the invocation time, the client, the transaction's name and its steps."""


class RecordedTransaction:
    """One attempt of a transaction, which records its steps. Keys and values are UTF-8 text.

    Attributes:
        name: The transaction's name, which is unique in the history.
        tx: The underlying transaction, for appends to streams, which are not recorded.
        steps: The reads and writes so far.
    """

    def __init__(self, tx: Transaction, name: str, key_prefix: str) -> None:
        self.name = name
        self.tx = tx
        self.steps: list[Step] = []
        self._key_prefix = key_prefix

    async def get(self, table: Table, key: str) -> str | None:
        """Read a row."""
        value = _text(await self.tx.get(table, key))
        self.steps.append(Get(table.name, key, value))
        return value

    async def get_many(self, table: Table, keys: Sequence[str]) -> None:
        """Read several rows together."""
        self.steps += _gets(table, keys, await self.tx.get_many(table, keys))

    async def items(self, table: Table) -> dict[str, str]:
        """Read all rows whose keys have the recorder's prefix."""
        found = ((key.decode(), value.decode()) for key, value in await self.tx.items(table))
        rows = tuple(row for row in found if row[0].startswith(self._key_prefix))
        self.steps.append(Items(table.name, rows))
        return dict(rows)

    def put(self, table: Table, key: str, value: str | None) -> None:
        """Write a row, or delete it if `value` is None."""
        if value is None:
            self.tx.delete(table, key)
        else:
            self.tx.put(table, key, value)
        self.steps.append(Put(table.name, key, value))


class TransactionRecorder:
    """Runs and records the transactions of one client."""

    def __init__(
        self,
        log: Log,
        recorder: Recorder,
        client: str,
        audit: str,
        key_prefix: str = "",
        numbers: Iterator[int] | None = None,
    ) -> None:
        """Create a recorder.

        Args:
            log: The client's connection.
            recorder: Provides the timestamps, and saves the operations.
            client: A name that no other client of the history has.
            audit: The name of the history's audit stream.
            key_prefix: The prefix of the history's keys and client names. Other rows and audit
                records belong to other histories, and are ignored.
            numbers: The numbers of the transactions, which all recorders of one client share.
        """
        self._log = log
        self._recorder = recorder
        self._client = client
        self._audit = audit
        self._key_prefix = key_prefix
        self._numbers = numbers or itertools.count(1)

    async def transact(
        self, function: Callable[..., Awaitable[T]], *args: object, timeout: float | None = None
    ) -> T:
        """Run and record `Log.transact`, whose errors it raises."""
        name, invoked = self._new_name(), self._recorder.now()
        steps: list[Step] = []

        async def attempt(tx: Transaction) -> T:
            nonlocal steps
            recorded = RecordedTransaction(tx, name, self._key_prefix)
            steps = recorded.steps
            result = await function(recorded, *args)
            if any(isinstance(step, Put) for step in steps):
                self._append_audit_record(recorded, invoked)
            return result

        outcome = Outcome.UNKNOWN
        try:
            result: T = await self._log.transact(attempt, timeout=timeout)
            outcome = Outcome.APPENDED
        except (NotAppendedError, UnavailableError):
            outcome = Outcome.NOT_APPENDED
            raise
        finally:
            self._save(invoked, name, steps, outcome)
        return result

    async def get(self, table: Table, key: str, *, timeout: float | None = None) -> str | None:
        """Run `Table.get`, and record it as a transaction with one read."""
        invoked = self._recorder.now()
        value = _text(await table.get(key, timeout=timeout))
        self._save(invoked, self._new_name(), [Get(table.name, key, value)], Outcome.APPENDED)
        return value

    async def get_many(
        self, table: Table, keys: Sequence[str], *, timeout: float | None = None
    ) -> None:
        """Run `Table.get_many`, and record it as a transaction with these reads."""
        invoked = self._recorder.now()
        steps = _gets(table, keys, await table.get_many(keys, timeout=timeout))
        self._save(invoked, self._new_name(), steps, Outcome.APPENDED)

    def handler(
        self, function: Callable[[RecordedTransaction, StreamRecord], Awaitable[object]]
    ) -> Callable[[Transaction, StreamRecord], Awaitable[None]]:
        """Return a handler for `Member.process`, whose commits are named by `input_name`."""

        async def handle(tx: Transaction, record: StreamRecord) -> None:
            invoked = self._recorder.now()
            recorded = RecordedTransaction(tx, input_name(record), self._key_prefix)
            await function(recorded, record)
            self._append_audit_record(recorded, invoked)

        return handle

    async def read_tables(self, tables: Iterable[Table]) -> list[dict[str, str]]:
        """Read whole tables in one transaction, so that the checker compares them with the log."""

        async def read(tx: RecordedTransaction, own: list[Table]) -> list[dict[str, str]]:
            return [await tx.items(table) for table in own]

        return await self.transact(read, list(tables))

    async def read_commits(self, start: int = 0) -> list[Commit]:
        """Record and return the audit stream's commits, once all other calls have ended.

        It records nothing if it fails. Commits at lost offsets are missing, which the checker
        reports if anyone has seen them.
        """
        commits = []
        async for record in self._log.stream(self._audit).scan(start, on_lost="skip"):
            invoked, client, name, steps = _AUDIT_DECODER.decode(record.data or b"")
            if client.startswith(self._key_prefix):
                place = record.position.offset, record.position.index
                commits.append(Commit(invoked, self._recorder.now(), client, name, steps, place))
        for commit in commits:
            self._recorder.save(commit)
        return commits

    def _new_name(self) -> str:
        return f"{self._client}.{next(self._numbers)}"

    def _append_audit_record(self, recorded: RecordedTransaction, invoked: float) -> None:
        fields = invoked, self._client, recorded.name, recorded.steps
        recorded.tx.append(self._audit, msgpack.encode(fields))

    def _save(self, invoked: float, name: str, steps: list[Step], outcome: Outcome) -> None:
        completed = self._recorder.now()
        self._recorder.save(
            operations.Transaction(invoked, completed, self._client, name, tuple(steps), outcome)
        )


def input_name(record: StreamRecord) -> str:
    """Return the name of the commit that processes a record."""
    return f"input {record.position}"


def _gets(table: Table, keys: Sequence[str], values: Sequence[bytes | None]) -> list[Step]:
    return [Get(table.name, key, _text(value)) for key, value in zip(keys, values, strict=True)]


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()
