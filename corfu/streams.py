"""Streams as users see them: named parts of a log, whose records have keys, headers and times."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

from collections.abc import AsyncGenerator, Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import repeat
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from corfu.batches import expand_batch, fields_of
from corfu.client.chain_reader import Value
from corfu.client.directory import checked_name
from corfu.client.packing import Bulk, Submitted
from corfu.compression import EntryCodec, Missing
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import ConflictError, MissingCodecError, UsageError, WireError
from corfu.labels import (
    HEADERS_BYTES_MAX,
    SLOTS,
    BatchLabel,
    Headers,
    NewRecord,
    Summary,
    batch_indexes,
    batch_labels,
    decode_columns,
    frame_bytes,
    new_record,
    summary_of,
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
from corfu.stats import Tally
from corfu.types import OFFSET_MAX, Offset, Position, StreamId

if TYPE_CHECKING:
    from corfu.log import Log

GivenHeaders = Iterable[tuple[str, bytes | None]] | Mapping[str, bytes | None] | None
"""Names and values: pairs, in which names may repeat, or a mapping."""

_TIMES_US = range(-62_135_596_800 * 10**6, 253_402_300_799 * 10**6)
"""The years 1 to 9999: every reader can make a datetime of a record's time."""

_ALL_SLOTS = b"\1" * SLOTS

_OPENED_BYTES = 4 << 20
"""Once batches were opened to so much, a reader gets their records before another is opened."""

_SMALL_BYTES = HEADERS_BYTES_MAX // 2
"""A record of so few bytes, label and all, fits an entry without counting."""


class StreamRecord(Struct, frozen=True, gc=False):
    """A record of a stream, as readers get it.

    Attributes:
        stream: The name of its stream.
        position: Its place in the log, which all streams share.
        data: None: it was appended as null.
        key: What it is about; None: it has no key.
        headers: Names and values, in the order in which they were given.
        time: Seconds since 1970: what its writer gave, else when it was appended, by that clock.
        slot: 0 to 1023, the same for all records of a key: groups share their work by it.
        fence: Where a member of a group hands it out: rises each time its slot changes hands.
    """

    stream: str
    position: Position
    data: bytes | None
    key: bytes | None = None
    headers: Headers = ()
    time: float = 0.0
    slot: int = 0
    fence: int | None = None


class StreamBatch(NamedTuple):
    """Records that came together, perhaps none; every wanted one below `reached` has come."""

    records: list[StreamRecord]
    reached: Position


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
    if found not in _TIMES_US:
        raise UsageError(f"{time} is no time in seconds since 1970")
    return found


def _check_size(record: NewRecord) -> None:
    most = HEADERS_BYTES_MAX - frame_bytes(record.columns, 1, 1)
    if record.label_bytes > most:
        raise UsageError(f"key and headers of {record.label_bytes} bytes; the most is {most}")
    size, over = len(record.data or b""), Bulk((record,)).entry_bytes - ENTRY_BYTES_MAX
    if over > 0:
        raise UsageError(
            f"a record of {size} bytes; with its key and headers the most is {size - over}"
        )


# From values to records.


class Picker:
    """Picks out of values, in their order, the records that one reader wants."""

    def __init__(
        self,
        names: dict[StreamId, str],
        slots: Container[int] | None,
        start: Place | Edge,
        end: Place | Edge | None,
        codec: EntryCodec,
    ) -> None:
        """Want the records of these streams and slots (None: all) in `[start, end)`."""
        self._names = names
        self._slots = _ALL_SLOTS if slots is None else bytes(n in slots for n in range(SLOTS))
        self._start = start if isinstance(start, Position) else Position(Offset(0), 0)
        self._end = end if isinstance(end, Position) else Position(OFFSET_MAX, 0)
        self._codec = codec
        self._found: list[StreamRecord] = []
        self._entries = 0
        self._opened_bytes = 0
        self._next = self._next_index = 0

    @property
    def has_found(self) -> bool:
        """Whether `batch` would give records."""
        return bool(self._found)

    def take(self, value: Value) -> bool:
        """Look at the next value. False: too much was found; call `batch`, then give it again.

        Raises:
            MissingCodecError: It may have wanted records, and this process cannot expand it.
            ConflictError: Its labels or batches are malformed, or of a later version.
        """
        offset = value.offset
        if value.headers:
            before = len(self._found)
            try:
                if not self._pick(value):
                    return False
            except WireError as error:
                raise ConflictError(f"offset {offset} holds unreadable labels: {error}") from error
            self._entries += len(self._found) > before
        self._next, self._next_index = offset + 1, 0
        return True

    def batch(self, read: Tally, now: float) -> StreamBatch:
        """Return what was found since the last time, and count it in `read`."""
        found, self._found = self._found, []
        if found:
            size = sum(map(len, filter(None, map(attrgetter("data"), found))))
            read.add(now, self._entries, len(found), size)
        self._entries = self._opened_bytes = 0
        return StreamBatch(found, min(Position(Offset(self._next), self._next_index), self._end))

    def _pick(self, value: Value) -> bool:
        summary, names = summary_of(value.headers), self._names
        if summary.runs is not None and not any(stream in names for stream, _ in summary.runs):
            return True
        columns = value.missing or self._codec.columns(value.headers)
        if isinstance(columns, Missing):
            raise MissingCodecError(value.offset, columns.library, columns.dictionary)
        if labels := batch_labels(value.headers):
            return self._pick_batches(value, labels)
        given, native = (value, summary, columns, names, self._slots), self._codec.native
        found = None if native is None else native.stream_records(*given)
        # Python also says what is wrong, where the compiled module has found something.
        self._keep(value.offset, stream_records(*given) if found is None else found)
        return True

    def _pick_batches(self, value: Value, labels: list[BatchLabel]) -> bool:
        offset = value.offset
        start = max(self._start, (self._next, self._next_index))
        for batch, label, indexes in _batches_in(value, labels):
            is_inside = start < (offset, indexes.stop) and (offset, indexes.start) < self._end
            if is_inside and label.stream in self._names and self._slots[label.slot]:
                self._next, self._next_index = offset, indexes.start
                if self._opened_bytes >= _OPENED_BYTES:
                    return False
                found, size = _opened(value, batch, indexes, self._names[label.stream], label.slot)
                self._opened_bytes += size
                self._keep(offset, found)
        return True

    def _keep(self, offset: Offset, found: list[StreamRecord]) -> None:
        if offset in (self._start.offset, self._end.offset):
            found = [each for each in found if self._start <= each.position < self._end]
        self._found += found


