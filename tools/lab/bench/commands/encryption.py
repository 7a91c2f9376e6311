"""`corfu bench keys` and `flood`: the cost of encryption, and of junk sent to a keyed cluster.

The effects are smaller than the variation between whole runs. The variants therefore alternate in
many short turns, and each turn is compared with the other variant's turn in the same round.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from corfu.runtime.event_loop import shielded
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import copies_option, number_option, option, own_key, use_key
from corfu.tools.cli.common.runner import first_interrupt
from corfu.tools.lab.bench.jobs.append import AppendJob
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.junk import HOST, JunkSender
from corfu.tools.lab.bench.options import (
    Decorator,
    combine,
    compared_sync_option,
    parse_names,
    result_options,
    size_option,
)
from corfu.tools.lab.bench.report import on_cluster, run_and_exit
from corfu.tools.lab.bench.stats.machine import machine
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.stats.workload import WorkloadStats, merge_stats
from corfu.tools.lab.bench.target import (
    ClusterSpec,
    StatusCallback,
    Target,
    inspect_cluster,
    target,
)
from corfu.types import SyncMode

from .append import APPEND_INFLIGHT


@dataclass(frozen=True, slots=True)
class Variant:
    """One configuration under comparison: its cluster, its background load and its results."""

    name: str
    cluster: Target
    background: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    turns: list[WorkloadStats] = field(default_factory=list)

    def row(self) -> WorkloadStats:
        """Return the statistics of all turns, concatenated into one window."""
        seconds, rates = 0.0, []
        for turn in self.turns:
            seconds += turn.seconds
            rates.append((seconds, turn.records_per_s))
        return replace(merge_stats(self.name, self.turns), seconds=seconds, rates=tuple(rates))

    def ratios_to(self, other: Variant, metric: Callable[[WorkloadStats], float]) -> list[float]:
        """Return a metric's ratio to `other` for each round in which `other` has records."""
        rounds = zip(self.turns, other.turns, strict=False)
        return [metric(ours) / metric(theirs) for ours, theirs in rounds if theirs.records]


def _rate(turn: WorkloadStats) -> float:
    return turn.records_per_s


def _p50(turn: WorkloadStats) -> float:
    return turn.latency.percentile(50) if turn.latency.count else turn.seconds * 1e9


async def _turn(job: AppendJob, seconds: float) -> WorkloadStats:
    """Append for `seconds`. Calls still in flight then count, as does the time they take."""
    meter, stop = job.meter(), asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, stop.set)
    meter.begin(time.monotonic_ns())
    await job.work(meter, stop)
    meter.end(time.monotonic_ns())
    return meter.stats("append")


async def _rounds(
    variants: Sequence[Variant], options: Mapping[str, Any], stopped: Callable[[], bool]
) -> None:
    work = JobSpec(kind=JobKind.APPEND, size=options["size"])
    if not options["serial"]:
        work = replace(work, inflight=APPEND_INFLIGHT, submit=True)
    async with contextlib.AsyncExitStack() as stack:
        jobs = {
            variant.cluster: AppendJob(replace(work, cluster=variant.cluster.cluster))
            for variant in variants
        }
        for running, job in jobs.items():
            use_key(running.temporary.key)
            await job.open()
            stack.push_async_callback(job.close)
            await _turn(job, options["seconds"])
        for number in range(options["rounds"]):
            variants[0].cluster.show_status(f"round {number + 1} of {options['rounds']}")
            # Reverse the order every other round, so that no variant always follows the same one.
            for variant in variants[:: -1 if number % 2 else 1]:
                if stopped():
                    return
                with variant.background():
                    variant.turns.append(await _turn(jobs[variant.cluster], options["seconds"]))


async def _run_alternately(
    command: str, variants: Sequence[Variant], options: Mapping[str, Any]
) -> BenchResult:
    """Run the variants in alternating turns, on the event loop type that workers use."""
    before, shape = machine(), (await inspect_cluster(variants[-1].cluster.cluster)).shape

    def work() -> None:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(_rounds(variants, options, stop.is_set))

    with first_interrupt() as stop:
        working = asyncio.get_running_loop().run_in_executor(None, work)
        try:
            await shielded(working)
        finally:
            # Wait for the thread, because the clusters must outlive the last turn.
            interrupted = stop.is_set()
            stop.set()
            await asyncio.wait([working])
    rows = tuple(variant.row() for variant in variants)
    return BenchResult(
        command=command,
        settings=options,
        target={name: shape[name] for name in ("sequencers", "chains")},
        machine=before,
        stats=rows,
        interrupted=interrupted,
    )


def _turn_options(rounds: int, seconds: float) -> Decorator:
    turn_s = click.FloatRange(0.01, 10)
    return combine(
        size_option(),
        click.option("--serial", is_flag=True, help="Append one record at a time."),
        number_option("--rounds", 10_000, rounds, "Give each variant N turns."),
        option("--seconds", type=turn_s, default=seconds, help="Run each turn for N seconds."),
        copies_option(type=click.IntRange(1, 5), default=3, help="Start one chain of N units."),
        compared_sync_option,
        result_options,
    )


