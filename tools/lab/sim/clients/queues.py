"""Simulated producers and workers of a work queue, and the checks of its guarantees."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, ChangedError, UnavailableError
from corfu.groups.reader_state import ORIGIN
from corfu.queues.jobs import Job
from corfu.queues.table import QueueTable, until_available
from corfu.queues.view import QueueView
from corfu.queues.work_queue import WorkQueue
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import report_remaining, wait_until_finished
from corfu.tools.lab.sim.fault.client_processes import ClientProcesses, connect, start_task
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import Position

from .cancellation import Canceller
from .groups import LEASE_SHARE
from .queue_checkpoints import check_checkpoints
from .transactions import TIMEOUT_S, records_of

RULES = {
    "job-lost": "each job is acknowledged or becomes a dead letter, and then has no row",
    "job-repeated": "no job is delivered after its acknowledgement or dead letter was stored",
    "job-early": "no job is delivered before its delay, or that of a stored retry, has passed",
    "job-tries": "no job is delivered more often than `tries` by its own count",
    "dead-letter": "no job has two dead letters, or one besides a timely acknowledgement",
    "job-moved": "no job is delivered while a worker with an unbroken lease is running it",
    "job-waits": "the other workers finish a backlog while one is blocked by a job",
    "job-blamed": "while only jobs end workers, no other job uses up a try",
    "job-context": "no call of `run` sees the context variables of another",
    "late-ack": "an acknowledgement after the worker's timeout finishes its job",
    "queue-checkpoint": "a load from a checkpoint has the same rows as a read of all records",
}

QUEUE, JOBS, DEAD, TRIES = "work", "jobs", "jobs.dead", 3

ACK, SLOW, RETRY, FAIL, REJECT, CRASH = b"ack", b"slow", b"retry", b"fail", b"reject", b"crash"
"""What a worker does with a job. `RETRY` fails only once, and `CRASH` kills the process."""

RAISE, BLOCK = b"raise", b"block"
"""`RAISE` raises an error in the worker's loop. `BLOCK` waits for the rest of its backlog."""

_KINDS = (ACK, ACK, ACK, ACK, SLOW, SLOW, RETRY, FAIL, REJECT)
_POLL_S = 0.2
_CLEANUP_S = 0.15
_JOB: ContextVar[Job | None] = ContextVar("job", default=None)


class JobError(Exception):
    """The error of a `RAISE` job."""


class _Outcome(NamedTuple):
    """What a worker did with a job. `due` is infinite unless it was a retry."""

    job: Job
    lease: int
    due: float
    is_ack: bool


@dataclass
class _Worker:
    """One `with` block of a worker.

    Attributes:
        running: The jobs in progress, each with the number of the lease at its delivery.
        cleaning: The same for calls of `run` that continue after an outcome which is not flushed.
        outcomes: The outcomes that are not known to be stored.
        has_ended_itself: Whether it has left, or a job has killed it, during its first lease.
    """

    log: LogClient
    queue: WorkQueue
    running: dict[Job, int] = field(default_factory=dict)
    cleaning: dict[Job, int] = field(default_factory=dict)
    outcomes: list[_Outcome] = field(default_factory=list)
    has_ended_itself: bool = False


