"""`Log`: the public API, shared by the cluster client and the embedded log.

This module validates arguments and creates the handles. `corfu.api.internals` has what they share,
and a `corfu.api.backend.Backend` provides everything that differs between the two kinds of log.
The code of tables, groups and queues is imported when a program first uses it.
"""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import abc
import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar, TypeVarTuple, overload

from corfu.api.context import LEAVE_S, OTHER_LOOP
from corfu.api.internals import JoinedMember, JoinedWorker, LogInternals
from corfu.client.appends.packing import Submitted
from corfu.client.directory.client import checked_name, checked_streams
from corfu.errors import DeletedRecordError, LogStateError, UnwrittenError, UsageError
from corfu.formats.entry import ENTRY_HEAD_BYTES
from corfu.formats.entry_ids import ClientId
from corfu.formats.labels import NewRecord
from corfu.formats.large import is_main, is_part
from corfu.formats.value import Value
from corfu.places import (
    EARLIEST,
    LATEST,
    Edge,
    OnLost,
    Place,
    check_on_lost,
    checked_offset,
    checked_place,
    checked_position,
    checked_record,
    checked_records,
    checked_timeout,
    offset_of,
    time_us,
)
from corfu.read_batch import Batch, EntrySlice
from corfu.runtime.lazy_module import LazyModule
from corfu.scans import arrow
from corfu.scans.record_labels import DecodedLabels
from corfu.scans.scanner import ScanOptions
from corfu.scans.whole_log import renumbered, slice_from
from corfu.stats import AppendStats, LogStats, stats_of
from corfu.stream_records import record_in_batch
from corfu.streams import Stream, StreamRecord
from corfu.types import Offset, Position, Record, State

if TYPE_CHECKING:
    from pyarrow import RecordBatch
    from pyarrow import Table as ArrowTable

    from corfu import member as members
    from corfu.backlog import queue_lookup, statistics
    from corfu.groups.group_connection import GroupConnection
    from corfu.queues import work_queue
    from corfu.transactional import stream_conditions, tables, transactions
