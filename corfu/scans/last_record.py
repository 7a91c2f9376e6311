"""The search for the last record of a stream or a key.

The search examines ranges of offsets, from the highest range to the lowest. Usually an index
supplies the entry at once. Holes, loss and the archive are left to a forward scan of
the range. The least size of a range doubles each time, which bounds the cost of false positives.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import NamedTuple, Protocol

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
from corfu.places import OnLost
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, State, StreamId

_UNINDEXED_OFFSETS_MIN = 16
"""Least size of a range for which no index is available."""

_RULES = ScanRules(accepts_starts=True, tombstones=TombstoneCheck.SINCE_FIRST_PAGE)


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
    """The record to find. A `key` of None matches every record of the stream.

    With `is_background`, the search waits for no missing archive file, and each step renews its
    deadline by the log's timeout.
    """

    stream: StreamId
    name: str
    key: bytes | None
    on_lost: OnLost
    on_entry: Callable[[Value], None] | None
    is_background: bool = False


async def find_suffix(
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
        self._keys = None if query.key is None else (query.key,)
        self._only = key_filter((query.stream,), self._keys)
        # Rule `part-lost-all-lost`: a reader that skips losses must notice every lost part.
        self._rules = _RULES._replace(
            joins_keys=query.on_lost != "skip", waits_for_files=not query.is_background
        )

    async def run(self, begin: Offset, stop: Offset) -> StreamRecord | None:
        """Return the last record in `[begin, stop)`. See `Scanner.last_record`."""
        backend, width = self._log.backend, 1
        while begin < stop:
            self._time_left()
            suffix = await find_suffix(backend, self._only, begin, stop, self._deadline)
            if suffix is None:
                suffix, width = Suffix(stop, stop), max(width, _UNINDEXED_OFFSETS_MIN)
            start = Offset(max(begin, min(suffix.start, stop - width)))
            try:
                result = await self._examine(suffix, stop) or await self._scan(start, suffix.start)
            except (MissedTombstoneError, TrimmedError):
                # The stream's policy has deleted records of this range during the scan.
                continue
            if isinstance(result, CorfuError):
                raise result
            if result is not None:
                return result
            stop, width = start, 2 * width
        return None

    async def _examine(self, suffix: Suffix, stop: Offset) -> StreamRecord | CorfuError | None:
        start, unread_from, value = suffix
        if value is not None and is_main(value.headers):
            return await self._scan(start, stop)
        return await self._scan(unread_from, stop) or await self._last_of([value] if value else [])

    async def _scan(self, start: Offset, stop: Offset) -> StreamRecord | CorfuError | None:
        if start >= stop:
            return None
        result = None
        lists = self._source.joined_scan(start, stop, self._time_left(), self._only, self._rules)
        async with aclosing(lists):
            async for values in lists:
                result = await self._last_of(values) or result
                if values and values[-1].offset + 1 < stop:
                    self._time_left()
        return result

    def _time_left(self) -> float:
        """Return the seconds until the deadline. Raises UnavailableError if it has passed."""
        self._log.check()
        if self._query.is_background:
            self._deadline = self._log.deadline(None)
        if (left := self._deadline - self._log.now()) <= 0:
            raise UnavailableError(f"the last record of {self._query.name!r} was not found in time")
        return left

    async def _last_of(self, values: list[Value]) -> StreamRecord | CorfuError | None:
        """Return the last record, or the error of an unreadable offset that follows it.

        The error is not raised yet, because a later record makes it irrelevant.
        """
        skipped = (State.JUNK, State.LOST) if self._query.on_lost == "skip" else (State.JUNK,)
        try:
            for value in reversed(values):
                if value.state is State.DATA:
                    if self._query.on_entry is not None:
                        self._query.on_entry(value)
                    if value.headers and (record := await self._last_in(value)) is not None:
                        return record
                elif value.state not in skipped:
                    self._source.require_data(value)
        except (ConflictError, LostError, MissingCodecError, TrimmedError) as error:
            return error
        return None

    async def _last_in(self, value: Value) -> StreamRecord | None:
        log, names = self._log, {self._query.stream: self._query.name}
        selector = RecordSelector(names, None, 0, None, log.backend.codec, keys=self._keys)
        record, is_done = None, False
        while not is_done:
            is_done = selector.take(value)
            if parts := selector.batch(log.reads, log.now()).parts:
                record = parts[-1][len(parts[-1]) - 1]
            if not is_done:
                await asyncio.sleep(0)
        return record
