"""A storm of readers: hundreds of clients, in a few processes, that read the log at once.

`corfu bench readers` measures a storm, and `corfu nemesis` injects one as a fault. Run as a module,
this file is one of the reader processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import corfu
from corfu.runtime.portability import raise_open_files_limit
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.children import Child, run_module

KINDS = ("scan", "stream", "group", "follow", "kafka")
"""What each reader does: scan the log, scan `STREAM`, consume it as a member of a group,
follow it, or consume it through a Kafka gateway."""

STREAM = "storm"

_PROCESSES = 3
_GROUP_MEMBERS = 10
_REPLY_S = 120.0
"""How long a reader process may take to connect its clients, or to report."""


@dataclass(frozen=True, slots=True)
class Storm:
    """Reader processes whose clients are connected."""

    processes: list[Child]

    def start(self) -> None:
        """Make all clients begin to read."""
        self._signal()

    async def records(self) -> list[int]:
        """Return how many records each client has read so far.

        Raises:
            CommandError: A reader process failed.
        """
        self._signal()
        return [count for each in self.processes for count in json.loads(await _read_line(each))]

    def _signal(self) -> None:
        for process in self.processes:
            process.send_line()


@contextlib.asynccontextmanager
async def storm(kind: str, readers: int, environment: Mapping[str, str]) -> AsyncIterator[Storm]:
    """Connect `readers` clients of a kind in `KINDS`; kill their processes afterwards.

    Args:
        kind: What each client does.
        readers: The number of clients.
        environment: Variables that name the cluster, its key and its gateways.

    Raises:
        CommandError: A reader process failed.
    """
    async with contextlib.AsyncExitStack() as stack:
        processes = []
        for number in range(min(readers, _PROCESSES)):
            clients = len(range(number, readers, _PROCESSES))
            running = run_module(
                __name__, kind, clients, shows_errors=True, environment=environment
            )
            processes.append(await stack.enter_async_context(running))
        for process in processes:
            await _read_line(process)
        yield Storm(processes)


async def _read_line(process: Child) -> bytes:
    try:
        line = await asyncio.wait_for(process.read_line(), _REPLY_S)
    except TimeoutError:
        raise CommandError(f"a reader process hung for {_REPLY_S:.0f} s", Status.LOCAL) from None
    if not line:
        raise CommandError("a reader process exited unexpectedly", Status.LOCAL)
    return line


# The reader process.


def _serve_parent(started: threading.Event, counts: list[int]) -> None:
    """Start on the first line of input, and report on each further one.

    This runs in a thread, so that a report does not wait for the overloaded event loop.
    """
    os.write(1, b"ready\n")
    for _ in sys.stdin:
        if started.is_set():
            os.write(1, json.dumps(counts).encode() + b"\n")
        started.set()
    os._exit(0)


async def _read(kind: str, log: corfu.Log, counts: list[int], number: int) -> None:
    """Read with one client until the process is killed. Scans start over at their end."""
    while True:
        # The nemesis trims the log and takes servers away.
        with contextlib.suppress(corfu.UnavailableError, corfu.TrimmedError):
            if kind == "group":
                group = f"storm-{os.getpid()}-{number // _GROUP_MEMBERS}"
                async with log.group(group, streams=[STREAM]) as member:
                    async for _ in member:
                        counts[number] += 1
            elif kind == "scan":
                async for batch in log.scan_batches(on_lost="skip"):
                    counts[number] += len(batch)
            else:
                stream = log.stream(STREAM)
                read = stream.follow_batches if kind == "follow" else stream.scan_batches
                async for records in read():
                    counts[number] += len(records)
        await asyncio.sleep(0)


async def _run_clients(kind: str, started: threading.Event, counts: list[int]) -> None:
    logs = [await corfu.connect(cache_bytes=0) for _ in counts]
    threading.Thread(target=_serve_parent, args=(started, counts), daemon=True).start()
    await asyncio.to_thread(started.wait)
    await asyncio.gather(*(_read(kind, log, counts, number) for number, log in enumerate(logs)))


def _run_kafka_consumers(started: threading.Event, counts: list[int]) -> None:
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    settings = {
        "bootstrap.servers": os.environ["KAFKA_BOOTSTRAP_SERVERS"],
        "group.id": "storm",
        "enable.auto.commit": False,
        # The default of 64 MB for each consumer would exhaust the memory.
        "queued.max.messages.kbytes": 2048,
        "fetch.queue.backoff.ms": 10,
    }
    consumers = [Consumer(settings) for _ in counts]
    partitions = consumers[0].list_topics(STREAM, _REPLY_S).topics[STREAM].partitions
    threading.Thread(target=_serve_parent, args=(started, counts), daemon=True).start()
    started.wait()
    for consumer in consumers:
        consumer.assign([TopicPartition(STREAM, each, OFFSET_BEGINNING) for each in partitions])
    while True:
        for number, consumer in enumerate(consumers):
            messages = consumer.consume(1000, 0.001)
            counts[number] += sum(message.error() is None for message in messages)


def _main(kind: str, clients: int) -> None:
    raise_open_files_limit()
    started, counts = threading.Event(), [0] * clients
    if kind == "kafka":
        _run_kafka_consumers(started, counts)
    else:
        asyncio.run(_run_clients(kind, started, counts))


if __name__ == "__main__":
    _main(sys.argv[1], int(sys.argv[2]))
