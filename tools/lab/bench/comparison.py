"""The comparison loop of `corfu bench compare`, `kafka` and `network`.

In each round, every side takes a turn in which it runs its cases. A side's servers are started
afresh for each turn, so that no side runs beside another's idle servers. The exception is a side
that needs a warm-up, such as Kafka's JVM: it stays up from the warm-up to the last round.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from msgspec import Struct, structs

from corfu.types import SyncMode

from .emulated_hosts import VETH_NETWORK, VETH_NETWORK_TEXT, Network
from .peers.base import FSYNC_WORKLOADS, PARALLEL_RATE, Host, PeerError, PeerJob, Setup
from .peers.processes import keep_logs
from .peers.registry import CONTENDERS
from .stats.machine import machine
from .trials import Case, Testbed, Trial, run_trial

STABLE_ROUNDS = 3
"""Number of warm-up rounds that are compared with as many rounds before them."""

STABLE_GAIN_MEAN, STABLE_GAIN_MAX = 1.03, 1.15
"""Figures are stable if they improve less than this on average, and each less than the second."""

_WARMUP_SERIAL_S = 5.0
"""Duration of a warm-up's serial trials, since a JIT compiles code after many requests."""


@dataclass(frozen=True, slots=True)
class Side:
    """A contender in one configuration, and the cases that it runs in each turn."""

    name: str
    contender: str
    setup: Setup
    cases: tuple[Case, ...]
    network: Network | None = None
    """An emulated network that is created for each turn of this side, if any."""

    @property
    def needs_warmup(self) -> bool:
        """Whether the servers run on a JVM."""
        return self.contender == "kafka"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonPlan:
    """Sides and settings of one comparison.

    Attributes:
        job: The settings that all clients share.
        parallel_rate: Records per second of all producers in `parallel-latency`.
        warmup_rounds: Number of warm-up rounds, or None to continue until the figures are stable.
        warmup_s_max: Time after which no further warm-up round begins, if the number is None.
        folder: Parent of the servers' data folders, or None for the system's temporary folder.
        shares_hosts: Whether all sides run on the hosts of one `VETH_NETWORK`.
    """

    sides: tuple[Side, ...]
    job: PeerJob = field(default_factory=PeerJob)
    parallel_rate: int = PARALLEL_RATE
    rounds: int = 1
    warmup_rounds: int | None = None
    warmup_s_max: float = 600.0
    folder: Path | None = None
    shares_hosts: bool = False


class Warmup(Struct):
    """The unmeasured rounds of one side, and whether its figures had stopped improving."""

    rounds: list[list[Trial]] = []
    seconds: float = 0.0
    is_stable: bool = False


class ComparisonResults(Struct, kw_only=True):
    """Results of a comparison so far. The field names are JSON keys.

    Attributes:
        versions: The release of each peer whose servers were started here.
        left_out: Peers that cannot run on this machine, with the reason.
        failed: Sides that failed, with the error. They are skipped in later rounds.
        load: The load average at the start and at the end.
        network: Description of the emulated hosts that all sides shared, if any.
    """

    trials: list[Trial] = []
    durability: dict[str, str] = {}
    versions: dict[str, str] = {}
    warmups: dict[str, Warmup] = {}
    left_out: dict[str, str] = {}
    failed: dict[str, str] = {}
    load: tuple[float, float] = (0.0, 0.0)
    machine: dict[str, object] = {}
    network: str | None = None


def cases_for(contender: str, cases: Sequence[Case]) -> tuple[Case, ...]:
    """Return those of `cases` that a contender can run."""
    return tuple(case for case in cases if case.work in CONTENDERS[contender].works)


def is_stable(rounds: Sequence[Sequence[Trial]]) -> bool:
    """Return True if the medians of the last rounds are hardly better than those before them."""
    if len(rounds) < 2 * STABLE_ROUNDS:
        return False
    gains = []
    for trials in zip(*rounds[-2 * STABLE_ROUNDS :], strict=True):
        speeds = [trial.speed for trial in trials]
        before, after = speeds[:STABLE_ROUNDS], speeds[STABLE_ROUNDS:]
        gains.append(statistics.median(after) / statistics.median(before))
    return statistics.geometric_mean(gains) < STABLE_GAIN_MEAN and max(gains) < STABLE_GAIN_MAX


def _warmup_cases(case: Case) -> list[Case]:
    """Return what a warm-up round runs for a case."""
    match case.work:
        case "idle" | "kill":
            return []
        case "serial" | "serial-fsync":
            seconds = max(case.seconds, min(_WARMUP_SERIAL_S, 5 * case.seconds))
            return [replace(case, seconds=seconds)]
        case "parallel-latency":
            # The fixed load alone sends too few requests for the JIT compiler.
            return [replace(case, work="parallel", seconds=case.seconds / 2), case]
        case _:
            return [case]


