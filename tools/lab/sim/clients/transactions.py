"""Simulated clients of tables, guarded streams and exactly-once processing, and their checks.

The history checker judges the transactions. The checks here cover what a history does not record.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.formats import conditions
from corfu.sequencer.state import policies
from corfu.stream_records import StreamRecord
from corfu.streams import Stream
from corfu.tools.lab.history.checker import check_transaction_history
from corfu.tools.lab.history.operations import Operation
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import (
    inner_step,
    report_done,
    report_remaining,
    wait_until_finished,
    wait_until_none,
)
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.fault.client_processes import ClientProcesses, connect, until_available
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.recorded_transactions import RecordedTransaction, TransactionRecorder
from corfu.tools.lab.workload.recorder import Recorder
from corfu.transactional.tables import Table
from corfu.transactional.transactions import Transaction

from .cancellation import Canceller
from .expiry import ExpiryWorkload

RULES = {
    "once": "each input has exactly one output",
    "condition": "a conditional append follows the record that its writer has read last",
    "expiry": "a row is not deleted before its table's time limit",
    "watch": "the changes that a watcher gets add up to the table's rows",
}

TABLES = ("left", "right")
AUDIT, INPUTS, OUTPUTS, GUARDED = "audit", "inputs", "outputs", "versions"
GROUP = "processors"
TIMEOUT_S = 3.0

_KEYS = ("k0", "k1", "k2", "k3")
_ABSENT_KEYS = tuple(f"absent{number}" for number in range(14))
_MEMBERS, _CALLS_AFTER_HEALING = 2, 8
_ROW_READER_SHARE = 0.7
_UNCONDITIONAL = b"plain"
_POLL_S, _WATCH_S_MAX = 0.2, 20.0


@contextmanager
def transaction_constants(options: Options) -> Iterator[None]:
    """Set the width of the hashes in conditions, and the time for which tables keep tombstones."""
    before = conditions.HASH_MASK, policies._COMPACTED
    if options.has_tables:
        conditions.HASH_MASK = 2**options.hash_bits - 1
        policies._COMPACTED = replace(policies._COMPACTED, tombstones_s=options.table_tombstones_s)
    try:
        yield
    finally:
        conditions.HASH_MASK, policies._COMPACTED = before


def table_of(log: LogClient, name: str) -> Table:
    """Return a table. Only an offset whose value no client has seen can be lost in these runs."""
    return log.table(name, on_lost="skip")


async def records_of(log: LogClient, *streams: str) -> list[StreamRecord]:
    """Return all records of some streams, in log order."""

    async def scan() -> list[StreamRecord]:
        records = []
        async for record in log.scan(streams=streams, on_lost="skip"):
            records.append(record)
            report_done("records read", len(records))
        return records

    async with inner_step(f"liveness: the streams {', '.join(streams)} cannot be read"):
        return await until_available(scan)


async def wait_for_outputs(
    world: World, log: LogClient, inputs: str, *outputs: str, may_repeat: bool = False
) -> None:
    """Wait until each input has an output with the same data, and check that it has only one."""

    async def unfinished() -> list[str]:
        records = await records_of(log, inputs, *outputs)
        counts = Counter(each.data for each in records if each.stream != inputs)
        for data, count in counts.items():
            if count > 1 and not may_repeat:
                raise RuleBroken(f"once: {data!r} of {inputs} has {count} outputs")
        missing = [each.data for each in records if each.data not in counts]
        return [f"{data!r} of {inputs} has no output" for data in missing]

    await wait_until_finished(world, "once", unfinished)


class TransactionHistory:
    """The recorded transactions that share an audit stream.

    Attributes:
        numbers: Unique numbers, for the names of clients and records.
    """

    def __init__(self, world: World, audit: str) -> None:
        self.operations: list[Operation] = []
        self.numbers = itertools.count()
        self._world = world
        self._audit = audit
        self._recorder = Recorder(lambda: world.loop.now, self.operations.append)

    def recorder(self, log: LogClient) -> TransactionRecorder:
        """Return the recorder of a new client."""
        return TransactionRecorder(log, self._recorder, f"t{next(self.numbers)}", self._audit)

    async def check(self, log: LogClient, names: Sequence[str]) -> list[dict[str, str]]:
        """Check strict serializability after all calls have ended. Return the tables' rows."""
        recorded, tables = self.recorder(log), [table_of(log, name) for name in names]
        rows = await until_available(partial(recorded.read_tables, tables))
        first = self._world.options.first_offset
        for _ in await until_available(partial(recorded.read_commits, first)):
            self._world.count("transactions")
        if violations := check_transaction_history(self.operations):
            raise RuleBroken("; ".join(map(str, violations[:5])))
        return rows


