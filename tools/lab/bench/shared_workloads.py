"""The workloads of `corfu bench shared`. Each prepares a system, and returns its measurement."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from corfu.tools.lab.children import run_module

from . import shared_slow_writer
from .goals import MB, Figures, Goal, median_figures, percentile_figures, require_count
from .index_workloads import RECORDS
from .peers.base import TIMEOUT_S, PeerError
from .shared_clients import Client, System
from .target import StatusCallback

SLOW_WRITERS, FOLLOWERS, CONNECTIONS = 4, 50, 32

_DATA = bytes(200)
_BULK_RECORD_BYTES = 50_000
_READS_PER_ROUND = 7
_WARM_UP, _END = b"warm-up", b"end"


@dataclass(frozen=True, slots=True)
class SharedSizes:
    """The options of `corfu bench shared`."""

    megabytes: int
    keys: int
    rows: int
    rounds: int
    seconds: float


_Measurement = Callable[[], Awaitable[float]]
_NumberedCall = Callable[[Client, int], Awaitable[None]]


async def _neighbours(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_stream("slow")
    await client.create_stream("prompt")

    async def measure() -> float:
        arguments = shared_slow_writer.__name__, system.name, system.addresses, "slow"
        async with AsyncExitStack() as stack:
            writers = [
                await stack.enter_async_context(run_module(*arguments)) for _ in range(SLOW_WRITERS)
            ]
            for writer in writers:
                await writer.read_line()
            figures = await _deliveries(system, "prompt", 1, 200, sizes.seconds)
            for writer in writers:
                if writer.process.returncode is not None:
                    raise PeerError(f"a slow writer {await writer.describe_exit()}")
        return figures["p99_us"]

    return measure


async def _fanout(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_stream("fanout")

    async def measure() -> float:
        return (await _deliveries(system, "fanout", FOLLOWERS, 25, sizes.seconds))["p50_us"]

    return measure


async def _writers(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_stream("serial")
    return partial(_rate, system, sizes.seconds, lambda own, _: own.append("serial", "key", _DATA))


async def _updates(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_table("counts")
    await _fill(CONNECTIONS, lambda n: client.put("counts", str(n), b"0"))
    return partial(_rate, system, sizes.seconds, lambda own, n: own.increment("counts", str(n)))


async def _row(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_table("rows")
    await _fill(sizes.rows, lambda n: client.put("rows", str(n), _DATA))

    async def read(own: Client, sample: int) -> None:
        value = await own.get("rows", str(sample * sizes.rows // _READS_PER_ROUND))
        require_count(int(value == _DATA), 1, "rows with the stored value")

    return partial(_first_call_us, system, read)


async def _key(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_stream("keyed")
    await _fill(RECORDS * sizes.keys, lambda n: client.append("keyed", str(n % sizes.keys), _DATA))

    async def read(own: Client, sample: int) -> None:
        count = await own.count("keyed", str(sample * sizes.keys // _READS_PER_ROUND))
        require_count(count, RECORDS, "records of a key")

    return partial(_first_call_us, system, read)


async def _quiet(system: System, client: Client, sizes: SharedSizes) -> _Measurement:
    await client.create_stream("quiet")
    await client.create_stream("bulk")
    data = os.urandom(_BULK_RECORD_BYTES)
    count = int(sizes.megabytes * MB) // len(data) // RECORDS
    for _ in range(RECORDS):
        await client.append("quiet", "key", _DATA)
        await _fill(count, lambda _: client.append("bulk", "key", data))

    async def read(own: Client, _sample: int) -> None:
        require_count(await own.count("quiet", None), RECORDS, "records of a quiet stream")

    return partial(_first_call_us, system, read)


class _Workload(NamedTuple):
    prepare: Callable[[System, Client, SharedSizes], Awaitable[_Measurement]]
    figure: str
    goal_ratio: float


WORKLOADS = {
    "neighbours": _Workload(_neighbours, "p99_us", 1.5),
    "fanout": _Workload(_fanout, "p50_us", 1),
    "writers": _Workload(_writers, "per_s", 2),
    "updates": _Workload(_updates, "per_s", 1),
    "row": _Workload(_row, "p50_us", 2),
    "key": _Workload(_key, "p50_us", 0.25),
    "quiet": _Workload(_quiet, "p50_us", 2),
}
GOALS = tuple(
    Goal(name, "ratio", each.goal_ratio, is_minimum=each.figure == "per_s")
    for name, each in WORKLOADS.items()
)


async def compare(
    work: str, systems: Sequence[System], sizes: SharedSizes, show_status: StatusCallback
) -> Figures:
    """Measure a workload on two systems alternately. Return their medians, and the median ratio."""
    workload, measurements, rounds = WORKLOADS[work], {}, []
    for system in systems:
        show_status(f"{work}: preparing {system.name}")
        async with system.connect() as client:
            name = f"{system.name}_{workload.figure}"
            measurements[name] = await workload.prepare(system, client, sizes)
    # Otherwise the kernel would write the prepared data back during the rounds.
    await asyncio.to_thread(os.sync)
    for number in range(sizes.rounds):
        show_status(f"{work}: round {number + 1} of {sizes.rounds}")
        try:
            async with asyncio.timeout(2 * (sizes.seconds + TIMEOUT_S)):
                figures = {name: await measure() for name, measure in measurements.items()}
        except TimeoutError as error:
            raise PeerError(f"{work}: a round timed out") from error
        first, second = figures.values()
        rounds.append(figures | {"ratio": first / second})
    return median_figures(rounds)


async def _fill(count: int, write: Callable[[int], Awaitable[None]]) -> None:
    for start in range(0, count, CONNECTIONS):
        await asyncio.gather(*map(write, range(start, min(start + CONNECTIONS, count))))


@asynccontextmanager
async def _connections(system: System, count: int) -> AsyncIterator[list[Client]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(system.connect()) for _ in range(count)]


async def _first_call_us(system: System, call: _NumberedCall) -> float:
    """Return the median duration of the first call of a new connection."""
    durations = []
    for sample in range(_READS_PER_ROUND):
        async with system.connect() as client:
            began = time.perf_counter()
            await call(client, sample)
            durations.append(time.perf_counter() - began)
    return 1e6 * statistics.median(durations)


async def _rate(system: System, seconds: float, call: _NumberedCall) -> float:
    """Return the calls per second of many connections, each with one call in flight."""
    calls = 0

    async def repeat(client: Client, number: int) -> None:
        nonlocal calls
        while True:
            await call(client, number)
            calls += 1
            if time.perf_counter() - began > seconds:
                return

    async with _connections(system, CONNECTIONS) as clients:
        began = time.perf_counter()
        await asyncio.gather(*map(repeat, clients, range(CONNECTIONS)))
        return calls / (time.perf_counter() - began)


async def _deliveries(
    system: System, stream: str, followers: int, rate: int, seconds: float
) -> Figures:
    """Return percentiles of the time from an append until each follower has the record."""
    count, delays, ready = max(2, int(rate * seconds)), list[float](), set[Client]()

    async def follow(client: Client) -> None:
        async with aclosing(client.follow(stream)) as records:
            async for data in records:
                if data == _WARM_UP:
                    ready.add(client)
                elif data == _END:
                    return
                else:
                    delays.append(time.perf_counter() - float(data))

    async def write(client: Client) -> None:
        while len(ready) < followers:
            await client.append(stream, "key", _WARM_UP)
            await asyncio.sleep(1 / rate)
        for _ in range(count):
            await client.append(stream, "key", b"%f" % time.perf_counter())
            await asyncio.sleep(1 / rate)
        await client.append(stream, "key", _END)

    async with _connections(system, 1 + followers) as clients:
        await asyncio.gather(write(clients[0]), *map(follow, clients[1:]))
    require_count(len(delays), count * followers, "deliveries")
    return percentile_figures(delays)
