"""Runs a benchmark with a status line, and prints its report."""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

import click
import msgspec
from rich.table import Table

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import new_console, table_console

from .peers.base import PeerError
from .stats.machine import machine
from .stats.result import BenchResult
from .target import StatusCallback

T = TypeVar("T")


def run_with_status(work: Callable[[StatusCallback], Awaitable[T]]) -> T:
    """Run `work` with a function that updates the status line, and return its result."""

    async def call(show_status: StatusCallback) -> T:
        try:
            return await work(show_status)
        except PeerError as error:
            raise CommandError(f"the benchmark has failed: {error}", Status.NO) from error

    with new_console(stderr=True).status("", refresh_per_second=4) as status:
        return run(call(status.update))


def run_and_exit(work: Callable[[StatusCallback], Awaitable[BenchResult]], output: str) -> None:
    """Run a benchmark, print the result and exit.

    The exit status is 1 if any operation failed, and 130 if Ctrl-C ended the run early.
    """
    result = run_with_status(work)
    if output == "json":
        click.echo(json.dumps(result.as_json(), indent=2))
    else:
        result.show(table_console())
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
