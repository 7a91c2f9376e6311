"""Simulated Kafka transactions: an exactly-once counter workload and its invariants.

The counter is stored as a group offset. Each transaction writes the current count to every
partition and commits the next count. Two producers compete for each transactional id and fence each
other. Whatever is aborted, fenced or retried, each partition must contain 0, 1, 2, ... for each id,
written by the same transactions.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from corfu.client.log_client import LogClient
from corfu.formats.batches import Row, make_batch, open_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.history.operations import FinalLog
from corfu.tools.lab.sim.checks.invariants import RuleBroken

from .kafka_clients import (
    EARLIEST,
    LATEST,
    PARTITIONS,
    Client,
    Target,
    batches_of,
    is_marker,
    retry,
)
from .kafka_hosts import GatewayHost

TOPIC = "counts"
NAMES = {1: "first", 2: "second"}
"""Transactional id, also used as group id, for each version of the transaction protocol."""

_V1_REQUEST_VERSIONS = {m.ProduceRequest: 9, m.TxnOffsetCommitRequest: 3, m.EndTxnRequest: 3}
_FENCED_CODES = (Code.PRODUCER_FENCED, Code.INVALID_PRODUCER_EPOCH, Code.INVALID_TXN_STATE)
_STATE_LOST_CODES = (Code.INVALID_PRODUCER_ID_MAPPING, Code.OUT_OF_ORDER_SEQUENCE_NUMBER)
_READ_S = 20.0


class FencedError(Exception):
    """Another producer has taken over the transactional id, or the transaction timed out."""


class Producer:
    """Transactional producer that retries each request until it gets a definite result."""

    def __init__(self, client: Client, name: str, version: int, topic: str = TOPIC) -> None:
        self.client, self.name, self.version, self.topic = client, name, version, topic
        self.by = (-1, -1)
        self._sequences = Counter[tuple[int, int, int]]()

    async def start(self, timeout_ms: int = 60_000) -> None:
        """Take over the transactional id with InitProducerId."""
        response = await self._ask(self.name, m.InitProducerIdRequest(self.name, timeout_ms))
        self.by = response.producer_id, response.producer_epoch

    async def write(self, partition: int, data: bytes) -> int:
        """Write a record and return its offset."""
        return await self.write_rows(partition, [(None, data, (), 0)])

    async def write_rows(self, partition: int, rows: Sequence[Row]) -> int:
        """Write a batch and return its base offset."""
        if self.version == 1:
            add = m.AddPartitionsToTxnRequest
            request = add(self.name, *self.by, [add.Topic(self.topic, [partition])])
            await self._ask(self.name, request, _added_partition)
        kind, (producer, epoch) = m.ProduceRequest, self.by
        sequence = self._sequences[producer, epoch, partition]
        self._sequences[producer, epoch, partition] += len(rows)
        batch = make_batch(
            rows,
            producer=producer,
            epoch=epoch,
            sequence=sequence,
            is_transactional=True,
        )
        topics = [kind.Topic(self.topic, [kind.Partition(partition, memoryview(batch))])]
        response = await self._ask(
            (self.topic, partition),
            kind(self.name, -1, 30_000, topics),
            lambda r: r.responses[0].partition_responses[0],
        )
        return int(response.base_offset)

    async def commit_offset(self, offset: int) -> None:
        """Add an offset commit to the transaction, for the group named after the id."""
        if self.version == 1:
            await self._ask(self.name, m.AddOffsetsToTxnRequest(self.name, *self.by, self.name))
        kind = m.TxnOffsetCommitRequest
        topics = [kind.Topic(TOPIC, [kind.Partition(0, offset)])]
        request = kind(self.name, self.name, *self.by, topics=topics)
        await self._ask(self.name, request, lambda r: r.topics[0].partitions[0])

    async def end(self, *, commits: bool) -> None:
        """Commit or abort the transaction."""
        response = await self._ask(self.name, m.EndTxnRequest(self.name, *self.by, commits))
        if self.version == 2:
            self.by = response.producer_id, response.producer_epoch

    async def _ask(
        self, target: Target, request: m.Request, part: Callable[[Any], Any] = lambda r: r
    ) -> Any:
        version = _V1_REQUEST_VERSIONS.get(type(request)) if self.version == 1 else None
        ask = partial(self.client.ask, allowed=_FENCED_CODES + _STATE_LOST_CODES, version=version)
        (response,) = await retry(lambda: ask(target, [request], part))
        if code := response.error_code:
            self.client.observed.expect(
                code in _FENCED_CODES, f"answer: {self.client.name} gets {code.name}"
            )
            raise FencedError(code.name)
        return response


class _PartitionResult(NamedTuple):
    error_code: Code


def _added_partition(response: m.AddPartitionsToTxnResponse) -> _PartitionResult:
    (topic,) = response.results_by_topic_v3_and_below
    return _PartitionResult(topic.results_by_partition[0].partition_error_code)


async def stable_offset(client: Client, group: str) -> int | None:
    """Return a group's offset (0 at first), or None while a transaction has one pending."""
    kind = m.OffsetFetchRequest
    request = kind([kind.Group(group, topics=[kind.Topic(TOPIC, [0])])], require_stable=True)
    (response,) = await retry(lambda: client.ask(group, [request], lambda r: r.groups[0], wait_s=5))
    found = response.topics[0].partitions[0]
    return None if found.error_code else max(0, int(found.committed_offset))


