"""`QueueDispatcher`: follows a queue's table and streams, and serves the requests of its workers.

A queue normally has one dispatcher, in one of its workers. That only saves work: every write is
conditional, so dispatchers may run beside each other.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from corfu.api.internals import LogInternals
from corfu.errors import ChangedError, CorfuError, UsageError
from corfu.groups.dead_letters import is_being_erased
from corfu.groups.group_connection import GroupConnection
from corfu.groups.reader_state import ORIGIN
from corfu.messages import RangeCursor
from corfu.queues.change import QueueChange, share_slots
from corfu.queues.context import WorkerContext, queue_group
from corfu.queues.follower import QueueFollower
from corfu.queues.liveness import WorkerLiveness
from corfu.queues.lookahead import Lookahead, needs_lookahead
from corfu.queues.ranges import UNSET, slot_bits
from corfu.queues.reading import QueueReader
from corfu.queues.requests import (
    DispatcherReply,
    QueueStatus,
    Request,
    WriteRequest,
    WriteResult,
    streams_digest,
)
from corfu.queues.selection import PARKED_MAX, JobSelection
from corfu.queues.state import WRITE_INTERVAL_S
from corfu.queues.table import until_available
from corfu.queues.tasks import WorkerTasks
from corfu.queues.view import ALL_SLOTS
from corfu.queues.waiting_workers import WaitingWorkers
from corfu.queues.window import RecordWindow
from corfu.queues.write_batch import WriteBatch, earlier_result
from corfu.runtime.event_loop import ThreadSafeEvent, cancel_and_wait
from corfu.runtime.loggers import LOG, warn_always
from corfu.streams import Stream
from corfu.types import Offset, Position

T = TypeVar("T")

Answer = Callable[[DispatcherReply | UsageError], None]
"""Gets the reply to a request, or the error with which it was refused."""

IDLE_AFTER_S = 5.0
"""A worker or a queue is idle after this long without a write."""

_WAKE_S_MIN, _WAKE_S_MAX, _WAKE_COMMITS = 0.1, 1.0, 3
"""A woken worker must answer within the time of this many commits, within these bounds."""

_STUCK_S = 2.0
"""A dispatcher that makes no progress for this long lets the leader replace it."""

_LOAD_S_PER_ROW = 2e-6
"""The approximate time that a new dispatcher needs for each row of the table."""

_LINGER_S_MIN, _LINGER_LOADS = 1.0, 10
"""`linger` takes this long, plus the time of this many loads."""

_CHECK_S_MAX = 3.0
"""The longest pause between checks of the group, if neither a heartbeat nor a poll starts one."""


class QueueDispatcher:
    """Serves requests with one transaction at a time.

    Attributes:
        status: The queue's latest status.
        is_loaded: Set once `status` is valid.
        has_claims: Whether any worker holds a job.
    """

    def __init__(
        self,
        context: WorkerContext,
        log: LogInternals,
        connection: GroupConnection,
        on_status: Callable[[QueueStatus], None],
    ) -> None:
        """`context` is that of the worker in which the dispatcher runs."""
        options = context.options
        self.status = QueueStatus()
        self.is_loaded = asyncio.Event()
        self.has_claims = False
        self._context = context
        self._log = log
        self._streams = streams_digest(options.streams)
        self._group = queue_group(options.name)
        self._connection = connection
        self._on_status = on_status
        self._changed, self._window_moved = ThreadSafeEvent(), ThreadSafeEvent()
        self._check_due = ThreadSafeEvent()
        self._tasks = WorkerTasks(context.buffer.fail)
        self._table = QueueFollower(
            log, options.name, options.on_lost, self._changed.set, options.streams
        )
        self._reader = QueueReader(log, options.name, options.streams, options.on_lost)
        self._window = RecordWindow()
        self._reading: asyncio.Task[None] | None = None
        self._lookahead: Lookahead | None = None
        self._reading_ahead: asyncio.Task[None] | None = None
        self._lookahead_moved = ThreadSafeEvent()
        self._claims_ahead = False
        """Whether workers get their new jobs from the lookahead in this step."""
        self._has_reported_limit = False
        self._read_error: CorfuError | None = None
        """The error that has stopped the reading of the streams."""
        self._liveness = WorkerLiveness(context.worker)
        self._writes: dict[int, WriteRequest] = {}
        self._waiting = WaitingWorkers()
        self._answers: dict[int, tuple[Request, Answer]] = {}
        self._isolating: dict[int, float] = {}
        self._dead_streams: set[str] = set()
        self._erased: set[Position] = set()
        """The rejected jobs that were erased since their workers last checked them."""
        self._written_until = Offset(0)
        self._written_at = -math.inf
        self._busy_since = self._probing_since = self._next_due = math.inf
        self._started_at = self._active_at = self._ahead_since = context.now()
        self._load_progress = self._table.progress
        self._commit_s = 0.0
        self._conflicts = 0
        self._is_stopping = False
        self._kept: Request | None = None

    @property
    def is_idle(self) -> bool:
        """Whether there was no recent request or write."""
        return self.is_loaded.is_set() and self._context.now() >= self._active_at + IDLE_AFTER_S

    @property
    def replacement_s(self) -> float:
        """The approximate time that a successor would need to get as far as this dispatcher."""
        if not self.is_loaded.is_set():
            return self._context.now() - self._started_at
        ahead_s = 0.0 if self._lookahead is None else self._context.now() - self._ahead_since
        return _LOAD_S_PER_ROW * len(self._table.view.rows) + ahead_s

    def check_health(self) -> bool:
        """Return False if another worker might serve the queue better."""
        if not self.is_loaded.is_set():
            if (progress := self._table.progress) != self._load_progress:
                self._load_progress, self._active_at = progress, self._context.now()
            return self._context.now() < self._active_at + _STUCK_S
        has_failed = self._read_error is not None or self._context.buffer.failure is not None
        since = min(self._busy_since, self._probing_since)
        return not has_failed and self._context.now() < since + _STUCK_S

    def submit(self, request: Request, answer: Answer) -> None:
        """Add a request. It replaces the worker's earlier one, which is then never answered."""
        self._forget(request.worker)
        if request.streams != self._streams:
            answer(UsageError("the worker reads other streams than the dispatcher"))
            return
        self._answers[request.worker] = request, answer
        if self.is_loaded.is_set():
            self._active_at = self._context.now()
        if isinstance(request, WriteRequest):
            self._writes[request.worker] = request
        else:
            self._waiting.add(request)
        self._changed.set()

    def request_check(self) -> None:
        """Have the group, the units and the wall clock checked. Any thread may call this."""
        self._check_due.notify()

    def stop(self) -> None:
        """End `run` once the dispatcher's own worker has no unanswered write or kept request."""
        self._is_stopping = True
        self._changed.set()

    async def linger(self) -> None:
        """Wait much longer than a load takes, unless `stop` would abandon the load."""
        if self._kept is not None or self.is_loaded.is_set():
            await self.is_loaded.wait()
            load_s = _LOAD_S_PER_ROW * len(self._table.view.rows)
            await asyncio.sleep(_LINGER_S_MIN + _LINGER_LOADS * load_s)

    def keep(self, request: Request) -> None:
        """Serve a request of the dispatcher's own worker to its end, even after `stop`."""
        assert request.worker == self._context.worker
        self._kept = request

    def _is_needed_by_own_worker(self) -> bool:
        request, _ = self._answers.get(self._context.worker, (None, None))
        return isinstance(request, WriteRequest) or (request is not None and request is self._kept)

    async def run(self) -> None:
        """Serve until `stop`. Raises the table's errors. The caller must call `aclose`."""
        if not await self._load():
            return
        self._tasks.start(self._retrying(self._table.follow))
        self._tasks.start(self._table.checkpointer.run())
        self._tasks.start(self._watch_group())
        while not self._is_stopping or self._is_needed_by_own_worker():
            self._busy_since = self._context.now()
            await self._retrying(self._step)

    async def _load(self) -> bool:
        """Load the table. Return False if the dispatcher was stopped first."""
        loading = asyncio.create_task(self._retrying(self._table.load))
        loading.add_done_callback(lambda _: self._changed.set())
        try:
            while not loading.done():
                # Another dispatcher can serve a write that this one has not begun.
                if self._is_stopping and self._kept is None:
                    return False
                await self._changed.wait_and_clear()
        finally:
            await cancel_and_wait(loading)
        loading.result()
        return True

    async def finish_checkpoint(self) -> None:
        """See `QueueCheckpointer.finish`."""
        await self._table.checkpointer.finish()

    async def aclose(self) -> None:
        """End the background tasks, and free the queue's state."""
        await self._tasks.aclose()
        self._table.close()
        self._window, self._lookahead = RecordWindow(), None

    def _retrying(self, attempt: Callable[[], Awaitable[T]]) -> Coroutine[object, object, T]:
        return until_available(self._log, self._context.options.name, attempt)

    def _forget(self, worker: int) -> None:
        self._answers.pop(worker, None)
        self._writes.pop(worker, None)
        self._waiting.remove(worker)

    def _answer(self, request: Request, reply: DispatcherReply | UsageError) -> None:
        latest, answer = self._answers.get(request.worker, (None, None))
        if answer is not None and latest == request:
            del self._answers[request.worker]
            self._writes.pop(request.worker, None)
            answer(reply)

    # Transactions.

    async def _step(self) -> None:
        """Make the next write, or wait until one may be necessary."""
        await self._table.reach(self._written_until)
        self._changed.clear()
        self._update_status()
        try:
            if self._table.view.shared != ALL_SLOTS:
                await self._share_slots()
            elif (dead := self._liveness.next_dead(self._table.view)) is not None:
                await self._evict(dead)
            else:
                await self._write_or_wait()
        except ChangedError:
            # The view has the other write now. The pause spreads out the writers that have lost.
            share = min(self._conflicts, len(self._table.view.workers)) / 4
            self._conflicts += 1
            await asyncio.sleep(share * self._log.backend.new_backoff()())
        else:
            self._conflicts = 0

    async def _share_slots(self) -> None:
        """Make all slots shared, before any other write (rule `queue-share-all-slots`)."""
        starts: list[RangeCursor] = []
        if slot_bits(each for each in self._table.view.ranges if each.cursor != UNSET) != ALL_SLOTS:
            deadline = self._log.deadline(None)
            starts = await self._connection.read_cursors(
                self._group, self._context.worker, deadline
            )
        # Another dispatcher may have shared them during that request.
        if (view := self._table.view).shared != ALL_SLOTS:
            change = share_slots(view, starts, self._table.offset + 1)
            self._written_until = await self._table.commit(change)

    async def _evict(self, dead: int) -> None:
        eviction = QueueChange(self._table.view)
        eviction.evict(dead)
        self._isolating.pop(dead, None)
        if (wait := self._waiting.requests.get(dead)) is not None:
            self._waiting.remove(dead)
            self._answer(wait, DispatcherReply(self.status))
        self._written_until = await self._table.commit(eviction.build())

    async def _write_or_wait(self) -> None:
        view, now = self._table.view, self._log.wall_time()
        batch = WriteBatch(view, self._table.offset, now, self._erased)
        for request in list(self._writes.values()):
            if (result := earlier_result(view, request)) is None:
                batch.add(request)
            else:
                self._answer(request, self._write_reply(result))
        self._move_lookahead(now)
        self._wake_workers(now)
        due_in_s = self._written_at + WRITE_INTERVAL_S - self._context.now()
        # Outcomes rarely conflict, so they do not wait for claims that keep failing.
        has_only_rows = bool(batch.change.jobs) and batch.change.spans == view.spans
        is_hurried = self._conflicts > 1 and due_in_s <= 0 and has_only_rows
        results = batch.finish(None if is_hurried else self._selection(batch.change, now))
        is_blocking = self._waiting.has_demand and self._window.is_full
        if batch.change.is_empty:
            self._report_read_error()
            await self._wait(now, math.inf)
        elif batch.requests or due_in_s <= 0 or not batch.change.room or is_blocking:
            await self._commit(batch, results)
        else:
            await self._wait(now, due_in_s)

    async def _commit(self, batch: WriteBatch, results: list[WriteResult]) -> None:
        began = self._context.now()
        try:
            if batch.letters and batch.dead is not None and batch.dead not in self._dead_streams:
                # The view may change meanwhile, so the next step plans the batch again.
                await Stream(self._log, batch.dead).create()
                self._dead_streams.add(batch.dead)
                return
            change = batch.change.build()
            check = partial(self._check_letters, batch.requests) if batch.letters else None
            self._written_until = await self._table.commit(change, batch.letters, check, large=True)
        except UsageError as refusal:
            if not batch.letters:
                raise
            # Other workers then serve themselves, so that each learns only of its own errors.
            senders = [each for each in batch.requests if each.letters]
            others = [each for each in senders if each.worker != self._context.worker]
            for request in others or senders:
                self._answer(request, refusal)
            return
        self._written_at = self._active_at = began
        self._erased.clear()
        await self._table.reach(self._written_until)
        self._commit_s = self._context.now() - began
        results = list(map(self._with_records, results))
        self._update_status()
        for request, result in zip(batch.requests, results, strict=True):
            if request.is_last:
                self._isolating.pop(request.worker, None)
            self._answer(request, self._write_reply(result))

    async def _check_letters(self, requests: list[WriteRequest]) -> None:
        """Raise ChangedError if a job is erased whose dead letter is being committed."""
        backend, deadline = self._log.backend, self._log.deadline(None)
        erasures = await backend.erasures(deadline)
        erased = [
            position
            for each in requests
            for position, letter in zip(each.report.rejected, each.letters, strict=False)
            if await is_being_erased(backend, erasures, letter, deadline)
        ]
        has_lease_under = self._context.membership.has_lease_under
        outdated = {
            position
            for each in requests
            if each.letters
            for position in each.report.rejected
            if position.offset < erasures.finished_until or not has_lease_under(each.purge_version)
        }
        if jobs := sorted(outdated - self._erased):
            self._reader.letter_rows = dict(self._table.view.letter_rows)
            found = await self._reader.fetch(jobs)
            erased += [each for each in jobs if each not in found]
        if not self._erased.issuperset(erased):
            self._erased.update(erased)
            raise ChangedError("a rejected job was erased")

    def _write_reply(self, result: WriteResult) -> DispatcherReply:
        return DispatcherReply(self.status, result, dict(self._table.view.letter_rows))

    def _with_records(self, result: WriteResult) -> WriteResult:
        """Add the records of parked jobs that were read recently."""
        recent = partial(self._window.recent, now=self._context.now())
        claimed = [
            job if job.record else job._replace(record=recent(job.position))
            for job in result.claimed
        ]
        return replace(result, claimed=claimed, purge_version=self._window.purge_version)

    def _selection(self, change: QueueChange, now: float) -> JobSelection:
        ahead = self._lookahead.records if self._lookahead and self._claims_ahead else None
        return JobSelection(change, self._window, now, self._isolating, ahead)

    async def _wait(self, planned_at: float, left_s: float) -> None:
        self._next_due = math.inf
        if self._waiting.has_demand:
            left_s = min(left_s, self._waiting.deadline - self._context.now())
            # `_watch_group` ends the wait if the wall clock jumps past this time.
            self._next_due = self._table.view.next_due(planned_at)
            left_s = min(left_s, self._next_due - self._log.wall_time())
        self._busy_since = math.inf
        await self._changed.wait_at_most(max(left_s, 0.001))

    # Waiting workers.

    def _wake_workers(self, now: float) -> None:
        waiting = self._waiting
        for request in waiting.take_outdated(self.status):
            self._answer(request, DispatcherReply(self.status))
        if waiting.has_demand:
            trial = self._selection(QueueChange(self._table.view), now)
            timeout_s = min(max(_WAKE_S_MIN, _WAKE_COMMITS * self._commit_s), _WAKE_S_MAX)
            reply = DispatcherReply(replace(self.status, has_backlog=True))
            writes = self._writes.values()
            for request in waiting.take_woken(trial, writes, self._context.now(), timeout_s):
                self._answer(request, reply)

    def _report_read_error(self) -> None:
        """Pass a read error to the dispatcher's own worker, once no earlier job is left for it."""
        own = self._waiting.requests.get(self._context.worker)
        if self._read_error is not None and own is not None and own.demand.waiting:
            self._context.buffer.fail(self._read_error)

    # The streams and the group.

    def _update_status(self) -> None:
        view, cursor, has_unread, is_loading = self._table.view, ORIGIN, False, False
        has_spans = len(view.spans) > 1
        self.has_claims = has_spans or bool(view.held)
        if view.shared == ALL_SLOTS:
            start, window = view.first_unclaimed, self._move_window()
            has_unread = bool(window.positions) and window.positions[-1] >= start
            # After an election, the archive serves no reads until the archivers have reported.
            is_loading = window.is_loading
            is_pending = has_spans or has_unread
            cursor = view.spans[0].start if is_pending else max(start, window.reached)
        self._report_limit(has_unread)
        due, _ = next(view.claimable(), (math.inf, None))
        self.status = QueueStatus(
            self._table.offset,
            view.reset_fence,
            cursor=min(cursor, view.parked.first),
            has_backlog=has_unread or is_loading or due <= self._log.wall_time(),
        )
        self.is_loaded.set()
        self._on_status(self.status)

    def _report_limit(self, has_unread: bool) -> None:
        """Warn once that records wait at `PARKED_MAX`, and again after half the jobs have left."""
        parked = len(self._table.view.parked)
        if parked < PARKED_MAX // 2:
            self._has_reported_limit = False
        elif parked >= PARKED_MAX and has_unread and not self._has_reported_limit:
            self._has_reported_limit = True
            warn_always(
                "queue %s has reached its limit of %d delayed or retried jobs: later jobs wait "
                "until some of these have run or are cancelled",
                self._context.options.name,
                PARKED_MAX,
            )

    def _move_window(self) -> RecordWindow:
        start, version = self._table.view.first_unclaimed, self._context.membership.purge_version
        if version != self._window.purge_version or not self._window.move_to(start):
            if self._reading is not None:
                self._reading.cancel()
            self._stop_lookahead()
            self._window, self._read_error = RecordWindow(start, version), None
            self._reading = self._tasks.start(self._read(self._window))
        if not self._window.is_full:
            self._window_moved.set()
        return self._window

    async def _read(self, window: RecordWindow) -> None:
        batches = self._reader.follow(window.start, self._context.membership.cursor)
        try:
            async with aclosing(batches):
                async for batch in batches:
                    window.add(batch.records, batch.reached, self._context.now())
                    self._changed.set()
                    while window.is_full:
                        await self._window_moved.wait_and_clear()
        except CorfuError as error:
            self._read_error = error
            self._changed.set()

    def _move_lookahead(self, now: float) -> None:
        """Start a lookahead if it is needed, and keep it until the window has caught up."""
        view, window, lookahead = self._table.view, self._window, self._lookahead
        self._claims_ahead = needs_lookahead(view, window, now)
        if lookahead is None and self._claims_ahead:
            self._lookahead = lookahead = Lookahead(window, now)
            self._ahead_since = self._context.now()
            self._reading_ahead = self._tasks.start(self._read_ahead(lookahead))
        if lookahead is None:
            return
        lookahead.drop_claimed(view)
        self._lookahead_moved.set()
        if not self._claims_ahead and lookahead.reached <= window.reached:
            self._stop_lookahead()

    def _stop_lookahead(self) -> None:
        if self._reading_ahead is not None:
            self._reading_ahead.cancel()
        self._lookahead = self._reading_ahead = None

    async def _read_ahead(self, lookahead: Lookahead) -> None:
        batches = self._reader.follow(lookahead.reached, UNSET)
        try:
            async with aclosing(batches):
                async for batch in batches:
                    if lookahead.add(batch.records, batch.reached, self._log.wall_time()):
                        self._changed.set()
                    while lookahead.is_full:
                        await self._lookahead_moved.wait_and_clear()
        except CorfuError as error:
            # The window reports the error when it gets there, after the jobs before it.
            LOG.info("queue %s stops its lookahead: %s", self._context.options.name, error)

    async def _watch_group(self) -> None:
        """Check the group's cursors and members after each heartbeat, or each poll while idle."""
        context, liveness, held = self._context, self._liveness, UNSET
        while True:
            # A stored table, or a replay that was interrupted, may have a job without a hold.
            first = self._table.view.parked.first
            if first < context.membership.cursor and first != held:
                await self._retrying(partial(self._hold_jobs, held := first))
            if liveness.must_poll(self._table.view, context.now()):
                rows = liveness.others(self._table.view)
                expired = context.now() - context.membership.lease_s
                members = await self._retrying(self._list_members) if rows else frozenset()
                liveness.on_members(rows, members, context.now(), expired)
                if liveness.next_dead(self._table.view) is not None:
                    self._changed.set()
            # A selection also depends on the time: jobs become due, and isolations end.
            if not self.is_idle or self.has_claims or self._next_due <= self._log.wall_time():
                self._changed.set()
            offset = self._table.offset
            await self._check_due.wait_at_most(_CHECK_S_MAX)
            if offset == self._table.offset:
                await self._probe_units()

    async def _probe_units(self) -> None:
        """Read up to the tail. To a follower, unreachable units look like an empty queue."""
        self._probing_since = self._context.now()
        await self._retrying(partial(self._table.catch_up, linearizable=False))
        self._probing_since = math.inf

    async def _hold_jobs(self, start: Position) -> None:
        await self._log.backend.hold_jobs(self._group, start, self._log.deadline(None))

    async def _list_members(self) -> frozenset[int]:
        return await self._connection.list_members(self._group, self._log.deadline(None))
