"""The `corfu check` command: checks recorded histories, or benchmarks the checker."""

from __future__ import annotations

import json
import random
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import option, output_option
from corfu.tools.cli.common.tables import new_console
from corfu.tools.lab.garbage_collection import without_gc

from .checker import check
from .generator import generate_history
from .options import CheckOptions
from .recording import Recording
from .summary import (
    NO_VIOLATIONS,
    TABLE_COLUMNS,
    describe_violation,
    summary_json,
    summary_of,
    summary_table,
    violation_json,
)

EPILOG = f"""\
\b
Examples:
  corfu check run.jsonl                      a file from `corfu verify --history run.jsonl`
  corfu check c1.jsonl c2.jsonl final.jsonl  one file per client, all on one clock
  corfu check --others-append app.jsonl      a log that other clients also append to
  corfu check --speed 1000000                time the check of a million operations

Each line of a file is one operation in JSON: the call, its times, its client and its result.
Further lines may describe the final log. Without them, the loss of records that nobody read cannot
be detected. Python programs can use `corfu.tools.check` instead; `corfu.tools.operations` documents
the fields.

Exit status 1 means that a rule was violated.

{STATUS_HELP}"""


@click.command("check", epilog=EPILOG)
@click.argument(
    "files", nargs=-1, metavar="FILE...", type=click.Path(path_type=Path, dir_okay=False)
)
@click.option("--others-append", is_flag=True, help="Allow records from unrecorded clients.")
@click.option("--others-trim", is_flag=True, help="Allow trims by unrecorded clients.")
@click.option("--allow-lost", is_flag=True, help="Allow the losses that the final log reports.")
@option("--each-max", default=5, help="Report at most N violations of each rule.")
@option(
    "--speed",
    help="Time the check of a generated history of N operations, instead of reading files.",
)
@output_option
def check_command(
    files: tuple[Path, ...],
    others_append: bool,
    others_trim: bool,
    allow_lost: bool,
    each_max: int,
    speed: int | None,
    output: str,
) -> None:
    """Check recorded histories against the log's guarantees."""
    if (speed is None) == (not files):
        raise CommandError("expected either history files or --speed", Status.USAGE)
    if speed is not None:
        with without_gc():
            sys.exit(_benchmark(speed, output))

    def adjust_options(recording: Recording) -> CheckOptions:
        known = recording.options or CheckOptions()
        return replace(
            known,
            appends_complete=known.appends_complete and not others_append,
            trims_complete=known.trims_complete and not others_trim,
            allow_lost=known.allow_lost or allow_lost,
            each_max=each_max,
        )

    with without_gc():
        sys.exit(check_files(files, adjust_options, output))


def check_files(
    files: tuple[Path, ...],
    adjust_options: Callable[[Recording], CheckOptions],
    output: str,
    *,
    needs_final: bool = False,
) -> Status:
    """Check the history in `files`, print the result, and return the exit status.

    Args:
        files: One history file, or one per client.
        adjust_options: Derives the checker options from the content of the files.
        output: "text" or "json".
        needs_final: Whether to reject a history without a final log.

    Raises:
        CommandError: A file cannot be read or checked.
    """
    recording = Recording()
    console = new_console(stderr=True)
    with console.status("reading") as status:
        recording.read(files, lambda count: status.update(f"reading: {count:,} operations"))
        if needs_final and recording.final is None:
            raise CommandError(
                "the history has no final log, which this check needs: use `corfu check` instead",
                Status.LOCAL,
            )
        status.update(f"checking {len(recording.history):,} operations")
        options = adjust_options(recording)
        violations = check(recording.history, recording.final, options=options)
    summary = summary_of(recording.history)
    if output == "json":
        found = {
            "sound": not violations,
            "final_log": recording.final is not None,
            **summary_json(summary),
            "violations": [
                violation_json(each)
                | {"recorded_at": [recording.where(index) for index in each.operations]}
                for each in violations
            ],
        }
        click.echo(json.dumps(found, indent=2))
        return Status.NO if violations else Status.OK
    shown = new_console(highlight=False, width=TABLE_COLUMNS)
    shown.print(summary_table(summary), soft_wrap=True)
    for violation in violations:
        for line in describe_violation(violation, recording.history, recording.where):
            click.echo(line)
    if recording.final is None:
        click.echo("no final log: acknowledged records that nobody read could not be checked")
    if not violations:
        click.echo(f"{summary.operations:,} operations: {NO_VIOLATIONS}")
    return Status.NO if violations else Status.OK


def _benchmark(count: int, output: str) -> Status:
    """Time the check of a synthetic history of `count` operations."""
    with new_console(stderr=True).status(f"generating {count:,} operations"):
        history, final = generate_history(random.Random(1), count)  # noqa: S311
    with new_console(stderr=True).status(f"checking {len(history):,} operations"):
        wall, cpu = time.perf_counter(), time.process_time()
        violations = check(history, final)
        wall_s, cpu_s = time.perf_counter() - wall, time.process_time() - cpu
    if output == "json":
        figures = {"operations": len(history), "seconds": wall_s, "cpu_seconds": cpu_s}
        click.echo(json.dumps({"sound": not violations, **figures}))
    else:
        click.echo(
            f"{len(history):,} operations checked in {wall_s:.2f} s ({cpu_s:.2f} s of CPU time)"
        )
    for violation in violations:
        click.echo(f"VIOLATION: {violation}", err=True)
    return Status.NO if violations else Status.OK
