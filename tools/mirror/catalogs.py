"""Copies the rows that Kinesis and Pulsar gateways have for a stream: shards, partitions, schemas.

Shards and partition counts apply to ranges of offsets. The mirror ends a commit at each boundary of
those ranges, and then writes the rows as they were there, with the target's offsets.

The translated fields are merged into the stored JSON, so the fields of newer versions are kept.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

import msgspec
from msgspec import msgpack
from msgspec.structs import asdict, astuple, replace

from corfu.api.backend import TombstoneCheck
from corfu.client.log_client import LogClient
from corfu.gateway.core import kinesis_rows as kinesis
from corfu.gateway.core import pulsar_rows as pulsar
from corfu.gateway.core.json_rows import decode_json_row
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.pulsar.protocol.names import topic_of_stream
from corfu.messages import PULSAR_CATALOG
from corfu.stream_records import StreamRecord
from corfu.transactional.table_reader import Rows, TableReader, TableSource
from corfu.types import Offset, Position

from .state import BEGINNING, CATALOG_PREFIX, OFFSETS_KEY, internal_table, row_key, write_rows
from .store import MirrorStore

_Row = TypeVar("_Row")


class StoredRow(NamedTuple, Generic[_Row]):
    """A decoded row, and its stored form, which may have fields that this version does not know."""

    row: _Row
    data: bytes


class Catalogs(NamedTuple):
    """The source's rows, by stream. A row is None if it has a newer format."""

    kinesis: dict[str, StoredRow[kinesis.StreamRow] | None]
    topics: dict[str, StoredRow[pulsar.TopicRow] | None]
    namespaces: dict[str, bytes]
    schemas: dict[str, bytes]

    def boundaries(self) -> list[Offset]:
        """Return the offsets to which the rows refer, in ascending order."""
        found = set()
        for row, _ in filter(None, self.kinesis.values()):
            found |= {row.start, *(at for e in row.shards for at in (e.start, e.end or Offset(0)))}
        for topic, _ in filter(None, self.topics.values()):
            found |= {topic.start, *(at for at, _ in topic.partition_counts)}
        return sorted(found)


class CatalogReader:
    """Follows the source's catalogs."""

    def __init__(self, log: LogClient, streams: Sequence[str]) -> None:
        self._log = log
        self._streams = streams
        self._kinesis: dict[str, StoredRow[kinesis.StreamRow] | None] = {}
        self._reader: TableReader | None = None

    async def read(self, tail: Offset) -> Catalogs:
        """Return the rows as of at least `tail`."""
        log, guarded = self._log, self._log.directory.guarded
        await log.guarded.find(
            [kinesis.TABLE, PULSAR_CATALOG, pulsar.SCHEMAS_TABLE], request_deadline(log)
        )
        if (table := guarded.get(kinesis.TABLE)) is not None:
            self._reader = self._reader or TableReader(
                log.internals.scanner, [table], table.start, TombstoneCheck.NONE, "skip"
            )
            await self._reader.read_snapshot(tail, self._apply)
        found = Catalogs(dict(self._kinesis), {}, {}, {})
        tables = [
            TableSource(guarded[n], "skip")
            for n in (PULSAR_CATALOG, pulsar.SCHEMAS_TABLE)
            if n in guarded
        ]
        if tables:
            await log.internals.tables.reach(tail, tables, log.internals.deadline(None))
            catalog: Rows = log.internals.tables.rows.get(PULSAR_CATALOG, {})
            schemas: Rows = log.internals.tables.rows.get(pulsar.SCHEMAS_TABLE, {})
            for name in self._streams:
                if data := catalog.get(pulsar.topic_key(name)):
                    topic = decode_json_row(pulsar.TopicRow, data)
                    found.topics[name] = None if topic is None else StoredRow(topic, data)
                    if topic and (namespace := catalog.get(pulsar.namespace_key(topic.namespace))):
                        found.namespaces[name] = namespace
                if schema := schemas.get(name.encode()):
                    found.schemas[name] = schema
        return found

    def _apply(self, records: list[StreamRecord]) -> None:
        for each in records:
            if (name := (each.key or b"").decode(errors="replace")) in self._streams:
                data = each.data or b""
                row = kinesis.decode_row(data, each.position.offset)
                self._kinesis[name] = None if row is None else StoredRow(row, data)


