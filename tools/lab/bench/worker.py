"""Entry point of a benchmark's worker process.

    python -m corfu.tools.lab.bench.worker JOB_SPEC

The worker exchanges JSON lines with its parent. It sends {"ready": true} once it is connected and
prepared, and then reads a `Schedule`. It sends {"at": s, "records": n} every `TICK_S` during the
measurement window, and {"done": JobReport} at the end. The line `stop`, or the end of stdin, ends
the job early. A fatal error is sent as {"failed": text, "status": n}.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Collection
from typing import assert_never

import msgspec

from corfu.errors import CorfuError
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.failure import CommandError, status_of, text_of

from .jobs.append import AppendJob
from .jobs.base import Counters, Job, JobKind, JobReport, JobSpec, Schedule
from .jobs.follow import FollowJob
from .jobs.read import RandomReadJob, ScanJob
from .stats.meter import TICK_S, Meter

TICK_NS = int(TICK_S * 1e9)
FOLD_NS = 25_000_000
"""Interval for moving samples into the histogram. A whole tick's worth would stall the job."""

FOLD_RECORDS_MIN = 25
"""With fewer records between folds, wait for the next tick: waking the job would cost more."""


def make_job(spec: JobSpec) -> Job:
    """Create the job for a spec. Modules that only some jobs need are imported on demand."""
    match spec.kind:
        case JobKind.APPEND:
            return AppendJob(spec)
        case JobKind.SCAN:
            return ScanJob(spec)
        case JobKind.READ:
            return RandomReadJob(spec)
        case JobKind.FOLLOW:
            return FollowJob(spec)
        case JobKind.TOKENS:
            from .jobs.tokens import TokenJob

            return TokenJob(spec)
        case JobKind.CURSORS:
            from .jobs.cursors import CursorJob

            return CursorJob(spec)
        case JobKind.CONDITIONAL | JobKind.TRANSACT:
            from .jobs.commits import CommitJob

            return CommitJob(spec)
        case JobKind.DISK:
            from .jobs.disk import DiskWriteJob

            return DiskWriteJob(spec)
        case JobKind.UNIT:
            from .jobs.disk import UnitWriteJob

            return UnitWriteJob(spec)
        case _:
            assert_never(spec.kind)


class ParentCommands:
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

    async def schedule(self) -> Schedule | None:
        """Wait for the schedule. Return None if the parent cancels the run or exits."""
        line = (await self._reader.readline()).decode().strip()
        return None if line in ("", "stop") else Schedule.decode(line)

    async def watch(self) -> None:
        """Set `stop` when the parent sends another line or exits."""
        await self._reader.readline()
        self.stop.set()


async def serve(job: Job, kind: JobKind) -> None:
    """Prepare a job, run it on the parent's schedule, and send the report."""
    commands = ParentCommands()
    await commands.open()
    await job.open()
    try:
        send_to_parent(ready=True)
        schedule = await commands.schedule()
        if schedule is None:
            return
        watching = asyncio.create_task(commands.watch())
        send_to_parent(done=await measure(job, kind, schedule, commands.stop))
        watching.cancel()
    finally:
        await job.close()


async def measure(job: Job, kind: JobKind, schedule: Schedule, stop: asyncio.Event) -> JobReport:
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
    return JobReport(meter.stats(kind.value), counters, cpu_s)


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
            send_to_parent(at=round((now - started) / 1e9, 3), records=meter.records)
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


def send_to_parent(**fields: object) -> None:
    """Send a message to the parent as one line of JSON."""
    sys.stdout.write(json.dumps(msgspec.to_builtins(fields)) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Run the job given on the command line."""
    spec = JobSpec.decode(sys.argv[1])
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(serve(make_job(spec), spec.kind))
    except CommandError as error:
        send_to_parent(failed=str(error), status=error.status)
        sys.exit(1)
    except (CorfuError, OSError) as error:
        send_to_parent(failed=text_of(error), status=status_of(error))
        sys.exit(1)


if __name__ == "__main__":
    main()
