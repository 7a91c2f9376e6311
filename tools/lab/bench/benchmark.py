"""One benchmark from its cluster to its outcome: client processes at work, and what they tell."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import IO

from corfu.histogram import Histogram
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.processes import exit_text, last_line, terminate_with_parent

from .figures import BenchResult, Figures, machine, together
from .jobs import Assignment, WorkTime
from .target import RoleUse, Target, Use, Watched, by_role, look_at, uses

Clients = Sequence[tuple[str, Assignment]]
"""The role of each client process, and what it does."""

Say = Callable[[str], None]

PREPARE_S_MAX = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkPlan:
    """What to measure.

    Attributes:
        command: Its name.
        settings: What was asked for, by the options' names.
        warmup_s: Work that is not counted, before.
        seconds: The span.
    """

    command: str
    settings: Mapping[str, object]
    warmup_s: float
    seconds: float


def plan_of(command: str, settings: Mapping[str, object]) -> BenchmarkPlan:
    """Return the plan of a command with `--warmup` and `--seconds` among its settings."""
    warmup_s, seconds = settings["warmup"], settings["seconds"]
    assert isinstance(warmup_s, float)
    assert isinstance(seconds, float)
    return BenchmarkPlan(command=command, settings=settings, warmup_s=warmup_s, seconds=seconds)


class Interrupts:
    """The first Ctrl-C ends the measuring early, the second one everything."""

    def __init__(self) -> None:
        self.stop = asyncio.Event()

    @contextlib.contextmanager
    def heard(self) -> Iterator[asyncio.Event]:
        """Hear Ctrl-C in here."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, self._interrupt)
        try:
            yield self.stop
        finally:
            loop.remove_signal_handler(signal.SIGINT)

    def _interrupt(self) -> None:
        self.stop.set()
        asyncio.get_running_loop().remove_signal_handler(signal.SIGINT)


async def measure(plan: BenchmarkPlan, target: Target, clients: Clients, say: Say) -> BenchResult:
    """Let clients work on a cluster for a while; one row for each kind of work.

    Raises:
        CommandError: A client failed, or no record was done without an error.
    """
    before = machine()
    say("starting clients")
    async with Crew(clients) as crew:
        servers = await look_at(target.cluster)
        interrupts = Interrupts()
        with interrupts.heard() as stop:
            measured = await crew.measure(
                plan.warmup_s, plan.seconds, servers.watched, stop, progress_of(plan, say)
            )
    return BenchResult(
        command=plan.command,
        settings=plan.settings,
        target=servers.shape,
        machine=before,
        figures=rows_of(measured.reports),
        uses=(*client_uses(measured.reports), *by_role(measured.before, measured.after)),
        counters=counters_of(measured),
        interrupted=interrupts.stop.is_set(),
    )


async def prepare(target: Target, clients: Clients, say: Say) -> None:
    """Let clients do work that has an end and is not measured.

    Raises:
        CommandError: A client failed, or the work took longer than `PREPARE_S_MAX`.
    """
    say("starting clients")
    stop = asyncio.Event()

    def progress(passed: float, records: int) -> None:
        say(f"preparing: {records:,} records after {passed:.0f} s")

    async with Crew(clients) as crew:
        measured = await crew.measure(0.0, PREPARE_S_MAX, (), stop, progress)
    for report in measured.reports:
        if report.figures.errors:
            text = next(iter(report.figures.errors))
            raise CommandError(f"preparing {target.cluster}: {text}", Status.NO)
        if report.figures.records < report.assignment.limit:
            raise CommandError(
                f"preparing took longer than {PREPARE_S_MAX:.0f} s", Status.UNAVAILABLE
            )


def rows_of(reports: Sequence[WorkerReport]) -> tuple[Figures, ...]:
    """Return one row for each kind of work, in the order in which they come first."""
    kinds = dict.fromkeys(report.figures.what for report in reports)
    return tuple(
        together(kind, (each.figures for each in reports if each.figures.what == kind))
        for kind in kinds
    )


def client_uses(reports: Sequence[WorkerReport]) -> tuple[RoleUse, ...]:
    """Return what the client processes used, role by role."""
    rows: dict[str, RoleUse] = {}
    for report in reports:
        row = rows.get(report.role, RoleUse(report.role))
        rows[report.role] = row.plus(report.cpu_s, report.counters.get("kernel_drops"))
    return tuple(rows.values())


