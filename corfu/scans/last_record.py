"""The search for the last records of a stream or a key.

The search examines ranges of offsets, from the highest range to the lowest. Usually an index
supplies the entry at once. Holes, loss and the archive are left to a forward scan of
the range. The least size of a range doubles each time, which bounds the number of requests and the
cost of false positives. A range with far too many records is abandoned for a smaller one.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from corfu.api.backend import Backend, ScanRules, Suffix, TombstoneCheck
from corfu.api.context import LogContext
from corfu.errors import (
    ConflictError,
    CorfuError,
    LostError,
    MissedTombstoneError,
    MissingCodecError,
    TrimmedError,
    UnavailableError,
)
from corfu.formats.filters import Filter, key_filter
from corfu.formats.large import is_main
from corfu.formats.value import Value
from corfu.places import OnLost, Place, end_of
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, State, StreamId

_UNINDEXED_OFFSETS_MIN = 16
"""Least size of a range for which no index is available."""

_SURPLUS_MAX = 4
"""A scan is abandoned once it has found more than this many times the wanted records."""

_Result = StreamRecord | CorfuError
"""A record, or the error of an unreadable offset. The error is raised only if the records after it
are too few."""

_RULES = ScanRules(accepts_starts=True, tombstones=TombstoneCheck.SINCE_FIRST_PAGE)


class _DenseRangeError(Exception):
    """A range has so many records that a search of its upper part costs less than its scan."""


class ValueSource(Protocol):
    """The part of `Scanner` that the search uses."""

    log: LogContext

    def joined_scan(
        self, begin: Offset, stop: Offset, timeout_s: float, only: Filter, rules: ScanRules
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the values of a range."""
        ...

    def require_data(self, value: Value) -> None:
        """Raise the error for a value whose records cannot be read."""
        ...


class LastRecordQuery(NamedTuple):
    """The records to find. A `key` of None matches every record of the stream.

    With `is_background`, the search waits for no missing archive file, and each step renews its
    deadline by the log's timeout. With `omits_data`, the records lack their data and headers.
    """

    stream: StreamId
    name: str
    key: bytes | None
    on_lost: OnLost
    on_entry: Callable[[Value], None] | None
    is_background: bool = False
    omits_data: bool = False


async def _find_suffix(
    backend: Backend, only: Filter, begin: Offset, stop: Offset, deadline: float
) -> Suffix | None:
    """Ask the index of the units, or else that of the archive, for the last match of a range."""
    if stop > backend.archived_until:
        return await backend.read_last(only, max(begin, backend.archived_until), stop, deadline)
    hint = await backend.find_last(only, begin, stop, deadline)
    return None if hint is None else Suffix(hint, hint)


