"""`Log`: the public API, shared by the cluster client and the embedded log.

This module validates arguments, splits appends into entries, and converts the values at offsets
into records and errors. A `corfu.backend.Backend` provides everything that differs between the two
kinds of log.
"""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import abc
import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from copy import copy
from datetime import datetime
from functools import partial
from itertools import chain
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self, TypeVar, assert_never, overload

from corfu.backend import Backend, Edges, ScanRules
from corfu.client.appends.large_limits import check_large, check_record_size
from corfu.client.appends.packing import AnyRecord, Submitted, chunks
from corfu.client.directory import checked_name
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import (
    AppendError,
    ArchiveFileError,
    CorfuError,
    DeletedRecordError,
    JunkError,
    LostError,
    MissingCodecError,
    OldReplicaError,
    TrimmedError,
    UnavailableError,
    UnwrittenError,
    UsageError,
)
from corfu.formats.entry import ENTRY_HEAD_BYTES
from corfu.formats.entry_ids import ClientId
from corfu.formats.filters import ALL_SLOTS, Filter, slot_bits
from corfu.formats.labels import NewRecord
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value
from corfu.groups.group_connection import GroupConnection
from corfu.guarded import GuardedStream
from corfu.member import GroupOptions, Member, OnSlots
from corfu.messages import SlotMapping
from corfu.places import (
    EARLIEST,
    LATEST,
    Edge,
    OnLost,
    Place,
    begin_of,
    check_on_lost,
    checked_offset,
    checked_place,
    checked_record,
    checked_records,
    checked_timeout,
    end_of,
    offset_of,
    time_us,
    trim_end,
)
from corfu.queues.context import QueueOptions, queue_group
from corfu.queues.work_queue import WorkQueue
from corfu.read_batch import Batch, EntrySlice
from corfu.scans import arrow
from corfu.scans.columns import ColumnSelector
from corfu.scans.iterators import ResumableIterator, resumable
from corfu.scans.large_reader import join, with_joined
from corfu.scans.record_labels import DecodedLabels
from corfu.scans.seek import ReadRange, seek_time
from corfu.scans.whole_log import BatchBuilder, check_not_raw, renumbered, slice_from
from corfu.stats import AppendStats, LogStats, ThroughputCounter, stats_of
from corfu.stream_records import RecordSelector, StreamBatch, record_in_batch
from corfu.streams import Stream, StreamRecord, checked_streams
from corfu.table_follower import TableFollower
from corfu.tables import Table
from corfu.transactions import Caller, run_transaction
from corfu.types import OFFSET_MAX, Offset, Position, Record, State, StreamId

if TYPE_CHECKING:
    from pyarrow import RecordBatch
    from pyarrow import Table as ArrowTable

T = TypeVar("T")

OTHER_LOOP = (
    "this log was opened in another event loop: open one in each (each asyncio.run() makes a new "
    "one), or use corfu.sync"
)
"""The log's socket and timers belong to the other loop, so a call would wait forever."""

_TRIM_MARK_WAIT_S = 1.0
"""Time to wait for the latest trim mark when nothing else is needed from the sequencer."""

_CHUNK_BATCHES_MAX = 8
"""Limit on the batches that a scan prepares at once. Kafka batches are expanded for them."""


