"""A probe: a process with a prompt producer and one kind of reader, whose latency it measures.

    python -m corfu.tools.lab.bench.neighbours.probe READER ADDRESS STREAM

Each line of stdin has a number of records and a duration. The probe sends the records at random
times, however long each takes, and prints their `Latencies` when all have arrived.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import threading
import time
from collections.abc import Awaitable
from typing import NoReturn

import corfu
from corfu.runtime.program import print_error
from corfu.runtime.serving import new_loop
from corfu.tools.cli.common.options import own_key

from .gateway_probes import GATEWAY_PROBES, Send
from .samples import Samples

_DELIVERY_S_MAX = 60.0


class _NativeProbe:
    """A producer and a reader, each with its own connection."""

    def __init__(self, reader: str, stream: str, samples: Samples) -> None:
        self._reader = reader
        self._stream = stream
        self._samples = samples

    async def open(self, cluster: str, tasks: asyncio.TaskGroup) -> Send:
        producer, consumer = await corfu.connect(cluster), await corfu.connect(cluster)
        handle = producer.table if self._reader == "table" else producer.stream
        await handle(self._stream).create()
        tasks.create_task(_or_exit(self._read(consumer, await consumer.tail())))
        return lambda data: tasks.create_task(_or_exit(self._send(producer, data)))

    async def _send(self, log: corfu.Log, data: bytes) -> None:
        if self._reader == "table":
            await log.transact(_insert, log.table(self._stream), data)
        else:
            await log.stream(self._stream).append(data)
        self._samples.acknowledge(data)

    async def _read(self, log: corfu.Log, start: int) -> None:
        name, deliver = self._stream, self._samples.deliver
        if self._reader == "group":
            async with log.group(name, streams=[name], start=start) as member:
                await member.run(lambda record: deliver(record.data))
        elif self._reader == "queue":
            async with log.queue(name, streams=[name], start=start) as queue:
                async for job in queue:
                    deliver(job.data)
                    job.ack()
        elif self._reader == "table":
            async for change in log.table(name).watch():
                deliver(change.value)
        else:
            source = log if self._reader == "whole-log" else log.stream(name)
            async for record in source.follow(start):
                deliver(record.data)


async def _insert(tx: corfu.Transaction, table: corfu.Table, data: bytes) -> None:
    if await tx.get(table, data[:16]) is None:
        tx.put(table, data[:16], data)


async def _run_turn(send: Send, samples: Samples, count: int, seconds: float) -> None:
    began = time.monotonic()
    for number in range(count):
        # Random times avoid a fixed phase relative to the writer's stalls and the other probes.
        due = began + (number + random.random()) * seconds / count  # noqa: S311
        await asyncio.sleep(due - time.monotonic())
        send(samples.new_record())
    while samples.missing:
        if time.monotonic() > began + seconds + _DELIVERY_S_MAX:
            _exit(TimeoutError(f"{samples.missing} records took over {_DELIVERY_S_MAX:.0f} s"))
        await asyncio.sleep(0.01)
    print(json.dumps(samples.take()), flush=True)  # noqa: T201


async def _serve(tasks: asyncio.TaskGroup, reader: str, address: str, stream: str) -> NoReturn:
    samples = Samples(time.perf_counter)
    if reader in GATEWAY_PROBES:
        key = own_key()
        send = GATEWAY_PROBES[reader](address, stream, key.text() if key else "", samples)
    else:
        send = await _NativeProbe(reader, stream, samples).open(address, tasks)
    while line := await asyncio.to_thread(sys.stdin.readline):
        await _run_turn(send, samples, *json.loads(line))
    os._exit(0)


async def _or_exit(work: Awaitable[None]) -> None:
    try:
        await work
    except Exception as error:  # noqa: BLE001 - the parent reports it
        _exit(error)


def _exit(error: BaseException | None) -> NoReturn:
    """End the process from any thread, with the error as the last line of stderr."""
    print_error(f"{type(error).__name__}: {error}")
    os._exit(1)


async def _main() -> None:
    threading.excepthook = lambda failure: _exit(failure.exc_value)
    async with asyncio.TaskGroup() as tasks:
        await _or_exit(_serve(tasks, *sys.argv[1:]))


if __name__ == "__main__":
    new_loop().run_until_complete(_main())
