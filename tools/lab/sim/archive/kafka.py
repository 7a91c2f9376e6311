"""A Kafka topic with retention and compaction, in a simulation with gateways and an archive.

`same_answers.py` checks that eviction changes nothing for the other topics. The clients here write
keys and tombstones, change the topic's configs, and check that each consumer misses only what a
policy has deleted.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError, UsageError
from corfu.formats.batches import Codec, Row, expand_batch, make_batch, open_batch
from corfu.formats.batches import _read_bytes as read_bytes
from corfu.formats.batches import _read_varint as read_varint
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.topic_policies import policy_of
from corfu.gateway.kafka.handlers.config_defs import ConfigResourceType
from corfu.gateway.kafka.state.errors import Code
from corfu.messages import KEEP_FOREVER, PolicyOwner, StreamChange
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.gateway import kafka_clients, kafka_transactions
from corfu.tools.lab.sim.gateway.kafka import SimulatedGateways
from corfu.tools.lab.sim.gateway.kafka_clients import (
    EARLIEST,
    LATEST,
    Client,
    RetriableError,
    batches_of,
    is_marker,
    retry,
)
from corfu.tools.lab.sim.gateway.kafka_transactions import FencedError, Producer
from corfu.tools.lab.sim.world import World
from corfu.types import StreamId

from .audit import RETENTION_BYTES, ArchiveAuditor
from .clients import KEYS
from .files import NAME_HEADER, StoredRecord
from .same_answers import AnswerComparison

TOPIC = "table"

_CONFIGS = (
    {"cleanup.policy": "compact", "delete.retention.ms": "1000"},
    {"cleanup.policy": "compact", "delete.retention.ms": "1000", "min.compaction.lag.ms": "1000"},
    {"cleanup.policy": "compact", "max.compaction.lag.ms": "1000"},
    {"cleanup.policy": "compact,delete", "retention.ms": "3000", "delete.retention.ms": "1000"},
    {"retention.ms": "1000"},
    {"retention.bytes": str(RETENTION_BYTES)},
    {"retention.ms": "-1"},
)
_PARTITIONS = 2
_TIMEOUT_S = 4.0

_ERASURE_S = 30.0
"""Fetches are checked only against the erasures that have returned, which takes long under loss."""


class _Fetch(NamedTuple):
    """A response that has moved a consumer from `start` to `end`, and the offsets in it."""

    time: float
    partition: int
    start: int
    end: int
    offsets: frozenset[int]
    is_out_of_range: bool = False


class ArchivedTopic:
    """Runs the topic's clients. Its checks raise RuleBroken."""

    def __init__(self, world: World, gateways: SimulatedGateways, auditor: ArchiveAuditor) -> None:
        self._world = world
        self._gateways = gateways
        self._auditor = auditor
        self._observed = gateways.observed
        self._stream = StreamId(0)
        self._partitions = _PARTITIONS
        self._numbers = itertools.count()
        self._sent: dict[bytes, tuple[bytes | None, bytes | None]] = {}
        self._uncommitted: set[bytes] = set()
        """The records of transactions whose commit was not requested."""
        self._optional: set[bytes] = set()
        """The records of transactions whose commit was not acknowledged."""
        self._names: dict[tuple[int, int], bytes] = {}
        self._places: dict[bytes, tuple[int, int]] = {}
        self._erased_at: dict[bytes, float] = {}
        self._fetches: list[_Fetch] = []
        self._deleted_below = Counter[int]()
        """The highest offset of each partition in a DeleteRecords request."""
        self._may_manage = world.options.idle_archive or not world.options.archive_late
        """Whether the topic was created with the archive on or idle, or an admin has adopted it."""
        self._other_names = [kafka_clients.TOPIC]
        self._other_names += [kafka_transactions.TOPIC] * world.options.transactions
        self._comparison = AnswerComparison(self._other_names)
        self.others: tuple[StreamId, ...] = ()
        """The streams of the topics that the other Kafka clients check."""

    async def begin(self) -> None:
        """Create the topic, and start its clients."""
        world, admin = self._world, self._gateways.client("table-admin")
        kind, configs = m.CreateTopicsRequest, admin.rng.choice(_CONFIGS[:5])
        listed = [kind.Config(name, value) for name, value in configs.items()]
        request = kind([kind.Topic(TOPIC, _PARTITIONS, -1, configs=listed)])
        allowed = [Code.TOPIC_ALREADY_EXISTS]
        await retry(lambda: admin.ask(None, [request], lambda r: r.topics[0], allowed=allowed))
        log = await open_log(world)
        names = [TOPIC, *self._other_names]
        deadline = log.endpoint.now() + world.options.settle_s
        self._stream, *others = await log.directory.stream_ids(names, deadline, create=False)
        self.others = tuple(others)
        self._auditor.audited.update((self._stream, *others))
        self._auditor.permits.append(self._has_requested)
        self._auditor.partition_permits.append(self._has_requested)
        self._auditor.record_permits.append(self._is_below_start)
        launch = self._gateways.launch
        launch("comparing", self._comparison.run)
        launch("table-producer", partial(self._produce, log))
        launch("table-configs", partial(self._administer, log))
        for isolation_level in (0, 1):
            launch(f"table-consumer{isolation_level}", partial(self._consume, isolation_level))
        if world.options.transactions:
            launch("table-transactions", self._transact)
        elif "erase_key" in world.options.archive_steps:
            # The auditor cannot tell which copies of transactions an erasure covers.
            launch("table-erasures", partial(self._erase, log))

    # Writing.

    def _new_rows(self, client: Client) -> dict[bytes, Row]:
        rng, rows = client.rng, dict[bytes, Row]()
        for _ in range(rng.choice((1, 1, 3, 5))):
            name = b"t%d" % next(self._numbers)
            key = name if rng.random() < 0.1 else rng.choice(KEYS[1:4])
            data = None if rng.random() < 0.15 else name * rng.choice((1, 30))
            self._sent[name], rows[name] = (key, data), (key, data, ((NAME_HEADER, name),), 0)
        return rows

    def _place(self, name: bytes, partition: int, offset: int) -> None:
        place = partition, offset
        if (other := self._names.setdefault(place, name)) != name:
            raise RuleBroken(f"one-offset: {place} of {TOPIC} is {other!r} and {name!r}")
        before = self._places.setdefault(name, place)
        self._observed.expect(before == place, f"once: {name!r} is at {before} and {place}")

    async def _produce(self, log: LogClient, client: Client) -> None:
        """Write batches and native records. Nothing is sent twice."""
        rng, stream = client.rng, log.stream(TOPIC)
        while not client.ends:
            rows, partition = self._new_rows(client), rng.randrange(self._partitions)
            with suppress(RetriableError, AppendError, UnavailableError):
                if rng.random() < 0.3:
                    records = [stream.record(d, key=k, headers=h) for k, d, h, _ in rows.values()]
                    await log.append_many([*records, b"plain"], timeout=_TIMEOUT_S)
                else:
                    batch = make_batch([*rows.values()], codec=rng.choice((Codec.NONE, Codec.GZIP)))
                    (first,) = await client.produce(TOPIC, partition, [batch])
                    for offset, name in enumerate(rows, first):
                        self._place(name, partition, offset)
            await asyncio.sleep(rng.expovariate(1 / 0.15))

    async def _transact(self, client: Client) -> None:
        """Commit and abort transactions, whose records compete with the others for their keys."""
        rng = client.rng
        producer = Producer(client, TOPIC, rng.choice((1, 2)), TOPIC)
        while not client.ends:
            with suppress(FencedError):
                await producer.start(rng.choice((500, 60_000)))
                while not client.ends:
                    await self._one_transaction(producer)
                    await asyncio.sleep(rng.expovariate(1 / 0.3))

    async def _one_transaction(self, producer: Producer) -> None:
        rng, names = producer.client.rng, set[bytes]()
        for _ in range(rng.randint(1, 2)):
            rows, partition = self._new_rows(producer.client), rng.randrange(_PARTITIONS)
            names.update(rows)
            self._uncommitted |= names
            self._optional |= names
            first = await producer.write_rows(partition, [*rows.values()])
            for offset, name in enumerate(rows, first):
                self._place(name, partition, offset)
            await asyncio.sleep(rng.expovariate(1 / 0.2))
        if commits := rng.random() < 0.5:
            self._uncommitted -= names
        await producer.end(commits=commits)
        if commits:
            self._optional -= names

    # Administration.

    async def _administer(self, log: LogClient, client: Client) -> None:
        rng, is_certain = client.rng, True
        while not client.ends:
            await asyncio.sleep(rng.expovariate(1 / 1.5))
            owner = self._auditor.state_of(self._stream).owner
            if owner is PolicyOwner.TOPIC and not self._may_manage:
                raise RuleBroken(f"deletion: the configs of {TOPIC} decide, but it is not adopted")
            try:
                match rng.choice(("configure", "configure", "widen", "delete", "adopt")):
                    case "configure":
                        await self._configure(client, rng.choice(_CONFIGS), is_certain=is_certain)
                    case "widen":
                        await self._widen(client)
                    case "delete":
                        await self._delete_records(client)
                    case _:
                        await self._adopt(log)
            except RetriableError:
                # The request may still take effect, after a later one.
                is_certain = False

    async def _erase(self, log: LogClient, client: Client) -> None:
        while not client.ends:
            await asyncio.sleep(client.rng.expovariate(1 / 2))
            key = client.rng.choice([*filter(None, KEYS)])
            names = [name for name in self._places if self._sent[name][0] == key]
            with suppress(UnavailableError, UsageError):
                await log.stream(TOPIC).erase_key(key, timeout=_ERASURE_S)
                self._erased_at = dict.fromkeys(names, self._world.loop.now) | self._erased_at
                self._world.count("Kafka keys erased")

    async def _configure(
        self, client: Client, configs: dict[str, str], *, is_certain: bool
    ) -> None:
        kind = m.AlterConfigsRequest
        listed = [kind.Config(name, value) for name, value in configs.items()]
        request = kind([kind.Resource(ConfigResourceType.TOPIC, TOPIC, listed)])
        was_managed = self._auditor.state_of(self._stream).owner is PolicyOwner.TOPIC
        # Without an archive, a config that keeps more than the log does is refused.
        allowed = Code.POLICY_VIOLATION, Code.INVALID_CONFIG, Code.UNKNOWN_TOPIC_OR_PARTITION
        (reply,) = await client.ask(None, [request], lambda r: r.responses[0], allowed=allowed)
        policy = self._auditor.state_of(self._stream).policy
        is_expected = policy in (KEEP_FOREVER, policy_of(configs, self._partitions))
        if was_managed and is_certain and not (reply.error_code or self._is_damaged()):
            self._observed.expect(is_expected, f"deletion: {TOPIC} has {policy} after {configs}")

    async def _widen(self, client: Client) -> None:
        kind, count = m.CreatePartitionsRequest, self._partitions + 1
        request = kind([kind.Topic(TOPIC, count)], 10_000)
        allowed = Code.INVALID_PARTITIONS, Code.UNKNOWN_TOPIC_OR_PARTITION
        (reply,) = await client.ask(None, [request], lambda r: r.results[0], allowed=allowed)
        if not reply.error_code:
            self._partitions = count
            self._world.count("topic widened")

    async def _delete_records(self, client: Client) -> None:
        kind = m.DeleteRecordsRequest
        for partition in range(self._partitions):
            offset = client.rng.randint(0, await client.offset(partition, LATEST, TOPIC))
            self._deleted_below[partition] = max(self._deleted_below[partition], offset)
            request = kind([kind.Topic(TOPIC, [kind.Partition(partition, offset)])], 10_000)
            allowed = Code.POLICY_VIOLATION, Code.OFFSET_OUT_OF_RANGE
            await client.ask(
                (TOPIC, partition), [request], lambda r: r.topics[0].partitions[0], allowed=allowed
            )

    async def _adopt(self, log: LogClient) -> None:
        state = self._auditor.state_of(self._stream)
        if state.owner is PolicyOwner.UNADOPTED:
            self._may_manage = True
            change = StreamChange(self._stream, state.version, PolicyOwner.TOPIC, state.policy)
            with suppress(UnavailableError, UsageError):
                await log.archive.change_stream(change, log.endpoint.now() + _TIMEOUT_S)
                self._world.count("topic adopted")

    def _is_below_start(self, record: StoredRecord) -> bool:
        """Return True if a DeleteRecords request covers a record, or the original of a copy."""
        if record.stream != self._stream or record.partition is None or not self._may_manage:
            return False
        start = self._deleted_below[record.partition[1]]
        offsets = [at for each, _, at in self._stored() if each.name == record.name]
        # A cut omits the originals that are already deleted.
        return start > min(offsets, default=0)

    def _has_requested(self, stream: StreamId, start: int, number: int | None = None) -> bool:
        """Return True if DeleteRecords covers all that Kafka's consumers get below `start`.

        With `number`, only that partition is checked.
        """
        if stream != self._stream or not (self._deleted_below and self._may_manage):
            return False
        return self._is_damaged() or all(
            offset < self._deleted_below[partition]
            for record, partition, offset in self._stored()
            if record.position.offset < start
            and number in (None, partition)
            and not self._auditor.is_deleted(record)
            and record not in self._auditor.compacted_at
        )

    # Reading.

    async def _consume(self, isolation_level: int, client: Client) -> None:
        while not client.ends:
            partition = client.rng.randrange(self._partitions)
            known = [offset for number, offset in self._names if number == partition]
            offset = client.rng.choice(known) if known and client.rng.random() < 0.6 else 0
            with suppress(RetriableError):
                await self._read(client, partition, offset, isolation_level)
            await asyncio.sleep(client.rng.uniform(0, 1.5))

    async def _read(
        self, client: Client, partition: int, offset: int, isolation_level: int
    ) -> None:
        """Fetch from an offset to the partition's end."""
        kind, loop = m.FetchRequest, self._world.loop
        while True:
            size = client.rng.choice((1, 500, 1 << 20, 1 << 20))
            asked = kind.Partition(partition, fetch_offset=offset, partition_max_bytes=size)
            request = kind(
                50, 1, isolation_level=isolation_level, topics=[kind.Topic(TOPIC, [asked])]
            )
            began = loop.now
            (found,) = await client.ask(
                (TOPIC, partition), [request], lambda r: r.responses[0].partitions[0],
                allowed=[Code.OFFSET_OUT_OF_RANGE], wait_s=5,
            )  # fmt: skip
            if found.error_code:
                end, offsets = await client.offset(partition, EARLIEST, TOPIC), frozenset[int]()
                if end <= offset:
                    self._observed.expect(False, f"start: {TOPIC} has no {offset}, from {end} on")
                    return
            else:
                end, offsets = self._on_response(found, partition, offset, isolation_level)
                self._check_erased(partition, offsets, began)
            is_error = bool(found.error_code)
            self._fetches.append(_Fetch(loop.now, partition, offset, end, offsets, is_error))
            limit = found.last_stable_offset if isolation_level else found.high_watermark
            if (offset := end) >= limit and not is_error:
                return

    def _check_erased(self, partition: int, offsets: frozenset[int], began: float) -> None:
        for offset in offsets:
            if self._erased_at.get(name := self._names[partition, offset], math.inf) < began:
                raise RuleBroken(f"erased: a fetch of {TOPIC} at {began:.3f} s gets {name!r}")

    def _on_response(
        self, found: m.FetchResponse.Partition, partition: int, offset: int, isolation_level: int
    ) -> tuple[int, frozenset[int]]:
        """Check the records of a response. Return the next offset, and those of the records."""
        aborted = {(e.first_offset, e.producer_id) for e in found.aborted_transactions or ()}
        offsets = set()
        for first, end, batch in batches_of(b"".join(found.records)):
            if end <= offset:
                raise RuleBroken(f"kept: a fetch of {TOPIC} at {offset} gets a batch up to {end}")
            offset, producer = end, int.from_bytes(batch[43:51])
            begun = {each for each in aborted if each[0] < end and each[1] == producer}
            if is_marker(batch):
                aborted -= begun
                continue
            for delta, (key, data, headers, _) in () if begun else _records_of(batch):
                name = dict(headers).get(NAME_HEADER) or b""
                if self._sent.get(name) != (key, data):
                    raise RuleBroken(f"position: {name!r} is fetched as {key!r} and {data!r}")
                if isolation_level and name in self._uncommitted:
                    raise RuleBroken(f"aborted: a consumer of {TOPIC} gets {name!r}")
                self._place(name, partition, first + delta)
                offsets.add(first + delta)
            if not begun and end - 1 not in offsets:
                raise RuleBroken(f"end: a batch of {TOPIC} has no record at its last offset")
        return offset, frozenset(offsets)

    # The final checks.

    async def finish(self) -> None:
        """Read every partition, and check what all consumers have missed."""
        client = self._gateways.client("table-last")
        for partition in range(_PARTITIONS if self._is_damaged() else self._partitions):
            await retry(partial(self._read, client, partition, 0, 0))
        stored = {}
        for record, partition, offset in self._stored():
            self._place(record.name or b"", partition, offset)
            stored[partition, offset] = record
        if self._is_damaged():
            return
        await self._comparison.finish(client)
        for fetch in self._fetches:
            for offset in sorted({*range(fetch.start, fetch.end)} - fetch.offsets):
                name = self._names.get((fetch.partition, offset))
                if name is not None and name not in self._optional:
                    self._check_missed(fetch, offset, stored.get((fetch.partition, offset)))

    def _check_missed(self, fetch: _Fetch, offset: int, record: StoredRecord | None) -> None:
        auditor = self._auditor
        for removed_at in (auditor.compacted_at, auditor.maybe_compacted_at):
            if record is not None and removed_at.get(record, float("inf")) <= fetch.time:
                return
        start = auditor.start_of(self._stream, fetch.time)
        is_deleted = start > 0 if record is None else auditor.is_deleted(record, fetch.time)
        if not (
            fetch.is_out_of_range and (is_deleted or offset < self._deleted_below[fetch.partition])
        ):
            raise RuleBroken(f"kept: {fetch} of {TOPIC} skips offset {offset}: {record}")

    def _stored(self) -> Iterator[tuple[StoredRecord, int, int]]:
        """Yield each record that was archived for Kafka, with its partition and offset."""
        for record in self._auditor.ever_stored:
            if record.stream == self._stream and record.kafka_offset is not None:
                partition = record.views[-1]
                assert isinstance(partition, tuple)
                yield record, partition[1], record.kafka_offset

    def _is_damaged(self) -> bool:
        return self._observed.has_jumped or self._gateways.may_lack_entries()


def _records_of(batch: bytes) -> Iterator[tuple[int, Row]]:
    """Yield the records of a batch with their relative offsets, which compaction leaves gaps in."""
    (last,), (count,) = struct.unpack_from(">i", batch, 23), struct.unpack_from(">i", batch, 57)
    if count == last + 1:
        yield from enumerate(open_batch(batch))
        return
    # Only a batch whose header declares no gaps can be decompressed.
    batch, at, *_ = expand_batch(batch[:23] + struct.pack(">i", count - 1) + batch[27:])
    for _ in range(count):
        size, start = read_varint(batch, at)
        delta, at = read_varint(batch, read_varint(batch, start + 1, 64)[1])
        key, at = read_bytes(batch, at)
        data, at = read_bytes(batch, at)
        name = read_bytes(batch, read_bytes(batch, read_varint(batch, at)[1])[1])[0]
        yield delta, (key, data, ((NAME_HEADER, name),), 0)
        at = start + size
