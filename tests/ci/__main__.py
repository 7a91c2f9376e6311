"""The commands behind `make test-more` and `make test-full`."""

import sys

import click

from .parts import ROOT, Parts
from .record import FILE, Record
from .runner import run

PARTS = Parts.of_checkout()
RECORD = Record(ROOT)


@click.group()
def main():
    """Run the tests that are marked `more` or `sized`."""


@main.command()
def gate():
    """Run the gate's files, and each part whose files have changed since it last passed."""
    changes = {
        name: sorted(file for file in RECORD.changes_since(name) if PARTS.part_of(file) == name)
        for name in PARTS.parts
    }
    added = [name for name, files in changes.items() if files]
    for name in added:
        click.echo(f"ci: the gate adds the part {name}, because {changes[name][0]} has changed")
    sys.exit(not run("the gate", PARTS.select([None, *added])))


@main.command()
@click.argument("names", nargs=-1, type=click.Choice(list(PARTS.parts)))
def full(names):
    """Run the named parts of the full run, or all of them, and record those that pass."""
    failed = []
    for name in names or PARTS.parts:
        commit = RECORD.tested_commit()
        if not run(f"the part {name}", PARTS.select([name])):
            failed.append(name)
            RECORD.forget(name)
        elif commit is None or commit != RECORD.tested_commit():
            click.echo(f"ci: {name} is not recorded, because it has tested uncommitted changes")
        else:
            RECORD.save(name, commit)
            click.echo(f"ci: {name} is recorded: commit {FILE}")
    if failed:
        raise click.ClickException(f"these parts have failed: {' '.join(failed)}")


main()
