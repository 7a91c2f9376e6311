"""Simulated producers and workers of a work queue, and the checks of its guarantees."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, ChangedError, UnavailableError
from corfu.groups.reader_state import ORIGIN
from corfu.queues.jobs import Job
from corfu.queues.ranges import parked_records, stored_ranges
from corfu.queues.table import QueueTable, until_available
from corfu.queues.work_queue import WorkQueue
from corfu.types import Position

from .client_processes import ClientProcesses, connect, start_task
from .invariants import RuleBroken
from .randomness import generator
from .transactions import TIMEOUT_S, records_of
from .world import World

RULES = {
    "job-lost": "each job is acknowledged or becomes a dead letter, and then has no row",
    "job-repeated": "no job is delivered after its acknowledgement or dead letter was stored",
    "job-early": "no job is delivered before its delay, or that of a stored retry, has passed",
    "job-tries": "no job is delivered more often than `tries` by its own count",
    "dead-letter": "no job has two dead letters, or one besides a stored acknowledgement",
}

QUEUE, JOBS, DEAD, TRIES = "work", "jobs", "jobs.dead", 3

ACK, SLOW, RETRY, FAIL, REJECT, CRASH = b"ack", b"slow", b"retry", b"fail", b"reject", b"crash"
"""What a worker does with a job. `RETRY` fails only once, and `CRASH` kills the process."""

_KINDS = (ACK, ACK, ACK, ACK, SLOW, SLOW, RETRY, FAIL, REJECT)
_POLL_S = 0.2


class QueueWorkload:
    """Runs one queue. After a reset, only what happens under later fences counts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("queues", world.seed)
        self._numbers = itertools.count()
        self._producers = ClientProcesses(world, "producer")
        self._workers = ClientProcesses(world, "worker")
        self._due: dict[bytes | None, float] = {}
        """The time before which each delayed job must not be delivered, by its data."""
        self._acked: dict[Position, int] = {}
        """The highest fence under which each job was delivered and then acknowledged."""
        self._stored: dict[Position, tuple[int, float, bool]] = {}
        """Each job's last flushed outcome: its fence, the next due time, and if it is an ack."""
        self._reset_fence = 0.0
        self._is_ending = False

    def acknowledged(self) -> set[Position]:
        """Return the jobs that a worker has acknowledged so far, even if that is not stored."""
        return set(self._acked)

    def finished(self) -> set[Position]:
        """Return the jobs whose final outcome is known to be stored."""
        return {position for position, (_, due, _) in self._stored.items() if due == math.inf}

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
        until, pause_s = world.loop.now + world.options.settle_s / 2, _POLL_S
        async with await connect(world) as log:
            while problem := await self._unfinished(log):
                world.check()
                if world.loop.now > until:
                    raise RuleBroken(f"job-lost: {problem}")
                await asyncio.sleep(pause_s := 1.5 * pause_s)

    async def finish(self) -> None:
        """After `end_work`, stop the workers."""
        self._workers.kill()

    async def _unfinished(self, log: LogClient) -> str:
        """Check the dead letters. Describe a job that is not finished yet, or return ""."""
        records = await records_of(log, JOBS, DEAD)
        letters = Counter(
            Position.parse(dict(each.headers)["corfu.position"] or b"")
            for each in records
            if each.stream == DEAD and each.position.offset + 1 >= self._reset_fence
        )
        for position, count in letters.items():
            fence, _, is_ack = self._stored.get(position, (0, 0.0, False))
            if count + (is_ack and fence >= self._reset_fence) > 1:
                raise RuleBroken(f"dead-letter: job {position} has {count}; acknowledged: {is_ack}")
        for each in records:
            is_acked = self._acked.get(each.position, -1) >= self._reset_fence
            if each.stream == JOBS and not (is_acked or each.position in letters):
                return f"{each.data!r} at {each.position} is neither acknowledged nor dead"
        rows = await until_available(
            log.internals, QUEUE, QueueTable(log.internals, QUEUE, "skip").rows
        )
        parked, obsolete = parked_records(rows, stored_ranges(rows))
        return f"job {min([*parked, *obsolete])} still has a row" if parked or obsolete else ""

    async def _produce(self) -> None:
        rng, options = self._rng, self._world.options
        log = await connect(self._world)
        stream, crashes = log.stream(JOBS), options.crashing_jobs
        while not self._is_ending:
            records = []
            for _ in range(rng.choice((1, 1, 3))):
                is_crash = crashes > 0 and rng.random() < 0.1
                crashes -= is_crash
                data = b"%b %d" % (CRASH if is_crash else rng.choice(_KINDS), next(self._numbers))
                delay = rng.expovariate(2) if rng.random() < 0.2 else None
                self._due[data] = log.internals.wall_time() + (delay or 0)
                records.append(stream.record(data, key=rng.choice((None, "hot")), delay=delay))
            with suppress(AppendError):
                await stream.append_many(records, timeout=TIMEOUT_S)
            await asyncio.sleep(min(rng.expovariate(1 / options.job_gap_s), 1.0))

    async def _reset(self) -> None:
        log = await connect(self._world)
        await asyncio.sleep(self._rng.uniform(0, self._world.options.seconds))
        self._reset_fence, table = math.inf, QueueTable(log.internals, QUEUE, "skip")
        self._reset_fence = await until_available(log.internals, QUEUE, lambda: table.reset(ORIGIN))
        self._world.count("queue resets")

    async def _work(self) -> None:
        log = await connect(self._world)
        while True:
            queue = log.queue(QUEUE, streams=[JOBS], tries=TRIES, dead=DEAD, on_lost="skip")
            with suppress(UnavailableError):
                async with queue:
                    asyncio.get_running_loop().call_later(self._rng.uniform(0.2, 5), queue.stop)
                    await self._consume(log, queue)
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    async def _consume(self, log: LogClient, queue: WorkQueue) -> None:
        outcomes: list[tuple[Job, float, bool]] = []
        flushing = start_task(self._world, self._flush(queue, outcomes), "flusher")
        slow: list[asyncio.Task[None]] = []
        async for job in queue:
            self._check_delivery(job, log.internals.wall_time())
            kind = (job.data or b"").split()[0]
            if kind == CRASH:
                self._workers.restart_caller()
                await asyncio.sleep(1)
            elif kind == SLOW:
                slow.append(start_task(self._world, self._ack_later(job, outcomes), "slow job"))
            elif kind == REJECT:
                job.reject()
                outcomes.append((job, math.inf, False))
            elif kind == FAIL or (kind == RETRY and job.deliveries == 1):
                job.retry(after=(delay := self._rng.choice((0, 0.05, 0.5))))
                outcomes.append((job, log.internals.wall_time() + delay, False))
            else:
                self._ack(job, outcomes)
        for task in (flushing, *slow):
            task.cancel()

    async def _ack_later(self, job: Job, outcomes: list[tuple[Job, float, bool]]) -> None:
        await asyncio.sleep(self._rng.expovariate(4))
        self._ack(job, outcomes)

    def _ack(self, job: Job, outcomes: list[tuple[Job, float, bool]]) -> None:
        job.ack()
        self._acked[job.position] = max(job._fence, self._acked.get(job.position, 0))
        outcomes.append((job, math.inf, True))

    async def _flush(self, queue: WorkQueue, outcomes: list[tuple[Job, float, bool]]) -> None:
        """Learn which outcomes are stored."""
        while True:
            await asyncio.sleep(self._rng.expovariate(8))
            count = len(outcomes)
            try:
                await queue.flush(timeout=10_000)
            except UnavailableError:
                # The worker has failed, and its own task reports why.
                return
            except ChangedError:
                outcomes.clear()
                self._world.count("flushes after lost slots")
                continue
            for job, due, is_ack in outcomes[:count]:
                self._stored[job.position] = job._fence, due, is_ack
            del outcomes[:count]

    def _check_delivery(self, job: Job, now: float) -> None:
        self._world.count("jobs delivered")
        fence, due, _ = self._stored.get(job.position, (-1, 0.0, False))
        if min(fence, job._fence) < self._reset_fence:
            due = 0.0
        if due == math.inf:
            raise RuleBroken(f"job-repeated: {job} follows its stored outcome")
        if now < (due := max(due, self._due[job.data])):
            raise RuleBroken(f"job-early: {job} is due at {due:.4f}, and not at {now:.4f}")
        if job.deliveries > TRIES:
            raise RuleBroken(f"job-tries: {job} exceeds {TRIES} tries")