class Log(abc.ABC):
    """A shared log: append records, and read them back in the same order as every other client.

    Open one with `corfu.connect` or `corfu.local`, and close it with `async with` or `close()`. A
    `timeout` argument is in seconds, and None selects the log's default.

    Every method may raise:

    - `UsageError`, for an invalid argument, a closed log, use in a forked process, or use from an
      event loop other than the one that opened the log.
    - `UnavailableError`, if the cluster does not respond within the timeout.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        client_id: ClientId,
        now: Callable[[], float],
        wall_us: Callable[[], int],
        timeout_s: float,
        close_s: float,
        pid: Callable[[], int],
        here: Callable[[], bool],
    ) -> None:
        """Initialize an open log. Called by the cluster client and the embedded log.

        Args:
            backend: The implementation for this kind of log.
            client_id: The id of this opened log.
            now: The clock used for deadlines.
            wall_us: Returns Unix time in microseconds.
            timeout_s: The default timeout of calls.
            close_s: The default timeout of `close`.
            pid: Returns the current process id. A forked copy of the log shares its socket or
                folder with the parent, so calls on the copy are refused.
            here: Returns True if the caller runs in the log's event loop.
        """
        self._backend = backend
        self._client_id = client_id
        self._now = now
        self._wall_us = wall_us
        self._accepts_starts = False
        """Whether every scan skips what its streams have deleted, as one from EARLIEST does."""
        self._opened = 0.0
        """The time at which the log was opened, by `now`. Set by the code that opens it."""
        self._read = ThroughputCounter()
        self._timeout_s = timeout_s
        self._close_s = close_s
        self._pid = pid
        self._own_pid = pid()
        self._in_own_loop = here
        self._streams: dict[str, Stream] = {}
        self._members: list[Member] = []
        self._queues: list[WorkQueue] = []
        self._tables = TableFollower(self)
        self._closed = False
        self._fatal_error: CorfuError | None = None
        """The error that every call raises after the log has ended other than by `close`."""

    @overload
    def stream(self, name: str, *, guarded: Literal[True]) -> GuardedStream: ...

    @overload
    def stream(self, name: str, *, guarded: bool = ...) -> Stream: ...

    def stream(self, name: str, *, guarded: bool = False) -> Stream:
        """Return a handle for appending to and reading a stream: a named subset of the log.

        This sends no request. A name has 1 to 249 letters, digits, dots, underscores and hyphens.
        Appends to a `guarded` stream can be conditional. Its writers must all pass that argument.
        """
        self._check()
        if guarded:
            return self._new_guarded_stream(checked_name(name))
        if not isinstance(name, str) or name not in self._streams:
            self._streams[name] = self._new_stream(checked_name(name))
        return self._streams[name]

    def _new_stream(self, name: str) -> Stream:
        return Stream(self, name)

    def _new_guarded_stream(self, name: str) -> GuardedStream:
        return GuardedStream(self, name)

    def table(self, name: str, *, on_lost: OnLost = "raise") -> Table:
        """Return a handle for a table: a key-value map that all clients of the log share.

        This sends no request. Tables and streams share their names. With `on_lost="skip"`, the
        table is loaded even if offsets were trimmed or lost since its creation.
        """
        self._check()
        check_on_lost(on_lost)
        return Table(self, checked_name(name, "table"), on_lost)

    @overload
    async def transact(
        self, function: Callable[..., Awaitable[T]], *args: object, timeout: float | None = ...
    ) -> T: ...

    @overload
    async def transact(
        self, function: Callable[..., T], *args: object, timeout: float | None = ...
    ) -> T: ...

    async def transact(
        self, function: Callable[..., T], *args: object, timeout: float | None = None
    ) -> object:
        """Call `function(tx, *args)` with a `Transaction`, commit that, and return the result.

        Transactions are strictly serializable. If another one changes a row that the function has
        read, it is called again, so it must have no effects outside the transaction. If it raises,
        nothing is written.

        Raises:
            ChangedError: The conflicts lasted until the timeout. Nothing was written.
            TooLargeError: The writes do not fit in one append. Nothing was written.
            NotAppendedError: Nothing was written, for another reason.
            AppendUnknownError: The transaction may have been committed. It is not retried.
        """
        return await run_transaction(self, Caller(), function, args, timeout)

    async def streams(self, *, timeout: float | None = None) -> list[str]:
        """Return the sorted names of all streams that were created before this call."""
        deadline = self._deadline(timeout)
        names = await self._backend.list_streams(deadline)
        hidden = await self._backend.hidden_streams(deadline) if names else ()
        return sorted(name for id_, name in names.items() if id_ not in hidden)

    async def append(self, data: bytes, *, timeout: float | None = None) -> Position:
        """Append one record, and return its position once it is durable on its whole chain.

        Cancelling the call stops the wait, but does not always stop the append. A record that has
        not yet been packed into an entry is withdrawn. Any other record may still be appended.

        Raises:
            NotAppendedError: The record is not in the log and never will be.
            AppendUnknownError: The record may be in the log: the call timed out before the outcome
                was known.
        """
        records = (checked_record(data),)
        return (await self._backend.append(records, self._deadline(timeout)))[0]

    async def append_many(
        self, records: Sequence[bytes | NewRecord], *, timeout: float | None = None
    ) -> list[Position]:
        """Append records in order, and return their positions.

        Records that fit in one entry (1 MiB, and 64 KB of keys and headers) are appended
        atomically. A larger call is appended entry by entry, in order. If it fails, the error's
        `appended` attribute holds the positions of the records before the entry that failed.

        Each record is either bytes or a value returned by `Stream.record`. A call with records of
        several streams is always atomic, so it must fit in one entry or, if the log was opened with
        `large=True`, in 16 MiB and 4,096 records.

        Raises:
            UsageError: The records belong to several streams and exceed these limits.
            NotAppendedError: The remaining records are not in the log.
            AppendUnknownError: The records of one entry may be in the log. Later records are not.
        """
        deadline = self._deadline(timeout)
        # Validate all records before packing any, so that an invalid one fails only this call.
        return await self._append_all(checked_records(records), deadline)

    async def _append_all(self, records: tuple[AnyRecord, ...], deadline: float) -> list[Position]:
        parts, large = chunks(records, ENTRY_BYTES_MAX), self._backend.allows_large
        if len(parts) > 1 and len({getattr(each, "stream", None) for each in records}) > 1:
            if not large:
                raise UsageError(
                    "records of several streams must fit in one entry (1 MiB, and 64 KB of keys "
                    f"and headers), which holds only {len(parts[0]):,} of these {len(records):,}: "
                    "append fewer at a time, or connect with large=True"
                )
            check_large(records)
            parts = [records]
        for first in [part[0] for part in parts if len(part) == 1]:
            # The record may come from the `Stream.record` of a log that allows large appends.
            if isinstance(first, NewRecord):
                check_record_size(first, large=large)
        appended: list[Position] = []
        for part in parts:
            try:
                appended += await self._backend.append(part, deadline)
            except AppendError as error:
                error.appended = tuple(appended)
                raise
        return appended

    def submit(self, data: bytes, *, timeout: float | None = None) -> Submitted:
        """Queue one record for appending, and return immediately.

        This is the fastest way to append many records. Await the result, now or later, to get the
        record's position, or use its `add_done_callback`. Awaiting raises the same errors as
        `append`. Unless an append fails, records appear in the log in the order of the calls. The
        queue is unbounded, so call `drain` for backpressure:

            for record in records:
                submitted.append(log.submit(record))
                await log.drain()
        """
        deadline = self._deadline(timeout)
        return self._backend.submit(checked_record(data), deadline)

    async def drain(self) -> None:
        """Wait while the bytes of unfinished appends exceed the limit `queue_bytes_max`.

        This also lets the client send full entries, which it otherwise does only when the program
        next awaits something. A long loop of `submit` without `drain` leaves the cluster idle.
        """
        self._enter()
        await self._backend.drain()

    @overload
    async def read(
        self, place: Position, *, raw: bool = False, timeout: float | None = None
    ) -> Record: ...

    @overload
    async def read(
        self, place: int, *, raw: bool = False, timeout: float | None = None
    ) -> tuple[Record, ...]: ...

    async def read(
        self, place: Place, *, raw: bool = False, timeout: float | None = None
    ) -> Record | tuple[Record, ...]:
        """Return the record at a position, or all records of the entry at an offset.

        A record has `position`, `data`, `time`, `key` and `headers`.

        If a Kafka producer wrote the entry, its records are raw Kafka record batches. To read a
        record inside such a batch, pass the position that a scan reported for it. A large append
        is read at the offset of its main entry, and its parts have no records of their own, unless
        `raw` asks for these entries as they are stored.

        Raises:
            UnwrittenError: The offset is at or above a tail that was confirmed after the call
                began, or the entry has no record with this index.
            JunkError: The offset was filled.
            TrimmedError: The offset was trimmed.
            LostError: No intact copy of the entry is left.
            MissingCodecError: The entry is compressed, and the required library or dictionary is
                missing.
        """
        place = checked_place(place)
        offset, deadline = offset_of(place), self._deadline(timeout)
        value = await self._read_value(offset, deadline)
        if not raw and is_part(value.headers):
            value = Value(offset, State.DATA, size=ENTRY_HEAD_BYTES)
        elif not raw:
            value = await self._joined(value, deadline)
        self._require_data(value)
        batch = Batch(renumbered(slice_from(0, value, self._backend.codec)))
        if not isinstance(place, Position):
            self._count_read([batch])
            return tuple(batch)
        index = value.own_index(place.index)
        if value.indexes is not None and place.index not in value.indexes[index : index + 1]:
            raise DeletedRecordError(offset, f"the record at {place}")
        if index < len(value.records):
            record = batch[index]
        elif (inner := record_in_batch(value, index)) is not None:
            labels = DecodedLabels(place.index, [inner.key], [inner.headers])
            data = [inner.data or b""]
            record = EntrySlice(offset, place.index, data, value.timestamp_us, 0, labels).record(0)
        else:
            count = len(value.records)
            raise UnwrittenError(offset, f"its entry has {count} record{'' if count == 1 else 's'}")
        self._read.add(self._now(), 1, 1, len(record.data))
        return record

    @overload
    def scan(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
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
        raw: bool = False,
        timeout: float | None = None,
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Iterate over the records in `[start, end)` in log order, skipping junk.

        The scan ends at `end` or at the tail that was confirmed when it began, whichever comes
        first. If no majority of sequencer replicas is available to confirm the tail, you can still
        read what the storage units hold with `scan(start, await log.tail(linearizable=False))`. If
        a whole chain does not respond, the scan yields the records before that chain's first offset
        and then raises UnavailableError.

        A wait for the next record may be cancelled, for example by `asyncio.wait_for`. The next
        call then continues with that record.

        Args:
            start: The position or offset to start at, or EARLIEST or LATEST.
            end: The position or offset to stop before. None and LATEST mean the tail.
            streams: Names of the streams to read, whose records are yielded as `StreamRecord`. With
                None, every record that a native client or a Kafka producer has appended, and
                committed if it is in a transaction, is yielded once as `Record`.
            on_lost: What to do at an offset with no intact copy: "raise" or "skip".
            raw: Yield the whole log as it is stored: with the gateways' internal records, Kafka
                batches undecoded, also those of open and aborted transactions, and each large
                append as empty records followed by its parts.
            timeout: The maximum time to wait for the next records, in seconds.

        Raises:
            UnknownStreamError: One of the streams does not exist.
            TrimmedError: A record in the range was trimmed before it was read. A scan from EARLIEST
                skips offsets that are trimmed before it reaches its first record.
            UnwrittenError: `start` is above the tail and the scan would stop at the tail. Such a
                position belongs to another log, or to one that has since been recreated.
            LostError: An offset has no intact copy, and `on_lost` is "raise".
            MissingCodecError: An entry is compressed, and the required library or dictionary is
                missing.
        """
        chunks = self._chunks(start, end, streams, on_lost, timeout, raw=raw, follow=False)
        return ResumableIterator(_flattened(chunks))

    @overload
    def scan_batches(
        self,
        start: Place | Edge = ...,
        end: Place | Edge | None = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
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
        raw: bool = False,
        timeout: float | None = None,
    ) -> AsyncGenerator[Batch | list[StreamRecord], None]:
        """Like `scan`, but yield records in the batches they arrive in, which is faster."""
        return ResumableIterator(
            self._chunks(start, end, streams, on_lost, timeout, raw=raw, follow=False)
        )

    @overload
    def follow(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        idle_timeout: float | None = ...,
    ) -> AsyncGenerator[Record, None]: ...

    @overload
    def follow(
        self,
        start: Place | Edge = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        idle_timeout: float | None = ...,
    ) -> AsyncGenerator[StreamRecord, None]: ...

    def follow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[Record | StreamRecord, None]:
        """Iterate over the records from `start` in log order, waiting for new ones.

        While the cluster is unreachable, it waits. With `idle_timeout`, the loop ends when it has
        waited that many seconds for a record, whatever the reason. After that, and after a
        cancelled wait, the same iterator continues with the next record.

        The other arguments and the errors are those of `scan`. It raises UsageError when the log is
        closed, and UnwrittenError if `start` is above the tail, because the records appended below
        `start` would be missed.
        """
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        chunks = self._chunks(start, None, streams, on_lost, None, raw=raw, follow=True)
        return ResumableIterator(_flattened(chunks), idle_s)

    @overload
    def follow_batches(
        self,
        start: Place | Edge = ...,
        *,
        streams: None = None,
        on_lost: OnLost = ...,
        raw: bool = ...,
        idle_timeout: float | None = ...,
    ) -> AsyncGenerator[Batch, None]: ...

    @overload
    def follow_batches(
        self,
        start: Place | Edge = ...,
        *,
        streams: Iterable[str],
        on_lost: OnLost = ...,
        idle_timeout: float | None = ...,
    ) -> AsyncGenerator[list[StreamRecord], None]: ...

    def follow_batches(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        raw: bool = False,
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[Batch | list[StreamRecord], None]:
        """Like `follow`, but yield records in the batches they arrive in, which is faster."""
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        chunks = self._chunks(start, None, streams, on_lost, None, raw=raw, follow=True)
        return ResumableIterator(chunks, idle_s)

    def scan_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Like `scan`, but yield Arrow record batches of about 4 MiB. This needs pyarrow.

        The columns are `offset`, `index`, `stream` (null for a record of no stream), `key`,
        `headers` (a list of `name` and `value`), `time` (the event time), `append_time` and `data`.
        """
        return resumable(self._arrow_batches(start, end, streams, on_lost, timeout, follow=False))

    def follow_arrow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Like `follow`, but yield Arrow record batches as the records arrive. See `scan_arrow`."""
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        batches = self._arrow_batches(start, None, streams, on_lost, None, follow=True)
        return resumable(batches, idle_s)

    async def to_arrow(
        self,
        start: Place | Edge = EARLIEST,
        end: Place | Edge | None = None,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
    ) -> ArrowTable:
        """Return all record batches of `scan_arrow` as one Arrow table in memory."""
        batches = self._arrow_batches(start, end, streams, on_lost, timeout, follow=False)
        return await arrow.table_of(batches)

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
        idle_timeout: float | None = None,
    ) -> Member:
        """Return a member of a consumer group: readers that share streams and stored cursors.

            async with log.group("mailer", streams=["orders"]) as member:
                async for record in member:
                    ...

        Record keys hash to slots, and each slot is assigned to one member at a time, which receives
        its records in log order. After a crash, the records since the last stored cursor are
        delivered again. After a clean stop or a rebalance, none are.

        Args:
            group: The group's name. The first member creates the group.
            streams: The streams to read. They must exist, and all members must pass the same ones.
            start: Where the group starts reading. Used only if this member creates the group.
            on_slots: Called as `on_slots(gained, lost)`, before the first record of a gained slot
                and after the last record of a lost one. Unless this member's lease has expired, no
                other member gets a lost slot before the callback returns. A slot that restarts, for
                example after a reset, may be in both sets, so process `lost` first.
            on_lost: What to do at an offset with no intact copy: "raise" or "skip".
            on_trimmed: What to do if records were trimmed before the group read them: "raise" or
                "skip".
            name: This member's name in `corfu group show`. The default is its host and process id.
            idle_timeout: End a loop over the member, or `run`, when it has waited that many seconds
                for a record. The member stays in the group, and may loop again.

        Raises:
            UsageError: On entering the `async with` block: the group exists and reads different
                streams.
        """
        options = self._group_options(group, streams, start, on_lost, name, idle_timeout)
        if on_trimmed not in ("raise", "skip"):
            raise UsageError(f'on_trimmed must be "raise" or "skip", not {on_trimmed!r}')
        if on_slots is not None and not callable(on_slots):
            raise UsageError(f"on_slots must be a function, not {type(on_slots).__name__}")
        options = options._replace(on_slots=on_slots, on_trimmed=on_trimmed)
        return Member(self, options, self._group_connection(name))

    def queue(
        self,
        queue: str,
        *,
        streams: Iterable[str],
        tries: int | None = None,
        dead: str | None = None,
        start: Place | Edge | datetime = EARLIEST,
        on_lost: OnLost = "raise",
        name: str | None = None,
        idle_timeout: float | None = None,
    ) -> WorkQueue:
        """Return a worker of a work queue, whose jobs are the records of some streams.

            async with log.queue("mailer", streams=["jobs"], tries=5, dead="jobs.dead") as queue:
                async for job in queue:
                    job.ack()

        The workers of a queue share its jobs evenly, whatever their keys. Jobs may be finished in
        any order, and each is delivered at least once. A record that retention or a trim removes
        before it is finished is dropped, with a warning. Workers need a writer's key.

        Args:
            queue: The queue's name. The first worker creates the queue.
            streams: The streams to read. They must exist, and all workers must pass the same ones.
            tries: The maximum number of deliveries of a job, or None for no limit. A delivery
                counts if it ends in `retry`, or if an exception leaves the `async with` block. It
                also counts if the worker dies, except for the first few times.
            dead: The dead-letter stream, which gets each job that is rejected or runs out of tries
                exactly once. See `Member.run` for its records. Without it, such jobs are discarded
                with a warning.
            start: Where the queue starts reading. Used only if this worker creates the queue.
            on_lost: What to do at an offset with no intact copy: "raise" or "skip".
            name: This worker's name in `corfu queue show`. The default is its host and process id.
            idle_timeout: End a loop over the worker when it has waited that many seconds for a job.

        Raises:
            UsageError: On entering the `async with` block: the queue exists and reads different
                streams.
        """
        own = self._group_options(queue_group(queue), streams, start, on_lost, name, idle_timeout)
        options = QueueOptions(
            queue, own.streams, own.start, on_lost, own.idle_timeout, tries, dead
        )
        return WorkQueue(self, options.checked(), self._group_connection(name))

    def _group_options(
        self,
        group: str,
        streams: Iterable[str],
        start: Place | Edge | datetime,
        on_lost: OnLost,
        name: str | None,
        idle_timeout: float | None,
    ) -> GroupOptions:
        """Validate the arguments that groups and queues have in common."""
        self._check()
        if not isinstance(start, datetime):
            start = checked_place(start)
        check_on_lost(on_lost)
        if name is not None and not (isinstance(name, str) and name.isprintable()):
            raise UsageError(f"a member's name must be one line of printable text, not {name!r}")
        names = checked_name(group, "group"), checked_streams(streams)
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        return GroupOptions(*names, start, None, on_lost, "raise", name, idle_s)

    @abc.abstractmethod
    def _group_connection(self, label: str | None) -> GroupConnection:
        """Return a new member's connection to this kind of log's group coordinator."""

    async def seek(self, time: float | datetime, *, timeout: float | None = None) -> Offset:
        """Return the offset of the first entry that is not older than `time`.

        Use it as `scan(await log.seek(time))`. It returns the tail if all entries are older, and
        takes O(log n) reads.

        An entry's timestamp comes from the clock of the appending client, at the time the records
        were packed. The result is therefore exact if the clients' clocks agree. If timestamps are
        out of order, it is one of the offsets where an older entry is followed by one that is not
        older. In a gap of more than a few thousand filled or lost offsets, the result may be the
        start of the gap or an earlier offset. It is never later than the correct one.

        Args:
            time: Unix seconds, or a timezone-aware datetime.
            timeout: The timeout in seconds.
        """
        deadline = self._deadline(timeout)
        wanted_us = time_us(time)

        try:
            edges = await self._backend.edges(min(deadline, self._now() + _TRIM_MARK_WAIT_S))
        except UnavailableError:
            left = max(deadline - self._now(), 0.001)
            known_tail = await self.tail(linearizable=False, timeout=left)
            start = self._backend.known.trim_mark
            found = await self._seek(start, known_tail, wanted_us, deadline)
            if found < known_tail:
                # The search found an entry, so the answer does not depend on the confirmed tail.
                return found
            edges = await self._backend.edges(deadline)
        return await self._seek(*edges, wanted_us, deadline)

    async def _seek(self, start: Offset, end: Offset, wanted_us: int, deadline: float) -> Offset:
        """Search the archive by its index, and the units by bisection."""
        backend, read_range = self._backend, self._range_reader(deadline)
        read_one = partial(self._read_value, deadline=deadline)
        while True:
            if start < (until := min(end, backend.archived_until)) > backend.known.trim_mark:
                if (found := await backend.seek_archived(until, wanted_us, deadline)) < until:
                    return found
                start = until
            found = await seek_time(start, end, wanted_us, read_one=read_one, read_range=read_range)
            # The bisection may have run into the archive, whose gaps make it inexact.
            until = min(end, backend.archived_until)
            if found > until or until <= max(start, backend.known.trim_mark):
                return found

    @property
    def client_id(self) -> str:
        """The id of this opened log, in hex. It is chosen at random on each open.

        In a cluster it identifies the entries that this client appended: `corfu entry OFFSET`
        prints it.
        """
        return self._client_id.hex()

    @property
    def stats(self) -> LogStats:
        """Totals since the log was opened, and recent rates and latencies."""
        cache = self._backend.cache
        known = (cache.hits, cache.misses, cache.bytes)
        # A forked copy of the log appends nothing.
        appends = self._backend.appends if self._pid() == self._own_pid else AppendStats()
        return stats_of(appends, self._read, known, self._now(), self._opened)

    async def tail(self, *, linearizable: bool = True, timeout: float | None = None) -> Offset:
        """Return the tail: the first offset not yet granted. All completed appends are below it.

        Args:
            linearizable: If True, a majority of sequencer replicas confirms the tail after the call
                begins. If False, the result may be slightly stale, and without a leader it is the
                offset after the last entry that a replica knows of.
            timeout: The timeout in seconds.
        """
        deadline = self._deadline(timeout)
        return (await self._backend.edges(deadline, linearizable=linearizable)).tail

    async def fill(self, offset: int, *, timeout: float | None = None) -> State:
        """Fill an offset below the tail with junk, unless it is already written.

        Returns:
            The offset's final state: DATA, JUNK, TRIMMED or LOST.

        Raises:
            UsageError: The offset is at or above the confirmed tail.
        """
        deadline = self._deadline(timeout)
        place = checked_offset(offset)
        # Storage units do not know the tail, so check it here. A fill above the tail would take the
        # offset of a future append.
        tail = (await self._backend.edges(deadline)).tail
        if place >= tail:
            raise UsageError(f"offset {place} is not below the tail, {tail}: not filled")
        return await self._backend.fill(place, deadline)

    async def trim(self, offset: int | Edge, *, timeout: float | None = None) -> Offset:
        """Delete all offsets below `offset`, and return the trim mark that every unit has.

        LATEST deletes everything that was appended before the call. The trim mark never decreases.

        Raises:
            UsageError: The offset is above the confirmed tail. Nothing was trimmed.
        """
        deadline = self._deadline(timeout)
        return await self._backend.trim(await self._trim_end(offset, deadline), deadline)

    async def close(self, *, timeout: float | None = None) -> None:
        """Wait up to `timeout` seconds for in-flight appends, then close the log.

        Appends that are still unresolved raise AppendUnknownError where they are awaited. Iterators
        and other calls raise UsageError. Closing a closed log does nothing.
        """
        if self._closed:
            return
        if self._pid() != self._own_pid:
            # After a fork, the socket or folder and the pending appends belong to the parent.
            self._closed = True
            return
        if not self._in_own_loop():
            raise UsageError(OTHER_LOOP)
        seconds = checked_timeout(timeout, at_once=True)
        seconds = self._close_s if seconds is None else seconds
        try:
            if self._queues:
                # Workers append their last outcomes, so the log must still be open.
                until = self._now() + seconds
                await asyncio.gather(*(queue._leave(seconds) for queue in self._queues))
                seconds = until - self._now()
        finally:
            await self._close_backend(seconds)

    async def _close_backend(self, seconds: float) -> None:
        if self._closed:
            return
        self._closed = True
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

    # Usage checks and deadlines.

    def _check(self) -> None:
        """Raise UsageError if the log is closed or belongs to another process."""
        if self._pid() != self._own_pid:
            raise UsageError("this log was opened before a fork: open one in each process")
        if self._closed and not isinstance(self._fatal_error, UsageError):
            raise UsageError("the log is closed")
        if self._fatal_error is not None:
            # Raise a copy, so that each call gets its own traceback.
            raise copy(self._fatal_error)

    def _enter(self) -> None:
        """Like `_check`, and also raise UsageError if called from another event loop."""
        self._check()
        if not self._in_own_loop():
            raise UsageError(OTHER_LOOP)

    def _wall_time(self) -> float:
        """Return Unix time in seconds."""
        return self._wall_us() / 1e6

    def _timeout_seconds(self, timeout: float | None) -> float:
        """Validate `timeout`, and return it or the default. Raises UsageError if invalid."""
        seconds = checked_timeout(timeout)
        return self._timeout_s if seconds is None else seconds

    def _deadline(self, timeout: float | None) -> float:
        # This runs for each record, so it avoids the calls that would find nothing to raise.
        is_usable = self._pid() == self._own_pid and not self._closed and self._fatal_error is None
        if not (is_usable and self._in_own_loop()):
            self._enter()
        return self._now() + (
            self._timeout_s if timeout is None else self._timeout_seconds(timeout)
        )

    # Reading values and converting them to records.

    async def _trim_end(self, offset: int | Edge, deadline: float) -> Offset:
        wanted = offset if isinstance(offset, Edge) else checked_offset(offset)
        if not isinstance(wanted, Edge) and wanted <= self._backend.known.tail:
            return wanted
        return trim_end(wanted, *await self._backend.edges(deadline))

    async def _read_value(
        self,
        offset: Offset,
        deadline: float,
        read: Callable[[Offset, float], Awaitable[Value]] | None = None,
    ) -> Value:
        backend = self._backend
        # Archived values are not cached, because policies can still remove their records.
        value = backend.cache.get(offset, backend.archived_until)
        if value is None:
            value = await (read or backend.read)(offset, deadline)
            backend.cache.put(value, backend.archived_until)
        return value

    async def _joined_stored(self, value: Value, deadline: float) -> Value:
        """Join a main entry with the parts on the units. Return any other value unchanged."""
        if not is_main(value.headers):
            return value
        return await join(value, lambda offset: self._backend.read_stored(offset, deadline))

    async def _joined(self, value: Value, deadline: float) -> Value:
        """Like `_joined_stored`, but turn to the archive if the units lack a part."""
        joined = await self._joined_stored(value, deadline)
        if joined.state is value.state:
            return joined
        return await self._backend.read_archived(value.offset, deadline) or joined

    def _joined_scan(
        self,
        begin: Offset,
        stop: Offset | None,
        timeout_s: float,
        only: Filter | None,
        rules: ScanRules,
    ) -> AsyncGenerator[list[Value], None]:
        """Scan without internal entries, and join main entries. A follow waits for the cluster."""
        backend, archived_until = self._backend, Offset(0)

        def scan(start: Offset, has_data: bool) -> AsyncGenerator[list[Value], None]:
            nonlocal archived_until
            archived_until = backend.archived_until
            own = rules.continued() if has_data else rules
            # A restart can be beyond `stop` if compaction has extended the end. It then needs one
            # page of the archive, which extends the end again.
            end = Offset(start + 1) if stop is not None and begin < stop <= start else stop
            values = backend.scan(start, end, timeout_s, only, own)
            return backend.without_internal(values) if only is None else values

        async def retried(read: Callable[[Offset, float], Awaitable[T]], offset: Offset) -> T:
            call = partial(read, offset)
            return await self._ask_until_available(call, timeout_s, waits=stop is None)

        async def joined(main: Value) -> Value | None:
            value = await join(main, partial(retried, backend.read_stored))
            # The archive keeps a main entry as it is if nobody can join it.
            if value.state is State.DATA or main.offset < archived_until:
                return value
            return value if await retried(backend.read_archived, main.offset) is None else None

        return with_joined(scan, begin, joined)

    async def _next(self, values: AsyncGenerator[list[Value], None]) -> list[Value] | None:
        """Return the next list, or None at the end. Raises UsageError if the log is closed."""
        self._enter()
        return await anext(values, None)

    def _range_reader(self, deadline: float) -> ReadRange:
        """Return a function that reads all values of a range before `deadline`."""

        async def read_range(start: Offset, end: Offset) -> list[Value]:
            found: list[Value] = []
            left = max(deadline - self._now(), 0.001)
            scan = self._backend.scan(start, end, left, rules=ScanRules(accepts_starts=True))
            async with aclosing(scan) as values:
                while (some := await self._next(values)) is not None:
                    found += some
            return found

        return read_range

    def _checked_scan(
        self, start: Place | Edge, end: Place | Edge | None, on_lost: OnLost, timeout: float | None
    ) -> tuple[Place | Edge, Place | Edge | None, float]:
        """Validate the arguments of any scan or follow. Return its start, end and timeout."""
        self._check()
        start, end = checked_place(start), None if end is None else checked_place(end)
        check_on_lost(on_lost)
        return start, end, self._timeout_seconds(timeout)

    def _chunks(
        self,
        start: Place | Edge,
        end: Place | Edge | None,
        streams: Iterable[str] | None,
        on_lost: OnLost,
        timeout: float | None,
        *,
        raw: bool,
        follow: bool,
    ) -> AsyncGenerator[Sequence[Batch | list[StreamRecord]], None]:
        """Validate a scan or follow, and return its batches, in chunks that arrive together."""
        start, end, timeout_s = self._checked_scan(start, end, on_lost, timeout)
        if streams is None:
            return self._read_all(start, end, on_lost, timeout_s, raw=raw, follow=follow)
        check_not_raw(raw)
        names = checked_streams(streams)
        return _with_records(
            self._read_streams(names, start, end, follow=follow, on_lost=on_lost, timeout=timeout_s)
        )

    async def _read_all(
        self,
        start: Place | Edge,
        end: Place | Edge | None,
        on_lost: OnLost,
        timeout_s: float,
        *,
        raw: bool,
        follow: bool,
    ) -> AsyncGenerator[list[Batch], None]:
        """Scan or follow the whole log."""
        begin, stop = await self._offsets_to_read(start, end, timeout_s, follow=follow)
        if stop is not None and begin >= stop:
            return
        scan = self._backend.scan if raw else self._joined_scan
        values = scan(begin, stop, timeout_s, None, self._scan_rules(start, end))
        batches = self._batches(values, start, on_lost, raw=raw)
        async with aclosing(batches):
            async for chunk in batches:
                cut = [each.before(end) for each in chunk] if isinstance(end, Position) else chunk
                if kept := list(filter(None, cut)):
                    self._count_read(kept)
                    yield kept

    def _scan_rules(self, start: Place | Edge, end: Place | Edge | None) -> ScanRules:
        accepts_starts = start is EARLIEST or self._accepts_starts
        return ScanRules(accepts_starts=accepts_starts, extends_end=end in (None, LATEST))

    async def _scan_range(
        self, start: Place | Edge, end: Place | Edge | None, timeout_s: float
    ) -> tuple[Offset, Offset]:
        """Return the start offset and the exclusive end offset of a scan."""
        wanted = None if end is None or isinstance(end, Edge) else end_of(end)
        trim_mark, tail = await self._edges_for(wanted, timeout_s)
        begin = begin_of(start, trim_mark, tail)
        if begin > tail and not isinstance(start, Edge) and end in (None, LATEST):
            # An empty result would wrongly suggest that nothing has been appended since.
            raise UnwrittenError(begin, f"the tail is {tail}")
        if end is EARLIEST:
            return begin, trim_mark
        return begin, tail if wanted is None else min(tail, wanted)

    async def _edges_for(self, end: Offset | None, timeout_s: float) -> Edges:
        """Return the trim mark and tail for a scan up to `end`, or up to the tail if None."""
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
            # The whole range is known to be granted, so no majority has to confirm the tail.
            return Edges(backend.known.trim_mark, backend.known.tail)

    async def _offsets_to_read(
        self, start: Place | Edge, end: Place | Edge | None, timeout_s: float, *, follow: bool
    ) -> tuple[Offset, Offset | None]:
        """Return the offsets of a scan, or the start offset of a follow and None."""
        self._enter()
        if not follow:
            return await self._scan_range(start, end, timeout_s)
        if isinstance(start, Edge):
            # EARLIEST needs only the trim mark, not a confirmed tail.
            needed = Offset(0) if start is EARLIEST else None
            return begin_of(start, *await self._edges_for(needed, self._timeout_s)), None
        await self._check_granted(offset_of(start))
        return offset_of(start), None

    async def _read_streams(
        self,
        names: Sequence[str],
        start: Place | Edge,
        end: Place | Edge | None = None,
        *,
        follow: bool,
        slots: Collection[int] | None = None,
        mapping: SlotMapping | None = None,
        on_lost: OnLost = "raise",
        timeout: float | None = None,
        rules: ScanRules | None = None,
    ) -> AsyncGenerator[StreamBatch, None]:
        """Scan or follow streams, or some of their slots. Each batch reports its progress."""
        timeout_s = self._timeout_seconds(timeout)
        begin, stop = await self._offsets_to_read(start, end, timeout_s, follow=follow)
        wanted = dict(zip(await self._ids_of(names, timeout_s, waits=follow), names, strict=True))
        batches = self._select_streams(
            wanted, begin, stop, start, end, slots=slots, mapping=mapping, on_lost=on_lost,
            timeout_s=timeout_s, rules=rules,
        )  # fmt: skip
        async with aclosing(batches):
            async for batch in batches:
                yield batch

    async def _select_streams(
        self,
        wanted: dict[StreamId, str],
        begin: Offset,
        stop: Offset | None,
        start: Place | Edge = 0,
        end: Place | Edge | None = OFFSET_MAX,
        *,
        slots: Collection[int] | None = None,
        mapping: SlotMapping | None = None,
        on_lost: OnLost = "raise",
        timeout_s: float | None = None,
        rules: ScanRules | None = None,
    ) -> AsyncGenerator[StreamBatch, None]:
        """Read streams at the granted offsets `[begin, stop)`, or follow them if `stop` is None.

        `start` and `end` are the places from which the caller has computed those offsets.
        """
        if stop is not None and begin >= stop:
            return
        names, timeout_s = list(wanted.values()), timeout_s or self._timeout_s
        mapping = self._mapping_for(names) if mapping is None else mapping
        # Units see only the stored slots.
        by_stored_slot = slots is not None and mapping is SlotMapping.STORED
        only = Filter(frozenset(wanted), slot_bits(slots or ()) if by_stored_slot else ALL_SLOTS)
        rules = rules or self._scan_rules(start, end)
        values = self._joined_scan(begin, stop, timeout_s, only, rules)
        # A stream can get a shape at any time, and a member must not depend on hearing of it.
        may_be_shaped = slots is not None or self._has_shape(names)
        selector = RecordSelector(
            wanted, slots, start, end, self._backend.codec, mapping, may_be_shaped=may_be_shaped
        )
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
                        # Yield the valid records before the failing offset first.
                        if value is not found[0] or selector.has_found:
                            yield selector.batch(self._read, self._now())
                        raise
                if found:
                    yield selector.batch(self._read, self._now())

    def _arrow_batches(
        self,
        start: Place | Edge,
        end: Place | Edge | None,
        streams: Iterable[str] | None,
        on_lost: OnLost,
        timeout: float | None,
        *,
        follow: bool,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Validate a scan or follow, and return its Arrow record batches."""
        start, end, timeout_s = self._checked_scan(start, end, on_lost, timeout)
        arrow.load_pyarrow()
        names = None if streams is None else checked_streams(streams)
        return self._read_arrow(names, start, end, on_lost, timeout_s, follow=follow)

    async def _read_arrow(
        self,
        names: Sequence[str] | None,
        start: Place | Edge,
        end: Place | Edge | None,
        on_lost: OnLost,
        timeout_s: float,
        *,
        follow: bool,
    ) -> AsyncGenerator[RecordBatch, None]:
        begin, stop = await self._offsets_to_read(start, end, timeout_s, follow=follow)
        wanted: dict[StreamId, str] = {}
        if names is not None:
            ids = await self._ids_of(names, timeout_s, waits=follow)
            wanted = dict(zip(ids, names, strict=True))
        if stop is not None and begin >= stop:
            return
        only = None if names is None else Filter(frozenset(wanted))
        values = self._joined_scan(begin, stop, timeout_s, only, self._scan_rules(start, end))
        batches = arrow.record_batches(
            self._data_values(values, start, on_lost),
            ColumnSelector(wanted or None, start, end, self._backend.codec),
            wanted,
            lambda: self._ask_until_available(self._backend.list_streams, timeout_s, waits=follow),
            lambda *counts: self._read.add(self._now(), *counts),
            follow=follow,
        )
        async with aclosing(batches):
            async for batch in batches:
                yield batch

    async def _data_values(
        self, values: AsyncGenerator[list[Value], None], start: Place | Edge, on_lost: OnLost
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the DATA values of a scan, up to an offset that is an error for its reader."""
        may_skip_trimmed = start is EARLIEST
        async with aclosing(values):
            while (found := await self._next(values)) is not None:
                kept = []
                for value in found:
                    if value.state is State.DATA:
                        may_skip_trimmed = False
                        kept.append(value)
                    elif not _is_skipped(value.state, on_lost, may_skip_trimmed):
                        yield kept
                        self._require_data(value)
                yield kept

    def _mapping_for(self, names: Sequence[str]) -> SlotMapping:
        """Return the slot mapping of a scan: by key, unless a member of this log differs.

        A program that rebuilds the state of its gained slots must see the slots of its group.
        """
        differs = any(member._uses_stored_slots(names) for member in self._members)
        return SlotMapping.STORED if differs else SlotMapping.KEY

    def _has_shape(self, _names: Sequence[str]) -> bool:
        """Return True if a gateway is known to have partitioned one of these streams."""
        return False

    async def _ids_of(
        self, names: Sequence[str], timeout_s: float, *, waits: bool
    ) -> tuple[StreamId, ...]:
        """Return the ids of existing streams. With `waits`, retry while the cluster is down."""
        find = partial(self._backend.stream_ids, names, create=False)
        return await self._ask_until_available(find, timeout_s, waits=waits)

    async def _ask_until_available(
        self, ask: Callable[[float], Awaitable[T]], timeout_s: float, *, waits: bool
    ) -> T:
        """Call `ask` with a deadline. With `waits`, retry while the cluster is down."""
        while True:
            try:
                return await ask(self._deadline(timeout_s))
            except UnavailableError as error:
                is_lasting = isinstance(error, OldReplicaError | ArchiveFileError)
                if not waits or is_lasting or self._fatal_error:
                    raise

    def _count_read(self, batches: list[Batch]) -> None:
        for batch in batches:
            self._read.add(self._now(), batch.entries, len(batch), batch.bytes)

    async def _check_granted(self, begin: Offset) -> None:
        """Raise UnwrittenError if `begin` is above the tail, as when the log was recreated."""
        while begin > self._backend.known.tail:
            try:
                tail = (await self._edges_for(begin, self._timeout_s)).tail
            except UnavailableError:
                # The attempt used up a whole timeout. A following reader keeps waiting.
                continue
            if begin > tail:
                raise UnwrittenError(begin, f"the tail is {tail}")
            return

    async def _batches(
        self,
        values: AsyncGenerator[list[Value], None],
        start: Place | Edge,
        on_lost: OnLost,
        *,
        raw: bool,
    ) -> AsyncGenerator[list[Batch], None]:
        """Convert a scan of the whole log from `start` to batches. Never yields an empty list."""
        first = start if isinstance(start, Position) else None
        builder = BatchBuilder(first, self._backend.codec, raw=raw)
        # EARLIEST tracks the trim mark, even if that advances before the first record is read.
        may_skip_trimmed = start is EARLIEST
        async with aclosing(values):
            while (found := await self._next(values)) is not None:
                chunk: list[Batch] = []
                try:
                    for value in found:
                        if value.state is State.DATA and value.missing is None:
                            may_skip_trimmed = False
                            for full in builder.add(value):
                                chunk.append(full)
                                if len(chunk) == _CHUNK_BATCHES_MAX:
                                    yield chunk
                                    chunk = []
                        elif not _is_skipped(value.state, on_lost, may_skip_trimmed):
                            self._require_data(value)
                except CorfuError:
                    # Yield the valid records before the failing offset first.
                    if rest := list(filter(None, (*chunk, builder.take()))):
                        yield rest
                    raise
                if rest := list(filter(None, (*chunk, builder.take()))):
                    yield rest

    def _require_data(self, value: Value) -> None:
        match value.state:
            case State.DATA:
                if (missing := value.missing) is not None:
                    raise MissingCodecError(value.offset, missing.library, missing.dictionary)
            case State.JUNK:
                raise JunkError(value.offset)
            case State.TRIMMED:
                mark = self._backend.known.trim_mark
                if mark <= value.offset < self._backend.archived_until:
                    raise DeletedRecordError(value.offset, f"offset {value.offset}")
                raise TrimmedError(value.offset, max(mark, Offset(value.offset + 1)))
            case State.LOST:
                raise LostError(value.offset)
            case State.EMPTY | State.DAMAGED:
                raise AssertionError(f"{value.state.name} is no value")
            case _:
                assert_never(value.state)


async def close_with_loop(log: Log) -> None:
    """Close a log that is still open when its event loop ends. Later calls report the cause."""
    if not log._closed:
        await log.close()
        log._fatal_error = log._fatal_error or UsageError(OTHER_LOOP)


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
) -> AsyncGenerator[tuple[list[StreamRecord]], None]:
    async with aclosing(batches):
        async for batch in batches:
            if batch.parts:
                yield (batch.records,)


async def _flattened(
    chunks: AsyncGenerator[Sequence[Batch | list[StreamRecord]], None],
) -> AsyncGenerator[Iterable[Record | StreamRecord], None]:
    async with aclosing(chunks):
        async for chunk in chunks:
            batches: Sequence[Iterable[Record | StreamRecord]] = chunk
            yield chain(*[iter(batch) for batch in batches])


__all__ = ["EARLIEST", "LATEST", "Edge", "Log", "LogStats", "OnLost", "Place", "checked_offset"]
