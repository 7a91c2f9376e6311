"""`corfu bench compare`: the same workloads on this log, its gateway, Kafka and NATS."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec import structs

from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import POSITIVE, number_option, option, output_option
from corfu.tools.lab.bench.comparison import ComparisonPlan, ComparisonResults, Side, cases_for
from corfu.tools.lab.bench.comparison_command import (
    libs_option,
    print_summary,
    run_comparison,
    unavailable,
    warmup_rounds_option,
)
from corfu.tools.lab.bench.comparison_plot import comparison_svg
from corfu.tools.lab.bench.comparison_report import summarize
from corfu.tools.lab.bench.emulated_hosts import unavailable_reason
from corfu.tools.lab.bench.options import (
    compared_sync_option,
    data_option,
    parse_integers,
    parse_names,
)
from corfu.tools.lab.bench.peers.base import (
    FSYNC_WORKLOADS,
    PARALLEL_RATE,
    PARALLEL_WORKLOADS,
    PeerJob,
    Setup,
    Workload,
)
from corfu.tools.lab.bench.peers.kafka import java_for
from corfu.tools.lab.bench.peers.registry import CONTENDERS, PEERS
from corfu.tools.lab.bench.report import print_json
from corfu.tools.lab.bench.trials import METRICS, RATE, Case, Trial
from corfu.types import SyncMode

WORKLOADS: tuple[Workload, ...] = (
    "producer", "serial", "backlog", "everyday", "group", "latency",
    *FSYNC_WORKLOADS, *PARALLEL_WORKLOADS,
)  # fmt: skip

SUITE = (
    Case("serial", 1024, 1.5),
    Case("latency", 1024, 4.0),
    Case("producer", 1024, 1.0),
    Case("producer", 100, 1.0),
    Case("producer", 100_000, 1.0),
    Case("producer", 1_000_000, 1.0),
    Case("everyday", 0, 1.0),
    Case("backlog", 1024, 2.0),
    Case("backlog", 100_000, 3.0),
    Case("backlog", 1_000_000, 3.0),
    Case("group", 0, 1.0),
    Case("parallel-latency", 1024, 4.0),
    Case("serial-fsync", 1024, 1.5),
    Case("producer-fsync", 1024, 2.0),
)
"""The cases of `--suite`. Their durations are multiples of `--seconds`."""

EPILOG = f"""\
\b
Workloads:
  producer   one process appends with many records in flight: records/s
  serial     one append at a time: p50, p99
  backlog    one reader reads 100 MB per second of --seconds once: records/s
  everyday   blocking calls, JSON events with a key and a header, zstd, in order: records/s
  group      a group member takes those events one at a time: records/s
  latency    from producer to consumer at --rate records/s: p50, p99, p99.9
  parallel   8 producers with keys, and a group of 8 consumers on 100 partitions: records/s
  parallel-latency
             the same at --parallel-rate records/s: p99, p50, and whether it was sustained
  serial-fsync, producer-fsync
             serial and producer with --sync always, for this log and Kafka

\b
Peers:
  nats       3 servers, file-backed JetStream with 3 replicas, publish_async; needs nats-server
  kafka      3 servers started from --libs and warmed up; acks=all

\b
Durability:
  --sync os      nats: its defaults; kafka: its defaults
  --sync always  nats: sync_interval "always"; kafka: flush.messages=1

\b
Examples:
  corfu bench compare                               every peer available on this machine
  corfu bench compare --with nats --size 1024,100 --rounds 5
  corfu bench compare --with nats --sync always --work producer -o json
  corfu bench compare --suite --with kafka,nats --libs kafka_2.13-4.1.0/libs --save run.json
  corfu bench compare --emulate-hosts --with nats --work producer,backlog --size 100000
  corfu bench compare --load run.json --plot run.svg

The servers run on this machine in temporary folders, and are stopped afterwards. They use loopback
unless --emulate-hosts is given. `corfu-keys` is `corfu` on a cluster that requires access keys.
Each round measures every contender once. Ratios are computed within each round, and reported as the
median, minimum and maximum over all rounds. Requires `pip install 'corfu-log[bench]'`.

