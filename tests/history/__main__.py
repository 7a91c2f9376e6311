"""Compares the history checker with Porcupine, and prints how often they agree.

python -m tests.history --histories 20000
"""

from __future__ import annotations

import random
import sys
import time

import click

from .comparison import Comparison, compare
from .reference_checker import start_reference_checker, unavailable_reason

STEP = 500


@click.command(
    epilog="""\b
Examples:
  python -m tests.history                             a few seconds
  python -m tests.history --histories 100000 --seed 7

Exit status 1: the two checkers differ on a history, which is printed. Ctrl-C prints what was
compared so far."""
)
@click.option("--histories", type=click.IntRange(1), default=2_000, show_default=True, metavar="N")
@click.option("--seed", type=click.IntRange(0), default=1, show_default=True, metavar="N")
def main(histories: int, seed: int) -> None:
    """Compare results on small random histories: one third valid, the others mutated."""
    if (reason := unavailable_reason()) is not None:
        raise click.UsageError(reason)
    total = Comparison()
    began = time.monotonic()
    try:
        with start_reference_checker() as reference:
            for first in range(0, histories, STEP):
                count = min(STEP, histories - first)
                rng = random.Random(f"{seed}-{first}")
                for part in (
                    compare(reference, rng, count // 3, mutating=False),
                    compare(reference, rng, count - count // 3, mutating=True),
                ):
                    _join(total, part)
                click.echo(f"{first + count:,} of {histories:,}", err=True)
    except KeyboardInterrupt:
        _print_totals(total, time.monotonic() - began)
        sys.exit(130)
    _print_totals(total, time.monotonic() - began)
    sys.exit(1 if total.differing else 0)


def _join(total: Comparison, part: Comparison) -> None:
    total.sound += part.sound
    total.unsound += part.unsound
    total.given_up += part.given_up
    total.rules.update(part.rules)
    total.differing += part.differing


def _print_totals(total: Comparison, seconds: float) -> None:
    click.echo(
        f"both say sound: {total.sound:,}; both say unsound: {total.unsound:,}; "
        f"they differ: {len(total.differing):,}; not searched to the end: {total.given_up:,} "
        f"({seconds:.1f} s)"
    )
    broken = ", ".join(f"{rule} {count:,}" for rule, count in total.rules.most_common())
    click.echo(f"rules broken: {broken}")
    for history, final in total.differing[:3]:
        click.echo("they differ on:")
        for operation in history:
            click.echo(f"  {operation}")
        click.echo(f"  {final}")


if __name__ == "__main__":
    main()
