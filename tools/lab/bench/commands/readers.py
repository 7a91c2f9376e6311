"""`corfu bench readers`: read throughput, fairness and append latency under many readers."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any

import click
from rich.table import Table

import corfu
from corfu.client.settings import ClientSettings
from corfu.storage_units.settings import UnitSettings
from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.lab.bench.options import parse_names, target_options
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, StatusCallback, Target
from corfu.tools.lab.workload.storm import KINDS, STREAM, storm

RECORD = b"x" * 100

_KEYS = 1000
_CACHES = 10
"""By default, each chain holds this many times as many bytes as a unit caches."""

_APPEND_GAP_S = 0.005
_STATUS_S = 10.0

EPILOG = f"""\
\b
Kinds:
  scan     each reader scans the whole log
  stream   each reader scans one stream
  group    each reader is a member of a consumer group of up to ten
  follow   each reader follows the stream that the writer appends to
  kafka    each reader is a librdkafka consumer of one gateway (needs the extras kafka and bench)

\b
Examples:
  corfu bench readers --chains 1
  corfu bench readers --kind scan,group --readers 1,10,100,1000 --entry-bytes 1024 -o json

A temporary cluster is filled with records of 100 bytes and restarted, so that readers are served
from the journal files. The readers run in three processes. Meanwhile one writer appends a record
every 5 ms, one at a time. The first third of each trial does not count towards records/s. The exit
status is 1 if the layout changed during a trial.

{STATUS_HELP}"""


@dataclass(frozen=True, slots=True)
class Trial:
    """The result for one kind and number of readers. The field names are JSON keys."""

    kind: str
    readers: int
    records_per_s: float
    least_records: int
    median_records: float
    append_p50_ms: float
    append_p99_ms: float
    append_max_ms: float
    layout_changes: int


@click.command(epilog=EPILOG)
@option("--kind", type=str, default="scan,stream,group", metavar="LIST", help="Run these kinds.")
@option(
    "--readers",
    "counts",
    type=str,
    default="10,300",
    metavar="LIST",
    help="Run one trial with each of these numbers of readers.",
)
@option(
    "--megabytes",
    help="Append N MB first.  [default: ten times the cache of a unit, for each chain]",
)
@number_option(
    "--entry-bytes", 1 << 20, 60_000, "Pack those records into entries of N bytes.", minimum=1024
)
@number_option("--seconds", 3600, 30, "Run each trial for N seconds.")
@target_options
@output_option
def readers(spec: ClusterSpec, kind: str, counts: str, output: str, **options: Any) -> None:
    """Measure read throughput and append latency while many readers catch up."""
    kinds, numbers = parse_names("--kind", kind, KINDS), _parse_counts(counts)
    if spec.cluster is not None:
        raise CommandError(
            "--cluster is not supported: this benchmark restarts its cluster", Status.USAGE
        )
    default = _CACHES * spec.chains * UnitSettings().cache_bytes_max // 10**6
    options["megabytes"] = options["megabytes"] or default
    plan = [(each, number) for each in kinds for number in numbers]
    trials = run_with_status(on_cluster(spec, partial(_measure, plan, options)))
    settings = options | {"chains": spec.chains, "replicas": spec.replicas, "sync": spec.sync.value}
    print_report("readers", settings, _table(trials), output, results=trials)
    sys.exit(Status.NO if any(each.layout_changes for each in trials) else Status.OK)


def _parse_counts(text: str) -> list[int]:
    parts = text.split(",")
    if not all(part.strip().isdecimal() and 1 <= int(part) <= 10_000 for part in parts):
        raise CommandError(
            f"--readers {text!r} is invalid: expected numbers from 1 to 10000, such as 10,300",
            Status.USAGE,
        )
    return list(map(int, parts))


async def _measure(
    plan: list[tuple[str, int]], options: Mapping[str, int], found: Target
) -> list[Trial]:
    local, show = found.temporary, found.show_status
    await _fill(found.cluster, options["megabytes"], options["entry_bytes"], show)
    show("restarting the cluster")
    await local.stop()
    if any(kind == "kafka" for kind, _ in plan):
        local.add_gateways(1)
    await local.start()
    await local.serving()
    environment = {"CORFU_CLUSTER": found.cluster, "KAFKA_BOOTSTRAP_SERVERS": local.kafka}
    trials = []
    for kind, number in plan:
        show(f"{kind}, readers: {number}")
        trials.append(await _trial(kind, number, options["seconds"], environment))
    return trials


async def _fill(cluster: str, megabytes: int, entry_bytes: int, show: StatusCallback) -> None:
    async with corfu.connect(
        cluster, settings=ClientSettings(entry_bytes_target=entry_bytes)
    ) as log:
        stream = log.stream(STREAM)
        for done in range(megabytes):
            show(f"appending: {done} of {megabytes} MB")
            records = range(10**6 // len(RECORD))
            submitted = [stream.submit(RECORD, key=b"%d" % (n % _KEYS)) for n in records]
            for each in submitted:
                await each


async def _trial(kind: str, number: int, seconds: int, environment: Mapping[str, str]) -> Trial:
    cluster = environment["CORFU_CLUSTER"]
    async with corfu.connect(cluster) as log, storm(kind, number, environment) as running:
        stream = log.stream(STREAM)
        await stream.append(RECORD)
        epoch = await _epoch(cluster)
        running.start()
        latencies = await _append_for(stream, seconds / 3)
        before, began = sum(await running.records()), time.perf_counter()
        latencies += await _append_for(stream, seconds * 2 / 3)
        records, ended = await running.records(), time.perf_counter()
    latencies.sort()
    return Trial(
        kind,
        number,
        (sum(records) - before) / (ended - began),
        min(records),
        median(records),
        1000 * median(latencies),
        1000 * latencies[len(latencies) * 99 // 100],
        1000 * latencies[-1],
        await _epoch(cluster) - epoch,
    )


async def _append_for(stream: corfu.Stream, seconds: float) -> list[float]:
    """Append one record at a time, and return the latency of each append."""
    latencies, end = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        await stream.append(RECORD)
        latencies.append(time.perf_counter() - began)
        await asyncio.sleep(_APPEND_GAP_S)
    return latencies


async def _epoch(cluster: str) -> int:
    return (await ask_health(cluster, _STATUS_S)).best.layout.epoch


def _table(trials: list[Trial]) -> Table:
    table = plain_table(
        *("kind", "readers", "records/s", "least / median per reader"),
        *("append p50 / p99 / max, ms", "layout changes"),
    )
    for each in trials:
        table.add_row(
            each.kind,
            f"{each.readers:,}",
            f"{each.records_per_s:,.0f}",
            f"{each.least_records:,} / {each.median_records:,.0f}",
            f"{each.append_p50_ms:.1f} / {each.append_p99_ms:.1f} / {each.append_max_ms:.1f}",
            str(each.layout_changes),
        )
    return table
