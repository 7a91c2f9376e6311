"""Starts a benchmark's worker processes, schedules them and collects their reports."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import msgspec

from corfu.runtime.event_loop import cancel_and_wait
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import Child, run_module

from .jobs.base import JobReport, JobSpec, Schedule
from .stats.usage import ServerProcess, Usage, sample_usage
from .stats.workload import WorkloadStats

READY_S_MAX = 60.0
"""Timeout for a worker to connect and generate its records."""

END_S_MAX = 45.0
"""Timeout for in-flight calls to finish at the end. It exceeds the timeout of any call."""

LATE_S_MAX = 30.0
"""Allowance for a worker that starts after its scheduled time, and so also ends late."""

START_DELAY_S = 0.1
"""Delay between sending the schedule and the start, so that all workers start together."""


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """Final report of one worker process."""

    role: str
    spec: JobSpec
    stats: WorkloadStats
    counters: dict[str, int]
    cpu_s: float


@dataclass(frozen=True, slots=True)
class PoolReport:
    """Reports of all workers, and the servers' resource usage before and after the window."""

    reports: tuple[WorkerReport, ...]
    before: dict[ServerProcess, Usage]
    after: dict[ServerProcess, Usage]


class WorkerProcess:
    """The parent's handle on one worker process; `worker.py` describes the protocol."""

    def __init__(self, name: str, role: str, spec: JobSpec, child: Child) -> None:
        self.name = name
        self.role = role
        self.spec = spec
        self.child = child
        self.records = 0
        """Number of records that the worker has reported so far."""

        self.report: WorkerReport | None = None
        self.ready = asyncio.Event()
        self.reading = asyncio.create_task(self._read_messages())

    async def _read_messages(self) -> None:
        """Read the worker's messages until it exits.

        Raises:
            CommandError: The worker failed, or exited without a report.
        """
        while line := await self.child.read_line():
            self._handle_message(json.loads(line))
        if await self.child.process.wait() != 0 or (self.report is None and self.ready.is_set()):
            raise CommandError(f"client {self.name} {await self.child.describe_exit()}", Status.NO)

    def _handle_message(self, message: dict[str, object]) -> None:
        match message:
            case {"ready": True}:
                self.ready.set()
            case {"at": float() | int(), "records": int(records)}:
                self.records = records
            case {"done": done}:
                stats, counters, cpu_s = msgspec.convert(done, JobReport, str_keys=True)
                stats = replace(stats, what=self.spec.row or stats.what)
                self.report = WorkerReport(self.role, self.spec, stats, counters, cpu_s)
            case {"failed": str(text), "status": int(status)}:
                raise CommandError(f"client {self.name}: {text}", Status(status))
            case _:
                raise AssertionError(f"client {self.name} sent an unexpected message: {message}")


class WorkerPool:
    """The worker processes of one benchmark.

    Entering the `async with` block starts them, and leaving it kills any that remain.
    """

    def __init__(self, specs: Sequence[tuple[str, JobSpec]]) -> None:
        """`specs` has the role name and the job of each worker."""
        self._specs = specs
        self._workers: list[WorkerProcess] = []

    async def __aenter__(self) -> WorkerPool:
        async with contextlib.AsyncExitStack() as stack:
            for number, (role, spec) in enumerate(self._specs, 1):
                running = run_module(f"{__package__}.worker", spec.encode(), enter=spec.enter)
                child = await stack.enter_async_context(running)
                self._workers.append(worker := WorkerProcess(str(number), role, spec, child))
                stack.push_async_callback(cancel_and_wait, worker.reading)
            await self._wait_until_ready()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @property
    def records(self) -> int:
        """Total number of records that the workers have reported so far."""
        return sum(worker.records for worker in self._workers)

    async def measure(
        self,
        warmup_s: float,
        seconds: float,
        servers: Sequence[ServerProcess],
        stop: asyncio.Event,
        progress: Callable[[float, int], None],
    ) -> PoolReport:
        """Run all workers for one measurement window and collect their reports.

        Args:
            warmup_s: Duration of the warm-up, which is not measured.
            seconds: Duration of the window. A worker that finishes its job exits sooner.
            servers: Server processes whose resource usage is sampled.
            stop: Ends the window early. The measurements so far are still returned.
            progress: Called with the seconds since the window began and the records so far.

        Raises:
            CommandError: A worker failed.
        """
        schedule = Schedule(time.monotonic_ns() + int(START_DELAY_S * 1e9), warmup_s, seconds)
        for worker in self._workers:
            worker.child.send_line(schedule.encode())
        begin_s = schedule.begin_ns / 1e9
        await self._wait_until(begin_s, stop, lambda: progress(0.0, 0))
        before, started = sample_usage(servers), time.monotonic()
        await self._wait_until(
            begin_s + seconds, stop, lambda: progress(time.monotonic() - started, self.records)
        )
        after = sample_usage(servers)
        # On a busy machine a worker may start late, and then it also ends late.
        await self._wait_until(begin_s + seconds + LATE_S_MAX, stop, lambda: None)
        for worker in self._workers:
            worker.child.send_line("stop")
        await self._wait_until_exited()
        reports = tuple(worker.report for worker in self._workers if worker.report is not None)
        assert len(reports) == len(self._workers)
        return PoolReport(reports, before, after)

    async def _wait_until(
        self, until: float, stop: asyncio.Event, on_poll: Callable[[], None]
    ) -> None:
        """Wait until the monotonic time `until`, `stop` is set or all workers exit."""
        stopping = asyncio.create_task(stop.wait())
        reading = {worker.reading for worker in self._workers}
        try:
            while (left := until - time.monotonic()) > 0 and not stop.is_set() and reading:
                on_poll()
                waiting = {stopping, *reading}
                done, _ = await asyncio.wait(
                    waiting, timeout=min(left, 0.2), return_when="FIRST_COMPLETED"
                )
                for each in done & reading:
                    each.result()
                reading -= done
        finally:
            stopping.cancel()

    async def _wait_until_ready(self) -> None:
        ready = [asyncio.create_task(worker.ready.wait()) for worker in self._workers]
        reading = {worker.reading for worker in self._workers}
        try:
            async with asyncio.timeout(READY_S_MAX):
                while not all(each.done() for each in ready):
                    waiting = {*(each for each in ready if not each.done()), *reading}
                    done, _ = await asyncio.wait(waiting, return_when="FIRST_COMPLETED")
                    for each in done & reading:
                        each.result()
        except TimeoutError:
            raise CommandError(
                f"a client was not ready within {READY_S_MAX:.0f} s", Status.UNAVAILABLE
            ) from None
        finally:
            for each in ready:
                each.cancel()

    async def _wait_until_exited(self) -> None:
        try:
            async with asyncio.timeout(END_S_MAX):
                await asyncio.gather(*(worker.reading for worker in self._workers))
        except TimeoutError:
            raise CommandError(
                f"a client did not exit within {END_S_MAX:.0f} s of the end of the run",
                Status.UNKNOWN,
            ) from None
