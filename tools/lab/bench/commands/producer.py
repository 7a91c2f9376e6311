"""`corfu bench producer`: the client's CPU time per record, for combinations of options."""

from __future__ import annotations

import asyncio
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from dataclasses import asdict, dataclass, replace
from itertools import cycle, islice, product
from typing import Any, TypeVar

import click

import corfu
import corfu.sync
from corfu.client.appends.packing import Submitted
from corfu.formats.compression import CodecName, Compression, EntryCodec
from corfu.formats.labels import Label, slot_of
from corfu.tools.cli.common.connections import ask_health
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, output_option, own_key
from corfu.tools.cli.common.tables import plain_table
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.lab.bench.options import target_options
from corfu.tools.lab.bench.peers.meters import EVENT_HEADERS, RecordPool
from corfu.tools.lab.bench.report import on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ANSWER_S, ClusterSpec, Target
from corfu.types import Position, StreamId

EPILOG = f"""\
\b
Examples:
  corfu bench producer --sync os                each option alone, and all together
  corfu bench producer --sync os --every        every combination
  corfu bench producer --sync os --require-keys       the same with access keys
  corfu bench producer --sync os --failover     kill the leader during each measurement

One producer submits JSON events. The CPU time is that of its whole process, in the best round. The
ratio leaves out the codec's own time, and compares with records that have no option.

{STATUS_HELP}"""

T = TypeVar("T")

_IN_FLIGHT = 8192
_MANY_STREAMS = 100
_CODEC_SAMPLE_RECORDS = 500


@dataclass(frozen=True, slots=True)
class Combination:
    """The options of a producer.

    `threads` selects the blocking API, `corfu.sync`. With `wait`, it passes its futures to
    `concurrent.futures.wait` instead of asking each for its result.
    """

    streams: int = 0
    keys: bool = False
    headers: bool = False
    times: bool = False
    codec: CodecName | None = None
    ordered: bool = False
    threads: bool = False
    wait: bool = False

    def __str__(self) -> str:
        streams = {0: "", 1: "stream"}.get(self.streams, f"{self.streams} streams")
        flags = [name for name, value in asdict(self).items() if value is True]
        return ", ".join(filter(None, [streams, self.codec, *flags])) or "bare"


@dataclass(frozen=True, slots=True)
class Cost:
    """The result of one combination. `cpu_us` is per record, and includes `codec_us`."""

    cpu_us: float
    entries: int
    entries_slow_path: int
    codec_us: float = 0.0


def combinations(*, every: bool) -> list[Combination]:
    """Return the combinations to measure. The first has no option."""
    if every:
        flag = (False, True)
        labels = [(0, False, False, False), *product((1, _MANY_STREAMS), flag, flag, flag)]
        codecs: tuple[CodecName | None, ...] = (None, "zstd")
        return [Combination(*own, *more) for own in labels for more in product(codecs, flag, flag)]
    full = Combination(1, keys=True, headers=True, times=True, codec="zstd", ordered=True)
    return [
        Combination(),
        Combination(1),
        Combination(_MANY_STREAMS),
        Combination(1, keys=True),
        Combination(1, headers=True),
        Combination(1, times=True),
        Combination(codec="zstd"),
        Combination(ordered=True),
        Combination(threads=True),
        Combination(threads=True, wait=True),
        full,
        replace(full, streams=_MANY_STREAMS),
        replace(full, threads=True),
    ]


def _submit_all(
    combination: Combination, submits: list[Callable[..., T]], count: int
) -> Iterator[T]:
    """Submit `count` records, to each of `submits` in turn, and yield the results."""
    pairs = list(RecordPool.events().keyed(_IN_FLIGHT))
    calls = islice(zip(cycle(submits), cycle(pairs)), count)
    if not combination.streams:
        return (submit(data) for submit, (data, _) in calls)
    keys, now = combination.keys, time.time() if combination.times else None
    headers = EVENT_HEADERS if combination.headers else None
    return (
        submit(data, key=key if keys else None, headers=headers, time=now)
        for submit, (data, key) in calls
    )


def _names(combination: Combination) -> list[str]:
    return [f"bench-producer-{number}" for number in range(combination.streams)]


async def _produce(
    cluster: str, combination: Combination, count: int, on_start: Callable[[], None]
) -> Cost:
    async with corfu.connect(
        cluster, key=own_key(), ordered=combination.ordered, compression=combination.codec
    ) as log:
        streams = [log.stream(name) for name in _names(combination)]
        await asyncio.gather(*[stream.create() for stream in streams])
        submits: list[Callable[..., Submitted]] = [stream.submit for stream in streams]
        results = _submit_all(combination, submits or [log.submit], count)
        began = time.process_time()
        window = deque(islice(results, _IN_FLIGHT))
        on_start()
        for submitted in results:
            window.append(submitted)
            await window.popleft()
        for submitted in window:
            await submitted
        return _cost(began, count, log.stats)


