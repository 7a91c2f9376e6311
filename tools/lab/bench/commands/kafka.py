"""`corfu bench kafka`: runs the same clients alternately against gateways and Apache Kafka.

Both sides stay up for the whole run, because Kafka is fast only after the JIT has compiled it.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import statistics
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

import click
from rich.table import Table

from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import output_option
from corfu.tools.cli.runner import run
from corfu.tools.cli.tables import plain_table, table_console
from corfu.tools.lab.bench.bench_command import (
    compared_sync_option,
    parse_names,
    parse_record_sizes,
)
from corfu.tools.lab.bench.comparison import total_cpu_s
from corfu.tools.lab.bench.comparison_report import load_text, spread
from corfu.tools.lab.bench.peers import brokers
from corfu.tools.lab.bench.peers.base import PeerError, PeerUnavailableError
from corfu.tools.lab.bench.peers.brokers import Brokers
from corfu.tools.lab.bench.peers.kafka import unavailable_reason
from corfu.tools.lab.bench.peers.processes import keep_logs
from corfu.types import SyncMode

UNITS = {
    "produce": "records/s",
    "serial": "p50, ms",
    "deliver": "p50, ms",
    "consume": "MB/s",
    "idle": "% of a CPU",
    "kill": "longest wait, s",
}
"""Unit of each workload's result. Workloads run in this order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaPlan:
    """The command's option values. The field names are JSON keys."""

    works: tuple[str, ...]
    sizes: tuple[int, ...]
    rounds: int
    warmup_rounds: int
    seconds: float
    partitions: int
    gateways: int
    sync: SyncMode
    settings: dict[str, str]


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of one side. `cpu_us` is the CPU time per record, by process role."""

    side: str
    work: str
    size: int
    value: float
    cpu_us: dict[str, float] = field(default_factory=dict)


@dataclass(slots=True)
class KafkaResults:
    """The trials so far, and a description of each side's servers."""

    trials: list[Trial] = field(default_factory=list)
    sides: dict[str, str] = field(default_factory=dict)


def turns(plan: KafkaPlan) -> Iterator[tuple[str, int, bool]]:
    """Yield (workload, record size, is measured) for each trial, in running order."""
    last = [work for work in ("idle", "kill") if work in plan.works]
    # Run all warm-up rounds first and `kill` last, because a restarted JVM is slow again.
    for number in range(-plan.warmup_rounds, plan.rounds):
        for work in (work for work in UNITS if work in plan.works and work not in last):
            for size in plan.sizes if work in ("produce", "consume") else plan.sizes[:1]:
                yield work, size, number >= 0
    for work in last:
        yield from [(work, plan.sizes[0], True)] * plan.rounds


async def _compare(
    plan: KafkaPlan, folder: Path, java: list[str] | None, results: KafkaResults
) -> None:
    async with AsyncExitStack() as stack:
        starts = [brokers.gateways(folder, plan.sync, plan.gateways)]
        if java is not None:
            starts.append(brokers.kafka(folder, plan.sync, java))
        sides = [await stack.enter_async_context(start) for start in starts]
        results.sides = {side.name: side.durability for side in sides}
        for work, size, is_measured in turns(plan):
            for side in sides:
                try:
                    trial = await (_idle if work == "idle" else _measure)(plan, side, work, size)
                except PeerError as error:
                    raise PeerError(f"{side.name}, {work}: {error}") from error
                value = _format_number(trial.value)
                text = f"{work}, {size:,} B, {side.name}: {value} ({UNITS[work]})"
                click.echo(text if is_measured else f"{text}, warming up", err=True)
                if is_measured:
                    results.trials.append(trial)


async def _idle(plan: KafkaPlan, side: Brokers, work: str, size: int) -> Trial:
    before = {pid: total_cpu_s([pid]) for pid in side.pids()}
    await asyncio.sleep(plan.seconds)
    most = max(total_cpu_s([pid]) - used for pid, used in before.items())
    return Trial(side.name, work, size, 100 * most / plan.seconds)


async def _measure(plan: KafkaPlan, side: Brokers, work: str, size: int) -> Trial:
    from confluent_kafka import KafkaException

    from corfu.tools.lab.bench.peers.librdkafka import TrialSpec, WorkloadRunner

    spent: dict[str, float] = {}
    killed: list[int] = []

    def kill(port: int) -> None:
        killed.append(port)
        side.processes[port].kill()

    spec = TrialSpec(
        bootstrap=side.bootstrap,
        partitions=plan.partitions,
        size=size,
        seconds=plan.seconds,
        settings=plan.settings,
        timed=partial(_timed, side, spent),
        kill=kill,
        stopped=threading.Event(),
    )
    try:
        value, records = await asyncio.to_thread(lambda: WorkloadRunner(spec).measure(work))
    except KafkaException as error:
        raise PeerError(error.args[0].str()) from error
    finally:
        spec.stopped.set()
    for port in killed:
        await side.processes[port].wait_for_exit(0)
        await side.start(port)
    await side.free_space()
    # The topic's files are being deleted. Keep that cost out of the next trial.
    await asyncio.sleep(plan.seconds / 3)
    return Trial(
        side.name, work, size, value, {role: s * 1e6 / records for role, s in spent.items()}
    )


