"""Random operations of the public API, whose outcomes must not depend on the kind of log.

Offsets differ between logs, so an outcome names records by their data, which is unique, and an
operation names an offset by the number of an earlier append.
"""

import asyncio
import random
import re
from contextlib import aclosing
from typing import NamedTuple

import corfu

STREAMS, TABLES = ("a", "b", "c"), ("t", "u")
GROUPS, PROJECTIONS, QUEUES = ("g", "h"), ("p",), ("q", "r")
KEYS = ("k0", "k1", "k2")
DEAD = "dead"
IDLE_S = 0.5
SETTLE_S = 0.25
"""The pause before an operation, in which a cluster closes the offsets that it has granted."""

PLAIN_APPENDS = ("append", "append_large")

POLICIES = ({}, {"forever": True}, {"until_finished": True}, {"compact": True})


class Operation(NamedTuple):
    """A method of `Session`, the client that calls it, and its arguments."""

    name: str
    client: int
    arguments: tuple
    pauses: bool = True


class Failure(NamedTuple):
    """The type of an error, and its text without numbers."""

    kind: str
    text: str


def operations(seed, count):
    """Return a seed's operations. Each seed has its own mix, so that rare ones meet."""
    rng = random.Random(seed)
    values = (f"v{number}" for number in range(10 * count))

    def stream():
        return rng.choice(STREAMS) if rng.random() < 0.92 else rng.choice((*TABLES, DEAD))

    def table():
        return rng.choice(TABLES) if rng.random() < 0.92 else rng.choice(STREAMS)

    def key():
        return rng.choice(KEYS)

    def record():
        return stream(), next(values), rng.choice((*KEYS, None))

    def inputs(consumer):
        usual = STREAMS[:1] if consumer in ("g", "q") else STREAMS[:2]
        return usual if rng.random() < 0.85 else tuple(rng.sample(STREAMS, rng.randint(1, 2)))

    def consumer(names):
        name = rng.choice(names)
        return name, inputs(name), rng.choice((None, None, None, "latest"))

    def mark():
        return rng.choice((rng.randrange(1000), rng.randrange(1000), "latest"))

    def start():
        return rng.choice((None, rng.randrange(1000)))

    makers = {
        "append": (12, lambda: ([record() for _ in range(rng.choice((1, 1, 3)))],)),
        "append_plain": (1, lambda: (next(values),)),
        "append_large": (0.5, record),
        "append_if": (1, lambda: (*record(), mark())),
        "create": (1, lambda: (stream(),)),
        "streams": (2, tuple),
        "scan": (3, lambda: (stream(), start(), rng.choice((None, None, key())))),
        "scan_log": (1, lambda: (start(),)),
        "last": (1, lambda: (stream(), rng.choice((None, key())))),
        "read": (2, lambda: (rng.randrange(1000),)),
        "put": (2, lambda: (table(), key(), rng.choice((next(values), next(values), None)))),
        "put_all": (1, lambda: (table(), {each: next(values) for each in KEYS})),
        "rows": (2, lambda: (table(), key())),
        "watch": (1, lambda: (table(), key(), next(values))),
        "transact": (2, lambda: (table(), stream(), key(), next(values))),
        "consume": (4, lambda: (*consumer(GROUPS), rng.choice(("raise", "raise", "skip")))),
        "project": (2, lambda: (*consumer(PROJECTIONS), rng.choice(TABLES), rng.choice((0, 3)))),
        "work": (4, lambda: (*consumer(QUEUES), rng.choice(("ack", "ack", "reject", "retry")))),
        "group_lag": (1, lambda: (rng.choice(GROUPS + PROJECTIONS),)),
        "queue_stats": (1, lambda: (rng.choice(QUEUES),)),
        "cancel_job": (1, lambda: (rng.choice(QUEUES), rng.randrange(1000))),
        "replay": (1, lambda: (rng.choice(QUEUES),)),
        "drop_group": (1, lambda: (rng.choice((*GROUPS, *PROJECTIONS, "q.queue")),)),
        "drop_queue": (1, lambda: (rng.choice(QUEUES),)),
        "drop_table": (1, lambda: (table(),)),
        "expire": (0.3, lambda: (table(), key(), next(values))),
        "retain": (1, lambda: (stream(), rng.choice(POLICIES))),
        "trim_stream": (1, lambda: (stream(), mark())),
        "trim_log": (1, lambda: (mark(),)),
        "delete": (1, lambda: (stream(),)),
        "erase": (1, lambda: (stream(), key(), mark())),
        "erase_row": (1, lambda: (table(), key())),
        "purge": (1, lambda: (rng.choice((None, stream())),)),
        "reopen": (1, tuple),
    }
    weights = [weight * rng.choice((0.2, 1, 1, 3)) for weight, _ in makers.values()]
    names = ["append"] * 4 + rng.choices(list(makers), weights, k=count - 4)
    steps = [Operation(name, rng.randrange(2), makers[name][1]()) for name in names]
    return [e._replace(pauses=e.name not in PLAIN_APPENDS or rng.random() < 0.5) for e in steps]