def progress_of(plan: BenchmarkPlan, say: Say) -> Callable[[float, int], None]:
    """Return what tells a person how far it is."""

    def progress(passed: float, records: int) -> None:
        if not passed:
            say(f"{plan.command}: warming up")
            return
        rate = records / passed
        say(f"{plan.command}: {passed:.0f} of {plan.seconds:g} s, {rate:,.0f} records/s")

    return progress


def counters_of(measured: Measured) -> dict[str, int]:
    """Return the sums of what the processes counted in the span."""
    total: dict[str, int] = {}
    for report in measured.reports:
        for name, value in report.counters.items():
            total[name] = total.get(name, 0) + value
    return total


# The client processes of a benchmark, seen from the parent.

READY_S_MAX = 60.0
"""Longest wait for a client to connect and to make its records."""

END_S_MAX = 45.0
"""Longest wait for what is under way at the end: longer than any call takes."""

LATE_S_MAX = 30.0
"""Nobody's work begins later than that after its time."""

HEAD_START_S = 0.1
"""From the order to begin to the beginning: all processes begin in the same moment."""

LINE_BYTES_MAX = 4 << 20
"""A report has a histogram of some thousand buckets."""


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """What one client process told in the end."""

    role: str
    assignment: Assignment
    figures: Figures
    counters: dict[str, int]
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Measured:
    """What all client processes told, and what the servers had used before and after."""

    reports: tuple[WorkerReport, ...]
    before: dict[Watched, Use]
    after: dict[Watched, Use]


class Worker:
    """One client process."""

    def __init__(
        self,
        name: str,
        role: str,
        assignment: Assignment,
        process: asyncio.subprocess.Process,
        errors: IO[bytes],
    ) -> None:
        self.name = name
        self.role = role
        self.assignment = assignment
        self.process = process
        self.records = 0
        """How many it has counted so far."""

        self.report: WorkerReport | None = None
        self.ready = asyncio.Event()
        self._errors = errors
        self.listening = asyncio.create_task(self._listen())

    def tell(self, line: str) -> None:
        """Send a line; one that has ended does not hear it."""
        assert self.process.stdin is not None
        with contextlib.suppress(ConnectionError):
            self.process.stdin.write(line.encode() + b"\n")

    async def end(self) -> None:
        """End the process if it still runs."""
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        self.listening.cancel()
        await asyncio.gather(self.listening, return_exceptions=True)
        self._errors.close()

    async def _listen(self) -> None:
        """Take what it says until it has ended.

        Raises:
            CommandError: It failed, or ended without a report.
        """
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self._take(json.loads(line))
        status = await self.process.wait()
        if status != 0 or (self.report is None and self.ready.is_set()):
            self._errors.seek(0)
            said = last_line(self._errors.read().decode(errors="replace"))
            raise CommandError(f"client {self.name} {exit_text(status)}: {said}", Status.NO)

    def _take(self, said: dict[str, object]) -> None:
        match said:
            case {"ready": True}:
                self.ready.set()
            case {"at": float() | int(), "records": int(records)}:
                self.records = records
            case {"done": dict(done)}:
                figures = _figures(done)
                figures = replace(figures, what=self.assignment.row or figures.what)
                self.report = WorkerReport(
                    self.role, self.assignment, figures, done["counters"], done["cpu_s"]
                )
            case {"failed": str(text), "status": int(status)}:
                raise CommandError(f"client {self.name}: {text}", Status(status))
            case _:
                raise AssertionError(f"client {self.name} said {said}")


