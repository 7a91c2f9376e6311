"""A simulated queue and group whose workers and members keep naming different streams."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, ChangedError, UnavailableError
from corfu.groups.heartbeat import StreamsChangedError
from corfu.queues.context import queue_group
from corfu.queues.table import until_available
from corfu.runtime.loggers import LOG
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import wait_until_finished
from corfu.tools.lab.sim.fault.client_processes import ClientProcesses, connect
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.transactional.transactions import Transaction
from corfu.types import Position

from .groups import LEASE_SHARE
from .transactions import TIMEOUT_S, records_of

RULES = {
    "own-streams": "a worker or member gets only records of the streams that it has named",
    "streams-keep-progress": "changes of the streams lose no record, and repeat no finished one",
    "jobs-hold-retention": "the cursors of a queue's group pass no unfinished job",
}

_NAME, _OUTPUT = "changing", "changing.out"
_STREAMS = ("changing.a", "changing.b", "changing.c")
"""Every consumer reads the first."""

_SILENT = logging.NullHandler()
"""With a handler, clients do not print their warning about each change."""


class StreamChangeWorkload:
    """Runs two workers, and two members that use `process`. At the end, they read all streams."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("stream-changes", world.seed)
        self._producers = ClientProcesses(world, "changing producer")
        self._consumers = ClientProcesses(world, "changing consumer")
        self._acked: set[Position] = set()
        self._stored: set[Position] = set()
        self._is_ending = False

    async def prepare(self) -> None:
        """Create the streams."""
        async with await connect(self._world) as log:
            for name in (*_STREAMS, _OUTPUT):
                await until_available(log.internals, _NAME, log.stream(name).create)

    def begin(self) -> None:
        """Start the clients."""
        options = self._world.options
        LOG.addHandler(_SILENT)
        self._producers.start(self._produce)
        for consume in (self._work, self._process) * 2:
            self._consumers.start(partial(self._rejoin, consume))
        self._consumers.begin_faults(options.worker_fault_gap_s, 2 * options.member_dead_s)

    async def end_work(self) -> None:
        """After healing, stop the producer, and wait until everything is finished."""
        self._is_ending = True
        self._consumers.heal()
        await self._producers.join()
        async with await connect(self._world) as log:
            unfinished = partial(self._unfinished, log)
            await wait_until_finished(self._world, "streams-keep-progress", unfinished)

    async def finish(self) -> None:
        """After `end_work`, stop the consumers."""
        self._consumers.kill()
        LOG.removeHandler(_SILENT)

    async def _unfinished(self, log: LogClient) -> list[str]:
        records = await records_of(log, *_STREAMS, _OUTPUT)
        outputs = Counter(each.data for each in records if each.stream == _OUTPUT)
        problems = []
        for each in (each for each in records if each.stream != _OUTPUT):
            if (count := outputs[each.data]) != 1:
                problems.append(f"{each.position} of {each.stream} was processed {count} times")
            if each.position not in self._acked:
                problems.append(f"job {each.position} of {each.stream} was never acknowledged")
        return problems

    async def _produce(self) -> None:
        rng, log, held = self._rng, await connect(self._world), set[Position]()
        for number in itertools.takewhile(lambda _: not self._is_ending, itertools.count()):
            stream, delay = log.stream(rng.choice(_STREAMS)), rng.choice((None, None, 0.5))
            with suppress(AppendError, UnavailableError):
                key = rng.choice("klm")
                at = await stream.append(b"%d" % number, key=key, delay=delay, timeout=TIMEOUT_S)
                if stream.name == _STREAMS[0]:
                    held.add(at)
                    await self._check_hold(log, held)
            await asyncio.sleep(rng.expovariate(10))

    async def _check_hold(self, log: LogClient, jobs: set[Position]) -> None:
        deadline = log.internals.deadline(TIMEOUT_S)
        group = await log.internals.backend.group_cursors(queue_group(_NAME), deadline)
        jobs -= self._acked
        if group and jobs and (cursor := min(at for _, at in group.cursors)) > min(jobs):
            raise RuleBroken(f"jobs-hold-retention: cursor {cursor} has passed job {min(jobs)}")

    async def _rejoin(self, consume: Callable[[LogClient, list[str]], Awaitable[None]]) -> None:
        log = await connect(self._world)
        while True:
            others = [each for each in _STREAMS[1:] if self._is_ending or self._rng.random() < 0.5]
            with suppress(UnavailableError, AppendError, ChangedError, StreamsChangedError):
                await consume(log, [_STREAMS[0], *others])
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    def _stop_soon(self, stop: Callable[[], None], streams: list[str]) -> None:
        if not (self._is_ending and len(streams) == len(_STREAMS)):
            asyncio.get_running_loop().call_later(self._rng.uniform(0.1, 1.0), stop)

    def _check_stream(self, record: StreamRecord, streams: list[str]) -> None:
        self._world.count("records of changing streams")
        if record.stream not in streams:
            raise RuleBroken(f"own-streams: a consumer of {streams} got {record}")

    async def _work(self, log: LogClient, streams: list[str]) -> None:
        async with log.queue(_NAME, streams=streams, on_lost="skip") as queue:
            self._stop_soon(queue.stop, streams)
            membership = queue._context.membership
            async for job in queue:
                self._check_stream(job.record, streams)
                if job.position in self._stored:
                    raise RuleBroken(f"streams-keep-progress: {job} follows its stored outcome")
                if job.deliveries == 1 and self._rng.random() < 0.2:
                    job.retry(after=0.3)
                    continue
                job.ack()
                self._acked.add(job.position)
                await queue.flush(timeout=TIMEOUT_S)
                # After a timeout, another worker may have claimed the job already.
                is_reliable = self._world.fastest_replica_clock * LEASE_SHARE < 1
                if is_reliable and membership.now() < membership.lease_until(1):
                    self._stored.add(job.position)

    async def _process(self, log: LogClient, streams: list[str]) -> None:
        def copy(tx: Transaction, record: StreamRecord) -> None:
            self._check_stream(record, streams)
            tx.append(log.stream(_OUTPUT), record.data)

        async with log.group(_NAME, streams=streams, on_lost="skip") as member:
            self._stop_soon(member.stop, streams)
            await member.process(copy)
