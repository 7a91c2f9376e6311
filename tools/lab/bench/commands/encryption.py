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

from corfu.runtime.serving import new_loop
from corfu.tools.cli.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.options import own_key, use_key
from corfu.tools.lab.bench.bench_command import (
    Command,
    compared_sync_option,
    conclude,
    listed,
    number_option,
    result_options,
    size_option,
)
from corfu.tools.lab.bench.benchmark import Interrupts, Say
from corfu.tools.lab.bench.jobs.append import Producing
from corfu.tools.lab.bench.jobs.base import Assignment, JobKind
from corfu.tools.lab.bench.junk import HOST, JunkSender
from corfu.tools.lab.bench.stats.machine import machine
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.stats.workload import Figures, together
from corfu.tools.lab.bench.target import Target, Wanted, look_at, target
from corfu.types import SyncMode

from .append import APPEND_INFLIGHT


@dataclass(frozen=True, slots=True)
class Contender:
    """One configuration under comparison: its cluster, its background load and its results."""

    name: str
    cluster: Target
    meanwhile: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    turns: list[Figures] = field(default_factory=list)

    def row(self) -> Figures:
        """Return the statistics of all turns, concatenated into one window."""
        seconds, rates = 0.0, []
        for turn in self.turns:
            seconds += turn.seconds
            rates.append((seconds, turn.records_per_s))
        return replace(together(self.name, self.turns), seconds=seconds, rates=tuple(rates))

    def against(self, other: Contender, figure: Callable[[Figures], float]) -> list[float]:
        """Return a metric's ratio to `other` for each round in which `other` has records."""
        rounds = zip(self.turns, other.turns, strict=False)
        return [figure(own) / figure(theirs) for own, theirs in rounds if theirs.records]


def _rate(turn: Figures) -> float:
    return turn.records_per_s


def _p50(turn: Figures) -> float:
    return turn.latency.percentile(50) if turn.latency.count else turn.seconds * 1e9


async def _turn(job: Producing, seconds: float) -> Figures:
    """Append for `seconds`. Calls still in flight then count, as does the time they take."""
    meter, stop = job.meter(), asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, stop.set)
    meter.begin(time.monotonic_ns())
    await job.work(meter, stop)
    meter.end(time.monotonic_ns())
    return meter.figures("append")


async def _rounds(
    sides: Sequence[Contender], given: Mapping[str, Any], stopped: Callable[[], bool], say: Say
) -> None:
    work = Assignment(kind=JobKind.APPEND, size=given["size"])
    if not given["serial"]:
        work = replace(work, inflight=APPEND_INFLIGHT, submit=True)
    async with contextlib.AsyncExitStack() as stack:
        jobs = {
            side.cluster: Producing(replace(work, cluster=side.cluster.cluster)) for side in sides
        }
        for found, job in jobs.items():
            assert found.local is not None
            use_key(found.local.key)
            await job.open()
            stack.push_async_callback(job.close)
            await _turn(job, given["seconds"])
        for number in range(given["rounds"]):
            say(f"round {number + 1} of {given['rounds']}")
            # Reverse the order every other round, so that no variant always follows the same one.
            for side in sides[:: -1 if number % 2 else 1]:
                if stopped():
                    return
                with side.meanwhile():
                    side.turns.append(await _turn(jobs[side.cluster], given["seconds"]))


async def _in_turns(
    command: str, sides: Sequence[Contender], given: Mapping[str, Any], say: Say
) -> BenchResult:
    """Run the variants in alternating turns, on the event loop type that workers use."""
    before, shape = machine(), (await look_at(sides[-1].cluster.cluster)).shape

    def work() -> None:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(_rounds(sides, given, stop.is_set, say))

    with Interrupts().heard() as stop:
        working = asyncio.get_running_loop().run_in_executor(None, work)
        try:
            await asyncio.shield(working)
        finally:
            # Wait for the thread, because the clusters must outlive the last turn.
            interrupted = stop.is_set()
            stop.set()
            await asyncio.wait([working])
    rows = tuple(side.row() for side in sides)
    return BenchResult(
        command=command,
        settings=given,
        target={name: shape[name] for name in ("sequencers", "chains")},
        machine=before,
        figures=rows,
        interrupted=interrupted,
    )


def _turn_options(rounds: int, seconds: float) -> Callable[[Command], Command]:
    serial = click.option("--serial", is_flag=True, help="One append at a time.")
    often = number_option("--rounds", 10_000, rounds, "How many turns each side has.")
    long = click.option(
        "--seconds",
        type=click.FloatRange(0.01, 10),
        default=seconds,
        show_default=True,
        metavar="N",
        help="How long each turn is.",
    )
    replicas = number_option("--replicas", 5, 3, "Units in the one chain.")
    return lambda command: size_option()(
        serial(often(long(replicas(compared_sync_option(result_options(command))))))
    )


