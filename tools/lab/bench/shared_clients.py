"""The calls that `corfu bench shared` makes, for this log and for NATS JetStream."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import corfu
from corfu.client.log_client import LogClient
from corfu.transactional.transactions import Transaction

from .peers.base import PeerError
from .peers.nats import SERVERS, connect_jetstream

if TYPE_CHECKING:
    from nats.js import JetStreamContext
    from nats.js.kv import KeyValue


class Client(Protocol):
    """One connection."""

    async def create_stream(self, stream: str) -> None:
        """Create a stream with three copies."""

    async def append(self, stream: str, key: str, data: bytes) -> None:
        """Append a record, and wait for its acknowledgement."""

    def follow(self, stream: str) -> AsyncGenerator[bytes]:
        """Yield the new records of a stream."""

    async def count(self, stream: str, key: str | None) -> int:
        """Read the records of a stream, or of one key, and return their number."""

    async def create_table(self, table: str) -> None:
        """Create a table with three copies."""

    async def put(self, table: str, key: str, value: bytes) -> None:
        """Write a row."""

    async def get(self, table: str, key: str) -> bytes | None:
        """Read a row."""

    async def increment(self, table: str, key: str) -> None:
        """Read a row, and add one to it on the condition that it is unchanged."""


@dataclass(frozen=True, slots=True)
class System:
    """Running servers: `corfu` or `nats`, and the addresses that clients use."""

    name: str
    addresses: str

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        """Open a new connection."""
        if self.name == "corfu":
            async with corfu.connect(self.addresses) as log:
                yield _CorfuClient(log)
            return
        import nats.errors

        try:
            async with connect_jetstream(self.addresses.split(",")) as jetstream:
                yield _NatsClient(jetstream)
        except nats.errors.Error as error:
            raise PeerError(str(error)) from error


class _CorfuClient:
    def __init__(self, log: LogClient) -> None:
        self._log = log

    async def create_stream(self, stream: str) -> None:
        await self._log.stream(stream).create()

    async def append(self, stream: str, key: str, data: bytes) -> None:
        await self._log.stream(stream).append(data, key=key)

    async def follow(self, stream: str) -> AsyncGenerator[bytes]:
        async with aclosing(self._log.stream(stream).follow()) as records:
            async for record in records:
                yield record.data or b""

    async def count(self, stream: str, key: str | None) -> int:
        return len([record async for record in self._log.stream(stream).scan(key=key)])

    async def create_table(self, table: str) -> None:
        """Do nothing, because the first write creates a table."""

    async def put(self, table: str, key: str, value: bytes) -> None:
        await self._log.table(table).put(key, value)

    async def get(self, table: str, key: str) -> bytes | None:
        return await self._log.table(table).get(key)

    async def increment(self, table: str, key: str) -> None:
        async def update(tx: Transaction) -> None:
            rows = self._log.table(table)
            tx.put(rows, key, _incremented(await tx.get(rows, key)))

        await self._log.transact(update)


class _NatsClient:
    """A key is the last token of a subject, and a table is a key-value bucket."""

    def __init__(self, jetstream: JetStreamContext) -> None:
        self._js = jetstream
        self._buckets: dict[str, KeyValue] = {}

    async def create_stream(self, stream: str) -> None:
        await self._js.add_stream(name=stream, subjects=[f"{stream}.*"], num_replicas=SERVERS)

    async def append(self, stream: str, key: str, data: bytes) -> None:
        await self._js.publish(f"{stream}.{key}", data)

    async def follow(self, stream: str) -> AsyncGenerator[bytes]:
        from nats.js.api import DeliverPolicy

        consumer = await self._js.subscribe(
            f"{stream}.*", stream=stream, ordered_consumer=True, deliver_policy=DeliverPolicy.NEW
        )
        async for message in consumer.messages:
            yield message.data

    async def count(self, stream: str, key: str | None) -> int:
        subject, count = f"{stream}.{key or '*'}", 0
        consumer = await self._js.subscribe(subject, stream=stream, ordered_consumer=True)
        async for message in consumer.messages:
            count += 1
            if message.metadata.num_pending == 0:
                break
        return count

    async def create_table(self, table: str) -> None:
        self._buckets[table] = await self._js.create_key_value(bucket=table, replicas=SERVERS)

    async def _bucket(self, table: str) -> KeyValue:
        if table not in self._buckets:
            self._buckets[table] = await self._js.key_value(table)
        return self._buckets[table]

    async def put(self, table: str, key: str, value: bytes) -> None:
        await (await self._bucket(table)).put(key, value)

    async def get(self, table: str, key: str) -> bytes | None:
        value: bytes | None = (await (await self._bucket(table)).get(key)).value
        return value

    async def increment(self, table: str, key: str) -> None:
        bucket = await self._bucket(table)
        row = await bucket.get(key)
        await bucket.update(key, _incremented(row.value), last=row.revision)


def _incremented(value: bytes | None) -> bytes:
    return b"%d" % (int(value or 0) + 1)
