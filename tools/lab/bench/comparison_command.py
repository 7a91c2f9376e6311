"""Options and output that the commands of the comparison loop share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import click

from corfu.tools.cli.common.failure import CommandError, SilentExit, Status
from corfu.tools.cli.common.options import option
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import table_console

from .comparison import Comparison, ComparisonPlan, ComparisonResults
from .comparison_report import note_lines, summary_table
from .options import FOLDER
from .peers.registry import CONTENDERS

libs_option = option(
    "--libs", type=FOLDER, metavar="DIR", help="Start three Kafka servers from the jars in DIR."
)
warmup_rounds_option = option(
    "--warmup-rounds",
    type=click.IntRange(0),
    help="Warm up the Kafka of --libs for N rounds.  [default: until its figures are stable]",
)


def unavailable(names: Sequence[str], *, is_required: bool) -> dict[str, str]:
    """Return the contenders that cannot run on this machine, with the reason for each.

    Raises:
        CommandError: A contender is unavailable and `is_required` is set, or all of them are.
    """
    found = {name: why for name in names if (why := CONTENDERS[name].unavailable_reason())}
    if found and (is_required or len(found) == len(names)):
        text = "; ".join(f"{name}: {reason}" for name, reason in found.items())
        raise CommandError(f"cannot compare with {text}", Status.LOCAL)
    return found


def run_comparison(
    plan: ComparisonPlan, results: ComparisonResults, report: Callable[[], None]
) -> None:
    """Run a plan, and call `report` even after Ctrl-C. Exit with status 1 if a side failed."""
    try:
        run(Comparison(plan, results, partial(click.echo, err=True)).run())
    finally:
        report()
    if results.failed:
        raise SilentExit(Status.NO)


def print_summary(results: ComparisonResults) -> None:
    """Print the medians and ratios, followed by the notes."""
    if results.trials:
        table_console().print(summary_table(results.trials))
    click.echo("\n".join(["", *note_lines(results)]))


def parse_numbers(name: str, text: str) -> list[float]:
    """Parse the comma-separated numbers of the option `name`, dropping duplicates."""
    try:
        numbers = list(dict.fromkeys(float(part) for part in text.split(",")))
    except ValueError:
        raise CommandError(
            f"invalid {name} {text!r}: expected numbers separated by commas", Status.USAGE
        ) from None
    if not all(0 <= number < 1e6 for number in numbers):
        raise CommandError(
            f"{name} {text} is out of range: expected at least 0 and below 1,000,000", Status.USAGE
        )
    return numbers