def _cluster_spec(options: Mapping[str, Any], *, sealed: bool) -> ClusterSpec:
    return ClusterSpec(
        cluster=None,
        chains=1,
        replicas=options["replicas"],
        sync=SyncMode(options["sync"]),
        sealed=sealed,
    )


KEYS_EPILOG = f"""\
\b
Examples:
  corfu bench keys --serial                        added latency of a single append
  corfu bench keys --size 100                      throughput of one producer
  CORFU_FAST_PATH=off corfu bench keys --serial    without the fast path

Starts two clusters, one of which requires keys and encrypts its datagrams, and appends to them
alternately. The ratio is the median over the rounds, and half of the rounds lie between the
quartiles. For record keys, see `corfu bench append --keys`.

{STATUS_HELP}"""


@click.command(epilog=KEYS_EPILOG)
@_turn_options(rounds=40, seconds=0.1)
def keys(output: str, plot: Path | None, **options: Any) -> None:
    """Compare appends to clusters with and without keys."""

    async def run_benchmark(show_status: StatusCallback) -> BenchResult:
        async with (
            target(_cluster_spec(options, sealed=False), show_status) as open_,
            target(_cluster_spec(options, sealed=True), show_status) as keyed,
        ):
            without_keys, sealed = Variant("without keys", open_), Variant("with keys", keyed)
            result = await _run_alternately("keys", (without_keys, sealed), options)
        name, metric = ("p50", _p50) if options["serial"] else ("records/s", _rate)
        running, ratios = sealed.ratios_to(without_keys, metric), {}
        if running:
            ratios[f"{name} with keys against without"] = statistics.median(running)
        if len(running) > 3:
            ratios["lower quartile"], _, ratios["upper quartile"] = statistics.quantiles(running)
        return replace(result, ratios=ratios)

    run_and_exit(run_benchmark, output, plot)


JUNK_KINDS = ("random", "sealed", "greeting", "plain")

FLOOD_EPILOG = f"""\
\b
Examples:
  corfu bench flood --serial                  each kind of junk, sent to the leader and to a unit
  corfu bench flood --junk sealed --rate 20000

Starts a cluster that requires keys, on loopback, and sends junk only to that cluster. `random` junk
is random bytes. `sealed` (encrypted) and `greeting` (handshake) junk is well-formed and names a
real key, but has a wrong cookie and authentication tag. `plain` junk starts like an unencrypted
request.

The junk sender competes with the cluster for CPU, which a remote flood would not. Appends are
therefore compared with two baselines: `no junk`, and `aside`, which sends the junk to a local
socket that is never read.

{STATUS_HELP}"""


@click.command(epilog=FLOOD_EPILOG)
@number_option("--rate", 1_000_000, 100_000, "Send N junk datagrams per second.")
@option(
    "--junk",
    type=str,
    default=",".join(JUNK_KINDS),
    metavar="KIND,...",
    help="Send these kinds of junk, one at a time.",
)
@_turn_options(rounds=3, seconds=1.0)
def flood(output: str, plot: Path | None, **options: Any) -> None:
    """Measure appends while the leader or a unit is flooded with junk."""
    kinds = parse_names("--junk", options["junk"], JUNK_KINDS)
    work = partial(_flooded, kinds, options)
    run_and_exit(on_cluster(_cluster_spec(options, sealed=True), work), output, plot)


async def _flooded(
    kinds: Sequence[str], options: Mapping[str, Any], running: Target
) -> BenchResult:
    key, processes = own_key(), (await inspect_cluster(running.cluster)).processes
    assert key is not None
    ports = {each.role: each.address.port for each in reversed(processes)}
    if not {"leader", "units"} <= ports.keys():
        raise CommandError("the leader or the units were not found: try again", Status.UNAVAILABLE)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as unread,
        contextlib.closing(JunkSender(key.name, options["rate"])) as sender,
    ):
        unread.bind((HOST, 0))
        no_junk = Variant("no junk", running)
        aside = Variant(
            "aside", running, partial(sender.flooding, "random", unread.getsockname()[1])
        )
        flooded = [
            Variant(f"{kind}, {name}", running, partial(sender.flooding, kind, ports[role]))
            for kind in kinds
            for name, role in (("leader", "leader"), ("unit", "units"))
        ]
        result = await _run_alternately("flood", (no_junk, aside, *flooded), options)
    ratios = {
        f"records/s of {variant.name} against {baseline.name}": statistics.median(rounds)
        for baseline in (no_junk, aside)
        for variant in (aside, *flooded)
        if variant is not baseline and (rounds := variant.ratios_to(baseline, _rate))
    }
    if sender.rates:
        ratios["junk sent against --rate, at least"] = min(sender.rates) / options["rate"]
    return replace(result, ratios=ratios)