class TransactionWorkload:
    """Runs the transactional clients of a simulation."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("transactions", world.seed)
        self._batch_rng = generator("process-batches", world.seed)
        self._history = TransactionHistory(world, AUDIT)
        self._clients = ClientProcesses(world, "transactor")
        self._members = ClientProcesses(world, "member")
        self._watcher = ClientProcesses(world, "watcher")
        self._expiry = ExpiryWorkload(world)
        self._canceller = Canceller(world, "table calls")
        self._member_canceller = Canceller(world, "members")
        self._watched: dict[str, str] = {}
        self._short_lived: list[str] = []
        self._deleted: list[str] = []
        self._row_readers: set[LogClient] = set()
        self._is_ending = False

    async def prepare(self) -> None:
        """Create the streams and tables."""
        async with await connect(self._world) as log:
            handles: list[Table | Stream] = [
                *map(log.table, TABLES),
                *map(log.stream, (AUDIT, INPUTS, OUTPUTS)),
            ]
            for handle in handles:
                await until_available(handle.create)
            await until_available(partial(guarded_stream, log, GUARDED))

    def begin(self) -> None:
        """Start the clients."""
        options = self._world.options
        for _ in range(options.transactors):
            self._clients.start(self._run_client)
        for _ in range(_MEMBERS):
            self._members.start(self._run_member)
        self._watcher.start(self._watch)
        self._expiry.begin()
        self._clients.begin_faults(1.0, 0.5)
        self._watcher.begin_faults(1.5, 4 * options.table_tombstones_s)
        self._members.begin_faults(0.5, 2 * options.member_dead_s)

    async def end_work(self) -> None:
        """After healing, let the clients make some more calls, and process all inputs."""
        self._clients.heal()
        wanted = len(self._history.operations) + _CALLS_AFTER_HEALING
        while (left := wanted - len(self._history.operations)) > 0:
            report_remaining("calls", left)
            await asyncio.sleep(_POLL_S / 4)
            self._world.check()
        self._is_ending = True
        self._members.heal()
        self._watcher.heal()
        await self._clients.join()
        async with await connect(self._world) as log:
            await wait_for_outputs(self._world, log, INPUTS, OUTPUTS)
        await self._expiry.end_work()

    async def finish(self) -> None:
        """After `end_work`, stop the members and check everything."""
        world = self._world
        self._members.kill()
        async with await connect(world) as log:
            rows = await self._history.check(log, TABLES)
            await wait_for_outputs(world, log, INPUTS, OUTPUTS)
            self._check_conditions(await records_of(log, GUARDED))
        differences = partial(self._watched_differences, rows[0])
        await wait_until_none(world, "watch", differences, _POLL_S, _WATCH_S_MAX)
        self._watcher.kill()

    def _watched_differences(self, rows: dict[str, str]) -> list[str]:
        return [
            f"the changes of {key} add up to {self._watched.get(key)}, not {rows.get(key)}"
            for key in sorted(self._watched.keys() | rows.keys())
            if self._watched.get(key) != rows.get(key)
        ]

    async def _run_client(self) -> None:
        rng, options = self._rng, self._world.options
        while not self._is_ending:
            # A new connection reads with empty caches.
            calls = rng.choice((3, 20, math.inf)) if options.keyed_reads else math.inf
            async with await connect(self._world, ordered=rng.random() < 0.3) as log:
                self._draw_row_reader(log)
                recorded = self._history.recorder(log)
                versions = _VersionWriter(log, rng, options.first_offset)
                while not self._is_ending and (calls := calls - 1) >= 0:
                    with suppress(AppendError, UnavailableError):
                        await self._canceller.run(self._call(log, recorded, versions))
                    await self._pause(options.transact_gap_s)

    def _draw_row_reader(self, log: LogClient) -> None:
        """Decide whether a new connection reads only single rows, and so never loads a table."""
        if self._world.options.keyed_reads and self._rng.random() < _ROW_READER_SHARE:
            self._row_readers.add(log)

    async def _call(
        self, log: LogClient, recorded: TransactionRecorder, versions: _VersionWriter
    ) -> None:
        """Make one random call. Raises AppendError or UnavailableError."""
        rng, options = self._rng, self._world.options
        choice, key = rng.random(), rng.choice(_KEYS)
        if options.archivers and rng.random() < options.transact_gap_s / 2:
            # Compaction may pass the call's tail before the call reads up to it.
            self._clients.pause_caller(options.network.delay_s_min, 1.5)
            if log in self._row_readers:
                await self._transact(recorded, log, writes=False)
            else:
                await recorded.read_tables([table_of(log, name) for name in TABLES])
        elif choice < 0.2:
            await self._append_input(log, key)
        elif choice < 0.35 and log in self._row_readers:
            await versions.append_after_last(self._new_name(), key, self._archive_delay_s(log))
        elif choice < 0.35:
            await versions.append(self._new_name(), key)
        elif choice < 0.4:
            await recorded.get(table_of(log, TABLES[0]), key, timeout=TIMEOUT_S)
        elif choice < 0.55 and options.keyed_reads:
            await self._call_concurrently(recorded, log)
        else:
            await self._transact(recorded, log, writes=choice < 0.85)

    async def _call_concurrently(self, recorded: TransactionRecorder, log: LogClient) -> None:
        """Run overlapping reads and transactions, which share the connection's cache."""
        rng, table = self._rng, table_of(log, self._rng.choice(TABLES))

        async def get(keys: list[str]) -> None:
            await asyncio.sleep(rng.expovariate(1 / self._world.options.network.delay_s_max))
            with suppress(UnavailableError):
                await recorded.get_many(table, keys, timeout=TIMEOUT_S)
                self._world.count("row reads")

        async def transact(writes: bool) -> None:
            with suppress(AppendError, UnavailableError):
                await self._transact(recorded, log, writes)

        keys = *_KEYS, *self._short_lived[:1], *self._deleted[-2:]
        reads = map(get, (rng.choices(keys, k=count) for count in (1, 1, len(keys))))
        await asyncio.gather(*reads, *map(transact, (False, True)))

    async def _transact(self, recorded: TransactionRecorder, log: LogClient, writes: bool) -> None:
        rng, options = self._rng, self._world.options
        cancellation = asyncio.timeout(None)

        async def act(tx: RecordedTransaction) -> None:
            await self._act(tx, log, writes)
            if options.transact_cancel_share and rng.random() < options.transact_cancel_share:
                delay_s = rng.uniform(0, 4 * options.network.delay_s_min)
                cancellation.reschedule(asyncio.get_running_loop().time() + delay_s)

        try:
            async with cancellation:
                await recorded.transact(act, timeout=TIMEOUT_S)
        except TimeoutError:
            if not cancellation.expired():
                raise
            self._world.count("transactions cancelled")

    def _new_name(self) -> bytes:
        return b"r%d" % next(self._history.numbers)

    async def _append_input(self, log: LogClient, key: str) -> None:
        own = None if self._rng.random() < 0.2 else key
        await log.stream(INPUTS).append(self._new_name(), key=own, timeout=TIMEOUT_S)

    async def _pause(self, mean_s: float) -> None:
        """Wait. With an archive, sometimes do so until the client's offset is compacted."""
        rng, options = self._rng, self._world.options
        if options.archivers and rng.random() < mean_s / 2:
            mean_s = 2 * options.table_tombstones_s
        until = self._world.loop.now + rng.expovariate(1 / mean_s)
        while not self._is_ending and (left := until - self._world.loop.now) > 1e-6:  # noqa: ASYNC110
            await asyncio.sleep(min(left, _POLL_S))

    def _archive_delay_s(self, log: LogClient) -> float:
        """Draw a delay after a read by key, in which the archive may pass the read's snapshot."""
        is_eligible = self._world.options.archivers and log in self._row_readers
        return self._rng.choice((0, 0, 1.5)) if is_eligible and not self._is_ending else 0

    async def _act(self, tx: RecordedTransaction, log: LogClient, writes: bool) -> None:
        """Read and write random rows."""
        rng = self._rng
        if log in self._row_readers and rng.random() < 0.1:
            # After so many rows of one table, the client may scan its new records.
            keys = [*_KEYS, *_ABSENT_KEYS, *self._short_lived, *self._deleted[-2:]]
            for key in rng.sample(keys, len(keys)):
                await tx.get(table_of(log, TABLES[0]), key)
        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            table = table_of(log, rng.choice(TABLES))
            reads_all = rng.random() < 0.15 and log not in self._row_readers
            if reads_all:
                await tx.items(table)
            elif rng.random() < 0.25:
                await tx.get_many(table, rng.choices((*_KEYS, *self._deleted[-2:]), k=4))
            else:
                await tx.get(table, rng.choice(_KEYS))
            if rng.random() < 0.3:
                await asyncio.sleep(rng.expovariate(100) + self._archive_delay_s(log))
        for _ in range(rng.choice((1, 1, 2)) if writes else 0):
            value = None if rng.random() < 0.2 else self._new_name().decode()
            tx.put(table_of(log, rng.choice(TABLES)), rng.choice(_KEYS), value)
        if writes and self._world.options.archivers and rng.random() < 0.5:
            # These keys are never written again, so a reader that misses a tombstone stays wrong.
            if len(self._short_lived) > 2:
                self._deleted.append(self._short_lived.pop(0))
                tx.put(table_of(log, TABLES[0]), self._deleted[-1], None)
            self._short_lived.append(key := self._new_name().decode())
            tx.put(table_of(log, TABLES[0]), key, key)

    async def _run_member(self) -> None:
        log = await connect(self._world)
        self._draw_row_reader(log)

        async def handle(tx: RecordedTransaction, record: StreamRecord) -> None:
            tx.tx.append(OUTPUTS, record.data, key=record.key, headers={"of": INPUTS})
            if self._rng.random() < 0.6:
                await self._act(tx, log, self._rng.random() < 0.7)
            elif self._rng.random() < 0.15:
                # The other member may get this record, and then only the done table conflicts.
                self._members.pause_caller(0, 2 * self._world.options.member_dead_s)
                await asyncio.sleep(0.001)

        async def process() -> None:
            async with log.group(GROUP, streams=[INPUTS], on_lost="skip") as member:
                handle_one = self._history.recorder(log).handler(handle)

                async def handle_all(tx: Transaction, records: Sequence[StreamRecord]) -> None:
                    for record in records:
                        await handle_one(tx, record)
                    self._world.count("batches handled")

                if size := self._batch_rng.choice((0, 0, 3, 500)):
                    await member.process_batches(handle_all, size=size)
                else:
                    await member.process(handle_one)

        while not await self._member_canceller.run(until_available(process), 0.001, 2.0):
            self._world.note("member", "is cancelled and joins again")

    async def _watch(self) -> None:
        self._watched.clear()
        log = await connect(self._world)
        table = table_of(log, TABLES[0])
        await until_available(table.create)
        async for change in table.watch(mark_loaded=True):
            if change is None:
                self._world.count("watches loaded")
            elif change.value is None:
                self._watched.pop(change.key.decode(), None)
            else:
                self._watched[change.key.decode()] = change.value.decode()

    def _check_conditions(self, records: list[StreamRecord]) -> None:
        last: dict[bytes | None, bytes] = {}
        for record in records:
            name, previous = (record.data or b"").split(b" after ")
            if previous not in (_UNCONDITIONAL, actual := last.get(record.key, b"")):
                raise RuleBroken(f"condition: {name!r} follows {actual!r}, and not {previous!r}")
            last[record.key] = last[None] = name
            self._world.count("conditional appends")


