"""`corfu bench compare`: the same work against this log and against others, in turn.

Servers are started anew for every turn, so that nobody works beside another's idle servers, or
behind what another has left in the page cache.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, cast, get_args

import click
from rich.table import Table

from corfu.tools.cli.failure import STATUS_HELP, CommandError, SilentExit, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import counted, plain_table, table_console
from corfu.types import SyncMode

from .bench_command import compared_sync_option, listed, record_sizes
from .figures import count_text, duration_text, latency_json
from .peers import (
    CONTENDERS,
    OURS,
    PEERS,
    Contender,
    Measured,
    Missing,
    PeerError,
    PeerJob,
    PeerServers,
    Setup,
    Work,
)
from .peers.processes import client_process, keep_logs
from .target import cpu_s


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonPlan:
    """Systems, workloads and settings of one comparison."""

    contenders: tuple[str, ...]
    works: tuple[Work, ...]
    sizes: tuple[int, ...]
    sync: SyncMode
    chains: int
    rounds: int
    seconds: float
    warm_s: float
    inflight: int | None
    kafka: str | None
    kafka_topic: str | None
    folder: Path | None
    """Parent of the servers' data folders, or None for the system's temporary folder."""


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of one contender, workload and record size in one round."""

    round: int
    contender: str
    work: Work
    size: int
    measured: Measured
    servers_cpu_s: float | None
    """CPU time of the servers during the trial, or None if this command did not start them."""


@dataclass(slots=True)
class Findings:
    """Results of a comparison so far. They are always consistent, so a run can end early."""

    trials: list[Trial] = field(default_factory=list)
    durability: dict[str, str] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    """Peers that cannot run on this machine, with the reason."""

    failed: dict[str, str] = field(default_factory=dict)
    """Contenders that failed, with the error. They are skipped in later rounds."""


async def compare(plan: ComparisonPlan, findings: Findings, say: Callable[[str], None]) -> None:
    """Run all rounds, adding to `results` and reporting progress to `show_status`."""
    for number in range(1, plan.rounds + 1):
        for size, name in itertools.product(plan.sizes, plan.contenders):
            if name not in findings.failed:
                say(f"round {number} of {plan.rounds}: {size:,} B, {name}")
                await _turn(plan, number, size, CONTENDERS[name], findings)
                if name in findings.failed:
                    say(f"{name} failed: {findings.failed[name]}")


async def _turn(
    plan: ComparisonPlan, number: int, size: int, contender: Contender, findings: Findings
) -> None:
    """Start a contender's servers, measure and stop them. Record a failure in `results`."""
    folder = Path(tempfile.mkdtemp(prefix=f"corfu-bench-{contender.name}-", dir=plan.folder))
    setup = Setup(
        folder=folder,
        sync=plan.sync,
        chains=plan.chains,
        kafka=plan.kafka,
        kafka_topic=plan.kafka_topic,
    )
    try:
        async with contender.make(setup) as servers:
            findings.durability[contender.name] = servers.durability
            for work in works_of(plan, contender):
                trial = await _measure(plan, servers, contender, work, size, number)
                findings.trials.append(trial)
    except (PeerError, Missing) as error:
        kept = keep_logs(folder)
        findings.failed[contender.name] = f"{error} (logs: {folder})" if kept else str(error)
    finally:
        if contender.name not in findings.failed:
            shutil.rmtree(folder)


def works_of(plan: ComparisonPlan, contender: Contender) -> list[Work]:
    """Return the contender's workloads, with `read` first, while its stream is still empty."""
    works = [work for work in plan.works if work in contender.works]
    return sorted(works, key=lambda work: work != "read")


async def _measure(
    plan: ComparisonPlan,
    servers: PeerServers,
    contender: Contender,
    work: Work,
    size: int,
    number: int,
) -> Trial:
    job = PeerJob(
        peer=contender.name,
        target=servers.target(),
        work=work,
        size=size,
        seconds=plan.seconds,
        warm_s=plan.warm_s,
        inflight=plan.inflight,
    )
    if work == "read":
        await client_process(replace(job, work="fill"))
    pids = servers.pids()
    before = total_cpu_s(pids)
    measured = await client_process(job)
    spent = total_cpu_s(pids) - before if pids else None
    return Trial(number, contender.name, work, size, measured, spent)


def total_cpu_s(pids: Sequence[int]) -> float:
    """Return the total CPU time that the server processes have used so far.

    Raises:
        PeerError: One of the processes has exited.
    """
    used = [cpu_s(pid) for pid in pids]
    if None in used:
        raise PeerError("a server has ended")
    return sum(value for value in used if value is not None)


