"""`corfu bench group`: consumer group throughput, and delays when members join or are killed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import click

import corfu
from corfu.tools.cli.common.failure import STATUS_HELP, CommandError, Status
from corfu.tools.cli.common.options import number_option, option, output_option
from corfu.tools.lab.bench.goals import Figures
from corfu.tools.lab.bench.options import parse_names, target_options
from corfu.tools.lab.bench.report import figure_table, on_cluster, print_report, run_with_status
from corfu.tools.lab.bench.target import ClusterSpec, Target, temporary_folder
from corfu.tools.lab.children import Child, run_module

CASES = ("speed", "grow", "kill")
KEYS = 1000
RECORD_BYTES = 100

_DELIVERY = struct.Struct("<Qd")
"""Entry that a worker writes to its file per record: record number and delivery time."""

_SETTLE_S = 3.0
_TIMEOUT_S = 40.0

EPILOG = f"""\
\b
Cases:
  speed   records/s of one member that consumes a backlog with an empty handler
  grow    4 workers are running, and 4 more join at once
  kill    one of 16 workers is killed

\b
Examples:
  corfu bench group
  corfu bench group --case grow --parallel 32 --work-ms 5 -o json

Each worker is a process. A record's wait runs from the acknowledgement of its append to its first
delivery. The exit status is 1 if a record was never delivered, was delivered out of order for its
key, or was delivered twice although its worker was alive. With --cluster, the streams and groups
named bench-... are not removed.

{STATUS_HELP}"""


class Delivery(NamedTuple):
    """One delivery of a record to a worker. The record's key is `number % KEYS`."""

    at: float
    number: int
    worker: int


def count_faults(deliveries: Iterable[Delivery], count: int, killed: int | None) -> Figures:
    """Count the records, out of `count`, that were missing, out of order or duplicated.

    A redelivery is not a duplicate if the previous delivery went to the worker `killed`.
    """
    last_worker: dict[int, int] = {}
    newest: dict[int, int] = {}
    twice = out_of_order = 0
    for _, number, worker in sorted(deliveries):
        if number in last_worker:
            twice += last_worker[number] != killed
        else:
            out_of_order += number < newest.get(number % KEYS, 0)
            newest[number % KEYS] = number
        last_worker[number] = worker
    return {"missing": count - len(last_worker), "out_of_order": out_of_order, "twice": twice}


@dataclass(slots=True)
class GroupTrial:
    """A stream, a consumer group of the same name, and the group's worker processes."""

    stream: corfu.Stream
    folder: Path
    stack: contextlib.AsyncExitStack
    """Kills the workers when it closes."""
    workers: list[Child] = field(default_factory=list)
    acknowledged: list[float] = field(default_factory=list)
    """Time at which each record's append was acknowledged, indexed by record number."""
    producing: bool = True

    async def start(self, *arguments: object) -> None:
        """Start a worker and wait until it has connected. It joins the group on `join`."""
        path = self.folder / str(len(self.workers))
        running = run_module(__name__, self.stream.name, path, *arguments)
        self.workers.append(await self.stack.enter_async_context(running))
        await _read_line(self.workers[-1])

    async def join(self, which: slice) -> None:
        """Make the selected workers join the group at the same time."""
        for worker in self.workers[which]:
            worker.send_line()
        for worker in self.workers[which]:
            await _read_line(worker)

    async def produce(self, rate: int) -> None:
        """Append `rate` records per second, in one batch every 10 ms."""
        started = time.monotonic()
        while self.producing:
            await asyncio.sleep(0.01)
            due = range(len(self.acknowledged), int((time.monotonic() - started) * rate))[:KEYS]
            await _append(self.stream, due)
            self.acknowledged += [time.monotonic()] * len(due)

    def deliveries(self) -> list[Delivery]:
        """Return the deliveries that the workers have recorded so far."""
        found: list[Delivery] = []
        for worker in range(len(self.workers)):
            entries = (self.folder / str(worker)).read_bytes()
            whole = entries[: len(entries) - len(entries) % _DELIVERY.size]
            found += [Delivery(at, number, worker) for number, at in _DELIVERY.iter_unpack(whole)]
        return found

    async def wait_for_deliveries(self) -> list[Delivery]:
        """Return the deliveries once every record has been delivered, or after a timeout."""
        until = time.monotonic() + _TIMEOUT_S
        while True:
            await asyncio.sleep(0.5)
            found = self.deliveries()
            whole = len({each.number for each in found}) == len(self.acknowledged)
            if whole or time.monotonic() > until:
                return found


async def _read_line(worker: Child) -> None:
    if not await worker.read_line():
        raise CommandError(f"a worker {await worker.describe_exit()}", Status.LOCAL)


async def _append(stream: corfu.Stream, numbers: range) -> None:
    await stream.append_many(
        [stream.record(n.to_bytes(RECORD_BYTES), key=b"%d" % (n % KEYS)) for n in numbers]
    )


