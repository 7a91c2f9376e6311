"""Copies the rows that Kinesis and Pulsar gateways have for a stream: shards, partitions, schemas.

Shards and partition counts apply to ranges of offsets. The mirror ends a commit at each boundary of
those ranges, and then writes the rows as they were there, with the target's offsets.

Pulsar's rows are treated as plain JSON, because their modules need optional packages.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from corfu.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kinesis import rows as kinesis
from corfu.gateway.pulsar.protocol.names import topic_of_stream
from corfu.messages import PULSAR_CATALOG
from corfu.stream_records import StreamRecord
from corfu.table_reader import TableReader, TableSource
from corfu.tables import Table
from corfu.transactions import Transaction
from corfu.types import Offset, Position

from .state import BEGINNING, CATALOG_PREFIX, OFFSETS_KEY, internal_table, row_key, write_rows
from .store import MirrorStore

PULSAR_SCHEMAS = "pulsar:schemas"

_TOPIC = b"topic/"


class Catalogs(NamedTuple):
    """The source's rows, by stream. A Kinesis row is None if it is from a newer version."""

    kinesis: dict[str, kinesis.StreamRow | None]
    topics: dict[str, bytes]
    namespaces: dict[str, bytes]
    schemas: dict[str, bytes]

    def boundaries(self) -> list[Offset]:
        """Return the offsets to which the rows refer, in ascending order."""
        found = set()
        for row in filter(None, self.kinesis.values()):
            found |= {row.start, *(at for e in row.shards for at in (e.start, e.end or Offset(0)))}
        for topic in map(json.loads, self.topics.values()):
            found |= {topic["start"], *(at for at, _ in topic["partition_counts"])}
        return sorted(found)


class CatalogReader:
    """Follows the source's catalogs."""

    def __init__(self, log: LogClient, streams: Sequence[str]) -> None:
        self._log = log
        self._streams = streams
        self._kinesis: dict[str, kinesis.StreamRow | None] = {}
        self._reader: TableReader | None = None

    async def read(self, tail: Offset) -> Catalogs:
        """Return the rows as of at least `tail`."""
        log, guarded = self._log, self._log.directory.guarded
        await log.guarded.find(
            [kinesis.TABLE, PULSAR_CATALOG, PULSAR_SCHEMAS], request_deadline(log)
        )
        if (table := guarded.get(kinesis.TABLE)) is not None:
            self._reader = self._reader or TableReader(
                log.internals.scanner, [table], table.start, TombstoneCheck.NONE, "skip"
            )
            await self._reader.read_snapshot(tail, self._apply)
        found = Catalogs(dict(self._kinesis), {}, {}, {})
        tables = [
            TableSource(guarded[n], "skip")
            for n in (PULSAR_CATALOG, PULSAR_SCHEMAS)
            if n in guarded
        ]
        if tables:
            await log.internals.tables.reach(tail, tables, log.internals.deadline(None))
            catalog = log.internals.tables.rows.get(PULSAR_CATALOG, {})
            schemas = log.internals.tables.rows.get(PULSAR_SCHEMAS, {})
            for name in self._streams:
                if topic := catalog.get(_TOPIC + name.encode()):
                    found.topics[name] = topic
                    if namespace := catalog.get(_namespace_key(topic)):
                        found.namespaces[name] = namespace
                if schema := schemas.get(name.encode()):
                    found.schemas[name] = schema
        return found

    def _apply(self, records: list[StreamRecord]) -> None:
        for each in records:
            if (name := (each.key or b"").decode(errors="replace")) in self._streams:
                self._kinesis[name] = kinesis.decode_row(each.data or b"", each.position.offset)


def _namespace_key(topic: bytes) -> bytes:
    return f"namespace/{json.loads(topic)['namespace']}".encode()


def pulsar_fence_key(stream: str) -> bytes:
    """Return the key of a topic's fence in Pulsar's catalog."""
    return b"fence/" + stream.encode()


async def take_pulsar_fence(tx: Transaction, catalog: Table, stream: str) -> None:
    """Make the gateway that owns a topic load it again."""
    key = pulsar_fence_key(stream)
    tx.put(catalog, key, str(int(await tx.get(catalog, key, b"0")) + 1))