def left_out(peers: Sequence[str]) -> dict[str, str]:
    """Return the peers that cannot run on this machine, with the reason for each."""
    reasons = {name: CONTENDERS[name].missing() for name in peers}
    return {name: reason for name, reason in reasons.items() if reason is not None}


# What a comparison found: ratios with their spread, as tables and as JSON. Pure but for rich.

HEADINGS = {
    "producer": "one producer process, many records outstanding",
    "serial": "one append at a time",
    "read": "one reader, from the beginning to the end and again",
}


@dataclass(frozen=True, slots=True)
class Spread:
    """Minimum, median and maximum of a value over the rounds."""

    least: float
    median: float
    most: float

    def text(self, digits: int = 2) -> str:
        """Format the values as `median (minimum to maximum)`."""
        return f"{self.median:.{digits}f} ({self.least:.{digits}f} to {self.most:.{digits}f})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Ratio:
    """Ratio of a corfu contender's result to a peer's, computed within each round.

    `what` is "records/s", where higher is better, or "p50", where lower is better. The field names
    are JSON keys.
    """

    work: Work
    size: int
    ours: str
    peer: str
    what: str
    rounds: int
    spread: Spread


def spread(values: Sequence[float]) -> Spread:
    """Return the minimum, median and maximum of a non-empty sequence."""
    return Spread(min(values), statistics.median(values), max(values))


def trials_of(trials: Sequence[Trial], work: Work, size: int) -> dict[str, dict[int, Trial]]:
    """Return the trials of one workload and record size, by contender and round."""
    found: dict[str, dict[int, Trial]] = {}
    for trial in trials:
        if (trial.work, trial.size) == (work, size):
            found.setdefault(trial.contender, {})[trial.round] = trial
    return found


def ratios(plan: ComparisonPlan, trials: Sequence[Trial]) -> list[Ratio]:
    """Return all ratios. A round counts only if both contenders completed it."""
    return [
        Ratio(
            work=work,
            size=size,
            ours=ours,
            peer=peer,
            what="p50" if work == "serial" else "records/s",
            rounds=len(values),
            spread=spread(values),
        )
        for size in plan.sizes
        for work in plan.works
        for ours, peer, values in _pairs(plan, trials, work, size)
    ]


def _pairs(
    plan: ComparisonPlan, trials: Sequence[Trial], work: Work, size: int
) -> Iterator[tuple[str, str, list[float]]]:
    found = trials_of(trials, work, size)
    for ours in (name for name in plan.contenders if name in OURS):
        for peer in (name for name in plan.contenders if name not in OURS):
            mine, theirs = found.get(ours, {}), found.get(peer, {})
            values = [_value(mine[n]) / _value(theirs[n]) for n in sorted(mine.keys() & theirs)]
            if values:
                yield ours, peer, values


def _value(trial: Trial) -> float:
    """Return the value to compare: median latency for `serial`, otherwise throughput."""
    if trial.work == "serial":
        return trial.measured.latency.percentile(50)
    return trial.measured.rate


def durability_table(plan: ComparisonPlan, findings: Findings) -> Table:
    """Return a table of each contender's servers, durability settings and producer call."""
    table = plain_table("", "servers and durability", "producer's call")
    for name in plan.contenders:
        if name in findings.durability:
            table.add_row(name, findings.durability[name], CONTENDERS[name].call)
    return table


def heading(plan: ComparisonPlan, work: Work, size: int) -> str:
    """Return the heading of the table for one workload and record size."""
    return f"{size:,} B records, {HEADINGS[work]}, --sync {plan.sync}"


def work_table(
    plan: ComparisonPlan, trials: Sequence[Trial], work: Work, size: int
) -> Table | None:
    """Return the table of one workload and record size, or None if it has no trials."""
    found = trials_of(trials, work, size)
    if not found:
        return None
    table = Table(box=None, pad_edge=False)
    table.add_column("")
    for heading in ("records/s", "least", "most", "MB/s", "p50", "p99", "CPU client", "servers"):
        table.add_column(heading, justify="right")
    for name in (name for name in plan.contenders if name in found):
        table.add_row(name, *_cells(list(found[name].values()), size))
    return table


