"""The append pipeline: queues records, batches them into entries and bounds those in flight.

Records queued while entries are in flight are batched together. When nothing is in flight, a record
is sent without delay.

With the fast path, calls are queued and packed in Rust, and this module continues only what is
handed over: entries that need a retry or a transfer, large appends, and calls that may have to
fail. Whatever is queued here precedes the fast path's queue, which waits until it has tokens.
Without the fast path, all calls are queued here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import accumulate
from typing import cast

from corfu.client.appends.barrier import EARLIER_WRITE_UNFINISHED, WriteBarrier
from corfu.client.appends.deadlines import CallDeadlines
from corfu.client.appends.fast_path import FastPathAppender, FastPathBinding, Handover, PendingLoad
from corfu.client.appends.large_writer import LargeEntry, LargeWriter
from corfu.client.appends.packing import (
    EARLIER_APPEND_FAILED,
    AnyRecord,
    Call,
    Encode,
    GrantedToken,
    OutgoingEntry,
    Queue,
    RelayRequest,
    Submitted,
    data_of,
    encode_calls,
    positions_from,
    pre_encoded,
)
from corfu.client.appends.record_buffer import AnyBuffer, RecordBuffer
from corfu.client.appends.relay import RelayWriter
from corfu.client.appends.round_trips import RoundTrips
from corfu.client.appends.stalls import StallMonitor
from corfu.client.appends.stream_resolver import StreamResolver
from corfu.client.appends.tokens import TokenFetcher, TokenRequest
from corfu.client.appends.write import Inconclusive, Writer, ask_fill
from corfu.client.cluster import Cluster
from corfu.client.directory import DirectoryClient
from corfu.client.gateway_level import check_large_allowed
from corfu.client.process_info import ProcessInfo
from corfu.config import BURST_BYTES_MAX, ENTRY_BYTES_MAX
from corfu.errors import (
    AppendError,
    AppendUnknownError,
    CorfuError,
    NotAppendedError,
    UsageError,
)
from corfu.formats.conditions import Condition
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES, contents_of, encode_entry
from corfu.formats.entry_ids import EntryIds
from corfu.formats.labels import HEADERS_BYTES_MAX, NewRecord, encode_new_headers, slot_of
from corfu.formats.large import LargeAppend
from corfu.refusals import NameReleasedError
from corfu.runtime.event_loop import background_task, shielded
from corfu.runtime.loggers import LOG
from corfu.stats import AppendStats, ThroughputCounter
from corfu.types import EntryId, Offset, Position

_FILL_TRIES = 3
"""Attempts to fill an unused token's offset. The leader later fills any that remain."""

_RATIO_MAX = 4.0
"""An ordered, compressed entry holds at most this many times `entry_bytes_target`."""

_WINDOWS_IN_FLIGHT = 2
"""Entries in flight may fill the heads' congestion windows this many times.

Further entries would hold their tokens for so long on a slow link that their offsets are filled.
"""

_READY_ENTRIES = 4
"""Number of queued full entries at which `drain` yields to the event loop to send them.

Each loop iteration costs as much as several records. Values of 2 and 8 measured slower.
"""


_SLOW_S = 1.0
"""Appends that take at least this many seconds are logged as warnings."""


