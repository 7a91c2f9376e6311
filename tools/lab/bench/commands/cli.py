"""`corfu bench cli`: the throughput of the commands `corfu append` and `corfu read`."""

from __future__ import annotations

import asyncio
import os
import time
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click

import corfu
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.goals import Figures, median_figures, require_count
from corfu.tools.lab.bench.options import target_options
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, Target, temporary_folder
from corfu.tools.lab.children import run_module

EPILOG = f"""\
\b
Examples:
  corfu bench cli --sync os          a million lines, three times
  corfu bench cli --lines 200000 --size 1000 -o json

Each round appends a file of keyed lines with `corfu append --stream --key-sep`, and prints them to
a file with `corfu read -o jsonl`, once as a stream and once as the whole log. The rates are
medians, and include the start of each command. With --cluster, the records and the streams named
bench-... are not removed.

{STATUS_HELP}"""

_KEYS = 4096


def _write_lines(file: BinaryIO, count: int, size: int) -> None:
    """Write `count` lines, each a key, a tab and `size` bytes of text."""
    lines = [
        b"user-%d\t%s\n" % (key, os.urandom(size).hex()[:size].encode()) for key in range(_KEYS)
    ]
    file.writelines(lines[number % _KEYS] for number in range(count))


async def _time_command(cluster: str, output: Path, *arguments: str) -> float:
    """Run a `corfu` command with its output in a file, and return how many seconds it took."""
    began = time.perf_counter()
    with await asyncio.to_thread(output.open, "wb") as file:
        argv = *arguments, "--cluster", cluster
        async with run_module("corfu.tools", *argv, stdout=file, shows_errors=True) as child:
            status = await child.process.wait()
    if status:
        raise CommandError(f"corfu {arguments[0]} exited with status {status}", Status.NO)
    return time.perf_counter() - began


def _check_printed(output: Path, count: int) -> None:
    with output.open("rb") as file:
        require_count(sum(1 for _ in file), count, "lines in the output of corfu read")


async def _run_round(cluster: str, source: Path, count: int) -> dict[str, float]:
    """Append and read `count` lines, and return the lines per second of each command."""
    stream, output = f"bench-{os.urandom(4).hex()}", source.with_name("output")
    async with corfu.connect(cluster) as log:
        start = str(await log.tail())
    append = ("append", "--stream", stream, "--key-sep", r"\t", str(source))
    seconds = {"append": await _time_command(cluster, output, *append)}
    read = ("read", "-o", "jsonl", "--from", start, "-n", str(count))
    for name, options in (("read_stream", ("--stream", stream)), ("read_log", ())):
        seconds[name] = await _time_command(cluster, output, *read, *options)
        _check_printed(output, count)
    return {name: count / each for name, each in seconds.items()}


@click.command(epilog=EPILOG)
@number_option("--lines", 10**9, 1_000_000, "Append and read N lines.")
@number_option("--size", 10_000, 100, "Give each line N bytes after its key.")
@number_option("--rounds", 1000, 3, "Measure N times.")
@target_options
@output_option
def cli(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure the lines per second of `corfu append` and `corfu read`."""

    async def measure_all(source: Path, found: Target) -> Figures:
        found.show_status("appending and reading")
        count, rounds = options["lines"], range(options["rounds"])
        return median_figures([await _run_round(found.cluster, source, count) for _ in rounds])

    with temporary_folder(spec.parent) as folder:
        with (source := folder / "lines").open("wb") as file:
            _write_lines(file, options["lines"], options["size"])
        medians = run_with_status(on_cluster(spec, partial(measure_all, source)))
    rates = {name: round(rate) for name, rate in medians.items()}
    table = plain_table("command", "lines/s")
    for name, rate in rates.items():
        table.add_row(name.replace("_", " "), f"{rate:,}")
    print_report("cli", options, table, output, lines_per_s=rates)