class Crew:
    """All client processes; use it with `async with`, which leaves none behind."""

    def __init__(self, assignments: Sequence[tuple[str, Assignment]]) -> None:
        """Make a crew; nothing is started.

        Args:
            assignments: The role of each process, and what it does.
        """
        self._assignments = assignments
        self._workers: list[Worker] = []

    async def __aenter__(self) -> Crew:
        try:
            for number, (role, assignment) in enumerate(self._assignments, 1):
                self._workers.append(await _start(str(number), role, assignment))
            await self._all_ready()
        except BaseException:
            await self._end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    @property
    def records(self) -> int:
        """How many records were counted so far, by all together."""
        return sum(worker.records for worker in self._workers)

    async def measure(
        self,
        warmup_s: float,
        seconds: float,
        servers: Sequence[Watched],
        stop: asyncio.Event,
        progress: Callable[[float, int], None],
    ) -> Measured:
        """Let all work for one span.

        Args:
            warmup_s: Work that is not counted, before.
            seconds: The span; a client whose work is done ends sooner.
            servers: Of whom to tell what they used.
            stop: Ends the span early; what was measured so far is returned.
            progress: Told the seconds since counting began, and the records so far.

        Raises:
            CommandError: A client failed.
        """
        span = WorkTime(time.monotonic_ns() + int(HEAD_START_S * 1e9), warmup_s, seconds)
        for worker in self._workers:
            worker.tell(span.encode())
        begin_s = span.begin_ns / 1e9
        await self._pass(begin_s, stop, lambda: progress(0.0, 0))
        before, begun = uses(servers), time.monotonic()
        await self._pass(
            begin_s + seconds, stop, lambda: progress(time.monotonic() - begun, self.records)
        )
        after = uses(servers)
        # On a busy machine a client may begin late, and then ends late.
        await self._pass(begin_s + seconds + LATE_S_MAX, stop, lambda: None)
        for worker in self._workers:
            worker.tell("stop")
        await self._all_ended()
        reports = tuple(worker.report for worker in self._workers if worker.report is not None)
        assert len(reports) == len(self._workers)
        return Measured(reports, before, after)

    async def _pass(self, until: float, stop: asyncio.Event, look: Callable[[], None]) -> None:
        """Wait for a moment, `stop`, or the end of all work."""
        stopping = asyncio.create_task(stop.wait())
        listening = {worker.listening for worker in self._workers}
        try:
            while (left := until - time.monotonic()) > 0 and not stop.is_set() and listening:
                look()
                waiting = {stopping, *listening}
                done, _ = await asyncio.wait(
                    waiting, timeout=min(left, 0.2), return_when="FIRST_COMPLETED"
                )
                for each in done & listening:
                    each.result()
                listening -= done
        finally:
            stopping.cancel()

    async def _all_ready(self) -> None:
        ready = [asyncio.create_task(worker.ready.wait()) for worker in self._workers]
        listening = {worker.listening for worker in self._workers}
        try:
            async with asyncio.timeout(READY_S_MAX):
                while not all(each.done() for each in ready):
                    waiting = {*(each for each in ready if not each.done()), *listening}
                    done, _ = await asyncio.wait(waiting, return_when="FIRST_COMPLETED")
                    for each in done & listening:
                        each.result()
        except TimeoutError:
            raise CommandError(
                f"a client was not ready within {READY_S_MAX:.0f} s", Status.UNAVAILABLE
            ) from None
        finally:
            for each in ready:
                each.cancel()

    async def _all_ended(self) -> None:
        try:
            async with asyncio.timeout(END_S_MAX):
                await asyncio.gather(*(worker.listening for worker in self._workers))
        except TimeoutError:
            raise CommandError(
                f"a client had not ended {END_S_MAX:.0f} s after the end of its work",
                Status.UNKNOWN,
            ) from None

    async def _end(self) -> None:
        for worker in self._workers:
            await worker.end()


async def _start(name: str, role: str, assignment: Assignment) -> Worker:
    errors = tempfile.TemporaryFile()  # noqa: SIM115 - the worker closes it
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "corfu.tools.lab.bench.worker", assignment.encode()),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=errors,
        limit=LINE_BYTES_MAX,
        # Ctrl-C at the terminal reaches us alone.
        start_new_session=True,
        preexec_fn=terminate_with_parent(),
    )
    return Worker(name, role, assignment, process, errors)


def _figures(done: dict[str, object]) -> Figures:
    """Return the figures of a report."""
    told, histogram = done["figures"], done["histogram"]
    assert isinstance(told, dict)
    assert isinstance(histogram, dict)
    figures = Figures(
        what=told["what"],
        records=told["records"],
        bytes=told["bytes"],
        seconds=told["seconds"],
        errors=told["errors"],
        rates=tuple((at, rate) for at, rate in told["rates"]),
    )
    return replace(figures, latency=Histogram.from_json(histogram))
