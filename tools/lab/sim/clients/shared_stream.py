"""Simulated plain, Kafka and conditional writers that share one stream.

`StreamHistory` checks the stream's records, and the history checker judges the transactions' rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, TrimmedError, UnavailableError
from corfu.formats.batches import make_batch
from corfu.formats.conditions import Condition, RowHashes
from corfu.formats.labels import HEADERS_BYTES_MAX, encode_new_headers
from corfu.stream_records import StreamRecord
from corfu.tools.lab.sim.checks.availability import without_stalls
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import report_remaining
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.fault.client_processes import (
    ClientProcesses,
    connect,
    connect_without_token_streams,
    repeat_on_error,
    start_task,
    until_available,
)
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.recorded_log import observed
from corfu.tools.lab.workload.recorded_transactions import RecordedTransaction
from corfu.transactional.stream_conditions import check_stream, checked_condition, open_stream
from corfu.transactional.transaction_reads import UNCONTENDED_COMMITS_MIN
from corfu.transactional.transactions import Transaction
from corfu.types import Offset

from .cancellation import Canceller
from .shared_stream_history import Scan, StreamHistory
from .transactions import TIMEOUT_S, TransactionHistory, records_of, table_of

if TYPE_CHECKING:
    from corfu.tools.lab.sim.gateway.kafka import SimulatedGateways

STREAM, _JOBS, _TABLE, _AUDIT = "entities", "entity-jobs", "entity-rows", "entity-audit"

_OTHER_STREAMS = ("unrelated1", "unrelated2")

_KEYS = (b"a", b"a", b"a", b"b", b"b", b"c", None)

_PAUSE_S = 0.01
"""The mean time between a read and its commit, and between the calls of a round."""

_LARGE_SHARE = 0.02
"""Fraction of the conditional and submitted records whose header needs a large append."""

_WRITES_AFTER_HEALING, _LEASE_S = 20, 0.4

_STARVATION_S = 1.5
"""A writer starves if its call takes this long beside busy writers of the other kind.

