"""`EntrySender`: takes each complete entry in Python to its outcome, and resolves its calls.

An entry takes the first of these paths that applies: a large append (`large_writer.py`), a relayed
append (`relay.py`), or a token and a write by this client (`write.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial

from corfu.client.appends.barrier import EARLIER_WRITE_UNFINISHED
from corfu.client.appends.encoder import EntryEncoder
from corfu.client.appends.fast_path import Handover
from corfu.client.appends.large_writer import LargeEntry, LargeWriter
from corfu.client.appends.order import AppendOrder
from corfu.client.appends.packing import (
    EARLIER_APPEND_FAILED,
    Call,
    OutgoingEntry,
    RelayRequest,
    pre_encoded,
)
from corfu.client.appends.pending import PendingAppends
from corfu.client.appends.pipelining import PipelineSupport
from corfu.client.appends.relay import RelayWriter
from corfu.client.appends.round_trips import RoundTrips
from corfu.client.appends.stalls import StallMonitor
from corfu.client.appends.tokens import TokenFetcher, TokenRequest
from corfu.client.appends.write import Inconclusive, Writer, ask_fill
from corfu.client.cluster import Cluster
from corfu.client.process_info import ProcessInfo
from corfu.errors import AppendError, AppendUnknownError, NotAppendedError, UsageError
from corfu.formats.entry import contents_of
from corfu.messages import RELAY_BYTES_MAX
from corfu.refusals import NameReleasedError
from corfu.runtime.event_loop import background_task
from corfu.runtime.loggers import LOG
from corfu.stats import ThroughputCounter
from corfu.types import Offset, Position, Range

_FILL_TRIES = 7
"""Attempts to fill unused offsets. The leader later fills any that remain.

