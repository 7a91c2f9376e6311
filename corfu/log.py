"""The log as users see it: one API for a cluster's client and for the embedded log.

What is common stands here: checking arguments, cutting calls into entries, turning what offsets
hold into records and errors. What differs, a `Backend` provides.
"""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from copy import copy
from datetime import datetime
from types import TracebackType
from typing import Self, TypeVar, assert_never, overload

from corfu.backend import Backend, Edges
from corfu.client.chain_reader import Value
from corfu.client.directory import checked_name
from corfu.client.packing import AnyRecord, Submitted, chunks
from corfu.config import ENTRY_BYTES_MAX
from corfu.entry import ENTRY_HEAD_BYTES
from corfu.entry_ids import ClientId
from corfu.errors import (
    AppendError,
    CorfuError,
    JunkError,
    LostError,
    MissingCodecError,
    OldReplicaError,
    TrimmedError,
    UnavailableError,
    UnwrittenError,
    UsageError,
)
from corfu.filters import ALL_SLOTS, Filter, slot_bits
from corfu.labels import NewRecord
from corfu.member import GroupOptions, Member, OnSlots
from corfu.places import (
    EARLIEST,
    LATEST,
    Edge,
    OnLost,
    Place,
    begin_of,
    check_on_lost,
    check_start,
    checked_offset,
    checked_record,
    checked_records,
    checked_timeout,
    end_of,
    offset_of,
    time_us,
    trim_end,
)
from corfu.read_batch import Batch, EntrySlice
from corfu.seek import ReadRange, seek_time
from corfu.stats import AppendStats, LogStats, ThroughputCounter, stats_of
from corfu.stream_records import RecordSelector, StreamBatch, record_in_batch
from corfu.streams import Stream, StreamRecord, checked_streams
from corfu.types import Offset, Position, Record, State, StreamId

T = TypeVar("T")

OTHER_LOOP = (
    "this log was opened in another event loop: open one in each (each asyncio.run() makes a new "
    "one), or use corfu.sync"
)
"""Its socket and its timers are the other loop's: a call would wait for ever."""

_TRIM_MARK_WAIT_S = 1.0
"""How long the newest trim mark is waited for, where nothing else of the sequencer's is wanted."""