Backoffs and pauses last for a time, in which a fast network allows any number of other calls.
"""

_Call = Callable[[LogClient, bytes | None], Awaitable[None]]
_BoundCall = Callable[[], Awaitable[None]]


class SharedStreamWorkload:
    """Runs the writers. They call in rounds, so that few calls cause many races."""

    def __init__(self, world: World, gateways: SimulatedGateways | None) -> None:
        self._world = world
        self._rng = generator("shared-stream", world.seed)
        self._history = StreamHistory()
        self._rows = TransactionHistory(world, _AUDIT)
        self._clients = ClientProcesses(world, "writer")
        self._canceller = Canceller(world, "stream calls")
        self._gateways = gateways
        self._producer = None if gateways is None else gateways.client("entities")
        self._gap_s = world.options.shared_stream_gap_s
        self._is_ending = False
        self._pauses_before_commit = True

    async def prepare(self) -> None:
        """Create the streams, and check that no writer starves."""
        options = self._world.options
        async with await connect(self._world) as log:
            if options.shared_stream_guarded:
                await until_available(partial(guarded_stream, log, STREAM))
            shared = log.stream(STREAM)
            streams = map(log.stream, (_JOBS, _AUDIT, *_OTHER_STREAMS))
            for create in (shared.create, log.table(_TABLE).create, *(e.create for e in streams)):
                await until_available(create)
        if options.starvation_check:
            with without_stalls(self._world):
                try:
                    await asyncio.wait_for(self._check_starvation(), options.settle_s)
                except TimeoutError:
                    raise RuleBroken("starvation: no writer succeeds without faults") from None

    def begin(self) -> None:
        """Start the writers."""
        options = self._world.options
        plain: list[_Call] = [self._append, self._submit, self._append_without_hashes]
        plain.append(self._append_large)
        conditional: list[_Call] = [self._append_if_unchanged, self._transact]
        for _ in range(options.conditional_writers):
            self._clients.start(partial(self._run, [*conditional * 3, self._read, self._overlap]))
        self._clients.start(partial(self._run, plain))
        if options.unnamed_tokens:
            self._clients.start(partial(self._run, plain, is_old=True))
        if self._gateways is not None:
            self._gateways.launch("entities", lambda _: self._repeat(self._produce))
        self._clients.begin_faults(1.0, 0.5)

    async def end_work(self) -> None:
        """After healing, let the writers make some more calls, and one of each kind succeed."""
        self._clients.heal()
        wanted, self._gap_s = len(self._history.acknowledged) + _WRITES_AFTER_HEALING, 4 * _PAUSE_S
        while (left := wanted - len(self._history.acknowledged)) > 0:
            report_remaining("writes", left)
            await asyncio.sleep(self._gap_s)
            self._world.check()
        self._is_ending = True
        await self._clients.join()
        async with await connect(self._world) as log:
            for call in (self._append, self._transact, self._append_if_unchanged):
                await _until_appended(partial(call, log, _KEYS[0]))

    async def finish(self) -> None:
        """After `end_work`, check everything."""
        async with await connect(self._world) as log:
            found = await records_of(log, STREAM, _JOBS)
            records, jobs = ([e for e in found if e.stream == name] for name in (STREAM, _JOBS))
            self._history.check(records, jobs)
            await self._rows.check(log, [_TABLE])
        for record in records:
            self._world.count(f"shared stream: {self._history.writes[record.data].kind}")
        options = self._world.options
        # The checks of backups and of Kafka's topics do not expect this deletion.
        # A late archive may still be off.
        has_archive = options.archivers and not options.archive_late
        if has_archive and not (
            options.backup_gap_s or (options.kafka_clients and options.gateways)
        ):
            await self._check_trimmed_history(self._rng.choice(records))

    async def _check_trimmed_history(self, last: StreamRecord) -> None:
        async with await connect(self._world) as log:
            # A stream is kept forever once a transaction has read its whole history.
            end = last.position.offset + 1
            await until_available(partial(log.stream(STREAM).trim, end, force=True))
            with suppress(TrimmedError):
                await until_available(partial(log.transact, self._scan, [last.key]))
                raise RuleBroken(f"key-history: a transaction missed the trim of {last.data!r}")

    async def _connect(self, *, is_old: bool = False) -> LogClient:
        ordered = self._rng.random() < 0.3
        if is_old:
            return await connect_without_token_streams(self._world, ordered=ordered)
        return await connect(self._world, ordered=ordered)

    async def _run(self, calls: Sequence[_Call], *, is_old: bool = False) -> None:
        async with await self._connect(is_old=is_old) as log:
            await self._repeat(partial(self._call, calls, log))

    async def _call(self, calls: Sequence[_Call], log: LogClient, key: bytes | None) -> None:
        # A client that has had no conflicts reads below an unconfirmed tail.
        for _ in range(UNCONTENDED_COMMITS_MIN if self._rng.random() < 0.3 else 0):
            log.internals.histories.on_attempt(is_uncontended=True)
        await self._canceller.run(self._rng.choice(calls)(log, key))

    async def _repeat(self, call: Callable[[bytes | None], Awaitable[None]]) -> None:
        while not self._is_ending:
            await self._pause()
            # Writers skip some rounds, or one's token would always hide a missing check of another.
            if self._rng.random() < 0.7:
                with suppress(AppendError, UnavailableError):
                    await call(self._rng.choice(_KEYS))
            await asyncio.sleep(self._gap_s - self._world.loop.now % self._gap_s)

    async def _pause(self) -> None:
        await asyncio.sleep(self._rng.expovariate(1 / _PAUSE_S))

    async def _pause_before_commit(self) -> None:
        """Wait, and sometimes for so long that a failover or the archive passes the snapshot."""
        if not self._pauses_before_commit:
            return
        if self._rng.random() < 0.05:
            self._clients.pause_caller(0, self._rng.uniform(0, 1.5))
        await self._pause()

    def _headers(self) -> dict[str, bytes]:
        is_large = self._rng.random() < _LARGE_SHARE
        return {"padding": bytes(HEADERS_BYTES_MAX)} if is_large else {}

    # Plain writers. Every call may raise AppendError or UnavailableError.

    async def _append(self, log: LogClient, key: bytes | None) -> None:
        with self._history.call(write := self._history.new_write("append")):
            await log.stream(STREAM).append(write.name, key=key, timeout=TIMEOUT_S)

    async def _submit(self, log: LogClient, key: bytes | None) -> None:
        """Submit records that are too long to share a small entry, but share a token request."""

        async def submit(key: bytes | None) -> None:
            headers = self._headers() or {"padding": bytes(600)}
            with self._history.call(write := self._history.new_write("submit")):
                stream = log.stream(STREAM)
                await observed(
                    stream.submit(write.name, key=key, headers=headers, timeout=TIMEOUT_S)
                )

        await _concurrently(submit(self._rng.choice(_KEYS)), submit(key))
        # With further streams, the leader reaches its limit of marks.
        others = [log.stream(name).record(b"") for name in _OTHER_STREAMS]
        await log.append_many(others, timeout=TIMEOUT_S)

    async def _append_large(self, log: LogClient, key: bytes | None) -> None:
        await log.directory.stream_ids([STREAM], log.internals.deadline(TIMEOUT_S), create=True)
        with self._history.call(write := self._history.new_write("large")):
            record, now_us = log.stream(STREAM).record(write.name, key=key), log.internals.wall_us()
            names = log.directory
            labels = encode_new_headers([record], names.known, names.placements, 0, now_us)
            await log.append_large([write.name], labels, now_us, timeout=TIMEOUT_S)

    async def _append_without_hashes(self, log: LogClient, key: bytes | None) -> None:
        """Commit as a transaction of an earlier release does, with hashes only for its tables."""
        backend, deadline = log.internals.backend, log.internals.deadline(TIMEOUT_S)
        await backend.stream_ids([STREAM], deadline, create=True)
        table = await backend.find_guarded(_TABLE, deadline)
        assert table is not None
        with self._history.call(write := self._history.new_write("unhashed")):
            record = log.stream(STREAM).record(write.name, key=key)
            await backend.append_if((record,), Condition.always({table.id: [b"old"]}), deadline)

    async def _produce(self, key: bytes | None) -> None:
        # Imported here, because only the runs with gateways need the `kafka` extra.
        from corfu.tools.lab.sim.gateway.kafka_clients import PARTITIONS, RetriableError

        assert self._producer is not None
        try:
            with self._history.call(write := self._history.new_write("kafka")):
                batch = make_batch([(key, write.name, (), int(1000 * self._world.loop.now))])
                await self._producer.produce(STREAM, self._rng.choice(PARTITIONS), [batch])
        except RetriableError:
            raise UnavailableError("no gateway has acknowledged the batch") from None

    # Conditional writers.

    async def _append_if_unchanged(self, log: LogClient, key: bytes | None) -> None:
        rng, stream, write = self._rng, log.stream(STREAM), self._history.new_write("conditional")
        if rng.random() < 0.3:
            last = await stream.last(key=key, on_lost="skip", timeout=TIMEOUT_S)
            since = self._world.options.first_offset if last is None else last.position.offset + 1
        else:
            since = await log.tail(timeout=TIMEOUT_S)
        await self._pause_before_commit()
        write.unchanged_since, write.has_job = since, rng.random() < 0.4
        record = stream.record(write.name, key=key, headers=self._headers())

        def commit(tx: Transaction) -> None:
            tx.append(STREAM, write.name, key=key, unchanged_since=since)
            tx.append(_JOBS, write.name)

        with self._history.call(write):
            if not write.has_job:
                await stream.append_many([record], unchanged_since=since, timeout=TIMEOUT_S)
            elif rng.random() < 0.5:
                await log.transact(commit, timeout=TIMEOUT_S)
            else:
                records = [log.stream(_JOBS).record(write.name, key=write.name), record]
                await log.append_many(records, unchanged_since=since, timeout=TIMEOUT_S)

    async def _transact(self, log: LogClient, key: bytes | None) -> None:
        """Read some keys' records, and commit an event of the first, with a row or a job."""
        rng, table, row, headers = self._rng, table_of(log, _TABLE), repr(key), self._headers()
        keys = rng.choice(([key], [key], [key], [key, rng.choice(_KEYS)], []))
        has_row, has_job = rng.random() < 0.4, rng.random() < 0.6

        async def act(tx: RecordedTransaction) -> None:
            attempts.append(write := self._history.new_write("transaction"))
            write.scans, write.has_job = await self._scan(tx.tx, keys), has_job
            if has_row:
                await tx.get(table, row)
                tx.put(table, row, write.name.decode())
            tx.tx.append(STREAM, write.name, key=key, headers=headers)
            if has_job:
                tx.tx.append(_JOBS, write.name)

        with self._history.call() as attempts:
            await self._rows.recorder(log).transact(act, timeout=TIMEOUT_S)

    async def _read(self, log: LogClient, key: bytes | None) -> None:
        earlier, keys = len(self._history.acknowledged), [key, self._rng.choice(_KEYS)]
        scans = await log.transact(self._scan, keys, timeout=TIMEOUT_S)
        self._history.snapshots.append((earlier, scans))

    async def _scan(self, tx: Transaction, keys: Sequence[bytes | None]) -> list[Scan]:
        scans, first = [], self._world.options.first_offset
        for key in keys:
            start = first if first or self._rng.random() < 0.3 else None
            records = await tx.scan(STREAM, key=key, start=start, on_lost="skip")
            scans.append(Scan(key, first, [each.data for each in records]))
            await self._pause_before_commit()
        return scans

    async def _overlap(self, log: LogClient, key: bytes | None) -> None:
        """Make plain and conditional calls on one connection, which share its locks and caches."""
        calls = self._transact, self._append, self._transact
        await _concurrently(*(call(log, key) for call in calls))

    # Starvation.

    async def _check_starvation(self) -> None:
        async with AsyncExitStack() as stack:
            one, two, three = [
                await stack.enter_async_context(await self._connect(is_old=is_old))
                for is_old in (False, False, self._world.options.unnamed_tokens)
            ]
            plain: list[_BoundCall] = [partial(self._append, log, b"busy") for log in (one, three)]
            plain += [partial(self._produce, b"busy")] * (self._producer is not None)
            commands: list[_BoundCall] = [
                partial(self._transact, log, b"busy") for log in (one, two)
            ]
            unrelated: _BoundCall = partial(self._append_if_unchanged, two, b"unwritten")
            # A connection's first calls may wait for older servers that ignore a request.
            for call in (*commands, unrelated, *plain):
                await _until_appended(call)
            # On a fast network, the busy writers would make many calls while a function sleeps.
            self._pauses_before_commit = False
            await self._race("a conditional writer", [*commands, unrelated], plain)
            self._pauses_before_commit = True
            await self._race("a plain writer", plain, commands * 2)
            released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            await self._race("a plain writer", plain, [partial(_lock_stream, two, released)])
            released.set_result(None)

    async def _race(
        self, who: str, calls: Sequence[_BoundCall], busy: Sequence[_BoundCall]
    ) -> None:
        """Check that each of `calls` succeeds while the `busy` ones are repeated without a gap."""
        is_busy, is_done = asyncio.Event(), asyncio.Event()
        deadline = self._world.loop.now + _STARVATION_S

        async def repeat(call: _BoundCall) -> None:
            while self._world.loop.now < deadline:
                await _until_appended(call)
                is_busy.set()
                if is_done.is_set():
                    return
            raise RuleBroken(f"starvation: {who} has waited for {_STARVATION_S} s")

        tasks = [start_task(self._world, repeat(each), "busy writer") for each in busy]
        await is_busy.wait()
        waiting = asyncio.gather(*map(_until_appended, calls))
        waiting.add_done_callback(lambda _: is_done.set())
        await asyncio.gather(waiting, *tasks)


async def _lock_stream(log: LogClient, released: asyncio.Future[None]) -> None:
    """Take a further lock that reads the stream, like a transaction whose function hangs."""
    backend = log.internals.backend
    stream = await open_stream(backend, STREAM, log.internals.deadline(TIMEOUT_S), is_read=True)
    check_log = partial(check_stream, log.internals, stream, None)
    condition = checked_condition(Offset(0), {stream.id: None}, {}, check_log, [stream])
    backend.lock_rows(RowHashes.decode(condition.reads, condition.hashes), _LEASE_S, released)
    # The pause of the next lock overlaps with this one's.
    await asyncio.sleep(_LEASE_S / 10)


async def _until_appended(call: _BoundCall) -> None:
    await repeat_on_error(call, AppendError, UnavailableError, pause_s=_PAUSE_S)


async def _concurrently(*calls: Awaitable[None]) -> None:
    """Wait for all calls. Their expected errors are already in the history."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if result is not None and not isinstance(result, AppendError | UnavailableError):
            raise result
