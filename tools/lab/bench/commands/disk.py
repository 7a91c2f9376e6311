"""`corfu bench disk`: disk throughput for processes that write as storage units do."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from corfu.storage_units.settings import UnitSettings
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import make_plan, measure_workers
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.jobs.disk import FILES
from corfu.tools.lab.bench.options import (
    clients_option,
    data_option,
    duration_options,
    size_option,
    sync_option,
)
from corfu.tools.lab.bench.report import run_and_exit
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.target import ClusterInfo, StatusCallback, temporary_folder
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
@number_option("--group", 10_000, 32, "Write N blocks before each fdatasync.")
@sync_option(
    SyncMode.ALWAYS,
    "Call fdatasync after each group (always), or write only to the page cache (os).",
)
@click.option("--units", is_flag=True, help="Write entries through the storage unit's code.")
@click.option(
    "--trimmed",
    is_flag=True,
    help="Trim the units' logs while writing, so that journal files are recycled.",
)
@data_option
@duration_options
def disk(data: Path | None, output: str, plot: Path | None, **options: Any) -> None:
    """Measure raw disk writes without a cluster, as a baseline for `append`."""
    file_bytes = UnitSettings().journal_file_bytes
    if options["size"] * options["group"] > file_bytes:
        raise CommandError(
            f"--size times --group must fit a journal file of {file_bytes:,} bytes", Status.USAGE
        )
    if options["trimmed"] and not options["units"]:
        raise CommandError("--trimmed requires --units", Status.USAGE)
    with temporary_folder(data, options["clients"] * FILES * file_bytes) as folder:
        run_and_exit(partial(_write, options, folder), output, plot)


async def _write(options: dict[str, Any], folder: Path, show_status: StatusCallback) -> BenchResult:
    """Run the disk-writing workers in `folder`. Raises CommandError if one fails."""

    async def describe() -> ClusterInfo:
        return ClusterInfo({"folder": str(folder.parent)}, [])

    show_status("allocating files")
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
    result = await measure_workers(make_plan("disk", options), writers, describe, show_status)
    (row,), counters = result.stats, result.counters or {}
    ratios = {"MB/s of each process": row.mb_per_s / len(writers)}
    if options["units"]:
        ratios["entries of each commit"] = row.records / max(1, counters["commits"])
    return replace(result, ratios=ratios, counters=None)
