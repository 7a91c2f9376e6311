"""The `corfu simulate` command: runs seeds in parallel, then reports and shrinks failures."""

from __future__ import annotations

import gc
import itertools
import json
import multiprocessing
import os
import shlex
import sys
import time
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import output_option
from corfu.tools.cli.common.tables import new_console
from corfu.tools.cli.gateways.gateway import require_extra
from corfu.tools.cli.gateways.gateway_pulsar import require_pulsar_extra
from corfu.tools.cli.local.processes import interrupts_deferred, pool_initializer
from corfu.tools.lab.sim.archive.archiver_changes import with_some_archiver_changes
from corfu.tools.lab.sim.archive.move import with_some_archive_moves
from corfu.tools.lab.sim.clients.indexes import with_some_keyed_reads
from corfu.tools.lab.sim.fault.final_faults import with_some_final_faults

from .draw import (
    with_append_bursts,
    with_some_address_faults,
    with_some_high_offsets,
    with_some_partial_failures,
    with_some_stalled_writers,
)
from .features import (
    draw_features,
    draw_with_features,
    draws_backup,
    with_backup,
    with_cancellations_and_bursts,
    with_holds,
    with_low_cost,
    with_some_shared_streams,
    with_wrong_wall_clocks,
)
from .limits import check_limits, draw_limits
from .mixing import with_mixed_cluster, with_some_resizing
from .options import Options
from .overrides import OverrideError, apply_overrides, override_texts, parse_overrides
from .seed import SeedReport
from .seed import simulate as run_seed
from .shrink import ShrinkResult, shrink

_GC_ALLOCATIONS = 1_000_000
"""Number of new objects after which the garbage collector runs within a seed."""


@dataclass(slots=True)
class Totals:
    """Sums over the runs so far."""

    seeds: int = 0
    events: int = 0
    virtual_s: float = 0.0
    operations: int = 0
    appended: int = 0
    handled: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    failures: list[SeedReport] = field(default_factory=list)

    def add(self, report: SeedReport) -> None:
        """Add one run to the totals."""
        self.seeds += 1
        self.events += report.events
        self.virtual_s += report.virtual_s
        self.operations += report.operations
        self.appended += report.appended
        self.handled += report.handled
        self.faults.update(report.faults)
        if report.problem is not None:
            self.failures.append(report)

    def as_dict(self, seconds: float) -> dict[str, object]:
        """Return the totals as a JSON-compatible dictionary."""
        return {
            "seeds": self.seeds,
            "failed": [report.seed for report in self.failures],
            "events": self.events,
            "simulated_hours": round(self.virtual_s / 3600, 3),
            "operations": self.operations,
            "records_appended": self.appended,
            "records_handled": self.handled,
            "faults": dict(sorted(self.faults.items())),
            "seconds": round(seconds, 1),
            "events_per_second": round(self.events / seconds) if seconds else None,
        }


