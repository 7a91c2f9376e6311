"""Appending: what is queued, what is in flight, and when the one becomes the other.

Records that are queued while entries are in flight go together; when nothing is, nothing waits.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Coroutine, Sequence
from functools import partial

from corfu.client.cluster import Cluster
from corfu.client.directory import DirectoryClient
from corfu.client.fan_out import FAN_OUT_BYTES_MAX, FeatureCache
from corfu.client.fast_path import (
    FastPathAppender,
    FastPathBinding,
    Handover,
    PendingLoad,
    supports_fast_path,
)
from corfu.client.packing import (
    AnyRecord,
    Call,
    Encode,
    EntrySize,
    GrantedToken,
    OutgoingEntry,
    Queue,
    RelayRequest,
    Submitted,
    encode_calls,
)
from corfu.client.relay import RelayWriter
from corfu.client.stream_resolver import StreamResolver
from corfu.client.tokens import TokenFetcher, TokenRequest
from corfu.client.write import Inconclusive, Writer, ask_fill
from corfu.config import ENTRY_BYTES_MAX
from corfu.entry import contents_of
from corfu.entry_ids import EntryIds
from corfu.errors import AppendError, AppendUnknownError, CorfuError, NotAppendedError
from corfu.runtime.event_loop import background_task
from corfu.runtime.loggers import LOG
from corfu.stats import AppendStats, ThroughputCounter
from corfu.types import EntryId, Offset, Position

_FILL_TRIES = 3
"""The leader sweeps what a client leaves unfilled, so a client does not try for ever."""

_DEADLINES_KEPT_MIN = 1024

_READY_ENTRIES = 4
"""So many full entries leave together, at least, while a program goes on submitting: each turn of
the event loop costs as much as some records. Measured: 2 and 8 are slower."""


_SLOW_S = 1.0
"""An append that takes so long is worth a line in the program's log."""