async def _speed(log: corfu.Log, stream: corfu.Stream, count: int) -> Figures:
    start = await log.tail()
    for first in range(0, count, 500):
        await _append(stream, range(first, min(count, first + 500)))

    async def rate(parallel: int | None) -> float:
        member = log.group(f"{stream.name}-{parallel or 0}", streams=[stream.name], start=start)
        left = count

        async def handle(_: corfu.StreamRecord) -> None:
            nonlocal left
            left -= 1
            if not left:
                member.stop()

        async with member:
            started = time.monotonic()
            if parallel is None:
                async for record in member:
                    await handle(record)
            else:
                await member.run(handle, parallel=parallel)
            return round(count / (time.monotonic() - started))

    async def batch_rate() -> float:
        left = count
        async with log.group(f"{stream.name}-b", streams=[stream.name], start=start) as member:
            started = time.monotonic()
            async for batch in member.batches(wait=0):
                for _ in batch:
                    left -= 1
                if not left:
                    member.stop()
            return round(count / (time.monotonic() - started))

    return {
        "loop_records_per_s": await rate(None),
        "batches_records_per_s": await batch_rate(),
        "run_32_records_per_s": await rate(32),
    }


async def _rebalance(trial: GroupTrial, rate: int, *, kill: bool) -> Figures:
    """Kill a worker or add the second half under load, and return delivery delays and faults."""
    half = len(trial.workers) // 2
    await trial.join(slice(None if kill else half))
    await asyncio.sleep(_SETTLE_S)
    producer = asyncio.create_task(trial.produce(rate))
    try:
        await asyncio.sleep(_SETTLE_S)
        changed = time.monotonic()
        if kill:
            trial.workers[half].process.kill()
        else:
            await trial.join(slice(half, None))
        await asyncio.sleep(15 if kill else _SETTLE_S)
        trial.producing = False
        await producer
    finally:
        producer.cancel()
    deliveries = await trial.wait_for_deliveries()
    affected = (half,) if kill else range(half, len(trial.workers))
    moved = {each.number % KEYS for each in deliveries if each.worker in affected}
    waits: dict[str, list[float]] = {"before": [], "moved_keys": [], "other_keys": []}
    for number, at in {each.number: each.at for each in sorted(deliveries, reverse=True)}.items():
        kind = "moved_keys" if number % KEYS in moved else "other_keys"
        waits["before" if at < changed else kind].append(max(0, at - trial.acknowledged[number]))
    stats: Figures = {"records": len(trial.acknowledged), "moved_keys": len(moved)}
    for kind, each in waits.items():
        if each:
            stats[f"{kind}_wait_ms_p99"] = round(1e3 * sorted(each)[len(each) * 99 // 100], 1)
            stats[f"{kind}_wait_ms_max"] = round(1e3 * max(each), 1)
    return stats | count_faults(deliveries, len(trial.acknowledged), half if kill else None)


@click.command(epilog=EPILOG)
@option("--case", type=str, default=",".join(CASES), metavar="LIST", help="Run these cases.")
@number_option("--records", None, 500_000, "Use a backlog of N records in `speed`.")
@number_option(
    "--rate", None, 2000, "Append N records per second in `grow` and `kill`.", minimum=KEYS
)
@number_option("--parallel", 1024, 1, "Let each worker process N records at once.")
@number_option("--work-ms", None, 0, "Spend N milliseconds processing each record.", minimum=0)
@target_options
@output_option
def group(spec: ClusterSpec, case: str, output: str, **options: Any) -> None:
    """Measure consumer group throughput and the delays caused by rebalancing."""
    cases = parse_names("--case", case, CASES)

    async def measure_case(name: str, found: Target) -> Figures:
        found.show_status(name)
        async with contextlib.AsyncExitStack() as stack:
            log = await stack.enter_async_context(corfu.connect(found.cluster, cache_bytes=0))
            stream = log.stream(f"bench-{os.urandom(4).hex()}")
            await stream.create()
            if name == "speed":
                return await _speed(log, stream, options["records"])
            trial = GroupTrial(stream, stack.enter_context(temporary_folder(None)), stack)
            for _ in range(16 if name == "kill" else 8):
                await trial.start(found.cluster, options["parallel"], options["work_ms"])
            return await _rebalance(trial, options["rate"], kill=name == "kill")

    async def measure_all(found: Target) -> dict[str, Figures]:
        return {name: await measure_case(name, found) for name in cases}

    results = run_with_status(on_cluster(spec, measure_all))
    print_report("group", options, figure_table("case", results), output, results=results)
    if any(stats.get(fault) for stats in results.values() for fault in count_faults((), 0, None)):
        sys.exit(Status.NO)


async def _run_worker(name: str, path: str, cluster: str, parallel: str, work_ms: str) -> None:
    """Run a worker process.

    It prints a line once connected, joins the group when the parent sends a line, and prints
    another line once it has joined.
    """
    entries = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)

    async def handle(record: corfu.StreamRecord) -> None:
        os.write(entries, _DELIVERY.pack(int.from_bytes(record.data or b""), time.monotonic()))
        if int(work_ms):
            await asyncio.sleep(int(work_ms) / 1e3)

    async with corfu.connect(cluster) as log:
        click.echo()
        await asyncio.to_thread(sys.stdin.readline)
        async with log.group(name, streams=[name], start=corfu.LATEST) as member:
            click.echo()
            await member.run(handle, parallel=int(parallel))


if __name__ == "__main__":
    asyncio.run(_run_worker(*sys.argv[1:]))
