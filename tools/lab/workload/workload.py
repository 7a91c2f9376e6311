"""The workload of one client: concurrent tasks that perform every kind of log operation.

The simulator runs it in virtual time. The nemesis and `corfu verify` run it against real processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import xxhash

from corfu.client.packing import chunks
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import (
    AppendUnknownError,
    JunkError,
    LostError,
    NotAppendedError,
    TrimmedError,
    UnavailableError,
    UnwrittenError,
    UsageError,
)
from corfu.labels import Headers, NewRecord, slot_of
from corfu.layout import Layout
from corfu.log import EARLIEST, LATEST, Edge, Log, OnLost
from corfu.log import Place as LogPlace
from corfu.messages import Inspect, Inspected, InspectedOffset, Reason, Refused
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import (
    Append,
    Fill,
    FinalLog,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Scan,
    Seen,
    Stamps,
    Tail,
    Trim,
)
from corfu.types import Address, Offset, Position, Record, State

# Unique test records, whose content identifies their writer and reveals any corruption.


def make_record(client: str, number: int, length: int) -> tuple[str, bytes]:
    """Return a record's key and its data: the key, followed by padding derived from it."""
    key = f"{client}-{number}"
    head = f"{key}|".encode()
    return key, head + _padding(key, max(0, length - len(head)))


def key_of(data: bytes) -> str:
    """Return the key in a record's data, or a `damaged:` key if the data is corrupt."""
    head, separator, padding = data.partition(b"|")
    key = head.decode("utf-8", "replace")
    if not separator or padding != _padding(key, len(padding)):
        return f"damaged:{xxhash.xxh3_64_hexdigest(data)}"
    return key


