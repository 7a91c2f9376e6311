"""The records that the workloads of `corfu bench calls` read.

- `EVENTS` is a stream with the given number of records, of which each key has `PER_KEY`.
- `USERS` is a table with as many rows. Kafka producers cannot write it.
- `QUIET` is a stream with `COUNT` records.

They are written in turns, so that the records of a key and of `QUIET` are spread over the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial

from msgspec import Struct

import corfu

from .peers.base import TIMEOUT_S, PeerError

EVENTS, USERS, QUIET = "events", "users", "quiet"

COUNT, PER_KEY = 100, 10
"""Number of records or rows that a call with a plural result returns, and that a key has."""

VALUE = b"v" * 100

_PER_CALL = 500

_Record = tuple[str, str]
"""A stream and a key."""


class DataSet(Struct, frozen=True):
    """A filled log: a cluster's addresses or an embedded log's folder, and its middle record."""

    address: str
    records: int
    position: corfu.Position
    time: float


def user_key(number: int) -> str:
    """Return a key. Each `COUNT` consecutive ones differ only in their last two digits."""
    return f"user-{number:09}"


async def fill(log: corfu.Log, address: str, records: int, gateway: str | None) -> DataSet:
    """Write all records, through a Kafka gateway if one is given. Raises PeerError."""
    assert records % COUNT == 0
    for name in (EVENTS, QUIET):
        await log.stream(name).create()
    write = partial(_append, log) if gateway is None else _KafkaWriter(gateway).write
    for numbers, written in _batches(records):
        await asyncio.gather(write(written), log.transact(_put, log.table(USERS), numbers))
    middle = [record async for record in log.stream(QUIET).scan()][COUNT // 2]
    return DataSet(address, records, middle.position, middle.time)


def _batches(records: int) -> Iterator[tuple[range, list[_Record]]]:
    """Yield the numbers of some rows, and the records to write at the same time."""
    per_turn = records // COUNT
    for turn in range(COUNT):
        numbers = range(turn * per_turn, (turn + 1) * per_turn)
        for first in range(0, per_turn, _PER_CALL):
            some = numbers[first : first + _PER_CALL]
            events = [(EVENTS, user_key(each % (records // PER_KEY))) for each in some]
            yield some, events if first else [*events, (QUIET, user_key(turn))]


def _put(tx: corfu.Transaction, table: corfu.Table, numbers: range) -> None:
    for number in numbers:
        tx.put(table, user_key(number), VALUE)


async def _append(log: corfu.Log, records: Sequence[_Record]) -> None:
    await log.append_many([log.stream(name).record(VALUE, key=key) for name, key in records])


class _KafkaWriter:
    def __init__(self, gateway: str) -> None:
        from confluent_kafka import Producer

        self._errors: list[object] = []
        self._producer = Producer(
            {
                "bootstrap.servers": gateway,
                "enable.idempotence": True,
                "delivery.report.only.error": True,
                "on_delivery": lambda error, _message: self._errors.append(error),
                "log_level": 0,
            }
        )

    async def write(self, records: Sequence[_Record]) -> None:
        for topic, key in records:
            self._producer.produce(topic, VALUE, key)
        if await asyncio.to_thread(self._producer.flush, TIMEOUT_S) or self._errors:
            raise PeerError(f"the gateway has not stored all records: {self._errors[:1]}")
