"""Job in which clients commit conditionally, to keys of their own or to one row."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from contextlib import AsyncExitStack, suppress

import corfu
from corfu.errors import AppendError, ChangedError, UnavailableError
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.transactional.transactions import Transaction

from .base import Counters, JobKind, JobSpec


class CommitJob:
    """Runs `sessions` connections with `inflight` tasks each.

    A task of `JobKind.CONDITIONAL` appends to a stream if its key is unchanged since its
    last record. A task of `JobKind.TRANSACT` increments its row of a table. The counter `conflicts`
    has every ChangedError and every repeated call of a transaction's function. Each task has its
    own key, except with `one_row`, where it has a counter of its commits instead.
    """

    def __init__(self, spec: JobSpec) -> None:
        self._spec = spec
        self._opened = AsyncExitStack()
        self._logs: list[corfu.Log] = []
        self._conflicts = 0
        self._commits: dict[str, int] = {}
        self._next_at = 0.0

    async def open(self) -> None:
        """Connect, and create the stream or table."""
        spec = self._spec
        for _ in range(spec.sessions):
            opening = corfu.connect(spec.cluster, timeout=spec.timeout_s)
            self._logs.append(log := await self._opened.enter_async_context(opening))
            if spec.kind is JobKind.TRANSACT:
                await log.table(spec.stream).create()
            else:
                await log.stream(spec.stream).create()

    def meter(self) -> Meter:
        """Return a meter that counts each commit as a record."""
        return Meter(1, self._spec.size)

    async def work(self, meter: Meter, stop: asyncio.Event) -> None:
        """Commit until `stop` is set."""
        self._next_at = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for log in self._logs * self._spec.inflight:
                group.create_task(self._commit_all(log, meter, stop))

    async def _commit_all(self, log: corfu.Log, meter: Meter, stop: asyncio.Event) -> None:
        spec, key, data = self._spec, secrets.token_bytes(8), os.urandom(self._spec.size)
        stream, table = log.stream(spec.stream), log.table(spec.stream)
        seen, calls = int(await log.tail()), 0
        name = key.hex()
        if spec.one_row:
            key, self._commits[name] = b"row", 0

        async def increment(tx: Transaction) -> None:
            nonlocal calls
            calls += 1
            count = int.from_bytes((await tx.get(table, key, b""))[:8]) + 1
            tx.put(table, key, count.to_bytes(8) + data[8:])

        while not stop.is_set():
            if spec.rate:
                self._next_at += 1 / spec.rate
                await asyncio.sleep(self._next_at - time.monotonic())
            started, calls = time.monotonic_ns(), 0
            try:
                if spec.kind is JobKind.TRANSACT:
                    await log.transact(increment)
                    self._conflicts += calls - 1
                else:
                    seen = (await stream.append(data, key=key, unchanged_since=seen)).offset + 1
                meter.samples.append(time.monotonic_ns() - started)
                if spec.one_row:
                    self._commits[name] += 1
            except ChangedError as error:
                if spec.one_row:
                    meter.error(error)
                self._conflicts += 1
                with suppress(UnavailableError):
                    seen = await log.tail()
            except (AppendError, UnavailableError) as error:
                meter.error(error)

    def counters(self) -> Counters:
        """Return the number of conflicts so far, and the tasks' commits."""
        return {"conflicts": self._conflicts, **self._commits}

    async def close(self) -> None:
        """Close all connections."""
        await self._opened.aclose()
