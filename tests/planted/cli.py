"""`python -m tests.planted`: plants each bug, and reports which check found it at which seed."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict
from functools import partial

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from corfu.tools.cli.local.processes import interrupts_deferred, pool_initializer

from . import found as saved
from .bug import Bug
from .planting import StaleBugError
from .registry import ALL_CHANGES, BUGS
from .search import Finding, InvalidBugError, search

SEEDS = 500
SECONDS = 60.0


def search_by_name(name: str, *, seeds: int, seconds: float) -> Finding | str:
    """Search for one bug; return the finding, or an error text if the bug is invalid or stale."""
    try:
        return search(ALL_CHANGES[name], seeds, seconds)
    except (InvalidBugError, StaleBugError) as error:
        return str(error)


def findings(
    names: Sequence[str], *, seeds: int, seconds: float, jobs: int
) -> Iterator[tuple[str, Finding | str]]:
    """Yield each bug's name and search result, in order of completion."""
    work = partial(search_by_name, seeds=seeds, seconds=seconds)
    if jobs == 1:
        for name in names:
            yield name, work(name)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context, initializer=pool_initializer()) as pool:
        with interrupts_deferred():
            running = {pool.submit(work, name): name for name in names}
        for future in as_completed(running):
            yield running[future], future.result()


def row(bug: Bug, found: Finding) -> str:
    """Return one row of the `--markdown` table."""
    fields = (bug.name, bug.broken, found.violation or "none", str(found.seeds),
            f"{found.seconds:.1f}")  # fmt: skip
    return f"| {' | '.join(fields)} |"


HEADER = "| bug | what is broken | found as | seeds | seconds |\n|---|---|---|---|---|"


@click.command(
    epilog="""\
\b
Examples:
  python -m tests.planted                                   search for every bug, on all CPUs
  python -m tests.planted blind-retry junk-over-data --seeds 50
  python -m tests.planted --list
  python -m tests.planted --save                            save the seeds for the tests
  python -m tests.planted --markdown                        list the saved findings

A bug counts as found if a check fails, the same seed passes without the bug, and the faulty code
has run. "Found as" names the check: a rule of the history checker, a Paxos invariant (agreement,
promise, ballot, grants), or a comparison of the final states. "own assertion" and "own check" mean
that the production code aborted. "alarm" and "own alarm, stopped" mean that it reported a state
that only a protocol violation explains.

Seconds are CPU time. The exit status is 1 if a bug was not found, or is invalid or stale."""
)
@click.argument("names", nargs=-1, metavar="[NAME]...", type=click.Choice(sorted(ALL_CHANGES)))
@click.option("--seeds", type=click.IntRange(1), default=SEEDS, show_default=True)
@click.option("--seconds", type=click.FloatRange(0, min_open=True), default=SECONDS,
              show_default=True, help="Limit the CPU time spent on each bug.")  # fmt: skip
@click.option("--jobs", type=click.IntRange(1), help="Run N processes (default: one per CPU).")
@click.option("--list", "listed", is_flag=True, help="Describe each bug, and run nothing.")
@click.option("--save", is_flag=True, help="Write the findings to tests/planted/found.json.")
@click.option(
    "--markdown", is_flag=True, help="Print the saved findings as a table, and run nothing."
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text")
def main(
    names: tuple[str, ...],
    seeds: int,
    seconds: float,
    jobs: int | None,
    listed: bool,
    save: bool,
    markdown: bool,
    output: str,
) -> None:
    """Break protocol rules one at a time, and check that the simulator detects each."""
    wanted = names or tuple(BUGS)
    if listed:
        for name in wanted:
            click.echo(f"{name:36} {ALL_CHANGES[name].broken}")
        return
    if markdown:
        last = saved.load()
        click.echo(HEADER)
        for name in wanted:
            click.echo(row(BUGS[name], last[name]))
        return
    results: list[Finding] = []
    invalid: dict[str, str] = {}
    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=console, transient=True) as progress:
        bar = progress.add_task("bugs", total=len(wanted))
        runs = findings(wanted, seeds=seeds, seconds=seconds, jobs=jobs or os.cpu_count() or 1)
        for name, end in runs:
            progress.advance(bar)
            if isinstance(end, str):
                invalid[name] = end
            else:
                results.append(end)
                if save:
                    # Save immediately, so that an interrupted search keeps its findings.
                    saved.save(end)
            if output == "text":
                console.print(_line(name, end), markup=False, highlight=False, soft_wrap=True)
    missed = [found.bug for found in results if found.violation is None]
    if output == "json":
        fields = {"found": [asdict(found) for found in results], "wrong": invalid, "missed": missed}
        json.dump(fields, sys.stdout)
        click.echo()
    else:
        click.echo(f"{len(results) - len(missed)} of {len(wanted)} found")
    if missed or invalid:
        sys.exit(1)


def _line(name: str, end: Finding | str) -> str:
    if isinstance(end, str):
        return f"{name:36} WRONG  {end}"
    if end.violation is None:
        return f"{name:36} NOT FOUND in {end.seeds} seeds, {end.seconds:.1f} s"
    return (
        f"{name:36} {end.violation:16} seed {end.seed}, {end.seeds} seeds,"
        f" {end.seconds:.1f} s, activations: {end.activations}"
    )