else:
    members = LazyModule("corfu.member")
    queue_lookup = LazyModule("corfu.backlog.queue_lookup")
    statistics = LazyModule("corfu.backlog.statistics")
    work_queue = LazyModule("corfu.queues.work_queue")
    stream_conditions = LazyModule("corfu.transactional.stream_conditions")
    tables = LazyModule("corfu.transactional.tables")
    transactions = LazyModule("corfu.transactional.transactions")

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class Log(abc.ABC):
    """A shared log: append records, and read them back in the same order as every other client.

    Open one with `corfu.connect` or `corfu.local`, and close it with `async with` or `close()`. A
    `timeout` argument is in seconds, and None selects the log's default.

    Every method may raise:

    - `UsageError`, for an invalid argument, a closed log, use in a forked process, or use from an
      event loop other than the one that opened the log.
    - `UnavailableError`, if the cluster does not respond within the timeout.
    """

    def __init__(self, internals: LogInternals, client_id: ClientId) -> None:
        """Initialize an open log. Called by the cluster client and the embedded log."""
        self.internals = internals
        """The interface for this package's handles, gateways and tools. It is not public."""
        self._client_id = client_id
        self._session_runner: work_queue.SessionRunner | None = None
        self._opened = 0.0
        """The time at which the log was opened. Set by the code that opens it."""
        self._streams: dict[str, Stream] = {}

    def stream(self, name: str) -> Stream:
        """Return a handle for appending to and reading a stream: a named subset of the log.

        This sends no request. A name has 1 to 249 letters, digits, dots, underscores and hyphens.
        """
        self.internals.check()
        if not isinstance(name, str) or name not in self._streams:
            self._streams[name] = self._new_stream(checked_name(name))
        return self._streams[name]

    def _new_stream(self, name: str) -> Stream:
        return Stream(self.internals, name)

    def table(self, name: str, *, on_lost: OnLost = "raise") -> tables.Table:
        """Return a handle for a table: a key-value map that all clients of the log share.

        This sends no request. Tables and streams share their names. With `on_lost="skip"`, the
        table is loaded even if offsets were trimmed or lost since its creation.
        """
        self.internals.check()
        check_on_lost(on_lost)
        return tables.Table(self.internals, checked_name(name, "table"), on_lost)

    @overload
    async def transact(
        self,
        function: Callable[[transactions.Transaction, *Ts], Awaitable[T]],
        *args: *Ts,
        timeout: float | None = ...,
    ) -> T: ...

    @overload
    async def transact(
        self,
        function: Callable[[transactions.Transaction, *Ts], T],
        *args: *Ts,
        timeout: float | None = ...,
    ) -> T: ...

    async def transact(
        self,
        function: Callable[[transactions.Transaction, *Ts], object],
        *args: *Ts,
        timeout: float | None = None,
    ) -> object:
        """Call `function(tx, *args)` with a `Transaction`, commit that, and return the result.

        Transactions are strictly serializable. If another one changes what the function has
        read, it is called again, so it must have no effects outside the transaction. If it raises,
        nothing is written. Transactions that have had a conflict take turns, so none starves.

        Raises:
            UsageError: The function has written to this log outside `tx`, or has begun another
                transaction. That includes the tasks that it starts, until it returns.
            ChangedError: The conflicts lasted until the timeout. Nothing was written.
            TooLargeError: The writes do not fit in one append. Nothing was written.
            NotAppendedError: Nothing was written, for another reason.
            AppendUnknownError: The transaction may have been committed. It is not retried.
        """
        self.internals.check_write()
        return await transactions.run_transaction(
            self.internals, transactions.Caller(), function, args, timeout
        )

    async def drop_group(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a consumer group, if it exists, with its progress. No records are deleted.

        A new group of this name starts at its `start`. In a cluster, this needs an admin key.

        Raises:
            UsageError: The group has members, or belongs to a queue.
            UnavailableError: The removal may be incomplete. Repeat the call.
        """
        from corfu.groups.removal import drop_group

        deadline = self.internals.deadline(timeout, writes=True)
        await drop_group(self.internals.backend, checked_name(name, "group"), deadline)

    async def drop_queue(self, name: str, *, timeout: float | None = None) -> None:
        """Remove a work queue, if it exists, and drop its table. No records are deleted.

        It raises UsageError if the queue has workers. See `Table.drop` for the other errors.
        """
        from corfu.queues.removal import drop_queue

        await drop_queue(self.internals, name, self.internals.deadline(timeout, writes=True))

    async def streams(self, *, timeout: float | None = None) -> list[str]:
        """Return the sorted names of all streams and tables, except unused deleted ones."""
        deadline = self.internals.deadline(timeout)
        names = await self.internals.backend.list_streams(deadline)
        hidden = await self.internals.backend.hidden_streams(deadline) if names else ()
        return sorted(name for id_, name in names.items() if id_ not in hidden)

    async def append(self, data: bytes | str, *, timeout: float | None = None) -> Position:
        """Append one record, and return its position once it is durable on its whole chain.

        A str is encoded as UTF-8, and readers get the bytes.

        If the call is cancelled, the record may still be appended, but never after a later write of
        this log object.

        Raises:
            NotAppendedError: The record is not in the log and never will be.
            AppendUnknownError: The record may be in the log: the call timed out before the outcome
                was known.
        """
        records = (checked_record(data),)
        deadline = self.internals.deadline(timeout, writes=True)
        return (await self.internals.backend.append(records, deadline))[0]

    async def append_many(
        self,
        records: Sequence[bytes | str | NewRecord],
        *,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> list[Position]:
        """Append records atomically and in order, and return their positions.

        Each record is bytes, a str or a value returned by `Stream.record`. A call may have 16 MiB
        of data, 16 MiB of keys and headers, and 200,000 records. One that exceeds an entry (1 MiB,
        or 64 KB of keys and headers) may have 64 streams. To load more, use `submit`.

        With `unchanged_since`, the condition of `Stream.append` must hold for every record. For a
        condition on only some of them, use `Transaction.append`.

        Raises:
            ChangedError: The condition does not hold. Nothing was appended.
            TooLargeError: The records exceed these limits. Nothing was appended.
            NotAppendedError: None of the records is in the log, and none will be.
            AppendUnknownError: Either all of the records may be in the log, or none.
        """
        deadline = self.internals.deadline(timeout, writes=True)
        # Validate all records before packing any, so that an invalid one fails only this call.
        checked = checked_records(records)
        if unchanged_since is None:
            return await self.internals.append_all(checked, deadline)
        of_streams = tuple(each for each in checked if isinstance(each, NewRecord))
        if len(of_streams) < len(checked):
            raise UsageError("unchanged_since needs records of streams: use stream.record(data)")
        return await stream_conditions.append_if_unchanged(
            self.internals, of_streams, unchanged_since, deadline
        )

    def submit(self, data: bytes | str, *, timeout: float | None = None) -> Submitted:
        """Queue one record for appending, and return immediately.

        This is the fastest way to append many records. Await the result, now or later, to get the
        record's position, or use its `add_done_callback`. Awaiting raises the same errors as
        `append`. Records are stored in the order of the calls, and one that fails leaves a gap. The
        queue is unbounded, so call `drain` for backpressure:

            for record in records:
                submitted.append(log.submit(record))
                await log.drain()
        """
        deadline = self.internals.deadline(timeout, writes=True)
        return self.internals.backend.submit(checked_record(data), deadline)

    async def drain(self) -> None:
        """Wait while the bytes of unfinished appends exceed the limit `queue_bytes_max`.

        This also lets the client send full entries, which it otherwise does only when the program
        next awaits something. A long loop of `submit` without `drain` leaves the cluster idle.
        """
        self.internals.enter()
        await self.internals.backend.drain()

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
            TrimmedError: The offset was trimmed, or the record was deleted or erased.
            LostError: No intact copy of the entry is left.
            MissingCodecError: The entry is compressed, and the required library or dictionary is
                missing.
        """
        place = checked_place(place)
        offset, deadline = offset_of(place), self.internals.deadline(timeout)
        value = await self.internals.backend.read(offset, deadline)
        if not raw and is_part(value.headers):
            value = Value(offset, State.DATA, size=ENTRY_HEAD_BYTES)
        elif not raw and is_main(value.headers):
            indexes = [place.index] if isinstance(place, Position) else []
            sparse = await self.internals.scanner.joined_at(value, indexes, deadline)
            value = sparse or await self.internals.scanner.joined(value, deadline)
        self.internals.scanner.require_data(value)
        batch = Batch(renumbered(slice_from(0, value, self.internals.backend.codec)))
        if not isinstance(place, Position):
            self.internals.scanner.count_read([batch])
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
        self.internals.reads.add(self.internals.now(), 1, 1, len(record.data))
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
            raw: Yield the whole log as it is stored: with the internal records of queues, groups,
                mirrors and gateways, the remaining rows of dropped tables, Kafka batches undecoded,
                also those of open and aborted transactions, and each large append as empty records
                without keys, followed by its parts. An embedded log joins those.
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
        options = ScanOptions(start, end, on_lost, timeout, raw=raw)
        if streams is None:
            return self.internals.scanner.log_records(options)
        return self.internals.scanner.stream_records(streams, options)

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
        options = ScanOptions(start, end, on_lost, timeout, raw=raw)
        if streams is None:
            return self.internals.scanner.log_batches(options)
        return self.internals.scanner.stream_batches(streams, options)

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

        From LATEST, it yields every record whose append begins after this call has returned,
        however late the loop begins. The call cannot wait for the leader, so it may also yield the
        last records that other clients have appended before it, usually those of one network
        delay. `follow(await log.tail())` yields none that were acknowledged.

        While the cluster is unreachable, it waits. With `idle_timeout`, the loop ends when it has
        waited that many seconds for a record, whatever the reason. After that, and after a
        cancelled wait, the same iterator continues with the next record.

        The other arguments and the errors are those of `scan`. It raises UsageError when the log is
        closed, and UnwrittenError if `start` is above the tail, because the records appended below
        `start` would be missed.
        """
        options = ScanOptions(
            start, on_lost=on_lost, raw=raw, follow=True, idle_timeout=idle_timeout
        )
        if streams is None:
            return self.internals.scanner.log_records(options)
        return self.internals.scanner.stream_records(streams, options)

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
        options = ScanOptions(
            start, on_lost=on_lost, raw=raw, follow=True, idle_timeout=idle_timeout
        )
        if streams is None:
            return self.internals.scanner.log_batches(options)
        return self.internals.scanner.stream_batches(streams, options)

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
        options = ScanOptions(start, end, on_lost, timeout)
        return self.internals.scanner.arrow_batches(streams, options)

    def follow_arrow(
        self,
        start: Place | Edge = LATEST,
        *,
        streams: Iterable[str] | None = None,
        on_lost: OnLost = "raise",
        idle_timeout: float | None = None,
    ) -> AsyncGenerator[RecordBatch, None]:
        """Like `follow`, but yield Arrow record batches as the records arrive. See `scan_arrow`."""
        options = ScanOptions(start, on_lost=on_lost, follow=True, idle_timeout=idle_timeout)
        return self.internals.scanner.arrow_batches(streams, options)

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
        batches = self.scan_arrow(start, end, streams=streams, on_lost=on_lost, timeout=timeout)
        return await arrow.table_of(batches)

    def group(
        self,
        group: str,
        *,
        streams: Iterable[str],
        start: Place | Edge | datetime = EARLIEST,
        on_slots: members.OnSlots | None = None,
        on_lost: OnLost = "raise",
        on_trimmed: OnLost = "raise",
        name: str | None = None,
        idle_timeout: float | None = None,
    ) -> members.Member:
        """Return a member of a consumer group: readers that share streams and stored cursors.

            async with log.group("mailer", streams=["orders"]) as member:
                async for record in member:
                    ...

        Record keys hash to slots, and each slot is assigned to one member at a time, which receives
        its records in log order. After a crash, the records since the last stored cursor are
        delivered again. After a clean stop or a rebalance, none are.

        Args:
            group: The group's name. The first member creates the group.
            streams: The streams to read. They must exist. If the group reads others, this member
                gets no records until the members with those have left, and then changes the group's
                streams. The group keeps its progress in each stream, also in a removed one.
            start: Where the group starts in the streams that it has never read.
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
            UsageError: On entering the `async with` block: the group exists and reads none of
                these streams.
        """
        options = self._group_options(group, streams, start, on_lost, name, idle_timeout)
        if on_trimmed not in ("raise", "skip"):
            raise UsageError(f'on_trimmed must be "raise" or "skip", not {on_trimmed!r}')
        if on_slots is not None and not callable(on_slots):
            raise UsageError(f"on_slots must be a function, not {type(on_slots).__name__}")
        options = options._replace(on_slots=on_slots, on_trimmed=on_trimmed)
        return members.Member(self.internals, options, self._group_connection(name))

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
        prefetch: bool = True,
    ) -> work_queue.WorkQueue:
        """Return a worker of a work queue, whose jobs are the records of some streams.

            async with log.queue("mailer", streams=["jobs"], tries=5) as queue:
                await queue.run(send_mail, parallel=8)

        Each job goes to a worker that is waiting for one, whatever its key. Jobs may be finished in
        any order, and each is delivered at least once. Retention and trims keep unfinished jobs,
        but forced trims and compaction drop them, with a warning. Workers need a writer's key.

        Args:
            queue: The queue's name. The first worker creates the queue.
            streams: The streams to read. They must exist, and can change as in `group`.
            tries: The maximum number of deliveries of a job, or None for no limit. A delivery
                counts if it ends in `retry` or fails in `run`. If an error or a crash ends the
                worker, it counts only for a job that was alone in it.
            dead: The dead-letter stream, which gets each job that is rejected or runs out of tries
                exactly once. See `Member.run` for its records. The default is `QUEUE.dead`, which
                the first dead letter creates.
            start: Where the queue starts in the streams that it has never read.
            on_lost: What to do at an offset with no intact copy: "raise" or "skip".
            name: This worker's name in `corfu queue show`. The default is its host and process id.
            idle_timeout: End a loop over the worker when it has waited that many seconds for a job.
            prefetch: Whether to claim jobs in batches while they take under 0.2 s and many
                are waiting. Pass False if such jobs are mixed with ones that hold the GIL for long.

        Raises:
            UsageError: On entering the `async with` block: the queue exists and reads none of
                these streams.
        """
        from corfu.queues.context import QueueOptions, queue_group

        own = self._group_options(queue_group(queue), streams, start, on_lost, name, idle_timeout)
        options = QueueOptions(
            queue, own.streams, own.start, on_lost, own.idle_timeout, tries, dead, prefetch
        )
        checked, connection = options.checked(), self._group_connection(name)
        return work_queue.WorkQueue(self.internals, checked, connection, self._session_runner)

    async def queue_stats(self, queue: str) -> statistics.QueueStats:
        """Return the numbers of a queue's waiting, running, delayed and dead jobs.

        No worker has to be running. The first call reads the whole backlog, and later calls on this
        log read only what has changed. The log's timeout applies to each request.

        Raises:
            UsageError: The queue does not exist.
        """
        info = await queue_lookup.queue_info(self.internals, queue)
        return (await statistics.queue_stats(self.internals, info))[0]

    async def group_lag(self, group: str) -> int:
        """Return the number of records of a group's streams that it has not committed.

        Members commit about once a second. The records are read as for `queue_stats`.

        Raises:
            UsageError: The group does not exist.
        """
        lag = await statistics.group_lag(self.internals, checked_name(group, "group"))
        if lag is None:
            raise UsageError(f"there is no group {group!r}: its first member creates it")
        return lag.records

    async def cancel_job(self, queue: str, position: Position) -> bool:
        """Cancel a waiting or delayed job in one queue, given the position of its record.

        Returns:
            True if no worker will start the job. False if it is running or already finished.

        Raises:
            UsageError: The queue or the record does not exist, or a worker must be upgraded.
            AppendUnknownError: The job may have been cancelled.
        """
        from corfu.backlog.cancellation import CancelResult, cancel_job
        from corfu.backlog.editor import QueueEditor

        self.internals.check_write()
        editor = QueueEditor(self.internals, await queue_lookup.queue_info(self.internals, queue))
        if (result := await cancel_job(editor, checked_position(position))) is CancelResult.UNKNOWN:
            raise UsageError(f"the streams of queue {queue} have no record at {position}")
        return result is CancelResult.CANCELLED

    async def replay_dead_letters(
        self, queue: str, positions: Iterable[Position] | None = None, *, dead: str | None = None
    ) -> int:
        """Make a queue's dead letters waiting jobs with no tries used, and return their number.

        Each letter is replayed only once, so an interrupted call can be repeated. Other queues and
        groups of the same streams are not affected.

        Args:
            queue: The queue's name.
            positions: The letters' positions in the dead-letter stream. None selects all.
            dead: The dead-letter stream. The default is each one that the workers have recorded.

        Raises:
            UsageError: The queue or a letter does not exist, or a worker must be upgraded.
            LogStateError: Some letters omit their jobs, which are deleted. The rest were replayed.
        """
        from corfu.backlog.editor import QueueEditor
        from corfu.backlog.replay import Replay

        self.internals.check_write()
        chosen = None if positions is None else list(map(checked_position, positions))
        info = await queue_lookup.queue_info(self.internals, queue)
        replay = Replay(QueueEditor(self.internals, info))
        await replay.run(chosen, None if dead is None else checked_name(dead))
        if replay.problem:
            text = f"{replay.problem}. The other {replay.replayed:,} were replayed"
            raise LogStateError(replay.unrecoverable[0].offset, text)
        return replay.replayed

    def _group_options(
        self,
        group: str,
        streams: Iterable[str],
        start: Place | Edge | datetime,
        on_lost: OnLost,
        name: str | None,
        idle_timeout: float | None,
    ) -> members.GroupOptions:
        """Validate the arguments that groups and queues have in common."""
        self.internals.check()
        if not isinstance(start, datetime):
            start = checked_place(start)
        check_on_lost(on_lost)
        if name is not None and not (isinstance(name, str) and name.isprintable()):
            raise UsageError(f"a member's name must be one line of printable text, not {name!r}")
        names = checked_name(group, "group"), checked_streams(streams)
        idle_s = checked_timeout(idle_timeout, name="idle_timeout")
        return members.GroupOptions(*names, start, None, on_lost, "raise", idle_s)

    @abc.abstractmethod
    def _group_connection(self, label: str | None) -> GroupConnection:
        """Return a new member's connection to this kind of log's group coordinator."""

    async def seek(self, time: float | datetime, *, timeout: float | None = None) -> Offset:
        """Return the offset of the first entry that is not older than `time`.

        Use it as `scan(await log.seek(time))`. It returns the tail if all entries are older, and
        takes O(log n) reads.

        An entry's timestamp is the time at which its records were packed, by the clocks of the
        sequencer's replicas. If timestamps are out of order, the result is one of the offsets where
        an older entry is followed by one that is not older. In a gap of more than a few thousand
        filled or lost offsets, the result may be the start of the gap or an earlier offset. It is
        never later than the correct one.

        Args:
            time: Unix seconds, or a timezone-aware datetime.
            timeout: The timeout in seconds.
        """
        deadline = self.internals.deadline(timeout)
        return await self.internals.scanner.seek(time_us(time), deadline)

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
        cache = self.internals.backend.cache
        known = (cache.hits, cache.misses, cache.bytes)
        # A forked copy of the log appends nothing.
        appends = AppendStats() if self.internals.is_forked else self.internals.backend.appends
        return stats_of(appends, self.internals.reads, known, self.internals.now(), self._opened)

    async def tail(self, *, linearizable: bool = True, timeout: float | None = None) -> Offset:
        """Return the tail: the first offset not yet granted. All completed appends are below it.

        Args:
            linearizable: If True, a majority of sequencer replicas confirms the tail after the call
                begins. If False, the result may be slightly stale, and without a leader it is the
                offset after the last entry that a replica knows of.
            timeout: The timeout in seconds.
        """
        deadline = self.internals.deadline(timeout)
        return (await self.internals.backend.edges(deadline, linearizable=linearizable)).tail

    async def fill(self, offset: int, *, timeout: float | None = None) -> State:
        """Fill an offset below the tail with junk, unless it is already written.

        Returns:
            The offset's final state: DATA, JUNK, TRIMMED or LOST.

        Raises:
            UsageError: The offset is at or above the confirmed tail.
        """
        deadline = self.internals.deadline(timeout, writes=True)
        place = checked_offset(offset)
        # Storage units do not know the tail, so check it here. A fill above the tail would take the
        # offset of a future append.
        tail = (await self.internals.backend.edges(deadline)).tail
        if place >= tail:
            raise UsageError(f"offset {place} is not below the tail, {tail}: not filled")
        return await self.internals.backend.fill(place, deadline)

    async def trim(
        self, offset: int | Edge, *, force: bool = False, timeout: float | None = None
    ) -> Offset:
        """Delete the records below `offset`, and return the trim mark that every unit has.

        LATEST deletes everything that was appended before the call. The trim mark never decreases.
        Held records stay: those of tables and of streams that are compacted or kept forever,
        unfinished jobs, unacknowledged Pulsar messages, and what a mirror has not copied. `force`
        deletes those too, and the tables then fail to load.

        Raises:
            UsageError: The offset is above the confirmed tail. Nothing was trimmed.
            TrimHeldError: No archiver can keep the held records, or Kafka's gateways need them.
            UnavailableError: The timeout has expired, and the trim may take effect.
        """
        deadline = self.internals.deadline(timeout, writes=True)
        return await self.internals.backend.trim(
            await self.internals.trim_end(offset, deadline), deadline, force=force
        )

    async def purge(self, stream: str | None = None, *, timeout: float | None = None) -> None:
        """Apply all policies now, and remove the deleted records from the log's files.

        With `stream`, the deleted records of other streams may stay. This has the requirements of
        `Stream.retain`. It does not change backups or mirrors. An embedded log first deletes the
        rows that have outlived `Table.retain(time=)`; a cluster does that on its own schedule.

        Raises:
            UnavailableError: Files may still have deleted records. It is safe to repeat the call.
        """
        name = None if stream is None else self.stream(stream).name
        await self.internals.backend.purge(name, self.internals.deadline(timeout))

    async def close(self, *, timeout: float | None = None) -> None:
        """Wait until every append has completed or reached its own timeout, then close the log.

        A `timeout` or a cancellation ends the wait earlier, and the unfinished appends then fail.
        Iterators and other calls raise UsageError. Closing a closed log does nothing.

        Raises:
            NotAppendedError: Submitted records have failed, and the program has not retrieved their
                errors. None of them is in the log. The log is closed nevertheless.
            AppendUnknownError: The same, but some of them may be in the log.
        """
        await self._close_and_check(timeout, None)

    async def _close_and_check(self, timeout: float | None, leaving: BaseException | None) -> None:
        internals = self.internals
        if internals.is_closed:
            return
        if internals.is_forked:
            # After a fork, the socket or folder and the pending appends belong to the parent.
            internals.is_closed = True
            return
        if not internals.in_own_loop():
            raise UsageError(OTHER_LOOP)
        seconds = checked_timeout(timeout, at_once=True)
        with internals.backend.failures.closing(leaving):
            await self._close(seconds)

    async def _close(self, timeout_s: float | None) -> None:
        """Close the log without raising the failures of submitted records."""
        internals = self.internals
        until = math.inf if timeout_s is None else internals.now() + timeout_s
        leave_until = internals.now() + LEAVE_S if timeout_s is None else until
        try:
            # Workers append their last outcomes, so the log must still be open.
            await self._leave(internals.workers, leave_until)
            await internals.finish_row_writes(until)
        except asyncio.CancelledError:
            until = internals.now()
            raise
        finally:
            if not internals.is_closed:
                internals.is_closed = True
                await self._close_backend(leave_until, until)
        # A failure takes up to three loop iterations to be counted, and to reach its waiters.
        for _ in range(3):
            await asyncio.sleep(0)

    async def _close_backend(self, leave_until: float, until: float) -> None:
        internals, seconds = self.internals, 0.0
        try:
            await self._leave(internals.members, leave_until)
            seconds = until - internals.now()
        finally:
            try:
                await internals.backend.close(seconds)
            finally:
                internals.free_caches()

    async def _leave(self, joined: Sequence[JoinedMember | JoinedWorker], until: float) -> None:
        if joined:
            await asyncio.gather(*(each.leave(until - self.internals.now()) for each in joined))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._close_and_check(None, error)


async def close_with_loop(log: Log) -> None:
    """Close a log that is still open when its event loop ends. Later calls report the cause."""
    if not log.internals.is_closed:
        # As at exit, nobody could catch the error of `close`.
        await log._close_and_check(None, SystemExit())
        log.internals.fatal_error = log.internals.fatal_error or UsageError(OTHER_LOOP)


__all__ = ["EARLIEST", "LATEST", "Edge", "Log", "LogStats", "OnLost", "Place", "checked_offset"]