@dataclass(frozen=True, slots=True)
class SeedChoices:
    """Command-line choices (`--mode`, `--set`, `--kafka` and so on) that adjust each seed."""

    mode: str
    sets: tuple[str, ...]
    features: frozenset[str] = frozenset()
    """The `FEATURES` that every seed has."""
    mixed: bool = False

    @property
    def flags(self) -> list[str]:
        """The flags that select the kind of seeds."""
        return ["--mixed"] * self.mixed + [f"--{name}" for name in sorted(self.features)]

    def features_of(self, seed: int) -> frozenset[str]:
        """Return the features of a seed."""
        return self.features | draw_features(seed) if self.mixed else self.features

    def describe(self, seed: int) -> str:
        """Return the name of a seed for a report, with its features if it has drawn them."""
        names = ", ".join(sorted(self.features_of(seed)))
        return f"seed {seed} ({names})" if self.mixed else f"seed {seed}"

    def drawn(self, seed: int) -> Options:
        """Return a seed's options before the mode and the overrides are applied."""
        options = with_some_keyed_reads(self._drawn_workloads(seed), seed)
        options = with_cancellations_and_bursts(options, seed)
        options = with_some_high_offsets(with_some_partial_failures(options, seed), seed)
        options = with_some_archive_moves(with_some_archiver_changes(options, seed), seed)
        if self.mixed or not self.features:
            options = with_some_resizing(options, seed)
        if self.features_of(seed) - {"archive"} == {"conditions"}:
            # These checks take most of a short run's time, and use no shared stream.
            options = replace(options, burst_calls=0, cancelled_writes=False, lasting_kinds=())
        options = with_append_bursts(with_holds(options) if self.mixed else options, seed)
        return replace(options, limits=draw_limits(options, seed), audits_copies=True)

    def _drawn_workloads(self, seed: int) -> Options:
        options = with_wrong_wall_clocks(draw_with_features(seed, self.features_of(seed)), seed)
        if not self.features_of(seed):
            return with_some_stalled_writers(with_some_address_faults(options, seed), seed)
        if (self.mixed and draws_backup(seed)) or "backup" in self.features:
            options = with_backup(options, seed)
        options = with_some_stalled_writers(options, seed)
        if not self.mixed:
            return options
        options = with_some_shared_streams(with_low_cost(options, seed), seed)
        return with_some_final_faults(with_mixed_cluster(options, seed), seed)

    def options(self, seed: int) -> Options:
        """Return a seed's final options."""
        options = self.drawn(seed)
        if self.mode != "both":
            options = replace(options, minority_stops=self.mode == "liveness")
        return apply_overrides(options, parse_overrides(self.sets))

    def arguments(self) -> str:
        """Return the command-line arguments that reproduce these choices."""
        words = [] if self.mode == "both" else ["--mode", self.mode]
        words += self.flags
        return "".join(f" {shlex.quote(word)}" for word in [*words, *_set_arguments(self.sets)])


def _set_arguments(sets: Iterable[str]) -> list[str]:
    return [word for text in sets for word in ("--set", text)]