def _padding(key: str, length: int) -> bytes:
    pattern = xxhash.xxh3_128_digest(key.encode())
    return (pattern * (length // len(pattern) + 1))[:length]


STREAMS = ("busy", "steady", "quiet")
_STREAM_DRAWS = ("busy",) * 9 + ("steady",) * 3 + ("quiet",) + ("",) * 3
_KEYS = 12
"""Number of record keys. It is small, so that records with the same key are close together."""


class Labels(NamedTuple):
    """Stream, key, headers and time with which a record is appended. Stream "" means none."""

    stream: str
    key: bytes | None
    headers: Headers
    time: float | None


def labels_of(name: str) -> Labels:
    """Derive a record's labels from its name, so that any reader can verify them."""
    stream, key, headers, time, *_ = xxhash.xxh3_64_digest(name.encode())
    return Labels(
        _STREAM_DRAWS[stream % len(_STREAM_DRAWS)],
        b"key-%d" % (key % _KEYS) if key >= 24 else None,
        (("name", name.encode()), ("name", None))[: headers % 3],
        float(time) if time % 2 else None,
    )


def name_of(record: Record | StreamRecord) -> str:
    """Return `key_of` a record's data, with a `mislabelled:` prefix if its labels are wrong."""
    name = key_of(record.data or b"")
    if isinstance(record, StreamRecord):
        made = labels_of(name)
        if made != (record.stream, record.key, record.headers, made.time and record.time):
            return f"mislabelled:{name}"
    return name


async def create_streams(log: Log) -> None:
    """Create all of `STREAMS`, or raise UnavailableError."""
    for name in STREAMS:
        await log.stream(name).create(timeout=TIMEOUT_S)


# Records a client's operations and their results in the form that the history checker reads.

FOLLOWED_MAX = 500
"""Maximum number of records in each of the scans that represent a follow."""


class Recorder:
    """Records operations, and provides strictly increasing timestamps for them."""

    def __init__(self, clock: Callable[[], float], save: Callable[[Operation], None]) -> None:
        """Create a recorder.

        Args:
            clock: A clock shared by all clients of the history. It must not be cached per loop
                iteration, or an operation could appear to complete before its reply arrived.
            save: Called with each completed operation.
        """
        self._clock = clock
        self._stamps = Stamps()
        self.save = save

    def now(self) -> float:
        """Return a timestamp for the current moment."""
        return self._stamps.stamp(self._clock())


class FollowRecorder:
    """Records the output of one follow as a sequence of adjacent scans."""

    def __init__(
        self,
        recorder: Recorder,
        client: str,
        start: Offset,
        invoked: float | None = None,
        streams: tuple[str, ...] = (),
    ) -> None:
        """Start at offset `start`. `invoked` is when the follow began, by default now."""
        self._recorder = recorder
        self._client = client
        self._streams = streams
        # All parts share this time: a later part may contain records fetched much earlier.
        self._invoked = recorder.now() if invoked is None else invoked
        self._begin: Place = (start, 0)
        self._items: list[tuple[Place, str]] = []
        self.reached = self._begin

    def add(self, record: Record | StreamRecord) -> None:
        """Add one record to the current scan."""
        place = record.position
        self._items.append(((place.offset, place.index), name_of(record)))
        self.reached = (place.offset, place.index + 1)
        if len(self._items) >= FOLLOWED_MAX:
            self.end()

    def trimmed(self, error: TrimmedError) -> None:
        """Record that the follow ended because offsets below the trim mark were trimmed."""
        ended = self._recorder.now()
        offset = error.trim_mark - 1
        self._recorder.save(
            Read(self._invoked, ended, self._client, offset, Mark.TRIMMED, cached=True)
        )

    def end(self) -> None:
        """Record the current scan, and start a new one."""
        self._recorder.save(
            Scan(
                self._invoked,
                self._recorder.now(),
                self._client,
                self._begin,
                self.reached,
                tuple(self._items),
                cached=True,
                followed=True,
                streams=self._streams,
            )
        )
        self._begin, self._items = self.reached, []


# Rates and limits of one client's workload.


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadOptions:
    """Workload of one client. `*_gap_s` are means of exponentially distributed intervals."""

    appenders: int = 2
    """Number of concurrent appending tasks."""

    append_gap_s: float = 0.02
    read_gap_s: float = 0.05
    append_timeout_s: float = 4.0
    record_bytes_max: int = 300
    large_share: float = 0.01
    large_bytes_max: int = 150_000
    trim_clients: float = 0.4
    """Fraction of the clients that trim."""

    trim_share: float = 0.2
    """Probability that such a client trims at each opportunity."""

    trimmed_share: float = 1.0
    """Maximum fraction of the known log that a client trims. The rest stays for the final check."""

    first: int = 0
    """Lowest offset to use. Lower offsets belong to other users of an existing log."""

    fill_own_only: bool = False
    """Fill only offsets with this client's records, so that no other append is forced to retry."""

    to_tail_share: float = 0.0
    """Fraction of the scans that have no explicit end."""

    cancel_share: float = 0.0
    """Fraction of the operations that are cancelled while in progress."""

    cancel_s_max: float = 0.02
    """Maximum delay before such a cancellation."""

    catch_up_s: float = 0.0
    """Time limit for the follower to reach the last append. 0 disables this check."""

    visits: bool = False
    """Whether a client also opens extra connections and closes them with appends in flight."""

    streams: bool = False
    """Whether most records belong to `STREAMS`, which are read with and without a filter."""


MARKS = {
    State.DATA: Mark.DATA,
    State.JUNK: Mark.JUNK,
    State.TRIMMED: Mark.TRIMMED,
    State.LOST: Mark.LOST,
}

TIMEOUT_S = 5.0
_KNOWN_SHARE = 0.7


class RecordedLog:
    """Performs random operations of one client on a log, and records each with its result.

    Attributes:
        followed: Position that the unfiltered follower has reached.
    """

    def __init__(
        self,
        name: str,
        log: Log,
        recorder: Recorder,
        options: WorkloadOptions,
        rng: random.Random,
        known: list[Position],
        *,
        ordered: bool,
    ) -> None:
        """Wrap an open log.

        Args:
            name: Unique name of the client.
            log: The log to operate on.
            recorder: Records each operation.
            options: Rates and limits of the workload.
            rng: Generator for positions, sizes and timeouts.
            known: Positions of appended records, possibly trimmed since. Appends extend it.
            ordered: Whether the log guarantees that log order equals call order.
        """
        self.log = log
        self.known = known
        self._name = name
        self._recorder = recorder
        self._options = options
        self._rng = rng
        self._ordered = ordered
        self._numbers = 0
        self.followed: Place = (options.first, 0)

    async def append(self, count: int) -> None:
        """Append `count` records in one call."""
        keys, records = zip(*(self._new_record() for _ in range(count)), strict=True)
        labels = [labels_of(key) for key in keys] if self._options.streams else []
        timeouts = (self._options.append_timeout_s, self._rng.uniform(0.05, 1.0), 30.0)
        timeout = self._rng.choice(timeouts)
        places: list[Place | None] = [None] * count
        positions: list[Position] = []
        outcome = Outcome.APPENDED
        # A call that is cancelled or otherwise interrupted may still take effect later.
        ended = False
        invoked = self._recorder.now()
        try:
            if any(each.stream for each in labels):
                positions = await self._append_labelled(records, labels, timeout)
            elif count == 1 and self._numbers % 3 == 0:
                # Submit before draining, or a later call could overtake this one while it waits.
                submitted = self.log.submit(records[0], timeout=timeout)
                await self.log.drain()
                positions = [await submitted]
            elif count == 1:
                positions = [await self.log.append(records[0], timeout=timeout)]
            else:
                positions = list(await self.log.append_many(records, timeout=timeout))
            ended = True
        except NotAppendedError as error:
            positions, outcome, ended = list(error.appended), Outcome.NOT_APPENDED, True
        except AppendUnknownError as error:
            positions, outcome, ended = list(error.appended), Outcome.UNKNOWN, True
        except UsageError:
            # The log is closed. If the call had several entries, the first may be appended.
            outcome, ended = Outcome.UNKNOWN if count > 1 else Outcome.NOT_APPENDED, True
        finally:
            for index, position in enumerate(positions):
                places[index] = (position.offset, position.index)
            self.known += positions
            self._recorder.save(
                Append(
                    invoked,
                    self._recorder.now() if ended else None,
                    self._name,
                    keys,
                    tuple(places),
                    outcome if ended else Outcome.UNKNOWN,
                    # An append_many with several entries completes entry by entry, and has its own
                    # ordering rule. This flag only orders separate calls.
                    self._ordered,
                    tuple(map(len, chunks(records, ENTRY_BYTES_MAX))),
                    tuple(
                        (each.stream, slot_of(each.key) if each.key else None) for each in labels
                    ),
                )
            )

    async def _append_labelled(
        self, records: tuple[bytes, ...], labels: list[Labels], timeout_s: float
    ) -> list[Position]:
        if len(records) == 1:
            name, key, headers, time = labels[0]
            stream = self.log.stream(name)
            call = stream.append if self._numbers % 3 else stream.submit
            return [await call(records[0], key=key, headers=headers, time=time, timeout=timeout_s)]
        made: list[bytes | NewRecord] = [
            self.log.stream(name).record(data, key=key, headers=headers, time=time)
            if name
            else data
            for data, (name, key, headers, time) in zip(records, labels, strict=True)
        ]
        return await self.log.append_many(made, timeout=timeout_s)

    async def read_record(self) -> None:
        """Read one record. An index above 0 is used only where a record was appended."""
        await self._read(self._random_position())

    async def read_entry(self) -> None:
        """Read all records of an entry."""
        await self._read(self._random_position().offset)

    async def _read(self, place: Position | Offset) -> None:
        invoked = self._recorder.now()
        seen: Seen | None = None
        try:
            if isinstance(place, Position):
                seen = (key_of((await self.log.read(place, timeout=TIMEOUT_S)).data),)
            else:
                records = await self.log.read(place, timeout=TIMEOUT_S)
                seen = tuple(key_of(record.data) for record in records)
        except UnwrittenError:
            seen = Mark.UNWRITTEN
        except JunkError:
            seen = Mark.JUNK
        except TrimmedError:
            seen = Mark.TRIMMED
        except LostError:
            seen = Mark.LOST
        except UnavailableError:
            seen = None
        offset, index = (
            (place.offset, place.index) if isinstance(place, Position) else (place, None)
        )
        # The client caches entries, so the result may predate a trim.
        self._recorder.save(
            Read(invoked, self._recorder.now(), self._name, offset, seen, index, cached=True)
        )

    async def seek(self) -> None:
        """Seek to a random time, and read the entry found there.

        A seek consists of reads and depends on clocks, about which no rule guarantees anything, so
        it is not recorded itself. Any harm that it does (a hole filled too early, a value cached
        too long) shows up in the following read and in the other results.
        """
        time = self._recorder.now() * self._rng.random()
        with contextlib.suppress(UnavailableError):
            offset = await self.log.seek(time, timeout=TIMEOUT_S)
            if offset >= self._options.first:
                await self._read(offset)

    async def tail(self) -> None:
        """Query the tail, with or without linearizability."""
        await self._ask_tail(confirmed=self._rng.random() < 0.7)

    async def _ask_tail(self, *, confirmed: bool) -> Offset | None:
        invoked = self._recorder.now()
        offset: Offset | None = None
        with contextlib.suppress(UnavailableError):
            offset = await self.log.tail(linearizable=confirmed, timeout=TIMEOUT_S)
        self._recorder.save(Tail(invoked, self._recorder.now(), self._name, offset, confirmed))
        return offset

    def random_streams(self) -> tuple[str, ...]:
        """Draw a random set of streams for a reader."""
        return tuple(self._rng.sample(STREAMS, self._rng.choice((1, 1, 2, 3))))

    async def scan_streams(self) -> None:
        """Create the streams if necessary, and scan with a stream filter."""
        try:
            await create_streams(self.log)
        except UnavailableError:
            return
        await self.scan(self.random_streams())

    async def scan(self, streams: tuple[str, ...] = ()) -> None:
        """Scan a part of the log below the tail, between offsets or positions."""
        rng = self._rng
        first = max(self._options.first, self._random_position().offset - rng.randint(0, 200))
        last = first + rng.randint(1, 300)
        invoked = self._recorder.now()
        tail = await self._ask_tail(confirmed=True)
        if tail is None or first >= tail:
            return
        stop = min(last, tail)
        start: Position | Offset = Offset(first)
        end: Position | Offset = Offset(stop)
        begin: Place = (first, 0)
        claimed: Place = (stop, 0)
        to_tail = rng.random() < self._options.to_tail_share
        if to_tail:
            # The scan queries the tail itself, so it must return what existed at this time.
            invoked = self._recorder.now()
        elif stop - first > 1 and rng.random() < 0.3:
            start, end = Position(Offset(first), 1), Position(Offset(stop - 1), 1)
            begin, claimed = (first, 1), (stop - 1, 1)
        items: list[tuple[Place, str]] = []
        reached = begin
        on_lost: OnLost = "skip" if rng.random() < 0.7 else "raise"
        ended = False
        try:
            async for record in self._scan_records(
                start, None if to_tail else end, on_lost, streams
            ):
                place = (record.position.offset, record.position.index)
                items.append((place, name_of(record)))
                reached = (place[0], place[1] + 1)
            ended = True
            reached = reached if to_tail else claimed
            if to_tail and streams:
                # With a filter, the last record does not show how far the scan has read.
                reached, to_tail = max(reached, (tail, 0)), False
        except TrimmedError as error:
            if not items:
                begin = reached = (error.trim_mark, 0)
            self._record_trimmed(error, invoked)
        except (UnavailableError, LostError):
            pass  # the records returned so far are still recorded
        self._record_scan(
            invoked, begin, reached, items, to_tail=to_tail and ended, streams=streams
        )

    def _record_trimmed(self, error: TrimmedError, invoked: float) -> None:
        """Record that a scan ended because offsets below the trim mark were trimmed."""
        ended = self._recorder.now()
        self._recorder.save(
            Read(invoked, ended, self._name, error.trim_mark - 1, Mark.TRIMMED, cached=True)
        )

    async def scan_all(self) -> None:
        """Scan from the earliest offset to the tail."""
        invoked = self._recorder.now()
        items: list[tuple[Place, str]] = []
        ended = False
        try:
            async for record in self._scan_records(EARLIEST, None, "skip"):
                place = (record.position.offset, record.position.index)
                items.append((place, name_of(record)))
            ended = True
        except TrimmedError as error:
            self._record_trimmed(error, invoked)
        except UnavailableError:
            pass  # the records returned so far are still recorded
        if items:
            (offset, index), _key = items[-1]
            self._record_scan(invoked, items[0][0], (offset, index + 1), items, to_tail=ended)

    async def fill(self) -> None:
        """Fill an offset that is, or should be, already written."""
        offset = self._offset_to_fill()
        if offset is None:
            return
        invoked = self._recorder.now()
        seen: Seen | None = None
        ended = False
        try:
            # UsageError means that the offset is at or above the tail.
            with contextlib.suppress(UnavailableError, UsageError):
                seen = MARKS.get(await self.log.fill(offset, timeout=TIMEOUT_S), Mark.UNWRITTEN)
            ended = True
        finally:
            completed = self._recorder.now() if ended else None
            self._recorder.save(Fill(invoked, completed, self._name, offset, seen))
        if seen is Mark.DATA:
            await self._read(offset)

    def _offset_to_fill(self) -> Offset | None:
        if self._options.fill_own_only:
            return self._rng.choice(self.known).offset if self.known else None
        return Offset(
            max(self._options.first, self._random_position().offset - self._rng.randint(0, 5))
        )

    async def trim(self) -> None:
        """Trim a random prefix of the log, with probability `trim_share`."""
        options = self._options
        if self._rng.random() >= options.trim_share:
            return
        above = self._random_position().offset - options.first - self._rng.randint(0, 100)
        mark = options.first + int(max(0, above) * options.trimmed_share)
        # Stay at or below the tail, because a higher mark is refused.
        mark = min(mark, self.known[-1].offset + 1 if self.known else options.first)
        invoked = self._recorder.now()
        reached: int | None = None
        ended = False
        try:
            with contextlib.suppress(UnavailableError):
                reached = await self.log.trim(Offset(mark), timeout=TIMEOUT_S)
            ended = True
        finally:
            completed = self._recorder.now() if ended else None
            self._recorder.save(Trim(invoked, completed, self._name, mark, reached))

    async def follow(self, start: Offset | None, streams: tuple[str, ...] = ()) -> Offset | None:
        """Follow from `start` (None: the tail) until an error, and return where to resume."""
        # The start of a follow from the tail is known only from its first record.
        followed = (
            None
            if start is None
            else FollowRecorder(self._recorder, self._name, start, None, streams)
        )
        invoked = self._recorder.now()
        try:
            async for record in self._follow_records(LATEST if start is None else start, streams):
                if followed is None:
                    begin = record.position.offset
                    followed = FollowRecorder(self._recorder, self._name, begin, invoked, streams)
                followed.add(record)
                if not streams:
                    self.followed = max(self.followed, followed.reached)
        except TrimmedError as error:
            if followed is not None:
                followed.trimmed(error)
            # Records that were trimmed before the follower reached them are never delivered.
            self.followed = max(self.followed, (error.trim_mark, 0))
            return max(error.trim_mark, Offset((start or 0) + 1))
        except UnavailableError:
            pass  # the next follow resumes where this one stopped
        finally:
            if followed is not None:
                followed.end()
        if followed is None or not followed.reached[1]:
            return start
        return Offset(followed.reached[0] + 1)

    def _new_record(self) -> tuple[str, bytes]:
        rng, options = self._rng, self._options
        self._numbers += 1
        large = rng.random() < options.large_share
        length = rng.randrange(options.large_bytes_max if large else options.record_bytes_max)
        return make_record(self._name, self._numbers, length)

    def _random_position(self) -> Position:
        if self.known and self._rng.random() < _KNOWN_SHARE:
            return self._rng.choice(self.known)
        first = self._options.first
        top = self.known[-1].offset if self.known else first
        return Position(Offset(max(first, top + self._rng.randint(-50, 20))), 0)

    def _record_scan(
        self,
        invoked: float,
        begin: Place,
        reached: Place,
        items: list[tuple[Place, str]],
        *,
        to_tail: bool,
        streams: tuple[str, ...] = (),
    ) -> None:
        self._recorder.save(
            Scan(
                invoked,
                self._recorder.now(),
                self._name,
                begin,
                reached,
                tuple(items),
                cached=True,
                to_tail=to_tail,
                streams=streams,
            )
        )

    async def _scan_records(
        self,
        start: LogPlace | Edge,
        end: LogPlace | None,
        on_lost: OnLost,
        streams: tuple[str, ...] = (),
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Scan with a randomly chosen API: by records or by batches."""
        if streams:
            async with contextlib.aclosing(
                self.log.scan(start, end, streams=streams, on_lost=on_lost, timeout=TIMEOUT_S)
            ) as filtered:
                async for each in filtered:
                    yield each
            return
        if self._rng.random() < 0.5:
            async with contextlib.aclosing(
                self.log.scan(start, end, on_lost=on_lost, timeout=TIMEOUT_S)
            ) as records:
                async for record in records:
                    yield record
            return
        async with contextlib.aclosing(
            self.log.scan_batches(start, end, on_lost=on_lost, timeout=TIMEOUT_S)
        ) as batches:
            async for batch in batches:
                for record in batch:
                    yield record

    async def _follow_records(
        self, start: LogPlace | Edge, streams: tuple[str, ...]
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Follow with a randomly chosen API: by records or by batches."""
        if streams:
            await create_streams(self.log)
            async with contextlib.aclosing(
                self.log.follow(start, streams=streams, on_lost="skip")
            ) as filtered:
                async for each in filtered:
                    yield each
            return
        if self._rng.random() < 0.5:
            async with contextlib.aclosing(self.log.follow(start, on_lost="skip")) as records:
                async for record in records:
                    yield record
            return
        async with contextlib.aclosing(self.log.follow_batches(start, on_lost="skip")) as batches:
            async for batch in batches:
                for record in batch:
                    yield record


Step = Callable[[], Coroutine[object, object, None]]


class FollowerStalledError(Exception):
    """A follower did not reach an acknowledged record within the time limit."""


class Workload:
    """Runs one client's tasks: appenders, a reader, followers and short-lived connections."""

    def __init__(
        self,
        name: str,
        open_log: Callable[[], Awaitable[Log]],
        recorder: Recorder,
        options: WorkloadOptions,
        seed: int,
        *,
        ordered: bool,
    ) -> None:
        self._name = name
        self._open_log = open_log
        self._recorder = recorder
        self._options = options
        self._rng = random.Random(f"workload-{seed}-{name}")  # noqa: S311
        self._ordered = ordered
        self._known: list[Position] = []
        self._visits = 0
        self._stopping = asyncio.Event()

    async def run(self) -> None:
        """Open the log, then do every kind of operation until `end` is called."""
        log = await self._open_with_retry()
        if log is None:
            return
        recorded = self._recorded(self._name, log)
        working = [self._append_loop(recorded) for _ in range(self._options.appenders)]
        working.append(self._read_loop(recorded))
        if self._options.visits:
            working.append(self._visit_loop())
        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(step, name=f"{self._name}.{number}")
            for number, step in enumerate(working)
        ]
        followers = [
            loop.create_task(self._follow_loop(recorded, streams), name=f"{self._name}.follow")
            for streams in ([(), recorded.random_streams()] if self._options.streams else [()])
        ]
        await self._stopping.wait()
        await asyncio.gather(*tasks)
        if self._options.catch_up_s and self._known:
            await self._catch_up(recorded, max(self._known))
        for follower in followers:
            follower.cancel()
            await asyncio.wait({follower})
            if not follower.cancelled():
                # A follower never ends by itself, so raise the error that ended it.
                follower.result()
        await log.close()

    def end(self) -> None:
        """Make `run` return once the operations in progress have finished."""
        self._stopping.set()

    async def _catch_up(self, recorded: RecordedLog, last: Position) -> None:
        """Wait until the follower has delivered the record at `last`."""
        try:
            async with asyncio.timeout(self._options.catch_up_s):
                while recorded.followed <= (last.offset, last.index):  # noqa: ASYNC110 - once a run
                    await asyncio.sleep(0.02)
        except TimeoutError:
            raise FollowerStalledError(
                f"{self._name}: a follower had not reached {last} "
                f"{self._options.catch_up_s:g} s after the last append"
            ) from None

    async def _open_with_retry(self) -> Log | None:
        """Open the log, retrying while it is unavailable. Return None if stopped first."""
        while not self._stopping.is_set():
            try:
                return await self._open_log()
            except UnavailableError:
                continue
        return None

    def _recorded(self, name: str, log: Log) -> RecordedLog:
        return RecordedLog(
            name,
            log,
            self._recorder,
            self._options,
            self._rng,
            self._known,
            ordered=self._ordered,
        )

    async def _append_loop(self, recorded: RecordedLog) -> None:
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / self._options.append_gap_s))
            count = 1 if self._rng.random() < 0.8 else self._rng.randint(1, 6)
            await self._run_operation(partial(recorded.append, count))

    async def _read_loop(self, recorded: RecordedLog) -> None:
        choices: list[Step] = [recorded.read_record] * 3 + [recorded.tail] * 2
        choices += [recorded.read_entry, recorded.scan, recorded.fill, recorded.seek]
        if self._options.streams:
            choices += [recorded.scan_streams] * 2
        if self._rng.random() < self._options.trim_clients:
            choices.append(recorded.trim)
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / self._options.read_gap_s))
            step = self._rng.choice(choices)
            # An existing log may hold a huge amount of other users' data.
            if not self._options.first and self._rng.random() < _SCAN_ALL_SHARE:
                step = recorded.scan_all
            await self._run_operation(step)

    async def _run_operation(self, step: Step) -> None:
        """Run one operation, and sometimes cancel it while it is in progress."""
        if self._rng.random() >= self._options.cancel_share:
            await step()
            return
        task = asyncio.get_running_loop().create_task(step(), name=f"{self._name}.cancelled")
        await asyncio.wait({task}, timeout=self._rng.uniform(0, self._options.cancel_s_max))
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error

    async def _follow_loop(self, recorded: RecordedLog, streams: tuple[str, ...]) -> None:
        """Follow until cancelled, restarting at the trim mark if a trim overtakes the follower."""
        first = Offset(self._options.first)
        # A follower that must reach the last append has to start before it.
        latest = not self._options.catch_up_s and self._rng.random() < 0.2
        start = None if latest else first
        # A follower that must catch up continues until it is cancelled.
        while self._options.catch_up_s or not self._stopping.is_set():
            start = await recorded.follow(start, streams)

    async def _visit_loop(self) -> None:
        """Repeatedly open a new connection, append, and close it with the appends in flight."""
        while not self._stopping.is_set():
            await asyncio.sleep(self._rng.expovariate(1 / _VISIT_GAP_S))
            try:
                log = await self._open_log()
            except UnavailableError:
                continue
            self._visits += 1
            recorded = self._recorded(f"{self._name}.v{self._visits}", log)
            loop = asyncio.get_running_loop()
            appends = [
                loop.create_task(recorded.append(self._rng.randint(1, 3)))
                for _ in range(self._rng.randint(1, 4))
            ]
            await asyncio.sleep(self._rng.choice((0.0, 0.001, 0.02)))
            # Appends that are not resolved in time raise an error where they are awaited.
            await log.close(timeout=self._rng.choice((0.01, 0.5, 3.0)))
            await asyncio.gather(*appends)