def _cells(trials: list[Trial], size: int) -> tuple[str, ...]:
    rates = spread([trial.measured.rate for trial in trials])
    servers = [_per_record(trial, trial.servers_cpu_s) for trial in trials]
    known = [value for value in servers if value is not None]
    client = [_per_record(trial, trial.measured.cpu_s) or 0.0 for trial in trials]
    return (
        *(count_text(value) for value in (rates.median, rates.least, rates.most)),
        f"{rates.median * size / 1e6:,.1f}",
        *(_latency_text(trials, percent) for percent in (50, 99)),
        f"{statistics.median(client):.1f} us",
        f"{statistics.median(known):.1f} us" if known else "-",
    )


def _latency_text(trials: Sequence[Trial], percent: float) -> str:
    known = [trial.measured.latency for trial in trials if trial.measured.latency.count]
    return (
        duration_text(statistics.median(latency.percentile(percent) for latency in known))
        if known
        else "-"
    )


def _per_record(trial: Trial, seconds: float | None) -> float | None:
    """Convert a trial's CPU seconds to microseconds per record."""
    return None if seconds is None else seconds * 1e6 / trial.measured.total


def ratio_table(found: Sequence[Ratio]) -> Table:
    """Return a table with one row per ratio."""
    table = plain_table("ratio", "work", "size", "of", "median", "least", "most", "rounds")
    for ratio in found:
        table.add_row(
            f"{ratio.ours} / {ratio.peer}",
            ratio.work,
            f"{ratio.size:,} B",
            ratio.what,
            *(f"{v:.2f}" for v in (ratio.spread.median, ratio.spread.least, ratio.spread.most)),
            str(ratio.rounds),
        )
    return table


def complaints(findings: Findings) -> list[str]:
    """Return one line for each contender that was skipped or failed."""
    return [
        *(f"{name}: left out: {reason}" for name, reason in findings.left_out.items()),
        *(f"{name}: failed: {reason}" for name, reason in findings.failed.items()),
    ]


def load_text(before: float, after: float, processors: int) -> str:
    """Describe the load average, since results from a busy machine are unreliable."""
    return (
        f"load {before:.1f} at the beginning, {after:.1f} at the end, on "
        f"{counted(processors, 'processor')}"
    )


def as_json(plan: ComparisonPlan, findings: Findings, load: tuple[float, float]) -> dict[str, Any]:
    """Return the object that `-o json` prints."""
    return {
        "sync": plan.sync.value,
        "chains": plan.chains,
        "rounds": plan.rounds,
        "seconds": plan.seconds,
        "inflight": plan.inflight,
        "load": list(load),
        "contenders": [
            {"name": name, "durability": text, "call": CONTENDERS[name].call}
            for name, text in findings.durability.items()
        ],
        "left_out": dict(findings.left_out),
        "failed": dict(findings.failed),
        "trials": [_trial_json(trial) for trial in findings.trials],
        "ratios": [asdict(ratio) for ratio in ratios(plan, findings.trials)],
    }


def _trial_json(trial: Trial) -> dict[str, Any]:
    return {
        "round": trial.round,
        "contender": trial.contender,
        "work": trial.work,
        "size": trial.size,
        "records": trial.measured.records,
        "seconds": trial.measured.seconds,
        "records_per_s": round(trial.measured.rate, 3),
        "latency_us": latency_json(trial.measured.latency),
        "client_cpu_us_per_record": _per_record(trial, trial.measured.cpu_s),
        "servers_cpu_us_per_record": _per_record(trial, trial.servers_cpu_s),
    }


# The command.

WORKS: tuple[Work, ...] = get_args(Work)

EPILOG = f"""\
\b
Work:
  producer   one process appends with many records outstanding: records/s
  serial     one append at a time: p50, p99
  read       one reader of 20,000 records, from the beginning to the end and again: records/s

\b
Peers:
  nats       3 NATS servers, JetStream stream of 3 replicas in files, publish_async
  redis      1 Redis server with an append-only file, pipelined XADD; needs redis-server
  kafka      brokers that run already, given --kafka; acks=all

\b
Durability:
  --sync os      nats: its defaults; redis: appendfsync everysec; kafka: as the brokers are set
  --sync always  nats: sync_interval "always"; redis: appendfsync always; kafka: flush.messages=1

\b
Examples:
  corfu bench compare                               every peer that can run here
  corfu bench compare --with nats --size 1024,100 --rounds 5
  corfu bench compare --with nats,redis --sync always --work producer -o json
  corfu bench compare --with nats --work read
  corfu bench compare --with kafka --kafka 127.0.0.1:9092

Everything else runs on this machine, over loopback, in new folders, and is stopped at the end.
`corfu` appends a record with each call, `corfu-many` an entry of many. A round measures everybody
once, one after the other; a ratio is of one round, and given as median, least and most of all
rounds. Needs `pip install 'corfu-log[bench]'`.

{STATUS_HELP}"""