def stream_records(
    value: Value, summary: Summary, packed: bytes, names: dict[StreamId, str], slots: bytes
) -> list[StreamRecord]:
    """Return an entry's records of these streams; `slots` has a 1 for each slot that is wanted.

    Raises:
        WireError: Its columns, `packed`, are malformed.
    """
    columns = decode_columns(summary, packed, len(value.records))
    data: list[bytes | None] = list(value.records)
    for index in columns.nulls:
        data[index] = None
    times = [value.timestamp_us / 1e6] * len(data)
    if columns.times is not None:
        times = [time / 1e6 for time in columns.times]
    fields = (data, columns.keys, columns.headers, times, columns.slots)
    found: list[StreamRecord] = []
    end = 0
    for stream, count in columns.runs:
        start, end = end, end + count
        if stream in names:
            # No step of Python for a record.
            positions = _positions(value.offset, range(start, end))
            own = [field[start:end] for field in fields]
            found += map(StreamRecord, repeat(names[stream]), positions, *own)
    return found if slots == _ALL_SLOTS else [each for each in found if slots[each.slot]]


def _positions(offset: Offset, indexes: range) -> Iterator[Position]:
    return map(tuple.__new__, repeat(Position), zip(repeat(offset), indexes, strict=False))


# The records inside the batches that a gateway for Kafka's clients has appended.


def record_in_batch(value: Value, index: int) -> StreamRecord | None:
    """Return the record of an index, without its stream's name, if a batch of this entry has it.

    Raises what `Picker.take` does.
    """
    try:
        labels = batch_labels(value.headers)
        for batch, label, indexes in _batches_in(value, labels) if labels else ():
            if index in indexes:
                return _opened(value, batch, indexes, "", label.slot)[0][index - indexes.start]
    except WireError as error:
        raise ConflictError(f"offset {value.offset} holds unreadable labels: {error}") from error
    return None


def _batches_in(
    value: Value, labels: list[BatchLabel]
) -> Iterator[tuple[bytes, BatchLabel, range]]:
    """Return an entry's batches, each with its label and the indexes of its records."""
    if len(labels) != len(value.records):
        raise WireError(f"{len(labels)} labels for {len(value.records)} batches")
    return zip(value.records, labels, batch_indexes(labels), strict=True)


def _opened(
    value: Value, batch: bytes, indexes: range, stream: str, slot: int
) -> tuple[list[StreamRecord], int]:
    """Return the records of a batch, and how many bytes they were expanded to."""
    try:
        expanded = expand_batch(batch)
        keys, data, headers, times_ms = fields_of(expanded)
    except ImportError as error:
        raise MissingCodecError(value.offset, str(error.name).partition(".")[0], 0) from error
    except WireError as error:
        raise ConflictError(f"offset {value.offset} holds {error}") from error
    if len(data) != len(indexes):
        raise WireError(f"{len(indexes)} records are told of a batch that has {len(data)}")
    # Kafka's -1 says that there is none; and producers may send what is no time at all.
    appended, end_ms = value.timestamp_us / 1e6, _TIMES_US.stop // 1000
    times = [ms / 1e3 if 0 <= ms < end_ms else appended for ms in times_ms]
    fields = (_positions(value.offset, indexes), data, keys, headers, times, repeat(slot))
    return list(map(StreamRecord, repeat(stream), *fields)), len(expanded.data)