def translate_rows(
    catalogs: Catalogs, name: str, own: str, offsets: Mapping[Offset, Offset], *, deletions: bool
) -> dict[tuple[str, bytes], bytes | None]:
    """Return a stream's rows for the target, by table and key.

    `offsets` has the target's offsets for the boundaries that the mirror has reached.
    """
    rows: dict[tuple[str, bytes], bytes | None] = {}
    row = catalogs.kinesis.get(name)
    if row is not None and row.start in offsets and (deletions or not row.is_deleted):
        shards = tuple(
            replace(each, start=offsets[each.start], end=offsets[each.end])
            if each.end is not None and each.end in offsets
            else replace(each, start=offsets[each.start], end=None, end_ms=None)
            for each in row.shards
            if each.start in offsets
        )
        if shards:
            copy = replace(row, start=offsets[row.start], shards=shards)
            rows[kinesis.TABLE, own.encode()] = kinesis.encode_row(copy)
    if name in catalogs.schemas or deletions:
        rows[PULSAR_SCHEMAS, own.encode()] = catalogs.schemas.get(name)
    topic = json.loads(catalogs.topics.get(name, b"null"))
    if topic and topic["start"] in offsets and (deletions or not topic["is_deleted"]):
        counts = [(offsets[at], count) for at, count in topic["partition_counts"] if at in offsets]
        topic |= {"start": offsets[topic["start"]], "partition_counts": counts}
        if own != name and (renamed := topic_of_stream(own)) is not None:
            topic["namespace"] = renamed.namespace
            topic.pop("local", None)
        elif name in catalogs.namespaces:
            rows[PULSAR_CATALOG, _namespace_key(catalogs.topics[name])] = catalogs.namespaces[name]
        rows[PULSAR_CATALOG, _TOPIC + own.encode()] = json.dumps(topic).encode()
    return rows


async def copy_catalogs(store: MirrorStore, catalogs: Catalogs, reached: Offset) -> None:
    """Write the rows that have changed. Exactly the source's offsets below `reached` are copied."""
    offsets = await _translate_boundaries(store, [e for e in catalogs.boundaries() if e <= reached])
    for name in store.state.spec.streams:
        own = store.state.spec.target_name(name)
        rows = translate_rows(catalogs, name, own, offsets, deletions=store.options.deletions)
        for (table_name, key), value in rows.items():
            digest_key = row_key(CATALOG_PREFIX, table_name, key)
            if store.rows.get(digest_key) == (digest := value and hashlib.sha256(value).digest()):
                continue
            table = internal_table(store.log, table_name)
            async with store.commit(large=True) as tx:
                write_rows(tx, table, [(key, value)])
                if key.startswith(_TOPIC):
                    await take_pulsar_fence(tx, table, own)
            await store.put([(digest_key, digest)])


async def _translate_boundaries(store: MirrorStore, wanted: list[Offset]) -> dict[Offset, Offset]:
    """Return the target's offset for each. They are stored, because clients rely on them."""
    known = {Offset(0): Offset(0)}
    if OFFSETS_KEY in store.rows:
        known |= msgpack.decode(store.rows[OFFSETS_KEY], type=dict[Offset, Offset])
    if new := [Position(each, 0) for each in wanted if each not in known]:
        found = await (await store.positions()).translate(new)
        known |= {source.offset: target.offset for source, target in found.cursors.items()}
        await store.put([(OFFSETS_KEY, msgpack.encode({each: known[each] for each in wanted}))])
    return {each: known[each] for each in wanted}


def catalog_differences(store: MirrorStore, catalogs: Catalogs, name: str) -> Iterator[str]:
    """Yield what Kinesis and Pulsar clients see differently in the copy of a source stream."""
    own, options = store.state.spec.target_name(name), store.options
    row, topic = catalogs.kinesis.get(name), json.loads(catalogs.topics.get(name, b"null"))
    if row is None and name in catalogs.kinesis:
        yield "its Kinesis shards are not copied, because a newer version has written them"
    if row is not None and not row.is_deleted:
        yield (
            "its Kinesis sequence numbers differ, so consumers must discard their checkpoints at a "
            "failover, and start with AT_TIMESTAMP or TRIM_HORIZON"
        )
    if topic and options.exact_from != BEGINNING:
        yield f"the copies from below {options.exact_from} of the source lack Pulsar's metadata"
    if own != name and name in catalogs.namespaces:
        yield "the policies of its Pulsar namespace are not copied, because its name differs here"
    has_schema = row_key(CATALOG_PREFIX, PULSAR_SCHEMAS, own.encode()) in store.rows
    for what, is_deleted in (
        ("Kinesis stream", row and row.is_deleted),
        ("Pulsar topic", topic and topic["is_deleted"]),
        ("Pulsar schema", has_schema and name not in catalogs.schemas),
    ):
        if is_deleted and not options.deletions:
            yield f"the source has deleted its {what}, and this cluster has not: see --deletions"