def _produce_blocking(
    cluster: str, combination: Combination, count: int, on_start: Callable[[], None]
) -> Cost:
    with corfu.sync.connect(
        cluster, key=own_key(), ordered=combination.ordered, compression=combination.codec
    ) as log:
        streams = [log.stream(name) for name in _names(combination)]
        for stream in streams:
            stream.create()
        submits: list[Callable[..., Future[Position]]] = [stream.submit for stream in streams]
        results = _submit_all(combination, submits or [log.submit], count)
        began = time.process_time()
        window = deque(islice(results, _IN_FLIGHT))
        on_start()
        while combination.wait and window:
            wait(window)
            window[-1].result()
            window = deque(islice(results, _IN_FLIGHT))
        for future in results:
            window.append(future)
            window.popleft().result()
        for future in window:
            future.result()
        return _cost(began, count, log.stats)


def _cost(began: float, count: int, stats: corfu.LogStats) -> Cost:
    cpu_us = (time.process_time() - began) / count * 1e6
    return Cost(cpu_us, stats.entries_appended, stats.entries_slow_path)


def _codec_us(combination: Combination) -> float:
    """Return the codec's CPU time per record, measured on one entry of such records."""
    if combination.codec is None:
        return 0.0
    pairs = list(RecordPool.events().keyed(_CODEC_SAMPLE_RECORDS))
    headers = tuple(EVENT_HEADERS.items()) if combination.headers else ()
    keys = [key if combination.keys else None for _, key in pairs]
    labels = [Label(StreamId(1), slot_of(key or b""), key, headers) for key in keys]
    plain, records = EntryCodec(Compression()), [data for data, _ in pairs]
    entry = plain.encode_labelled(records, 0, labels)
    codec, times = EntryCodec(Compression(combination.codec)), []
    for _ in range(20):
        began = time.thread_time()
        codec.compress(entry)
        times.append(time.thread_time() - began)
    return min(times) / len(pairs) * 1e6


async def _measure(found: Target, combination: Combination, count: int, *, failover: bool) -> Cost:
    """Measure one round. With `failover`, kill the leader once the first records are queued."""
    local = found.local if failover else None
    leader = None if local is None else local.process("sequencer", await _leader_of(local))

    def on_start() -> None:
        if leader is not None:
            leader.signal(signal.SIGKILL)

    if combination.threads:
        arguments = found.cluster, combination, count, on_start
        cost = await asyncio.to_thread(_produce_blocking, *arguments)
    else:
        cost = await _produce(found.cluster, combination, count, on_start)
    if local is not None and leader is not None:
        await leader.ended()
        await local.restart(leader)
    return cost


async def _leader_of(local: LocalCluster) -> int:
    await local.serving()
    return (await ask_health(local.cluster, ANSWER_S)).best.layout.leader.replica


def _rows(rounds: dict[Combination, list[Cost]]) -> list[dict[str, Any]]:
    costs = {
        each: replace(min(own, key=lambda cost: cost.cpu_us), codec_us=_codec_us(each))
        for each, own in rounds.items()
    }
    bare_us = costs[Combination()].cpu_us
    return [
        {"options": str(each), **asdict(cost), "ratio": (cost.cpu_us - cost.codec_us) / bare_us}
        for each, cost in costs.items()
    ]


@click.command(epilog=EPILOG)
@number_option("--records", 10**9, 200_000, "Submit N records in each round.")
@number_option("--rounds", 1000, 3, "Measure each combination N times.")
@click.option("--every", is_flag=True, help="Measure every combination of the options.")
@click.option("--failover", is_flag=True, help="Kill the leader in each round that has an option.")
@target_options
@output_option
def producer(spec: ClusterSpec, output: str, **options: Any) -> None:
    """Measure a producer's CPU time per record, for combinations of options."""
    if options["failover"] and (spec.cluster is not None or spec.sequencers < 3):
        raise CommandError(
            "--failover needs a temporary cluster with at least 3 sequencers", Status.USAGE
        )

    async def measure_all(found: Target) -> dict[Combination, list[Cost]]:
        rounds: dict[Combination, list[Cost]] = {}
        for each in combinations(every=options["every"]) * options["rounds"]:
            found.show_status(str(each))
            failover = options["failover"] and each != Combination()
            cost = await _measure(found, each, options["records"], failover=failover)
            rounds.setdefault(each, []).append(cost)
        return rounds

    # The status line's CPU time counts as the producer's, so it is rarely drawn.
    rows = _rows(run_with_status(on_cluster(spec, measure_all), refreshes_per_s=1))
    table = plain_table("options", "CPU us/record", "codec us", "ratio", "entries", "slow path")
    for row in rows:
        times = [f"{row[name]:.2f}" for name in ("cpu_us", "codec_us", "ratio")]
        table.add_row(row["options"], *times, str(row["entries"]), str(row["entries_slow_path"]))
    print_report("producer", options, table, output, rows=rows)
