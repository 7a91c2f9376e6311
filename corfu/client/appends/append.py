"""`Appender`: queues a client's append calls and batches them into entries.

Records queued while entries are in flight are batched together. When nothing is in flight, a record
is sent without delay.

With the fast path, calls are queued and packed in Rust, and Python continues only what is handed
over: entries that need a retry or a transfer, large appends, and calls that may have to fail.
Without the fast path, all calls are queued in Python.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from corfu.client.appends.barrier import EARLIER_WRITE_UNFINISHED, WriteBarrier
from corfu.client.appends.deadlines import CallDeadlines
from corfu.client.appends.direct import DirectAppender
from corfu.client.appends.earlier_calls import EarlierCalls
from corfu.client.appends.encoder import EntryEncoder
from corfu.client.appends.fast_path import FastPathAppender, FastPathBinding, Handover
from corfu.client.appends.packing import (
    AnyRecord,
    Call,
    OutgoingEntry,
    Queue,
    Submitted,
    positions_from,
)
from corfu.client.appends.pending import PendingAppends
from corfu.client.appends.record_buffer import AnyBuffer, RecordBuffer
from corfu.client.appends.sender import EntrySender, timeout_error
from corfu.client.appends.stream_resolver import StreamResolver
from corfu.client.appends.unobserved import UnobservedFailures
from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.client.process_info import ProcessInfo
from corfu.config import BURST_BYTES_MAX
from corfu.errors import AppendUnknownError, CorfuError, NotAppendedError
from corfu.formats.entry_ids import EntryIds
from corfu.runtime.event_loop import cancel_and_wait, shielded, wait_until_done
from corfu.stats import AppendStats
from corfu.types import Offset, Position

_READY_ENTRIES = 4
"""Number of queued full entries at which `drain` yields to the event loop to send them.

