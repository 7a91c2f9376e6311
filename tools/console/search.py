"""Search for one page of records, forwards or backwards, with bounded work.

The log is read in windows of offsets. A search ends when the page is full or the budget is spent,
and reports the range that it has covered, so that the next one continues there.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, repeat
from typing import NamedTuple

from corfu.admin.record_counts import stream_runs
from corfu.api.backend import KEPT, Edges
from corfu.client.log_client import LogClient
from corfu.errors import (
    ConflictError,
    CorfuError,
    LostError,
    MissingCodecError,
    UnavailableError,
    WireError,
)
from corfu.formats.batches import ENTRY_EXPANDED_BYTES_MAX
from corfu.formats.filters import Filter, key_filter
from corfu.formats.labels import NO_STREAM, batch_indexes, batch_labels
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value
from corfu.places import end_of
from corfu.scans.internal_rows import marked_like, visible_streams
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector, StreamRecord
from corfu.types import Offset, Position, State, StreamId

SEARCH_COST_MAX = 64 << 20
"""Budget of one search. The cost is the bytes read, plus amounts for offsets and records."""

_OFFSET_COST, _ENTRY_COST, _RECORD_COST = 500, 2000, 200
_SEARCH_S, _TIMEOUT_S = 2.0, 5.0
"""No window is started after the first time, and a window is abandoned after the second."""

_WINDOW_COST, _WINDOW_COST_MAX = 2 << 20, 8 << 20
"""Target cost of a window, and the cost at which it is abandoned for a shorter one."""

_SLOW_WINDOW_S = 0.25
"""A stream's window that takes this long does not grow, because a server may lack its index."""

_FIRST_WINDOW_OFFSETS, _LAST_RECORDS_MAX = 32, 10_000
_LEADER_TIMEOUT_S = 1.0


class RecordFilter:
    """Selects records by stream, key and text. An empty argument selects all."""

    def __init__(self, stream: str = "", key: str = "", text: str = "") -> None:
        """Match `key` exactly, also as hex after "0x", and find `text` in any case."""
        self.stream = stream
        self.keys = {key.encode()} if key else set()
        if key.startswith("0x"):
            with suppress(ValueError):
                self.keys.add(bytes.fromhex(key[2:]))
        self._text = text.casefold()
        self._ascii = self._text.encode() if text.isascii() else None

    def matches(self, record: StreamRecord) -> bool:
        """Return True if a record is selected. The text may be in its value, key or headers."""
        if (self.stream and record.stream != self.stream) or (
            self.keys and record.key not in self.keys
        ):
            return False
        return (
            not self._text
            or self._has_text(record.data)
            or self._has_text(record.key)
            or any(
                self._text in name.casefold() or self._has_text(value)
                for name, value in record.headers
            )
        )

    def _has_text(self, data: bytes | None) -> bool:
        if not data:
            return False
        if self._ascii is not None:
            return self._ascii in data.lower()
        return self._text in data.decode(errors="replace").casefold()


class Match(NamedTuple):
    """A selected record, and the timestamp of its entry in Unix seconds."""

    record: StreamRecord
    appended: float


@dataclass(slots=True)
class RecordPage:
    """The selected records in `[start, end)`, oldest first.

    Attributes:
        skipped: The number of entries that could not be decoded, or are lost.
        error: Why the search stopped early, or else why the first entry was skipped.
    """

    start: Position
    end: Position
    matches: list[Match] = field(default_factory=list)
    skipped: int = 0
    error: str = ""


async def log_edges(log: LogClient) -> Edges:
    """Return the trim mark and the tail. Without a leader, they are the last known ones."""
    now = log.endpoint.now
    return await log.internals.backend.edges(now() + log.settings.timeout_s, linearizable=False)


def _check_readable(value: Value) -> None:
    if value.state is State.LOST:
        raise LostError(value.offset)
    if value.missing is not None:
        raise MissingCodecError(value.offset, value.missing.library, value.missing.dictionary)


_Part = tuple[list[StreamRecord], Position | None]
"""Records of an entry. If they have expanded too far, also the position of the remaining ones."""