@contextmanager
def _timed(side: Brokers, spent: dict[str, float]) -> Iterator[None]:
    pids = {"client": [os.getpid()], "brokers": side.pids()}
    if side.cluster is not None:
        pids["log"] = side.cluster.pids()
    before = {role: total_cpu_s(group) for role, group in pids.items()}
    yield
    spent.update({role: total_cpu_s(group) - before[role] for role, group in pids.items()})


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def rows(trials: Sequence[Trial]) -> Iterator[tuple[str, ...]]:
    """Yield a row per workload, size and side, with medians and per-round ratios to Kafka."""
    groups: dict[tuple[str, int, str], list[Trial]] = {}
    for trial in trials:
        groups.setdefault((trial.work, trial.size, trial.side), []).append(trial)
    for (work, size, side), group in groups.items():
        theirs = groups.get((work, size, "kafka"), []) if side != "kafka" else []
        ratios = [a.value / b.value for a, b in zip(group, theirs, strict=False) if b.value]
        cpu = [statistics.median(each.cpu_us[role] for each in group) for role in group[0].cpu_us]
        yield (
            work if work == "idle" else f"{work}, {size:,} B",
            side,
            _format_number(statistics.median(each.value for each in group)),
            UNITS[work],
            spread(ratios).text() if ratios else "",
            " + ".join(map(_format_number, cpu)),
        )


def _table(trials: Sequence[Trial]) -> Table:
    table = plain_table("workload", "side", "median", "unit", "ratio to Kafka", "CPU us/record")
    for row in rows(trials):
        table.add_row(*row)
    return table


def _print(plan: KafkaPlan, results: KafkaResults, load: tuple[float, float], output: str) -> None:
    if output == "json":
        click.echo(json.dumps({**asdict(plan), **asdict(results), "load": load}))
    elif results.trials:
        table_console().print(_table(results.trials))
        click.echo("\nCPU: client + brokers + the corfu cluster behind the gateways")
        for name, durability in results.sides.items():
            click.echo(f"{name}: {durability}")
        click.echo(load_text(*load, os.cpu_count() or 1))


EPILOG = f"""\
\b
Workloads:
  produce   throughput of one producer with acks=all
  serial    latency from a produce call to its acknowledgement, one record at a time
  deliver   latency from a produce call to a consumer, one record at a time
  consume   throughput of one consumer that reads a backlog once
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

_FOLDER = click.Path(path_type=Path, exists=True, file_okay=False)
_option = partial(click.option, show_default=True, metavar="N", type=click.IntRange(1))


@click.command(epilog=EPILOG)
@click.option(
    "--libs", type=_FOLDER, metavar="DIR", help="Compare with the Kafka whose jars are in DIR."
)
@_option(
    "--work", type=str, default=",".join(UNITS), metavar="WORK,...", help="Run these workloads."
)
@_option(
    "--size",
    type=str,
    default="1024,100",
    metavar="BYTES,...",
    help="Use these record sizes. Workloads other than produce and consume use only the first.",
)
@_option("--rounds", default=3, help="Measure N rounds.")
@_option(
    "--warmup-rounds",
    type=click.IntRange(0),
    default=6,
    help="Run N unmeasured rounds first, to warm up Kafka's JVM.",
)
@_option("--seconds", type=click.FloatRange(0.1), default=3.0, help="Run each trial for N seconds.")
@_option(
    "--partitions", type=click.IntRange(1, 1024), default=1, help="Create topics with N partitions."
)
@_option("--gateways", default=3, help="Start N gateways.")
@click.option(
    "--set", "texts", multiple=True, metavar="NAME=VALUE", help="Override a producer setting."
)
@compared_sync_option
@click.option(
    "--data",
    type=_FOLDER,
    metavar="DIR",
    help="Create the servers' folders under DIR.  [default: the temporary folder]",
)
@output_option
def kafka(
    libs: Path | None,
    work: str,
    size: str,
    seconds: float,
    texts: tuple[str, ...],
    sync: str,
    data: Path | None,
    output: str,
    **counts: int,
) -> None:
    """Compare gateways with Apache Kafka, using the same Kafka clients."""
    works, sizes = tuple(parse_names("--work", work, tuple(UNITS))), parse_record_sizes(size)
    if not all("=" in text for text in texts):
        raise CommandError("--set takes NAME=VALUE, such as linger.ms=20", Status.USAGE)
    settings = dict(text.split("=", 1) for text in texts)
    plan = KafkaPlan(
        works=works, sizes=sizes, seconds=seconds, sync=SyncMode(sync), settings=settings, **counts
    )
    if "kill" in works and plan.gateways < 2:
        raise CommandError("the kill workload needs --gateways 2 or more", Status.USAGE)
    if (reason := unavailable_reason()) is not None:
        raise CommandError(reason, Status.LOCAL)
    try:
        java = None if libs is None else brokers.java_for(libs)
    except PeerUnavailableError as error:
        raise CommandError(str(error), Status.LOCAL) from None
    folder = Path(tempfile.mkdtemp(prefix="corfu-bench-kafka-", dir=data)).resolve()
    results, load, has_failed = KafkaResults(), os.getloadavg()[0], False
    try:
        run(_compare(plan, folder, java, results))
    except PeerError as error:
        has_failed = True
        logs = f" (logs: {folder})" if keep_logs(folder) else ""
        raise CommandError(f"{error}{logs}", Status.NO) from None
    finally:
        if not has_failed:
            shutil.rmtree(folder)
        _print(plan, results, (load, os.getloadavg()[0]), output)
