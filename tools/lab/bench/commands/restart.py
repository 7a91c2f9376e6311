"""`corfu bench restart`: startup time and memory of a storage unit with many entries."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click

from corfu.cluster.addresses import parse_addresses
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option, use_key
from corfu.tools.cli.common.progress import progress_line
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.jobs.standalone_unit import StandaloneUnit
from corfu.tools.lab.bench.options import data_option
from corfu.tools.lab.bench.report import print_report
from corfu.tools.lab.bench.stats.usage import cpu_s, memory_bytes
from corfu.tools.lab.bench.target import temporary_folder
from corfu.tools.lab.bench.unit_latency import median_write_latencies
from corfu.types import Address

_READY_S_MAX = 120.0
_PER_COMMIT = 256
_FILL_PARTS = 20
"""The folder is filled in this many parts, to compare the cost per entry early and late."""

EPILOG = f"""\
\b
Examples:
  corfu bench restart                              a million entries of 100 bytes
  corfu bench restart --entries 10000000           ten million entries: several minutes and 2 GB
  corfu bench restart --size 32000 --entries 100000 --rounds 5

A unit's folder is filled in this process by the unit's own code, without a network or syncs. In
each round a real server is then started on that folder, as after a crash, and another on an empty
folder. Startup time runs until the server prints "ready". Memory is the difference between the two
servers, per entry. Finally both servers receive serial, synced writes in alternation, to compare
the write latency of a full unit with that of an empty one.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True)
class Startup:
    """Time, CPU time and memory of a unit's process when ready. The field names are JSON keys."""

    seconds: float
    cpu_s: float
    resident_bytes: int


@dataclass(frozen=True, slots=True)
class FillCost:
    """CPU microseconds per entry early and late in the fill, and the folder's final size."""

    first_us: float
    last_us: float
    disk_bytes: int


@click.command(epilog=EPILOG)
@number_option(
    "--entries",
    10**9,
    1_000_000,
    "Fill the unit with N entries.",
    minimum=_FILL_PARTS * _PER_COMMIT,
)
@option(
    "--size",
    type=click.IntRange(0, 1_000_000),
    default=100,
    metavar="BYTES",
    help="Use entries of this size.",
)
@number_option(
    "--chains", 10_000, 2, "Use a layout of N chains, so that the unit holds every Nth offset."
)
@number_option("--rounds", 1000, 3, "Start the unit N times and report the median.")
@number_option(
    "--writes", 10**6, 2000, "Measure write latency with N more entries, written one at a time."
)
@data_option
@output_option
def restart(data: Path | None, output: str, **settings: int) -> None:
    """Measure the startup of a storage unit that holds many entries."""
    entries, size, chains = settings["entries"], settings["size"], settings["chains"]
    with temporary_folder(data, entries * (size + 100) + (200 << 20)) as folder:
        filled, empty = folder / "filled", folder / "empty"
        filled_unit, fill_cost = _fill(filled, entries, size, chains)
        empty_unit = StandaloneUnit.make(_make_folder(empty), chains=chains)
        empty_unit.close()
        started = [(_start(filled), _start(empty)) for _ in range(settings["rounds"])]
        with _running(filled) as one, _running(empty) as other:
            latencies = median_write_latencies(
                ((one.address, filled_unit), (other.address, empty_unit)),
                entry_bytes=size,
                writes=settings["writes"],
            )
    found = _summarise(entries, fill_cost, started) | {
        "write_p50_us": latencies[0],
        "write_p50_us_empty_folder": latencies[1],
    }
    table = plain_table("figure", "value")
    for name, value in found.items():
        label = name.replace("processor", "CPU").replace("_an_", "_per_").replace("_", " ")
        table.add_row(label, f"{value:,.3f}")
    print_report("restart", settings, table, output, **found, starts=[one for one, _ in started])


def _summarise(
    entries: int, fill_cost: FillCost, started: list[tuple[Startup, Startup]]
) -> dict[str, float]:
    full, empty = [each for each, _ in started], [each for _, each in started]
    more = median(each.resident_bytes for each in full) - median(
        each.resident_bytes for each in empty
    )
    return {
        "ready_s": median(each.seconds for each in full),
        "ready_s_slowest": max(each.seconds for each in full),
        "ready_s_empty_folder": median(each.seconds for each in empty),
        "processor_s": median(each.cpu_s for each in full),
        "processor_s_empty_folder": median(each.cpu_s for each in empty),
        "memory_bytes_an_entry": more / entries,
        "disk_bytes_an_entry": fill_cost.disk_bytes / entries,
        "processor_us_an_entry_first": fill_cost.first_us,
        "processor_us_an_entry_last": fill_cost.last_us,
    }


def _fill(folder: Path, entries: int, size: int, chains: int) -> tuple[StandaloneUnit, FillCost]:
    """Fill a folder and leave it as a crash would. Return the unit and the fill's cost."""
    standalone = StandaloneUnit.make(_make_folder(folder), chains=chains)
    standalone.synced = False
    entry, part = os.urandom(size), entries // _FILL_PARTS
    took = []
    with progress_line() as show:
        for number in range(_FILL_PARTS):
            show(f"filling the unit: {number * part:,} of {entries:,} entries")
            took.append(_timed_fill(standalone, entry, part))
    standalone.write_many(entry, entries - part * _FILL_PARTS, _PER_COMMIT)
    standalone.disk.close()
    used = sum(each.stat().st_size for each in folder.iterdir())
    # Skip the first part, in which caches are warming up and nothing is indexed yet.
    return standalone, FillCost(took[1], took[-1], used)


def _timed_fill(standalone: StandaloneUnit, entry: bytes, count: int) -> float:
    """Write `count` entries and return the CPU microseconds per entry."""
    started = time.process_time()
    standalone.write_many(entry, count, _PER_COMMIT)
    return (time.process_time() - started) / count * 1e6


def _make_folder(folder: Path) -> Path:
    folder.mkdir()
    return folder


def _start(folder: Path) -> Startup:
    """Start a unit's server process on a folder, wait until it is ready, and kill it."""
    with _running(folder) as running:
        return Startup(running.ready_s, cpu_s(running.pid) or 0.0, memory_bytes(running.pid))


class _Running(NamedTuple):
    """A unit's server process that is ready, with its startup time and address."""

    pid: int
    ready_s: float
    address: Address


@contextlib.contextmanager
def _running(folder: Path) -> Iterator[_Running]:
    """Run a unit's server process on a folder, and kill it when the context exits.

    Raises:
        CommandError: The process exited or was not ready in time.
    """
    argv = [sys.executable, "-Pm", "corfu.storage_units", "start", str(folder)]
    use_key(None)
    started = time.perf_counter()
    with subprocess.Popen(  # noqa: S603 - our own command line
        [*argv, "--listen", "127.0.0.1:0"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        overdue = threading.Timer(_READY_S_MAX, process.kill)
        overdue.start()
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            seconds = time.perf_counter() - started
            if not line.startswith(b"ready"):
                assert process.stderr is not None
                message = process.stderr.read().decode(errors="replace").strip()
                raise CommandError(f"the unit did not start: {message}", Status.LOCAL)
            overdue.cancel()
            (address,) = parse_addresses(line.split()[-1].decode())
            yield _Running(process.pid, seconds, address)
        finally:
            overdue.cancel()
            process.kill()
