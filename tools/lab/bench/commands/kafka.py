"""`corfu bench kafka`: the same Kafka client against gateways and Apache Kafka."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.lab.bench.comparison import ComparisonPlan, ComparisonResults, Side
from corfu.tools.lab.bench.comparison_command import (
    libs_option,
    print_summary,
    run_comparison,
    unavailable,
    warmup_rounds_option,
)
from corfu.tools.lab.bench.options import (
    compared_sync_option,
    data_option,
    parse_integers,
    parse_names,
    seconds_option,
)
from corfu.tools.lab.bench.peers.base import PeerJob, Setup, Workload
from corfu.tools.lab.bench.peers.kafka import java_for
from corfu.tools.lab.bench.report import print_json
from corfu.tools.lab.bench.trials import Case, Trial
from corfu.types import SyncMode

WORKLOADS: dict[str, Workload] = {
    "produce": "producer",
    "serial": "serial",
    "deliver": "deliver",
    "consume": "backlog",
    "idle": "idle",
    "kill": "kill",
}
"""This command's name for each of its workloads, in running order."""

EPILOG = f"""\
\b
Workloads:
  produce   throughput of one producer with acks=all (reported as producer)
  serial    latency from a produce call to its acknowledgement, one record at a time
  deliver   latency from a produce call to a consumer, one record at a time
  consume   throughput of one consumer that reads a backlog once (reported as backlog)
  idle      CPU usage of the busiest broker without clients
  kill      longest delay when the leader is killed under load; no record may be lost,
            duplicated or reordered

\b
Examples:
  corfu bench kafka                                  gateways only
  corfu bench kafka --libs kafka_2.13-4.1.0/libs     compare with three Kafka servers
  corfu bench kafka --work produce --partitions 12 --set enable.idempotence=true

All servers run on this machine in a temporary folder, and are stopped afterwards. The client is
librdkafka, with the same settings for both sides. Requires `pip install 'corfu-log[bench,kafka]'`.

{STATUS_HELP}"""


@click.command(epilog=EPILOG)
@libs_option
@option(
    "--work", type=str, default=",".join(WORKLOADS), metavar="WORK,...", help="Run these workloads."
)
@option(
    "--size",
    type=str,
    default="1024,100",
    metavar="BYTES,...",
    help="Use these record sizes. Workloads other than produce and consume use only the first.",
)
@option("--rounds", default=3, help="Measure N rounds.")
@warmup_rounds_option
@seconds_option("--seconds", 3.0, "Run each trial for N seconds.")
@number_option("--partitions", 1024, 1, "Create topics with N partitions.")
@option("--gateways", default=3, help="Start N gateways.")
@click.option(
    "--set", "texts", multiple=True, metavar="NAME=VALUE", help="Override a producer setting."
)
@compared_sync_option
@data_option
@output_option
def kafka(
    libs: Path | None,
    work: str,
    size: str,
    texts: tuple[str, ...],
    data: Path | None,
    output: str,
    **options: Any,
) -> None:
    """Compare gateways with Apache Kafka, using the same Kafka clients."""
    works, sizes = parse_names("--work", work, tuple(WORKLOADS)), parse_integers("--size", size)
    if not all("=" in text for text in texts):
        raise CommandError("--set takes NAME=VALUE, such as linger.ms=20", Status.USAGE)
    if "kill" in works and options["gateways"] < 2:
        raise CommandError("the kill workload needs --gateways 2 or more", Status.USAGE)
    unavailable(["gateway"], is_required=True)
    settings, sync = dict(text.split("=", 1) for text in texts), SyncMode(options["sync"])
    cases = tuple(
        Case(WORKLOADS[name], each, options["seconds"])
        for name in WORKLOADS
        if name in works
        for each in (sizes if name in ("produce", "consume") else sizes[:1])
    )
    sides = [Side("gateway", "gateway", Setup(sync=sync, gateways=options["gateways"]), cases)]
    if libs is not None:
        sides.append(Side("kafka", "kafka", Setup(sync=sync, java=java_for(libs)), cases))
    plan = ComparisonPlan(
        sides=tuple(sides),
        job=PeerJob(
            warm_s=min(1.0, options["seconds"]), partitions=options["partitions"], settings=settings
        ),
        rounds=options["rounds"],
        warmup_rounds=options["warmup_rounds"],
        folder=data,
    )
    results = ComparisonResults()

    def report() -> None:
        if output != "json":
            print_summary(results)
            return
        warmup_rounds = sum(len(each.rounds) for each in results.warmups.values())
        print_json(
            options
            | {"works": works, "sizes": sizes, "settings": settings, "warmup_rounds": warmup_rounds}
            | {"trials": [trial_json(trial) for trial in results.trials]}
            | {"sides": results.durability, "failed": results.failed, "load": results.load}
        )

    run_comparison(plan, results, report)


def trial_json(trial: Trial) -> dict[str, object]:
    """Return a trial for `-o json`. `value` is in records/s, ms, MB/s, % of a CPU or seconds."""
    name = next(name for name, work in WORKLOADS.items() if work == trial.work)
    factors = {"serial": 1e-3, "deliver": 1e-3, "consume": trial.size / 1e6, "kill": 1e-6}
    return {
        "side": trial.contender,
        "work": name,
        "size": trial.size,
        "value": trial.value(trial.metrics[0]) * factors.get(name, 1),
        "cpu_us": trial.cpu_us,
    }
