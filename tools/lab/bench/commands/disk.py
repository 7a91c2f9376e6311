"""`corfu bench disk`: disk throughput for processes that write as storage units do."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import click
from msgspec import structs

from corfu.storage_units.settings import UnitSettings
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option
from corfu.tools.lab.bench.benchmark import measure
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

Each process writes to preallocated, zeroed files of journal size, as a storage unit does, and calls
fdatasync after each group. MB/s is the sum over all processes, and latency is per group. Compare
with `corfu bench append --size 32000` on the same disk: a chain of n units writes each byte n
times, so its MB/s is at most 1/n of this.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@size_option(32 << 10)
@clients_option("Run N writer processes.", 3)
@number_option("--group", 10_000, 32, "Write N blocks before each fdatasync.")
@sync_option(
    SyncMode.ALWAYS,
    "Call fdatasync after each group (always), or write only to the page cache (os).",
)
@data_option
@duration_options
def disk(data: Path | None, output: str, **options: Any) -> None:
    """Measure raw disk writes without a cluster, as a baseline for `append`."""
    file_bytes = UnitSettings().journal_file_bytes
    if options["size"] * options["group"] > file_bytes:
        raise CommandError(
            f"--size times --group must fit a journal file of {file_bytes:,} bytes", Status.USAGE
        )
    with temporary_folder(data, options["clients"] * FILES * file_bytes) as folder:
        run_and_exit(partial(_write, options, folder), output)


async def _write(options: dict[str, Any], folder: Path, show_status: StatusCallback) -> BenchResult:
    """Run the disk-writing workers in `folder`. Raises CommandError if one fails."""
    writer = JobSpec(
        kind=JobKind.DISK,
        role="writer",
        size=options["size"],
        batch=options["group"],
        sync=options["sync"] == SyncMode.ALWAYS.value,
    )
    writers = [
        structs.replace(writer, folder=mkdtemp(dir=folder)) for _ in range(options["clients"])
    ]
    show_status("measuring")
    result = await measure(
        "disk", options, writers, ClusterInfo({"folder": str(folder.parent)}, [])
    )
    ratios = {"MB/s of each process": result.stats[0].mb_per_s / len(writers)}
    return replace(result, ratios=ratios, counters=None)
