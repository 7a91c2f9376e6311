"""The data, the small reads and the consumers' starts of `corfu bench index`."""

from __future__ import annotations

import os
import secrets
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial

from corfu.client.log_client import LogClient
from corfu.formats.labels import NewRecord
from corfu.stream_records import StreamRecord
from corfu.transactional.transactions import Transaction

from .archive_target import TIMEOUT_S, ArchiveTarget
from .goals import MB, require_count

RECORDS = 10
"""The records of each quiet stream and of each key, which are spread over the whole log."""

_BULK_RECORD_BYTES, _BATCH_RECORDS = 50_000, 100
_BULK, _ORDERS, _USERS = "bench.bulk", "bench.orders", "bench.users"


@dataclass(frozen=True, slots=True)
class IndexSizes:
    """The options of `corfu bench index`. The first three are those of the smaller log."""

    megabytes: int
    keys: int
    rows: int
    factor: int
    samples: int


def quiet_stream(sample: int) -> str:
    """Return the name of the stream that a sample reads."""
    return f"bench.quiet-{sample}"


class SharedLog:
    """A log with a bulk stream, a keyed stream, a table, and a quiet stream for each sample.

    Each sample reads another stream, key or row, so that it does not find its records cached.
    """

    def __init__(self, cluster: ArchiveTarget, sizes: IndexSizes, factor: int) -> None:
        self.cluster = cluster
        self._samples = sizes.samples
        self._keys, self._rows = factor * sizes.keys, factor * sizes.rows
        self._bulk_records = int(factor * sizes.megabytes * MB) // _BULK_RECORD_BYTES

    async def fill(self) -> None:
        """Append all data, in `RECORDS` rounds."""
        log, count = self.cluster.log, self._bulk_records // RECORDS
        bulk = log.stream(_BULK).record(os.urandom(_BULK_RECORD_BYTES), key="k")
        for round_ in range(RECORDS):
            for sample in range(self._samples):
                await log.stream(quiet_stream(sample)).append(b"x", key="k")
            rows = range(round_, self._rows, RECORDS)
            for start in range(0, len(rows), _BATCH_RECORDS):
                await log.transact(partial(self._put, rows[start : start + _BATCH_RECORDS]))
            # One call at a time gives both logs entries of the same size.
            for records in self._orders():
                await log.append_many(records)
            await self.cluster.append([[bulk]] * count, count)

    async def _put(self, rows: range, tx: Transaction) -> None:
        table = self.cluster.log.table(_USERS)
        for row in rows:
            tx.put(table, f"user-{row}", b"%200d" % row)

    def _orders(self) -> Iterator[list[NewRecord]]:
        record, keys = self.cluster.log.stream(_ORDERS).record, range(self._keys)
        for start in keys[::_BATCH_RECORDS]:
            batch = keys[start : start + _BATCH_RECORDS]
            yield [record(b"%200d" % key, key=f"order-{key}") for key in batch]

    async def read_quiet(self, log: LogClient, sample: int) -> None:
        """Scan a quiet stream."""
        found = [each async for each in log.stream(quiet_stream(sample)).scan()]
        require_count(len(found), RECORDS, "records of a quiet stream")

    async def read_key(self, log: LogClient, sample: int) -> None:
        """Scan one key of the keyed stream."""
        key = f"order-{sample * self._keys // self._samples}"
        found = [each async for each in log.stream(_ORDERS).scan(key=key)]
        require_count(len(found), RECORDS, "records of a key")

    async def read_row(self, log: LogClient, sample: int) -> None:
        """Get one row. Consecutive samples get rows of different ages."""
        row = (sample * self._rows // self._samples // RECORDS * RECORDS + sample) % self._rows
        value = await log.table(_USERS).get(f"user-{row}")
        require_count(int(value == b"%200d" % row), 1, "rows with the stored value")

    async def start_group(self, log: LogClient, sample: int) -> None:
        """Join a new group on a quiet stream, count its lag, and read its records."""
        name, streams, count = _new_name(), [quiet_stream(sample)], 0
        async with log.group(name, streams=streams, idle_timeout=TIMEOUT_S) as member:
            require_count(await log.group_lag(name), RECORDS, "records of lag")
            async for _ in member:
                if (count := count + 1) == RECORDS:
                    member.stop()
        require_count(count, RECORDS, "records in a group")

    async def start_process(self, log: LogClient, sample: int) -> None:
        """Process a quiet stream exactly once in a new group."""
        streams, seen = [quiet_stream(sample)], set()

        async def handle(_tx: Transaction, record: StreamRecord) -> None:
            seen.add(record.position)
            if len(seen) == RECORDS:
                member.stop()

        async with log.group(_new_name(), streams=streams, idle_timeout=TIMEOUT_S) as member:
            await member.process(handle)
        require_count(len(seen), RECORDS, "processed records")

    async def start_queue(self, log: LogClient, sample: int) -> None:
        """Join a new queue on a quiet stream, count its backlog, and finish its jobs."""
        name, streams, count = _new_name(), [quiet_stream(sample)], 0
        async with log.queue(name, streams=streams, idle_timeout=TIMEOUT_S) as queue:
            await log.queue_stats(name)
            async for job in queue:
                job.ack()
                if (count := count + 1) == RECORDS:
                    queue.stop()
        require_count(count, RECORDS, "jobs")


def _new_name() -> str:
    return f"bench-{secrets.token_hex(8)}"


FirstCall = Callable[[SharedLog, LogClient, int], Awaitable[None]]

READS: dict[str, FirstCall] = {
    "quiet": SharedLog.read_quiet,
    "key": SharedLog.read_key,
    "row": SharedLog.read_row,
}
STARTS: dict[str, FirstCall] = {
    "group": SharedLog.start_group,
    "process": SharedLog.start_process,
    "queue": SharedLog.start_queue,
}
