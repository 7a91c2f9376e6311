"""Entry point of a benchmark's worker process.

    python -m corfu.tools.lab.bench.worker JOB_SPEC

The worker exchanges JSON lines with its parent. It sends `Ready`, reads a `Schedule`, and sends a
`JobReport` or `Failed`. A further line, or the end of stdin, ends the job early.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Collection

from msgspec import Struct, json

from corfu.errors import CorfuError
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.failure import CommandError, status_of, text_of
from corfu.tools.lab.children import read_stdin

from .jobs.append import AppendJob
from .jobs.base import Counters, Failed, Job, JobKind, JobReport, JobSpec, Ready, Schedule
from .jobs.disk import DiskWriteJob
from .jobs.follow import FollowJob
from .jobs.read import ScanJob
from .jobs.tokens import TokenJob
from .stats.meter import TICK_S, Meter

TICK_NS = int(TICK_S * 1e9)
FOLD_NS = 25_000_000
"""Interval for moving samples into the histogram. A whole tick's worth would stall the job."""

FOLD_RECORDS_MIN = 25
"""With fewer records between folds, wait for the next tick: waking the job would cost more."""


JOBS: dict[JobKind, Callable[[JobSpec], Job]] = {
    JobKind.APPEND: AppendJob,
    JobKind.SCAN: ScanJob,
    JobKind.FOLLOW: FollowJob,
    JobKind.TOKENS: TokenJob,
    JobKind.DISK: DiskWriteJob,
}


async def serve(spec: JobSpec) -> None:
    """Prepare a job, run it on the parent's schedule, and send the report."""
    job, parent, stop = JOBS[spec.kind](spec), await read_stdin(), asyncio.Event()
    await job.open()
    try:
        send_to_parent(Ready())
        schedule = json.decode(await parent.readline(), type=Schedule)
        watching = asyncio.create_task(parent.readline())
        watching.add_done_callback(lambda _: stop.set())
        report = await measure(job, spec, schedule, stop)
        watching.cancel()
    finally:
        await job.close()
    send_to_parent(report)


async def measure(job: Job, spec: JobSpec, schedule: Schedule, stop: asyncio.Event) -> JobReport:
    """Run a job for the warm-up and the measurement window, and return its report."""
    meter = job.meter()
    await _sleep_until(schedule.start_ns)
    work = asyncio.create_task(job.work(meter, stop))
    before, after, cpu_s = await _run_meter(meter, job, schedule, work, stop)
    stop.set()
    try:
        await work
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    counters = {name: after[name] - before.get(name, 0) for name in after}
    return JobReport(spec.role, meter.stats(spec.kind.value), counters, cpu_s)


async def _run_meter(
    meter: Meter, job: Job, schedule: Schedule, work: asyncio.Task[None], stop: asyncio.Event
) -> tuple[Counters, Counters, float]:
    """Drive the meter from the end of the warm-up to the end of the window.

    Returns the job's counters at both times, and the CPU time used between them.
    """
    stopping = asyncio.create_task(stop.wait())
    wake_tasks = (stopping, work)
    await _sleep_until(schedule.begin_ns, wake_tasks)
    started = time.monotonic_ns()
    meter.begin(started)
    before, used_s = job.counters(), time.process_time()
    end_ns = started + int(schedule.seconds * 1e9)
    now = started
    next_tick_ns, fold_ns = started + TICK_NS, FOLD_NS
    while now < end_ns and not (stop.is_set() or work.done()):
        await _sleep_until(min(now + fold_ns, next_tick_ns, end_ns), wake_tasks)
        now, folded = time.monotonic_ns(), meter.records
        meter.fold()
        fold_ns = TICK_NS if meter.records - folded < FOLD_RECORDS_MIN else FOLD_NS
        if now >= next_tick_ns and now < end_ns:
            meter.tick(now)
            next_tick_ns += TICK_NS
    meter.end(time.monotonic_ns())
    stopping.cancel()
    return before, job.counters(), time.process_time() - used_s


async def _sleep_until(at_ns: int, wake_tasks: Collection[asyncio.Task[object]] = ()) -> None:
    """Sleep until `at_ns`, or until one of `wake_tasks` finishes."""
    while (left := (at_ns - time.monotonic_ns()) / 1e9) > 0:
        if not wake_tasks:
            await asyncio.sleep(left)
        elif (await asyncio.wait(wake_tasks, timeout=left, return_when="FIRST_COMPLETED"))[0]:
            return


def send_to_parent(message: Struct) -> None:
    """Send a message to the parent as one line of JSON."""
    sys.stdout.buffer.write(json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


def main() -> None:
    """Run the job given on the command line."""
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(serve(json.decode(sys.argv[1], type=JobSpec)))
    except CommandError as error:
        send_to_parent(Failed(str(error), error.status))
    except (CorfuError, OSError) as error:
        send_to_parent(Failed(text_of(error), status_of(error)))


if __name__ == "__main__":
    main()
