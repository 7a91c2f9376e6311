"""`corfu bench arrow`: the throughput of reading a stream as Arrow record batches."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Callable, Sized
from typing import Any

import click

import corfu
from corfu.scans.arrow import load_pyarrow
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.goals import Figures, median_figures
from corfu.tools.lab.bench.options import target_options
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, Target

EPILOG = f"""\
\b
Examples:
  corfu bench arrow --sync os        a million records of 100 bytes, read three times
  corfu bench arrow --size 1000 --records 200000 --compression zstd -o json

Appends records with a key and a header to a new stream. Each round then reads them with a new
client in three ways: as Arrow record batches of the stream, as Arrow record batches of the whole
log, and as lists of StreamRecord. The rates are medians. This needs the extra `arrow`. With
--cluster, the records and the streams named bench-... are not removed.

{STATUS_HELP}"""

_KEYS = 4096

_SCANS: dict[str, Callable[[corfu.Log, str, int], AsyncIterator[Sized]]] = {
    "stream.scan_arrow": lambda log, name, start: log.stream(name).scan_arrow(start),
    "log.scan_arrow": lambda log, _, start: log.scan_arrow(start),
    "stream.scan_batches": lambda log, name, start: log.stream(name).scan_batches(start),
}


async def _append(log: corfu.Log, name: str, count: int, size: int) -> None:
    stream, headers = log.stream(name), {"kind": b"click"}
    rows = [(b"user-%d" % key, os.urandom(size).hex()[:size].encode()) for key in range(_KEYS)]
    for first in range(0, count, _KEYS):
        submitted = [
            stream.submit(data, key=key, headers=headers) for key, data in rows[: count - first]
        ]
        await log.drain()
        if first + _KEYS >= count:
            # `_read_rate` notices if an earlier append has failed.
            await submitted[-1]


async def _read_rate(cluster: str, scan: str, name: str, start: int, count: int) -> float:
    """Return the records per second of one scan, by a client whose cache is empty."""
    async with corfu.connect(cluster) as log:
        began = time.perf_counter()
        found = sum([len(batch) async for batch in _SCANS[scan](log, name, start)])
        seconds = time.perf_counter() - began
    # Other clients may append to the whole log of an existing cluster.
    if found < count:
        raise CommandError(f"{scan} read {found:,} records: expected {count:,}", Status.NO)
    return found / seconds


@click.command(epilog=EPILOG)
@number_option("--records", 10**9, 1_000_000, "Append and read N records.")
@number_option("--size", 10_000, 100, "Give each record N bytes of data.")
@number_option("--rounds", 1000, 3, "Measure N times.")
@click.option(
    "--compression", type=click.Choice(["zstd", "lz4"]), help="Compress entries with this codec."
)
@target_options
@output_option
def arrow(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure the records per second of reading Arrow record batches."""
    load_pyarrow()
    name, count = f"bench-{os.urandom(4).hex()}", options["records"]

    async def measure_all(found: Target) -> Figures:
        found.show_status("appending")
        async with corfu.connect(found.cluster, compression=options["compression"]) as log:
            start = await log.tail()
            await _append(log, name, count, options["size"])
        found.show_status("reading")
        rounds = [
            {scan: await _read_rate(found.cluster, scan, name, start, count) for scan in _SCANS}
            for _ in range(options["rounds"])
        ]
        return median_figures(rounds)

    medians = run_with_status(on_cluster(spec, measure_all))
    rates = {scan: round(rate) for scan, rate in medians.items()}
    table = plain_table("call", "records/s")
    for scan, rate in rates.items():
        table.add_row(scan, f"{rate:,}")
    print_report("arrow", options, table, output, records_per_s=rates)