class Appender:
    """The append side of a client. Every call ends in one of three ways.

    Its positions, `NotAppendedError` (certain), or `AppendUnknownError`.
    """

    def __init__(
        self,
        cluster: Cluster,
        ids: EntryIds,
        wall_us: Callable[[], int],
        *,
        names: DirectoryClient,
        here: Callable[[], bool],
        compiled: FastPathBinding | None = None,
        submit: Callable[..., object],
        failed: Callable[[Exception], None],
    ) -> None:
        """Make one.

        Args:
            cluster: The way to the leader and the units.
            ids: Makes the entries' ids.
            wall_us: Microseconds since 1970.
            names: Tells the ids of streams.
            here: Whether the caller runs in the event loop of the log.
            compiled: Does what is plain; None: nothing is.
            submit: `Log.submit`, for what is not plain.
            failed: Is called if the compiled path has broken; see `fail`.
        """
        self._cluster = cluster
        self._settings = cluster.settings
        self._resolver = StreamResolver(
            names, self._spawn, on_progress=self._on_progress, refuse=self._refuse
        )
        self._encode: Encode = partial(
            encode_calls, cluster.codec, names.known, shapes=names.shapes
        )
        self._endpoint = cluster.endpoint
        self._ids = ids
        self._wall_us = wall_us
        self._queue = Queue(names.known, ordered=self._settings.ordered)
        self._entries: dict[OutgoingEntry, int] = {}
        """What is in flight, with the bytes that it counts for."""
        self._bytes_in_flight = 0
        self._stalled: dict[OutgoingEntry, int] = {}
        """Those of them that wait for units that do not answer, perhaps for long: others may leave
        in their place. At most as many as may be in flight, and as many bytes."""
        self._bytes_stalled = 0
        self._awaiting_token: set[OutgoingEntry] = set()
        """Those made here that had no token yet. The compiled path waits for them: its requests
        leave some turns sooner, so later calls would get earlier offsets."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._tokens = TokenFetcher(cluster, self._spawn, self._fill_unused)
        self._features = FeatureCache(cluster, self._spawn, self._update_fast_path_relay)
        self._relay = RelayWriter(cluster, self._tokens, self._features)
        self._writer = Writer(cluster, self._tokens, self._mark_stalled, self._features)
        self._flush_timer: asyncio.Handle | None = None
        self._flush_at = 0.0
        self._flush_soon = False
        self._deadlines: list[tuple[float, int, Call]] = []
        self._calls = 0
        self._deadlines_max = _DEADLINES_KEPT_MIN
        self._expiry: asyncio.TimerHandle | None = None
        self._idle: asyncio.Future[None] | None = None
        self._room: asyncio.Future[None] | None = None
        self._closing = False
        self._completed = ThroughputCounter()
        self._fast_path: FastPathAppender | None = None
        if compiled is not None and supports_fast_path(self._settings):
            self._fast_path = FastPathAppender(
                compiled,
                cluster,
                self._tokens,
                names,
                here=here,
                new_ids=ids.several,
                wall_us=wall_us,
                wake=self._flush_in,
                on_completed=self._on_fast_path_completed,
                handed_over=self._take_over,
                otherwise=submit,
                failed=failed,
            )
            cluster.on_change = self._on_cluster_change

    @property
    def fast_path(self) -> FastPathAppender | None:
        """The compiled path; None: there is none, or nothing would be plain."""
        return self._fast_path

    @property
    def is_idle(self) -> bool:
        """Whether every record has its verdict."""
        return not self._queue and not self._entries and not any(self._load)

    @property
    def appends(self) -> AppendStats:
        """What was appended so far, and what is under way."""
        done = self._completed
        if self._fast_path is not None:
            done = done.plus(*self._fast_path.client.stats())
        return AppendStats(
            done=done,
            entries_in_flight=len(self._entries) + self._load.entries,
            bytes_in_flight=self._unsettled_bytes,
            retries=self._cluster.retries,
            failovers=self._cluster.failovers,
        )

    @property
    def uses_fan_out(self) -> bool:
        """Whether a small record that is appended now is to be spread over its chain from here.

        The compiled path does not know how, only how to have the leader do it.
        """
        if not self._features.fan_out_pays or (
            self._fast_path is not None and self._fast_path.client.relays
        ):
            return False
        return self.is_idle

    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """Append records that fit one entry, all in one entry; return their positions.

        Cancelling ends the waiting, not the entry: a record that is in no entry yet is taken out
        of the queue, any other goes on with its entry.

        Raises:
            NotAppendedError: Certainly not in the log, now or ever.
            AppendUnknownError: The time was over before the fate was known.
        """
        if self._fast_path is not None and self._fast_path.accepts(bulk := EntrySize(records)):
            fans_out = bulk.packed <= FAN_OUT_BYTES_MAX and self.uses_fan_out
            if not fans_out and (positions := await self._fast_path.append(records, deadline)):
                return positions
        call = self._enqueue(records, deadline)
        self._schedule_flush()
        return await call.positions()

    def begin_entry(self, body: bytes, deadline: float) -> asyncio.Future[Position]:
        """Let a complete entry leave now, past the queue; return the future of its verdict."""
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        fast_path = (
            None if len(body) <= FAN_OUT_BYTES_MAX and self.uses_fan_out else self._fast_path
        )
        if fast_path is not None and fast_path.begin_entry(body, deadline, future):
            return future
        call = Call((), deadline, future, self._endpoint.now())
        entry = OutgoingEntry(
            [call], self._new_entry_id(), 0, ordered=False, encode=_pre_encoded(body)
        )
        entry.alone = self.is_idle
        self._put_in_flight(entry)
        self._sync_fast_path()
        self._track_deadline(call)
        return future

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """Queue a record, to be appended like those of `append`; return what to await.

        Records submitted one shortly after another share a call, and the first one's deadline: a
        future and a timer for each would cost more than packing them.
        """
        queue, target = self._queue, self._settings.entry_bytes_target
        submitted = queue.submit(record, deadline, target)
        if submitted is None:
            submitted = Submitted(self._enqueue((record,), deadline, collecting=True), 0)
        # While a pump is due, only a full entry has a reason to leave earlier, and once.
        if self._flush_timer is None or (queue.packed >= target and not self._flush_soon):
            self._schedule_flush()
        return submitted

    async def drain(self) -> None:
        """Wait until fewer than `queue_bytes_max` bytes of records have no verdict yet.

        Lets full entries leave, also if there is nothing to wait for.
        """
        ready = self._queued // self._settings.entry_bytes_target
        if ready >= _READY_ENTRIES and self._has_room():
            # A program that submits without a pause would have nothing leave until it waits, and
            # then wait for all of it: one of the two, it or the cluster, would always be idle.
            await asyncio.sleep(0)
        while self._unsettled_bytes >= self._settings.queue_bytes_max:
            if self._room is None:
                self._room = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._room)

    async def close(self, timeout_s: float) -> None:
        """Bring what is queued and in flight to its verdict, then end what has none.

        The caller lets nothing new in. What is unsettled after `timeout_s` ends as
        AppendUnknownError, what certainly stands nowhere as NotAppendedError.
        """
        self._closing = True
        self._sync_fast_path()
        if not self.is_idle:
            self._idle = asyncio.get_running_loop().create_future()
            self._flush()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._idle
            except TimeoutError:
                self._end_all()
        for handle in (self._flush_timer, self._expiry):
            if handle is not None:
                handle.cancel()
        if self._fast_path is not None:
            self._fast_path.close()
        self._notify_if_room()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def fail(self, why: str) -> None:
        """End everything at once: something here has broken, and is not to be trusted any more."""
        fast_path, self._fast_path = self._fast_path, None
        self._closing = True
        if fast_path is not None:
            self._completed = self._completed.plus(*fast_path.client.stats())
            fast_path.close()
            for future in fast_path.client.abandon():
                if not future.done():
                    future.set_exception(AppendUnknownError(why))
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

    # From the queue into flight.

    @property
    def _load(self) -> PendingLoad:
        """What the compiled path has without a verdict."""
        return PendingLoad(0, 0, 0) if self._fast_path is None else self._fast_path.load

    @property
    def _queued(self) -> int:
        return self._queue.packed + self._load.queued

    @property
    def _unsettled_bytes(self) -> int:
        load = self._load
        return self._queue.packed + self._bytes_in_flight + load.queued + load.bytes

    def _enqueue(
        self, records: Sequence[AnyRecord], deadline: float, *, collecting: bool = False
    ) -> Call:
        future: asyncio.Future[Position] = asyncio.get_running_loop().create_future()
        call = Call(records, deadline, future, self._endpoint.now(), collecting=collecting)
        if self._fast_path is not None and self._fast_path.client.open:
            # Log order is call order: what was queued before goes on before this.
            self._fast_path.hand_over_calls()
        self._queue.put(call)
        self._sync_fast_path()
        self._track_deadline(call)
        if call.columns:
            self._resolver.resolve(call)
        return call

    def _on_progress(self) -> None:
        """Go on: something has left the queue or the flight, or may leave now."""
        self._flush()
        self._notify_if_room()
        self._notify_if_idle()

    def _refuse(self, call: Call, error: CorfuError) -> None:
        """End a call that is queued."""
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
                return
            self._flush_timer.cancel()
        self._flush_at = at
        self._flush_soon = delay_s <= 0
        # Even with no delay one turn later: what is queued in the same turn goes together.
        if delay_s > 0:
            self._flush_timer = loop.call_at(at, self._flush)
        else:
            self._flush_timer = loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Make entries of all that may leave now: only for these are tokens asked for."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        if self._queue:
            while self._queue and self._has_room():
                calls = self._queue.take(self._settings.entry_bytes_target)
                if not calls:
                    break
                self._start_entry(calls)
            self._sync_fast_path()
        if self._fast_path is not None:
            self._fast_path.pump()

    def _sync_fast_path(self) -> None:
        """Let the compiled path take new records, but only while none are queued here."""
        fast_path = self._fast_path
        if fast_path is not None:
            busy = self._queue or (self._settings.ordered and self._entries)
            fast_path.client.open = fast_path.known and not busy and not self._closing
            fast_path.client.set_python_load(*self._active_load, bool(self._awaiting_token))
            fast_path.client.observe_tail(self._cluster.tail)

    @property
    def _active_load(self) -> tuple[int, int]:
        """How many entries count for what may be in flight, and their bytes."""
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
            # One entry without verdict at a time: whatever happens to it, what is called later
            # gets a later token.
            return False
        return (
            entries < settings.entries_in_flight_max
            and size + load.bytes < settings.bytes_in_flight_max
        )

    def _new_entry_id(self) -> EntryId:
        return self._ids.new()

    def _start_entry(self, calls: list[Call]) -> None:
        """Make an entry of calls, and append it."""
        entry = OutgoingEntry(
            calls,
            self._new_entry_id(),
            self._wall_us(),
            ordered=self._settings.ordered,
            encode=self._encode,
        )
        entry.alone = self.is_idle
        if self._fast_path is not None:
            self._awaiting_token.add(entry)
        self._put_in_flight(entry)

    def _put_in_flight(self, entry: OutgoingEntry) -> None:
        """Count an entry as in flight, and start the task that appends it."""
        assert len(entry.body) <= ENTRY_BYTES_MAX
        self._entries[entry] = len(entry.body)
        self._bytes_in_flight += len(entry.body)
        entry.task = self._spawn(self._append_entry(entry))

    # With the compiled path.

    def _on_cluster_change(self) -> None:
        if self._fast_path is not None:
            self._fast_path.look()
            if not self._fast_path.known:
                # Here somebody looks for the leader as long as a record waits for it.
                self._fast_path.hand_over_calls()
            self._sync_fast_path()

    def _update_fast_path_relay(self) -> None:
        """Let the compiled path have small entries carried, while that pays for all chains."""
        if self._fast_path is None:
            return
        if not self._features.fan_out_pays:
            self._fast_path.client.stop_relaying()
        elif self._features.can_relay:
            layout = self._cluster.layout
            chains = layout.open_segment.chains
            self._fast_path.client.start_relaying(layout.epoch, chains, self._features.max_rtt_s)

    def _on_fast_path_completed(self, offset: Offset, queued: bool) -> None:
        """Entries of the compiled path have their verdict, the last one at `offset`.

        As after `_complete`.
        """
        if self.is_idle:
            self._features.probe_chain(offset)
        if queued or self._queue.packed:
            self._flush()
        if self._room is not None:
            self._notify_if_room()
        if self._idle is not None:
            self._notify_if_idle()

    def _take_over(self, handed_over: list[Handover], calls: list[Call]) -> None:
        """Take over what the compiled path gives up, and bring it to its verdict."""
        for each in handed_over:
            entries = []
            for id_, body, own in each.entries:
                entry = OutgoingEntry(
                    own, id_, 0, ordered=self._settings.ordered, encode=_pre_encoded(body)
                )
                if each.relayed is not None and each.request is not None:
                    first, any_unit_replied = each.relayed
                    relay_request = RelayRequest(each.request, each.layout, first)
                    entry.take_over_relay(relay_request, each.granted)
                    if each.granted is not None:
                        self._relay.record_timeout(any_unit_replied=any_unit_replied)
                elif each.granted is not None:
                    entry.take_over(each.granted, each.request)
                entries.append(entry)
            if each.granted is None and each.request is not None and each.relayed is None:
                self._tokens.take_over(
                    entries, TokenRequest(each.request, each.layout, len(entries))
                )
            for entry in entries:
                entry.alone = self.is_idle and len(entries) == 1
                self._put_in_flight(entry)
                for call in entry.calls:
                    self._track_deadline(call)
        for call in calls:
            self._queue.put(call)
            self._track_deadline(call)
        self._sync_fast_path()
        if calls:
            self._schedule_flush()

    async def _append_entry(self, entry: OutgoingEntry) -> None:
        """Append an entry, and tell its calls what became of it."""
        entry.started = True
        began = self._endpoint.now()
        try:
            offset = None
            if entry.relay_request is not None or self._relay.should_relay(entry):
                offset = await self._relay.append(entry)
            if offset is None:
                if entry in self._awaiting_token:
                    await self._take_first_token(entry)
                offset = await self._writer.append(entry)
        except AppendError as error:
            self._fail(entry, error)
        except asyncio.CancelledError:
            self._fail(entry, self._timeout_error(entry, entry.last_error))
            raise
        except BaseException:
            self._fail(entry, AppendUnknownError("the client broke; see the traceback"))
            raise
        else:
            self._cluster.saw(offset)
            entry.appended(offset)
            self._record_stats(entry, began)
            if entry.alone:
                self._features.probe_chain(offset)
        finally:
            self._complete(entry)
            took_s = self._endpoint.now() - began
            if took_s >= _SLOW_S:
                LOG.warning("an append took %.1f s: %s", took_s, entry.last_error)

    async def _take_first_token(self, entry: OutgoingEntry) -> None:
        entry.granted = entry.granted or await self._tokens.take(entry)
        self._awaiting_token.remove(entry)
        if not self._awaiting_token:
            self._sync_fast_path()
            if self._load.queued:
                self._flush_in(0.0)

    def _record_stats(self, entry: OutgoingEntry, began: float) -> None:
        # Those of calls that were given up meanwhile stand in the log, too.
        began = min([began, *(call.began for call in entry.calls[:1])])
        records, size = contents_of(entry.body)
        self._completed.add_append(self._endpoint.now(), began, records, size)

    def _mark_stalled(self, entry: OutgoingEntry) -> None:
        """Let others leave in the place of an entry that waits for units that do not answer."""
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
        """Take an entry out of flight: it has its verdict."""
        self._bytes_in_flight -= self._entries.pop(entry)
        for call in entry.calls:
            call.release()
        self._awaiting_token.discard(entry)
        self._bytes_stalled -= self._stalled.pop(entry, 0)
        self._sync_fast_path()
        self._on_progress()

    def _notify_if_room(self) -> None:
        room = self._room
        if room is not None and self._unsettled_bytes < self._settings.queue_bytes_max:
            self._room = None
            room.set_result(None)

    def _fail(self, entry: OutgoingEntry, error: AppendError) -> None:
        kind = type(error)
        for call in entry.calls:
            # One exception object for each: a traceback belongs to one caller.
            call.fail(kind(str(error)))
        if self._settings.ordered and not entry.failed:
            entry.failed = True
            self._fail_queued(None)

    def _fail_queued(self, behind: Call | None) -> None:
        """In ordered mode: what was called after a failed append is not appended before it."""
        self._queue.fail_all(
            lambda: NotAppendedError("an append that was called before it failed"), behind=behind
        )

    def _notify_if_idle(self) -> None:
        if self._idle is not None and not self._idle.done() and self.is_idle:
            self._idle.set_result(None)

    # Deadlines.

    def _track_deadline(self, call: Call) -> None:
        self._calls += 1
        heapq.heappush(self._deadlines, (call.deadline, self._calls, call))
        kept = self._deadlines
        if len(kept) > self._deadlines_max:
            # Mostly calls that ended long before their deadline. Looked for each time their number
            # has doubled, so that it costs each call a constant.
            kept[:] = [item for item in kept if not item[2].future.done()]
            heapq.heapify(kept)
            self._deadlines_max = max(_DEADLINES_KEPT_MIN, 2 * len(kept))
        if self._expiry is None or kept[0][2] is call:
            self._set_expiry()

    def _set_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        if self._deadlines:
            delay = max(0.0, self._deadlines[0][0] - self._endpoint.now())
            self._expiry = asyncio.get_running_loop().call_later(delay, self._expire_due)

    def _expire_due(self) -> None:
        now = self._endpoint.now()
        self._expiry = None
        while self._deadlines and self._deadlines[0][0] <= now:
            call = heapq.heappop(self._deadlines)[2]
            if not call.future.done():
                self._expire(call)
        self._set_expiry()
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
        if entry.unsettled is None:
            # Nothing of the entry is under way, so it may still leave without this call.
            entry.withdraw(call, self._new_entry_id(), self._wall_us(), self._encode)
            if entry.task is not None and (self._settings.ordered or not entry.calls):
                entry.task.cancel()
                if not entry.started:
                    # Cancelled before its first step, the task runs none of its code, and nobody
                    # else would take the entry out: in ordered mode all would wait for ever. No
                    # Write of it has left, so its calls' end, not appended, stays true.
                    self._tokens.leave(entry)
                    self._complete(entry)

    def _why_queued(self) -> str:
        first = self._queue.first()
        if first is not None and first.unresolved:
            return ": no leader has told the id of a stream"
        return "".join(f": {entry.last_error}" for entry in list(self._entries)[:1])

    def _timeout_error(self, entry: OutgoingEntry, why: str) -> AppendError:
        """Return the honest end of a call whose entry is still on its way.

        Certain only if no offset is unsettled at which a Write of it has left.
        """
        if entry.unsettled is None:
            return NotAppendedError(f"not appended in time: {why}")
        return AppendUnknownError(
            f"time ran out while offset {entry.unsettled} was unsettled: {why}"
        )

    # Tokens that nobody needs.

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


def _pre_encoded(body: bytes) -> Encode:
    """Return what encodes an entry that has its bytes already."""
    return lambda _calls, _id, _now_us: body