def _last_records_below(value: Value, end: Position) -> Position:
    """Return the start of an entry's last records below a position, which are in one batch."""
    batches = list(batch_indexes(batch_labels(value.headers)))
    stop = batches[-1].stop
    if end.offset == value.offset:
        stop = min(stop, value.own_index(end.index))
    first = max(stop - _LAST_RECORDS_MAX, *[each.start for each in batches if each.start < stop])
    return Position(value.offset, first if value.indexes is None else value.indexes[first])


class RecordSearch:
    """One search. With `raw`, it returns records as they are stored, and internal entries too."""

    def __init__(
        self, log: LogClient, only: RecordFilter, *, raw: bool = False, hides_internal: bool = False
    ) -> None:
        """With `hides_internal`, the records of internal streams and tables are skipped."""
        self._log = log
        self._backend = log.internals.backend
        self._only = only
        self._raw = raw
        self._hides_internal = hides_internal
        self._unit_filter: Filter | None = None
        self._may_ask_leader = True
        self._cost = 0

    async def run(
        self, start: Position, end: Position, count: int, *, backwards: bool
    ) -> RecordPage:
        """Return up to `count` records of `[start, end)`: the first ones, or the last ones.

        Raises:
            UnknownStreamError: The filter's stream does not exist.
        """
        if stream := self._only.stream:
            deadline = self._log.endpoint.now() + self._log.settings.timeout_s
            ids = await self._backend.stream_ids([stream], deadline, create=False)
            self._unit_filter = key_filter(ids, self._only.keys)
        edge = end if backwards else start
        page = RecordPage(edge, edge)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await self._fill(page, start, end, count, backwards=backwards)
        except TimeoutError:
            page.error = f"the remaining records could not be read within {_TIMEOUT_S:g} s"
        except CorfuError as error:
            page.error = str(error)
        return page

    async def _fill(
        self, page: RecordPage, start: Position, end: Position, count: int, *, backwards: bool
    ) -> None:
        now, offsets = self._log.endpoint.now, _FIRST_WINDOW_OFFSETS
        stop_at = now() + _SEARCH_S
        while len(page.matches) < count and (page.start > start if backwards else page.end < end):
            if page.start < page.end and (self._cost >= SEARCH_COST_MAX or now() >= stop_at):
                return
            if backwards:
                low = Position(Offset(max(0, end_of(page.start) - offsets)), 0)
                window = RecordPage(max(start, low), page.start)
            else:
                high = Position(Offset(page.end.offset + offsets), 0)
                window = RecordPage(page.end, min(end, high))
            cost_before, began = self._cost, now()
            if not await self._read(window, count - len(page.matches), backwards=backwards):
                offsets = max(1, offsets // 8)
                continue
            fitting = offsets * _WINDOW_COST // max(1, self._cost - cost_before)
            growth = 4 if self._unit_filter is None or now() - began < _SLOW_WINDOW_S else 1
            offsets = max(1, min(growth * offsets, fitting))
            page.start, page.end = min(page.start, window.start), max(page.end, window.end)
            page.matches = (
                window.matches + page.matches if backwards else page.matches + window.matches
            )
            page.skipped += window.skipped
            page.error = page.error or window.error

    async def _read(self, window: RecordPage, count: int, *, backwards: bool) -> bool:
        """Fill a window, and shrink it to `count` matches. Return False if it is too costly."""
        first, last, end = window.start.offset, end_of(window.end), window.end
        if self._unit_filter is None:
            self._cost += _OFFSET_COST * (last - first)
        cost_max = self._cost + _WINDOW_COST_MAX
        found: deque[Match] = deque(maxlen=count)
        scan = self._backend.scan(first, last, _TIMEOUT_S, self._unit_filter, KEPT)
        if self._hides_internal:
            ask = self._log.internals.ask_until_available
            run = partial(ask, timeout_s=_TIMEOUT_S, waits=False)
            scan = self._backend.without_internal(scan, run)
        async with aclosing(scan) as lists:
            async for values in lists:
                for value in values:
                    if self._cost > cost_max and last - first > 1:
                        return False
                    await self._select(value, window, found, backwards=backwards)
                    if not backwards and len(found) == count:
                        offset, index = found[-1].record.position
                        window.end = Position(offset, index + 1)
                    if not backwards and (len(found) == count or window.end != end):
                        window.matches = list(found)
                        return True
        window.matches = list(found)
        if len(found) == count:
            window.start = found[0].record.position
        return True

    async def _select(
        self, value: Value, window: RecordPage, found: deque[Match], *, backwards: bool
    ) -> None:
        """Add the matches of one entry to `found`, which keeps the first or the last ones.

        If the entry's Kafka batches expand too far, the window shrinks to the first or the last.
        """
        try:
            if not self._raw:
                value = marked_like(value, await self._log.joined(value))
            _check_readable(value)
            if not value.records or (is_part(value.headers) and not self._raw):
                return
            self._cost += _ENTRY_COST + value.size
            appended = value.timestamp_us / 1e6
            for records, rest in await self._decode(value, window):
                for record in filter(self._only.matches, records):
                    if window.start <= record.position < window.end:
                        found.append(Match(record, appended))
                        if not backwards and len(found) == found.maxlen:
                            return
                if rest is not None:
                    # Let the timeout and other requests run.
                    await asyncio.sleep(0)
                    if not backwards:
                        window.end = rest
                        return
                    if (start := _last_records_below(value, window.end)) > window.start:
                        found.clear()
                        window.start = start
                        await self._select(value, window, found, backwards=True)
                        return
        except (LostError, MissingCodecError, ConflictError) as error:
            window.skipped += 1
            window.error = window.error or str(error)

    async def _decode(self, value: Value, window: RecordPage) -> Iterator[_Part]:
        """Return at least those records of an entry that are in a window, in parts."""
        try:
            runs = stream_runs(value, self._backend.codec)
            batches = batch_labels(value.headers)
        except WireError:
            # The records of an entry stay readable even if its labels are from a later version.
            return iter([(self._stored_records(value, repeat("")), None)])
        names = await self._names({stream for stream, _ in runs})
        is_large = is_main(value.headers) or is_part(value.headers)
        if not value.headers or is_large or (self._raw and batches):
            streams = chain.from_iterable(repeat(names[stream], count) for stream, count in runs)
            return iter([(self._stored_records(value, chain(streams, repeat(""))), None)])
        # A transaction's batches are shown once they are committed, as copies.
        hidden = {each.stream for each in batches if each.stream != each.topic}
        if (visible := visible_streams(value)) is not None:
            hidden |= names.keys() - visible
        names = {stream: name for stream, name in names.items() if stream not in hidden}
        return self._labelled_records(value, names, window) if names else iter(())

    def _stored_records(self, value: Value, streams: Iterator[str]) -> list[StreamRecord]:
        self._cost += _RECORD_COST * len(value.records)
        time = value.timestamp_us / 1e6
        indexes = range(len(value.records)) if value.indexes is None else value.indexes
        return [
            StreamRecord(stream, Position(value.offset, index), data, time=time)
            for index, data, stream in zip(indexes, value.records, streams, strict=False)
        ]

    def _labelled_records(
        self, value: Value, names: dict[StreamId, str], window: RecordPage
    ) -> Iterator[_Part]:
        keys, codec = self._only.keys or None, self._backend.codec
        selector = RecordSelector(names, None, window.start, window.end, codec, keys=keys)
        is_done, expanded_bytes = False, 0
        while not is_done:
            is_done, size = selector.take(value), selector.expanded_bytes
            batch = selector.batch(ThroughputCounter(), 0.0)
            records, expanded_bytes = batch.records, expanded_bytes + size
            self._cost += size + _RECORD_COST * len(records)
            is_too_large = not is_done and expanded_bytes > ENTRY_EXPANDED_BYTES_MAX
            yield records, batch.reached if is_too_large else None

    async def _names(self, streams: set[StreamId]) -> dict[StreamId, str]:
        """Return the names of streams; "#ID" if a stream was removed or no leader responds."""
        directory = self._log.directory
        if self._may_ask_leader and not all(
            stream == NO_STREAM or stream in directory.names for stream in streams
        ):
            self._may_ask_leader = False
            with suppress(UnavailableError):
                await self._log.stream_ids(self._log.endpoint.now() + _LEADER_TIMEOUT_S)
        return {
            stream: "" if stream == NO_STREAM else directory.names.get(stream, f"#{stream}")
            for stream in streams
        }