{STATUS_HELP}"""

_FILE = click.Path(path_type=Path, dir_okay=False)


@click.command("compare", epilog=EPILOG)
@click.option(
    "--with",
    "peers",
    metavar="PEER,...",
    help=f"Compare with these peers ({', '.join(PEERS)}), and fail if one is unavailable.  "
    "[default: all available]",
)
@option(
    "--work", type=str, default="producer,serial", metavar="WORK,...", help="Run these workloads."
)
@option("--size", type=str, default="1024", metavar="BYTES,...", help="Use these record sizes.")
@click.option(
    "--suite",
    is_flag=True,
    help="Run the published workloads instead of --work and --size, with --gateway and corfu-keys.",
)
@click.option(
    "--emulate-hosts",
    is_flag=True,
    help="Run the servers in three network namespaces, on links with an MTU of 1,500. "
    "Requires Linux and root.",
)
@click.option("--gateway", is_flag=True, help="Also measure Kafka's client on a gateway.")
@option("--rounds", default=3, help="Run N rounds.")
@option(
    "--seconds", type=POSITIVE, help="Measure each trial for N seconds.  [default: 3; --suite: 1]"
)
@option(
    "--warmup",
    type=click.FloatRange(0),
    help="Warm up for N seconds before each trial.  [default: 1; --suite: 0.4]",
)
@warmup_rounds_option
@option("--inflight", help="Keep N records in flight.  [default: each system's best value]")
@number_option("--rate", 1_000_000, 1000, "Send N records per second in the latency workload.")
@number_option(
    "--parallel-rate", 1_000_000, PARALLEL_RATE, "Send N records per second in parallel-latency."
)
@compared_sync_option
@number_option("--chains", 8, 1, "Start N chains of 3 units.")
@libs_option
@data_option
@option("--save", type=_FILE, metavar="FILE.json", help="Also write the JSON result to a file.")
@option("--load", type=_FILE, metavar="FILE.json", help="Report a saved result without running.")
@option("--plot", type=_FILE, metavar="FILE.svg", help="Draw the medians as bar charts.")
@output_option
def compare_command(
    output: str, save: Path | None, load: Path | None, plot: Path | None, **options: Any
) -> None:
    """Run the same workloads on this log and on other systems, and print ratios."""

    def report() -> None:
        found = as_json(settings, results)
        if save is not None:
            save.write_bytes(msgspec.json.encode(found) + b"\n")
        if output == "json":
            print_json(found)
        else:
            print_summary(results)
        if plot is not None:
            plot.write_text(comparison_svg(summarize(results.trials)), encoding="utf-8")

    if load is not None:
        settings, results = _load(load)
        report()
        return
    for name, usual, in_suite in (("seconds", 3.0, 1.0), ("warmup", 1.0, 0.4)):
        if options[name] is None:
            options[name] = in_suite if options["suite"] else usual
    settings, results = {name: options[name] for name in _SETTINGS}, ComparisonResults()
    plan = _plan(options, results)
    for path in filter(None, (save, plot)):
        # Fail on an unwritable path now, not after a long run.
        path.open("a").close()
    run_comparison(plan, results, report)


_SETTINGS = ("sync", "chains", "rounds", "seconds", "inflight", "rate")


def _plan(options: dict[str, Any], results: ComparisonResults) -> ComparisonPlan:
    """Return the plan for the options, and note the unavailable peers in `results`."""
    peers = _select_peers(options["peers"], has_kafka=bool(options["libs"]))
    if options["emulate_hosts"] and (reason := unavailable_reason(needs_emulator=False)):
        raise CommandError(reason, Status.LOCAL)
    results.left_out = unavailable(peers, is_required=options["peers"] is not None)
    ours = ["corfu", "corfu-keys"] if options["suite"] else ["corfu"]
    if options["suite"] or options["gateway"]:
        unavailable(["gateway"], is_required=True)
        ours.append("gateway")
    java = java_for(options["libs"]) if options["libs"] else ()
    cases, setup = (
        _cases(options),
        Setup(sync=SyncMode(options["sync"]), chains=options["chains"], java=java),
    )
    return ComparisonPlan(
        sides=tuple(
            Side(name, name, setup, cases_for(name, cases))
            for name in (*ours, *peers)
            if name not in results.left_out
        ),
        job=PeerJob(warm_s=options["warmup"], inflight=options["inflight"], rate=options["rate"]),
        parallel_rate=options["parallel_rate"],
        rounds=options["rounds"],
        warmup_rounds=options["warmup_rounds"],
        folder=options["data"],
        shares_hosts=options["emulate_hosts"],
    )


def _cases(options: dict[str, Any]) -> list[Case]:
    seconds = options["seconds"]
    if options["suite"]:
        return [Case(case.work, case.size, case.seconds * seconds) for case in SUITE]
    works = parse_names("--work", options["work"], WORKLOADS)
    sizes = parse_integers("--size", options["size"])
    return [
        Case(work, size, seconds)
        for work in sorted((work for work in WORKLOADS if work in works), key=works.index)
        for size in (sizes[:1] if work in ("everyday", "group") else sizes)
    ]


def _select_peers(text: str | None, *, has_kafka: bool) -> Sequence[str]:
    """Return the peers named by `--with`. The default is all, but Kafka needs its jars."""
    if text is None:
        return [name for name in PEERS if name != "kafka" or has_kafka]
    names = parse_names("--with", text, PEERS)
    if "kafka" in names and not has_kafka:
        raise CommandError("--with kafka needs --libs DIR", Status.USAGE)
    return names


def as_json(settings: dict[str, Any], results: ComparisonResults) -> dict[str, Any]:
    """Return the object that `-o json` prints. `ratios` has only each workload's main metric."""
    rows = summarize(results.trials)
    return {
        **settings,
        **structs.asdict(results),
        "contenders": [
            {"name": name, "durability": text, "call": CONTENDERS[name].call}
            for name, text in results.durability.items()
        ],
        "trials": [_trial_json(trial) for trial in results.trials],
        "rows": rows,
        "ratios": [
            {"work": row.work, "size": row.size, "what": row.what, **structs.asdict(ratio)}
            for row in rows
            for ratio in row.ratios
            if row.what == METRICS.get(row.work, (RATE,))[0]
        ],
    }


def _trial_json(trial: Trial) -> dict[str, Any]:
    servers = [value for role, value in trial.cpu_us.items() if role != "client"]
    return {
        **structs.asdict(trial),
        "client_cpu_us_per_record": trial.cpu_us["client"],
        "servers_cpu_us_per_record": sum(servers) if servers else None,
    }


def _load(path: Path) -> tuple[dict[str, Any], ComparisonResults]:
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        settings = {name: stored[name] for name in _SETTINGS}
        return settings, msgspec.convert(stored, ComparisonResults)
    except (msgspec.DecodeError, KeyError) as error:
        raise CommandError(
            f"{path} is not a result of corfu bench compare --save: {error}", Status.LOCAL
        ) from error