@click.command(
    epilog=f"""\
\b
Examples:
  corfu simulate --seeds 1000
  corfu simulate --seeds 100 --start 5000 --jobs 1
  corfu simulate --seeds 1 --start 17 --trace         replay seed 17, with its event list
  corfu simulate --set keys=on                        or off, half-way, open (default: random)
  corfu simulate --set limits=default                 do not lower caps, caches and queues
  corfu simulate --kafka                              with Kafka gateways and their clients
  corfu simulate --pulsar                             with Pulsar gateways and their clients
  corfu simulate --archive                            with archivers, retention and compaction
  corfu simulate --archive --backup                   also back up, and check restores
  corfu simulate --kafka --queue                      with both; any features can be combined
  corfu simulate --mixed                              each seed draws its own features
  corfu simulate --hours 2                            run seeds for two hours
  corfu simulate --shrink 17                          minimize the failing seed 17

\b
Modes:
  safety    Inject any number of concurrent faults, then heal them. All operations must
            finish, redundancy must return, and the log must match what clients saw.
  liveness  After that, also stop a minority of the servers. All client operations must
            finish within 10 virtual seconds.
  both      Let each seed choose one of the two.

With the same version of Python, a seed always produces the same run. Exit status 1 means that a
rule was violated. The first failing seed is then shrunk to the fewest faults, machines,
lowered limits and settings that still fail.

{STATUS_HELP}"""
)
@click.option(
    "--seeds", metavar="N", type=click.IntRange(1), help="Run this many seeds.  [default: 100]"
)
@click.option(
    "--start",
    metavar="N",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="Start at this seed.",
)
@click.option(
    "--hours",
    metavar="N",
    type=click.FloatRange(0, min_open=True),
    help="Run for this many hours, instead of a number of seeds.",
)
@click.option(
    "--jobs",
    metavar="N",
    type=click.IntRange(1),
    help="Use this many processes.  [default: one per CPU]",
)
@click.option(
    "--mode",
    type=click.Choice(["safety", "liveness", "both"]),
    default="both",
    show_default=True,
    help="Choose the final check of each run (see Modes).",
)
@click.option(
    "--set",
    "sets",
    multiple=True,
    metavar="NAME=VALUE",
    help="Override an option of every seed; VALUE is JSON, or `default`.",
)
@click.option("--kafka", is_flag=True, help="Add Kafka gateways, their clients and their faults.")
@click.option("--pulsar", is_flag=True, help="Add Pulsar gateways, their clients and their faults.")
@click.option("--archive", is_flag=True, help="Add archivers, stream policies and their faults.")
@click.option("--transactions", is_flag=True, help="Add tables, processing and mirrors.")
@click.option("--queue", is_flag=True, help="Add a work queue, with workers that fail.")
@click.option(
    "--conditions", is_flag=True, help="Add plain, Kafka and conditional writers of one stream."
)
@click.option("--backup", is_flag=True, help="Add backups, and restore them after the run.")
@click.option(
    "--mixed", is_flag=True, help="Let each seed add a random subset of the features above."
)
@click.option(
    "--disasters", is_flag=True, help="Lose most replicas or a chain's power, and recover."
)
@click.option("--shrink", "to_shrink", type=int, metavar="SEED", help="Minimize a failing seed.")
@click.option("--no-shrink", is_flag=True, help="Do not minimize a failing seed.")
@click.option("--trace", is_flag=True, help="Print every run's event list and trace hash.")
@output_option
def simulate(
    seeds: int | None,
    start: int,
    hours: float | None,
    jobs: int | None,
    mode: str,
    sets: tuple[str, ...],
    to_shrink: int | None,
    no_shrink: bool,
    trace: bool,
    output: str,
    mixed: bool,
    **features: bool,
) -> None:
    """Simulate clusters with faults in virtual time, and check the log's guarantees."""
    if seeds is not None and hours is not None:
        raise click.UsageError("--seeds and --hours cannot be used together")
    if mixed or features["kafka"] or features["conditions"]:
        require_extra()
    if mixed or features["pulsar"]:
        require_pulsar_extra()
    choices = SeedChoices(mode, sets, frozenset(name for name in features if features[name]), mixed)
    try:
        check_limits(choices.options(start))
    except (OverrideError, ValueError) as error:
        raise click.UsageError(str(error)) from None
    if to_shrink is not None:
        _shrink(to_shrink, choices)
        return
    began = time.monotonic()
    until = None if hours is None else began + hours * 3600
    count = None if until is not None else (seeds or 100)
    totals = Totals()
    try:
        _run_all(
            _seeds(start, count, until), count, jobs or os.cpu_count() or 1, choices, totals, trace
        )
    except KeyboardInterrupt:
        _show(totals, time.monotonic() - began, output)
        raise
    _show(totals, time.monotonic() - began, output)
    if totals.failures:
        seed = min(report.seed for report in totals.failures)
        if not no_shrink:
            _shrink(seed, choices)
        raise CommandError(
            f"{len(totals.failures)} of {totals.seeds} seeds failed; replay:"
            f" corfu simulate --seeds 1 --start {seed}{choices.arguments()} --trace",
            Status.NO,
        )


def _run_all(
    seeds: Iterable[int],
    count: int | None,
    jobs: int,
    choices: SeedChoices,
    totals: Totals,
    trace: bool,
) -> None:
    console = new_console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    with (
        Progress(*columns, TimeRemainingColumn(), console=console, transient=True) as progress,
        closing(_reports(seeds, jobs, choices)) as reports,
    ):
        bar = progress.add_task("seeds", total=count)
        for report in reports:
            totals.add(report)
            progress.update(bar, completed=totals.seeds)
            if trace:
                for line in report.event_list:
                    click.echo(line)
                click.echo(f"seed {report.seed}  trace {report.trace_hash:016x}")
            if report.problem is not None:
                console.print(f"{choices.describe(report.seed)}: {report.problem}", markup=False)
                console.print(_describe_limits(choices.options(report.seed)), markup=False)


