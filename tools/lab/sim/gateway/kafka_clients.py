"""Simulated Kafka clients. They retry like real clients and check every response."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from corfu.formats.batches import BATCH_HEAD_BYTES, make_batch, open_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.runtime.event_loop import wait_until_set
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import repeat_on_error
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World

from .kafka_hosts import GatewayHost, SimConnection

T = TypeVar("T")

TOPIC, GROUP = "orders", "readers"

KEYS = (b"f", b"a", b"b")
"""One record key for each partition, under murmur2 partitioning."""

PARTITIONS = range(len(KEYS))
EARLIEST, LATEST = -2, -1

_RESPONSE_TIMEOUT_S = 1.5
_BACKOFF_S = 0.2
_CONTROL = 0x20
_SESSION_MS, _REBALANCE_MS = 6000, 1000

_RETRIED = (
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.LEADER_NOT_AVAILABLE,
    Code.NOT_COORDINATOR,
    Code.NOT_CONTROLLER,
    Code.COORDINATOR_NOT_AVAILABLE,
    Code.COORDINATOR_LOAD_IN_PROGRESS,
    Code.REQUEST_TIMED_OUT,
    Code.KAFKA_STORAGE_ERROR,
)
_REJOIN = (Code.UNKNOWN_MEMBER_ID, Code.ILLEGAL_GENERATION, Code.REBALANCE_IN_PROGRESS)

Target = tuple[str, int] | str | None
"""Destination of a request: a partition's leader, a group's coordinator, or any gateway."""


class RetriableError(Exception):
    """A request got no response or a retriable error. The client must look up the gateway again."""


class _Commit(NamedTuple):
    began: float
    ended: float = math.inf


@dataclass(slots=True)
class Observations:
    """Everything that clients have observed about `TOPIC` and `GROUP`.

    The data of each record is a unique name.

    Attributes:
        has_jumped: Whether a state rebuild has made offsets jump. After that, a record may have a
            second offset, and commits may be lost.
        may_have_gaps: Whether the archive may lack offsets. It has no gap markers for lost ones.
        ends: Highest end offset implied by any response, by partition.
        commits: Offset commits, by their unique metadata string.
        committed_at: Start time of the newest acknowledged commit, by partition.
        generation: Newest group generation in which a member received an assignment.
    """

    world: World
    has_jumped: bool = False
    may_have_gaps: bool = False
    names: dict[tuple[int, int], bytes] = field(default_factory=dict)
    places: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    ends: Counter[int] = field(default_factory=Counter)
    commits: dict[str, _Commit] = field(default_factory=lambda: {"": _Commit(0, 0)})
    committed_at: dict[int, float] = field(default_factory=dict)
    generation: int = 0

    def record(self, partition: int, offset: int, name: bytes) -> None:
        """Record and check the offset that Produce or Fetch reported for a record."""
        place = partition, offset
        if (other := self.names.setdefault(place, name)) != name:
            raise RuleBroken(f"one-offset: {place} is {other!r} and {name!r}")
        before = self.places.setdefault(name, place)
        self.expect(before == place, f"once: {name!r} is at {before} and {place}")
        self.ends[partition] = max(self.ends[partition], offset + 1)

    def expect(self, condition: bool, message: str) -> None:
        """Raise RuleBroken with `message` unless `condition` is true or offsets have jumped."""
        if not (condition or self.has_jumped):
            raise RuleBroken(message)


class Client:
    """Simulated Kafka client, with a cached connection to each leader and coordinator."""

    def __init__(self, name: str, hosts: Sequence[GatewayHost], observed: Observations) -> None:
        self.name = name
        self.observed = observed
        self.rng = generator(name, observed.world.seed)
        self._stopping = asyncio.Event()
        self._hosts = {host.name: host for host in hosts}
        self._repeatable: dict[tuple[str, int, int], str] = {}
        self._connections: dict[Target, SimConnection] = {}
        self._numbers = itertools.count()

    @property
    def ends(self) -> bool:
        """Whether `stop` was called."""
        return self._stopping.is_set()

    def stop(self) -> None:
        """Make the client finish its work in progress and stop."""
        self._stopping.set()

    async def pause(self, mean_s: float) -> None:
        """Wait for a random time, or until `stop`: other workloads run until the client ends."""
        await wait_until_set(self._stopping, self.rng.expovariate(1 / mean_s))

    async def ask(
        self,
        target: Target,
        requests: Sequence[m.Request],
        part: Callable[[Any], Any] = lambda response: response,
        *,
        allowed: Sequence[Code] = (),
        wait_s: float = _RESPONSE_TIMEOUT_S,
        version: int | None = None,
    ) -> list[Any]:
        """Pipeline the requests and return a `part` of each response, or raise RetriableError.

        An error code that is neither `allowed` nor retried by real clients is a rule violation.
        """
        futures: list[asyncio.Future[Any]] = []
        try:
            if target not in self._connections:
                self._connections[target] = self._hosts[await self._find(target)].connect(self.name)
            futures = [self._connections[target].ask(request, version) for request in requests]
            async with asyncio.timeout(wait_s):
                parts = [part(each) for each in await asyncio.gather(*futures)]
            codes = [e.error_code for e in parts if e.error_code not in (Code.NONE, *allowed)]
            if not codes:
                return parts
            what = f"{type(requests[0]).__name__} of {self.name} gets {codes[0].name}"
            self.observed.expect(codes[0] in _RETRIED, f"answer: {what}")
        except (ConnectionError, TimeoutError):
            for answer in futures:
                answer.cancel()
        if (connection := self._connections.pop(target, None)) is not None:
            connection.close()
        await asyncio.sleep(_BACKOFF_S)
        raise RetriableError

    async def _find(self, target: Target) -> str:
        if target is None:
            return self.rng.choice(list(self._hosts))
        if isinstance(target, str):
            find = m.FindCoordinatorRequest(coordinator_keys=[target])
            return str((await self.ask(None, [find], lambda r: r.coordinators[0]))[0].host)
        hosts: dict[int, str] = {}

        def partition(response: m.MetadataResponse) -> object:
            hosts.update((each.node_id, each.host) for each in response.brokers)
            topic = response.topics[0]
            if not topic.error_code and target[1] >= len(topic.partitions):
                # The gateway has not heard that the topic was widened, or a rebuild has lost that.
                topic.error_code = Code.LEADER_NOT_AVAILABLE
            return topic if topic.error_code else topic.partitions[target[1]]

        request = m.MetadataRequest([m.MetadataRequest.Topic(name=target[0])], False)
        (found,) = await self.ask(None, [request], partition)
        return hosts[found.leader_id]

    # Requests.

    async def create(self, topic: str, *allowed: Code) -> None:
        """Create a topic."""
        request = m.CreateTopicsRequest([m.CreateTopicsRequest.Topic(topic, len(PARTITIONS), -1)])
        await self.ask(None, [request], lambda r: r.topics[0], allowed=allowed, wait_s=10)

    async def produce(self, topic: str, partition: int, batches: Sequence[bytes]) -> list[int]:
        """Send all batches without waiting in between, and return their base offsets."""
        kind = m.ProduceRequest
        parts = [kind.Partition(partition, memoryview(batch)) for batch in batches]
        requests = [kind(None, -1, 30_000, [kind.Topic(topic, [each])]) for each in parts]
        futures = await self.ask(
            (topic, partition), requests, lambda r: r.responses[0].partition_responses[0]
        )
        return [each.base_offset for each in futures]

    async def offset(self, partition: int, which: int, topic: str = TOPIC) -> int:
        """Return a partition's `EARLIEST` or `LATEST` offset."""
        kind, known = m.ListOffsetsRequest, self.observed.ends[partition]
        request = kind(topics=[kind.Topic(topic, [kind.Partition(partition, timestamp=which)])])
        (found,) = await self.ask(
            (topic, partition), [request], lambda r: r.topics[0].partitions[0], wait_s=5
        )
        if (topic, which) == (TOPIC, LATEST):
            if found.offset < known:
                raise RuleBroken(
                    f"end: {partition} ends at {found.offset}, below the earlier {known}"
                )
            self.observed.ends[partition] = max(self.observed.ends[partition], found.offset)
        return int(found.offset)

    async def fetch(self, partition: int, offset: int) -> tuple[list[bytes], int]:
        """Return the records from `offset` on, and the offset to fetch next."""
        kind, size = m.FetchRequest, self.rng.choice((1, 500, 1 << 20))
        asked = kind.Partition(partition, fetch_offset=offset, partition_max_bytes=size)
        (found,) = await self.ask(
            (TOPIC, partition),
            [kind(50, 1, topics=[kind.Topic(TOPIC, [asked])])],
            lambda r: r.responses[0].partitions[0],
            allowed=[Code.OFFSET_OUT_OF_RANGE],
            wait_s=5,
        )
        if found.error_code:
            start = await self.offset(partition, EARLIEST)
            if start <= offset:
                raise RuleBroken(f"end: {partition} has no offset {offset}, and begins at {start}")
            return [], start
        return self.check_fetched(found, offset)

    def check_fetched(
        self, found: m.FetchResponse.Partition, offset: int
    ) -> tuple[list[bytes], int]:
        """Check a partition's response. Return the same as `fetch`."""
        partition, names = found.partition_index, []
        for first, end, batch in batches_of(b"".join(found.records)):
            records = [] if is_marker(batch) else open_batch(batch)
            if records and first > offset and not self.observed.may_have_gaps:
                raise RuleBroken(f"dense: a fetch of {partition} goes from {offset} to {first}")
            for at, record in enumerate(records, first):
                self.observed.record(partition, at, record.data or b"")
                if record.key != KEYS[partition]:
                    raise RuleBroken(f"key: {record.key!r} is in partition {partition}")
            names += [record.data or b"" for record in records[max(0, offset - first) :]]
            offset = end
        return names, offset

    async def commit(
        self, group: str, topic: str, partition: int, offset: int, member: tuple[int, str]
    ) -> Code:
        """Commit as `member` (generation, id). Return NONE, or the reason why it must rejoin."""
        kind, observed, metadata = m.OffsetCommitRequest, self.observed, self._new_name().decode()
        # Like an idle consumer, repeat an acknowledged commit, which the gateway need not write.
        metadata = self._repeatable.pop((group, partition, offset), metadata)
        earlier = observed.commits.get(metadata)
        asked = kind.Partition(partition, offset, committed_metadata=metadata)
        began, newest = observed.world.loop.now, observed.generation
        observed.commits[metadata] = _Commit(began)
        (found,) = await self.ask(
            group,
            [kind(group, *member, topics=[kind.Topic(topic, [asked])])],
            lambda r: r.topics[0].partitions[0],
            allowed=_REJOIN if group == GROUP else [Code.UNKNOWN_TOPIC_OR_PARTITION],
        )
        if found.error_code and earlier is not None:
            observed.commits[metadata] = earlier
        elif found.error_code:
            del observed.commits[metadata]
        elif group == GROUP:
            if earlier is None:
                self._repeatable[group, partition, offset] = metadata
            observed.expect(member[0] >= newest, f"commit: {member} commits in generation {newest}")
            observed.commits[metadata] = _Commit(began, observed.world.loop.now)
            observed.committed_at[partition] = max(began, observed.committed_at.get(partition, 0))
        return Code(found.error_code)

    async def committed(self, partition: int, group: str = GROUP, topic: str = TOPIC) -> int:
        """Return a group's committed offset, or -1 if it has none."""
        kind, newest = m.OffsetFetchRequest, self.observed.committed_at.get(partition, 0)
        request = kind([kind.Group(group, topics=[kind.Topic(topic, [partition])])])
        (answer,) = await self.ask(group, [request], lambda r: r.groups[0], wait_s=5)
        found = answer.topics[0].partitions[0]
        commit = self.observed.commits.get(found.metadata or "")
        is_newest = group != GROUP or (commit is not None and commit.ended >= newest)
        self.observed.expect(is_newest, f"commit: {found} was refused, or replaced by a later one")
        return int(found.committed_offset)

    # Workloads.

    async def producing(self) -> None:
        """Run an idempotent producer with up to five batches in flight per partition."""
        while not self.ends:
            with suppress(RetriableError):
                (own,) = await self.ask(None, [m.InitProducerIdRequest()])
                await asyncio.gather(*(self._produce_to(n, own.producer_id) for n in PARTITIONS))

    async def _produce_to(self, partition: int, producer: int) -> None:
        epoch, sequence, gap_s = 0, 0, self.observed.world.options.produce_gap_s
        in_flight: deque[tuple[list[bytes], bytes]] = deque()
        while in_flight or not self.ends:
            for _ in range(0 if in_flight else self.rng.choice((1, 1, 2, 5))):
                names = [self._new_name() for _ in range(self.rng.randint(1, 4))]
                records = [(KEYS[partition], name, (), 0) for name in names]
                batch = make_batch(records, producer=producer, epoch=epoch, sequence=sequence)
                in_flight.append((names, batch))
                sequence += len(names)
            with suppress(RetriableError):
                for first in await self.produce(TOPIC, partition, [each for _, each in in_flight]):
                    for offset, name in enumerate(in_flight.popleft()[0], first):
                        self.observed.record(partition, offset, name)
                await self.pause(gap_s)
            if self.observed.has_jumped and in_flight:
                # Like a real producer whose sequence state the broker has lost.
                epoch, sequence = epoch + 1, 0
                in_flight.clear()

    async def consuming(self) -> None:
        """Run a member of `GROUP` that resumes from the committed offsets and commits."""
        member = ""
        while not self.ends:
            with suppress(RetriableError):
                kind = m.JoinGroupRequest
                join = kind(GROUP, _SESSION_MS, _REBALANCE_MS, member, None, "own")
                join.protocols = [kind.Protocol("turns")]
                allowed = (*_REJOIN, Code.MEMBER_ID_REQUIRED)
                (joined,) = await self.ask(GROUP, [join], allowed=allowed, wait_s=4)
                is_unknown = joined.error_code is Code.UNKNOWN_MEMBER_ID
                member = "" if is_unknown else joined.member_id or member
                if not joined.error_code:
                    await self._consume(joined)

    async def _consume(self, joined: m.JoinGroupResponse) -> None:
        kind, member = m.SyncGroupRequest, (joined.generation_id, joined.member_id)
        assignments = [
            kind.Assignment(each.member_id, bytes(PARTITIONS[turn :: len(joined.members)]))
            for turn, each in enumerate(joined.members)
        ]
        sync = kind(GROUP, *member, None, "own", "turns", assignments)
        (synced,) = await self.ask(GROUP, [sync], allowed=_REJOIN)
        code, positions = synced.error_code, dict[int, int]()
        if not code:
            self.observed.generation = max(self.observed.generation, joined.generation_id)
        while not (code or self.ends):
            await asyncio.sleep(self.rng.uniform(0, 2 * _BACKOFF_S))
            with suppress(RetriableError):
                heartbeat = m.HeartbeatRequest(GROUP, *member)
                code = (await self.ask(GROUP, [heartbeat], allowed=_REJOIN))[0].error_code
                if synced.assignment:
                    n = self.rng.choice(synced.assignment)
                    if n not in positions:
                        positions[n] = max(0, await self.committed(n))
                    _, positions[n] = await self.fetch(n, positions[n])
                    code = await self.commit(GROUP, TOPIC, n, positions[n], member) or code

    async def watching(self) -> None:
        """Query lag like a monitoring tool, and fetch from random offsets, also mid-batch."""
        while not self.ends:
            await asyncio.sleep(self.rng.uniform(0, 3 * _BACKOFF_S))
            with suppress(RetriableError):
                partition = self.rng.choice(PARTITIONS)
                await self.committed(partition)
                end = await self.offset(partition, LATEST)
                await self.fetch(partition, self.rng.randint(0, end))

    async def remaking(self) -> None:
        """Repeatedly delete a topic while an offset commit is in flight, then recreate it."""
        while not self.ends:
            # Use a new name each time: a request that got no response may still take effect.
            topic, no_member = self._new_name().decode(), (-1, "")
            with suppress(RetriableError):
                await self.create(topic)
                await self.produce(topic, 0, [make_batch([(None, b"old", (), 0)])])
                await self.commit(topic, topic, 0, 1, no_member)
                delete = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(topic)], 10_000)
                await asyncio.gather(
                    self.ask(None, [delete], lambda r: r.responses[0]), self._commit_soon(topic)
                )
                await self.create(topic)
                found = await self.offset(0, LATEST, topic), await self.committed(0, topic, topic)
                self.observed.expect(
                    found == (0, -1), f"deleted: {topic} is recreated with {found}"
                )
            await asyncio.sleep(self.rng.uniform(0, 2))

    async def _commit_soon(self, topic: str) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.003))
        await self.commit(topic, topic, 0, 1, (-1, ""))

    def _new_name(self) -> bytes:
        return f"{self.name}-{next(self._numbers)}".encode()


async def retry(work: Callable[[], Awaitable[T]]) -> T:
    """Call `work` until it does not raise RetriableError, and return its result."""
    return await repeat_on_error(work, RetriableError)


def is_marker(batch: bytes) -> bool:
    """Return True for a control batch."""
    return bool(batch[22] & _CONTROL)


def batches_of(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the base offset, end offset and bytes of each batch in a Fetch response."""
    while data:
        first, size = int.from_bytes(data[:8]), 12 + int.from_bytes(data[8:12])
        if size == BATCH_HEAD_BYTES:
            raise RuleBroken(f"end: the batch at {first} has neither a record nor a marker")
        yield first, first + int.from_bytes(data[23:27]) + 1, data[:size]
        data = data[size:]
