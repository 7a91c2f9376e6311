"""`Member`: the public handle of a consumer group member, and the workers that serve it.

A member joins its group, reads its slots, delivers records to the program, and leaves.
`corfu.client.assignment` tracks which slots it owns and which records are done.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import aclosing
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Protocol, Self

from corfu.client.assignment import Assignment, AssignmentChange, WorkerState
from corfu.client.batch_iterator import BatchIterator
from corfu.client.cluster import Cluster
from corfu.client.dead_letters import MemberCrashedError, append_dead_letter
from corfu.client.heartbeat import (
    HeartbeatLoop,
    HeartbeatRunner,
    ThreadSafeEvent,
    error_of,
)
from corfu.client.reader_state import ReaderState, ReadPlan
from corfu.errors import TrimmedError, UnavailableError, UsageError
from corfu.labels import NewRecord
from corfu.messages import (
    GROUP_SLOTS,
    MEMBER_LABEL_MAX,
    GroupDone,
    GroupId,
    GroupRefused,
    MemberId,
    OpenGroup,
    SlotMapping,
)
from corfu.places import EARLIEST, Edge, OnLost, Place, offset_of
from corfu.runtime.event_loop import background_task, call_soon_if_open
from corfu.runtime.loggers import LOG
from corfu.runtime.program import call_after_fork
from corfu.streams import StreamRecord
from corfu.types import Position

if TYPE_CHECKING:
    from corfu.client.log_client import LogClient

RecordHandler = Callable[[StreamRecord], object]
"""A function that processes one record. It may be `async`."""

OnSlots = Callable[[frozenset[int], frozenset[int]], object]
"""A callback that receives the gained slots and the lost slots. It may be `async`."""

_YIELD_INTERVAL_S = 0.002
"""The longest time that handlers which never await can block the event loop and the readers."""

_RETRY_S_MIN, _RETRY_S_MAX = 0.1, 5.0
_POLL_S = 0.025
"""Between retries, how often a worker checks whether its slot is being reassigned."""


class GroupOptions(NamedTuple):
    """The validated arguments of `Log.group`."""

    group: str
    streams: tuple[str, ...]
    start: Place | Edge | datetime
    on_slots: OnSlots | None
    on_lost: OnLost
    on_trimmed: OnLost
    label: str | None


class Member:
    """A member of a consumer group. Created by `Log.group`.

    The member belongs to the group inside its `async with` block. Leaving the block stores its
    cursors and immediately hands its slots to the other members. If no leader confirms that, the
    exit raises UnavailableError, and the most recently processed records may be delivered again.
    """

    def __init__(
        self, log: LogClient, options: GroupOptions, runner: HeartbeatRunner, id_: MemberId
    ) -> None:
        self._log = log
        self._options = options
        self._cluster = log._backend.cluster
        self._runner = runner
        self._id = id_
        self._assignment = Assignment(
            runner.now, runner.lock(), reports_changes=options.on_slots is not None
        )
        call_after_fork(self._assignment.expire_batch)
        self._entered = False
        self._stopped = False
        self._failure: BaseException | None = None
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._reader_task: asyncio.Task[None] | None = None
        self._loop_worker: Worker | None = None
        self._running = False

    @property
    def slots(self) -> frozenset[int]:
        """The slots that this member owns now. `on_slots` of `Log.group` reports each change."""
        return self._assignment.slots

    def cursor(self, slot: int) -> Position:
        """Return the cursor of an owned slot. All records of the slot below it are done.

        In `on_slots`, a program can rebuild its state for a gained slot by scanning up to the
        cursor.

        Raises:
            UsageError: This member does not own the slot.
        """
        cursor = self._assignment.cursor(slot)
        if cursor is None:
            raise UsageError(f"this member does not have slot {slot!r}")
        return cursor

    def __aiter__(self) -> AsyncIterator[StreamRecord]:
        """Iterate over the records of this member's slots until `stop` is called.

        The records of each slot arrive in log order. A record is done when the loop asks for the
        next one. If the loop exits by an exception or `break`, the current record is delivered
        again, unless `done` was called. While the cluster is unreachable, the iterator waits. It
        raises the same errors as `Log.follow`.
        """
        self._log._enter()
        return self._loop_with(Worker(self, ThreadSafeEvent()))

    def done(self) -> None:
        """Mark the loop's current record as done. Call this before `break`."""
        if self._loop_worker is None:
            raise UsageError("done() must be called inside a loop over the member")
        self._assignment.release(self._loop_worker.hand)

    def stop(self) -> None:
        """End the loop or `run` after the records in progress, and release idle slots now.

        This may be called from a record handler, another thread or a signal handler.
        """
        self._stopped = True
        self._assignment.expire_batch()
        if self._heartbeat_task is not None:
            # Defer the call: a signal may have interrupted this thread while it held the
            # assignment's lock.
            call_soon_if_open(self._heartbeat_task.get_loop(), self._assignment.leave)

    async def run(
        self, handle: RecordHandler, *, parallel: int = 1, tries: int = 1, dead: str | None = None
    ) -> None:
        """Call `handle` for each record until `stop`. A record is done when the call returns.

        Cancelling `run` cancels the handlers, and their records are delivered again. A handler is
        also cancelled when `corfu group skip` skips its record.

        Args:
            handle: An `async` function, or an ordinary one, which blocks the event loop.
            parallel: The maximum number of records in progress, each from a different slot.
            tries: The maximum number of calls of `handle` for one record while it raises. The delay
                between attempts doubles from 0.1 s up to 5 s. With `dead`, a call that crashes the
                process counts too, after two such crashes have made the record a suspect.
            dead: The dead-letter stream. A record that fails every attempt is appended to it, and
                its slot continues. The record keeps its key, data, headers and time, and gains the
                headers `corfu.group`, `corfu.stream`, `corfu.position` and `corfu.error`. Without a
                dead-letter stream, `run` finishes the other records in progress and raises the
                handler's error, and the failed record is not done.
        """
        self._log._enter()
        self._begin_run(handle, parallel, tries, dead)
        workers = [
            Worker(self, ThreadSafeEvent(), _YIELD_INTERVAL_S / parallel) for _ in range(parallel)
        ]
        tasks: list[asyncio.Task[None]] = []
        job = HandlerJob(handle, tries, dead, workers, [])
        try:
            if dead is not None:
                await self._log.stream(dead).create()
            tasks = [asyncio.create_task(worker.work(job)) for worker in workers]
            await asyncio.gather(*tasks)
        finally:
            job.halt()
            for task in tasks:
                task.cancel()
            self._running = False
            await asyncio.gather(*tasks, return_exceptions=True)
        if job.failures:
            raise job.failures[0]

    async def __aenter__(self) -> Self:
        log, options = self._log, self._options
        deadline = log._deadline(None)
        if self._entered:
            raise UsageError("a member can join only once: call log.group(...) for a new one")
        self._entered = True
        group = await log._backend._run(self._open_group(deadline))
        log._enter()
        loop, admitted = asyncio.get_running_loop(), ThreadSafeEvent()
        identity, label = (options.group, group, self._id), options.label or self._runner.label

        async def send_heartbeats(cluster: Cluster) -> None:
            await HeartbeatLoop(
                cluster, self._assignment, identity, label[-MEMBER_LABEL_MAX:]
            ).run_until_left(admitted.notify)

        self._reader_task = background_task(loop, self._supervise_readers())
        self._heartbeat_task = background_task(
            loop, self._runner.run(send_heartbeats, self._cluster)
        )
        self._heartbeat_task.add_done_callback(self._on_heartbeats_ended)
        self._heartbeat_task.add_done_callback(lambda _: admitted.set())
        log._members.append(self)
        try:
            async with asyncio.timeout(deadline - log._now()):
                await admitted.wait()
            self._check()
        except TimeoutError:
            await self._leave(0)
            raise UnavailableError(f"group {options.group}: no leader answered in time") from None
        except BaseException:
            await self._leave(log._close_s)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self._release_slots(Worker(self, ThreadSafeEvent()))
        finally:
            await self._exit(failed=error is not None)

    # Internal methods, also used by `corfu.sync.SyncMember`.

    async def _open_group(self, deadline: float) -> GroupId:
        directory, name, streams = self._log._backend.directory, *self._options[:2]
        # Resolve the streams first: this error suggests a similar name, and the readers need the
        # ids anyway.
        await directory.stream_ids(streams, deadline, create=False)
        start = await self._start()
        message = OpenGroup(self._cluster.endpoint.new_request(), name, streams, start)
        answer = await directory.ask(message, deadline, f"group {name}")
        if isinstance(answer, GroupRefused):
            raise error_of(answer)
        if not isinstance(answer, GroupDone):
            raise UnavailableError(f"group {name}: the leader answered {type(answer).__name__}")
        # The stream of a deleted topic may have been replaced since its id was cached. From now on
        # the group keeps it from being removed.
        if removable := [each for each in streams if each not in directory.permanent]:
            await directory.refresh_shapes(deadline, removable)
        return answer.group

    async def _start(self) -> Position | None:
        start = self._options.start
        if isinstance(start, datetime):
            return Position(await self._log.seek(start), 0)
        if isinstance(start, Edge):
            return None if start is EARLIEST else Position(await self._log.tail(), 0)
        # A group that started above the tail would miss the records appended below its start.
        await self._log._check_granted(offset_of(start))
        return start if isinstance(start, Position) else Position(offset_of(start), 0)

    def _uses_stored_slots(self, streams: Iterable[str]) -> bool:
        """Return True if the group reads one of these streams, and does not map by key."""
        is_stored = self._assignment.mapping.current is SlotMapping.STORED
        return is_stored and not set(self._options.streams).isdisjoint(streams)

    def _check(self) -> None:
        self._log._check()
        if self._failure is not None:
            raise self._failure

    def _loop_with(self, worker: Worker) -> Worker:
        self._prepare_consumer()
        self._assignment.isolate_suspects(enabled=False)
        self._loop_worker = worker
        worker.take_batches()
        return worker

    def _prepare_consumer(self) -> None:
        if self._heartbeat_task is None:
            raise UsageError("the member is not in its group: use it inside its `with` block")
        if self._running:
            raise UsageError("run() is already active: use parallel= for concurrency")
        self._end_loop()

    def _end_loop(self) -> None:
        loop_worker, self._loop_worker = self._loop_worker, None
        if loop_worker is not None:
            loop_worker.halted = True
            self._assignment.give_back(loop_worker.hand)

    def _begin_run(
        self, handle: RecordHandler, parallel: int, tries: int, dead: str | None
    ) -> None:
        if not callable(handle):
            raise UsageError(f"run() takes a function, not {type(handle).__name__}")
        if type(parallel) is not int or not 1 <= parallel <= GROUP_SLOTS:
            raise UsageError(
                f"parallel must be an integer from 1 to {GROUP_SLOTS}, not {parallel!r}"
            )
        if type(tries) is not int or tries < 1:
            raise UsageError(f"tries must be an integer of 1 or more, not {tries!r}")
        if dead in self._options.streams:
            raise UsageError(
                f"dead-letter stream {dead!r} must not be one of the group's input streams"
            )
        self._prepare_consumer()
        self._assignment.isolate_suspects(enabled=dead is not None)
        self._running = True

    async def _release_slots(self, worker: Worker) -> None:
        """Stop delivering records, and notify the program that it loses all its slots."""
        self._stopped = True
        self._end_loop()
        await worker.release_idle_slots()

    async def _exit(self, *, failed: bool) -> None:
        problem = await self._leave(self._log._close_s if failed else self._log._timeout_s)
        if problem and not failed:
            raise UnavailableError(problem, "unknown")

    async def _leave(self, timeout_s: float) -> str:
        """Release all slots and end all tasks. Return a warning on timeout, otherwise ""."""
        heartbeat_task, reading = self._heartbeat_task, self._reader_task
        if heartbeat_task is None or reading is None:
            return ""
        self._stopped = True
        # If `run` is active in another task, its workers still report the slots that they are
        # processing.
        self._assignment.leave(reports_changes=self._running)
        try:
            await asyncio.wait((heartbeat_task,), timeout=timeout_s)
        finally:
            heartbeat_task.cancel()
            reading.cancel()
            await asyncio.wait((heartbeat_task, reading))
            if self._heartbeat_task is not None:
                self._heartbeat_task = None
                self._log._members.remove(self)
        if not heartbeat_task.cancelled():
            return ""
        why = "a record was still in progress" if self.slots else "no leader answered"
        problem = (
            f"group {self._options.group}: the member could not leave in time: {why}; "
            "its last records may be delivered again"
        )
        LOG.warning("%s", problem)
        return problem

    def _on_heartbeats_ended(self, heartbeat_task: asyncio.Task[None]) -> None:
        if not heartbeat_task.cancelled():
            self._failure = heartbeat_task.exception()
        self._assignment.leave()

    async def _supervise_readers(self) -> None:
        """Keep one reader task running for each read that the assignment needs."""
        assignment, changed = self._assignment, ThreadSafeEvent()
        assignment.wake_readers = changed.notify
        readers: dict[ReaderState, tuple[ReadPlan, asyncio.Task[None]]] = {}
        try:
            while True:
                for feed in (assignment.front, assignment.catch_up):
                    if feed in readers and readers[feed][0] is not feed.reading:
                        readers[feed][1].cancel()
                        await asyncio.wait((readers[feed][1],))
                        del readers[feed]
                    if feed not in readers and (reading := feed.reading) is not None:
                        readers[feed] = reading, asyncio.create_task(self._feed(feed, reading))
                await changed.wait_and_clear()
        finally:
            for _, task in readers.values():
                task.cancel()
            await asyncio.gather(*(task for _, task in readers.values()), return_exceptions=True)

    async def _feed(self, feed: ReaderState, reading: ReadPlan) -> None:
        group, woken = self._options.group, ThreadSafeEvent()
        feed.wake = woken.notify
        while True:
            try:
                await self._follow(feed, reading, woken)
            except TrimmedError as error:
                if await self._passes_trimmed(feed, reading, woken):
                    continue
                if self._options.on_trimmed == "skip":
                    LOG.warning("group %s skips records that were trimmed unread: %s", group, error)
                    self._assignment.put(feed, reading, (), Position(error.trim_mark, 0))
                    continue
                remedy = f'run `corfu group reset {group} --to beginning` or pass on_trimmed="skip"'
                error.args = (f"group {group} has fallen behind: {error}; to continue, {remedy}",)
                self._assignment.fail(feed, reading, error)
            except Exception as error:  # noqa: BLE001 - raised where records are asked for
                self._assignment.fail(feed, reading, error)
            return

    async def _follow(self, feed: ReaderState, reading: ReadPlan, woken: ThreadSafeEvent) -> None:
        """Read until the plan is replaced, or the reader has reached the group's barrier."""
        options, (mapping, barrier) = self._options, reading.mapping
        batches = self._log._read_streams(
            options.streams,
            feed.received,
            follow=True,
            slots=reading.slots,
            mapping=mapping,
            on_lost=options.on_lost,
        )
        async with aclosing(batches):
            while feed.reading is reading and (barrier is None or feed.received < barrier):
                while feed.is_full:
                    await woken.wait_and_clear()
                self._assignment.put(feed, reading, *await anext(batches))

    async def _passes_trimmed(
        self, feed: ReaderState, reading: ReadPlan, woken: ThreadSafeEvent
    ) -> bool:
        """Advance a reader over trimmed offsets if the leader knows that they had no record for it.

        The leader finds that out before it trims, so the reply to a new heartbeat has it.
        """
        assignment, reached = self._assignment, feed.received
        number = assignment.request_reply()
        while not assignment.is_answered(number):
            await woken.wait_and_clear()
        resumed = assignment.next_possible(reached)
        assignment.put(feed, reading, (), resumed)
        return resumed > reached


