"""The watchers of a table share one reader, which passes each change to those of its prefixes.

See rule `watchers-share-reader`. The reader advances while any watcher waits. One that falls far
behind leaves it, and later reads the missed offsets by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from copy import copy
from functools import partial

from corfu.api.backend import TombstoneCheck
from corfu.errors import CorfuError
from corfu.formats.conditions import DROP_MARKER_KEY
from corfu.messages import GuardedInfo
from corfu.runtime.event_loop import cancel_and_wait, shared_task, wait_until_done
from corfu.scans.scanner import Scanner
from corfu.stream_records import StreamRecord, payload_bytes
from corfu.transactional.table_reader import TableReader
from corfu.types import Offset

_Batches = AsyncGenerator[list[StreamRecord], None]

_BUFFER_BYTES_MAX, _RECORD_OVERHEAD_BYTES = 1 << 20, 250
"""A watcher that has not taken this much of its changes leaves the feed."""

_DROP_POLL_S = 0.5
"""After a drop marker, an idle feed asks this often whether its table still exists."""


def _is_drop_marker(record: StreamRecord) -> bool:
    return record.data is None and record.key == DROP_MARKER_KEY


class _Buffer:
    """The changes from `start` on that one watcher has not taken yet.

    Attributes:
        end: Once the watcher has left a running feed, the offset at which its changes end.
    """

    def __init__(self, prefix: bytes, start: Offset) -> None:
        self.prefix = prefix
        self.start = start
        self.end: Offset | None = None
        self.records: list[StreamRecord] = []
        self.size_bytes = 0
        self.is_ready = asyncio.Event()


class ChangeFeed:
    """One reader of a table, and the buffers of its watchers.

    Attributes:
        offset: The changes below this offset have been passed to the buffers.
        is_marked: Whether the table may have a drop marker below `offset`.
        has_ended: Whether the table was dropped, the reader has failed, or no watcher is left.
    """

    def __init__(self, scanner: Scanner, table: GuardedInfo, start: Offset) -> None:
        self.offset = start
        self.is_marked = self.has_ended = False
        self._log = scanner.log
        self._table = table
        self._reader = TableReader(scanner, (table,), start, TombstoneCheck.ALL, may_share=True)
        self._batches = self._reader.batches(None)
        self._buffers: dict[int, dict[bytes, dict[_Buffer, None]]] = {}
        """The buffers by the length of their prefix, and by that prefix."""
        self._waiting: dict[_Buffer, None] = {}
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None

    def serves(self, start: Offset) -> bool:
        """Return True if a watcher from `start` would not wait for the backlog of idle ones."""
        is_reading = self._task is not None and not self._task.done()
        return not self.has_ended and (is_reading or start <= self.offset)

    def add(self, prefix: bytes, start: Offset) -> _Buffer:
        """Add a watcher, which gets the changes from `start` or `offset`, whichever is higher."""
        buffer = _Buffer(prefix, max(start, self.offset))
        self._buffers.setdefault(len(prefix), {}).setdefault(prefix, {})[buffer] = None
        return buffer

    async def remove(self, buffer: _Buffer) -> None:
        """Remove a watcher, and stop reading after the last one."""
        self._detach(buffer)
        if not (self._buffers or self.has_ended):
            self.has_ended = True
            if self._task is not None:
                await cancel_and_wait(self._task)
            await self._batches.aclose()

    def _detach(self, buffer: _Buffer) -> None:
        if buffer.end is None:
            buffer.end = max(buffer.start, self.offset)
            by_prefix = self._buffers[len(buffer.prefix)]
            del by_prefix[buffer.prefix][buffer]
            if not by_prefix[buffer.prefix]:
                del by_prefix[buffer.prefix]
            if not by_prefix:
                del self._buffers[len(buffer.prefix)]

    async def take(self, buffer: _Buffer) -> list[StreamRecord]:
        """Wait for a watcher's next changes. Return none once it has left, or after a drop."""
        while not buffer.records and buffer.end is None:
            if self._error is not None:
                raise copy(self._error) if isinstance(self._error, CorfuError) else self._error
            if self.has_ended:
                break
            if self._task is None or self._task.done():
                self._task = shared_task(self._run())
            buffer.is_ready.clear()
            self._waiting[buffer] = None
            try:
                await buffer.is_ready.wait()
            finally:
                self._waiting.pop(buffer, None)
        records, buffer.records, buffer.size_bytes = buffer.records, [], 0
        return records

    async def _run(self) -> None:
        try:
            while self._waiting:
                if not await self._advance():
                    await self._batches.aclose()
                    break
            else:
                return
        except Exception as error:  # noqa: BLE001 - each watcher raises it
            self._error = error
        self.has_ended = True
        for buffer in self._waiting:
            buffer.is_ready.set()

    async def _advance(self) -> bool:
        """Pass the next records to the buffers. Return False if the table was dropped."""
        start = self.offset
        records = await (self._next_while_existing() if self.is_marked else anext(self._batches))
        if records is None:
            return False
        self._distribute(records)
        self.offset = self._reader.offset
        # The archive deletes the marker of a dropped table.
        return start >= self._log.backend.archived_until or await self._exists()

    def _distribute(self, records: list[StreamRecord]) -> None:
        changes: dict[_Buffer, list[StreamRecord]] = {}
        for record in records:
            if _is_drop_marker(record):
                self.is_marked = True
                continue
            key = record.key or b""
            for length, by_prefix in self._buffers.items():
                for buffer in by_prefix.get(key[:length], ()) if length <= len(key) else ():
                    if record.position.offset >= buffer.start:
                        changes.setdefault(buffer, []).append(record)
        for buffer, own in changes.items():
            if buffer.size_bytes >= _BUFFER_BYTES_MAX:
                self._detach(buffer)
                continue
            buffer.records += own
            buffer.size_bytes += _RECORD_OVERHEAD_BYTES * len(own) + sum(map(payload_bytes, own))
            self._waiting.pop(buffer, None)
            buffer.is_ready.set()

    async def _exists(self) -> bool:
        log, table = self._log, self._table
        refresh = partial(log.backend.refresh_guarded, (table.name,))
        await log.ask_until_available(refresh, log.timeout_s, waits=True)
        return log.backend.guarded.get(table.name) == table

    async def _next_while_existing(self) -> list[StreamRecord] | None:
        task = asyncio.ensure_future(anext(self._batches))
        try:
            await wait_until_done(task, _DROP_POLL_S)
            while await self._exists():
                if await wait_until_done(task, _DROP_POLL_S):
                    return task.result()
            return None
        finally:
            await cancel_and_wait(task)