class QueueWorkload:
    """Runs one queue. After a reset, only what happens under later fences counts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("queues", world.seed)
        self._numbers = itertools.count()
        self._producers = ClientProcesses(world, "producer")
        self._workers = ClientProcesses(world, "worker")
        self._canceller = Canceller(world, "queue calls")
        self._due: dict[bytes | None, float] = {}
        """The time before which each delayed job must not be delivered, by its data."""
        self._acked: dict[Position, int] = {}
        """The highest fence under which each job was delivered and then acknowledged."""
        self._stored: dict[Position, tuple[int, float, bool]] = {}
        """Each job's last flushed outcome: its fence, the next due time, and if it is an ack."""
        self._finished_late: set[Position] = set()
        """The jobs with a stored late outcome, which another worker may have claimed before."""
        self._joined: list[_Worker] = []
        self._backlog: set[bytes | None] = set()
        """The unfinished jobs for which the `BLOCK` job waits."""
        self._reset_fence = 0.0
        self._reset_end = 0
        """The offset after the reset's entry. Writes that it voids may lie above its fence."""
        self._is_ending = False

    def acknowledged(self) -> set[Position]:
        """Return the jobs that a worker has acknowledged so far, even if that is not stored."""
        return set(self._acked)

    def finished(self) -> set[Position]:
        """Return the jobs whose final outcome is known to be stored."""
        timely = {position for position, (_, due, _) in self._stored.items() if due == math.inf}
        return timely | self._finished_late

    async def prepare(self) -> None:
        """Create the streams and the table."""
        async with await connect(self._world) as log:
            for handle in (log.stream(JOBS), log.stream(DEAD), QueueTable(log.internals, QUEUE)):
                await until_available(log.internals, QUEUE, handle.create)

    def begin(self) -> None:
        """Start the clients."""
        options = self._world.options
        self._producers.start(self._produce)
        if options.queue_reset:
            self._producers.start(self._reset)
        for _ in range(options.queue_workers):
            self._workers.start(self._work)
        self._workers.begin_faults(options.worker_fault_gap_s, 2 * options.member_dead_s)

    async def end_work(self) -> None:
        """After healing, stop the producer, and wait until the workers have finished all jobs."""
        world = self._world
        self._is_ending = True
        self._workers.heal()
        await self._producers.join()
        async with await connect(world) as log:
            await wait_until_finished(world, "job-lost", partial(self._unfinished, log))
            await until_available(
                log.internals, QUEUE, partial(check_checkpoints, world, log, QUEUE)
            )
            if world.options.queue_workers > 1:
                jobs = self._new_jobs([ACK] * (world.options.job_burst or 8))
                self._backlog = set(jobs)
                jobs[len(jobs) // 8 : len(jobs) // 8] = self._new_jobs([BLOCK])
                with suppress(AppendError):
                    await log.stream(JOBS).append_many(jobs, timeout=TIMEOUT_S)
                await wait_until_finished(world, "job-waits", partial(self._unfinished, log))

    async def finish(self) -> None:
        """After `end_work`, stop the workers."""
        self._workers.kill()

    async def _unfinished(self, log: LogClient) -> list[str]:
        """Check the dead letters, and describe the jobs that are not finished yet."""
        records = await records_of(log, JOBS, DEAD)
        letters = Counter(
            Position.parse(dict(each.headers)["corfu.position"] or b"")
            for each in records
            if each.stream == DEAD and each.position.offset >= self._reset_end
        )
        for position, count in letters.items():
            fence, _, is_ack = self._stored.get(position, (0, 0.0, False))
            if count + (is_ack and fence >= self._reset_fence) > 1:
                raise RuleBroken(f"dead-letter: job {position} has {count}; acknowledged: {is_ack}")
        problems = []
        for each in records:
            is_acked = self._acked.get(each.position, -1) >= self._reset_fence
            if each.stream == JOBS and not (is_acked or each.position in letters):
                problems.append(
                    f"{each.data!r} at {each.position} is neither acknowledged nor dead"
                )
        if problems:
            return problems
        view = await _read_view(log)
        left = [*view.parked, *view.finished, *view.obsolete, *view.spans[:-1]]
        report_remaining("rows", len(left))
        return [f"{each!r} still has a row" for each in left]

    def _new_jobs(self, kinds: list[bytes]) -> list[bytes]:
        return [b"%b %d" % (kind, next(self._numbers)) for kind in kinds]

    async def _produce(self) -> None:
        rng, options = self._rng, self._world.options
        log = await connect(self._world)
        stream, crashes = log.stream(JOBS), options.crashing_jobs
        burst = options.job_burst
        while not self._is_ending:
            records = []
            if burst and rng.random() < 0.2:
                kinds = [ACK if rng.random() < 0.97 else rng.choice(_KINDS) for _ in range(burst)]
                records, burst = list(map(stream.record, self._new_jobs(kinds))), 0
            for _ in range(rng.choice((1, 1, 3))):
                is_crash = crashes > 0 and rng.random() < 0.1
                crashes -= is_crash
                (data,) = self._new_jobs([rng.choice((CRASH, RAISE) if is_crash else _KINDS)])
                delay = rng.expovariate(2) if rng.random() < 0.2 else None
                self._due[data] = self._world.loop.now + (delay or 0)
                records.append(stream.record(data, key=rng.choice((None, "hot")), delay=delay))
            with suppress(AppendError):
                await self._canceller.run(stream.append_many(records, timeout=TIMEOUT_S))
            await asyncio.sleep(min(rng.expovariate(1 / options.job_gap_s), 1.0))

    async def _reset(self) -> None:
        log = await connect(self._world)
        await asyncio.sleep(self._rng.uniform(0, self._world.options.seconds))
        self._reset_fence, table = math.inf, QueueTable(log.internals, QUEUE, "skip")
        self._reset_fence = await until_available(log.internals, QUEUE, lambda: table.reset(ORIGIN))
        self._reset_end = log.internals.tables.written_until
        self._world.count("queue resets")

    async def _work(self) -> None:
        # A job may have restarted this process.
        _JOB.set(None)
        log = await connect(self._world)
        while True:
            queue = log.queue(QUEUE, streams=[JOBS], tries=TRIES, dead=DEAD, on_lost="skip")
            worker = _Worker(log, queue)
            with suppress(UnavailableError, JobError):
                async with queue:
                    self._joined.append(worker)
                    asyncio.get_running_loop().call_later(self._rng.uniform(0.2, 5), queue.stop)
                    await self._canceller.run(self._consume(worker), 0.001, 2.0)
            worker.has_ended_itself = self._has_lease(worker, 1)
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    async def _consume(self, worker: _Worker) -> None:
        tasks = [start_task(self._world, self._flush(worker), "flusher")]
        try:
            if self._rng.random() < 0.3:
                parallel = self._rng.choice((1, 4))
                await worker.queue.run(partial(self._run, worker), parallel=parallel, backoff=0.05)
            async for job in worker.queue:
                if self._begin(worker, job) == SLOW:
                    tasks.append(start_task(self._world, self._handle(worker, job), "slow job"))
                else:
                    await self._handle(worker, job)
        finally:
            worker.running.clear()
            for task in tasks:
                task.cancel()

    async def _run(self, worker: _Worker, job: Job) -> None:
        if (earlier := _JOB.get()) is not None:
            self._world.fail(RuleBroken(f"job-context: {job} has the context of {earlier}"))
        _JOB.set(job)
        try:
            kind = self._begin(worker, job)
        except RuleBroken as error:
            self._world.fail(error)
            return
        # `run` would catch the error of a `RAISE` job, and print it.
        lease = worker.running[job]
        await self._handle(worker, job, FAIL if kind == RAISE else kind)
        if kind == RETRY:
            await self._clean_up(worker, job, lease)

    async def _clean_up(self, worker: _Worker, job: Job, lease: int) -> None:
        """Continue a call after its outcome. It keeps its job, unless a flush comes first."""
        worker.cleaning[job] = lease
        try:
            await asyncio.sleep(_CLEANUP_S)
        finally:
            worker.cleaning.pop(job, None)

    def _begin(self, worker: _Worker, job: Job) -> bytes:
        """Check and record a delivery. Return the job's kind."""
        self._check_delivery(job, self._world.loop.now)
        worker.running[job] = worker.queue._context.membership.lease_number
        if worker.queue._buffer.batch:
            self._world.count("jobs delivered from spans")
        return _kind_of(job)

    async def _handle(self, worker: _Worker, job: Job, kind: bytes | None = None) -> None:
        kind, due, is_ack = kind or _kind_of(job), math.inf, False
        if kind == RAISE:
            raise JobError
        if kind == CRASH:
            worker.has_ended_itself = self._has_lease(worker, 1)
            self._workers.restart_caller()
            await asyncio.Event().wait()
        if kind == SLOW:
            await asyncio.sleep(self._rng.expovariate(4))
        if kind == BLOCK:
            await self._block(worker, job)
        if kind == REJECT:
            job.reject()
        elif kind == FAIL or (kind == RETRY and job.deliveries == 1):
            job.retry(after=(delay := self._rng.choice((0, 0.05, 0.5))))
            due = self._world.loop.now + delay
        else:
            job.ack()
            self._acked[job.position] = max(job._fence, self._acked.get(job.position, 0))
            self._backlog.discard(job.data)
            is_ack = True
        worker.outcomes.append(_Outcome(job, worker.running.pop(job), due, is_ack))

    async def _block(self, worker: _Worker, job: Job) -> None:
        """Wait for the backlog, unless the job has been repeated after this worker's timeout."""
        while self._backlog and self._has_lease(worker, worker.running[job]):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def _flush(self, worker: _Worker) -> None:
        """Learn which outcomes are stored."""
        while True:
            await asyncio.sleep(self._rng.expovariate(8))
            outcomes, worker.outcomes = worker.outcomes, []
            worker.cleaning.clear()
            try:
                await worker.queue.flush(timeout=10_000)
            except UnavailableError:
                # The worker has failed, and its own task reports why.
                return
            except ChangedError:
                self._world.count("flushes after lost jobs")
                # The error may also be about a later outcome. Only a reset voids an ack.
                for each in (outcomes, worker.outcomes):
                    each[:] = [one for one in each if one.is_ack and not self._reset_fence]
            for job, lease, due, is_ack in outcomes:
                if self._has_lease(worker, lease):
                    self._stored[job.position] = job._fence, due, is_ack
                elif is_ack:
                    await self._check_late_ack(worker.log, job)

    def _has_lease(self, worker: _Worker, number: int) -> bool:
        """Return True if a lease is unbroken, so that the worker cannot have been evicted."""
        membership = worker.queue._context.membership
        is_reliable = self._world.fastest_replica_clock * LEASE_SHARE < 1
        return is_reliable and membership.now() < membership.lease_until(number)

    async def _check_late_ack(self, log: LogClient, job: Job) -> None:
        self._world.count("late acks")
        view = await _read_view(log)
        if job._fence >= self._reset_fence and view.is_unfinished(job.position):
            raise RuleBroken(f"late-ack: {job} is unfinished after a flush")
        self._finished_late.add(job.position)

    def _check_others(self, job: Job) -> None:
        for worker in self._joined:
            for other, lease in (worker.running | worker.cleaning).items():
                is_same = other.position == job.position
                is_current = min(other._fence, job._fence) >= self._reset_fence
                if is_same and is_current and self._has_lease(worker, lease):
                    raise RuleBroken(f"job-moved: {job} is running in a live worker")
        is_blamed = job.deliveries > 1 and _kind_of(job) in (ACK, SLOW) and not self._reset_fence
        if is_blamed and all(e.has_ended_itself or self._has_lease(e, 1) for e in self._joined):
            raise RuleBroken(f"job-blamed: {job} has used up a try")

    def _check_delivery(self, job: Job, now: float) -> None:
        self._world.count("jobs delivered")
        self._check_others(job)
        fence, due, _ = self._stored.get(job.position, (-1, 0.0, False))
        if min(fence, job._fence) < self._reset_fence:
            due = 0.0
        if due == math.inf:
            raise RuleBroken(f"job-repeated: {job} follows its stored outcome")
        if now + self._world.delay_error_s_max < (due := max(due, self._due.get(job.data, 0.0))):
            raise RuleBroken(f"job-early: {job} is due at {due:.4f}, and not at {now:.4f}")
        if job.deliveries > TRIES:
            raise RuleBroken(f"job-tries: {job} exceeds {TRIES} tries")


def _kind_of(job: Job) -> bytes:
    return (job.data or b"").split()[0]


async def _read_view(log: LogClient) -> QueueView:
    table = QueueTable(log.internals, QUEUE, "skip")
    return QueueView(await until_available(log.internals, QUEUE, table.rows))