class LastRecordSearch:
    """One search, which ends at a deadline."""

    def __init__(self, source: ValueSource, query: LastRecordQuery, deadline: float) -> None:
        self._source = source
        self._log = source.log
        self._query = query
        self._deadline = deadline
        self._end: Place | None = None
        self._keys = None if query.key is None else (query.key,)
        self._only = key_filter((query.stream,), self._keys)
        # Rule `part-lost-all-lost`: a reader that skips losses must notice every lost part.
        self._rules = _RULES._replace(
            joins_keys=query.on_lost != "skip", waits_for_files=not query.is_background
        )

    async def run(self, begin: Offset, stop: Offset) -> StreamRecord | None:
        """Return the last record in `[begin, stop)`. See `Scanner.last_record`."""
        records, error = await self._search(begin, stop, 1)
        if error is not None:
            raise error
        return records[0] if records else None

    async def run_many(self, begin: Offset, end: Place, count: int) -> list[StreamRecord]:
        """Return the last `count` records in `[begin, end)` that are not trimmed, in log order."""
        records, error = await self._search(begin, end, count)
        if error is not None and not isinstance(error, TrimmedError):
            raise error
        return records[::-1]

    async def _search(
        self, begin: Offset, end: Place, count: int
    ) -> tuple[list[StreamRecord], CorfuError | None]:
        """Return up to `count` records, newest first, and the error that has ended the search."""
        backend, width, count = self._log.backend, 1, min(count, sys.maxsize)
        self._end, stop = end, end_of(end)
        records: list[StreamRecord] = []
        while begin < stop and (wanted := count - len(records)):
            self._time_left()
            suffix = await _find_suffix(backend, self._only, begin, stop, self._deadline)
            if suffix is None:
                suffix, width = Suffix(stop, stop), max(width, _UNINDEXED_OFFSETS_MIN)
            start = Offset(max(begin, min(suffix.start, stop - width)))
            results: list[_Result] = []
            try:
                results += await self._examine(suffix, stop, wanted)
                if _needs_more(results, wanted):
                    is_wide = suffix.start - start > _UNINDEXED_OFFSETS_MIN
                    wanted -= len(results)
                    results += await self._scan(start, suffix.start, wanted, may_abandon=is_wide)
            except _DenseRangeError:
                start, width = suffix.start, max(1, (suffix.start - start) // 8)
            except (MissedTombstoneError, TrimmedError):
                # The stream's policy has deleted records of this range during the scan.
                continue
            for result in results:
                if isinstance(result, CorfuError):
                    return records, result
                records.append(result)
            stop, width = start, 2 * width
        assert len(records) <= count
        return records, None

    async def _examine(self, suffix: Suffix, stop: Offset, wanted: int) -> list[_Result]:
        start, unread_from, value = suffix
        if value is not None and is_main(value.headers):
            return await self._scan(start, stop, wanted)
        results = await self._scan(unread_from, stop, wanted)
        if value is not None and _needs_more(results, wanted):
            results += await self._last_of([value], wanted - len(results))
        return results

    async def _scan(
        self, start: Offset, stop: Offset, wanted: int, *, may_abandon: bool = False
    ) -> list[_Result]:
        """Return the last `wanted` results of a range, newest first.

        Raises:
            _DenseRangeError: With `may_abandon`, if the range has far more results.
        """
        if start >= stop:
            return []
        results, found = deque[_Result](maxlen=wanted), 0
        lists = self._source.joined_scan(start, stop, self._time_left(), self._only, self._rules)
        async with aclosing(lists):
            async for values in lists:
                newer = await self._last_of(values, wanted)
                results.extendleft(reversed(newer))
                found += len(newer)
                if values and values[-1].offset + 1 < stop:
                    self._time_left()
                    if may_abandon and found > _SURPLUS_MAX * wanted:
                        raise _DenseRangeError
        return list(results)

    def _time_left(self) -> float:
        """Return the seconds until the deadline. Raises UnavailableError if it has passed."""
        self._log.check()
        if self._query.is_background:
            self._deadline = self._log.deadline(None)
        if (left := self._deadline - self._log.now()) <= 0:
            raise UnavailableError(f"the last record of {self._query.name!r} was not found in time")
        return left

    async def _last_of(self, values: list[Value], wanted: int) -> list[_Result]:
        """Return the last `wanted` results of some values, newest first, up to the first error."""
        skipped = (State.JUNK, State.LOST) if self._query.on_lost == "skip" else (State.JUNK,)
        results: list[_Result] = []
        try:
            for value in reversed(values):
                if value.state is State.DATA:
                    if self._query.on_entry is not None:
                        self._query.on_entry(value)
                    if value.headers:
                        results += await self._last_in(value, wanted - len(results))
                    if len(results) == wanted:
                        break
                elif value.state not in skipped:
                    self._source.require_data(value)
        except (ConflictError, LostError, MissingCodecError, TrimmedError) as error:
            results.append(error)
        return results

    async def _last_in(self, value: Value, wanted: int) -> Iterable[StreamRecord]:
        """Return the last `wanted` records of an entry, newest first."""
        log, names = self._log, {self._query.stream: self._query.name}
        selector = RecordSelector(names, None, 0, self._end, log.backend.codec, keys=self._keys)
        records, is_done = deque[StreamRecord](maxlen=wanted), False
        while not is_done:
            is_done = selector.take(value)
            for part in selector.batch(log.reads, log.now()).parts:
                records.extendleft(part[index] for index in range(len(part))[-wanted:])
            if not is_done:
                await asyncio.sleep(0)
        if self._query.omits_data:
            return [replace(record, data=None, headers=()) for record in records]
        return records


def _needs_more(results: list[_Result], wanted: int) -> bool:
    return len(results) < wanted and not any(isinstance(each, CorfuError) for each in results)
