"""Performs single log operations with random arguments, and records their results.

The whole log is read raw, because the checker takes an offset without records for junk.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncGenerator, Coroutine, Iterable

from corfu.client.appends.packing import Submitted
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
from corfu.formats.labels import NewRecord, slot_of
from corfu.log import EARLIEST, LATEST, Edge, Log, OnLost
from corfu.log import Place as LogPlace
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import (
    Append,
    Fill,
    Mark,
    Outcome,
    Place,
    Read,
    Seen,
    Tail,
    Trim,
)
from corfu.types import Offset, Position, Record, State

from .options import WorkloadOptions
from .recorder import FollowRecorder, Recorder, ScanRecorder
from .records import STREAMS, TIMEOUT_S, Labels, create_streams, key_of, labels_of, make_record

MARKS = {
    State.DATA: Mark.DATA,
    State.JUNK: Mark.JUNK,
    State.TRIMMED: Mark.TRIMMED,
    State.LOST: Mark.LOST,
}
_KNOWN_SHARE = 0.7
_SHORT_TIMEOUT_SHARE = 0.05

_CALL_BYTES_MAX = 1_000_000
"""A call must fit in one entry, because a raw read does not join a large append."""

_Records = AsyncGenerator[Record | StreamRecord, None]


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
            ordered: Whether the log keeps the order of calls across streams too.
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
        length_max = _CALL_BYTES_MAX // count
        made = [self._new_record(min(self._random_length(), length_max)) for _ in range(count)]
        timeouts = (self._options.append_timeout_s, self._rng.uniform(0.05, 1.0), 30.0)
        await self._append(made, self._rng.choice(timeouts), submits=self._numbers % 3 == 0)

    async def submit(self) -> None:
        """Submit one record of a burst. Most have a timeout that outlasts a failover."""
        rng = self._rng
        made = self._new_record(rng.randrange(self._options.burst_record_bytes_max))
        timeout = rng.uniform(0.001, 0.5) if rng.random() < _SHORT_TIMEOUT_SHARE else 30.0
        await self._append([made], timeout, submits=True)

    async def _append(
        self, made: list[tuple[str, bytes]], timeout_s: float, *, submits: bool
    ) -> None:
        """Make one call. With `submits`, a single record is passed to `submit`."""
        count, (keys, records) = len(made), zip(*made, strict=True)
        labels = [labels_of(key) for key in keys] if self._options.streams else []
        places: list[Place | None] = [None] * count
        positions: list[Position] = []
        outcome = Outcome.APPENDED
        # A call that is cancelled or otherwise interrupted may still take effect later.
        ended = False
        invoked = self._recorder.now()
        try:
            if any(each.stream for each in labels):
                positions = await self._append_labelled(records, labels, timeout_s, submits=submits)
            elif count == 1 and submits:
                positions = [await self._submit(records[0], timeout_s)]
            elif count == 1:
                positions = [await self.log.append(records[0], timeout=timeout_s)]
            else:
                positions = list(await self.log.append_many(records, timeout=timeout_s))
            ended = True
        except (NotAppendedError, UsageError):
            # A UsageError means that the log is closed.
            outcome, ended = Outcome.NOT_APPENDED, True
        except AppendUnknownError:
            outcome, ended = Outcome.UNKNOWN, True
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
                    self._ordered,
                    (count,),
                    tuple(
                        (each.stream, slot_of(each.key) if each.key else None) for each in labels
                    ),
                    stream_ordered=True,
                )
            )

    async def _submit(self, record: bytes, timeout_s: float) -> Position:
        # Submit before draining, or a later call could overtake this one while it waits.
        submitted = observed(self.log.submit(record, timeout=timeout_s))
        await self.log.drain()
        return await submitted

    async def _append_labelled(
        self, records: tuple[bytes, ...], labels: list[Labels], timeout_s: float, *, submits: bool
    ) -> list[Position]:
        if len(records) == 1:
            name, key, headers, time = labels[0]
            stream = self.log.stream(name)
            call = stream.submit if submits else stream.append
            result = call(records[0], key=key, headers=headers, time=time, timeout=timeout_s)
            return [await (result if isinstance(result, Coroutine) else observed(result))]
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
                seen = (key_of((await self.log.read(place, raw=True, timeout=TIMEOUT_S)).data),)
            else:
                records = await self.log.read(place, raw=True, timeout=TIMEOUT_S)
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
        scanned = ScanRecorder(self._recorder, self._name, begin, invoked, streams)
        on_lost: OnLost = "skip" if rng.random() < 0.7 else "raise"
        ended = False
        try:
            async for record in self._scan_records(
                start, None if to_tail else end, on_lost, streams
            ):
                scanned.add(record)
            ended = True
            if not to_tail:
                scanned.reached = claimed
            elif streams:
                # With a filter, the last record does not show how far the scan has read.
                scanned.reached, to_tail = max(scanned.reached, (tail, 0)), False
        except TrimmedError as error:
            if not scanned.items:
                scanned.begin = scanned.reached = (error.trim_mark, 0)
            scanned.trimmed(error)
        except (UnavailableError, LostError):
            pass  # the records returned so far are still recorded
        scanned.end(to_tail=to_tail and ended)

    async def scan_all(self) -> None:
        """Scan from the earliest offset to the tail."""
        scanned = ScanRecorder(self._recorder, self._name, (0, 0), self._recorder.now())
        ended = False
        try:
            async for record in self._scan_records(EARLIEST, None, "skip"):
                scanned.add(record)
            ended = True
        except TrimmedError as error:
            scanned.trimmed(error)
        except UnavailableError:
            pass  # the records returned so far are still recorded
        if scanned.items:
            # The earliest offset is known only from the first record.
            scanned.begin, _ = scanned.items[0]
            scanned.end(to_tail=ended)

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
            records = await self._follow_records(LATEST if start is None else start, streams)
            async for record in records:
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

    def _random_length(self) -> int:
        rng, options = self._rng, self._options
        large = rng.random() < options.large_share
        return rng.randrange(options.large_bytes_max if large else options.record_bytes_max)

    def _new_record(self, length: int) -> tuple[str, bytes]:
        self._numbers += 1
        return make_record(self._name, self._numbers, length)

    def _random_position(self) -> Position:
        if self.known and self._rng.random() < _KNOWN_SHARE:
            return self._rng.choice(self.known)
        first = self._options.first
        top = self.known[-1].offset if self.known else first
        return Position(Offset(max(first, top + self._rng.randint(-50, 20))), 0)

    def _scan_records(
        self,
        start: LogPlace | Edge,
        end: LogPlace | None,
        on_lost: OnLost,
        streams: tuple[str, ...] = (),
    ) -> _Records:
        """Scan with a randomly chosen API: by records or by batches."""
        if streams:
            return self.log.scan(start, end, streams=streams, on_lost=on_lost, timeout=TIMEOUT_S)
        if self._rng.random() < 0.5:
            return self.log.scan(start, end, on_lost=on_lost, raw=True, timeout=TIMEOUT_S)
        return _records_of(
            self.log.scan_batches(start, end, on_lost=on_lost, raw=True, timeout=TIMEOUT_S)
        )

    async def _follow_records(self, start: LogPlace | Edge, streams: tuple[str, ...]) -> _Records:
        """Follow with a randomly chosen API: by records or by batches."""
        if streams:
            await create_streams(self.log)
            return self.log.follow(start, streams=streams, on_lost="skip")
        if self._rng.random() < 0.5:
            return self.log.follow(start, on_lost="skip", raw=True)
        return _records_of(self.log.follow_batches(start, on_lost="skip", raw=True))


async def _records_of(batches: AsyncGenerator[Iterable[Record], None]) -> _Records:
    async with contextlib.aclosing(batches):
        async for batch in batches:
            for record in batch:
                yield record


def observed(submitted: Submitted) -> Submitted:
    """Keep `close` from raising a record's failure if the wait for it is cancelled."""
    submitted.add_done_callback(lambda done: done.exception())
    return submitted
