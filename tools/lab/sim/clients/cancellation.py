"""Cancels the calls of simulated clients, and checks the order of the writes that follow."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.streams import Stream
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.fault.client_processes import ClientProcesses, connect, until_available
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction

RULES = {
    "cancelled-order": "a cancelled or timed-out write never replaces its client's later write",
}

_TABLE, _GUARDED, _PLAIN = "cancelled-rows", "cancelled-versions", "cancelled-events"

_DELAY_S_MIN = 20e-6
"""The earliest cancellation, which comes before the reply to any request."""

_TIMEOUTS_S = (0.0005, 0.01, 30.0, 30.0, 30.0)
"""Choices for the timeout of a write that is cancelled unless it times out first."""

_LOCK_S_MAX, _ROUND_GAP_S = 0.25, 0.2


class Canceller:
    """Cancels calls at random times. It has its own generator, and so changes no other draw."""

    def __init__(self, world: World, name: str, share: float | None = None) -> None:
        """`share` is the fraction of the calls to cancel, by default `call_cancel_share`."""
        self._world = world
        self._name = name
        self._share = world.options.call_cancel_share if share is None else share
        self._rng = generator(f"cancelled-{name}", world.seed)

    async def run(
        self, call: Awaitable[object], delay_s_min: float = _DELAY_S_MIN, delay_s_max: float = 0.1
    ) -> bool:
        """Await a call, and return False if it was cancelled. The delay is log-uniform."""
        delay_s = None
        if self._rng.random() < self._share:
            delay_s = math.exp(self._rng.uniform(math.log(delay_s_min), math.log(delay_s_max)))
        cancellation = asyncio.timeout(delay_s)
        try:
            async with cancellation:
                await call
        except TimeoutError:
            if not cancellation.expired():
                raise
            self._world.count(f"{self._name} cancelled")
            return False
        return True


@dataclass(frozen=True, slots=True)
class _Key:
    """A key of a table or a stream, on one connection."""

    log: LogClient
    stream: str
    name: str

    @property
    def handle(self) -> Table | Stream:
        if self.stream == _TABLE:
            return _table(self.log)
        return self.log.stream(self.stream)

    def writes(self, value: bytes) -> list[Callable[..., Awaitable[object]]]:
        """Return each kind of call that writes a value. All of them accept `timeout`."""
        log, handle, key = self.log, self.handle, self.name
        if not isinstance(handle, Table):
            return [
                partial(handle.append, value, key=key),
                partial(handle.append_many, [handle.record(value, key=key)]),
                partial(log.transact, lambda tx: tx.append(handle, value, key=key)),
            ]

        async def update(tx: Transaction, read_key: str) -> None:
            await tx.get(handle, read_key)
            tx.put(handle, key, value)

        return [
            partial(handle.put, key, value),
            partial(log.transact, lambda tx: tx.put(handle, key, value)),
            partial(log.transact, update, key),
            partial(log.transact, update, "absent"),
        ]

    async def read(self) -> bytes | None:
        """Return the key's last value."""
        if isinstance(handle := self.handle, Table):
            return await handle.get(self.name)
        record = await handle.last(key=self.name, on_lost="skip")
        return None if record is None else record.data

    async def follow(self) -> None:
        """Wait for the key's changes until cancelled."""
        handle = self.handle
        changes = (
            handle.watch(self.name)
            if isinstance(handle, Table)
            else handle.follow(key=self.name, on_lost="skip")
        )
        async with aclosing(changes):
            async for _ in changes:
                pass


class CancellationWorkload:
    """One client cancels writes and then writes the same keys, while another locks the rows."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("cancellation", world.seed)
        self._writes = Canceller(world, "writes", 1.0)
        self._reads = Canceller(world, "reads", 1.0)
        self._clients = ClientProcesses(world, "canceller")
        self._acknowledged: list[tuple[str, str]] = []
        """The stream and name of each key whose last write was acknowledged."""
        self._is_ending = False

    async def prepare(self) -> None:
        """Create the table and the streams."""
        async with await connect(self._world) as log:
            await until_available(_table(log).create)
            await until_available(partial(guarded_stream, log, _GUARDED))
            await until_available(log.stream(_PLAIN).create)

    def begin(self) -> None:
        """Start the clients."""
        self._clients.start(self._run_client)

    async def end_work(self) -> None:
        """After healing, wait for the calls in progress."""
        self._is_ending = True
        await self._clients.join()

    async def finish(self) -> None:
        """After `end_work`, check all keys again, because a write may arrive much later."""
        async with await connect(self._world) as log:
            for stream, name in self._acknowledged:
                await until_available(partial(_check, _Key(log, stream, name)))

    async def _run_client(self) -> None:
        rng, world = self._rng, self._world
        ordered = rng.random() < 0.3
        streams = (_TABLE, _TABLE, _TABLE, _GUARDED, _PLAIN)
        names = map(str, itertools.count())
        async with await connect(world, ordered=ordered) as log, await connect(world) as other:
            while not self._is_ending:
                key = _Key(log, rng.choice(streams), next(names))
                if key.stream == _TABLE and rng.random() < 0.7:
                    is_locked = asyncio.Event()
                    locking = asyncio.create_task(self._lock_row(other, key, is_locked))
                    await is_locked.wait()
                    await asyncio.gather(locking, self._write_and_check(key))
                else:
                    await self._write_and_check(key)
                await asyncio.sleep(rng.uniform(0, 2 * _ROUND_GAP_S))

    async def _lock_row(self, other: LogClient, key: _Key, is_locked: asyncio.Event) -> None:
        """Run a slow transaction that has a conflict on a row, so that its retry locks the row."""

        async def hold(tx: Transaction) -> None:
            if await tx.get(_table(other), key.name) is None and not is_locked.is_set():
                await _table(key.log).put(key.name, b"first")
            elif not is_locked.is_set():
                is_locked.set()
                await asyncio.sleep(self._rng.uniform(0, _LOCK_S_MAX))
            tx.put(_table(other), "locked", key.name)

        try:
            with suppress(AppendError, UnavailableError):
                await other.transact(hold)
        finally:
            is_locked.set()

    async def _write_and_check(self, key: _Key) -> None:
        rng, writes = self._rng, key.writes(b"cancelled")
        if isinstance(table := key.handle, Table):
            writes.append(partial(table.delete, key.name))
        for write in rng.choices(writes, k=rng.randint(1, 3)):
            with suppress(AppendError, UnavailableError):
                await self._writes.run(write(timeout=rng.choice(_TIMEOUTS_S)))
        with suppress(AppendError, UnavailableError):
            await rng.choice(key.writes(b"last"))()
            self._acknowledged.append((key.stream, key.name))
            # Concurrent reads share requests, and cancelling one must not affect the other.
            await asyncio.gather(self._cancel_read(key), until_available(partial(_check, key)))

    async def _cancel_read(self, key: _Key) -> None:
        calls = key.read, key.read, key.follow, key.handle.create, key.log.tail, key.log.streams
        with suppress(UnavailableError):
            await self._reads.run(self._rng.choice(calls)(), delay_s_max=0.005)


def _table(log: LogClient) -> Table:
    return log.table(_TABLE, on_lost="skip")


async def _check(key: _Key) -> None:
    if (value := await key.read()) != b"last":
        raise RuleBroken(
            f"cancelled-order: the last write was replaced: key {key.name} of {key.stream} "
            f"is {value!r}"
        )