class _VersionWriter:
    """Appends to the guarded stream. Each record names the previous one of its key, or of all."""

    def __init__(self, log: LogClient, rng: random.Random, first_offset: int) -> None:
        self._log = log
        self._rng = rng
        self._read_until = first_offset
        self._last: dict[bytes | None, bytes] = {}

    async def append(self, name: bytes, key: str) -> None:
        """Append one record. Raises AppendError or UnavailableError."""
        log, rng = self._log, self._rng
        if rng.random() < 0.2:
            data = name + b" after " + _UNCONDITIONAL
            await log.stream(GUARDED).append(data, key=key, timeout=TIMEOUT_S)
            return
        stream, tail = log.stream(GUARDED), await log.tail(timeout=TIMEOUT_S)
        async for record in stream.scan(self._read_until, tail, on_lost="skip"):
            self._last[record.key] = self._last[None] = (record.data or b"").split()[0]
        self._read_until, own = tail, None if rng.random() < 0.3 else key.encode()
        await asyncio.sleep(rng.expovariate(30))
        data = name + b" after " + self._last.get(own, b"")
        await stream.append(data, key=own, unchanged_since=tail, timeout=TIMEOUT_S)

    async def append_after_last(self, name: bytes, key: str, delay_s: float) -> None:
        """Like `append`, but read only the key's last record, however old it is."""
        stream = self._log.stream(GUARDED)
        last = await stream.last(key=key, on_lost="skip", timeout=TIMEOUT_S)
        previous, since = b"", 0
        if last is not None:
            previous, since = (last.data or b"").split()[0], last.position.offset + 1
        await asyncio.sleep(self._rng.expovariate(30) + delay_s)
        data = name + b" after " + previous
        await stream.append(data, key=key, unchanged_since=since, timeout=TIMEOUT_S)