@dataclass(slots=True)
class Comparison:
    """One run of a plan. `results` is always consistent, so the run can end early."""

    plan: ComparisonPlan
    results: ComparisonResults
    show_status: Callable[[str], None]
    _warm: dict[str, Testbed] = field(default_factory=dict)
    _hosts: tuple[Host, ...] = ()

    async def run(self) -> None:
        """Warm up the sides that need it, and run all rounds."""
        plan, results = self.plan, self.results
        results.machine, load = machine(), os.getloadavg()[0]
        try:
            async with AsyncExitStack() as stack:
                if plan.shares_hosts:
                    assert all(side.network is None for side in plan.sides)
                    self._hosts = (await VETH_NETWORK.create(stack)).hosts
                    results.network = VETH_NETWORK_TEXT
                for side in (side for side in plan.sides if side.needs_warmup):
                    with self._recording_failure(side):
                        self._warm[side.name] = await stack.enter_async_context(self._serve(side))
                        await self._warm_up(side)
                # All rounds of `kill` come last, because a restarted JVM is slow again.
                rounds = range(1, plan.rounds + 1)
                for is_kill, number, side in itertools.product((False, True), rounds, plan.sides):
                    cases = [case for case in side.cases if (case.work == "kill") == is_kill]
                    if cases and side.name not in results.failed:
                        with self._recording_failure(side):
                            await self._take_turn(side, cases, number)
        finally:
            results.load = (load, os.getloadavg()[0])

    async def _warm_up(self, side: Side) -> None:
        plan, started = self.plan, time.monotonic()
        warmup = self.results.warmups[side.name] = Warmup()
        cases = [each for case in side.cases for each in _warmup_cases(case)]
        while cases and (
            not warmup.is_stable and warmup.seconds < plan.warmup_s_max
            if plan.warmup_rounds is None
            else len(warmup.rounds) < plan.warmup_rounds
        ):
            self.show_status(f"warm-up round {len(warmup.rounds) + 1}: {side.name}")
            trials = [await self._measure(side, self._warm[side.name], case, 0) for case in cases]
            warmup.rounds.append(trials)
            warmup.seconds = time.monotonic() - started
            warmup.is_stable = is_stable(warmup.rounds)

    async def _take_turn(self, side: Side, cases: Sequence[Case], number: int) -> None:
        self.show_status(f"round {number} of {self.plan.rounds}: {side.name}")
        for syncs, some in itertools.groupby(cases, lambda case: case.work in FSYNC_WORKLOADS):
            setup = replace(side.setup, sync=SyncMode.ALWAYS) if syncs else side.setup
            await self._run_cases(replace(side, setup=setup), [*some], number)

    async def _run_cases(self, side: Side, cases: Sequence[Case], number: int) -> None:
        """Run cases on one set of servers, and record each result at once."""
        async with AsyncExitStack() as stack:
            testbed = self._warm.get(side.name) or await stack.enter_async_context(
                self._serve(side)
            )
            for case in cases:
                trial = await self._measure(side, testbed, case, number)
                self.results.trials.append(trial)

    async def _measure(self, side: Side, testbed: Testbed, case: Case, number: int) -> Trial:
        if self._warm:
            # Servers that stay up leave dirty pages, whose writeback would slow this trial.
            await asyncio.to_thread(os.sync)
        job = structs.replace(self.plan.job, peer=side.contender)
        if case.work == "parallel-latency":
            job = structs.replace(job, rate=self.plan.parallel_rate)
        try:
            trial = await run_trial(testbed, job, case)
        except PeerError as error:
            raise PeerError(f"{case.work}: {error}") from error
        self.show_status(f"  {trial}")
        return structs.replace(trial, round=number, contender=side.name)

    @asynccontextmanager
    async def _serve(self, side: Side) -> AsyncIterator[Testbed]:
        """Run a side's servers in a new folder. If the side fails, keep their logs."""
        prefix = f"corfu-bench-{side.contender}-"
        folder = Path(tempfile.mkdtemp(prefix=prefix, dir=self.plan.folder))
        failed = self.results.failed
        setup = replace(side.setup, hosts=self._hosts or side.setup.hosts)
        try:
            with self._recording_failure(side, reraise=True):
                async with AsyncExitStack() as stack:
                    testbed = await Testbed.start(
                        side.contender, setup, side.network, folder, stack
                    )
                    if side in self.plan.sides or side.name not in self.results.durability:
                        self.results.durability[side.name] = testbed.servers.durability
                    if testbed.servers.version:
                        self.results.versions[side.contender] = testbed.servers.version
                    yield testbed
        finally:
            if side.name not in failed:
                shutil.rmtree(folder)
            elif keep_logs(folder):
                failed[side.name] += f" (logs: {folder})"
                self.show_status(f"logs of {side.name}: {folder}")

    @contextmanager
    def _recording_failure(self, side: Side, *, reraise: bool = False) -> Iterator[None]:
        try:
            yield
        except PeerError as error:
            if side.name not in self.results.failed:
                self.results.failed[side.name] = str(error)
                self.show_status(f"{side.name} failed: {error}")
            if reraise:
                raise
