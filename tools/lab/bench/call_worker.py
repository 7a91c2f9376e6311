"""The process that measures workloads of `corfu bench calls` in one variant.

    python -m corfu.tools.lab.bench.call_worker ASSIGNMENT

It answers each workload's name on stdin with a `Cost` on stdout, as a line of JSON. Commands run in
this process, so that their time includes connecting, but not the start of Python.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Sized
from concurrent.futures import ThreadPoolExecutor
from typing import Any, get_args

import click
from msgspec import Struct, json

import corfu
import corfu.sync
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.main import cli

from .call_data import VALUE, DataSet
from .call_sample import Sample
from .call_table import OPEN, WORKLOADS, Step, Workload
from .cliffs import Cost, Interface, Variant

SAMPLING_S_MAX = 1.0
"""Time after which a workload that has two samples gets no further one."""


class Assignment(Struct, frozen=True):
    """What one process measures, with at most `samples` samples of each workload."""

    variant: Variant
    data: DataSet
    samples: int
    timeout_s: float


class Stopwatch:
    """The elapsed time, and this process's CPU time, since its creation."""

    def __init__(self) -> None:
        self._began = time.perf_counter(), time.process_time()

    def read_ms(self) -> tuple[float, float]:
        """Return both times."""
        elapsed_s, cpu_s = time.perf_counter(), time.process_time()
        return 1000 * (elapsed_s - self._began[0]), 1000 * (cpu_s - self._began[1])


def measure(workload: Workload, assignment: Assignment) -> Cost:
    """Take a workload's samples, and return the fastest or the first error."""
    variant, times, began = assignment.variant, [], time.monotonic()
    first = get_args(Interface).index(variant.interface) * assignment.samples
    try:
        for number in range(first, first + assignment.samples):
            times.append(_take_sample(workload, assignment, Sample(assignment.data, number)))
            # The first sample may import modules, or wait for an archiver that has just evicted.
            if number > first and time.monotonic() - began > SAMPLING_S_MAX:
                break
    except (corfu.CorfuError, CommandError, click.ClickException) as error:
        return Cost(workload.name, variant, error=f"{type(error).__name__}: {error}")
    return Cost(workload.name, variant, *min(times))


def _take_sample(workload: Workload, assignment: Assignment, sample: Sample) -> tuple[float, float]:
    interface = assignment.variant.interface

    async def run(step: Step, open_log: Any) -> tuple[object, tuple[float, float]]:
        async with sample.stack:
            opening = Stopwatch()
            sample.bind(await sample.enter(open_log(assignment.data.address)))
            stopwatch = opening if workload is OPEN else Stopwatch()
            return await sample.wait(step(sample)), stopwatch.read_ms()

    connect = corfu.local if interface == "embedded" else corfu.connect
    with asyncio.Runner(loop_factory=new_loop) as runner:
        if workload.prepare is not None:
            runner.run(run(workload.prepare, connect))
        if isinstance(workload.action, str):
            result, times = _run_command(workload, assignment, sample)
        else:
            is_blocking = interface == "blocking"
            result, times = runner.run(
                run(workload.action, corfu.sync.connect if is_blocking else connect)
            )
    if workload.count not in (None, count := _count(result)):
        raise CommandError(f"it returned {count} records instead of {workload.count}", Status.NO)
    return times


def _count(result: object) -> int:
    if isinstance(result, int):
        return result
    is_plural = isinstance(result, Sized) and not isinstance(result, bytes | corfu.Record)
    return len(result) if is_plural else int(result is not None)  # type: ignore[arg-type]


def _run_command(
    workload: Workload, assignment: Assignment, sample: Sample
) -> tuple[object, tuple[float, float]]:
    """Run a command with one line of input, and return the number of its output's lines."""
    arguments = shlex.split(str(workload.action).format(s=sample))
    arguments += ["--cluster", assignment.data.address, "--timeout", str(assignment.timeout_s)]
    reading, writing = os.pipe()

    def count_lines() -> int:
        lines = 0
        with open(reading, "rb") as output:
            for _ in output:
                lines += 1
                if workload.is_endless and lines == workload.count:
                    os.kill(os.getpid(), signal.SIGINT)
        return lines

    with tempfile.TemporaryFile(buffering=0) as given, ThreadPoolExecutor(1) as threads:
        os.pwrite(given.fileno(), VALUE + b"\n", 0)
        os.dup2(given.fileno(), 0)
        os.dup2(writing, 1)
        os.close(writing)
        counting, stopwatch = threads.submit(count_lines), Stopwatch()
        try:
            cli.main(arguments, prog_name="corfu", standalone_mode=False)
        except SilentExit as ended:
            if not (workload.is_endless and ended.status is Status.INTERRUPTED):
                raise CommandError(f"it exited with status {ended.status}", Status.NO) from None
        finally:
            sys.stdout.flush()
            # This closes the pipe, which ends the thread.
            os.dup2(2, 1)
        return counting.result(), stopwatch.read_ms()


def main() -> None:
    """Measure the workloads that the parent names, until it closes stdin."""
    assignment = json.decode(sys.argv[1], type=Assignment)
    workloads = {
        each.name: each for each in WORKLOADS if each.runs_with(assignment.variant.interface)
    }
    # Commands get other standard streams, so the parent's need their own descriptors.
    with open(os.dup(0)) as names, open(os.dup(1), "wb", buffering=0) as costs:
        for name in names:
            costs.write(json.encode(measure(workloads[name.strip()], assignment)) + b"\n")


if __name__ == "__main__":
    main()
