"""Reads across the archive and the units.

A read goes to the units first. If they have evicted the offset, they answer with a stop entry, and
the read continues in the archive up to their trim mark. A log without an archive pays nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, suppress
from typing import TypeVar

from corfu.api.backend import ReplacedRecords, ScanRules, TombstoneCheck
from corfu.client.archive.client import ArchiveClient
from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.client.reads.chain_reader import EvictedError
from corfu.client.reads.gaps import gap_values
from corfu.errors import (
    ArchiveFileError,
    ConflictError,
    MissedTombstoneError,
    TrimmedError,
    UnavailableError,
    WireError,
)
from corfu.formats.archive_filter import ArchiveFilter
from corfu.formats.archive_results import ArchiveResult, EntryPage, FoundOffset, StartPassed
from corfu.formats.archived_entry import decode_rows
from corfu.formats.filters import Filter
from corfu.formats.partial import partial_value
from corfu.formats.value import Decode, Value, data_value
from corfu.messages import EVERY_START, ReadArchive, SeekArchive
from corfu.messages.overloads import FindLastArchived
from corfu.runtime.event_loop import retrieve_error
from corfu.runtime.loggers import LOG
from corfu.types import Offset, Range, State

T = TypeVar("T")

Values = AsyncGenerator[list[Value], None]
ScanUnits = Callable[[Offset, Offset | None], Values]
ReadUnits = Callable[[Offset], Awaitable[Value]]

_FIRST_PAGE_BYTES, _PAGE_BYTES_MAX = 256 << 10, 4 << 20
"""Pages grow, so that the first records arrive soon and a long scan needs few requests."""

_LIST_BYTES = 1 << 20
"""Values are decoded about this many bytes at a time, because entries may be compressed."""


class ArchiveReader:
    """Adds the archive to a client's reads from the units."""

    def __init__(
        self, cluster: Cluster, directory: DirectoryClient, archive: ArchiveClient
    ) -> None:
        self.cluster = cluster
        self.directory = directory
        self.archive = archive

    async def read(self, offset: Offset, from_units: ReadUnits, deadline: float) -> Value:
        """Return the value at an offset, wherever it is stored."""
        value = await self.read_units(offset, from_units)
        if value.state in (State.TRIMMED, State.LOST):
            return await self.read_archived(offset, deadline) or value
        return value

    async def read_units(self, offset: Offset, from_units: ReadUnits) -> Value:
        """Return the value that the units have. An evicted offset is TRIMMED."""
        while not self.archive.may_have(offset):
            with suppress(EvictedError):
                return await from_units(offset)
        return Value(offset, State.TRIMMED)

    async def read_archived(self, offset: Offset, deadline: float) -> Value | None:
        """Return the archive's value for an offset that the units lack; None if it has none."""
        if offset < self.cluster.trim_mark:
            return None
        if not (self.archive.may_have(offset) or await self.has_lost(offset, deadline)):
            return None
        end = Offset(offset + 1)
        result = await self.archive.query(
            lambda request, burst: ReadArchive(request, burst, offset, end, 1, EVERY_START, None),
            deadline,
            "read",
        )
        if isinstance(result, EntryPage):
            for values in self.decode(result):
                return values[-1]
            if offset >= result.deleted_until:
                return Value(offset, State.JUNK)
        if isinstance(result, StartPassed) and result.stream is None:
            self.cluster.trim_mark = max(self.cluster.trim_mark, result.start)
        return Value(offset, State.TRIMMED)

    async def has_lost(self, offset: Offset, deadline: float) -> bool:
        """Return True if the archive has an offset that the units have lost."""
        if not await self.archive.is_on(fresh=False):
            return False
        archived = (await self.archive.status(deadline)).archived
        if offset < archived:
            self.archive.prefer_archive_below(archived)
        return offset < archived

    async def seek(self, end: Offset, time_us: int, deadline: float) -> Offset:
        """Return the first archived offset that is not older than `time_us`, or else `end`."""
        found = await self.archive.expect(
            FoundOffset,
            lambda request, burst: SeekArchive(request, burst, end, max(0, time_us)),
            deadline,
            "seek",
        )
        return end if found.offset is None else Offset(found.offset)

    async def find_last(
        self, only: Filter, start: Offset, end: Offset, deadline: float
    ) -> Offset | None:
        """See `Backend.find_last`. The range must be archived."""
        if not only.streams or end <= self.cluster.trim_mark:
            return None
        wanted = ArchiveFilter(only.streams, only.keys).encode()
        doing = "find the last record in the archive"
        try:
            result = await self.archive.query(
                lambda id_, burst: FindLastArchived(id_, burst, start, end, wanted),
                deadline,
                doing,
                waits_for_files=False,
            )
        except ArchiveFileError:
            # The caller's scan reports the file if it needs it.
            return None
        if not isinstance(result, FoundOffset):
            raise UnavailableError(f"{doing}: an archiver answered {type(result).__name__}")
        return start if result.offset is None else Offset(result.offset)

    async def scan_units(self, start: Offset, end: Offset | None, units: ScanUnits) -> Values:
        """Scan only the units. Evicted offsets are TRIMMED (rule `counters-read-units`)."""
        while end is None or start < end:
            if self.archive.may_have(start):
                stop = Offset(min(self.cluster.archived_until, end or self.cluster.archived_until))
                yield gap_values(State.TRIMMED, [range(start, stop)])
                start = stop
                continue
            with suppress(EvictedError):
                async with aclosing(units(start, end)) as lists:
                    async for values in lists:
                        start = Offset(values[-1].offset + 1) if values else start
                        yield values
                return

    def scan(
        self,
        start: Offset,
        end: Offset | None,
        units: ScanUnits,
        timeout_s: float,
        only: Filter | None,
        rules: ScanRules,
    ) -> Values:
        """Scan the archive and the units. See `Backend.scan`."""
        scan, hot_start = (
            _Scan(self, start, end, timeout_s, only, rules),
            self.cluster.archived_until,
        )
        if only is not None and only.keys and end is not None and start < hot_start < end:
            return _with_prefetch(scan, units, Range(hot_start, end))
        return scan.run(units)

    def decode(self, page: EntryPage, decode: Decode = data_value) -> Iterator[list[Value]]:
        """Yield a page's values, in lists of a bounded size."""
        values: list[Value] = []
        size, offset, codec = 0, None, self.cluster.codec
        try:
            for row in decode_rows(page.rows):
                offset = row.offset
                values.append(value := row.value(codec, decode))
                if (size := size + value.size) >= _LIST_BYTES:
                    yield values
                    values, size = [], 0
        except WireError as error:
            if values:
                yield values
            raise ConflictError(f"offset {offset} holds an unreadable entry: {error}") from error
        if values:
            yield values


