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
    option,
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
  corfu bench disk                            3 processes, 32 blocks of 32 KiB per fdatasync
  corfu bench disk --group 1 --size 1100      sync cost of a serial 1 KiB append
  corfu bench disk --data /srv/corfu          measure a specific disk
  corfu bench disk --units                    write through the storage unit's code
  corfu bench disk --units --trimmed          the same, with journal files being recycled

Each process writes to preallocated, zeroed files of journal size, as a storage unit does, and calls
fdatasync after each group. MB/s is the sum over all processes, and latency is per group. Compare
with `corfu bench append --size 32000` on the same disk: a chain of n units writes each byte n
times, so its MB/s is at most 1/n of this.

With --units, each process is a storage unit without a network. It accepts one group of entries
while the previous group is synced, and latency is per entry. Without --trimmed, its journal zeroes
a new file for each one that fills up, so the disk writes every byte twice.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@size_option(32 << 10)
@clients_option("Run N writer processes.", 3)
@option(
    "--group",
    type=click.IntRange(1, 10_000),
    default=32,
    help="Write N blocks before each fdatasync.",
)
@click.option(
    "--sync",
    type=click.Choice([mode.value for mode in SyncMode]),
    default=SyncMode.ALWAYS.value,
    show_default=True,
    help="Call fdatasync after each group (always), or write only to the page cache (os).",
)
@click.option("--units", is_flag=True, help="Write entries through the storage unit's code.")
@click.option(
    "--trimmed",
    is_flag=True,
    help="Trim the units' logs while writing, so that journal files are recycled.",
)
@click.option(
    "--data",
    "parent",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    metavar="DIR",
    help="Create the temporary files under DIR.  [default: the temporary folder]",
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
        raise CommandError("--trimmed requires --units", Status.USAGE)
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
        writer_folder = folder / f"writer-{number}"
        writer_folder.mkdir()
        writer = JobSpec(
            kind=JobKind.UNIT if options["units"] else JobKind.DISK,
            trimmed=options["trimmed"],
            folder=str(writer_folder),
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
            f"{folder.parent} has {free / 1e6:,.0f} MB free, but {wanted / 1e6:,.0f} MB are "
            "needed: choose another --data",
            Status.LOCAL,
        )