async def read_committed(client: Client, partition: int, offset: int = 0) -> dict[int, bytes]:
    """Return the committed records from `offset` to the last stable offset, by offset."""
    kind, found = m.FetchRequest, dict[int, bytes]()
    ask = partial(client.ask, (TOPIC, partition), allowed=[Code.OFFSET_OUT_OF_RANGE], wait_s=5)
    while True:
        size = client.rng.choice((1, 500, 1 << 20))
        asked = kind.Partition(partition, fetch_offset=offset, partition_max_bytes=size)
        request = kind(isolation_level=1, topics=[kind.Topic(TOPIC, [asked])])
        (response,) = await retry(partial(ask, [request], lambda r: r.responses[0].partitions[0]))
        if response.error_code:
            offset = await retry(partial(client.offset, partition, EARLIEST, TOPIC))
            continue
        aborted = {(e.first_offset, e.producer_id) for e in response.aborted_transactions or ()}
        for first, end, batch in batches_of(b"".join(response.records)):
            offset, producer = end, int.from_bytes(batch[43:51])
            begun = {each for each in aborted if each[0] < end and each[1] == producer}
            if is_marker(batch):
                aborted -= begun
            elif not begun:
                found |= {at: each.data or b"" for at, each in enumerate(open_batch(batch), first)}
        if offset >= response.last_stable_offset:
            return found


def _is_copying(host: GatewayHost) -> bool:
    return host.gateway is not None and bool(host.gateway.broker.state.transactions.uncopied)


