"""`corfu bench compare`: the same workloads on this log, NATS, Redis and Kafka."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import cast, get_args

import click

from corfu.tools.cli.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import table_console
from corfu.tools.lab.bench.bench_command import (
    compared_sync_option,
    parse_names,
    parse_record_sizes,
)
from corfu.tools.lab.bench.comparison import ComparisonPlan, ComparisonResults, compare, left_out
from corfu.tools.lab.bench.comparison_report import (
    as_json,
    durability_table,
    heading,
    load_text,
    problem_lines,
    ratio_table,
    ratios,
    work_table,
)
from corfu.tools.lab.bench.peers.base import (
    Workload,
)
from corfu.tools.lab.bench.peers.registry import CONTENDERS, CORFU_CONTENDERS, PEERS
from corfu.types import SyncMode

WORKLOADS: tuple[Workload, ...] = get_args(Workload)

EPILOG = f"""\
\b
Workloads:
  producer   one process appends with many records in flight: records/s
  serial     one append at a time: p50, p99
  read       one reader scans 20,000 records repeatedly: records/s

\b
Peers:
  nats       3 NATS servers, file-backed JetStream stream with 3 replicas, publish_async
  redis      1 Redis server with an append-only file, pipelined XADD; needs redis-server
  kafka      existing brokers, given by --kafka; acks=all

\b
Durability:
  --sync os      nats: its defaults; redis: appendfsync everysec; kafka: the brokers' settings
  --sync always  nats: sync_interval "always"; redis: appendfsync always; kafka: flush.messages=1

\b
Examples:
  corfu bench compare                               every peer available on this machine
  corfu bench compare --with nats --size 1024,100 --rounds 5
  corfu bench compare --with nats,redis --sync always --work producer -o json
  corfu bench compare --with nats --work read
  corfu bench compare --with kafka --kafka 127.0.0.1:9092

All servers except Kafka run on this machine, over loopback, in temporary folders, and are stopped
afterwards. `corfu` appends one record per call, and `corfu-many` appends a whole entry per call.
Each round measures every contender once. Ratios are computed within each round, and reported as the
median, minimum and maximum over all rounds. Requires `pip install 'corfu-log[bench]'`.

{STATUS_HELP}"""


@click.command("compare", epilog=EPILOG)
@click.option(
    "--with",
    "peers",
    metavar="PEER,...",
    help=f"Compare with these peers ({', '.join(PEERS)}), and fail if one is unavailable.  "
    "[default: all available]",
)
@click.option(
    "--work",
    "works",
    default="producer,serial",
    show_default=True,
    metavar="WORK,...",
    help="Run these workloads.",
)
@click.option(
    "--size",
    "sizes",
    default="1024",
    show_default=True,
    metavar="BYTES,...",
    help="Use random records of these sizes.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=3,
    show_default=True,
    metavar="N",
    help="Run N rounds.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=3.0,
    show_default=True,
    metavar="S",
    help="Measure each trial for S seconds, after --warmup.",
)
@click.option(
    "--warmup",
    "warm_s",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    metavar="S",
    help="Warm up for S seconds before each trial.",
)
@click.option(
    "--inflight",
    type=click.IntRange(1),
    metavar="N",
    help="Keep N records in flight per producer.  [default: each system's best value]",
)
@compared_sync_option
@click.option(
    "--chains",
    type=click.IntRange(1, 8),
    default=1,
    show_default=True,
    metavar="N",
    help="Start N chains of 3 units.",
)
@click.option("--kafka", metavar="HOST:PORT", help="Use this Kafka broker.")
@click.option(
    "--kafka-topic",
    metavar="NAME",
    help="Write to this existing topic, and keep it.  [default: a temporary topic]",
)
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path, exists=True, file_okay=False, writable=True),
    metavar="DIR",
    help="Create the servers' folders under DIR.  [default: the temporary folder]",
)
@output_option
def compare_command(
    peers: str | None,
    works: str,
    sizes: str,
    rounds: int,
    seconds: float,
    warm_s: float,
    inflight: int | None,
    sync: str,
    chains: int,
    kafka: str | None,
    kafka_topic: str | None,
    folder: Path | None,
    output: str,
) -> None:
    """Run the same workloads on this log and on other systems, and print ratios."""
    names, results = _select_contenders(peers, kafka), ComparisonResults()
    results.left_out.update(left_out(names))
    _require_peers(names, results.left_out, named=peers is not None)
    workloads = cast("tuple[Workload, ...]", tuple(parse_names("--work", works, WORKLOADS)))
    contenders = [*CORFU_CONTENDERS, *(name for name in names if name not in results.left_out)]
    plan = ComparisonPlan(
        contenders=tuple(
            name for name in contenders if set(CONTENDERS[name].works) & set(workloads)
        ),
        works=workloads,
        sizes=parse_record_sizes(sizes),
        sync=SyncMode(sync),
        chains=chains,
        rounds=rounds,
        seconds=seconds,
        warm_s=warm_s,
        inflight=inflight,
        kafka=kafka,
        kafka_topic=kafka_topic,
        folder=folder,
    )
    _run(plan, results, output)
    if results.failed:
        raise SilentExit(Status.NO)


def _run(plan: ComparisonPlan, results: ComparisonResults, output: str) -> None:
    """Run all rounds, and print the results even if the run fails or is interrupted."""
    before = os.getloadavg()[0]
    try:
        run(compare(plan, results, lambda text: click.echo(text, err=True)))
    finally:
        load = (before, os.getloadavg()[0])
        if output == "json":
            click.echo(json.dumps(as_json(plan, results, load)))
        else:
            _print(plan, results, load)


def _print(plan: ComparisonPlan, results: ComparisonResults, load: tuple[float, float]) -> None:
    console = table_console()
    for size in plan.sizes:
        for work in plan.works:
            table = work_table(plan, results.trials, work, size)
            if table is not None:
                click.echo(heading(plan, work, size))
                console.print(table)
                console.print()
    if results.durability:
        console.print(durability_table(plan, results))
        console.print()
    found = ratios(plan, results.trials)
    if found:
        console.print(ratio_table(found))
        console.print()
    for line in problem_lines(results):
        click.echo(line)
    click.echo(load_text(*load, os.cpu_count() or 1))


def _select_contenders(peers: str | None, kafka: str | None) -> list[str]:
    """Return the peers named by `--with`. The default is all, but Kafka needs `--kafka`."""
    if peers is not None:
        names = parse_names("--with", peers, PEERS)
        if "kafka" in names and kafka is None:
            raise CommandError("--with kafka needs --kafka HOST:PORT", Status.USAGE)
        return names
    return [name for name in PEERS if name != "kafka" or kafka is not None]


def _require_peers(names: list[str], unavailable: dict[str, str], *, named: bool) -> None:
    """Raise CommandError if a peer named by `--with` is unavailable, or if all peers are."""
    if unavailable and (named or len(unavailable) == len(names)):
        text = "; ".join(f"{name}: {reason}" for name, reason in unavailable.items())
        raise CommandError(f"cannot compare with {text}", Status.LOCAL)