class _Scan:
    """One scan, which changes between the archive and the units as often as necessary."""

    def __init__(
        self,
        reader: ArchiveReader,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None,
        rules: ScanRules,
    ) -> None:
        self._reader = reader
        self._cluster = reader.cluster
        self._at, self._end = start, end
        self._timeout_s = timeout_s
        choice = (rules.archive_choice or only.choice) if only else b""
        self._listed = (
            ArchiveFilter(only.streams, only.keys, choice=choice).encode()
            if only and only.streams
            else None
        )
        self._decode = partial_value if choice else data_value
        self._rules = rules
        self._accepted = EVERY_START if rules.accepts_starts else 0
        self._page_bytes = _FIRST_PAGE_BYTES
        checks_all = rules.tombstones is TombstoneCheck.ALL
        self._harmless_drop = rules.harmless_drop if checks_all else None
        """The `EntryPage.dropped_in` of the tombstones that were dropped before any was needed."""

    async def run(self, units: ScanUnits) -> Values:
        cluster = self._cluster
        while self._end is None or self._at < self._end:
            if self._reader.archive.may_have(self._at):
                async with aclosing(self._scan_archive()) as lists:
                    async for values in lists:
                        yield values
                continue
            with suppress(EvictedError):
                async with aclosing(units(self._at, self._end)) as lists:
                    async for values in lists:
                        kept = await self._before_loss(values) if cluster.has_seen_loss else values
                        if kept:
                            self._at = Offset(kept[-1].offset + 1)
                            self._accepted = 0 if self._accepted == EVERY_START else self._accepted
                            # A unit may still have a record that the archive has dropped.
                            self._harmless_drop = self._rules.harmless_drop
                        yield kept
                        if kept is not values:
                            break
                    else:
                        return

    async def _before_loss(self, values: list[Value]) -> list[Value]:
        """Return the values before the first lost one if the archive has that, or else `values`."""
        index = next((n for n, value in enumerate(values) if value.state is State.LOST), None)
        if index is None:
            return values
        offset = values[index].offset
        is_archived = await self._retry(lambda deadline: self._reader.has_lost(offset, deadline))
        return values[:index] if is_archived else values

    async def _retry(self, call: Callable[[float], Awaitable[T]]) -> T:
        """Call with a deadline. A scan without an end waits until the cluster is back."""
        while True:
            try:
                return await call(self._cluster.endpoint.now() + self._timeout_s)
            except UnavailableError as error:
                if self._end is not None or isinstance(error, ArchiveFileError):
                    raise
                LOG.warning("%s", error)

    async def _scan_archive(self) -> Values:
        archive, cluster = self._reader.archive, self._cluster
        if self._rules.group or not archive.archivers:
            report = await self._retry(lambda deadline: archive.report(deadline, self._rules.group))
            self._accepted = max(self._accepted, report.accepted)
        ahead: asyncio.Future[ArchiveResult] | None = None
        try:
            while self._at < (stop := self._stop):
                if self._at < cluster.trim_mark:
                    first, self._at = self._at, min(stop, cluster.trim_mark)
                    yield gap_values(State.TRIMMED, [range(first, self._at)])
                    continue
                page = self._checked(await (ahead or self._fetch(self._at, stop)))
                ahead = None
                if page is None:
                    continue
                if page.reached < self._stop:
                    ahead = _start_ahead(self._fetch(page.reached, self._stop))
                last = -1
                for values in self._reader.decode(page, self._decode):
                    last = values[-1].offset
                    if ahead is not None:
                        # Let the next page be requested and received while this one is processed.
                        await asyncio.sleep(0)
                    yield values
                self._at = page.reached
                if last < page.reached - 1:
                    yield [Value(Offset(page.reached - 1), State.JUNK)]
                if ahead is not None and self._at < cluster.trim_mark:
                    ahead.cancel()
                    ahead = None
        finally:
            if ahead is not None:
                ahead.cancel()

    @property
    def _stop(self) -> Offset:
        until = self._cluster.archived_until
        return until if self._end is None else min(until, self._end)

    async def _fetch(self, start: Offset, end: Offset) -> ArchiveResult:
        size, accepted, listed = self._page_bytes, self._accepted, self._listed
        self._page_bytes = min(2 * size, _PAGE_BYTES_MAX)
        return await self._retry(
            lambda deadline: self._reader.archive.query(
                lambda request, burst: ReadArchive(
                    request, burst, start, end, size, accepted, listed
                ),
                deadline,
                f"read offset {start} from the archive",
                waits_for_files=self._rules.waits_for_files,
            )
        )

    def _checked(self, result: ArchiveResult) -> EntryPage | None:
        """Return a result if it is a page, or None if the log begins later than was known."""
        cluster = self._cluster
        if isinstance(result, StartPassed) and result.stream is None:
            cluster.trim_mark = max(cluster.trim_mark, result.start)
            return None
        if isinstance(result, StartPassed) and result.stream is not None:
            name = self._reader.directory.names.get(result.stream, "")
            raise TrimmedError(self._at, result.start, name)
        if not isinstance(result, EntryPage) or result.reached <= self._at:
            raise UnavailableError(f"an archiver sent an invalid page for offset {self._at}")
        # Callers compare their end with this offset, to learn whether compaction has passed it.
        self._reader.archive.prefer_archive_below(result.compacted_until)
        if self._rules.on_replaced is not None:
            self._rules.on_replaced(ReplacedRecords(result.compacted_until, result.revision))
        if self._rules.tombstones is not TombstoneCheck.NONE:
            if self._harmless_drop is None:
                self._harmless_drop = result.dropped_in
            if result.dropped_in > self._harmless_drop and result.dropped_until > self._at:
                raise MissedTombstoneError(
                    f"compaction has removed a tombstone at or after offset {self._at}"
                )
        # Rule `skip-by-stream`: from the first record on, a later rise of a start is an error.
        if result.rows:
            self._accepted = min(self._accepted, result.revision)
        if self._rules.extends_end and self._end is not None:
            # Otherwise a key could be missed whose only record is beyond the original end.
            self._end = max(self._end, result.compacted_until)
        return result


async def _with_prefetch(scan: _Scan, units: ScanUnits, hot: Range) -> Values:
    """Run a scan by key, and read the units' first values while it reads the archive.

    Those values are dropped if an eviction or a compaction changes the units' range meanwhile.
    """
    early = units(*hot)
    first = _start_ahead(anext(early, None))
    unused = {hot}

    async def prefetched(start: Offset, end: Offset | None) -> Values:
        is_usable = (start, end) in unused and not (first.done() and first.exception())
        unused.clear()
        if is_usable and (values := await first) is not None:
            yield values
        async with aclosing(early if is_usable else units(start, end)) as lists:
            async for values in lists:
                yield values

    try:
        async with aclosing(scan.run(prefetched)) as lists:
            async for values in lists:
                yield values
    finally:
        if first.cancel():
            await asyncio.wait((first,))
        await early.aclose()


def _start_ahead(read: Awaitable[T]) -> asyncio.Future[T]:
    """Start a read whose result, or error, the scan may need much later or never."""
    task = asyncio.ensure_future(read)
    task.add_done_callback(retrieve_error)
    return task