class CounterWorkload:
    """Runs the counter workload and checks its results.

    The data of each record is `<id> <count> <client>-<attempt>`.
    """

    def __init__(self, hosts: Sequence[GatewayHost]) -> None:
        self._hosts = hosts
        self._commit_requested: set[bytes] = set()
        self._committed: set[bytes] = set()
        """Records whose commit was acknowledged, or that a consumer received."""
        self._offsets: dict[tuple[bytes, int], int] = {}
        """The offset of each record in each partition."""
        self._starts: list[int] = []
        self._counts: dict[str, int | None] = {}
        self._fetched: list[list[bytes]] = []
        self._scanned = Counter[bytes]()

    async def begin(
        self, admin: Client, launch: Callable[[str, Callable[[Client], Awaitable[None]]], None]
    ) -> None:
        """Create the topic and `launch` the producers and a reader."""
        await retry(partial(admin.create, TOPIC, Code.TOPIC_ALREADY_EXISTS))
        for number, version in enumerate([*NAMES] * 2):
            launch(f"counting{number}", partial(self._counting, version))
        launch("reading", self._reading)

    async def _counting(self, version: int, client: Client) -> None:
        """Increment the counter until fenced, wait, and take the transactional id back."""
        producer = Producer(client, NAMES[version], version)
        rng, attempts = client.rng, itertools.count()
        while not client.ends:
            with suppress(FencedError):
                await producer.start(rng.choice((300, 60_000)))
                count = await stable_offset(client, producer.name)
                while count is not None and not client.ends:
                    record = f"{producer.name} {count} {client.name}-{next(attempts)}".encode()
                    count += await self._transact(producer, record, count)
            await asyncio.sleep(rng.uniform(0, 4))

    async def _transact(self, producer: Producer, record: bytes, count: int) -> bool:
        rng = producer.client.rng
        for partition in PARTITIONS:
            self._offsets[record, partition] = await producer.write(partition, record)
            await asyncio.sleep(rng.expovariate(10))
        await producer.commit_offset(count + 1)
        commits = rng.random() < 0.7
        if commits:
            self._commit_requested.add(record)
        await producer.end(commits=commits)
        if commits:
            self._committed.add(record)
        return commits

    async def _reading(self, client: Client) -> None:
        """Repeatedly read the newest records, sometimes starting inside a transaction."""
        while not client.ends:
            await asyncio.sleep(client.rng.uniform(0, 1))
            await self._read(client, client.rng.choice(PARTITIONS), client.rng.randint(1, 12))

    async def _read(self, client: Client, partition: int, newest: int | None) -> list[bytes]:
        end = await retry(partial(client.offset, partition, LATEST, TOPIC))
        start = max(0, end - newest) if newest else 0
        found: dict[int, bytes] | None = None
        while found is None:
            try:
                async with asyncio.timeout(_READ_S):
                    found = await read_committed(client, partition, start)
            except TimeoutError:
                # A gateway that has lost the list of aborted transactions must refuse forever.
                found = {} if "lost chain" in client.observed.world.faults else None
        if uncommitted := sorted({*found.values()} - self._commit_requested):
            raise RuleBroken(f"aborted: a consumer gets {uncommitted[:3]}")
        self._committed.update(found.values())
        return list(found.values())

    async def finish(self, client: Client, log: LogClient) -> None:
        """After the producers have stopped, read everything that they committed."""
        for version, name in NAMES.items():
            await Producer(client, name, version).start()
            self._counts[name] = await stable_offset(client, name)
        self._fetched = [await self._read(client, partition, None) for partition in PARTITIONS]
        self._starts = [await retry(partial(client.offset, n, EARLIEST, TOPIC)) for n in PARTITIONS]
        while any(map(_is_copying, self._hosts)):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        records = log.scan(streams=[TOPIC], on_lost="skip")
        self._scanned = Counter([record.data or b"" async for record in records])

    def check(self, final: FinalLog, *, is_intact: bool) -> None:
        """Compare the final reads with the responses that producers got, or raise RuleBroken.

        `is_intact` means that no entry was lost, and that trims kept to the trim limit.
        """
        if uncommitted := sorted(self._scanned.keys() - self._commit_requested):
            raise RuleBroken(f"aborted: native readers get {uncommitted[:3]}")
        if not is_intact:
            return
        for partition, records in enumerate(self._fetched):
            start = self._starts[partition] if final.trimmed_below else 0
            kept = {each for each in self._committed if self._offsets[each, partition] >= start}
            if missing := sorted(kept - {*records}):
                raise RuleBroken(f"whole: a partition is missing {missing[:3]}")
            for name, count in self._counts.items():
                counted = [int(e.split()[1]) for e in records if e.startswith(name.encode())]
                if count is None or counted != list(
                    range(count - len(counted) if start else 0, count)
                ):
                    raise RuleBroken(f"whole: {name} is at {count}, and has written {counted}")
        fetched = Counter(itertools.chain(*self._fetched))
        if missing := sorted(fetched - self._scanned):
            raise RuleBroken(f"copy: native readers lack {missing[:3]}")
        if final.trimmed_below:
            # A copy follows its original, so it is trimmed later.
            return
        if extra := self._scanned - fetched:
            raise RuleBroken(f"copy: native readers get {sorted(extra)[:3]} too often")