class Log:
    """A shared log: append records, read them back in one order, for everybody the same.

    Every method may raise `UsageError` (a bad argument, a closed log, another process after a
    fork, another event loop than the one it was opened in) and `UnavailableError` (no answer
    before `timeout` seconds; None: the default). Made by `corfu.connect` or `corfu.local`; leave
    it with `async with` or `close()`.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        client_id: ClientId,
        now: Callable[[], float],
        timeout_s: float,
        close_s: float,
        pid: Callable[[], int],
        here: Callable[[], bool],
    ) -> None:
        """Make an open log; its two kinds do.

        Args:
            backend: What is particular to the kind of log.
            client_id: Names this opened log.
            now: The clock of its deadlines.
            timeout_s: What a call may take that names no timeout.
            close_s: The same for `close`.
            pid: The id of the process that runs this: a copy made by fork shares the socket, or
                the folder, with the one that opened the log, so it is refused.
            here: Whether the caller runs in the event loop of the log.
        """
        self._backend = backend
        self._client_id = client_id
        self._now = now
        self._opened = 0.0
        """When it was, by that clock: set by who opens it."""
        self._read = ThroughputCounter()
        self._timeout_s = timeout_s
        self._close_s = close_s
        self._pid = pid
        self._own_pid = pid()
        self._in_own_loop = here
        self._streams: dict[str, Stream] = {}
        self._members: list[Member] = []
        self._closed = False
        self._fatal_error: CorfuError | None = None
        """What every call raises from now on, if something else than `close` has ended the log."""

    def stream(self, name: str) -> Stream:
        """Return a named part of the log, to append to and to read. Nobody is asked yet.

        A name has 1 to 249 letters, digits, dots, underscores and hyphens.
        """
        self._check()
        if not isinstance(name, str) or name not in self._streams:
            self._streams[name] = self._new_stream(checked_name(name))
        return self._streams[name]

    def _new_stream(self, name: str) -> Stream:
        return Stream(self, name)

    async def append(self, data: bytes, *, timeout: float | None = None) -> Position:
        """Append one record; return its position once it is durable on every unit of its chain.

        Cancelling ends the waiting, not always the append: a record that has not been packed
        into an entry yet is taken out, another one may still be appended.

        Raises:
            NotAppendedError: It is certainly not in the log and never will be.
            AppendUnknownError: It may be in the log: time was over before its fate was known.
        """
        records = (checked_record(data),)
        return (await self._backend.append(records, self._deadline(timeout)))[0]

    async def append_many(
        self, records: Sequence[bytes | NewRecord], *, timeout: float | None = None
    ) -> list[Position]:
        """Append records in order; all or none of them, if they fit one entry (1 MiB).

        More than that go entry by entry, in order: an error then carries in `appended` the
        positions of the records before the entry that failed.

        A record is data, or what `Stream.record` returns; an entry holds 64 KB of their keys and
        headers. Records of several streams are always appended all or none: if they do not fit
        one entry, that is a UsageError.

        Raises:
            NotAppendedError: The rest is certainly not in the log.
            AppendUnknownError: The records of one entry may be in the log, later ones are not.
        """
        deadline = self._deadline(timeout)
        # All are checked before the first is packed: a bad one fails the call, nobody else.
        return await self._append_all(checked_records(records), deadline)

    async def _append_all(self, records: tuple[AnyRecord, ...], deadline: float) -> list[Position]:
        parts = chunks(records, ENTRY_BYTES_MAX)
        if len(parts) > 1 and len({getattr(each, "stream", None) for each in records}) > 1:
            raise UsageError(
                f"records of several streams go into one entry, and only {len(parts[0]):,} of "
                f"these {len(records):,} fit one (1 MiB; 64 KB of keys and headers): append fewer"
            )
        appended: list[Position] = []
        for part in parts:
            try:
                appended += await self._backend.append(part, deadline)
            except AppendError as error:
                error.appended = tuple(appended)
                raise
        return appended

    def submit(self, data: bytes, *, timeout: float | None = None) -> Submitted:
        """Queue one record to be appended and return at once: the cheapest way to append many.

        Await what is returned, now or later, for the record's position; it raises what `append`
        raises. Log order is the order of the calls, as far as nothing fails. Nothing bounds what
        is queued but `drain`:

            for record in records:
                submitted.append(log.submit(record))
                await log.drain()
        """
        deadline = self._deadline(timeout)
        return self._backend.submit(checked_record(data), deadline)

    async def drain(self) -> None:
        """Wait while too many bytes of records have no verdict yet (`queue_bytes_max`).

        It also lets full entries leave, which otherwise happens when the program next waits: a
        long run of `submit` without it keeps the cluster idle.
        """
        self._enter()
        await self._backend.drain()

    @overload
    async def read(self, place: Position, *, timeout: float | None = None) -> Record: ...

    @overload
    async def read(self, place: int, *, timeout: float | None = None) -> tuple[Record, ...]: ...

    async def read(
        self, place: Place, *, timeout: float | None = None
    ) -> Record | tuple[Record, ...]:
        """Return the record at a position, or all records of the entry at an offset.

        Of an entry from Kafka's producers those are its batches, unopened. The positions that
        readers of streams see give the records inside them.

        Raises:
            UnwrittenError: Nothing is there, by a tail confirmed after the call began; or the
                entry has no such record.
            JunkError: The offset was filled.
            TrimmedError: The offset was trimmed.
            LostError: No sound copy of it is left.
            MissingCodecError: It is compressed, and a library or dictionary for that is missing.
        """
        offset = offset_of(place)
        value = await self._read_value(offset, self._deadline(timeout))
        self._require_data(value)
        if not isinstance(place, Position):
            batch = Batch([_slice_from(0, value)])
            self._count_read(batch)
            return tuple(batch)
        if place.index < len(value.records):
            data = value.records[place.index]
        elif (inner := record_in_batch(value, place.index)) is not None:
            data = inner.data or b""
        else:
            raise UnwrittenError(offset, f"its entry has {len(value.records)} records")
        self._read.add(self._now(), 1, 1, len(data))
        return Record(place, data, time=value.timestamp_us / 1e6)

    @overload
    def scan(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> AsyncGenerator[Record, None]: ...

    @overload
    def scan(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> AsyncGenerator[StreamRecord, None]: ...

    def scan(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Iterate over the records in `[start, end)`, in order; junk is stepped over.

        Ends at `end` or at the tail confirmed when the scan began, whichever comes first. While no
        majority of the sequencer can confirm it, what units hold can be read all the same:
        `scan(start, await log.tail(linearizable=False))`. Where a whole chain does not answer, the
        records before its first one come, then UnavailableError.

        Args:
            start: Where to begin.
            end: Where to stop; None or LATEST: at the tail.
            streams: Names: only the records of these, each as a `StreamRecord`. None: all records
                of the log, each as a `Record`.
            on_lost: "skip" steps over offsets of which no sound copy is left.
            timeout: Seconds that the next records may take each time.

        Raises:
            UnknownStreamError: One of the streams was never created.
            TrimmedError: A record of the range was trimmed before it was read (what EARLIEST
                never saw does not count).
            UnwrittenError: `start` is above the tail, and no place to stop is given: it is of
                another log, or of one that is made anew.
            LostError: No sound copy of an offset is left, and `on_lost` is "raise".
            MissingCodecError: An entry is compressed, and a library or dictionary for that is
                missing.
        """
        if streams is None:
            return _one_by_one(self.scan_batches(start, end, on_lost=on_lost, timeout=timeout))
        return _one_by_one(
            self.scan_batches(start, end, streams=streams, on_lost=on_lost, timeout=timeout)
        )

    @overload
    def scan_batches(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> AsyncGenerator[Batch, None]: ...

    @overload
    def scan_batches(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        timeout: float | None = ...,
    ) -> AsyncGenerator[list[StreamRecord], None]: ...

    def scan_batches(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[Batch | list[StreamRecord], None]:
        """Like `scan`, in batches of the records that came together: less work for each."""
        self._check()
        check_start(start)
        if end is not None:
            check_start(end)
        check_on_lost(on_lost)
        timeout_s = self._timeout_seconds(timeout)
        if streams is None:
            return self._scan(start, end, on_lost, timeout_s)
        names = checked_streams(streams)
        return _with_records(
            self._read_streams(names, start, end, follow=False, on_lost=on_lost, timeout=timeout_s)
        )

    @overload
    def follow(
        self, start: Place | Edge = ..., *, streams: None = None, on_lost: OnLost = ...
    ) -> AsyncGenerator[Record, None]: ...

    @overload
    def follow(
        self, start: Place | Edge = ..., *, streams: Iterable[str], on_lost: OnLost = ...
    ) -> AsyncGenerator[StreamRecord, None]: ...

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Iterate over the records from `start` on, in order, waiting for new ones, for ever.

        Ends when it is cancelled, or with UsageError when the log is closed. While the cluster
        cannot be reached it waits. Errors are those of `scan`, and UnwrittenError if `start` is
        above the tail: what is appended below it would be missed.
        """
        return _one_by_one(self.follow_batches(start, streams=streams, on_lost=on_lost))

    @overload
    def follow_batches(
        self, start: Place | Edge = ..., *, streams: None = None, on_lost: OnLost = ...
    ) -> AsyncGenerator[Batch, None]: ...

    @overload
    def follow_batches(
        self, start: Place | Edge = ..., *, streams: Iterable[str], on_lost: OnLost = ...
    ) -> AsyncGenerator[list[StreamRecord], None]: ...

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
    ) -> AsyncGenerator[Batch | list[StreamRecord], None]:
        """Like `follow`, in batches of the records that came together."""
        self._check()
        check_start(start)
        check_on_lost(on_lost)
        if streams is None:
            return self._follow(start, on_lost)
        names = checked_streams(streams)
        return _with_records(self._read_streams(names, start, follow=True, on_lost=on_lost))

    def group(
        self,
        group: str,
        *,
        streams: Iterable[str],
        start: Place | Edge | datetime = EARLIEST,
        on_slots: OnSlots | None = None,
        on_lost: OnLost = "raise",
        on_trimmed: OnLost = "raise",
        name: str | None = None,
    ) -> Member:
        """Return a member of a group: readers that share streams, and whose cursors are kept.

            async with log.group("mailer", streams=["orders"]) as member:
                async for record in member:
                    ...

        Each key is with one member at a time, in log order. After a crash the records since the
        last stored cursor come again; after a clean stop or a change of hands none does.

        Args:
            group: Its name. The first member makes it.
            streams: What it reads. They must exist, and every member must name the same.
            start: Where it begins, if this member makes it.
            on_slots: Called as `on_slots(gained, lost)`: before the first record of a gained slot,
                and after the last of a lost one. Unless the lease ran out, no other member has a
                lost slot before the call returns. One that begins anew, as by a reset, may be in
                both: drop the lost first.
            on_lost: "skip" steps over offsets of which no sound copy is left.
            on_trimmed: "skip" steps over what was trimmed before the group had read it.
            name: What `corfu group show` calls this member; by default its host and process.

        Raises:
            UsageError: The log is embedded; or, on entering, the group reads other streams.
        """
        self._check()
        if not isinstance(start, datetime):
            check_start(start)
        check_on_lost(on_lost)
        if on_trimmed not in ("raise", "skip"):
            raise UsageError(f'on_trimmed is "raise" or "skip", not {on_trimmed!r}')
        if on_slots is not None and not callable(on_slots):
            raise UsageError(f"on_slots is a function, not {type(on_slots).__name__}")
        if name is not None and not (isinstance(name, str) and name.isprintable()):
            raise UsageError(f"a member's name is a line of text, not {name!r}")
        names = checked_name(group, "group"), checked_streams(streams)
        return self._member(GroupOptions(*names, start, on_slots, on_lost, on_trimmed, name))

    def _member(self, options: GroupOptions) -> Member:
        raise UsageError(
            "an embedded log has no groups: use follow(start, streams=[...]) and keep the position"
            " yourself, or connect to a cluster (`corfu dev` starts one)"
        )

    async def seek(self, time: float | datetime, *, timeout: float | None = None) -> Offset:
        """Return where the log crosses a time: the first entry there that is not older.

        To be used as `scan(await log.seek(time))`. The tail, if all entries are older. An entry
        carries the clock of the client that appended it, from when its records were packed; so
        this is exact if the clients' clocks agree, and among entries whose times are not in the
        log's order it finds one place where older ones end and others begin. It takes O(log n)
        reads. In a run of more than some thousand offsets without entries (filled or lost), the
        answer may be the run's begin, or before: never behind what is wanted.

        Args:
            time: Seconds since 1970, or a datetime with its time zone.
            timeout: Seconds.
        """
        deadline = self._deadline(timeout)
        wanted_us = time_us(time)

        async def read_one(offset: Offset) -> Value:
            return await self._read_value(offset, deadline)

        read_range = self._range_reader(deadline)
        try:
            edges = await self._backend.edges(min(deadline, self._now() + _TRIM_MARK_WAIT_S))
        except UnavailableError:
            left = max(deadline - self._now(), 0.001)
            known_tail = await self.tail(linearizable=False, timeout=left)
            start = self._backend.known.trim_mark
            found = await seek_time(
                start, known_tail, wanted_us, read_one=read_one, read_range=read_range
            )
            if found < known_tail:
                # An entry that is there is the answer, wherever the log ends.
                return found
            edges = await self._backend.edges(deadline)
        return await seek_time(*edges, wanted_us, read_one=read_one, read_range=read_range)

    @property
    def client_id(self) -> str:
        """What names this opened log, as hex: drawn when it was opened, and never used again.

        Of a cluster's log it tells which entries were appended here: `corfu entry OFFSET` says it.
        """
        return self._client_id.hex()

    @property
    def stats(self) -> LogStats:
        """What this log has done since it was opened, and how fast it was lately."""
        cache = self._backend.cache
        known = (cache.hits, cache.misses, cache.bytes)
        # A copy made by fork appends nothing.
        appends = self._backend.appends if self._pid() == self._own_pid else AppendStats()
        return stats_of(appends, self._read, known, self._now(), self._opened)

    async def tail(self, *, linearizable: bool = True, timeout: float | None = None) -> Offset:
        """Return the first offset not yet granted: every append that has ended lies below.

        Args:
            linearizable: Confirmed by a majority after the call began. False: perhaps of a
                moment ago; without a leader, behind the last entry that a replica has heard of.
            timeout: Seconds.
        """
        deadline = self._deadline(timeout)
        return (await self._backend.edges(deadline, linearizable=linearizable)).tail

    async def fill(self, offset: int, *, timeout: float | None = None) -> State:
        """Settle an offset below the tail: junk if nothing is written there.

        Returns what it holds from now on: DATA, JUNK, TRIMMED or LOST.

        Raises:
            UsageError: The offset is at or above the confirmed tail.
        """
        deadline = self._deadline(timeout)
        place = checked_offset(offset)
        # A unit cannot know the tail. What was filled above it would be taken from an append that
        # has not begun.
        tail = (await self._backend.edges(deadline)).tail
        if place >= tail:
            raise UsageError(f"offset {place} is not below the tail, {tail}: not filled")
        return await self._backend.fill(place, deadline)

    async def trim(self, offset: int | Edge, *, timeout: float | None = None) -> Offset:
        """Give up every offset below `offset`; return the trim mark that every unit has.

        LATEST gives up all that was appended before the call. The mark never goes back.

        Raises:
            UsageError: The offset is above the confirmed tail; nothing was trimmed.
        """
        deadline = self._deadline(timeout)
        return await self._backend.trim(await self._trim_end(offset, deadline), deadline)

    async def close(self, *, timeout: float | None = None) -> None:
        """Bring appends in flight to their end, for up to `timeout` seconds; then close.

        What is not settled then raises AppendUnknownError where it is awaited. Iterators and
        other calls end with UsageError. Closing twice is harmless.
        """
        if self._closed:
            return
        if self._pid() != self._own_pid:
            # The parent's socket or folder, and its appends: not ours to end.
            self._closed = True
            return
        if not self._in_own_loop():
            raise UsageError(OTHER_LOOP)
        seconds = checked_timeout(timeout, at_once=True)
        self._closed = True
        seconds = self._close_s if seconds is None else seconds
        try:
            if self._members:
                until = self._now() + seconds
                await asyncio.gather(*(member._leave(seconds) for member in self._members))
                seconds = until - self._now()
        finally:
            await self._backend.close(seconds)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    # Whether and for how long anything may be asked.

    def _check(self) -> None:
        """Raise UsageError if the log is closed or belongs to another process."""
        if self._pid() != self._own_pid:
            raise UsageError("this log was opened before a fork: open one in each process")
        if self._closed and not isinstance(self._fatal_error, UsageError):
            raise UsageError("the log is closed")
        if self._fatal_error is not None:
            # Another one each time: a traceback belongs to one call.
            raise copy(self._fatal_error)

    def _enter(self) -> None:
        """Begin what needs the event loop; raises UsageError if that cannot be."""
        self._check()
        if not self._in_own_loop():
            raise UsageError(OTHER_LOOP)

    def _timeout_seconds(self, timeout: float | None) -> float:
        """Return the seconds that `timeout` means; raises UsageError if it cannot be one."""
        seconds = checked_timeout(timeout)
        return self._timeout_s if seconds is None else seconds

    def _deadline(self, timeout: float | None) -> float:
        self._enter()
        return self._now() + self._timeout_seconds(timeout)

    # From values to records.

    async def _trim_end(self, offset: int | Edge, deadline: float) -> Offset:
        wanted = offset if isinstance(offset, Edge) else checked_offset(offset)
        if not isinstance(wanted, Edge) and wanted <= self._backend.known.tail:
            return wanted
        return trim_end(wanted, *await self._backend.edges(deadline))

    async def _read_value(self, offset: Offset, deadline: float) -> Value:
        backend = self._backend
        value = backend.cache.get(offset, backend.known.trim_mark)
        if value is None:
            value = await backend.read(offset, deadline)
            backend.cache.put(value, backend.known.trim_mark)
        return value

    async def _next(self, values: AsyncGenerator[list[Value], None]) -> list[Value] | None:
        """Return the next list, None after the last; UsageError once the log is closed."""
        self._enter()
        return await anext(values, None)

    def _range_reader(self, deadline: float) -> ReadRange:
        """Return what reads all values of a range before `deadline`."""

        async def read_range(start: Offset, end: Offset) -> list[Value]:
            found: list[Value] = []
            left = max(deadline - self._now(), 0.001)
            async with aclosing(self._backend.scan(start, end, left)) as values:
                while (some := await self._next(values)) is not None:
                    found += some
            return found

        return read_range

    async def _scan(
        self, start: Place | Edge, end: Place | Edge | None, on_lost: OnLost, timeout_s: float
    ) -> AsyncGenerator[Batch, None]:
        self._enter()
        begin, stop = await self._scan_range(start, end, timeout_s)
        if begin >= stop:
            return
        values = self._backend.scan(begin, stop, timeout_s)
        async with aclosing(self._batches(values, start, on_lost)) as batches:
            async for batch in batches:
                kept = batch.before(end) if isinstance(end, Position) else batch
                if kept:
                    self._count_read(kept)
                    yield kept

    async def _scan_range(
        self, start: Place | Edge, end: Place | Edge | None, timeout_s: float
    ) -> tuple[Offset, Offset]:
        """Return the offset at which a scan begins, and that before which it stops."""
        wanted = None if end is None or isinstance(end, Edge) else end_of(end)
        trim_mark, tail = await self._edges_for(wanted, timeout_s)
        begin = begin_of(start, trim_mark, tail)
        if begin > tail and not isinstance(start, Edge) and end in (None, LATEST):
            # Nothing would look as if nothing had been appended since.
            raise UnwrittenError(begin, f"the tail is {tail}")
        if end is EARLIEST:
            return begin, trim_mark
        return begin, tail if wanted is None else min(tail, wanted)

    async def _edges_for(self, end: Offset | None, timeout_s: float) -> Edges:
        """Return the edges for a scan to `end`, None: to the tail."""
        backend = self._backend
        deadline = self._now() + timeout_s
        if end is None:
            return await backend.edges(deadline)
        try:
            return await backend.edges(min(deadline, self._now() + _TRIM_MARK_WAIT_S))
        except UnavailableError:
            if end > backend.known.tail:
                with suppress(UnavailableError):
                    await backend.edges(deadline, linearizable=False)
            if end > backend.known.tail:
                return await backend.edges(deadline)
            # All of it was granted: it can be read without a majority's word of the tail.
            return Edges(backend.known.trim_mark, backend.known.tail)

    async def _follow(self, start: Place | Edge, on_lost: OnLost) -> AsyncGenerator[Batch, None]:
        self._enter()
        begin = await self._follow_begin(start)
        values = self._backend.scan(begin, None, self._timeout_s)
        async with aclosing(self._batches(values, start, on_lost)) as batches:
            async for batch in batches:
                self._count_read(batch)
                yield batch

    async def _follow_begin(self, start: Place | Edge) -> Offset:
        if isinstance(start, Edge):
            # Where the log begins is known without anybody's word of the tail.
            end = Offset(0) if start is EARLIEST else None
            return begin_of(start, *await self._edges_for(end, self._timeout_s))
        await self._check_granted(offset_of(start))
        return offset_of(start)

    async def _read_streams(
        self,
        names: Sequence[str],
        start: Place | Edge,
        end: Place | Edge | None = None,
        *,
        follow: bool,
        slots: Collection[int] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[StreamBatch, None]:
        """Scan or follow streams, or some slots of them; also tell how far nothing was found."""
        self._enter()
        timeout_s = self._timeout_seconds(timeout)
        begin, stop = (
            (await self._follow_begin(start), None)
            if follow
            else await self._scan_range(start, end, timeout_s)
        )
        wanted = dict(zip(await self._ids_of(names, timeout_s, waits=follow), names, strict=True))
        if stop is not None and begin >= stop:
            return
        only = Filter(frozenset(wanted), ALL_SLOTS if slots is None else slot_bits(slots))
        values = self._backend.scan(begin, stop, timeout_s, only)
        selector = RecordSelector(wanted, slots, start, end, self._backend.codec)
        may_skip_trimmed = start is EARLIEST
        async with aclosing(values):
            while (found := await self._next(values)) is not None:
                for value in found:
                    try:
                        if value.state is State.DATA:
                            may_skip_trimmed = False
                        elif not _is_skipped(value.state, on_lost, may_skip_trimmed):
                            self._require_data(value)
                        while not selector.take(value):
                            yield selector.batch(self._read, self._now())
                    except CorfuError:
                        # What comes before the bad offset is good, and comes first.
                        if value is not found[0] or selector.has_found:
                            yield selector.batch(self._read, self._now())
                        raise
                if found:
                    yield selector.batch(self._read, self._now())

    async def _ids_of(
        self, names: Sequence[str], timeout_s: float, *, waits: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of streams that are there; who `waits` goes on while nobody answers."""
        while True:
            try:
                return await self._backend.stream_ids(
                    names, self._deadline(timeout_s), create=False
                )
            except UnavailableError as error:
                if not waits or isinstance(error, OldReplicaError) or self._fatal_error:
                    raise

    def _count_read(self, batch: Batch) -> None:
        self._read.add(self._now(), batch.entries, len(batch), batch.bytes)

    async def _check_granted(self, begin: Offset) -> None:
        """Raise UnwrittenError if `begin` is above the tail: a place in a log that is made anew."""
        while begin > self._backend.known.tail:
            try:
                tail = (await self._edges_for(begin, self._timeout_s)).tail
            except UnavailableError:
                # It took the whole patience; who follows waits on.
                continue
            if begin > tail:
                raise UnwrittenError(begin, f"the tail is {tail}")
            return

    async def _batches(
        self, values: AsyncGenerator[list[Value], None], start: Place | Edge, on_lost: OnLost
    ) -> AsyncGenerator[Batch, None]:
        """Turn values into records; never yields an empty batch."""
        first = start if isinstance(start, Position) else None
        # EARLIEST is wherever the log begins, also if that moves before the first record comes.
        may_skip_trimmed = start is EARLIEST
        async with aclosing(values):
            while (found := await self._next(values)) is not None:
                parts: list[EntrySlice] = []
                try:
                    for value in found:
                        if value.state is State.DATA and value.missing is None:
                            may_skip_trimmed = False
                            index = first.index if first and first.offset == value.offset else 0
                            parts.append(_slice_from(index, value))
                        elif not _is_skipped(value.state, on_lost, may_skip_trimmed):
                            self._require_data(value)
                except (TrimmedError, LostError, MissingCodecError):
                    # What comes before the bad offset is good, and comes first.
                    if batch := Batch(parts):
                        yield batch
                    raise
                if batch := Batch(parts):
                    yield batch

    def _require_data(self, value: Value) -> None:
        match value.state:
            case State.DATA:
                if (missing := value.missing) is not None:
                    raise MissingCodecError(value.offset, missing.library, missing.dictionary)
            case State.JUNK:
                raise JunkError(value.offset)
            case State.TRIMMED:
                mark = self._backend.known.trim_mark
                raise TrimmedError(value.offset, max(mark, Offset(value.offset + 1)))
            case State.LOST:
                raise LostError(value.offset)
            case State.EMPTY | State.DAMAGED:
                raise AssertionError(f"{value.state.name} is no value")
            case _:
                assert_never(value.state)


async def close_with_loop(log: Log) -> None:
    """Close a log whose event loop ends, if nobody has; calls from another one then say so."""
    if not log._closed:
        await log.close()
        log._fatal_error = log._fatal_error or UsageError(OTHER_LOOP)


def _slice_from(first: int, value: Value) -> EntrySlice:
    packed = value.size - ENTRY_HEAD_BYTES - len(value.headers)
    part = EntrySlice(value.offset, 0, value.records, value.timestamp_us, packed)
    return part.only(first) if first else part


def _is_skipped(state: State, on_lost: OnLost, may_skip_trimmed: bool) -> bool:
    match state:
        case State.JUNK:
            return True
        case State.TRIMMED:
            return may_skip_trimmed
        case State.LOST:
            return on_lost == "skip"
        case _:
            return False


async def _with_records(
    batches: AsyncGenerator[StreamBatch, None],
) -> AsyncGenerator[list[StreamRecord], None]:
    async with aclosing(batches):
        async for batch in batches:
            if batch.records:
                yield batch.records


async def _one_by_one(batches: AsyncGenerator[Iterable[T], None]) -> AsyncGenerator[T, None]:
    async with aclosing(batches):
        async for batch in batches:
            for record in batch:
                yield record


__all__ = ["EARLIEST", "LATEST", "Edge", "Log", "LogStats", "OnLost", "Place", "checked_offset"]
