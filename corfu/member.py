"""`Member`: the public handle of a consumer group member, and the workers that serve it.

A member joins its group, reads its slots, delivers records to the program, and leaves.
`corfu.groups.assignment` tracks which slots it owns and which records are done.
"""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from datetime import datetime
from functools import partial
from types import CoroutineType, TracebackType
from typing import Any, Literal, NamedTuple, Protocol, Self

from corfu.api.context import LEAVE_S
from corfu.api.internals import JoinedMember, LogInternals
from corfu.api.retries import RETRY_S_MAX, RETRY_S_MIN
from corfu.client.directory.client import checked_name
from corfu.errors import NotAwaitedError, UnavailableError, UsageError
from corfu.groups.assignment import AssignmentChange, WorkerState
from corfu.groups.batch_assignment import BatchAssignment
from corfu.groups.batch_iterator import BatchIterator
from corfu.groups.batch_options import BATCH_SIZE, BATCH_WAIT_S, BatchOptions, BatchRetries
from corfu.groups.dead_letters import MemberCrashedError, default_dead_stream
from corfu.groups.group_connection import GroupConnection
from corfu.groups.group_readers import GroupReaders
from corfu.groups.handler_calls import (
    LoopNeededError,
    ThreadPolicy,
    check_handler,
    start_in_context,
)
from corfu.groups.input_reader import follow_streams
from corfu.groups.joiner import GroupJoiner
from corfu.messages import GROUP_SLOTS, SlotMapping
from corfu.places import EARLIEST, Edge, OnLost, Place, checked_integer, offset_of, time_us
from corfu.runtime.call_thread import CallThread
from corfu.runtime.event_loop import ThreadSafeEvent, background_task, call_soon_if_open
from corfu.runtime.interrupts import InterruptDelay, delay_interrupt, is_from_stop_signal
from corfu.runtime.loggers import LOG, warn_always
from corfu.runtime.program import call_after_fork
from corfu.streams import Stream, StreamRecord
from corfu.transactional.dead_letter_commit import FailedRecord, commit_dead_letter
from corfu.transactional.processing import (
    PROCESS_BATCH_SIZE,
    BatchOwner,
    Handler,
    ProcessOptions,
    Processor,
)
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Caller, Transaction
from corfu.types import Position, StreamId

RecordHandler = Callable[[StreamRecord], object]
"""A function that processes one record. It may be `async`."""

BatchHandler = Callable[[Sequence[StreamRecord]], object]
"""A function that processes a batch of records. It may be `async`."""

OnSlots = Callable[[frozenset[int], frozenset[int]], object]
"""A callback that receives the gained slots and the lost slots. It may be `async`."""

Dead = str | Literal[False] | None
"""The name of a dead-letter stream, False for none, or None for the default."""

_YIELD_INTERVAL_S = 0.002
"""The longest time that handlers which never await can block the event loop and the readers."""

_POLL_S = 0.025
"""Between retries, how often a worker checks whether its slot is being reassigned."""

_INTERRUPT_WARNING_S = 1.0

_SIGNAL_WAIT_S = 2.0
"""How long a dead letter is delayed if SIGINT or SIGTERM has ended the handler's subprocess."""

_ONE_LOOP = "only one loop may iterate over a member: use run(parallel=) for more"


class GroupOptions(NamedTuple):
    """The validated arguments of `Log.group`."""

    group: str
    streams: tuple[str, ...]
    start: Place | Edge | datetime
    on_slots: OnSlots | None
    on_lost: OnLost
    on_trimmed: OnLost
    idle_timeout: float | None


async def start_position(
    log: LogInternals, streams: Sequence[StreamId], start: Place | Edge | datetime
) -> Position | None:
    """Return where a new group starts, or None for the beginning of the log."""
    if isinstance(start, datetime):
        return Position(
            await log.scanner.seek_streams(streams, time_us(start), log.deadline(None)), 0
        )
    if start is EARLIEST:
        return None
    if isinstance(start, Edge):
        return Position((await log.backend.edges(log.deadline(None))).tail, 0)
    # A group that started above the tail would miss the records appended below its start.
    await log.scanner.check_granted(offset_of(start))
    return start if isinstance(start, Position) else Position(offset_of(start), 0)