def _translate_kinesis_row(
    stored: StoredRow[kinesis.StreamRow], offsets: Mapping[Offset, Offset]
) -> bytes | None:
    """Return the target's row; None if the mirror has not reached any of its shards."""
    fields = json.loads(stored.data)
    shards = []
    for shard, elements in zip(stored.row.shards, fields["shards"], strict=True):
        if shard.start in offsets:
            end = None if shard.end is None else offsets.get(shard.end)
            end_ms = None if end is None else shard.end_ms
            known = astuple(replace(shard, start=offsets[shard.start], end=end, end_ms=end_ms))
            shards.append([*known, *elements[len(known) :]])
    if not shards or stored.row.start not in offsets:
        return None
    return msgspec.json.encode(fields | {"start": offsets[stored.row.start], "shards": shards})


def translate_rows(
    catalogs: Catalogs, name: str, own: str, offsets: Mapping[Offset, Offset], *, deletions: bool
) -> dict[tuple[str, bytes], bytes | None]:
    """Return a stream's rows for the target, by table and key.

    `offsets` has the target's offsets for the boundaries that the mirror has reached.
    """
    rows: dict[tuple[str, bytes], bytes | None] = {}
    stream = catalogs.kinesis.get(name)
    if (
        stream
        and (deletions or not stream.row.is_deleted)
        and (data := _translate_kinesis_row(stream, offsets))
    ):
        rows[kinesis.TABLE, own.encode()] = data
    if name in catalogs.schemas or deletions:
        rows[pulsar.SCHEMAS_TABLE, own.encode()] = catalogs.schemas.get(name)
    topic = catalogs.topics.get(name)
    if topic and topic.row.start in offsets and (deletions or not topic.row.is_deleted):
        counts = tuple((offsets[at], n) for at, n in topic.row.partition_counts if at in offsets)
        copy = replace(topic.row, start=offsets[topic.row.start], partition_counts=counts)
        if own != name and (renamed := topic_of_stream(own)) is not None:
            copy = replace(copy, namespace=renamed.namespace, local=None)
        elif name in catalogs.namespaces:
            rows[PULSAR_CATALOG, pulsar.namespace_key(copy.namespace)] = catalogs.namespaces[name]
        fields = json.loads(topic.data) | asdict(copy)
        rows[PULSAR_CATALOG, pulsar.topic_key(own)] = json.dumps(fields).encode()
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
                if key == pulsar.topic_key(own):
                    await pulsar.increment_fence(tx, table, own)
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
    stream = catalogs.kinesis.get(name)
    topic = catalogs.topics.get(name)
    if topic is None and name in catalogs.topics:
        yield "its Pulsar partitions are not copied, because a newer version has written them"
    if stream is None and name in catalogs.kinesis:
        yield "its Kinesis shards are not copied, because a newer version has written them"
    if stream is not None and not stream.row.is_deleted:
        yield (
            "its Kinesis sequence numbers differ, so consumers must discard their checkpoints at a "
            "failover, and start with AT_TIMESTAMP or TRIM_HORIZON"
        )
    if topic and options.exact_from != BEGINNING:
        yield f"the copies from below {options.exact_from} of the source lack Pulsar's metadata"
    if own != name and name in catalogs.namespaces:
        yield "the policies of its Pulsar namespace are not copied, because its name differs here"
    has_schema = row_key(CATALOG_PREFIX, pulsar.SCHEMAS_TABLE, own.encode()) in store.rows
    for what, is_deleted in (
        ("Kinesis stream", stream and stream.row.is_deleted),
        ("Pulsar topic", topic and topic.row.is_deleted),
        ("Pulsar schema", has_schema and name not in catalogs.schemas),
    ):
        if is_deleted and not options.deletions:
            yield f"the source has deleted its {what}, and this cluster has not: see --deletions"