_SCAN_ALL_SHARE = 0.01
_VISIT_GAP_S = 1.0


_BEGIN = Offset(0)

INSPECTED_OFFSETS = 1024
INSPECT_BUDGET_S = 5.0
_BUSY_MAX = 100
_BUSY_S = 0.05


class FinalLogError(Exception):
    """The final read of the log, or the content of a unit, is inconsistent."""


async def read_final_log(log: Log, start: Offset = _BEGIN) -> FinalLog:
    """Scan the whole log. Every operation of the history must have ended.

    Args:
        log: The log to scan. Other users may keep appending to it.
        start: First offset to scan.

    Raises:
        FinalLogError: The log's replies contradict each other.
    """
    tail = await log.tail()
    trim_mark = _BEGIN
    while True:
        entries: dict[int, list[str]] = {}
        lost: list[tuple[int, int]] = []
        try:
            await _scan(log, max(start, trim_mark), tail, entries, lost)
        except TrimmedError as error:
            if error.trim_mark <= trim_mark:
                raise FinalLogError(
                    f"offset {error.offset} is trimmed, but the trim mark has not advanced"
                ) from error
            trim_mark = error.trim_mark
            continue
        break
    lost_offsets = {offset for start, end in lost for offset in range(start, end)}
    junk = frozenset(
        offset
        for offset in range(max(start, trim_mark), tail)
        if offset not in entries and offset not in lost_offsets
    )
    return FinalLog(
        entries={offset: tuple(keys) for offset, keys in entries.items()},
        tail=tail,
        junk=junk,
        trimmed_below=trim_mark,
        lost=tuple(lost),
        start=start,
    )