@click.command("compare", epilog=EPILOG)
@click.option(
    "--with",
    "peers",
    metavar="PEER,...",
    help=f"Of {', '.join(PEERS)}; one that cannot run is an error.  [default: those that can]",
)
@click.option(
    "--work",
    "works",
    default="producer,serial",
    show_default=True,
    metavar="WORK,...",
    help="What to measure.",
)
@click.option(
    "--size",
    "sizes",
    default="1024",
    show_default=True,
    metavar="BYTES,...",
    help="Bytes in a record; they are random.",
)
@click.option(
    "--rounds", type=click.IntRange(1), default=3, show_default=True, metavar="N", help="Rounds."
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0, min_open=True),
    default=3.0,
    show_default=True,
    metavar="S",
    help="How long one measurement takes, after --warmup.",
)
@click.option(
    "--warmup",
    "warm_s",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    metavar="S",
    help="How long work goes on before it counts.",
)
@click.option(
    "--inflight",
    type=click.IntRange(1),
    metavar="N",
    help="Records outstanding at a producer.  [default: what each is best at]",
)
@compared_sync_option
@click.option(
    "--chains",
    type=click.IntRange(1, 8),
    default=1,
    show_default=True,
    metavar="N",
    help="Chains of 3 units.",
)
@click.option("--kafka", metavar="HOST:PORT", help="A Kafka broker.")
@click.option(
    "--kafka-topic",
    metavar="NAME",
    help="A topic to write to, which stays.  [one of its own, removed afterwards]",
)
@click.option(
    "--data",
    "folder",
    type=click.Path(path_type=Path, exists=True, file_okay=False, writable=True),
    metavar="DIR",
    help="Where servers make their folders.  [default: for temporary files]",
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
    names, findings = _takers(peers, kafka), Findings()
    findings.left_out.update(left_out(names))
    _require_peers(names, findings.left_out, named=peers is not None)
    wanted = cast("tuple[Work, ...]", tuple(listed("--work", works, WORKS)))
    takers = [*OURS, *(name for name in names if name not in findings.left_out)]
    plan = ComparisonPlan(
        contenders=tuple(name for name in takers if set(CONTENDERS[name].works) & set(wanted)),
        works=wanted,
        sizes=record_sizes(sizes),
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
    _run(plan, findings, output)
    if findings.failed:
        raise SilentExit(Status.NO)


def _run(plan: ComparisonPlan, findings: Findings, output: str) -> None:
    """Run all rounds, and print the results even if the run fails or is interrupted."""
    before = os.getloadavg()[0]
    try:
        run(compare(plan, findings, lambda text: click.echo(text, err=True)))
    finally:
        load = (before, os.getloadavg()[0])
        if output == "json":
            click.echo(json.dumps(as_json(plan, findings, load)))
        else:
            _print(plan, findings, load)


def _print(plan: ComparisonPlan, findings: Findings, load: tuple[float, float]) -> None:
    console = table_console()
    for size in plan.sizes:
        for work in plan.works:
            table = work_table(plan, findings.trials, work, size)
            if table is not None:
                click.echo(heading(plan, work, size))
                console.print(table)
                console.print()
    if findings.durability:
        console.print(durability_table(plan, findings))
        console.print()
    found = ratios(plan, findings.trials)
    if found:
        console.print(ratio_table(found))
        console.print()
    for line in complaints(findings):
        click.echo(line)
    click.echo(load_text(*load, os.cpu_count() or 1))


def _takers(peers: str | None, kafka: str | None) -> list[str]:
    """Return the peers named by `--with`. The default is all, but Kafka needs `--kafka`."""
    if peers is not None:
        names = listed("--with", peers, PEERS)
        if "kafka" in names and kafka is None:
            raise CommandError("--with kafka needs --kafka HOST:PORT", Status.USAGE)
        return names
    return [name for name in PEERS if name != "kafka" or kafka is not None]


def _require_peers(names: list[str], lacking: dict[str, str], *, named: bool) -> None:
    """Raise CommandError if a peer named by `--with` is unavailable, or if all peers are."""
    if lacking and (named or len(lacking) == len(names)):
        text = "; ".join(f"{name}: {reason}" for name, reason in lacking.items())
        raise CommandError(f"cannot compare with {text}", Status.LOCAL)