async def wait_for_admission(
    log: LogInternals,
    name: str,
    admitted: asyncio.Event,
    deadline: float,
    check: Callable[[], None],
    leave: Callable[[float], Awaitable[object]],
) -> None:
    """Wait until a new member or worker is admitted to the group or queue `name`.

    `check` raises the error with which its tasks may have ended. After any failure, `leave` is
    called with a timeout.
    """
    try:
        async with asyncio.timeout(deadline - log.now()):
            await admitted.wait()
        check()
    except TimeoutError:
        await leave(0)
        raise UnavailableError(f"{name}: no leader answered in time") from None
    except BaseException:
        await leave(LEAVE_S)
        raise


class Member:
    """A member of a consumer group. Created by `Log.group`.

    The member belongs to the group inside its `async with` block. Leaving the block stores its
    cursors and immediately hands its slots to the other members. If no leader confirms that, the
    exit raises UnavailableError, and the most recently processed records may be delivered again.
    """

    _joiner: GroupJoiner

    def __init__(
        self, log: LogInternals, options: GroupOptions, connection: GroupConnection
    ) -> None:
        self._log = log
        self._options = options
        self._connection = connection
        self._assignment = BatchAssignment(
            connection.now, connection.lock, reports_changes=options.on_slots is not None
        )
        call_after_fork(self._assignment.expire_batch)
        self._entered = False
        self._stopped = False
        self._failure: BaseException | None = None
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._reader_task: asyncio.Task[None] | None = None
        self._loop_worker: Worker | None = None
        self._running = False
        self._idle_since = 0.0
        """When a worker last began to wait for a record, if there is an idle timeout."""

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

        A wait for the next record may be cancelled. If that cancels `on_slots`, the next call
        repeats it.
        """
        self._log.enter()
        return self._loop_with(Worker(self, ThreadSafeEvent()))

    def batches(
        self, *, size: int = BATCH_SIZE, wait: float = BATCH_WAIT_S
    ) -> AsyncIterator[Sequence[StreamRecord]]:
        """Like iterating over the member, but yield sequences of records, which is faster.

            async for batch in member.batches(size=100, wait=0.5):
                await insert_all(batch)

        A batch is done when the loop asks for the next one. If the loop exits by an exception or
        `break`, all its records are delivered again, unless `done` was called. The slots of a batch
        move to another member only after it is done.

        Args:
            size: The maximum number of records in a batch. A batch also ends at about 8 MiB.
            wait: How many seconds to wait for a full batch once there is a record. No batch is
                empty.
        """
        self._log.enter()
        options = BatchOptions.checked(size, wait)
        return _BatchLoop(self._loop_with(Worker(self, ThreadSafeEvent()), options))

    def done(self) -> None:
        """Mark the loop's current record or batch as done. Call this before `break`."""
        if (worker := self._loop_worker) is None:
            raise UsageError("done() must be called inside a loop over the member")
        if worker.batch_options is None:
            self._assignment.release(worker.hand)
        else:
            self._assignment.finish_batch(worker.hand, is_done=True)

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
        self,
        handle: RecordHandler,
        *,
        parallel: int = 1,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """Call `handle` for each record until `stop`. A record is done when the call returns.

        Cancelling `run` cancels `async` calls, whose records are delivered again, and waits for the
        calls in threads. An `async` call is also cancelled when `corfu group skip` skips its
        record. Each call gets its own copy of the context variables.

        Args:
            handle: An `async` function, or an ordinary one. That runs in threads if `parallel` is
                above 1, and otherwise blocks the event loop.
            parallel: The maximum number of records in progress, each from a different slot.
            tries: The maximum number of calls of `handle` for one record while it raises. The delay
                between attempts doubles from 0.1 s up to 5 s. With a dead-letter stream, a call
                that crashes the process counts too, after two such crashes have made the record a
                suspect. None means one call.
            dead: The dead-letter stream. A record that fails every attempt is appended to it, and
                its slot continues. The record keeps its key, data, headers and time, and gains the
                headers `corfu.group`, `corfu.stream`, `corfu.position` and `corfu.error`. With
                `tries`, the default is `GROUP.dead`. There is no such stream if `dead` is False,
                if neither argument is given, or by default with a reader key. `run` then finishes
                the other records in progress and raises the handler's error, and the failed record
                is not done.
        """
        await self._run(handle, parallel, tries, dead, None)

    async def run_batches(
        self,
        handle: BatchHandler,
        *,
        size: int = BATCH_SIZE,
        wait: float = BATCH_WAIT_S,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """Call `handle` for each batch until `stop`. A batch is done when the call returns.

        See `batches` for `size` and `wait`, and `run` for `tries` and `dead`. With a
        dead-letter stream, a batch that fails every attempt is halved until the failing record is
        alone. That record gets `tries` attempts of its own, and only then becomes a dead letter.
        """
        await self._run(handle, 1, tries, dead, BatchOptions.checked(size, wait))

    async def process(
        self,
        handle: Callable[[Transaction, StreamRecord], object],
        *,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """Call `handle(tx, record)` for each record until `stop`, and commit it exactly once.

        `tx` is a `Transaction`. Its writes are appended in one entry with the fact that the record
        is done, so they take effect once, whatever fails. The handler may be called more than once
        for a record, and must have no other effects. Up to 1,000 records share a transaction.
        `stop`, Ctrl-C and a rebalance end it after the record in progress. If the handler writes to
        this log outside `tx`, this method raises UsageError, whatever `tries` and `dead` are.

        All members of the group must use this method or `process_batches`. The group can no longer
        be reset backwards. See `run` for `tries` and `dead`. The writes of a call that raises are
        discarded, and writes that do not fit in one append count as a failure of their record.
        """
        await self._process(handle, None, tries, dead)

    async def process_batches(
        self,
        handle: Callable[[Transaction, list[StreamRecord]], object],
        *,
        size: int = BATCH_SIZE,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """Like `process`, but call `handle(tx, records)` with up to `size` records at a time.

        A batch has the records that have arrived, and never waits for more. The records of each
        slot are in log order. If a call raises, its writes are discarded, and the batch is halved
        until the failing record is alone. `tries` and `dead` then apply to that record.
        """
        await self._process(handle, BatchOptions.checked(size, 0).size, tries, dead)

    async def _process(
        self, handle: Handler, batch_size: int | None, tries: int | None, dead: Dead
    ) -> None:
        self._log.enter()
        job = self._begin_process(handle, tries, dead, lambda: Worker(self, ThreadSafeEvent()))
        await job.workers[0].process(job, Caller(), batch_size)

    def _begin_process(
        self, handle: Handler, tries: int | None, dead: Dead, new_worker: Callable[[], Worker]
    ) -> HandlerJob:
        self._log.check_write()
        return self._begin_run(
            handle, 1, tries, dead, BatchOptions(PROCESS_BATCH_SIZE, 0), new_worker
        )

    async def _run(
        self,
        handle: RecordHandler | BatchHandler,
        parallel: int,
        tries: int | None,
        dead: Dead,
        batches: BatchOptions | None,
    ) -> None:
        self._log.enter()

        def new_worker() -> Worker:
            return Worker(self, ThreadSafeEvent(), _YIELD_INTERVAL_S / parallel)

        job = self._begin_run(handle, parallel, tries, dead, batches, new_worker)
        policy = ThreadPolicy(f"group {self._options.group}", handle, len(job.workers))
        job = job._replace(policy=policy)
        tasks: list[asyncio.Task[None]] = []
        try:
            if dead:
                await self._create_stream(dead)
            for worker in job.workers:
                worker.task = asyncio.create_task(worker.work(job))
                tasks.append(worker.task)
            await asyncio.gather(*tasks)
        finally:
            job.halt()
            for task in tasks:
                # A second cancellation would end the wait for a thread, or a `finally` block.
                if not task.cancelling():
                    task.cancel()
            self._running = False
            await asyncio.gather(*tasks, return_exceptions=True)
        if job.failures:
            raise job.failures[0]

    async def __aenter__(self) -> Self:
        log, options = self._log, self._options
        deadline = log.deadline(None)
        if self._entered:
            raise UsageError("a member can join only once: call log.group(...) for a new one")
        self._entered = True
        # Resolve the streams first: this error suggests a similar name, and the readers need the
        # ids anyway.
        await log.backend.check_names(options.streams, deadline)
        ids = await log.backend.stream_ids(options.streams, deadline, create=False)
        start = await start_position(log, ids, options.start)
        joiner = GroupJoiner(log, self._connection, options.group, options.streams, start)
        self._joiner = joiner
        await joiner.open()
        log.enter()
        loop, admitted = asyncio.get_running_loop(), ThreadSafeEvent()
        read = partial(
            follow_streams, log.scanner, options.streams, options.on_lost, joiner.present_inputs
        )
        readers = GroupReaders(options.group, self._assignment, read, options.on_trimmed)
        self._reader_task = background_task(loop, readers.run())
        self._heartbeat_task = background_task(loop, joiner.run(self._assignment, admitted.notify))
        self._heartbeat_task.add_done_callback(self._on_heartbeats_ended)
        self._heartbeat_task.add_done_callback(lambda _: admitted.set())
        log.members.append(self._callbacks())
        name = f"group {options.group}"
        await wait_for_admission(log, name, admitted, deadline, self._check, self._leave)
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

    def _callbacks(self) -> JoinedMember:
        return JoinedMember(self._leave, self.stop, self._uses_stored_slots)

    async def _create_stream(self, name: str) -> None:
        await Stream(self._log, name).create()

    def _uses_stored_slots(self, streams: Iterable[str]) -> bool:
        is_stored = self._assignment.mapping.current is SlotMapping.STORED
        return is_stored and not set(self._options.streams).isdisjoint(streams)

    def _check(self) -> None:
        self._log.check()
        if self._failure is not None:
            raise self._failure

    @property
    def _is_ending(self) -> bool:
        """Whether the workers must end. Only those that were already idle are woken for that."""
        return self._stopped or self._failure is not None

    def _loop_with(self, worker: Worker, batches: BatchOptions | None = None) -> Worker:
        self._prepare_consumer()
        self._assignment.isolate_suspects(enabled=False)
        self._loop_worker = worker
        worker.batch_options = batches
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
            loop_worker.give_back()

    def _begin_run(
        self,
        handle: RecordHandler | BatchHandler,
        parallel: int,
        tries: int | None,
        dead: Dead,
        batches: BatchOptions | None,
        new_worker: Callable[[], Worker],
    ) -> HandlerJob:
        stream = self._dead_stream(dead, has_tries=tries is not None)
        parallel = checked_integer(parallel, "parallel")
        tries = 1 if tries is None else checked_integer(tries, "tries")
        check_handler(handle)
        if not 1 <= parallel <= GROUP_SLOTS:
            raise UsageError(
                f"parallel must be an integer from 1 to {GROUP_SLOTS}, not {parallel!r}"
            )
        if tries < 1:
            raise UsageError(f"tries must be an integer of 1 or more, not {tries!r}")
        self._prepare_consumer()
        self._assignment.isolate_suspects(enabled=stream is not None)
        workers = [new_worker() for _ in range(parallel)]
        workers[0].batch_options = batches
        self._running = True
        return HandlerJob(handle, tries, stream, workers, [])

    def _dead_stream(self, dead: Dead, *, has_tries: bool) -> str | None:
        """Return the stream of dead letters, or None if a record's last failure must be raised."""
        group, inputs = self._options.group, self._options.streams
        if dead is None and has_tries and not self._log.backend.is_read_only:
            return default_dead_stream(group, inputs)
        if dead is None or dead is False:
            return None
        if checked_name(dead) in inputs:
            raise UsageError(
                f"dead-letter stream {dead!r} must not be one of the group's input streams"
            )
        return dead

    async def _release_slots(self, worker: Worker) -> None:
        """Stop delivering records, and notify the program that it loses all its slots."""
        self._stopped = True
        self._end_loop()
        await worker.release_idle_slots()

    async def _exit(self, *, failed: bool) -> None:
        problem = await self._leave(LEAVE_S if failed else self._log.timeout_s)
        if problem and not failed:
            raise UnavailableError(problem, "unknown")

    async def _leave(self, timeout_s: float) -> str:
        """Release all slots and end all tasks. Return a warning if that fails, otherwise ""."""
        heartbeat_task, reading = self._heartbeat_task, self._reader_task
        if heartbeat_task is None or reading is None:
            return ""
        self._stopped = True
        self._joiner.stop()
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
                self._log.members.remove(self._callbacks())
        if heartbeat_task.cancelled():
            why = "a record was still in progress" if self.slots else "no leader answered"
            problem = f"group {self._options.group}: the member could not leave in time: {why}"
        elif isinstance(failure := heartbeat_task.exception(), UnavailableError):
            problem = str(failure)
        else:
            return ""
        problem += "; its last records may be delivered again"
        LOG.warning("%s", problem)
        return problem

    def _on_heartbeats_ended(self, heartbeat_task: asyncio.Task[None]) -> None:
        if not heartbeat_task.cancelled():
            self._failure = heartbeat_task.exception()
        self._assignment.leave()


class Waker(Protocol):
    """A thread-safe event on which a worker waits for records."""

    def notify(self) -> None:
        """Wake the worker. May be called from any thread."""

    async def wait_and_clear(self) -> None:
        """Wait until the event has been signalled since the previous wait."""

    async def wait_at_most(self, seconds: float) -> None:
        """Like `wait_and_clear`, but return after `seconds`, which may be infinite."""


class HandlerJob(NamedTuple):
    """The arguments and shared state of one call of `Member.run`."""

    handle: Callable[[Any], object]
    """A `RecordHandler`, or a `BatchHandler` if the worker has `batch_options`."""
    tries: int
    dead: str | None
    workers: list[Worker]
    failures: list[BaseException]
    policy: ThreadPolicy | None = None
    """None if the workers are threads themselves."""

    def halt(self) -> None:
        """Make each worker exit after its current record."""
        for worker in self.workers:
            worker.halted = True
            worker.iterator.expire()
            worker.hand.wake()


class _BatchLoop:
    """The iterator of `Member.batches`."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Sequence[StreamRecord]:
        if (batch := await self._worker.next_batch()) is None:
            raise StopAsyncIteration
        return batch


class Worker:
    """Processes one record or batch at a time. `corfu.sync` has a blocking subclass."""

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
        self.batch_options: BatchOptions | None = None
        """Set if the worker delivers batches."""
        self.task: asyncio.Task[None] | None = None
        """The task in which `Member.run` runs this worker. It saves a lookup for each record."""
        self._member = member
        self._assignment = member._assignment
        native = member._log.backend.codec.native
        kind = BatchIterator if native is None else native.BatchIterator
        self.iterator = self._assignment.new_iterator(kind, wait)
        """Delivers most records after `take_batches`, and otherwise none."""
        self._event = event
        self._yield_interval_s = yield_interval_s
        self._yield_at = 0.0
        self._in_next = False
        self._checked_slots: frozenset[int] | None = None
        """Once `process` takes batches: the member's slots when it last checked a batch's."""
        self._delay: InterruptDelay | None = None
        """While `process` handles a batch in the main thread: the delay of Ctrl-C."""
        self._handling: asyncio.Task[object] | None = None
        """The task that runs `work`, while it awaits a handler."""
        self._interrupted = False
        self._call_thread = CallThread()

    def take_batches(self) -> None:
        """Take records in batches from now on. The member must have no other active worker."""
        self.hand.iterator = self.iterator

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamRecord:
        if (record := self.iterator.poll()) is not None:
            return record
        if self._in_next or (self.halted and not self._member._stopped):
            raise UsageError(_ONE_LOOP)
        self._in_next = True
        try:
            self._assignment.release(self.hand)
            record = await self._next()
        finally:
            self._in_next = False
        if record is None:
            raise StopAsyncIteration
        return record

    async def next_batch(self) -> Sequence[StreamRecord] | None:
        """Mark the current batch as done, and return the next one, or None at the end."""
        assert self.batch_options is not None
        if self._in_next or (self.halted and not self._member._stopped):
            raise UsageError(_ONE_LOOP)
        self._in_next = True
        try:
            self._assignment.finish_batch(self.hand, is_done=True)
            return await self._next_batch(*self.batch_options)
        except BaseException:
            # After Ctrl-C, the next call must not mark a batch as done that the program never got.
            self.give_back()
            raise
        finally:
            self._in_next = False

    def give_back(self) -> None:
        """Return the worker's record or batch unprocessed."""
        if self.batch_options is not None:
            self._assignment.finish_batch(self.hand, is_done=False)
        self._assignment.give_back(self.hand)

    async def work(self, job: HandlerJob) -> None:
        """Process records until the member stops or a worker of the job fails."""
        if len(job.workers) == 1:
            self.take_batches()
        try:
            if self.batch_options is not None:
                await self._work_on_batches(job, self.batch_options)
                return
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
            self.give_back()
            self._call_thread.close()

    async def process(self, job: HandlerJob, caller: Caller, batch_size: int | None) -> None:
        """Process batches exactly once, until the member stops. See `Member.process`."""
        member, log, connection = self._member, self._member._log, self._member._connection
        done = Table(log, connection.done_table, member._options.on_lost)
        options = ProcessOptions(
            job.handle,
            batch_size,
            job.tries,
            job.dead,
            member._options.group,
            done,
            member._options.streams,
            member._joiner.inputs.original,
        )
        assignment, hand = self._assignment, self.hand
        owner = BatchOwner(
            self._must_return_batch,
            partial(assignment.may_be_erased, hand),
            self._pause,
            self._yield_if_due,
            self._was_interrupted,
        )
        processor = Processor(log, caller, options, owner)
        self.take_batches()
        try:
            # The table fixes the slot mapping, so it must exist before a batch is taken.
            is_open = await processor.open()
            self._checked_slots = assignment.slots
            while is_open and (batch := await self._next_batch(processor.size, 0)):
                left = list(batch)
                count = len(left)
                async with self._delaying_interrupt():
                    try:
                        await processor.process(left, hand.crashes)
                    finally:
                        # Rule `release-after-commit`.
                        assignment.finish_batch(hand, is_done=len(left) < count, rest=left)
        finally:
            processor.close()
            member._running = False
            self.give_back()

    @property
    def _has_delayed_interrupt(self) -> bool:
        return self._delay is not None and self._delay.is_interrupted

    @asynccontextmanager
    async def _delaying_interrupt(self) -> AsyncIterator[None]:
        """Let the first Ctrl-C take effect at the end of the block."""
        try:
            with delay_interrupt(self._on_delayed_interrupt) as self._delay:
                yield
        except Exception:
            # The cancellation would otherwise interrupt the member while it leaves the group.
            await self._wait_for_interrupt()
            raise
        await self._wait_for_interrupt()

    def _on_delayed_interrupt(self) -> None:
        """Explain the delay if it is long. A signal handler must not log, so a timer does."""

        def warn() -> None:
            if self._has_delayed_interrupt and self._member._running:
                warn_always("committing the records in progress: press Ctrl-C again to end now")

        if (task := self._member._heartbeat_task) is not None:
            loop = task.get_loop()
            call_soon_if_open(loop, partial(loop.call_later, _INTERRUPT_WARNING_S, warn))

    async def _wait_for_interrupt(self) -> None:
        """After a delayed Ctrl-C, wait for the program's other members and for its cancellation."""
        while self._has_delayed_interrupt:
            if self._delay is not None and not self._delay.blocks:
                self._delay = None
            await self._sleep(_POLL_S)

    def _must_return_batch(self) -> bool:
        """Return True if `process` must begin no further record of its batch."""
        assignment, hand, slots = self._assignment, self.hand, self._assignment.slots
        if self._member._stopped or self._has_delayed_interrupt:
            return True
        if self._checked_slots is None:
            return False
        # Each change of the assignment creates a new set, so few calls must check every slot.
        if slots is self._checked_slots and assignment.has_lease:
            return False
        if assignment.may_retry(hand) and all(map(assignment.may_retry, hand.parts)):
            self._checked_slots = slots
            return False
        return True

    async def _pause(self, seconds: float) -> bool:
        """Wait before a retry. Return False at once if the worker's records should be returned."""
        until = self._assignment.now() + seconds
        while True:
            await self._sleep(max(0.0, min(_POLL_S, until - self._assignment.now())))
            self._member._check()
            if self._must_return_batch():
                return False
            if self._assignment.now() >= until:
                return True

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
            await self._call(on_slots, frozenset(change.gained), change.lost)
            self._assignment.release(self.hand)
        finally:
            self._assignment.give_back(self.hand)

    async def _next(self) -> StreamRecord | None:
        member, assignment = self._member, self._assignment
        await self._yield_if_due()
        has_waited = False
        while await self._goes_on():
            # `poll` and `take` check the lease, so nothing may wait between them and the handler.
            if (record := self.iterator.poll()) is not None:
                return record
            taken = assignment.take(self.hand)
            if isinstance(taken, StreamRecord):
                return taken
            if taken is None:
                if member._is_ending:
                    continue
                if member._options.idle_timeout is None:
                    await self._event.wait_and_clear()
                elif not await self._wait_unless_idle(has_waited=has_waited):
                    return None
                has_waited = True
            elif isinstance(taken, AssignmentChange):
                await self._notify_slots(taken)
                has_waited = False
        return None

    async def _yield_if_due(self) -> None:
        if self._assignment.now() > self._yield_at:
            await self._sleep(0)
            self._yield_at = self._assignment.now() + self._yield_interval_s

    async def _goes_on(self) -> bool:
        """Return False if this worker must end. Raise the member's failure."""
        self._member._check()
        if self.halted:
            return False
        if self._member._stopped:
            await self.release_idle_slots()
            return False
        return True

    async def _next_batch(
        self, size: int, wait_s: float, pause_s: float = 0.0
    ) -> Sequence[StreamRecord] | None:
        """Like `_next`. For the first `pause_s`, only report assignment changes."""
        assignment = self._assignment
        await self._yield_if_due()
        resume_at, has_waited = assignment.now() + pause_s, False
        deliver_at = math.inf if wait_s else -math.inf
        while await self._goes_on():
            now = assignment.now()
            wanted = 0 if now < resume_at else size
            taken = assignment.take_batch(self.hand, wanted, partial=now >= deliver_at)
            if isinstance(taken, AssignmentChange):
                await self._notify_slots(taken)
                has_waited = False
            elif taken:
                return taken
            elif self._member._is_ending:
                continue
            elif not wanted:
                await self._event.wait_at_most(resume_at - now)
            elif taken is not None:
                deliver_at = min(deliver_at, now + wait_s)
                await self._event.wait_at_most(deliver_at - now)
            elif await self._wait_unless_idle(has_waited=has_waited):
                has_waited = True
            else:
                break
        return None

    async def _wait_unless_idle(self, *, has_waited: bool) -> bool:
        """Wait to be woken. Return False instead if the member's idle timeout has expired."""
        member, left = self._member, math.inf
        if (idle_s := member._options.idle_timeout) is not None:
            now = self._assignment.now()
            if not has_waited:
                member._idle_since = now
            # A worker that is still busy restarts the timeout when it has finished.
            if not self._assignment.has_work_in_progress:
                left = member._idle_since + idle_s - now
        if left > 0:
            await self._event.wait_at_most(left)
        return left > 0

    async def _work_on_batches(self, job: HandlerJob, options: BatchOptions) -> None:
        retries = BatchRetries(options, job.tries)
        single = job._replace(handle=lambda record: job.handle([record]))
        while batch := await self._next_batch(retries.size, retries.wait_s, retries.pause_s):
            if len(batch) == 1:
                is_done = await self._handle(batch[0], single)
                retries.on_success()
            else:
                is_done = await self._handle_batch(batch, job, retries)
            self._assignment.finish_batch(self.hand, is_done=is_done)

    async def _handle_batch(
        self, batch: Sequence[StreamRecord], job: HandlerJob, retries: BatchRetries
    ) -> bool:
        """Call the handler once. Return True if the batch is done."""
        count, first = len(batch), batch[0].position
        try:
            was_cancelled = await self._call(job.handle, batch)
        except NotAwaitedError:
            raise
        except Exception as error:
            what = f"batch of {count} records from {first}, {retries.attempt_text}"
            if retries.is_last_try and job.dead is None:
                error.add_note(f"group {self._member._options.group}: {what}")
                raise
            LOG.warning("%s failed: %r", what, error)
            retries.on_failure(count)
            return False
        retries.on_success()
        return not was_cancelled

    async def _handle(self, record: StreamRecord, job: HandlerJob) -> bool:
        """Call the handler, with retries. Return True if the record is done."""
        pause_s, tried = RETRY_S_MIN, self.hand.crashes if job.dead is not None else 0
        if tried >= job.tries and job.dead is not None:
            crashed = MemberCrashedError(f"the process died in {tried} of {job.tries} tries")
            LOG.warning("record %s of %s failed: %r", record.position, record.stream, crashed)
            return await self._dead_letter(record, crashed, job.dead)
        while True:
            try:
                context = copy_context()
                result = (
                    await self._call_in_thread(partial(job.handle, record), context, job.policy)
                    if job.policy is not None and job.policy.uses_threads
                    else context.run(job.handle, record)
                )
                if result is not None:
                    await self._await_result(result, context)
            except LoopNeededError:
                return False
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
                    return await self._dead_letter(record, error, job.dead)
            else:
                return True
            if not await self._wait_for_retry(pause_s):
                return False
            pause_s = min(2 * pause_s, RETRY_S_MAX)

    async def _wait_for_retry(self, pause_s: float) -> bool:
        """Return False at once if the worker's record should be returned instead."""
        for _ in range(round(pause_s / _POLL_S)):
            await self._sleep(_POLL_S)
            if self.halted or not self._assignment.may_retry(self.hand):
                return False
        return True

    async def _call_in_thread(
        self, handle: Callable[[], object], context: Context, policy: ThreadPolicy
    ) -> object:
        """Return the result of a call in this worker's thread.

        A thread cannot be cancelled, so the first cancellation only ends the worker after the call.
        """
        call = self._call_thread.start_call(partial(policy.call, context.run, handle))
        try:
            await call.ended.wait()
        except asyncio.CancelledError:
            self.halted = True
            await call.ended.wait()
            if inspect.isawaitable(call.result()) and self.task is not None:
                self.task.cancel()
        return call.result()

    async def _was_interrupted(self, error: Exception) -> bool:
        """Return True if the program's end may have caused an error, and not the record."""
        if not is_from_stop_signal(error):
            return self.halted or self._has_delayed_interrupt
        # A terminal sends Ctrl-C to subprocesses too, which can end before the program reacts.
        for _ in range(round(_SIGNAL_WAIT_S / _POLL_S)):
            if self.halted or self._member._stopped or self._has_delayed_interrupt:
                return True
            await self._sleep(_POLL_S)
        return False

    async def _call(self, function: Callable[..., object], *args: object) -> bool:
        """Call a function in its own context. Return True if a skip cancelled it."""
        context = copy_context()
        return await self._await_result(context.run(function, *args), context)

    async def _dead_letter(self, record: StreamRecord, error: Exception, dead: str) -> bool:
        """Append a dead letter. Return False instead if the handler was only interrupted."""
        if await self._was_interrupted(error):
            return False
        may_be_erased = partial(self._assignment.may_be_erased, self.hand)
        failed = FailedRecord(self._member._options.group, record, error, may_be_erased)
        await self._in_loop(commit_dead_letter(self._member._log, dead, failed))
        return True

    def _skipped(self) -> None:
        if (task := self._handling) is not None:
            call_soon_if_open(task.get_loop(), self._interrupt)

    def _interrupt(self) -> None:
        # The handler may have finished meanwhile, and the worker may have taken other work.
        parts = (self.hand, *self.hand.parts)
        if self._handling is not None and any(part.is_idle for part in parts):
            self._interrupted = self._handling.cancel()

    # Waiting primitives, which the blocking subclass overrides.

    async def _await_result(self, result: object, context: Context) -> bool:
        """Await a callback's result if it is awaitable. Return True if a skip cancelled it."""
        if not (isinstance(result, CoroutineType) or inspect.isawaitable(result)):
            return False
        task = self._handling = self.task or asyncio.current_task()
        assert task is not None
        try:
            if (rest := start_in_context(context, result)) is not None:
                await rest
        except asyncio.CancelledError:
            if not self._interrupted or task.cancelling() > 1:
                raise
            return True
        finally:
            if self._interrupted:
                task.uncancel()
            self._handling, self._interrupted = None, False
        return False

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _in_loop(self, work: Coroutine[object, object, None]) -> None:
        await work
