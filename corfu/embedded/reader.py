"""`LocalReader`: the scans and backward searches of an embedded log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from functools import partial

from corfu.api.backend import KeySuffix, ScanRules, Suffix
from corfu.embedded import history
from corfu.embedded.context import LocalContext
from corfu.embedded.followers import LocalFollowers
from corfu.embedded.index import LocalIndex
from corfu.embedded.row_reader import RowReader
from corfu.embedded.rows import value_of
from corfu.errors import ConflictError, UnavailableError, UsageError, WireError
from corfu.formats.filters import Filter
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value, data_value
from corfu.types import Offset, State

_READ_BYTES = 1 << 20

_SHARED_READ_S = 5.0
"""After this long, followers stop waiting for their shared read, and read by themselves."""

_LOOKUP_BYTES = 4 << 20
"""The most bytes of entries that one search for many keys holds. The caller asks for the rest."""

_UNSEARCHED_OFFSETS_MAX = 4
"""So few offsets, which a follower usually finds in the cache, are read without the index."""


class LocalReader:
    """Reads below the durable tail: unchanged entries from the journal, others through `history`.

    A trim or the cleaner may free a file during any wait, so each read checks afterwards that its
    offsets are still in the journal.
    """

    def __init__(self, context: LocalContext) -> None:
        self._context = context
        self._store = context.store
        self._catalog = context.catalog
        self.index = LocalIndex(context.store, context.worker, context.loop, self._fetch)
        self._followers = LocalFollowers(context, self._read_new)

    @property
    def archived_until(self) -> Offset:
        """See `Backend`. Records may have been deleted below it, in the segments or the journal."""
        return max(self._catalog.log_start, self._catalog.manifest.deleted_until)

    @property
    def _unchanged_from(self) -> Offset:
        """From this offset on, the entries are in the journal and have all their records."""
        return max(self._catalog.journal_start, self._catalog.manifest.deleted_until)

    def row_reader(self, timeout_s: float) -> RowReader:
        """Return a reader of stored rows, with a timeout for each read of the disk."""
        fetch = partial(self._fetch, timeout_s=timeout_s)
        return RowReader(self._catalog, self._store, self.index, fetch, timeout_s)

    async def scan(
        self,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None,
        rules: ScanRules,
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        at, reader = start, self.row_reader(timeout_s)
        accepted = self._context.coordinator.revision_of(rules.group)
        scan = history.HistoryScan(reader, self._context.names.known, only, end, rules, accepted)
        while scan.end is None or at < scan.end:
            mark, tail = self._context.trim_mark, self._context.tail
            if at >= tail:
                at = await self._followers.wait(only if rules.may_share else None, at)
                yield []
                continue
            if at < mark:
                # Possibly trimmed during the scan: the reader has fallen behind.
                yield [Value(at, State.TRIMMED)]
                at = mark
                continue
            stop = tail if scan.end is None else scan.end
            if at < self._unchanged_from:
                if values := await scan.next_values(at, min(stop, self._unchanged_from)):
                    at = Offset(values[-1].offset + 1)
                    yield values
                continue
            offsets, reached = await self._candidates(only, range(at, stop), timeout_s)
            while offsets and at >= self._unchanged_from:
                values = await self._load(only, offsets, timeout_s)
                if at < self._unchanged_from:
                    break
                at = Offset(values[-1].offset + 1)
                offsets = () if reached is None else offsets[len(values) :]
                scan.on_delivery()
                yield values
            if reached is not None and self._unchanged_from <= at < reached:
                at = reached
                yield [Value(Offset(at - 1), State.DATA)]

    async def _candidates(
        self, only: Filter | None, offsets: range, timeout_s: float
    ) -> tuple[Sequence[int], Offset | None]:
        """Return the offsets to read, and the end of the range that the index covers, if any."""
        if only is not None and only.streams and len(offsets) > _UNSEARCHED_OFFSETS_MAX:
            found, reached = await self.index.forward(only, offsets, timeout_s)
            if reached > offsets.start:
                return found, reached
        return offsets, None

    async def read_last(
        self, only: Filter, start: Offset, end: Offset, timeout_s: float
    ) -> Suffix | None:
        """See `Backend`."""
        if end <= self._catalog.journal_start:
            hint = await self.row_reader(timeout_s).find_last(only, start, end)
            return None if hint is None else Suffix(hint, hint)
        start = max(start, self._catalog.journal_start)
        found, start = await self.index.backward(only, range(start, end), timeout_s)
        suffix = Suffix(start, min(found, default=end))
        if found == [start]:
            suffix = Suffix(start, end, *await self._load(only, found, timeout_s))
        return suffix if self._unchanged_from <= start < end else None

    async def read_last_of_keys(
        self, only: Filter, start: Offset, end: Offset, timeout_s: float
    ) -> KeySuffix | None:
        """See `Backend`."""
        if (start := max(start, self._unchanged_from)) >= end:
            return None
        found = await self.index.last_of_keys(only, range(start, end), timeout_s)
        offsets, values, room = sorted(set(found.lasts.values())), list[Value](), _LOOKUP_BYTES
        while offsets and self._unchanged_from <= found.start:
            if room <= 0:
                found = found.above(offsets[-1])
                break
            (value,) = await self._load(only, [offsets.pop()], timeout_s)
            values.append(value)
            room -= value.size
        is_valid = self._unchanged_from <= found.start < end
        return KeySuffix(*found, values[::-1]) if is_valid else None

    async def _read_new(self, start: Offset) -> list[Value]:
        """Return the next values below the tail, or none if records may have been deleted there."""
        if start < self._unchanged_from:
            return []
        values = await self._load(None, range(start, self._context.tail), _SHARED_READ_S)
        return values if start >= self._unchanged_from else []

    async def _load(
        self, only: Filter | None, offsets: Sequence[int], timeout_s: float
    ) -> list[Value]:
        """Return the journal's values of the first of some offsets, up to the first large append.

        They are void if `_unchanged_from` has passed them meanwhile, since files are then reused.
        """
        cells = self._store.run(offsets, _READ_BYTES)
        offsets = offsets[: len(cells)]
        known = self._context.cache.get_range(offsets, self._context.trim_mark)
        if len(known) == len(offsets):
            return list(known.values())
        place = self._store.place(cells)
        if place is None:
            return [Value(Offset(offset), State.LOST) for offset in offsets]
        data = memoryview(await self._fetch(*place, timeout_s))
        values: list[Value] = []
        for offset, cell in zip(map(Offset, offsets), cells, strict=True):
            entry = self._store.entry(offset, cell, data, place[1])
            if entry is None:
                values.append(Value(offset, State.LOST))
                continue
            try:
                value = data_value(offset, entry, self._context.codec)
            except WireError as error:
                raise ConflictError(f"offset {offset} holds an unreadable entry") from error
            if value.headers and is_main(value.headers):
                rows, _ = await self.row_reader(timeout_s).page(only, offset, Offset(offset + 1))
                joined = (
                    value_of(rows[0], self._context.codec) if rows else Value(offset, State.JUNK)
                )
                return [*values, joined]
            values.append(Value(offset, State.JUNK) if is_part(value.headers) else value)
        return values

    async def _fetch(self, name: str, position: int, length: int, timeout_s: float) -> bytes:
        if self._context.is_stopped and self._context.is_closing:
            raise UsageError("the log was closed")
        future: asyncio.Future[bytes] = self._context.loop.create_future()

        def done(data: bytes | None) -> None:
            if not future.done():
                # Treat unreadable data as damaged: parsing empty bytes fails.
                future.set_result(data or b"")

        self._context.worker.fetch(name, position, length, done)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise UnavailableError("read: the disk did not answer in time") from None
