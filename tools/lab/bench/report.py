"""Runs a benchmark with a status line, and prints its report."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import TypeVar

import click
import msgspec
from rich.table import Table

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console, plain_table, table_console

from .goals import Figures, Goal, goal_table, judge
from .peers.base import PeerError
from .stats.machine import machine
from .stats.plot import write_plot
from .stats.result import BenchResult
from .target import ClusterSpec, StatusCallback, Target, target

T = TypeVar("T")


def run_with_status(work: Callable[[StatusCallback], Awaitable[T]], refreshes_per_s: int = 4) -> T:
    """Run `work` with a function that updates the status line, and return its result."""

    async def call(show_status: StatusCallback) -> T:
        try:
            return await work(show_status)
        except PeerError as error:
            raise CommandError(f"the benchmark has failed: {error}", Status.NO) from error

    with new_console(stderr=True).status("", refresh_per_second=refreshes_per_s) as status:
        return run(call(status.update))


def on_cluster(
    spec: ClusterSpec, work: Callable[[Target], Awaitable[T]]
) -> Callable[[StatusCallback], Awaitable[T]]:
    """Return a function that starts or connects to the cluster, and runs `work` on it."""

    async def call(show_status: StatusCallback) -> T:
        async with target(spec, show_status) as running:
            return await work(running)

    return call


def run_workloads(
    names: Iterable[str], measure: Callable[[str, StatusCallback], Awaitable[dict[str, Figures]]]
) -> dict[str, Figures]:
    """Measure each workload under its name in the status line, unless an earlier call has."""

    async def measure_all(show_status: StatusCallback) -> dict[str, Figures]:
        results: dict[str, Figures] = {}
        for name in names:

            def show_named(text: str, name: str = name) -> None:
                show_status(f"{name}: {text}")

            if name not in results:
                results |= await measure(name, show_named)
        return results

    return run_with_status(measure_all)


def run_and_exit(
    work: Callable[[StatusCallback], Awaitable[BenchResult]], output: str, plot: Path | None
) -> None:
    """Run a benchmark, print the result and exit.

    The exit status is 1 if any operation failed, and 130 if Ctrl-C ended the run early.
    """
    if plot is not None:
        # Fail on an unwritable path now, not after a long run.
        plot.open("w").close()
    result = run_with_status(work)
    if output == "json":
        click.echo(json.dumps(result.as_json(), indent=2))
    else:
        result.show(table_console())
    if plot is not None:
        write_plot(plot, result)
    if result.errors:
        sys.exit(Status.NO)
    sys.exit(Status.INTERRUPTED if result.interrupted else Status.OK)


def print_json(value: object) -> None:
    """Print a value that may contain dataclasses and structs as one line of JSON."""
    click.echo(msgspec.json.encode(value).decode())


def print_report(
    command: str, settings: Mapping[str, object], table: Table, output: str, **results: object
) -> None:
    """Print the settings and the machine, followed by `table`, or by `results` as JSON."""
    if output == "json":
        report = {"command": command, "settings": settings, "machine": machine(), **results}
        click.echo(json.dumps(msgspec.to_builtins(report), indent=2))
        return
    console = table_console()
    for section in (settings, machine()):
        console.print(", ".join(f"{name} {value}" for name, value in section.items()))
    console.print(table)


def print_goals(
    command: str,
    sizes: Mapping[str, object],
    spec: ClusterSpec,
    results: Mapping[str, Figures],
    goals: Iterable[Goal],
    output: str,
) -> None:
    """Print the report of a benchmark whose figures have goals."""
    archivers = {"archivers": spec.archivers} if spec.archivers else {}
    shape = {"chains": spec.chains, "replicas": spec.replicas, **archivers, "sealed": spec.sealed}
    settings, outcomes = {**sizes, **shape, "sync": spec.sync.value}, judge(results, goals)
    print_report(command, settings, goal_table(outcomes), output, results=outcomes)


def figure_table(heading: str, results: Mapping[T, Figures]) -> Table:
    """Return a table with a row for each figure. `heading` names the keys of `results`."""
    table = plain_table(heading, "metric", "value")
    for key, figures in results.items():
        for figure, value in figures.items():
            table.add_row(str(key), figure.replace("_", " "), f"{value:,}")
    return table