Each loop iteration costs as much as several records. Values of 2 and 8 measured slower.
"""

_ABANDONED_WAIT_S = 0.5
"""Longest time that closing waits for entries whose calls were all cancelled or have timed out."""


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
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._names = names
        self._queue = Queue(names.permanent, ordered=self._settings.ordered)
        self.failures = UnobservedFailures(self._endpoint.now)
        self.barrier = WriteBarrier(self._on_barrier_change)
        self._pending = PendingAppends(
            cluster,
            self._queue,
            self.barrier,
            CallDeadlines(self._endpoint.now, self._on_deadline),
            lambda: self._sender.relay.tail_age_s_max,
        )
        self.earlier_calls = EarlierCalls(self._endpoint.now, self._pending.oldest_began)
        self._encoder = EntryEncoder(cluster, names, ids, wall_us)
        self._sender: EntrySender = EntrySender(
            cluster,
            self._pending,
            self._encoder,
            process,
            flush_in=self._flush_in,
            on_progress=self._on_progress,
            enqueue=self._enqueue,
            begin_part=lambda body, deadline: self.direct.begin_part(body, deadline),
        )
        self.direct: DirectAppender = DirectAppender(
            cluster, self._pending, self._encoder, self._sender, self._flush_in
        )
        """The appends that bypass the queue. `wait` and `withdraw` accept their futures too."""
        self._resolver = StreamResolver(
            names, self._sender.spawn, on_progress=self._on_progress, refuse=self._refuse
        )
        self._flush_timer: asyncio.Handle | None = None
        """The only scheduled call of `_flush`. It is due at `_flush_at`."""
        self._flush_at = 0.0
        self._flush_soon = False
        """Whether that call was requested without delay."""
        self._records_reported = 0
        """The last number of records in `appends`. It never decreases."""
        self._idle: asyncio.Future[None] | None = None
        """Set only by `finish`, which waits for it until nothing is queued or in flight."""
        self._room: asyncio.Future[None] | None = None
        """The unresolved future for which all callers of `drain` wait, if any do."""
        if compiled is not None:
            self._pending.fast_path = FastPathAppender(
                compiled,
                cluster,
                self._sender.tokens,
                names,
                here=here,
                failures=self.failures,
                ids=ids,
                wall_us=wall_us,
                support=self._sender.support,
                fill=self._sender.fill_unused,
                resolve=partial(self._resolver.prefetch, on_failure=self._pending.take_over_queue),
                wake=self._flush_in,
                on_sent=self._sender.stalls.on_sent,
                on_completed=self._on_fast_path_completed,
                handed_over=self._take_over,
                otherwise=submit,
                failed=failed,
            )
        names.on_ids_expired.append(self._on_ids_expired)
        cluster.on_change = self._on_cluster_change

    @property
    def fast_path(self) -> FastPathAppender | None:
        """The fast path, or None if it is unavailable."""
        return self._pending.fast_path

    @property
    def is_idle(self) -> bool:
        """Whether no record is queued or in flight."""
        return self._pending.is_idle

    @property
    def appends(self) -> AppendStats:
        """Statistics of completed and in-flight appends."""
        pending, parts, done = self._pending, self.direct.parts_in_flight, self._sender.completed
        if pending.fast_path is not None:
            done = done.plus(*pending.fast_path.client.stats())
        # A part counts as a record from its completion until its callback has run. Hide that.
        self._records_reported = max(self._records_reported, done.records - parts)
        return AppendStats(
            done=done.plus(0, self._records_reported - done.records, 0, ()),
            entries_slow_path=self._sender.entries_slow_path,
            entries_in_flight=len(pending.entries) + pending.fast_path_load.entries,
            bytes_in_flight=pending.unsettled_bytes,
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
        fast_path = self._pending.fast_path
        if fast_path is None:
            self._enqueue(Call(records, deadline, future, self._endpoint.now()))
            self._schedule_flush()
        elif not fast_path.client.append(records, deadline, future):
            fast_path.defer(Call(records, deadline, future, self._endpoint.now()))
        return future

    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """See `Backend`."""
        fast_path = self._pending.fast_path
        if fast_path is not None and (buffer := fast_path.client.new_buffer(first)) is not None:
            return buffer
        return RecordBuffer(first, self._settings.entry_bytes_target, self._names.permanent)

    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """Like `begin_append`, for the records of a buffer."""
        fast_path = self._pending.fast_path
        if fast_path is None or isinstance(buffer, RecordBuffer):
            return self.begin_append(buffer.records, deadline)
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        fast_path.client.append_buffer(buffer, deadline, future)
        return future

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """Queue a record for appending and return an awaitable for its position.

        Records submitted in quick succession share one call and the first record's deadline,
        because a future and a timer per record would cost more than packing it.
        """
        if (fast_path := self._pending.fast_path) is not None:
            # The native class has the same interface.
            return cast("Submitted", fast_path.client.submit_record(record, deadline))
        queue, target = self._queue, self._settings.entry_bytes_target
        submitted = queue.submit(record, deadline, target)
        if submitted is None:
            future = self.failures.new_future(asyncio.get_running_loop())
            call = Call((record,), deadline, future, self._endpoint.now(), collecting=True)
            self._enqueue(call)
            submitted = Submitted(call, 0)
        # If a flush is already scheduled, only a full entry brings it forward, and only once.
        if self._flush_timer is None or (queue.packed >= target and not self._flush_soon):
            self._schedule_flush()
        return submitted

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """See `Backend`."""
        fast_path = self._pending.fast_path
        if fast_path is not None and fast_path.remove_records(future, indexes):
            return True
        return self._queue.remove_records(future, indexes)

    def withdraw(self, future: asyncio.Future[Position]) -> None:
        """Ensure that a call whose future was cancelled precedes all later calls, or is dropped.

        It may be appended only if its entry already has a token or was sent to the leader.
        """
        # The queue and the entries in Python drop cancelled calls by themselves.
        if self._pending.fast_path is not None:
            self._pending.fast_path.withdraw(future)
        self._sender.order_after_relays()
        self._notify()

    async def drain(self) -> None:
        """Wait until fewer than `queue_bytes_max` bytes are queued or in flight, or until `close`.

        Also lets full entries be sent when there is no need to wait.
        """
        pending = self._pending
        ready = pending.queued_bytes // self._settings.entry_bytes_target
        if ready >= _READY_ENTRIES and pending.has_room():
            # Without this yield, a program that submits continuously would send nothing until the
            # queue is full and then wait for all of it, so that either the program or the cluster
            # would always be idle.
            await asyncio.sleep(0)
        while self._is_full():
            if self._room is None:
                self._room = asyncio.get_running_loop().create_future()
            await shielded(self._room)

    async def finish(self, deadline: float) -> None:
        """Wait until every call has completed, or until `deadline`. Admit no more calls."""
        pending = self._pending
        self._refuse_calls()
        if pending.is_idle:
            return
        self._idle = asyncio.get_running_loop().create_future()
        self._flush()
        while (left_s := deadline - self._endpoint.now()) > 0:
            if await wait_until_done(self._idle, min(left_s, _ABANDONED_WAIT_S)):
                return
            has_calls = self._queue.first() is not None or any(pending.fast_path_load)
            if not has_calls and all(entry.is_abandoned for entry in pending.entries):
                return

    def _refuse_calls(self) -> None:
        self._pending.is_closing = True
        if self._pending.fast_path is not None:
            self._pending.fast_path.client.open = False

    async def close(self) -> None:
        """Fail the unfinished calls, and end all tasks.

        Appends with an unsettled offset fail with AppendUnknownError, the others with
        NotAppendedError.
        """
        pending = self._pending
        self._refuse_calls()
        if not pending.is_idle:
            self._end_all()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        pending.deadlines.cancel()
        self._sender.close()
        if pending.fast_path is not None:
            pending.fast_path.close()
        self._notify()
        await cancel_and_wait(*self._sender.tasks)

    def fail(self, why: str) -> None:
        """Fail all appends immediately after a fatal error, whose description is `why`."""
        pending, sender = self._pending, self._sender
        fast_path, pending.fast_path = pending.fast_path, None
        pending.is_closing = True
        sender.close()
        if fast_path is not None:
            sender.completed = sender.completed.plus(*fast_path.client.stats())
            fast_path.close()
            queued, sent = fast_path.client.abandon()
            for futures, kind in ((queued, NotAppendedError), (sent, AppendUnknownError)):
                for future in futures:
                    if not future.done():
                        future.set_exception(kind(why))
        for entry in list(pending.entries):
            for call in entry.calls:
                call.fail(AppendUnknownError(why))
        self._queue.fail_all(lambda: NotAppendedError(why))
        for task in list(sender.tasks):
            task.cancel()
        self._notify()

    def _end_all(self) -> None:
        if self._pending.fast_path is not None:
            self._pending.fast_path.end()
        self._queue.fail_all(lambda: NotAppendedError("the log was closed"))
        for entry in list(self._pending.entries):
            for call in list(entry.calls):
                call.fail(timeout_error(entry, "the log was closed"))

    # Batching.

    def _enqueue(self, call: Call) -> None:
        self._queue.put(call)
        self._pending.sync_fast_path()
        self._pending.deadlines.add(call)
        if call.columns:
            self._resolver.resolve(call)

    def _schedule_flush(self) -> None:
        settings, load = self._settings, self._pending.fast_path_load
        if self._queue.packed + load.queued >= settings.entry_bytes_target:
            self._flush_in(0.0)
        elif self._pending.entries or load.entries:
            self._flush_in(settings.gather_s)
        else:
            self._flush_in(settings.linger_s)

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
        pending = self._pending
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        while self._queue and pending.has_room() and not self.barrier.is_closed:
            bytes_target = self._settings.entry_bytes_target
            if (first := self._queue.first()) is not None and first.packed > BURST_BYTES_MAX:
                bytes_target = max(bytes_target, pending.long_entry_bytes())
            calls = self._queue.take(bytes_target)
            if not calls:
                break
            self._start_entry(calls)
        pending.order.advance()
        if pending.fast_path is not None:
            if pending.is_ahead or pending.order.blocks_fast_path:
                pending.sync_fast_path()
            pending.fast_path.pump()

    def _start_entry(self, calls: list[Call]) -> None:
        """Build an entry from `calls` and start appending it."""
        pending, encoder = self._pending, self._encoder
        entry: OutgoingEntry
        if calls[0].is_large:
            assert len(calls) == 1
            entry = encoder.large_entry(calls[0])
        else:
            entry = OutgoingEntry(
                calls,
                encoder.ids.new(),
                encoder.wall_us(),
                ordered=self._settings.ordered,
                encode=encoder.encode,
            )
            entry.alone = pending.is_idle
        entry.serial = pending.take_serial()
        self._sender.start(entry)

    def _on_barrier_change(self) -> None:
        self._pending.sync_fast_path()
        if self._pending.queued_bytes and not self.barrier.is_closed:
            self._flush_in(0.0)

    def _on_progress(self) -> None:
        """Flush and wake waiters after a call has completed or become ready to send."""
        self._flush()
        self._notify()

    def _is_full(self) -> bool:
        # The entries that `close` abandons remain in flight for ever.
        pending = self._pending
        return pending.unsettled_bytes >= self._settings.queue_bytes_max and not pending.is_closing

    def _notify(self) -> None:
        """Wake the callers of `drain` and `finish`, and the conditional appends, that may go on."""
        if (room := self._room) is not None and not self._is_full():
            self._room = None
            room.set_result(None)
        if self._idle is not None and not self._idle.done() and self._pending.is_idle:
            self._idle.set_result(None)
        if self.earlier_calls.waiting:
            self.earlier_calls.notify()

    # Failures of queued calls.

    def _refuse(self, call: Call, error: CorfuError) -> None:
        """Fail a queued call and, in ordered mode, all calls behind it."""
        if self._settings.ordered:
            self._pending.fail_queued(call)
        call.fail(error)

    def _on_deadline(self, call: Call) -> None:
        if call.entry is None:
            self._refuse(call, NotAppendedError(f"not sent in time{self._why_queued()}"))
        else:
            self._sender.expire(call, call.entry)
        self._notify()

    def _why_queued(self) -> str:
        if self.barrier.is_closed:
            return f": {EARLIER_WRITE_UNFINISHED}"
        first = self._queue.first()
        if first is not None and first.unresolved:
            return ": still waiting for a stream id from the leader"
        return "".join(f": {entry.last_error}" for entry in list(self._pending.entries)[:1])

    # Cooperation with the fast path.

    def _on_cluster_change(self) -> None:
        pending = self._pending
        self._sender.stalls.on_cluster_change()
        if self._sender.support.epoch is not None and not self._sender.is_closed:
            self._sender.support.update()
        if pending.fast_path is not None:
            pending.fast_path.look()
            pending.fast_path.client.open = not pending.is_closing
            pending.sync_fast_path()

    def _on_fast_path_completed(self, offset: Offset, queued: bool) -> None:
        """Handle completed fast-path entries, the last of which is at `offset`."""
        is_idle = self._pending.is_idle
        self._sender.stalls.on_completed(is_idle=is_idle)
        if is_idle:
            self._sender.round_trips.probe_chain(offset)
        if queued or self._pending.is_ahead:
            self._flush()
        self._notify()

    def _on_ids_expired(self) -> None:
        """Look up the streams of queued calls again (rule `deleted-id-expires`)."""
        for call in self._queue:
            self._resolver.resolve(call)
        if self._pending.fast_path is not None:
            self._pending.fast_path.after_pump = self._take_over_blocked_queue

    def _take_over_blocked_queue(self) -> None:
        """Take over calls that wait for an expired id, which the fast path requests only once."""
        pending = self._pending
        if pending.fast_path_load.queued and pending.has_room() and not pending.is_ahead:
            pending.take_over_queue()

    def _take_over(self, handed_over: list[Handover], calls: list[Call]) -> None:
        """Take over the entries and queued calls that the fast path has handed over."""
        for each in handed_over:
            self._sender.take_over(each)
        for call in calls:
            self._enqueue(call)
        self._pending.sync_fast_path()
        self._flush_in(0.0)
