"""The workloads and goals of `corfu bench pulsar`, for a gateway and for Apache Pulsar.

The client is `pulsar-client`, which blocks, so each workload runs in a thread. On few cores that
client limits the rates of both servers, so the servers' CPU time is reported too.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

from corfu.formats.labels import SLOTS, slot_of

from .goals import Figures, Goal, percentile_figures
from .peers.base import PeerError
from .peers.pulsar import start_pulsar
from .stats.usage import cpu_s
from .target import Target

T = TypeVar("T")

GOALS = (
    *(
        Goal(work, "times_pulsar", 1, is_minimum=True)
        for work in ("produce_1kb", "produce_100b", "consume_1kb", "consume_100b")
    ),
    Goal("send", "p50_times_pulsar", 1),
    Goal("failover", "longest_pause_s", 10),
)

_BLOCK = 1000
"""The number of messages between two checks for Ctrl-C."""
_TIMEOUT_MS = 60_000
_TOPIC_NUMBERS = itertools.count()


@dataclass(frozen=True, slots=True)
class PulsarSizes:
    """The options of `corfu bench pulsar`."""

    records: int
    sends: int
    rounds: int
    warm_up: int


class PulsarServer(NamedTuple):
    """A running server: its service URL, and the ids of its processes by role."""

    name: str
    url: str
    pids: dict[str, list[int]]


class _InterruptedError(Exception):
    """The benchmark is ending, so a workload's thread stops."""


class PulsarClient:
    """A client of one server. Its methods block."""

    def __init__(self, server: PulsarServer, stopping: threading.Event) -> None:
        # Imported late because it is optional, and `corfu bench --help` loads this module.
        import pulsar

        self.server = server
        self._stopping = stopping
        self._earliest = pulsar.InitialPosition.Earliest
        self._earliest_id = pulsar.MessageId.earliest
        # Its default logger writes to stdout, where the report goes.
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)
        self._client = pulsar.Client(server.url, logger=logger)

    def close(self) -> None:
        """Close the connections, without waiting for the server."""
        self._client.shutdown()

    def check_running(self) -> None:
        """Raise an exception if the benchmark is ending."""
        if self._stopping.is_set():
            raise _InterruptedError

    def open_topic(self, *, batching: bool, topic: str = "") -> tuple[Any, Callable[[], Any]]:
        """Create a topic with a subscription. Return a producer, and a function that subscribes."""
        topic = topic or f"bench-{next(_TOPIC_NUMBERS)}"
        subscribe = partial(self._client.subscribe, topic, "bench", initial_position=self._earliest)
        # Pulsar discards the messages of a topic without subscriptions.
        subscribe().close()
        producer = self._client.create_producer(
            topic,
            batching_enabled=batching,
            block_if_queue_full=True,
            max_pending_messages=10_000,
            send_timeout_millis=_TIMEOUT_MS,
        )
        return producer, subscribe

    def count_messages(self, topic: str) -> int:
        """Read a topic from its start, and return the number of messages."""
        reader, count = self._client.create_reader(topic, self._earliest_id), 0
        while reader.has_message_available():
            reader.read_next(_TIMEOUT_MS)
            count += 1
        reader.close()
        return count

    @contextlib.contextmanager
    def measuring(self, count: int, unit: str) -> Iterator[Figures]:
        """Yield figures, which then get the rate and the CPU time per unit of work by role."""
        figures: Figures = {}
        began, before = time.perf_counter(), self._cpu_s()
        yield figures
        figures[f"{unit}s_s"] = count / (time.perf_counter() - began)
        for role, used_s in self._cpu_s().items():
            figures[f"{role}_cpu_us"] = 1e6 * (used_s - before[role]) / count

    def _cpu_s(self) -> dict[str, float]:
        pids = self.server.pids | {"client": [os.getpid()]}
        return {role: sum(cpu_s(pid) or 0.0 for pid in own) for role, own in pids.items()}


