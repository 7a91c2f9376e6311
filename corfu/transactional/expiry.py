"""`RowExpirer`: deletes the rows of tables that have outlived their `retain(time=)`.

An expiry is a tombstone with the condition that its row has had no record since it was found to be
old. Clocks thus decide only when a row is deleted (rule `expiry-is-conditional`). The archive's
worker and an embedded log each run one expirer. It stores nothing, and a second one is harmless.
"""

from __future__ import annotations

import abc
from collections.abc import Iterable, Mapping
from contextlib import aclosing, suppress
from itertools import islice

from corfu.api.backend import TombstoneCheck
from corfu.api.internals import LogInternals
from corfu.client.appends.packing import chunks
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import ChangedError, CorfuError, TableDroppedError
from corfu.formats.conditions import Condition
from corfu.formats.labels import new_record
from corfu.messages import FILTER_KEYS_MAX, GuardedInfo
from corfu.transactional.table_reader import TableReader
from corfu.types import Offset

_KEYS_MAX = 200_000
"""Old rows are collected in parts of about this size, which bounds the memory."""

_ROWS_PER_COMMIT = 1000

_PAUSE_S_MIN, _PAUSE_FACTOR = 5.0, 10
"""The pause after a pass is at least so long, and so many times as long as the pass.

A tenth of the table's time limit overrides both.
"""


class RowExpirer(abc.ABC):
    """Runs passes over tables. A subclass knows their policies and the ages of offsets."""

    def __init__(self, log: LogInternals) -> None:
        self._log = log
        self._cursors: dict[GuardedInfo, Offset] = {}
        """For each table, an offset below which no present row was last written."""
        self._due_at: dict[tuple[GuardedInfo, int], float] = {}

    @abc.abstractmethod
    async def _older_than(self, table: GuardedInfo, time_s: int) -> Offset:
        """Return an offset below which all records of a table are at least this old."""

    @abc.abstractmethod
    async def _may_delete(self, table: GuardedInfo, time_s: int) -> bool:
        """Return True if this time limit is still in force."""

    @abc.abstractmethod
    def _warn(self, text: str) -> None:
        """Report a failed pass."""

    async def run_due(self, limits: Mapping[GuardedInfo, int]) -> None:
        """Run the passes that are due. `limits` has the seconds of all tables whose rows expire."""
        now = self._log.now
        self._cursors = {table: at for table, at in self._cursors.items() if table in limits}
        self._due_at = {each: self._due_at.get(each, now()) for each in limits.items()}
        for table, time_s in limits.items():
            if (began := now()) < self._due_at[table, time_s]:
                continue
            try:
                await self._run_pass(table, time_s)
            except CorfuError as error:
                self._warn(f"the rows of table {table.name} cannot expire yet: {error}")
            pause_s = max(_PAUSE_S_MIN, _PAUSE_FACTOR * (now() - began))
            self._due_at[table, time_s] = now() + min(pause_s, time_s / 10)

    async def _run_pass(self, table: GuardedInfo, time_s: int) -> None:
        with suppress(TableDroppedError):
            end = await self._older_than(table, time_s)
            while (start := self._cursors.get(table, table.start)) < end:
                rows = _OldRows(self._log, table, start)
                cursor = await rows.collect(end)
                while rows.keys:
                    if not await self._may_delete(table, time_s):
                        return
                    await rows.delete_some()
                self._cursors[table] = cursor


class _OldRows:
    """Rows of one table that were last written long ago, as far as the log has been read."""

    def __init__(self, log: LogInternals, table: GuardedInfo, start: Offset) -> None:
        self._log = log
        self._table = table
        self._offset = start
        """The rows have had no later record below this offset."""
        self.keys: dict[bytes, None] = {}

    def _reader(self, keys: Iterable[bytes] | None = None) -> TableReader:
        # A missed tombstone causes only a second one. A lost record may be a newer value.
        scanner, wanted = self._log.scanner, None if keys is None else set(keys)
        return TableReader(scanner, (self._table,), self._offset, TombstoneCheck.NONE, keys=wanted)

    async def collect(self, end: Offset) -> Offset:
        """Find the rows last written below the returned offset, which is at most `end`."""
        reader = self._reader()
        async with aclosing(reader.batches(end)) as batches:
            async for records in batches:
                for record in records:
                    self.keys.pop(key := record.key or b"", None)
                    if record.data is not None:
                        self.keys[key] = None
                if len(self.keys) >= _KEYS_MAX and reader.offset > self._offset:
                    break
        self._offset = reader.offset
        if self.keys:
            await self._drop_changed((await self._log.backend.edges(self._log.deadline(None))).tail)
        return reader.offset

    async def _drop_changed(self, until: Offset) -> None:
        """Forget the rows that have a later record below `until`.

        Compaction may have removed such a record in favour of one beyond `until`. That one then
        refuses the condition, as in `check_stream`.
        """
        reader = self._reader(self.keys if len(self.keys) <= FILTER_KEYS_MAX else None)
        async with aclosing(reader.batches(until)) as batches:
            while self.keys and (records := await anext(batches, None)) is not None:
                for record in records:
                    self.keys.pop(record.key or b"", None)
        self._offset = max(self._offset, until)

    async def delete_some(self) -> None:
        """Delete the first rows in one entry, or else forget those of them that have changed."""
        log, table = self._log, self._table
        first = islice(self.keys, _ROWS_PER_COMMIT)
        tombstones = tuple(new_record(table.name, None, key, (), None) for key in first)
        tombstones = chunks(tombstones, ENTRY_BYTES_MAX)[0]
        keys = list(islice(self.keys, len(tombstones)))

        async def check_log(_start: Offset, until: Offset, _deadline: float) -> Offset:
            await self._drop_changed(until)
            if not all(key in self.keys for key in keys):
                raise ChangedError("an old row was written again")
            return until

        if log.backend.guarded.get(table.name) != table:
            raise TableDroppedError(f"the table {table.name} was dropped")
        condition = Condition(self._offset, {table.id: keys}, {table.id: keys}, check_log)
        try:
            await log.backend.append_if(tombstones, condition, log.deadline(None))
        except ChangedError:
            if all(key in self.keys for key in keys):
                raise
            return
        for key in keys:
            del self.keys[key]