Their backoff spans a probe interval, because a head without Writes learns the window from probes.
"""

_TIMER_SLACK_S = 0.002
"""A timer may fire a millisecond early."""

_SLOW_S = 1.0
"""Appends that take at least this many seconds are logged as warnings."""


class EntrySender:
    """Runs a task for each entry in `PendingAppends.entries`."""

    def __init__(
        self,
        cluster: Cluster,
        pending: PendingAppends,
        encoder: EntryEncoder,
        process: ProcessInfo,
        *,
        flush_in: Callable[[float], None],
        on_progress: Callable[[], None],
        enqueue: Callable[[Call], None],
        begin_part: Callable[[bytes, float], asyncio.Future[Position]],
    ) -> None:
        """Create a sender with no entries.

        Args:
            cluster: Connection to the leader and the units.
            pending: The state of the append pipeline.
            encoder: Encodes an entry again after it has lost calls.
            process: Describes the process, for the diagnosis of its stalls.
            flush_in: Has the queued calls sent within the given number of seconds.
            on_progress: Called when an entry no longer counts against the in-flight limits.
            enqueue: Queues a call again.
            begin_part: Starts to append a part of a large append, with a deadline.
        """
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._pending = pending
        self._flush_in = flush_in
        self._on_progress = on_progress
        self._enqueue = enqueue
        self.tasks: set[asyncio.Task[None]] = set()
        """All unfinished tasks of the append pipeline. They are cancelled when it closes."""
        self.is_closed = False
        self.completed = ThroughputCounter()
        """The entries that Python has appended, and those of a fast path that has failed."""
        self.entries_slow_path = 0
        """The number of entries that Python has appended."""
        self._relay_wait: asyncio.Task[None] | None = None
        """The last task of `order_after_relays`. The barrier is closed until it ends."""
        self.tokens = TokenFetcher(cluster, self.spawn, self.fill_unused, encoder.remove_released)
        self.round_trips = RoundTrips(cluster, self.spawn, self._update_fast_path_relay)
        self.stalls = StallMonitor(
            cluster, process, self.spawn, self._update_fast_path_relay, pending.sync_fast_path
        )
        prune = partial(self._remove_abandoned_calls, encoder)
        self.relay = RelayWriter(cluster, self.tokens, self.round_trips, self.stalls, prune)
        self.support = PipelineSupport(cluster, self.spawn, self._on_support_change)
        self._order = pending.order = AppendOrder(
            cluster,
            self.tokens,
            self.support,
            is_exclusive=self._is_exclusive,
            fast_path_progress=pending.fast_path_progress,
        )
        self._writer = Writer(
            cluster,
            self.tokens,
            self._mark_stalled,
            self.round_trips,
            prune,
            self._order.needs_outcome,
        )
        self._large_writer = LargeWriter(
            cluster, self.tokens, self._writer, encoder.ids, begin_part
        )

    def close(self) -> None:
        """Start no more background work. The caller cancels `tasks`."""
        self.is_closed = True
        self.stalls.close()

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start one of the `tasks`."""
        task = background_task(asyncio.get_running_loop(), work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def start(self, entry: OutgoingEntry, *, is_delayed: bool = False) -> None:
        """Start to append an entry. A delayed one first waits for the barrier."""
        self._pending.add(entry)
        entry.task = self.spawn(self._append_entry(entry, is_delayed=is_delayed))
        self.stalls.on_sent(self._endpoint.now())
        if self.support.epoch is None:
            self.support.update()

    async def _append_entry(self, entry: OutgoingEntry, *, is_delayed: bool) -> None:
        entry.started = True
        began = self._endpoint.now()
        offset: Offset | None = None
        try:
            if is_delayed:
                entry.last_error = EARLIER_WRITE_UNFINISHED
                await self._pending.barrier.wait()
            await self._order.wait(entry)
            if isinstance(entry, LargeEntry):
                offset = await self._large_writer.append(entry, self._wait_for_retry)
            elif (offset := await self.relay.append(entry)) is None:
                offset = await self._writer.append(entry, self._relay_retry)
            assert entry.unsettled is None
        except (AppendError, UsageError) as error:
            self._fail(entry, error)
        except asyncio.CancelledError:
            self._fail(entry, timeout_error(entry, entry.last_error))
            raise
        except BaseException:
            self._fail(entry, AppendUnknownError("internal client error; see the traceback"))
            raise
        else:
            self._cluster.saw(offset)
            entry.appended(offset)
            self._record_stats(entry, began)
            if entry.alone:
                self.round_trips.probe_chain(offset)
        finally:
            self._complete(entry, entry.unsettled if offset is None else offset)
            took_s = self._endpoint.now() - began
            if took_s >= _SLOW_S:
                LOG.warning("an append took %.1f s: %s", took_s, entry.last_error)

    def _is_exclusive(self, entry: OutgoingEntry) -> bool:
        has_backlog = self._pending.unsettled_bytes > RELAY_BYTES_MAX
        return isinstance(entry, LargeEntry) or self.relay.prefers(entry, has_backlog=has_backlog)

    async def _wait_for_retry(self, entry: OutgoingEntry) -> None:
        entry.is_retry = True
        self._pending.unmark_stalled(entry)
        if entry.serial:
            self._order.requeue(entry)
            if self._pending.fast_path is not None:
                # The later entries have lost their offsets too, and need not time out first.
                self._pending.fast_path.hand_over_entries()
            self._pending.sync_fast_path()
            self._order.advance()
            await self._order.wait(entry)

    async def _relay_retry(self, entry: OutgoingEntry) -> Offset | None:
        await self._wait_for_retry(entry)
        return await self.relay.append_if_stalling(entry)

    def _on_support_change(self) -> None:
        if self._pending.fast_path is not None:
            self._pending.fast_path.client.set_pipelined(self.support.is_enabled)
        if not self._pending.is_idle:
            self._flush_in(0.0)

    def _mark_stalled(self, entry: OutgoingEntry) -> None:
        if self._pending.mark_stalled(entry):
            self._on_progress()

    def _record_stats(self, entry: OutgoingEntry, began: float) -> None:
        # Count the entry's body: records of cancelled or expired calls are in the log too.
        if entry.calls:
            began = min(began, entry.calls[0].began)
        records, size = contents_of(entry.body)
        self.completed.add_append(self._endpoint.now(), began, records, size)
        self.entries_slow_path += 1

    def _complete(self, entry: OutgoingEntry, offset: Offset | None) -> None:
        pending = self._pending
        pending.remove(entry, offset)
        self.stalls.on_completed(is_idle=pending.is_idle)
        pending.sync_fast_path()
        self._on_progress()

    # Failures.

    def _fail(self, entry: OutgoingEntry, error: AppendError | UsageError) -> None:
        if entry.unsettled is not None:
            self.order_after_relays()
        if entry.is_abandoned:
            # A cancellation fails no later call, even in ordered mode.
            return
        if isinstance(error, NameReleasedError) and self._pending.is_only_queued_append(entry):
            # Rule `released-id-is-refused`. The queue looks up the streams again.
            for call in entry.take_calls():
                self._enqueue(call)
            return
        kind = type(error)
        for call in entry.calls:
            # Each call gets its own exception object, so that callers do not share a traceback.
            call.fail(kind(str(error)))
        if self._settings.ordered and not entry.failed:
            entry.failed = True
            self._fail_later(entry)

    def _fail_later(self, entry: OutgoingEntry) -> None:
        """Fail every call that follows a failed entry, as ordered mode requires."""
        if not entry.serial:
            # No call follows an entry that has bypassed the queue.
            return
        if self._pending.fast_path is not None:
            self._pending.fast_path.end()
        for later in self._order.later_than(entry):
            later.failed = True
            kind = NotAppendedError if later.unsettled is None else AppendUnknownError
            for call in later.calls:
                call.fail(kind(EARLIER_APPEND_FAILED))
        self._pending.fail_queued(None)

    def _remove_abandoned_calls(self, encoder: EntryEncoder, entry: OutgoingEntry) -> None:
        if encoder.remove_abandoned_calls(entry) and self._settings.ordered:
            self._fail_later(entry)

    def expire(self, call: Call, entry: OutgoingEntry) -> None:
        """Fail a call whose deadline has passed while its entry is in flight."""
        call.fail(timeout_error(entry, entry.last_error))
        if self._settings.ordered and not entry.failed:
            entry.failed = True
            for other in entry.calls:
                other.fail(timeout_error(entry, "an append in the same entry failed"))
            self._fail_later(entry)
        # If other calls remain, `remove_abandoned_calls` precedes the entry's next attempt.
        if entry.unsettled is not None:
            self.order_after_relays()
        elif entry.task is not None and entry.is_abandoned:
            entry.task.cancel()
            if not entry.started:
                # A task cancelled before its first step runs none of its code, so complete the
                # entry here, or later entries would wait forever. No Write was sent, so
                # NotAppendedError remains correct.
                if (token := self.tokens.claim(entry)) is not None:
                    self.tokens.drop(token)
                self._complete(entry, None)

    def order_after_relays(self) -> None:
        """Delay new writes while the leader may still relay an entry that a caller has given up."""
        is_waiting = self._relay_wait is not None and not self._relay_wait.done()
        if not (self.is_closed or is_waiting) and self.tokens.may_overtake_relay():
            self._relay_wait = self.spawn(self.tokens.wait_for_relays())
            self._pending.barrier.close_until(self._relay_wait)
            self._order.hold_until(self._relay_wait)

    def fill_unused(self, unused: Range) -> None:
        """Fill, in the background, the offsets of a range that are on the chain of its start."""
        if not self.is_closed:
            self.spawn(self._fill(unused))

    async def _fill(self, unused: Range) -> None:
        cluster, backoff = self._cluster, self._cluster.backoff()
        for _ in range(_FILL_TRIES):
            budget_s = self._settings.unit_budget_s
            answer = await ask_fill(cluster, unused.start, budget_s, end=unused.end)
            if not isinstance(answer, Inconclusive):
                return
            if not await cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())

    # Cooperation with the fast path.

    def take_over(self, handover: Handover) -> None:
        """Continue entries that the fast path has handed over, from the state that they had."""
        pending, ordered, entries = self._pending, self._settings.ordered, []
        for serial, id_, body, calls, condition in handover.entries:
            entry = OutgoingEntry(calls, id_, 0, ordered=ordered, encode=pre_encoded(body))
            entry.serial = serial
            if condition is not None:
                entry.set_condition(condition)
            entries.append(entry)
        self._take_over_request(handover, entries)
        if entries[0].serial and handover.granted is not None and not self._order.has_placed:
            # The fast path continues meanwhile, but must stop if this write stays unanswered.
            loop = asyncio.get_running_loop()
            loop.call_later(self._order.silent_s + _TIMER_SLACK_S, pending.sync_fast_path)
        for entry in entries:
            entry.alone = pending.is_idle and len(entries) == 1
            self.start(entry)
            for call in entry.calls:
                pending.deadlines.add(call)

    def _take_over_request(self, handover: Handover, entries: list[OutgoingEntry]) -> None:
        """Give the entries of a handover their token and their request in flight, if any."""
        _, granted, request, stride, relayed, layout, refused_until = handover
        if refused_until is not None:
            entries[0].refused_until = refused_until
        elif request is not None and layout is not None and relayed is not None:
            first, any_unit_replied, is_stalling = relayed
            relay = RelayRequest(request, layout, first, is_stalling)
            entries[0].take_over_relay(relay, granted)
            if granted is None:
                # The leader must keep its reply, even if other requests precede the repetition.
                self.tokens.track_relay(relay)
            else:
                self.relay.record_timeout(any_unit_replied=any_unit_replied)
        elif granted is not None:
            entries[0].take_over(granted, request)
        elif request is not None and layout is not None:
            asked = TokenRequest(request, layout, len(entries) * stride, stride)
            self.tokens.take_over(entries, asked, self._pending.fast_path_progress().chain_offset)

    def _update_fast_path_relay(self) -> None:
        """Let the fast path relay small entries while a unit is distant, or the client stalls."""
        fast_path = self._pending.fast_path
        if fast_path is None:
            return
        round_trips, is_stalling = self.round_trips, self.stalls.relays
        if is_stalling or round_trips.has_distant_unit:
            layout, is_supported = self._cluster.layout, is_stalling or round_trips.can_relay
            chains, rtt_s = layout.open_segment.chains, round_trips.max_rtt_s
            fast_path.client.start_relaying(layout.epoch, chains, rtt_s, is_supported, is_stalling)
            self._pending.sync_fast_path()
        else:
            fast_path.client.stop_relaying()


def timeout_error(entry: OutgoingEntry, why: str) -> AppendError:
    """Return the error for a call that ends while its entry is still in progress.

    The error is NotAppendedError only if the entry has no unsettled offset.
    """
    if entry.unsettled is None:
        return NotAppendedError(f"not appended in time: {why}")
    return AppendUnknownError(f"time ran out while offset {entry.unsettled} was unsettled: {why}")
