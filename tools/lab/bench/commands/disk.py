"""`corfu bench disk`: disk throughput for processes that write as storage units do."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any

import click

from corfu.storage_units.settings import UnitSettings
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.lab.bench.bench_command import (
    clients_option,
    duration_options,
    run_and_exit,
    size_option,
)
from corfu.tools.lab.bench.benchmark import (
    BenchmarkPlan,
    InterruptHandler,
    StatusCallback,
    client_usage,
    make_plan,
    merge_reports,
    progress_callback,
    sum_counters,
)
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.jobs.disk import FILES
from corfu.tools.lab.bench.stats.machine import machine
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.worker_pool import WorkerPool
from corfu.types import SyncMode

EPILOG = f"""\
\b
Examples:
  corfu bench disk                            3 processes, 32 pieces of 32 KiB for each fdatasync
  corfu bench disk --group 1 --size 1100      what a serial append of 1 KiB costs in syncs
  corfu bench disk --data /srv/corfu          the disk that matters
  corfu bench disk --units                    the same from storage units' own code
  corfu bench disk --units --trimmed          the same when old files can be used again

Each process writes into preallocated, zeroed files of a journal's length, as a storage unit does,
and calls fdatasync after each group; nothing else. MB/s is the sum over all processes. The latency
is that of one group. Compare `corfu bench append --size 32000` on the same disk: a chain of n units
writes n bytes for each byte of its records, so its MB/s is at most the n-th part of this.

With --units each process is a storage unit without a network. It takes a group of entries while the
one before is synced; the latency is that of an entry. Without --trimmed its journal needs a new
file, zeroed, for each one that is full, so the disk writes every byte twice.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@size_option(32 << 10)
@clients_option("Processes that write.", 3)
@click.option(
    "--group",
    type=click.IntRange(1, 10_000),
    default=32,
    show_default=True,
    metavar="N",
    help="Pieces written together, before each fdatasync.",
)
@click.option(
    "--sync",
    type=click.Choice([mode.value for mode in SyncMode]),
    default=SyncMode.ALWAYS.value,
    show_default=True,
    help="always: fdatasync after each group; os: only into the page cache.",
)
@click.option("--units", is_flag=True, help="Write what storage units write, by their own code.")
@click.option(
    "--trimmed",
    is_flag=True,
    help="Trim the units' logs behind what is written: their files are recycled, none is made.",
)
@click.option(
    "--data",
    "parent",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    metavar="DIR",
    help="Where a folder for the files is made, and removed.  [that of temporary files]",
)
@duration_options
def disk(parent: Path | None, output: str, plot: Path | None, **options: Any) -> None:
    """Measure raw disk writes without a cluster, as a baseline for `append`."""
    file_bytes = UnitSettings().journal_file_bytes
    if options["size"] * options["group"] > file_bytes:
        raise CommandError(
            f"--size times --group must fit a journal file of {file_bytes:,} bytes", Status.USAGE
        )
    if options["trimmed"] and not options["units"]:
        raise CommandError("--trimmed is for --units", Status.USAGE)
    folder = Path(tempfile.mkdtemp(prefix="corfu-bench-disk-", dir=parent))
    try:
        _require_free_space(folder, options["clients"] * FILES * file_bytes)
        run_and_exit(
            lambda show_status: write(make_plan("disk", options), folder, show_status), output, plot
        )
    finally:
        shutil.rmtree(folder, ignore_errors=True)


async def write(plan: BenchmarkPlan, folder: Path, show_status: StatusCallback) -> BenchResult:
    """Run the disk-writing workers in `folder` and return the result.

    Raises:
        CommandError: A worker failed.
    """
    before = machine()
    show_status("allocating files")
    options: dict[str, Any] = dict(plan.settings)
    writers: list[tuple[str, JobSpec]] = []
    for number in range(options["clients"]):
        own = folder / f"writer-{number}"
        own.mkdir()
        writer = JobSpec(
            kind=JobKind.UNIT if options["units"] else JobKind.DISK,
            trimmed=options["trimmed"],
            folder=str(own),
            size=options["size"],
            batch=options["group"],
            sync=options["sync"] == SyncMode.ALWAYS.value,
        )
        writers.append(("writer", writer))
    interrupts = InterruptHandler()
    async with WorkerPool(writers) as pool:
        with interrupts.installed() as stop:
            measured = await pool.measure(
                plan.warmup_s, plan.seconds, (), stop, progress_callback(plan, show_status)
            )
    rows = merge_reports(measured.reports)
    ratios = {"MB/s of each process": rows[0].mb_per_s / len(writers)}
    if options["units"]:
        ratios["entries of each commit"] = rows[0].records / max(
            1, sum_counters(measured)["commits"]
        )
    return BenchResult(
        command=plan.command,
        settings=plan.settings,
        target={"folder": str(folder.parent)},
        machine=before,
        stats=rows,
        usage=client_usage(measured.reports),
        ratios=ratios,
        interrupted=interrupts.stop.is_set(),
    )


def _require_free_space(folder: Path, wanted: int) -> None:
    free = shutil.disk_usage(folder).free
    if free < wanted:
        raise CommandError(
            f"{folder.parent} has {free / 1e6:,.0f} MB left, {wanted / 1e6:,.0f} MB are written",
            Status.LOCAL,
        )