class NotAwaitedError(UsageError):
    """A callback is `async` where it cannot be awaited. The record is not retried."""


class Waker(Protocol):
    """A thread-safe event on which a worker waits for records."""

    def notify(self) -> None:
        """Wake the worker. May be called from any thread."""

    async def wait_and_clear(self) -> None:
        """Wait until the event has been signalled since the previous wait."""


class HandlerJob(NamedTuple):
    """The arguments and shared state of one call of `Member.run`."""

    handle: RecordHandler
    tries: int
    dead: str | None
    workers: list[Worker]
    failures: list[BaseException]

    def halt(self) -> None:
        """Make each worker exit after its current record."""
        for worker in self.workers:
            worker.halted = True
            worker.iterator.expire()
            worker.hand.wake()


class Worker:
    """Processes a member's records one at a time. `corfu.sync` has a blocking subclass."""

    def __init__(
        self,
        member: Member,
        event: Waker,
        yield_interval_s: float = _YIELD_INTERVAL_S,
        wait: Callable[[], StreamRecord] | None = None,
    ) -> None:
        """`wait` is the argument of the worker's `BatchIterator`."""
        self.hand = WorkerState(event.notify, self._skipped)
        self.halted = False
        self._member = member
        self._assignment = member._assignment
        native = member._cluster.codec.native
        kind = BatchIterator if native is None else native.BatchIterator
        self.iterator = self._assignment.new_iterator(kind, wait)
        """Delivers most records after `take_batches`, and otherwise none."""
        self._event = event
        self._yield_interval_s = yield_interval_s
        self._yield_at = 0.0
        self._in_next = False
        self._handling: asyncio.Task[object] | None = None
        """The task that runs `work`, while it awaits a handler."""
        self._interrupted = False

    def take_batches(self) -> None:
        """Take records in batches from now on. The member must have no other active worker."""
        self.hand.iterator = self.iterator

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamRecord:
        if (record := self.iterator.poll()) is not None:
            return record
        if self._in_next or (self.halted and not self._member._stopped):
            raise UsageError("only one loop may iterate over a member: use run(parallel=) for more")
        self._in_next = True
        try:
            self._assignment.release(self.hand)
            record = await self._next()
        finally:
            self._in_next = False
        if record is None:
            raise StopAsyncIteration
        return record

    async def work(self, job: HandlerJob) -> None:
        """Process records until the member stops or a worker of the job fails."""
        if len(job.workers) == 1:
            self.take_batches()
        try:
            record = await self._next()
            while record is not None:
                if not await self._handle(record, job):
                    self._assignment.give_back(self.hand)
                elif (record := self.iterator.poll()) is not None:
                    continue
                else:
                    self._assignment.release(self.hand)
                record = await self._next()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            job.failures.append(error)
        finally:
            # Halt first, or another worker would receive the record that has just failed.
            if not self.halted and (job.failures or not self._member._stopped):
                job.halt()
            self._assignment.give_back(self.hand)

    async def release_idle_slots(self) -> None:
        """Release all slots that have no record in progress, and notify the program."""
        self._assignment.leave()
        while isinstance(change := self._assignment.take(self.hand), AssignmentChange):
            await self._notify_slots(change)

    async def _notify_slots(self, change: AssignmentChange) -> None:
        """Call `on_slots` with the change that this worker has taken."""
        on_slots = self._member._options.on_slots
        assert on_slots is not None
        try:
            await self._await_result(on_slots(frozenset(change.gained), change.lost))
            self._assignment.release(self.hand)
        finally:
            self._assignment.give_back(self.hand)

    async def _next(self) -> StreamRecord | None:
        member, assignment = self._member, self._assignment
        if assignment.now() > self._yield_at:
            await self._sleep(0)
            self._yield_at = assignment.now() + self._yield_interval_s
        while True:
            member._check()
            if self.halted:
                return None
            if member._stopped:
                await self.release_idle_slots()
                return None
            # `poll` and `take` check the lease, so nothing may wait between them and the handler.
            if (record := self.iterator.poll()) is not None:
                return record
            taken = assignment.take(self.hand)
            if isinstance(taken, StreamRecord):
                return taken
            if taken is None:
                await self._event.wait_and_clear()
            elif isinstance(taken, AssignmentChange):
                await self._notify_slots(taken)

    async def _handle(self, record: StreamRecord, job: HandlerJob) -> bool:
        """Call the handler, with retries. Return True if the record is done."""
        pause_s, tried = _RETRY_S_MIN, self.hand.crashes if job.dead is not None else 0
        if tried >= job.tries and job.dead is not None:
            crashed = MemberCrashedError(f"the process died in {tried} of {job.tries} tries")
            LOG.warning("record %s of %s failed: %r", record.position, record.stream, crashed)
            await self._dead_letter(record, crashed, job.dead)
            return True
        while True:
            try:
                result = job.handle(record)
                if result is not None:
                    await self._await_result(result)
            except Exception as error:
                tried += 1
                what = f"record {record.position} of {record.stream}, try {tried} of {job.tries}"
                if not self._assignment.has_record(self.hand):
                    LOG.warning("%s failed after it was skipped: %r", what, error)
                    return False
                if isinstance(error, NotAwaitedError):
                    raise
                if tried == job.tries and job.dead is None:
                    error.add_note(f"group {self._member._options.group}: {what}")
                    raise
                LOG.warning("%s failed: %r", what, error)
                if tried == job.tries and job.dead is not None:
                    await self._dead_letter(record, error, job.dead)
                    return True
            else:
                return True
            for _ in range(round(pause_s / _POLL_S)):
                await self._sleep(_POLL_S)
                if self.halted or not self._assignment.may_retry(self.hand):
                    return False
            pause_s = min(2 * pause_s, _RETRY_S_MAX)

    async def _dead_letter(self, record: StreamRecord, error: Exception, dead: str) -> None:
        log, group = self._member._log, self._member._options.group

        async def append(letter: NewRecord) -> None:
            # The backend makes a large append if necessary, whatever the log's setting.
            await log._backend.append((letter,), log._deadline(None))

        await self._in_loop(append_dead_letter(append, dead, group, record, error))

    def _skipped(self) -> None:
        if (task := self._handling) is not None:
            call_soon_if_open(task.get_loop(), self._interrupt)

    def _interrupt(self) -> None:
        # The handler may have finished meanwhile, and the worker may have taken other work.
        if self._handling is not None and self.hand.is_idle:
            self._interrupted = self._handling.cancel()

    # Waiting primitives, which the blocking subclass overrides.

    async def _await_result(self, result: object) -> None:
        """Await the result of a program's callback, if it is awaitable."""
        if not inspect.isawaitable(result):
            return
        task = self._handling = asyncio.current_task()
        assert task is not None
        try:
            await result
        except asyncio.CancelledError:
            if not self._interrupted or task.cancelling() > 1:
                raise
        finally:
            if self._interrupted:
                task.uncancel()
            self._handling, self._interrupted = None, False

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _in_loop(self, work: Coroutine[object, object, None]) -> None:
        await work