def measure_throughput(client: PulsarClient, sizes: PulsarSizes, size: int) -> dict[str, Figures]:
    """Send messages in batches. Then receive and acknowledge each, in an Exclusive subscription."""
    producer, subscribe = client.open_topic(batching=True)
    payload, blocks = os.urandom(size), max(sizes.records // _BLOCK, 1)
    count = blocks * _BLOCK
    with client.measuring(count, "record") as produced:
        for _ in range(blocks):
            client.check_running()
            for _ in range(_BLOCK):
                producer.send_async(payload, None)
        producer.flush()
    producer.close()
    # The sends have no callback, which would halve the rate. A failed one makes `receive` time out.
    with client.measuring(count, "record") as consumed:
        consumer = subscribe()
        for _ in range(blocks):
            client.check_running()
            for _ in range(_BLOCK):
                consumer.acknowledge(consumer.receive(_TIMEOUT_MS))
    consumer.close()
    suffix = "1kb" if size == 1000 else f"{size}b"
    return {f"produce_{suffix}": produced, f"consume_{suffix}": consumed}


def measure_send(client: PulsarClient, sizes: PulsarSizes) -> dict[str, Figures]:
    """Time `send` with 1 KB, one call after another, without batching."""
    producer, payload, seconds = client.open_topic(batching=False)[0], os.urandom(1000), []
    with client.measuring(sizes.sends, "send") as figures:
        for _ in range(sizes.sends):
            client.check_running()
            began = time.perf_counter()
            producer.send(payload)
            seconds.append(time.perf_counter() - began)
    producer.close()
    return {"send": percentile_figures(seconds) | figures}


Workload = Callable[[PulsarClient, PulsarSizes], dict[str, Figures]]

COMPARED: dict[str, Workload] = {
    "1kb": partial(measure_throughput, size=1000),
    "100b": partial(measure_throughput, size=100),
    "send": measure_send,
}
"""The workloads that run on both servers."""


def warm_up(client: PulsarClient, seconds: float) -> None:
    """Repeat small runs of the workloads, so that the JVM compiles the code that they use."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        for workload in COMPARED.values():
            workload(client, PulsarSizes(30_000, 2000, 1, 0))


async def in_thread(server: PulsarServer, work: Callable[[PulsarClient], T]) -> T:
    """Run a workload with a new client. Raises PeerError if the client reports an error."""
    import pulsar

    stopping = threading.Event()

    def run() -> T:
        with contextlib.closing(PulsarClient(server, stopping)) as client:
            return work(client)

    try:
        return await asyncio.to_thread(run)
    except pulsar.PulsarException as error:
        raise PeerError(f"the client of {server.name} has failed: {error}") from error
    finally:
        stopping.set()


async def measure_failover(running: Target, first: PulsarServer) -> Figures:
    """Kill one of two gateways, and return the longest pause of a send with its receive."""
    second = await running.start_gateway("pulsar")
    both = first._replace(url=f"{first.url},{second.program.address}")
    # The first and the last hash slot have different owners.
    topics = [_topic_in_slot(slot) for slot in (0, SLOTS - 1)]
    killed, started = threading.Event(), threading.Semaphore(0)
    await asyncio.sleep(3)
    exchange = partial(_longest_pause_s, started=started, killed=killed)
    pauses = asyncio.gather(*(in_thread(both, partial(exchange, topic=t)) for t in topics))
    try:
        for _ in topics:
            await asyncio.to_thread(started.acquire, timeout=_TIMEOUT_MS / 1000)
        await second.kill()
        killed.set()
        return {"longest_pause_s": max(await pauses)}
    finally:
        pauses.cancel()


def _topic_in_slot(slot: int) -> str:
    names = (f"failover-{n}" for n in itertools.count())
    return next(name for name in names if slot_of(name.encode()) == slot)


def _longest_pause_s(
    client: PulsarClient, topic: str, started: threading.Semaphore, killed: threading.Event
) -> float:
    try:
        producer, subscribe = client.open_topic(batching=False, topic=topic)
        consumer = subscribe()
    finally:
        started.release()
    longest_s, rounds_after_kill = 0.0, 0
    for number in itertools.count():
        client.check_running()
        rounds_after_kill += killed.is_set()
        began, payload = time.perf_counter(), b"%d" % number
        producer.send(payload)
        # Messages whose acknowledgement was not stored are delivered again first.
        while (message := consumer.receive(_TIMEOUT_MS)).data() != payload:
            consumer.acknowledge(message)
        consumer.acknowledge(message)
        longest_s = max(longest_s, time.perf_counter() - began)
        if rounds_after_kill > 100:
            break
    return longest_s


@contextlib.asynccontextmanager
async def pulsar_servers(
    running: Target, command: list[str] | None
) -> AsyncIterator[list[PulsarServer]]:
    """Run a gateway, and Apache Pulsar if its command is given."""
    async with contextlib.AsyncExitStack() as stack:
        await running.start_gateway("pulsar")
        local = running.temporary
        roles = {"server": "pulsar", "sequencers": "sequencer", "units": "storage"}
        pids = {
            name: [each.pid for each in local.processes if each.program.role == role]
            for name, role in roles.items()
        }
        servers = [PulsarServer("gateway", local.pulsar, pids)]
        if command is not None:
            running.show_status("starting Pulsar")
            url, pid = await start_pulsar(command, local.folder / "pulsar", stack)
            servers.append(PulsarServer("pulsar", url, {"server": [pid]}))
        yield servers