def _describe_limits(options: Options) -> str:
    return f"lowered limits: {' '.join(options.limits) or 'none'}"


def _shrink(seed: int, choices: SeedChoices) -> None:
    """Shrink a failing seed and print the result. Raise CommandError if it does not fail."""
    console = new_console(stderr=True)
    with console.status(f"shrinking seed {seed}") as status:

        def show_progress(runs: int, faults: int) -> None:
            status.update(f"shrinking seed {seed}: {runs} runs, {faults} faults left")

        shrunk = shrink(seed, choices.options(seed), progress=show_progress)
    if shrunk is None:
        raise CommandError(f"seed {seed} does not fail, so there is nothing to shrink", Status.NO)
    for line in _describe_shrunk(seed, shrunk, choices):
        click.echo(line)


def _describe_shrunk(seed: int, shrunk: ShrinkResult, choices: SeedChoices) -> Iterable[str]:
    report = shrunk.report
    sets = override_texts(shrunk.options, choices.drawn(seed))
    words = shlex.join(choices.flags + _set_arguments(sets))
    faults = len(report.injected)
    yield f"{choices.describe(seed)}, shrunk in {shrunk.runs} runs to {faults} faults:"
    yield from report.event_list
    yield _describe_limits(shrunk.options)
    yield f"violation: {report.problem}"
    yield f"replay: corfu simulate --seeds 1 --start {seed} {words} --trace"


def _seeds(start: int, count: int | None, until: float | None) -> Iterator[int]:
    seed = start
    while (count is None or seed < start + count) and (until is None or time.monotonic() < until):
        yield seed
        seed += 1


def _run_seed(choices: SeedChoices, seed: int) -> SeedReport:
    """Run a seed, and collect its garbage once at the end. Most of it is in use until then."""
    thresholds = gc.get_threshold()
    gc.set_threshold(_GC_ALLOCATIONS)
    gc.freeze()
    try:
        return run_seed(seed, choices.options(seed))
    finally:
        gc.collect()
        gc.unfreeze()
        gc.set_threshold(*thresholds)


def _reports(
    seeds: Iterable[int], jobs: int, choices: SeedChoices
) -> Generator[SeedReport, None, None]:
    """Yield reports as runs complete, with at most two seeds per worker in flight."""
    run = partial(_run_seed, choices)
    if jobs == 1:
        yield from map(run, seeds)
        return
    # A fresh interpreter per worker, so nothing of this process leaks into a run.
    context = multiprocessing.get_context("spawn")
    left = iter(seeds)
    pool = ProcessPoolExecutor(
        jobs, mp_context=context, initializer=pool_initializer(), max_tasks_per_child=200
    )

    def begin(count: int) -> set[Future[SeedReport]]:
        # Any submit may start a process, because workers are replaced after 200 seeds.
        with interrupts_deferred():
            return {pool.submit(run, seed) for seed in itertools.islice(left, count)}

    try:
        running = begin(2 * jobs)
        while running:
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for future in done:
                yield future.result()
            running |= begin(len(done))
    finally:
        # After an interrupt, do not wait for seeds that have not started.
        pool.shutdown(cancel_futures=True)


def _show(totals: Totals, seconds: float, output: str) -> None:
    report = totals.as_dict(seconds)
    if output == "json":
        json.dump(report, sys.stdout)
        click.echo()
        return
    click.echo(
        f"{totals.seeds} seeds, {len(totals.failures)} failed; {totals.events} events,"
        f" {totals.operations} operations, {totals.appended} records,"
        f" {totals.handled} delivered to consumers,"
        f" {report['simulated_hours']} simulated hours in {seconds:.1f} s"
        f" ({totals.events / max(seconds, 1e-9):.0f} events/s)"
    )
    faults = ", ".join(f"{kind} {n}" for kind, n in sorted(totals.faults.items()))
    click.echo(f"faults: {faults or 'none'}")
