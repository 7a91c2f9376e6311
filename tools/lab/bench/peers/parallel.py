"""The workloads in which eight producers and a group of eight consumers share one topic.

    python -m corfu.tools.lab.bench.peers.parallel JOB (producer|consumer)

Each client is a process. It prints an empty line when it is ready, and then answers each line of
its input with one line. It runs until it is killed, so that no exit delays the others.
"""

from __future__ import annotations

import asyncio
import operator
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing

from msgspec import json

from corfu.histogram import Histogram
from corfu.tools.lab.bench.stats.usage import machine_ticks
from corfu.tools.lab.children import Child, read_stdin, run_module

from .base import (
    PARALLEL_CLIENTS,
    TIMEOUT_S,
    ClientReport,
    LoadResult,
    PeerClient,
    PeerError,
    PeerJob,
)
from .meters import DeliveryMeter, PeerMeter, RecordPool, stamped
from .pacing import ticks
from .runner import new_client, report_of, run_or_exit

_TICK_NS_MIN = 5_000_000
"""Least interval at which a paced producer sends. The producers' turns are evenly spaced."""

_GROUP = 100
"""Records per clock read at the top rate."""

_FIRST_RECORDS = 1000
"""Records that each producer sends before it is ready, to connect to every partition."""

_START_DELAY_NS = 50_000_000
_POLL_S = 0.02
_COUNT, _REPORT = "count", "report"


async def run_parallel(job: PeerJob) -> ClientReport:
    """Run all clients, and return their combined report. Raises PeerError."""
    budget_s = job.warm_s + job.seconds + 2 * TIMEOUT_S
    try:
        async with asyncio.timeout(budget_s), AsyncExitStack() as stack:
            consumers = await _start(job, "consumer", stack)
            return await _measure(job, await _start(job, "producer", stack), consumers)
    except TimeoutError:
        raise PeerError(f"its records were not delivered within {budget_s:.0f} s") from None


def _tick_ns(job: PeerJob) -> int:
    if job.work == "parallel":
        return _TICK_NS_MIN
    return max(_TICK_NS_MIN, PARALLEL_CLIENTS * 10**9 // job.rate)


async def _start(job: PeerJob, role: str, stack: AsyncExitStack) -> list[Child]:
    children = [
        await stack.enter_async_context(run_module(__name__, json.encode(job).decode(), role))
        for _ in range(PARALLEL_CLIENTS)
    ]
    for child in children:
        await _reply(child)
    return children


async def _measure(job: PeerJob, producers: list[Child], consumers: list[Child]) -> ClientReport:
    first = PARALLEL_CLIENTS * _FIRST_RECORDS
    await _wait_for_delivery(consumers, first)
    start_ns = time.monotonic_ns() + _START_DELAY_NS
    for at, producer in enumerate(producers):
        producer.send_line(str(start_ns + at * _tick_ns(job) // PARALLEL_CLIENTS))
    await asyncio.sleep(_START_DELAY_NS / 1e9 + job.warm_s)
    ticks_before = machine_ticks()
    sent = [json.decode(await _reply(each), type=ClientReport) for each in producers]
    busy, all_ticks = map(operator.sub, machine_ticks(), ticks_before)
    total = sum(each.total for each in sent)
    await _wait_for_delivery(consumers, first + total)
    elapsed_s = (time.monotonic_ns() - start_ns) / 1e9
    received = [json.decode(each, type=ClientReport) for each in await _ask(consumers, _REPORT)]
    latency = Histogram()
    for each in received:
        latency.merge(each.latency)
    # The last producer starts almost a tick late, and ends at the first tick after its time.
    drain_s = max(0.0, elapsed_s - job.warm_s - job.seconds - 2 * _tick_ns(job) / 1e9)
    load = LoadResult(drain_s, 100 * busy / max(1, all_ticks))
    return ClientReport(
        records=latency.count,
        seconds=elapsed_s if job.work == "parallel" else job.seconds,
        latency=latency,
        total=total,
        cpu_s=sum(each.cpu_s for each in (*sent, *received)),
        fixed_load=None if job.work == "parallel" else load,
    )


async def _wait_for_delivery(consumers: Sequence[Child], count: int) -> None:
    while (delivered := sum(map(int, await _ask(consumers, _COUNT)))) != count:
        if delivered > count:
            raise PeerError(f"{count:,} records were produced, but {delivered:,} were delivered")
        await asyncio.sleep(_POLL_S)


async def _ask(children: Sequence[Child], request: str) -> list[bytes]:
    for child in children:
        child.send_line(request)
    return [await _reply(child) for child in children]


async def _reply(child: Child) -> bytes:
    if line := await child.read_line():
        return line
    raise PeerError(f"its client {await child.describe_exit()}")


async def _requests() -> AsyncIterator[str]:
    """Report that this process is ready, and yield the lines of its input."""
    reader = await read_stdin()
    _answer(b"")
    async for line in reader:
        yield line.decode().strip()


def _answer(line: bytes) -> None:
    sys.stdout.buffer.write(line + b"\n")
    sys.stdout.buffer.flush()


async def _produce(client: PeerClient) -> None:
    job, records = client.job, RecordPool.random(client.job.size)
    tick_ns = _tick_ns(job)

    async def send(count: int, stamp_ns: int) -> None:
        pairs = records.keyed(count)
        await client.send_keyed([(stamped(record, stamp_ns), key) for record, key in pairs])

    await send(_FIRST_RECORDS, 0)
    await client.flush()
    async for request in _requests():
        start_ns, cpu_s, records.taken = int(request), time.process_time(), 0
        measured_ns = start_ns + round(job.warm_s * 1e9)
        end_ns = measured_ns + round(job.seconds * 1e9)
        async with aclosing(ticks(start_ns, tick_ns)) as times:
            now_ns = await anext(times)
            while now_ns < end_ns:
                if job.work == "parallel":
                    await send(_GROUP, now_ns)
                    now_ns = time.monotonic_ns()
                else:
                    due = (now_ns + tick_ns - start_ns) * job.rate // (PARALLEL_CLIENTS * 10**9)
                    await send(due - records.taken, now_ns if now_ns >= measured_ns else 0)
                    now_ns = await anext(times)
        await client.flush()
        meter = PeerMeter(0.0, job.seconds)
        meter.count(records.taken)
        _answer(json.encode(report_of(meter, time.process_time() - cpu_s)))


async def _consume(client: PeerClient) -> None:
    meter, has_share = DeliveryMeter(0, client.job.seconds), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        consuming = group.create_task(client.consume_share(meter, has_share))
        await has_share.wait()
        cpu_s = time.process_time()
        async for request in _requests():
            used_s = time.process_time() - cpu_s
            _answer(json.encode(meter.total if request == _COUNT else report_of(meter, used_s)))
        consuming.cancel()


async def _run_client(job: PeerJob, role: str) -> None:
    client = new_client(job)
    async with AsyncExitStack() as stack:
        await client.connect(stack)
        await (_produce if role == "producer" else _consume)(client)


if __name__ == "__main__":
    run_or_exit(_run_client(json.decode(sys.argv[1], type=PeerJob), sys.argv[2]))
