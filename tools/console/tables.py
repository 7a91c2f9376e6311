"""The console's route that serves pages of a table's rows.

The console has its own rows, because a `Table` keeps them until the log is closed. The console
limits their size, drops them when no page asks for them, and knows the position of each.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Mapping
from contextlib import suppress

from corfu.admin.table_client import find_table
from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.errors import LostError, MissedTombstoneError, TrimmedError
from corfu.messages import GuardedInfo
from corfu.runtime.event_loop import background_task, retrieve_error
from corfu.stream_records import StreamRecord
from corfu.text.commands import command_text
from corfu.transactional.table_reader import GAP_ERRORS, TableReader, explain_loss

from .records import RECORDS_MAX, match_json
from .search import Match, RecordFilter

TABLE_BYTES_MAX = 512 << 20
"""Limit on the memory of one table, counted as its keys and values, plus `_ROW_BYTES` a row."""

_ROW_BYTES = 300
_TABLES_MAX = 2
_IDLE_S = 120.0
"""A table is dropped this long after the last request for it."""

_WAIT_S = 1.0
"""A request that has waited this long for the rows is answered with the progress."""


class _TableCopy:
    """The rows of one table. They may be read only while no update runs."""

    def __init__(self, log: LogClient, table: GuardedInfo, bytes_max: int) -> None:
        self.log = log
        self.lock = asyncio.Lock()
        self.table = table
        self._bytes_max = bytes_max
        self._rows: dict[bytes, StreamRecord] = {}
        self._bytes = 0
        self._tail = table.start
        self._reader = self._new_reader()
        self._update: asyncio.Task[None] | None = None

    def close(self) -> None:
        """Stop a running update."""
        if self._update is not None:
            self._update.cancel()

    async def catch_up(self) -> float | None:
        """Return None once the rows are current, or else the fraction that has been loaded."""
        if self._update is None:
            self._update = background_task(asyncio.get_running_loop(), self._read_to_tail())
            # The page that waited for the result may have been closed.
            self._update.add_done_callback(retrieve_error)
        update = self._update
        await asyncio.wait((update,), timeout=_WAIT_S)
        if not update.done() or update.cancelled():
            start = self.table.start
            return min(1.0, (self._reader.offset - start) / max(1, self._tail - start))
        # A table that is too large keeps its error, so that it is not loaded again and again.
        if not isinstance(update.exception(), ValueError):
            self._update = None
        update.result()
        return None

    def _new_reader(self) -> TableReader:
        scanner, table = self.log.internals.scanner, self.table
        return TableReader(scanner, (table,), table.start, TombstoneCheck.SINCE_FIRST_PAGE)

    async def _read_to_tail(self) -> None:
        self._tail = await self.log.tail()
        if self._rows:
            with suppress(*GAP_ERRORS):
                await self._reader.read_snapshot(self._tail, self._apply)
                return
        while True:
            with suppress(MissedTombstoneError):
                await self._load()
                return
            self._tail = await self.log.tail()

    async def _load(self) -> None:
        self._rows, self._bytes, self._reader = {}, 0, self._new_reader()
        try:
            await self._reader.read_snapshot(self._tail, self._apply)
        except BaseException as error:
            self._rows = {}
            if isinstance(error, TrimmedError | LostError):
                name = self.table.name
                command = command_text("corfu table get", name, options="--skip-lost")
                explain_loss(error, name, f"see the remaining ones with {command}")
            raise

    def _apply(self, records: list[StreamRecord]) -> None:
        for record in records:
            key = record.key or b""
            if (old := self._rows.pop(key, None)) is not None:
                self._bytes -= len(key) + len(old.data or b"")
            if record.data is not None:
                self._rows[key] = record
                self._bytes += len(key) + len(record.data)
        if self._bytes + _ROW_BYTES * len(self._rows) > self._bytes_max:
            self._rows = {}
            raise ValueError(
                f"the table needs more than the {self._bytes_max >> 20} MiB that the "
                "console allows: look up an exact key, or use "
                + command_text("corfu table get", self.table.name)
            )

    def page(self, prefix: str, text: str, skip: int, count: int) -> dict[str, object]:
        """Return rows in key order. `prefix`, and a whole key as `text`, may also be in hex."""
        rows = self._rows
        keys = list(rows)
        if prefixes := tuple(RecordFilter(key=prefix).keys):
            keys = [key for key in keys if key.startswith(prefixes)]
        if text:
            has_text, is_key = RecordFilter(text=text).matches, RecordFilter(key=text).matches
            keys = [key for key in keys if has_text(rows[key]) or is_key(rows[key])]
        # After rows were deleted, the last page takes the place of a missing one.
        skip = min(skip, max(0, len(keys) - 1) // count * count)
        shown = [rows[key] for key in heapq.nsmallest(skip + count, keys)[skip:]]
        return {
            "rows": [match_json(Match(row, row.time)) for row in shown],
            "skip": skip,
            "matching": len(keys),
            "row_count": len(rows),
            "bytes": self._bytes,
            "offset": self._reader.offset,
        }


async def _find_row(log: LogClient, table: GuardedInfo, key: bytes) -> StreamRecord | None:
    """Return the record of a row's present value. Raises TrimmedError and LostError."""
    internals, deadline = log.internals, log.internals.deadline(None)
    while True:
        tail = (await internals.backend.edges(deadline)).tail
        record = await internals.scanner.last_record(
            table.id, table.name, key, table.start, tail, deadline
        )
        # Rule `lookup-above-archive`.
        if internals.backend.archived_until <= tail:
            return None if record is None or record.data is None else record


class TableBrowser:
    """Keeps the few tables that pages are showing."""

    def __init__(self, bytes_max: int = TABLE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._copies: dict[str, tuple[_TableCopy, asyncio.TimerHandle]] = {}

    async def rows_json(self, log: LogClient, query: Mapping[str, str]) -> dict[str, object]:
        """Return a page of a table's rows, or only the fraction `loaded` while it is loading.

        With `key`, the page has only that row, and the table is not loaded.

        Raises:
            ValueError: A parameter is invalid, or the table is too large.
            CommandError: There is no such table.
            TrimmedError, LostError: The table may lack rows.
        """
        count = min(RECORDS_MAX, max(1, int(query.get("count", 50))))
        skip = max(0, int(query.get("skip", 0)))
        table = await find_table(log, query.get("name", ""))
        if key := query.get("key"):
            found = [
                await _find_row(log, table, each) for each in sorted(RecordFilter(key=key).keys)
            ]
            rows = [match_json(Match(row, row.time)) for row in found if row is not None]
            return {"rows": rows, "skip": 0, "matching": len(rows)}
        copy = self._copy_of(log, table)
        async with copy.lock:
            if (loaded := await copy.catch_up()) is not None:
                return {"loaded": round(loaded, 3)}
            return copy.page(query.get("prefix", ""), query.get("text", ""), skip, count)

    def _copy_of(self, log: LogClient, table: GuardedInfo) -> _TableCopy:
        name = table.name
        if (old := self._copies.get(name)) and old[0].log is log and old[0].table == table:
            copy, timer = self._copies.pop(name)
            timer.cancel()
        else:
            self._drop(name)
            copy = _TableCopy(log, table, self._bytes_max)
        self._copies[name] = copy, asyncio.get_running_loop().call_later(_IDLE_S, self._drop, name)
        for oldest in list(self._copies)[:-_TABLES_MAX]:
            self._drop(oldest)
        return copy

    def _drop(self, name: str) -> None:
        if name in self._copies:
            copy, timer = self._copies.pop(name)
            timer.cancel()
            copy.close()
