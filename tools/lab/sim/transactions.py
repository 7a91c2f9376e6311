"""Simulated clients that run transactions and process records exactly once, and their checker.

Every transaction also appends what it has read and written to an audit stream, in the same entry.
Replaying that stream in log order must reproduce all reads, and end with the tables' rows.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct, field, msgpack

from corfu import conditions
from corfu.client.log_client import LogClient
from corfu.errors import AppendError, AppendUnknownError, NotAppendedError, UnavailableError
from corfu.stream_records import StreamRecord
from corfu.streams import Stream
from corfu.tables import Table
from corfu.transactions import Transaction

from .invariants import RuleBroken

if TYPE_CHECKING:
    from .loop import ProcessTasks
    from .world import World

RULES = ("serializable", "strict", "once", "outcome", "table")
"""The prefixes of the violations that the checker reports."""

_TABLES = ("left", "right")
_AUDIT, _INPUTS, _GROUP = "audit", "inputs", "processors"
_KEYS = 4
_MEMBERS = 2
_TIMEOUT_S = 3.0

_Row = tuple[str, bytes]
_State = dict[_Row, bytes]


class _Effects(Struct):
    """What one call of a transaction's function has read and written, and whose call it was."""

    name: str
    reads: dict[_Row, bytes | None] = field(default_factory=dict)
    whole: dict[str, list[tuple[bytes, bytes]]] = field(default_factory=dict)
    writes: dict[_Row, bytes | None] = field(default_factory=dict)

    def fits(self, state: _State) -> bool:
        """Return True if the reads are those of this state."""
        return all(state.get(row) == value for row, value in self.reads.items()) and all(
            rows == _rows_of(state, table) for table, rows in self.whole.items()
        )


def _table(log: LogClient, name: str) -> Table:
    """Return a table. Only an offset whose value no client has seen can be lost in these runs."""
    return log.table(name, on_lost="skip")


def _rows_of(state: _State, table: str) -> list[tuple[bytes, bytes]]:
    return sorted((key, value) for (own, key), value in state.items() if own == table)


@contextmanager
def narrow_hashes(bits: int) -> Iterator[None]:
    """Use hashes of this width in all conditions."""
    before, conditions.HASH_MASK = conditions.HASH_MASK, 2**bits - 1
    try:
        yield
    finally:
        conditions.HASH_MASK = before