class Appender:
    """The append side of a client.

    Every call returns its positions, or raises `NotAppendedError` (certainly not in the log) or
    `AppendUnknownError`.
    """

    def __init__(
        self,
        cluster: Cluster,
        ids: EntryIds,
        wall_us: Callable[[], int],
        *,
        names: DirectoryClient,
        process: ProcessInfo,
        here: Callable[[], bool],
        compiled: FastPathBinding | None = None,
        submit: Callable[..., object],
        failed: Callable[[Exception], None],
    ) -> None:
        """Create an appender with an empty queue.

        Args:
            cluster: Connection to the leader and the units.
            ids: Generator of entry ids.
            wall_us: Returns Unix time in microseconds.
            names: Resolves stream names to ids.
            process: Describes the process, for the diagnosis of its stalls.
            here: Returns True if the caller runs in the log's event loop.
            compiled: The fast path, or None to do everything in Python.
            submit: `Log.submit`, the fallback for records that the fast path cannot take.
            failed: Called if the fast path has an internal error; see `fail`.
        """
        self._cluster = cluster
        self._settings = cluster.settings
        self._resolver = StreamResolver(
            names, self._spawn, on_progress=self._on_progress, refuse=self._refuse
        )
        self._encode: Encode = partial(
            encode_calls, cluster.codec, names.known, shapes=names.shapes
        )
        self._names = names
        names.on_ids_expired.append(self._on_ids_expired)
        self._endpoint = cluster.endpoint
        self._ids = ids
        self._wall_us = wall_us
        self._queue = Queue(names.permanent, ordered=self._settings.ordered)
        self._entries: dict[OutgoingEntry, int] = {}
        """Entries in flight, each with its size in bytes."""
        self._bytes_in_flight = 0
        self._stalled: dict[OutgoingEntry, int] = {}
        """In-flight entries that wait for unresponsive units, possibly for a long time.

        They do not count against the in-flight limits, so other entries can be sent. The same
        limits on number and bytes apply to them separately.
        """
        self._bytes_stalled = 0
        self._awaiting_token: set[OutgoingEntry] = set()
        """Entries in flight in Python that have no token yet.

        The fast path waits for them. It sends its requests a few loop iterations sooner, so later
        calls would otherwise get earlier offsets.
        """
        self._is_ahead = False
        """Whether the fast path was last told to wait for calls in Python."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.barrier = WriteBarrier(self._on_barrier_change)
        self._relay_wait: asyncio.Task[None] | None = None
        self._tokens = TokenFetcher(cluster, self._spawn, self._fill_unused, self._remove_released)
        self._round_trips = RoundTrips(cluster, self._spawn, self._update_fast_path_relay)
        self._stalls = StallMonitor(
            cluster, process, self._spawn, self._update_fast_path_relay, self._sync_fast_path
        )
        prune = partial(
            OutgoingEntry.remove_abandoned_calls,
            new_id=self._new_entry_id, wall_us=wall_us, encode=self._encode,
        )  # fmt: skip
        self._relay = RelayWriter(cluster, self._tokens, self._round_trips, self._stalls, prune)
        self._writer = Writer(cluster, self._tokens, self._mark_stalled, self._round_trips, prune)
        self._large_writer = LargeWriter(
            cluster, self._tokens, self._round_trips, ids, self._begin_part
        )
        self._large: LargeEntry | None = None
        """The large append from the queue that is in flight. The next one waits in the queue."""
        self._parts_in_flight = 0
        self._records_reported = 0
        self._flush_timer: asyncio.Handle | None = None
        self._flush_at = 0.0
        self._flush_soon = False
        self._deadlines = CallDeadlines(self._endpoint.now, self._on_deadline)
        self._idle: asyncio.Future[None] | None = None
        self._room: asyncio.Future[None] | None = None
        self._closing = False
        self._completed = ThroughputCounter()
        self._entries_slow_path = 0
        self._fast_path: FastPathAppender | None = None
        if compiled is not None:
            self._fast_path = FastPathAppender(
                compiled,
                cluster,
                self._tokens,
                names,
                here=here,
                ids=ids,
                wall_us=wall_us,
                bytes_target=self._entry_bytes_target,
                resolve=partial(self._resolver.prefetch, on_failure=self._take_over_queue),
                wake=self._flush_in,
                on_sent=self._stalls.on_sent,
                on_completed=self._on_fast_path_completed,
                handed_over=self._take_over,
                otherwise=submit,
                failed=failed,
            )
        cluster.on_change = self._on_cluster_change

    @property
    def fast_path(self) -> FastPathAppender | None:
        """The fast path, or None if it is unavailable."""
        return self._fast_path

    @property
    def is_idle(self) -> bool:
        """Whether no record is queued or in flight."""
        if self._entries or self._queue:
            return False
        # This runs after each append, so it does not build a `PendingLoad`.
        return self._fast_path is None or not any(self._fast_path.client.load())

    @property
    def appends(self) -> AppendStats:
        """Statistics of completed and in-flight appends."""
        parts, done = self._parts_in_flight, self._completed
        if self._fast_path is not None:
            done = done.plus(*self._fast_path.client.stats())
        # A part counts as a record from its completion until `_on_part_done`. Hide that.
        self._records_reported = max(self._records_reported, done.records - parts)
        return AppendStats(
            done=done.plus(0, self._records_reported - done.records, 0, ()),
            entries_slow_path=self._entries_slow_path,
            entries_in_flight=len(self._entries) + self._load.entries,
            bytes_in_flight=self._unsettled_bytes,
            retries=self._cluster.retries,
            failovers=self._cluster.failovers,
        )

    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """Append records atomically, as one entry or a large append, and return their positions.

        See `withdraw` for the effect of cancelling.

        Raises:
            NotAppendedError: The records are not in the log and never will be.
            AppendUnknownError: The deadline passed before the outcome was known.
        """
        future = self.begin_append(records, deadline)
        return positions_from(await self.wait(future), len(records))

    async def wait(self, future: asyncio.Future[Position]) -> Position:
        """Return the result of a call that has begun. Cancelling withdraws the call."""
        try:
            return await future
        except asyncio.CancelledError:
            self.withdraw(future)
            raise

    def begin_append(
        self, records: Sequence[AnyRecord], deadline: float
    ) -> asyncio.Future[Position]:
        """Queue records like `append`, and return a future of the first one's position."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        fast_path = self._fast_path
        if fast_path is None:
            self._enqueue(Call(records, deadline, future, self._endpoint.now()))
            self._schedule_flush()
        elif not fast_path.client.append(records, deadline, future):
            fast_path.defer(Call(records, deadline, future, self._endpoint.now()))
        return future

    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """See `Backend`."""
        fast_path = self._fast_path
        if fast_path is not None and (buffer := fast_path.client.new_buffer(first)) is not None:
            return buffer
        return RecordBuffer(first, self._settings.entry_bytes_target, self._names.permanent)

    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """Like `begin_append`, for the records of a buffer."""
        if self._fast_path is None or isinstance(buffer, RecordBuffer):
            return self.begin_append(buffer.records, deadline)
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        self._fast_path.client.append_buffer(buffer, deadline, future)
        return future

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """See `Backend`."""
        if self._fast_path is not None and self._fast_path.client.remove_records(future, indexes):
            return True
        if self._queue.remove_records(future, indexes):
            return True
        # The call's other records need its entry, which may still move to a higher offset.
        self.barrier.close_until(future)
        return False

    def withdraw(self, future: asyncio.Future[Position]) -> None:
        """Ensure that a call whose future was cancelled precedes all later calls, or is dropped.

        It may be appended only if its entry already has a token or was sent to the leader.
        """
        # The queue and the entries in Python drop cancelled calls by themselves.
        if self._fast_path is not None:
            self._fast_path.withdraw(future)
        self._order_after_relays()

    def _order_after_relays(self) -> None:
        """Delay new writes while the leader may still relay an entry that a caller has given up."""
        is_waiting = self._relay_wait is not None and not self._relay_wait.done()
        if not (self._closing or is_waiting) and self._tokens.may_overtake_relay():
            self._relay_wait = self._spawn(self._tokens.wait_for_relays())
            self.barrier.close_until(self._relay_wait)

    def _on_barrier_change(self) -> None:
        self._sync_fast_path()
        if self._queued and not self.barrier.is_closed:
            self._flush_in(0.0)

    def begin_entry(self, body: bytes, deadline: float) -> asyncio.Future[Position]:
        """Send an encoded entry now, bypassing the queue, and return a future of its position."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        fast_path = None if self.barrier.is_closed else self._fast_path
        if fast_path is not None and fast_path.put_entry(body, deadline, future):
            fast_path.pump()
        else:
            self._begin_in_python(body, deadline, future)
        return future

    def _begin_in_python(
        self,
        body: bytes,
        deadline: float,
        future: asyncio.Future[Position],
        condition: Condition | None = None,
    ) -> None:
        call = Call((), deadline, future, self._endpoint.now())
        entry = OutgoingEntry(
            [call], self._new_entry_id(), 0, ordered=False, encode=pre_encoded(body)
        )
        entry.alone = self.is_idle
        self._begin_single(entry, condition)

    def _begin_single(self, entry: OutgoingEntry, condition: Condition | None = None) -> None:
        """Start to append an entry in Python, for a single call that has bypassed the queue."""
        if condition is not None:
            entry.set_condition(condition)
        self._put_in_flight(entry, is_delayed=self.barrier.is_closed)
        self._sync_fast_path()
        self._deadlines.add(entry.calls[0])

    async def append_if(
        self,
        records: Sequence[AnyRecord],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None,
    ) -> tuple[Position, ...]:
        """Like `append`, but bypass the queue, and get each token only if `condition` holds.

        The ids of the records' streams must be known.
        """
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        call = Call(records, deadline, future, self._endpoint.now())
        call.slots = slots
        if call.is_large:
            self._begin_single(self._large_entry(call), condition)
        else:
            body = self._encode([call], self._new_entry_id(), self._wall_us())
            self._begin_entry_if(body, condition, deadline, future)
        return positions_from(await self.wait(future), len(records))

    def begin_columns_if(
        self,
        records: Sequence[bytes],
        headers: bytes,
        now_us: int,
        condition: Condition,
        deadline: float,
    ) -> asyncio.Future[Position]:
        """Like `append_if`, for records with encoded, uncompressed labels. They may be large."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        size = ENTRY_HEAD_BYTES + len(headers) + RECORD_LENGTH_BYTES * len(records)
        if len(headers) > HEADERS_BYTES_MAX or size + sum(map(len, records)) > ENTRY_BYTES_MAX:
            check = partial(check_large_allowed, self._names)
            call = Call((), deadline, future, self._endpoint.now())
            contents = LargeAppend(records, headers, now_us)
            entry = LargeEntry(call, self._ids, contents, ordered=False, check=check)
            self._begin_single(entry, condition)
        else:
            body = self._cluster.codec.compress(encode_entry(records, now_us, headers))
            self._begin_entry_if(body, condition, deadline, future)
        return future

    def _begin_entry_if(
        self, body: bytes, condition: Condition, deadline: float, future: asyncio.Future[Position]
    ) -> None:
        fast_path = None if self.barrier.is_closed else self._fast_path
        if fast_path is not None and fast_path.put_entry(body, deadline, future, condition):
            fast_path.pump()
        else:
            self._begin_in_python(body, deadline, future, condition)

    def _begin_part(self, body: bytes, deadline: float) -> asyncio.Future[Position]:
        """Like `begin_entry`, for a part. Parts that begin together share a token request."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        self._parts_in_flight += 1
        future.add_done_callback(self._on_part_done)
        if self._fast_path is not None and self._fast_path.put_entry(body, deadline, future):
            self._flush_in(0.0)
        else:
            self._begin_in_python(body, deadline, future)
        return future

    def _on_part_done(self, future: asyncio.Future[Position]) -> None:
        """Correct the statistics: only the main entry counts towards the records."""
        if future.exception() is None:
            self._completed.add(self._endpoint.now(), 0, -1, 0)
        self._parts_in_flight -= 1

    def begin_large(self, contents: LargeAppend, deadline: float) -> asyncio.Future[Position]:
        """Like `begin_entry`, for a large append. It waits for earlier large appends."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        call = Call((), deadline, future, self._endpoint.now())
        self._begin_single(LargeEntry(call, self._ids, contents, ordered=False))
        return future

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """Queue a record for appending and return an awaitable for its position.

        Records submitted in quick succession share one call and the first record's deadline,
        because a future and a timer per record would cost more than packing it.
        """
        if self._fast_path is not None:
            # The native class has the same interface.
            return cast("Submitted", self._fast_path.client.submit_record(record, deadline))
        queue, target = self._queue, self._settings.entry_bytes_target
        submitted = queue.submit(record, deadline, target)
        if submitted is None:
            future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
            call = Call((record,), deadline, future, self._endpoint.now(), collecting=True)
            self._enqueue(call)
            submitted = Submitted(call, 0)
        # If a flush is already scheduled, only a full entry brings it forward, and only once.
        if self._flush_timer is None or (queue.packed >= target and not self._flush_soon):
            self._schedule_flush()
        return submitted

    async def drain(self) -> None:
        """Wait until fewer than `queue_bytes_max` bytes are queued or in flight.

        Also lets full entries be sent when there is no need to wait.
        """
        ready = self._queued // self._settings.entry_bytes_target
        if ready >= _READY_ENTRIES and self._has_room():
            # Without this yield, a program that submits continuously would send nothing until the
            # queue is full and then wait for all of it, so that either the program or the cluster
            # would always be idle.
            await asyncio.sleep(0)
        while self._unsettled_bytes >= self._settings.queue_bytes_max:
            if self._room is None:
                self._room = asyncio.get_running_loop().create_future()
            await shielded(self._room)

    async def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for queued and in-flight appends, then fail the rest.

        The caller must admit no new appends. Appends with an unsettled offset fail with
        AppendUnknownError, the others with NotAppendedError.
        """
        self._closing = True
        if self._fast_path is not None:
            self._fast_path.client.open = False
        if not self.is_idle:
            self._idle = asyncio.get_running_loop().create_future()
            self._flush()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._idle
            except TimeoutError:
                self._end_all()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._deadlines.cancel()
        self._stalls.close()
        if self._fast_path is not None:
            self._fast_path.close()
        self._notify_if_room()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def fail(self, why: str) -> None:
        """Fail all appends immediately after a fatal error, whose description is `why`."""
        fast_path, self._fast_path = self._fast_path, None
        self._closing = True
        self._stalls.close()
        if fast_path is not None:
            self._completed = self._completed.plus(*fast_path.client.stats())
            fast_path.close()
            queued, sent = fast_path.client.abandon()
            for futures, kind in ((queued, NotAppendedError), (sent, AppendUnknownError)):
                for future in futures:
                    if not future.done():
                        future.set_exception(kind(why))
        for entry in list(self._entries):
            for call in entry.calls:
                call.fail(AppendUnknownError(why))
        self._queue.fail_all(lambda: NotAppendedError(why))
        for task in list(self._tasks):
            task.cancel()
        self._notify_if_room()

    def _end_all(self) -> None:
        if self._fast_path is not None:
            self._fast_path.end()
        self._queue.fail_all(lambda: NotAppendedError("the log was closed"))
        for entry in list(self._entries):
            for call in list(entry.calls):
                call.fail(self._timeout_error(entry, "the log was closed"))

    # Batching and sending.

    @property
    def _load(self) -> PendingLoad:
        """Records that the fast path has queued or in flight."""
        return PendingLoad(0, 0, 0) if self._fast_path is None else self._fast_path.load

    @property
    def _queued(self) -> int:
        return self._queue.packed + self._load.queued

    @property
    def _unsettled_bytes(self) -> int:
        load = self._load
        return self._queue.packed + self._bytes_in_flight + load.queued + load.bytes

    def _enqueue(self, call: Call) -> None:
        self._queue.put(call)
        self._sync_fast_path()
        self._deadlines.add(call)
        if call.columns:
            self._resolver.resolve(call)

    def _on_progress(self) -> None:
        """Flush and wake waiters after a call has completed or become ready to send."""
        self._flush()
        self._notify_if_room()
        self._notify_if_idle()

    def _refuse(self, call: Call, error: CorfuError) -> None:
        """Fail a queued call and, in ordered mode, all calls behind it."""
        if self._settings.ordered:
            self._fail_queued(call)
        call.fail(error)

    def _batching_delay_s(self) -> float:
        load = self._load
        if self._queue.packed + load.queued >= self._settings.entry_bytes_target:
            return 0.0
        return self._settings.gather_s if self._entries or load.entries else self._settings.linger_s

    def _schedule_flush(self) -> None:
        self._flush_in(self._batching_delay_s())

    def _flush_in(self, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        at = loop.time() + delay_s
        if self._flush_timer is not None:
            if self._flush_at <= at:
                self._flush_soon |= delay_s <= 0
                return
            self._flush_timer.cancel()
        self._flush_at = at
        self._flush_soon = delay_s <= 0
        # Even with no delay, wait one loop iteration to batch the records queued in it.
        if delay_s > 0:
            self._flush_timer = loop.call_at(at, self._flush)
        else:
            self._flush_timer = loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Build and send entries while the in-flight limits allow. Only these get tokens."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        while (
            self._queue
            and self._has_room()
            and not (self.barrier.is_closed or self._waits_for_large())
        ):
            calls = self._queue.take(self._entry_bytes_target())
            if not calls:
                break
            self._start_entry(calls)
        if self._fast_path is not None:
            if self._is_ahead:
                self._sync_fast_path()
            self._fast_path.pump()

    def _entry_bytes_target(self) -> int:
        """Return the size of the next entry, before compression.

        An ordered client sends one entry per round trip, so it fills the target after compression.
        """
        target = self._settings.entry_bytes_target
        if not self._settings.ordered:
            return target
        return min(int(target * min(self._cluster.codec.ratio, _RATIO_MAX)), ENTRY_BYTES_MAX)

    def _waits_for_large(self) -> bool:
        """Return True if the next call must wait for the large append that is in flight.

        No call may get a token before it does, and another large call waits until it has ended.
        """
        if self._large is None:
            return False
        first = self._queue.first()
        return self._large in self._awaiting_token or (first is not None and first.is_large)

    def _sync_fast_path(self) -> None:
        """Report to the fast path what is queued and in flight here."""
        fast_path = self._fast_path
        if fast_path is not None:
            self._is_ahead = bool(self._queue or self._awaiting_token or self.barrier.is_closed)
            fast_path.client.set_python_load(*self._active_load, self._is_ahead)
            cluster = self._cluster
            fast_path.client.observe_tail(
                cluster.tail, cluster.tail_seen_at, self._relay.tail_age_s_max
            )

    @property
    def _active_load(self) -> tuple[int, int]:
        """Number and total bytes of the entries that count against the in-flight limits."""
        entries = len(self._entries) - len(self._stalled)
        return entries, self._bytes_in_flight - self._bytes_stalled

    def _has_room(self) -> bool:
        load = self._load
        entries, size = self._active_load
        entries += load.entries
        if not entries:
            return True
        settings = self._settings
        if settings.ordered:
            # Only one entry is in flight at a time, so later calls get later tokens even if it has
            # to be retried.
            return False
        return (
            entries < settings.entries_in_flight_max
            and size + load.bytes < settings.bytes_in_flight_max
            and self._fits_windows(entries - load.entries, size)
        )

    def _fits_windows(self, entries: int, size: int) -> bool:
        """Return True if these entries in flight leave room in the heads' congestion windows."""
        # A long entry counts as one burst, since it leaves the window once the head has it.
        size = min(size, entries * BURST_BYTES_MAX)
        layout = self._cluster.layout
        heads = (layout.unit(chain[0]).address for chain in layout.open_segment.chains if chain)
        windows = accumulate(map(self._endpoint.window_bytes, heads))
        return not size or any(size < _WINDOWS_IN_FLIGHT * total for total in windows)

    def _new_entry_id(self) -> EntryId:
        return self._ids.new()

    def _start_entry(self, calls: list[Call]) -> None:
        """Build an entry from `calls` and start appending it."""
        entry: OutgoingEntry
        if calls[0].is_large:
            entry = self._large = self._large_entry(calls[0])
        else:
            entry = OutgoingEntry(
                calls,
                self._new_entry_id(),
                self._wall_us(),
                ordered=self._settings.ordered,
                encode=self._encode,
            )
            entry.alone = self.is_idle
        if self._fast_path is not None or entry is self._large:
            self._awaiting_token.add(entry)
        self._put_in_flight(entry)

    def _large_entry(self, call: Call) -> LargeEntry:
        names, now_us, slot = self._names, self._wall_us(), slot_of(self._new_entry_id())
        headers = encode_new_headers(
            call.records, names.known, names.shapes, slot, now_us, call.slots
        )
        contents = LargeAppend(data_of([call]), headers, now_us)
        check = partial(check_large_allowed, names)
        return LargeEntry(call, self._ids, contents, ordered=self._settings.ordered, check=check)

    def _put_in_flight(self, entry: OutgoingEntry, *, is_delayed: bool = False) -> None:
        """Register an entry as in flight and start the task that appends it."""
        assert len(entry.body) <= ENTRY_BYTES_MAX
        self._entries[entry] = len(entry.body)
        self._bytes_in_flight += len(entry.body)
        entry.task = self._spawn(self._append_entry(entry, is_delayed=is_delayed))
        self._stalls.on_sent(self._endpoint.now())

    # Cooperation with the fast path.

    def _on_cluster_change(self) -> None:
        self._stalls.on_cluster_change()
        if self._fast_path is not None:
            self._fast_path.look()
            self._fast_path.client.open = not self._closing
            self._sync_fast_path()

    def _update_fast_path_relay(self) -> None:
        """Enable relayed appends in the fast path while they pay off, or the client stalls."""
        if self._fast_path is None:
            return
        client, is_stalling = self._fast_path.client, self._stalls.relays
        if is_stalling or self._round_trips.has_distant_unit:
            layout, is_supported = self._cluster.layout, is_stalling or self._round_trips.can_relay
            chains, rtt_s = layout.open_segment.chains, self._round_trips.max_rtt_s
            client.start_relaying(layout.epoch, chains, rtt_s, is_supported, is_stalling)
            self._sync_fast_path()
        else:
            client.stop_relaying()

    def _on_fast_path_completed(self, offset: Offset, queued: bool) -> None:
        """Handle completed fast-path entries, the last of which is at `offset`.

        This is the counterpart of `_complete`.
        """
        is_idle = self.is_idle
        self._stalls.on_completed(is_idle=is_idle)
        if is_idle:
            self._round_trips.probe_chain(offset)
        if queued or self._queue.packed:
            self._flush()
        if self._room is not None:
            self._notify_if_room()
        if self._idle is not None:
            self._notify_if_idle()

    def _on_ids_expired(self) -> None:
        """Look up the streams of queued calls again (rule `deleted-id-expires`)."""
        for call in self._queue:
            self._resolver.resolve(call)
        if self._fast_path is not None:
            self._fast_path.after_pump = self._take_over_blocked_queue

    def _take_over_blocked_queue(self) -> None:
        """Take over calls that wait for an expired id, which the fast path requests only once."""
        if self._load.queued and self._has_room() and not self._is_ahead:
            self._take_over_queue()

    def _take_over_queue(self) -> None:
        """Move the fast path's queue here, where calls can be failed."""
        if self._fast_path is not None:
            self._fast_path.hand_over_calls()

    def _take_over(self, handed_over: list[Handover], calls: list[Call]) -> None:
        """Take over the entries and queued calls that the fast path has handed over."""
        for each in handed_over:
            entries = []
            for id_, body, own, condition in each.entries:
                ordered = self._settings.ordered
                entry = OutgoingEntry(own, id_, 0, ordered=ordered, encode=pre_encoded(body))
                if condition is not None:
                    entry.set_condition(condition)
                entries.append(entry)
            self._take_over_request(each, entries)
            for entry in entries:
                entry.alone = self.is_idle and len(entries) == 1
                # Queued calls do not wait for a conditional entry, which has bypassed the queue.
                if each.granted is None and each.relayed is None and entry.condition is None:
                    self._awaiting_token.add(entry)
                self._put_in_flight(entry)
                for call in entry.calls:
                    self._deadlines.add(call)
        for call in calls:
            self._enqueue(call)
        self._sync_fast_path()
        if calls:
            self._flush_in(0.0)

    def _take_over_request(self, handover: Handover, entries: list[OutgoingEntry]) -> None:
        """Give the entries of a handover their token and their request in flight, if any."""
        _, granted, request, relayed, layout, refused_until = handover
        if refused_until is not None:
            entries[0].refused_until = refused_until
        elif request is not None and layout is not None and relayed is not None:
            first, any_unit_replied, is_stalling = relayed
            relay = RelayRequest(request, layout, first, is_stalling)
            entries[0].take_over_relay(relay, granted)
            if granted is None:
                # The leader must keep its reply, even if other requests precede the repetition.
                self._tokens.track_relay(relay)
            else:
                self._relay.record_timeout(any_unit_replied=any_unit_replied)
        elif granted is not None:
            entries[0].take_over(granted, request)
        elif request is not None and layout is not None:
            self._tokens.take_over(entries, TokenRequest(request, layout, len(entries)))

    async def _append_entry(self, entry: OutgoingEntry, *, is_delayed: bool) -> None:
        """Append an entry and resolve its calls. A delayed one first waits for the barrier."""
        entry.started = True
        began = self._endpoint.now()
        try:
            if is_delayed:
                entry.last_error = EARLIER_WRITE_UNFINISHED
                await self.barrier.wait()
            offset: Offset | None
            if isinstance(entry, LargeEntry):
                offset = await self._large_writer.append(entry, self._on_token)
            else:
                offset = await self._relay.append(entry)
            if offset is None:
                if entry in self._awaiting_token:
                    await self._take_first_token(entry)
                offset = await self._writer.append(entry, self._relay.append_if_stalling)
        except (AppendError, UsageError) as error:
            self._fail(entry, error)
        except asyncio.CancelledError:
            self._fail(entry, self._timeout_error(entry, entry.last_error))
            raise
        except BaseException:
            self._fail(entry, AppendUnknownError("internal client error; see the traceback"))
            raise
        else:
            self._cluster.saw(offset)
            entry.appended(offset)
            self._record_stats(entry, began)
            if entry.alone:
                self._round_trips.probe_chain(offset)
        finally:
            self._complete(entry)
            took_s = self._endpoint.now() - began
            if took_s >= _SLOW_S:
                LOG.warning("an append took %.1f s: %s", took_s, entry.last_error)

    async def _take_first_token(self, entry: OutgoingEntry) -> None:
        entry.granted = entry.granted or await self._tokens.take(entry)
        self._on_token(entry)

    def _on_token(self, entry: OutgoingEntry) -> None:
        self._awaiting_token.discard(entry)
        if entry is self._large:
            self._flush_in(0.0)
        if not self._awaiting_token:
            self._sync_fast_path()
            if self._load.queued:
                self._flush_in(0.0)

    def _record_stats(self, entry: OutgoingEntry, began: float) -> None:
        # Count the entry's body: records of cancelled or expired calls are in the log too.
        began = min([began, *(call.began for call in entry.calls[:1])])
        records, size = contents_of(entry.body)
        self._completed.add_append(self._endpoint.now(), began, records, size)
        self._entries_slow_path += 1

    def _mark_stalled(self, entry: OutgoingEntry) -> None:
        """Stop counting an entry that waits for unresponsive units against the limits."""
        settings, size = self._settings, self._entries[entry]
        if (
            settings.ordered
            or entry in self._stalled
            or len(self._stalled) >= settings.entries_in_flight_max
            or self._bytes_stalled + size > settings.bytes_in_flight_max
        ):
            return
        self._stalled[entry] = size
        self._bytes_stalled += size
        self._sync_fast_path()
        self._flush()

    def _complete(self, entry: OutgoingEntry) -> None:
        """Remove an entry from the in-flight set once its outcome is final."""
        self._bytes_in_flight -= self._entries.pop(entry)
        for call in entry.calls:
            call.release()
        self._awaiting_token.discard(entry)
        if entry is self._large:
            self._large = None
        self._bytes_stalled -= self._stalled.pop(entry, 0)
        self._stalls.on_completed(is_idle=self.is_idle)
        self._sync_fast_path()
        self._on_progress()

    def _notify_if_room(self) -> None:
        room = self._room
        if room is not None and self._unsettled_bytes < self._settings.queue_bytes_max:
            self._room = None
            room.set_result(None)

    def _fail(self, entry: OutgoingEntry, error: AppendError | UsageError) -> None:
        if entry.unsettled is not None:
            self._order_after_relays()
        if entry.is_abandoned:
            # A cancellation fails no later call, even in ordered mode.
            return
        kind = type(error)
        for call in entry.calls:
            # Each call gets its own exception object, so that callers do not share a traceback.
            call.fail(kind(str(error)))
        if self._settings.ordered and not entry.failed:
            entry.failed = True
            self._fail_queued(None)

    def _remove_released(self, entry: OutgoingEntry, error: NameReleasedError) -> bool:
        """Fail an entry's calls that use a refused stream (rule `released-id-is-refused`).

        Returns True if the entry now lacks that stream, and False if it must fail as a whole.
        """
        stream, names, codec = error.stream, self._names, self._cluster.codec
        if stream is None:
            return False
        if stream not in (entry.streams(codec) or (stream,)):
            return True
        names.expire_released(stream)
        # The remaining calls are encoded again, so all their streams need valid ids.
        refused = [
            call
            for call in entry.calls
            if any(
                isinstance(e, NewRecord) and e.stream not in names.permanent for e in call.records
            )
        ]
        if entry.ordered or len(refused) in (0, len(entry.calls)):
            return False
        for call in refused:
            call.fail(NameReleasedError(str(error)))
        entry.remove_abandoned_calls(self._new_entry_id, self._wall_us, self._encode)
        return stream not in (entry.streams(codec) or ())

    def _fail_queued(self, behind: Call | None) -> None:
        """Fail the queued calls after a failed append, as ordered mode requires."""
        self._take_over_queue()
        self._queue.fail_all(
            lambda: NotAppendedError(EARLIER_APPEND_FAILED),
            behind=behind,
        )

    def _notify_if_idle(self) -> None:
        if self._idle is not None and not self._idle.done() and self.is_idle:
            self._idle.set_result(None)

    # Deadlines.

    def _on_deadline(self, call: Call) -> None:
        self._expire(call)
        self._notify_if_room()

    def _expire(self, call: Call) -> None:
        entry = call.entry
        if entry is None:
            self._refuse(call, NotAppendedError(f"not sent in time{self._why_queued()}"))
            return
        call.fail(self._timeout_error(entry, entry.last_error))
        if self._settings.ordered and not entry.failed:
            entry.failed = True
            for other in entry.calls:
                other.fail(self._timeout_error(entry, "an append in the same entry failed"))
            self._fail_queued(None)
        # If other calls remain, `remove_abandoned_calls` precedes the entry's next attempt.
        if entry.unsettled is not None:
            self._order_after_relays()
        elif entry.task is not None and entry.is_abandoned:
            entry.task.cancel()
            if not entry.started:
                # A task cancelled before its first step runs none of its code, so complete the
                # entry here, or ordered mode would block forever. No Write was sent, so
                # NotAppendedError remains correct.
                self._tokens.leave(entry)
                self._complete(entry)

    def _why_queued(self) -> str:
        if self.barrier.is_closed:
            return f": {EARLIER_WRITE_UNFINISHED}"
        first = self._queue.first()
        if first is not None and first.unresolved:
            return ": still waiting for a stream id from the leader"
        return "".join(f": {entry.last_error}" for entry in list(self._entries)[:1])

    def _timeout_error(self, entry: OutgoingEntry, why: str) -> AppendError:
        """Return the error for a call that ends while its entry is still in progress.

        The error is NotAppendedError only if the entry has no unsettled offset.
        """
        if entry.unsettled is None:
            return NotAppendedError(f"not appended in time: {why}")
        return AppendUnknownError(
            f"time ran out while offset {entry.unsettled} was unsettled: {why}"
        )

    # Filling the offsets of unused tokens.

    def _fill_unused(self, granted: GrantedToken) -> None:
        self._spawn(self._fill(granted))

    async def _fill(self, granted: GrantedToken) -> None:
        for _ in range(_FILL_TRIES):
            answer = await ask_fill(
                self._cluster, granted.token.offset, self._settings.unit_budget_s
            )
            if not isinstance(answer, Inconclusive):
                return
            await self._cluster.refresh()

    def _spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = background_task(asyncio.get_running_loop(), work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
