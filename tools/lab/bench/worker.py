"""Entry point of a benchmark's worker process.

    python -m corfu.tools.lab.bench.worker JOB_SPEC

The worker exchanges JSON lines with its parent. It sends {"ready": true} once it is connected and
prepared, and then reads a `Schedule`. It sends {"at": s, "records": n} every `TICK_S` during the
measurement window, and {"done": {...}} at the end. The line `stop`, or the end of stdin, ends the
job early. A fatal error is sent as {"failed": text, "status": n}.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Collection
from typing import assert_never

from corfu.errors import CorfuError
from corfu.runtime.serving import new_loop
from corfu.tools.cli.failure import CommandError, status_of, text_of

from .jobs.append import Producing
from .jobs.base import Assignment, Counters, Job, JobKind, WorkTime
from .jobs.follow import Following
from .jobs.read import PointReading, Scanning
from .stats.meter import TICK_S, Meter
from .stats.workload import figures_json

TICK_NS = int(TICK_S * 1e9)
FOLD_NS = 25_000_000
"""Interval for moving samples into the histogram. A whole tick's worth would stall the job."""

FEW_RECORDS = 25
"""With fewer records between folds, wait for the next tick: waking the job would cost more."""


def job_of(assignment: Assignment) -> Job:
    """Create the job for a spec. Modules that only some jobs need are imported on demand."""
    match assignment.kind:
        case JobKind.APPEND:
            return Producing(assignment)
        case JobKind.SCAN:
            return Scanning(assignment)
        case JobKind.READ:
            return PointReading(assignment)
        case JobKind.FOLLOW:
            return Following(assignment)
        case JobKind.TOKENS:
            from .jobs.tokens import TokenClients

            return TokenClients(assignment)
        case JobKind.CURSORS:
            from .jobs.cursors import StatingCursors

            return StatingCursors(assignment)
        case JobKind.DISK:
            from .jobs.disk import DiskWriting

            return DiskWriting(assignment)
        case JobKind.UNIT:
            from .jobs.disk import UnitWriting

            return UnitWriting(assignment)
        case _:
            assert_never(assignment.kind)


class Orders:
    """Reads the parent's commands from stdin."""

    def __init__(self) -> None:
        self._reader = asyncio.StreamReader()
        self.stop = asyncio.Event()

    async def open(self) -> None:
        """Start reading stdin."""
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(self._reader), sys.stdin.buffer
        )

    async def span(self) -> WorkTime | None:
        """Wait for the schedule. Return None if the parent cancels the run or exits."""
        line = (await self._reader.readline()).decode().strip()
        return None if line in ("", "stop") else WorkTime.decode(line)

    async def watch(self) -> None:
        """Set `stop` when the parent sends another line or exits."""
        await self._reader.readline()
        self.stop.set()


async def serve(job: Job, kind: JobKind) -> None:
    """Prepare a job, run it on the parent's schedule, and send the report."""
    orders = Orders()
    await orders.open()
    await job.open()
    try:
        say(ready=True)
        span = await orders.span()
        if span is None:
            return
        watching = asyncio.create_task(orders.watch())
        say(done=await measure(job, kind, span, orders.stop))
        watching.cancel()
    finally:
        await job.close()


async def measure(
    job: Job, kind: JobKind, span: WorkTime, stop: asyncio.Event
) -> dict[str, object]:
    """Run a job for the warm-up and the measurement window, and return its report."""
    meter = job.meter()
    await _until(span.start_ns)
    work = asyncio.create_task(job.work(meter, stop))
    before, after, cpu_s = await _count(meter, job, span, work, stop)
    stop.set()
    try:
        await work
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from failures
    figures = meter.figures(kind.value)
    counters = {name: after[name] - before.get(name, 0) for name in after}
    return {
        "figures": figures_json(figures),
        "histogram": figures.latency.as_json(),
        "counters": counters,
        "cpu_s": cpu_s,
    }


async def _count(
    meter: Meter, job: Job, span: WorkTime, work: asyncio.Task[None], stop: asyncio.Event
) -> tuple[Counters, Counters, float]:
    """Drive the meter from the end of the warm-up to the end of the window.

    Returns the job's counters at both times, and the CPU time used between them.
    """
    stopping = asyncio.create_task(stop.wait())
    enders = (stopping, work)
    await _until(span.begin_ns, enders)
    begun = time.monotonic_ns()
    meter.begin(begun)
    before, used_s = job.counters(), time.process_time()
    end_ns = begun + int(span.seconds * 1e9)
    now = begun
    next_tick_ns, fold_ns = begun + TICK_NS, FOLD_NS
    while now < end_ns and not (stop.is_set() or work.done()):
        await _until(min(now + fold_ns, next_tick_ns, end_ns), enders)
        now, folded = time.monotonic_ns(), meter.records
        meter.fold()
        fold_ns = TICK_NS if meter.records - folded < FEW_RECORDS else FOLD_NS
        if now >= next_tick_ns and now < end_ns:
            meter.tick(now)
            say(at=round((now - begun) / 1e9, 3), records=meter.records)
            next_tick_ns += TICK_NS
    meter.end(time.monotonic_ns())
    stopping.cancel()
    return before, job.counters(), time.process_time() - used_s


async def _until(at_ns: int, enders: Collection[asyncio.Task[object]] = ()) -> None:
    """Sleep until `at_ns`, or until one of `wake_tasks` finishes."""
    while (left := (at_ns - time.monotonic_ns()) / 1e9) > 0:
        if not enders:
            await asyncio.sleep(left)
        elif (await asyncio.wait(enders, timeout=left, return_when="FIRST_COMPLETED"))[0]:
            return


def say(**what: object) -> None:
    """Send a message to the parent as one line of JSON."""
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Run the job given on the command line."""
    assignment = Assignment.decode(sys.argv[1])
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(serve(job_of(assignment), assignment.kind))
    except CommandError as error:
        say(failed=str(error), status=error.status)
        sys.exit(1)
    except (CorfuError, OSError) as error:
        say(failed=text_of(error), status=status_of(error))
        sys.exit(1)


if __name__ == "__main__":
    main()
