"""Runs one workload of a contender's client in a separate process.

    python -m corfu.tools.lab.bench.peers.runner JOB

JOB and the report on stdout are JSON; see `PeerJob` and `ClientReport`. If the client fails, the
process writes one line to stderr and exits with status 1.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pkgutil import resolve_name
from typing import TypeVar

from msgspec import json, structs

from corfu.runtime.serving import new_loop
from corfu.tools.lab.children import run_module

from .base import TIMEOUT_S, ClientReport, PeerClient, PeerError, PeerJob
from .meters import (
    DeliveryMeter,
    FillMeter,
    PeerMeter,
    RecordPool,
    ScanMeter,
    stamped,
)
from .pacing import send_paced
from .registry import CONTENDERS

T = TypeVar("T")


def new_client(job: PeerJob) -> PeerClient:
    """Return the contender's client, which is not connected yet."""
    client: PeerClient = resolve_name(f"{__package__}.{CONTENDERS[job.peer].client}")(job)
    return client


async def work(job: PeerJob) -> ClientReport:
    """Connect to the contender, run the job and return the measurements."""
    client = new_client(job)
    records = RecordPool.events() if job.work == "everyday" else RecordPool.random(job.size)
    async with AsyncExitStack() as stack:
        await client.connect(stack)
        cpu_s = time.process_time()
        if job.work == "latency":
            meter, producer_cpu_s = await _measure_delivery(client)
        else:
            meter, producer_cpu_s = await _measure(client, records), 0.0
        cpu_s = time.process_time() - cpu_s + producer_cpu_s
    return report_of(meter, cpu_s)


def report_of(meter: PeerMeter, cpu_s: float) -> ClientReport:
    """Return a meter's measurements."""
    return ClientReport(
        records=meter.records,
        seconds=meter.seconds,
        latency=meter.latency(),
        total=meter.total,
        cpu_s=cpu_s,
    )


async def _measure(client: PeerClient, records: RecordPool) -> PeerMeter:
    job = client.job
    if job.work in ("producer", "serial", "deliver", "paced"):
        # Append once first, so that lazy connection setup is not measured.
        await client.append(stamped(records.one(), 0))
    meter = _new_meter(job, records)
    match job.work:
        case "producer":
            await client.produce(records, meter)
        case "everyday":
            await asyncio.to_thread(client.produce_events, records, meter)
        case "serial" | "deliver":
            await _append_serially(client, records, meter)
        case "backlog":
            await client.scan(meter := ScanMeter(job.count))
        case "group":
            await asyncio.to_thread(client.consume_in_group, meter := ScanMeter(job.count))
        case "kill":
            client.survive_kill(records.one(), meter := DeliveryMeter(0, job.seconds))
        case "paced":
            await send_paced(client, records)
        case _:
            raise AssertionError(f"the workload {job.work} has no client")
    return meter


def _new_meter(job: PeerJob, records: RecordPool) -> PeerMeter:
    if job.count and job.work in ("producer", "everyday"):
        return FillMeter(records, job.count, job.seconds)
    return PeerMeter(job.warm_s, job.seconds)


async def _append_serially(client: PeerClient, records: RecordPool, meter: PeerMeter) -> None:
    while not meter.is_done():
        called = meter.now()
        await client.append(records.one())
        meter.count(1, called)


async def _measure_delivery(client: PeerClient) -> tuple[PeerMeter, float]:
    """Consume what a paced producer sends from another process, and return its CPU time too."""
    job = client.job
    count = max(1, round(job.rate * job.seconds))
    meter = DeliveryMeter(count, job.seconds)
    async with asyncio.TaskGroup() as group:
        group.create_task(client.follow(meter))
        producer = await run_client(structs.replace(job, work="paced", count=count))
    return meter, producer.cpu_s


async def run_client(job: PeerJob) -> ClientReport:
    """Run a job in a new client process and return its report.

    Raises:
        PeerError: The client failed or timed out.
    """
    budget_s = job.warm_s + job.seconds + 2 * TIMEOUT_S
    async with run_module(f"{__package__}.runner", json.encode(job).decode()) as child:
        try:
            output, _ = await asyncio.wait_for(child.process.communicate(), budget_s)
        except TimeoutError:
            raise PeerError(f"its client did not exit within {budget_s:.0f} s") from None
        if child.process.returncode:
            raise PeerError(f"its client {await child.describe_exit()}")
    return json.decode(output, type=ClientReport)


def run_or_exit(client: Coroutine[object, object, T]) -> T:
    """Run a client. If it fails, write one line to stderr and exit with status 1."""
    try:
        # Every peer's client uses the fastest available event loop.
        with asyncio.Runner(loop_factory=new_loop) as runner:
            return runner.run(client)
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as raised:  # noqa: BLE001 - peers' libraries can raise anything
        error: BaseException = raised
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        text = str(error) if isinstance(error, PeerError) else f"{type(error).__name__}: {error}"
        sys.exit(" ".join(text.split()))


def main() -> None:
    """Run the job given on the command line."""
    measured = run_or_exit(work(json.decode(sys.argv[1], type=PeerJob)))
    sys.stdout.buffer.write(json.encode(measured))


if __name__ == "__main__":
    main()
