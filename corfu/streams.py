"""Streams as users see them: named parts of a log, whose records have keys, headers and times."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING

from corfu.client.directory import checked_name
from corfu.client.packing import EntrySize, Submitted
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import UsageError
from corfu.labels import (
    HEADERS_BYTES_MAX,
    Headers,
    NewRecord,
    frame_bytes,
    new_record,
)
from corfu.places import (
    EARLIEST,
    LATEST,
    Edge,
    OnLost,
    Place,
    checked_record,
    checked_records,
    time_us,
)
from corfu.stream_records import TIME_RANGE_US, StreamRecord
from corfu.types import Position

if TYPE_CHECKING:
    from corfu.log import Log

GivenHeaders = Iterable[tuple[str, bytes | None]] | Mapping[str, bytes | None] | None
"""Names and values: pairs, in which names may repeat, or a mapping."""

_SMALL_BYTES = HEADERS_BYTES_MAX // 2
"""A record of so few bytes, label and all, fits an entry without counting."""


class Stream:
    """A named part of a log; made by `Log.stream`. The first append to it creates it.

    Its calls promise and raise what those of `Log` do, and its records keep the order of their
    calls as those do. While more than an entry's worth waits, records of different streams that
    are under way together may change places, unless the log was opened with `ordered=True`.
    """

    def __init__(self, log: Log, name: str) -> None:
        """Stand for the stream of a name that was checked; nobody is asked."""
        self._log = log
        self._name = name

    def __repr__(self) -> str:
        return f"<Stream {self._name!r}>"

    @property
    def name(self) -> str:
        """What it is called."""
        return self._name

    async def create(self, *, timeout: float | None = None) -> None:
        """Create the stream if it is not there, so that it can be read before its first record."""
        deadline = self._log._deadline(timeout)
        await self._log._backend.stream_ids((self._name,), deadline, create=True)

    def record(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
    ) -> NewRecord:
        """Return a record of this stream, for `append_many`; nothing is appended.

        Args:
            data: None is a null record, which is not an empty one.
            key: What it is about. A group hands the records of a key to one member, in order.
            headers: Names (text) with values (bytes or None). With the key, about 64 KB at most.
            time: When it happened: seconds since 1970, or a datetime with its time zone. Default:
                when it is appended. `Log.seek` goes by the latter in any case.

        Raises:
            UsageError: Something is of a wrong type, or too large.
        """
        record = new_record(
            self._name,
            None if data is None else checked_record(data),
            key if type(key) is bytes else _checked_bytes(key, "a key"),
            () if headers is None else _checked_headers(headers),
            None if time is None else _checked_time(time),
        )
        if record.label_bytes + len(record.data or b"") > _SMALL_BYTES:
            _check_size(record)
        return record

    async def append(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> Position:
        """Append one record; return its position once it is durable. See `record`, `Log.append`."""
        records = (self.record(data, key=key, headers=headers, time=time),)
        return (await self._log._backend.append(records, self._log._deadline(timeout)))[0]

    async def append_many(
        self, records: Sequence[bytes | NewRecord], *, timeout: float | None = None
    ) -> list[Position]:
        """Append records to this stream: data, or what `record` returns. See `Log.append_many`."""
        deadline = self._log._deadline(timeout)
        own = [
            each if isinstance(each, NewRecord) else self.record(each)
            for each in checked_records(records)
        ]
        if others := {each.stream for each in own} - {self._name}:
            raise UsageError(
                f"a record of the stream {min(others)!r} was given to {self._name!r}: "
                "log.append_many takes those of several streams"
            )
        return await self._log._append_all(tuple(own), deadline)

    def submit(
        self,
        data: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        timeout: float | None = None,
    ) -> Submitted:
        """Queue one record to be appended and return at once. See `record`, `Log.submit`."""
        record = self.record(data, key=key, headers=headers, time=time)
        return self._log._backend.submit(record, self._log._deadline(timeout))

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[StreamRecord, None]:
        """Iterate over its records in `[start, end)` of the log; see `Log.scan`."""
        return self._log.scan(start, end, streams=[self._name], on_lost=on_lost, timeout=timeout)

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Like `scan`, in lists of the records that came together."""
        return self._log.scan_batches(
            start, end, streams=[self._name], on_lost=on_lost, timeout=timeout
        )

    def follow(
        self, start: Place | Edge = LATEST, *, on_lost: OnLost = "raise"
    ) -> AsyncGenerator[StreamRecord, None]:
        """Iterate over its records from `start` on, waiting for new ones; see `Log.follow`."""
        return self._log.follow(start, streams=[self._name], on_lost=on_lost)

    def follow_batches(
        self, start: Place | Edge = LATEST, *, on_lost: OnLost = "raise"
    ) -> AsyncGenerator[list[StreamRecord], None]:
        """Like `follow`, in lists of the records that came together."""
        return self._log.follow_batches(start, streams=[self._name], on_lost=on_lost)


# What callers pass.


def checked_streams(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of streams, each once; raises UsageError if they are none."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise UsageError(f'streams are given as a list of names, such as ["a"], not as {names!r}')
    found = tuple(dict.fromkeys(map(checked_name, names)))
    if not found:
        raise UsageError("the list of streams is empty: name at least one")
    return found


def _checked_bytes(value: bytes | None, what: str) -> bytes | None:
    if value is None:
        return None
    if not isinstance(value, bytes | bytearray | memoryview):
        raise UsageError(f"{what} must be bytes or None, not {type(value).__name__}")
    return bytes(value)


def _checked_headers(headers: GivenHeaders) -> Headers:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    if not isinstance(pairs, Iterable):
        raise UsageError(f"headers are pairs or a mapping, not {type(headers).__name__}")
    found = []
    for pair in pairs:
        match pair:
            case (str(name), value):
                try:
                    name.encode()
                except UnicodeEncodeError:
                    raise UsageError(f"the name of a header is no Unicode: {name!r}") from None
                found.append((name, _checked_bytes(value, "the value of a header")))
            case _:
                raise UsageError(f'a header is a pair such as ("name", b"value"), not {pair!r:.60}')
    return tuple(found)


def _checked_time(time: float | datetime) -> int:
    found = time_us(time)
    if found not in TIME_RANGE_US:
        raise UsageError(f"{time} is no time in seconds since 1970")
    return found


def _check_size(record: NewRecord) -> None:
    most = HEADERS_BYTES_MAX - frame_bytes(record.columns, 1, 1)
    if record.label_bytes > most:
        raise UsageError(f"key and headers of {record.label_bytes} bytes; the most is {most}")
    size, over = len(record.data or b""), EntrySize((record,)).entry_bytes - ENTRY_BYTES_MAX
    if over > 0:
        raise UsageError(
            f"a record of {size} bytes; with its key and headers the most is {size - over}"
        )


__all__ = ["GivenHeaders", "Stream", "StreamRecord", "checked_streams"]