def fields(record):
    return record.stream, record.key, record.data


class Session:
    """Runs operations on a log.

    `open_clients` restarts the log, and returns two new clients, which may be the same.
    """

    def __init__(self, open_clients):
        self._open_clients = open_clients
        self._clients = ()
        self._appended = []
        """The stream and position of each record."""
        self._has_policy = set()
        self._tables = set()
        """The names under which rows may have been written."""

    async def run(self, steps):
        """Return the outcome of each operation."""
        self._clients = await self._open_clients()
        await self.append_plain(self._clients[0], [], "first")
        return [await self._outcome(each) for each in steps]

    async def _outcome(self, step):
        log, seen = self._clients[step.client], []
        if step.pauses:
            await asyncio.sleep(SETTLE_S)
        try:
            result = await getattr(self, step.name)(log, seen, *step.arguments)
        except corfu.CorfuError as error:
            result = Failure(type(error).__name__, re.sub(r"\d+", "N", str(error)))
        if self._has_policy and step.name not in ("scan", "scan_log", "last", "read", "rows"):
            # Otherwise each log would apply the policies at a time of its own.
            await self._clients[0].purge()
        return seen, result

    def _add_records(self, names, positions):
        self._appended += zip(names, positions, strict=True)

    def _record(self, number):
        return self._appended[number % len(self._appended)]

    def _position(self, number):
        return self._record(number)[1]

    def _offset(self, mark):
        if mark is None:
            return corfu.EARLIEST
        return corfu.LATEST if mark == "latest" else self._position(mark).offset + 1

    async def reopen(self, log, seen):
        # A new leader skips offsets. That gap must not follow a record that operations refer to.
        await log.append("last")
        for each in self._clients:
            await each.close()
        self._clients = await self._open_clients()

    # Streams.

    async def append(self, log, seen, records):
        new = [log.stream(name).record(data, key=key) for name, data, key in records]
        self._add_records([each.stream for each in new], await log.append_many(new))

    async def append_plain(self, log, seen, data):
        self._appended.append(("a", await log.append(data)))

    async def append_large(self, log, seen, name, data, key):
        position = await log.stream(name).append(data, key=key, headers={"long": bytes(70_000)})
        self._add_records([name], [position])

    async def append_if(self, log, seen, name, data, key, mark):
        since = await log.tail() if mark == "latest" else self._offset(mark)
        position = await log.stream(name).append(data, key=key, unchanged_since=since)
        self._appended.append((name, position))

    async def create(self, log, seen, name):
        await log.stream(name).create()

    async def streams(self, log, seen):
        return await log.streams()

    async def scan(self, log, seen, name, start, key):
        if name in self._tables:
            # The time at which a table is compacted is unspecified.
            await log.purge()
        async for record in log.stream(name).scan(self._offset(start), key=key):
            seen.append(fields(record))

    async def scan_log(self, log, seen, start):
        await log.purge()
        async for record in log.scan(self._offset(start)):
            seen.append((record.key, record.data))

    async def last(self, log, seen, name, key):
        for count in (0, 3, 1000):
            seen.append([fields(each) for each in await log.stream(name).last(count, key=key)])
        return (record := await log.stream(name).last(key=key)) and fields(record)

    async def read(self, log, seen, number):
        name, position = self._record(number)[0], self._position(number)
        for reader in (log, log.stream(name)):
            try:
                seen.append((await reader.read(position)).data)
            except corfu.CorfuError as error:
                seen.append(type(error).__name__)

    # Tables.

    async def put(self, log, seen, name, key, value):
        await (log.table(name).delete(key) if value is None else log.table(name).put(key, value))
        self._tables.add(name)

    async def put_all(self, log, seen, name, rows):
        await log.table(name).create()
        self._tables.add(name)
        await asyncio.gather(*(log.table(name).put(*row) for row in rows.items()))
        seen += await log.table(name).items()
        # The order of concurrent writes is unspecified, so compaction must remove them.
        for row in rows.items():
            await log.table(name).put(*row)

    async def rows(self, log, seen, name, key):
        table, keys = log.table(name), ["k0", key, "k1", "k2", "missing"]
        values = await table.get(key), await table.get_many(keys)
        return *values, await table.items(), await table.items(key)

    async def watch(self, log, seen, name, key, value):
        """Watch a table and a row, each up to the end of its present rows, and then one change."""
        for prefix in ("", key):
            async with aclosing(log.table(name).watch(prefix, mark_loaded=True)) as changes:
                loaded = {}
                while (change := await anext(changes)) is not None:
                    loaded[change.key] = change.value
                await self.put(log, seen, name, key, value + prefix)
                present = sorted(row for row in loaded.items() if row[1] is not None)
                seen.append((present, tuple(await anext(changes))))

    async def transact(self, log, seen, table, stream, key, value):
        async def change(tx):
            row = (
                await tx.get(log.table(table), key),
                await tx.get_many(log.table(table), ["k0", "k1"]),
            )
            history = await tx.scan(stream, key=key)
            tx.put(log.table(table), key, value)
            tx.append(stream, value, key=key)
            return row, list(map(fields, history))

        result = await log.transact(change)
        self._tables.add(table)
        return result

    # Groups and queues.

    async def consume(self, log, seen, name, streams, start, on_trimmed):
        options = {"start": self._offset(start), "on_trimmed": on_trimmed, "idle_timeout": IDLE_S}
        async with log.group(name, streams=streams, **options) as member:
            async for record in member:
                seen.append(fields(record))

    async def project(self, log, seen, name, streams, start, table, size):
        totals = log.table(table)
        self._tables.add(table)

        async def add(tx, record):
            # With several rows, the order of their records would depend on the size of the batches.
            tx.put(totals, "k0", await tx.get(totals, "k0", b"") + record.data)

        async def add_all(tx, records):
            old, _ = await tx.get_many(totals, ["k0", "missing"], b"")
            tx.put(totals, "k0", old + b"".join([each.data for each in records]))

        options = {"start": self._offset(start), "idle_timeout": IDLE_S}
        async with log.group(name, streams=streams, **options) as member:
            await (member.process_batches(add_all, size=size) if size else member.process(add))
        return await totals.items()

    async def work(self, log, seen, name, streams, start, failure):
        options = {"start": self._offset(start), "dead": DEAD, "idle_timeout": IDLE_S}
        async with log.queue(name, streams=streams, **options) as queue:
            async for job in queue:
                seen.append((job.data, job.deliveries))
                if job.key != b"k0" or failure == "ack":
                    job.ack()
                elif failure == "reject":
                    job.reject("refused")
                else:
                    job.retry(after=86400)

    async def group_lag(self, log, seen, name):
        return await log.group_lag(name)

    async def queue_stats(self, log, seen, name):
        stats = await log.queue_stats(name)
        return stats.waiting, stats.running, stats.delayed, stats.dead

    async def cancel_job(self, log, seen, name, number):
        return await log.cancel_job(name, self._position(number))

    async def replay(self, log, seen, name):
        return await log.replay_dead_letters(name)

    async def drop_group(self, log, seen, name):
        await log.drop_group(name)

    async def drop_queue(self, log, seen, name):
        await log.drop_queue(name)

    # Deletion and erasure.

    async def drop_table(self, log, seen, name):
        await log.table(name).drop()

    async def expire(self, log, seen, name, key, value):
        """Let all rows but one expire. A cluster may notice their age 25 s late."""
        await asyncio.sleep(40)
        await self.put(log, seen, name, key, value)
        await log.table(name).retain(time=30)
        await asyncio.sleep(22)
        await log.table(name).retain()
        return await log.table(name).items()

    async def retain(self, log, seen, name, policy):
        await log.stream(name).retain(**policy)
        is_deleting = "until_finished" in policy or "compact" in policy
        (self._has_policy.add if is_deleting else self._has_policy.discard)(name)

    async def trim_stream(self, log, seen, name, mark):
        await log.stream(name).trim(self._offset(mark))

    async def trim_log(self, log, seen, mark):
        await log.trim(self._offset(mark))

    async def delete(self, log, seen, name):
        await log.stream(name).delete()
        self._has_policy.discard(name)

    async def erase(self, log, seen, name, key, mark):
        await log.stream(name).erase_key(key, before=self._offset(mark))

    async def erase_row(self, log, seen, name, key):
        await log.table(name).erase_key(key)
        self._tables.add(name)

    async def purge(self, log, seen, name):
        await log.purge(name)
