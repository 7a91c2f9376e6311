"""Checks that bursts of calls and wide transactions finish in time while no fault is active.

During faults, a call may time out, so the other checks accept a client that starves or collapses.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

from corfu.client.log_client import LogClient
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.fault.client_processes import connect, start_task, until_available
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.transactional.transactions import Transaction

from .invariants import RuleBroken

RULES = {
    "progress": "without faults, concurrent calls take no longer than serial ones, and a "
    "transaction commits however often other rows are written",
    "burst": "each of many concurrent calls has the right result",
}

_TABLE, _STREAM, _INPUTS = "burst-rows", "burst-events", "burst-inputs"

_SLACK_S = 0.2
"""Time that every check has in addition to that for its calls."""

_READ_S, _WRITE_S = 0.002, 0.04
"""Upper bounds of the time of one serial call, with the slowest settings that seeds draw."""

_ROWS_PER_ENTRY, _WIDE_ROWS, _INPUT_COUNT, _WRITERS = 10, 40, 4, 4

_WRITES_MAX = 200
"""A transaction starves if each writer of another row completes this many serial writes first."""

_WIDE_WRITES = 20
"""A wide transaction may take as long as this many writes, for its refusals and its lock."""


async def check_progress(world: World) -> None:
    """Run a burst of reads, one of another kind, and a wide transaction. Call it before faults."""
    options, rng = world.options, generator("progress", world.seed)
    for host in world.hosts:
        host.set_disk_latency(replace(options.latency, stall_probability=0.0))
    async with await connect(world) as other:
        checks = _Checks(world, other)
        await checks.prepare()
        groups: list[tuple[Callable[[LogClient], Awaitable[None]], ...]] = [
            (checks.get_rows, checks.get_rows, checks.read_last_records),
            (checks.follow_keys, checks.scan_keys, checks.put_rows, checks.increment_row),
            (checks.transact_widely, checks.process_widely),
        ]
        for choices in groups:
            # A new connection has empty caches.
            async with await connect(world) as log:
                await rng.choice(choices)(log)
    for host in world.hosts:
        host.set_disk_latency(options.latency)


class _Checks:
    """The checks. Each row and record has its key as its value."""

    def __init__(self, world: World, other: LogClient) -> None:
        self._world = world
        self._other = other
        # A unit whose whole queue is full is overloaded, and drops requests by design.
        count = min(world.options.burst_calls, world.options.unit.queued_max)
        self._keys = [b"%d" % number for number in range(count)]
        self._few_keys = self._keys[::5]

    async def prepare(self) -> None:
        log = self._other
        for handle in (log.table(_TABLE), log.stream(_STREAM), log.stream(_INPUTS)):
            await until_available(handle.create)

    async def get_rows(self, log: LogClient) -> None:
        def write(tx: Transaction, keys: list[bytes]) -> None:
            for key in keys:
                tx.put(self._other.table(_TABLE), key, key)

        for at in range(0, len(self._keys), _ROWS_PER_ENTRY):
            await self._other.transact(write, self._keys[at : at + _ROWS_PER_ENTRY])
        async with self._in_time("concurrent gets", reads=len(self._keys)):
            _expect(await asyncio.gather(*map(log.table(_TABLE).get, self._keys)), self._keys)

    async def read_last_records(self, log: LogClient) -> None:
        await self._append(self._keys)
        async with self._in_time("concurrent reads by key", reads=len(self._keys)):
            found = await asyncio.gather(*(log.stream(_STREAM).last(key=k) for k in self._keys))
        _expect([record and record.data for record in found], self._keys)

    async def scan_keys(self, log: LogClient) -> None:
        async def scan(key: bytes) -> list[bytes | None]:
            return [record.data async for record in log.stream(_STREAM).scan(start, key=key)]

        keys, start = self._few_keys, await log.tail()
        await self._append(keys)
        async with self._in_time("concurrent scans", reads=len(keys)):
            _expect(await asyncio.gather(*map(scan, keys)), [[key] for key in keys])

    async def follow_keys(self, log: LogClient) -> None:
        async def follow(key: bytes) -> bytes | None:
            async with aclosing(log.stream(_STREAM).follow(start, key=key)) as records:
                return (await anext(records)).data

        keys, start = self._few_keys, await log.tail()
        async with self._in_time("concurrent followers", reads=len(keys), writes=len(keys) // 5):
            *found, _ = await asyncio.gather(*map(follow, keys), self._append(keys))
        _expect(found, keys)

    async def put_rows(self, log: LogClient) -> None:
        table, keys = log.table(_TABLE), [b"put" + key for key in self._few_keys]
        async with self._in_time("concurrent puts", writes=len(keys)):
            await asyncio.gather(*map(table.put, keys, keys))
        _expect(await table.items("put"), [(key, key) for key in sorted(keys)])

    async def increment_row(self, log: LogClient) -> None:
        table, count = log.table(_TABLE), len(self._few_keys)

        async def increment(tx: Transaction) -> None:
            tx.put(table, "counter", str(int(await tx.get(table, "counter") or 0) + 1))

        async with self._in_time("concurrent transactions", reads=count, writes=count):
            await asyncio.gather(*(log.transact(increment) for _ in range(count)))
        _expect(await table.get("counter"), b"%d" % count)

    async def transact_widely(self, log: LogClient) -> None:
        async def copy(tx: Transaction) -> None:
            for number in range(_WIDE_ROWS):
                await tx.get(log.table(_TABLE), str(number))
            tx.put(log.table(_TABLE), "result", "result")
            await start_writers()

        async with (
            self._unrelated_writers() as start_writers,
            self._in_time("a wide transaction", reads=_WIDE_ROWS, writes=_WIDE_WRITES),
        ):
            await log.transact(copy)

    async def process_widely(self, log: LogClient) -> None:
        """Process a batch of records that is wide only as a whole."""
        table, inputs = log.table(_TABLE), [b"%d" % number for number in range(_INPUT_COUNT)]

        async def handle(tx: Transaction, record: StreamRecord) -> None:
            first = int(record.data or b"")
            for number in range(first, _WIDE_ROWS, _INPUT_COUNT):
                await tx.get(table, str(number))
            tx.put(table, f"result{first}", "result")
            await start_writers()
            if record.data == inputs[-1]:
                member.stop()

        stream = self._other.stream(_INPUTS)
        await stream.append_many([stream.record(data, key="key") for data in inputs])
        async with (
            log.group(_INPUTS, streams=[_INPUTS]) as member,
            self._unrelated_writers() as start_writers,
            self._in_time("a wide batch of records", reads=_WIDE_ROWS, writes=_WIDE_WRITES),
        ):
            await member.process(handle)
        _expect(len(await table.items("result")), _INPUT_COUNT)

    async def _append(self, keys: list[bytes]) -> None:
        stream = self._other.stream(_STREAM)
        records = [stream.record(key, key=key) for key in keys]
        for at in range(0, len(records), _ROWS_PER_ENTRY):
            await stream.append_many(records[at : at + _ROWS_PER_ENTRY])

    @asynccontextmanager
    async def _unrelated_writers(self) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Yield a function that makes the other client write unread rows until the block ends."""
        is_started, has_written, is_ending = (asyncio.Event() for _ in range(3))

        async def write(key: str) -> None:
            await is_started.wait()
            for _ in range(_WRITES_MAX):
                if is_ending.is_set():
                    return
                await self._other.table(_TABLE).put(key, key)
                has_written.set()
            raise RuleBroken("progress: a transaction starves while other rows are written")

        async def start() -> None:
            is_started.set()
            await has_written.wait()

        tasks = [start_task(self._world, write(f"unread{n}"), "writer") for n in range(_WRITERS)]
        try:
            yield start
        finally:
            is_ending.set()
            is_started.set()
            await asyncio.gather(*tasks)

    @asynccontextmanager
    async def _in_time(self, what: str, *, reads: int = 0, writes: int = 0) -> AsyncIterator[None]:
        limit_s = _SLACK_S + reads * _READ_S + writes * _WRITE_S
        began = self._world.loop.now
        violation = f"progress: {what} took over {limit_s:.2f} s without faults"
        async with self._world.within(limit_s, violation):
            yield
        self._world.note("progress", f"{what} took {self._world.loop.now - began:.3f} s")


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise RuleBroken(f"burst: the calls have a wrong result: {found}, and not {expected}")