async def _scan(
    log: Log,
    start: Offset,
    tail: Offset,
    entries: dict[int, list[str]],
    lost: list[tuple[int, int]],
) -> None:
    """Read `[start, tail)` into `entries`, and add lost offsets to `lost`."""
    while start < tail:
        try:
            async for record in log.scan(start, tail):
                entries.setdefault(record.position.offset, []).append(key_of(record.data))
        except LostError as error:
            lost.append((error.offset, error.offset + 1))
            start = Offset(error.offset + 1)
            continue
        return


async def compare_units(driver: Driver, layout: Layout, final: FinalLog) -> None:
    """Check that each unit durably stores data or junk exactly where the final log has it.

    Raises:
        FinalLogError: A unit differs or does not answer.
    """
    lost = {offset for start, end in final.lost for offset in range(start, end)}
    for unit in layout.units:
        stored = await _inspect(driver, unit.address, final)
        for segment in layout.segments:
            end = final.tail if segment.end is None else min(segment.end, final.tail)
            for offset in range(max(segment.start, final.trimmed_below), end):
                if offset in lost or unit.id not in segment.chain_of(Offset(offset)):
                    continue
                state = stored[offset].state if offset in stored else State.EMPTY
                wanted = State.JUNK if offset in final.junk else State.DATA
                if state is not wanted:
                    raise FinalLogError(
                        f"unit {unit.id} has {state.name} at {offset}, not {wanted.name}"
                    )


async def _inspect(driver: Driver, address: Address, final: FinalLog) -> dict[int, InspectedOffset]:
    stored: dict[int, InspectedOffset] = {}
    at = final.trimmed_below
    while at < final.tail:
        end = Offset(min(at + INSPECTED_OFFSETS, final.tail))
        reply = await _inspect_part(driver, address, Offset(at), end)
        stored |= {each.offset: each for each in reply.offsets if not each.tentative}
        at = reply.end
    return stored


async def _inspect_part(driver: Driver, address: Address, start: Offset, end: Offset) -> Inspected:
    for _ in range(_BUSY_MAX):
        request = Inspect(driver.new_request(), start, end)
        try:
            reply = await driver.ask(address, request, INSPECT_BUDGET_S)
        except UnansweredError as error:
            raise FinalLogError(f"the unit at {address} did not report its content") from error
        if isinstance(reply, Inspected):
            return reply
        if not isinstance(reply, Refused) or reply.reason is not Reason.BUSY:
            raise FinalLogError(f"the unit at {address} did not report its content: {reply}")
        await driver.sleep(_BUSY_S)
    raise FinalLogError(f"the unit at {address} is still busy after {_BUSY_MAX} attempts")
