"""A gateway's copy of the table `kinesis:streams`.

`corfu.Table` cannot serve here: the offset of a row's entry is the boundary of a resharding, and a
table does not report it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.errors import ChangedError, UnavailableError
from corfu.formats.conditions import Condition
from corfu.formats.labels import new_record
from corfu.gateway.core.kinesis_rows import TABLE, StreamRow, decode_row, encode_row
from corfu.messages import GuardedInfo
from corfu.places import OnLost
from corfu.runtime.event_loop import shared_task
from corfu.stream_records import StreamRecord
from corfu.transactional.table_reader import Rows, TableReader
from corfu.types import Offset

from .errors import ErrorType, KinesisError


class StreamCatalog:
    """The rows of all streams. It reads the log only when a caller needs a later offset.

    A row may be newer than `offset`. That is harmless, because it includes the earlier shards.

    Attributes:
        table: The table's stream.
        offset: Every row below this offset has been applied, or a later version of it.
        confirmed_at: When a confirmed tail was last requested that `offset` has since reached.
    """

    def __init__(self, log: LogClient, table: GuardedInfo, on_lost: OnLost) -> None:
        """With `on_lost="skip"`, ignore that trimmed or lost offsets may have held rows."""
        self.table = table
        self.offset = self._wanted = table.start
        self.confirmed_at = -math.inf
        self._log = log
        self._on_lost: OnLost = on_lost
        self._rows: dict[str, tuple[Offset, StreamRow | None]] = {}
        self._stored: Rows = {}
        self._own_offsets: set[Offset] = set()
        self._reading: asyncio.Task[None] | None = None

    def row(self, name: str) -> StreamRow | None:
        """Return a stream's row; None if it has none. Raises KinesisError if it is unreadable."""
        offset, row = self._rows.get(name, (None, None))
        if row is None and offset is not None:
            raise KinesisError(
                ErrorType.INTERNAL_FAILURE,
                f"this gateway cannot read the shards of stream {name} at offset {offset}: a newer "
                "version may have written them, so upgrade it",
            )
        return row

    def rows(self) -> dict[str, StreamRow]:
        """Return all readable rows, by the stream's name."""
        return {name: row for name, (_, row) in self._rows.items() if row is not None}

    def apply(self, record: StreamRecord) -> None:
        """Store a record of the table, unless a later version of its row is known."""
        name, offset = (record.key or b"").decode(errors="replace"), record.position.offset
        if name not in self._rows or self._rows[name][0] < offset:
            self._rows[name] = offset, decode_row(record.data or b"", offset)
            self._stored[record.key or b""] = record.data or b""

    def on_applied(self, start: Offset, end: Offset) -> None:
        """Record that another reader has applied all the table's records in `[start, end)`."""
        if start <= self.offset:
            self.offset = max(self.offset, end)

    def on_appended(self, offset: Offset) -> None:
        """Record that this gateway has written an offset, which therefore has no unknown row.

        A gateway that is the log's only writer thus answers puts without reading.
        """
        self._own_offsets.add(offset)

    async def catch_up(self, deadline: float) -> Offset:
        """Reach a tail that is confirmed during this call, and return it. See `reach`."""
        began = self._log.internals.now()
        tail = (await self._log.internals.backend.edges(deadline)).tail
        await self.reach(tail, deadline)
        self.confirmed_at = max(self.confirmed_at, began)
        return tail

    async def read_stored(self, deadline: float) -> Rows:
        """Catch up, and return the rows as they are stored."""
        await self.catch_up(deadline)
        return self._stored

    async def changed_streams(self) -> AsyncGenerator[str, None]:
        """Yield the stream's name for each row from `offset` on. Raises a scan's errors."""
        scanner = self._log.internals.scanner
        reader = TableReader(scanner, (self.table,), self.offset, TombstoneCheck.NONE, "skip")
        async with aclosing(reader.batches(None)) as batches:
            async for records in batches:
                for record in records:
                    yield (record.key or b"").decode(errors="replace")

    async def reach(self, until: Offset, deadline: float) -> None:
        """Wait until `offset` is at least `until`, which is granted. Callers share one read.

        Raises:
            UnavailableError: The deadline has passed. The read continues.
            TrimmedError, LostError: Rows may be missing.
        """
        self._wanted = max(self._wanted, until)
        while self._skip_own_offsets() < until:
            if self._reading is None or self._reading.done():
                self._reading = shared_task(self._read())
            reading = self._reading
            await asyncio.wait((reading,), timeout=max(0.0, deadline - self._log.internals.now()))
            if not reading.done():
                raise UnavailableError(f"the table {TABLE} is still catching up")
            reading.result()

    async def update(
        self,
        name: str,
        change: Callable[[StreamRow | None], Awaitable[StreamRow]],
        deadline: float,
    ) -> StreamRow:
        """Replace a row by compare-and-set, and return it. `change` is repeated after a conflict.

        Raises the errors of `change`, `reach` and `Log.append`.
        """
        backend = self._log.internals.backend
        next_pause_s = backend.new_backoff()
        while True:
            await self.catch_up(deadline)
            snapshot, version = self.offset, self._rows.get(name)
            old = self.row(name)
            if (new := await change(old)) == old:
                return new

            async def check(
                _start: Offset, until: Offset, by: float, version: object = version
            ) -> Offset:
                await self.reach(until, by)
                if self._rows.get(name) is not version:
                    raise ChangedError(f"another request has changed stream {name}")
                return until

            keys, data = {self.table.id: [name.encode()]}, encode_row(new)
            record = new_record(TABLE, data, name.encode(), (), None)
            try:
                condition = Condition(snapshot, keys, keys, check)
                (position,) = await backend.append_if((record,), condition, deadline)
            except ChangedError:
                if self._log.internals.now() >= deadline:
                    raise
                await self._log.endpoint.sleep(next_pause_s())
            else:
                self.apply(StreamRecord(TABLE, position, data, record.key))
                self.on_appended(position.offset)
                return decode_row(data, position.offset) or new

    def _skip_own_offsets(self) -> Offset:
        while self.offset in self._own_offsets:
            self._own_offsets.remove(self.offset)
            self.offset = Offset(self.offset + 1)
        return self.offset

    def _apply_all(self, records: list[StreamRecord]) -> None:
        for record in records:
            self.apply(record)

    async def _read(self) -> None:
        scanner, tombstones = self._log.internals.scanner, TombstoneCheck.NONE
        reader = TableReader(scanner, (self.table,), self.offset, tombstones, self._on_lost)
        await reader.read_snapshot(self._wanted, self._apply_all)
        self.offset = max(self.offset, reader.offset)
        self._own_offsets = {each for each in self._own_offsets if each >= self.offset}