class TransactionWorkload:
    """Runs the transactional clients of a simulation. Does nothing without any."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"transactions-{world.seed}")  # noqa: S311
        self._numbers = itertools.count()
        self._committed: list[str] = []
        """The acknowledged transactions, in the order of their acknowledgements."""
        self._refused: set[str] = set()
        self._begun_after: dict[str, int] = {}
        """For each transaction, how many were acknowledged when it began."""
        self._read_only: list[_Effects] = []
        self._is_ending = False
        self._clients: list[asyncio.Task[None]] = []
        self._members: dict[ProcessTasks, None] = {}

    async def begin(self) -> None:
        """Create the streams, and start the clients."""
        options = self._world.options
        if not options.transactors:
            return
        log = self._world.client()[0]
        await self._open(log)
        await log.close()
        self._clients = [self._start(self._transact()) for _ in range(options.transactors)]
        self._clients.append(self._start(self._disturb_members()))
        for _ in range(_MEMBERS):
            self._start_member()

    async def finish(self) -> None:
        """After healing, stop the clients, process all inputs, and check the log."""
        if not self._clients:
            return
        self._is_ending = True
        await asyncio.gather(*self._clients)
        log = self._world.client()[0]
        await self._open(log)
        async with log:
            while True:
                with suppress(UnavailableError):
                    if await self._check(log):
                        break
                self._world.check()
                await asyncio.sleep(0.5)
        for process in self._members:
            process.kill()

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._world.fail(error)

        task = asyncio.create_task(work, name="transactions")
        task.add_done_callback(report)
        return task

    async def _open(self, log: LogClient) -> None:
        """Open a client that knows all streams, however long that takes."""
        while True:
            with suppress(UnavailableError):
                await log.open(timeout=5)
                break
        handles: list[Table | Stream] = [
            *map(log.table, _TABLES),
            *map(log.stream, (_AUDIT, _INPUTS)),
        ]
        for handle in handles:
            while True:
                with suppress(UnavailableError):
                    await handle.create(timeout=5)
                    break

    # Clients.

    async def _act(self, tx: Transaction, log: LogClient, name: str, writes: bool) -> _Effects:
        """Read and write random rows."""
        rng, effects = self._rng, _Effects(name)

        def any_row() -> _Row:
            return rng.choice(_TABLES), b"k%d" % rng.randrange(_KEYS)

        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            table, key = row = any_row()
            if rng.random() < 0.15:
                effects.whole[table] = await tx.items(_table(log, table))
            else:
                effects.reads[row] = await tx.get(_table(log, table), key)
            if rng.random() < 0.3:
                await asyncio.sleep(rng.expovariate(100))
        for _ in range(rng.choice((0, 1, 1, 2)) if writes else 0):
            table, key = row = any_row()
            effects.writes[row] = value = None if rng.random() < 0.2 else name.encode()
            if value is None:
                tx.delete(_table(log, table), key)
            else:
                tx.put(_table(log, table), key, value)
        if writes:
            tx.append(_AUDIT, msgpack.encode(effects))
        return effects

    async def _transact(self) -> None:
        log, rng = self._world.client(ordered=self._rng.random() < 0.3)[0], self._rng
        await self._open(log)
        async with log:
            while not self._is_ending:
                await asyncio.sleep(rng.expovariate(1 / self._world.options.transact_gap_s))
                name, choice = f"t{next(self._numbers)}", rng.random()
                if choice < 0.2:
                    with suppress(AppendError, UnavailableError):
                        key = f"k{rng.randrange(_KEYS)}"
                        await log.stream(_INPUTS).append(b"", key=key, timeout=_TIMEOUT_S)
                    continue
                self._begun_after[name], writes = len(self._committed), choice < 0.8
                try:
                    effects = await log.transact(self._act, log, name, writes, timeout=_TIMEOUT_S)
                except (NotAppendedError, UnavailableError):
                    self._refused.add(name)
                except AppendUnknownError:
                    self._world.count("transactions of unknown outcome")
                else:
                    if writes:
                        self._committed.append(name)
                    else:
                        self._read_only.append(effects)

    def _start_member(self) -> None:
        log, _, process = self._world.client()
        self._members[process] = None
        process.run(self._start, self._process(log))

    async def _process(self, log: LogClient) -> None:
        async def handle(tx: Transaction, record: StreamRecord) -> None:
            await self._act(tx, log, f"input {record.position}", True)

        await self._open(log)
        while True:
            with suppress(UnavailableError):
                async with log.group(_GROUP, streams=[_INPUTS], on_lost="skip") as member:
                    await member.process(handle)

    async def _disturb_members(self) -> None:
        """Kill members, and pause them for longer than their leases."""
        rng = self._rng
        while not self._is_ending:
            await asyncio.sleep(rng.expovariate(2))
            process = rng.choice(list(self._members))
            if rng.random() < 0.5:
                process.kill()
                del self._members[process]
                self._start_member()
            else:
                process.pause()
                await asyncio.sleep(rng.uniform(0, 2 * self._world.options.member_dead_s))
                process.resume()

    # The checker.

    async def _check(self, log: LogClient) -> bool:
        """Return False if an input has no output yet. Raise RuleBroken for any violation."""
        inputs = {
            f"input {each.position}" async for each in log.stream(_INPUTS).scan(on_lost="skip")
        }
        decode = partial(msgpack.decode, type=_Effects)
        audit = [decode(each.data or b"") async for each in log.stream(_AUDIT).scan(on_lost="skip")]
        counts = Counter(each.name for each in audit)
        if repeated := [name for name, count in counts.items() if count > 1]:
            raise RuleBroken(f"once: {repeated[0]} was committed {counts[repeated[0]]} times")
        if wrong := sorted(self._refused & counts.keys() | set(self._committed) - counts.keys()):
            raise RuleBroken(f"outcome: {wrong[0]} was reported with the wrong outcome")
        states = _replay(audit)
        self._check_real_time(audit, states)
        if not inputs <= counts.keys():
            return False
        for table in _TABLES:
            if await _table(log, table).items() != _rows_of(states[-1], table):
                raise RuleBroken(f"table: the rows of {table} are not those of the replay")
        for _ in audit:
            self._world.count("transactions")
        return True

    def _check_real_time(self, audit: list[_Effects], states: list[_State]) -> None:
        """Check that each transaction follows all that were acknowledged before it began."""
        after = {each.name: number for number, each in enumerate(audit, 1)}
        earliest = list(
            itertools.accumulate(map(after.__getitem__, self._committed), max, initial=0)
        )
        for name, count in self._begun_after.items():
            if after.get(name, len(states)) <= earliest[count]:
                raise RuleBroken(f"strict: {name} is ordered before an acknowledged transaction")
        for effects in self._read_only:
            if not any(map(effects.fits, states[earliest[self._begun_after[effects.name]] :])):
                raise RuleBroken(f"strict: {effects.name} has read no state that was current")


def _replay(audit: list[_Effects]) -> list[_State]:
    """Return the state before the first transaction, and after each."""
    states: list[_State] = [{}]
    for effects in audit:
        if not effects.fits(states[-1]):
            raise RuleBroken(f"serializable: {effects.name} was committed after its reads changed")
        merged = states[-1] | effects.writes
        states.append({row: value for row, value in merged.items() if value is not None})
    return states