class Watch:
    """Reads the changes of the rows with one prefix. It raises the errors of `TableReader`."""

    def __init__(
        self,
        scanner: Scanner,
        table: GuardedInfo,
        prefix: bytes,
        feeds: dict[GuardedInfo, ChangeFeed],
    ) -> None:
        """`feeds` has the feed that the next watcher of each table joins."""
        self._scanner = scanner
        self._table = table
        self._prefix = prefix
        self._feeds = feeds

    async def between(self, start: Offset, end: Offset) -> _Batches:
        """Yield the changes in a range of granted offsets, waiting while the cluster is down."""
        log = self._scanner.log
        reader = TableReader(self._scanner, (self._table,), start, TombstoneCheck.ALL)

        async def read(_deadline: float) -> list[StreamRecord]:
            async with aclosing(reader.batches(end)) as batches:
                async for records in batches:
                    own = [e for e in records if (e.key or b"").startswith(self._prefix)]
                    if own := [each for each in own if not _is_drop_marker(each)]:
                        return own
            return []

        while reader.offset < end:
            if records := await log.ask_until_available(read, log.timeout_s, waits=True):
                yield records

    async def follow(self, start: Offset, *, is_marked: bool) -> _Batches:
        """Yield the changes from `start` on, until the table is dropped.

        `is_marked` indicates that the table may have a drop marker below `start`.
        """
        feeds, table = self._feeds, self._table
        while True:
            if (feed := feeds.get(table)) is None or not feed.serves(start):
                feed = feeds[table] = ChangeFeed(self._scanner, table, start)
            feed.is_marked |= is_marked
            buffer = feed.add(self._prefix, start)
            try:
                async with aclosing(self.between(start, buffer.start)) as backlog:
                    async for records in backlog:
                        yield records
                while records := await feed.take(buffer):
                    yield records
                if buffer.end is None:
                    return
                start, is_marked = buffer.end, feed.is_marked
            finally:
                await feed.remove(buffer)
                if feed.has_ended and feeds.get(table) is feed:
                    del feeds[table]