def _wanted(given: Mapping[str, Any], *, sealed: bool) -> Wanted:
    return Wanted(
        cluster=None,
        chains=1,
        replicas=given["replicas"],
        sync=SyncMode(given["sync"]),
        sealed=sealed,
    )


KEYS_EPILOG = f"""\
\b
Examples:
  corfu bench keys --serial                   how much longer one append takes
  corfu bench keys --size 100                 one producer, as fast as it goes
  CORFU_FAST_PATH=off corfu bench keys --serial    without the compiled path

Starts two clusters, of which one requires keys, and appends to them in turn. Each ratio is the
median of the rounds; half of all rounds lie between its quartiles. For the keys of records see
`corfu bench append --keys`.

{STATUS_HELP}"""


@click.command(epilog=KEYS_EPILOG)
@_turn_options(rounds=40, seconds=0.1)
def keys(output: str, plot: Path | None, **given: Any) -> None:
    """Compare appends to clusters with and without keys."""

    async def measuring(say: Say) -> BenchResult:
        async with (
            target(_wanted(given, sealed=False), say) as open_,
            target(_wanted(given, sealed=True), say) as locked,
        ):
            plain, sealed = Contender("without keys", open_), Contender("with keys", locked)
            outcome = await _in_turns("keys", (plain, sealed), given, say)
        name, figure = ("p50", _p50) if given["serial"] else ("records/s", _rate)
        found, ratios = sealed.against(plain, figure), {}
        if found:
            ratios[f"{name} with keys against without"] = statistics.median(found)
        if len(found) > 3:
            ratios["lower quartile"], _, ratios["upper quartile"] = statistics.quantiles(found)
        return replace(outcome, ratios=ratios)

    conclude(measuring, output, plot)


JUNK_KINDS = ("random", "sealed", "greeting", "plain")

FLOOD_EPILOG = f"""\
\b
Examples:
  corfu bench flood --serial                  each kind of junk, at the leader and at a unit
  corfu bench flood --junk sealed --rate 20000

Starts a cluster that requires keys, on loopback; it sends junk to no other. `random` junk is random
bytes. `sealed` and `greeting` are well-formed and name a real key, with a wrong pass and tag.
`plain` begins as the request of a program without a key does.

Sending the junk takes processor time from the cluster, which a flood from elsewhere does not. So
appends are compared both with no junk at all and with junk `aside`, to a socket that nobody reads.

{STATUS_HELP}"""


@click.command(epilog=FLOOD_EPILOG)
@number_option("--rate", 1_000_000, 100_000, "Junk datagrams a second.")
@click.option(
    "--junk",
    default=",".join(JUNK_KINDS),
    show_default=True,
    metavar="KIND,...",
    help="Which kinds are sent, one after the other.",
)
@_turn_options(rounds=3, seconds=1.0)
def flood(output: str, plot: Path | None, **given: Any) -> None:
    """Measure appends while the leader or a unit is flooded with junk."""
    kinds = listed("--junk", given["junk"], JUNK_KINDS)

    async def measuring(say: Say) -> BenchResult:
        async with target(_wanted(given, sealed=True), say) as found:
            return await _flooded(found, kinds, given, say)

    conclude(measuring, output, plot)


async def _flooded(
    found: Target, kinds: Sequence[str], given: Mapping[str, Any], say: Say
) -> BenchResult:
    key, watched = own_key(), (await look_at(found.cluster)).watched
    assert key is not None
    ports = {each.role: each.address.port for each in reversed(watched)}
    if not {"leader", "units"} <= ports.keys():
        raise CommandError("the leader or the units were not found: try again", Status.UNAVAILABLE)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as unread,
        contextlib.closing(JunkSender(key.name, given["rate"])) as sender,
    ):
        unread.bind((HOST, 0))
        calm = Contender("no junk", found)
        aside = Contender(
            "aside", found, partial(sender.flooding, "random", unread.getsockname()[1])
        )
        flooded = [
            Contender(f"{kind}, {name}", found, partial(sender.flooding, kind, ports[role]))
            for kind in kinds
            for name, role in (("leader", "leader"), ("unit", "units"))
        ]
        outcome = await _in_turns("flood", (calm, aside, *flooded), given, say)
    ratios = {
        f"records/s of {side.name} against {usual.name}": statistics.median(rounds)
        for usual in (calm, aside)
        for side in (aside, *flooded)
        if side is not usual and (rounds := side.against(usual, _rate))
    }
    if sender.rates:
        ratios["junk sent against --rate, at least"] = min(sender.rates) / given["rate"]
    return replace(outcome, ratios=ratios)
