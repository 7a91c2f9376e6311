"""The idle partitions of each consumer connection, whose part of a Fetch response is reused.

A partition is idle if the consumer has reached its end. Without fetch sessions, every request and
response lists it anyway. The gateway therefore keeps its encoded response, and neither resolves,
watches nor encodes it again until it changes or the consumer asks for something else.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, filterfalse, islice, repeat

from corfu.gateway.kafka import wire
from corfu.gateway.kafka.messages import ClientSession, FetchRequest, FetchResponse, PartlyEncoded
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.steps import Steps

IDLE_PARTITIONS_MAX = 1 << 18
"""Limit for all connections together. Further idle partitions are handled like active ones."""

_ITEMS_PER_STEP = 256
_CHANGE_US = 3
"""Estimated cost of removing a partition, or of encoding a topic."""

_Requested = tuple[str, FetchRequest.Partition]


class IdleRegistry:
    """The `IdlePartitions` of all connections, by connection and by partition."""

    def __init__(self) -> None:
        self.count = 0
        self.by_session: dict[ClientSession, IdlePartitions] = {}
        self.by_partition: dict[PartitionKey, dict[IdlePartitions, None]] = {}

    def open(self, session: ClientSession) -> IdlePartitions:
        """Return a connection's idle partitions, which are kept until it is closed."""
        if session not in self.by_session:
            self.by_session[session] = IdlePartitions(self)
            session.on_closed.append(lambda: self.by_session.pop(session).close())
        return self.by_session[session]

    def watch(self, key: PartitionKey, idle: IdlePartitions) -> bool:
        """Report a partition's changes to `idle`. Return False at `IDLE_PARTITIONS_MAX`."""
        if self.count >= IDLE_PARTITIONS_MAX:
            return False
        self.count += 1
        self.by_partition.setdefault(key, {})[idle] = None
        return True

    def unwatch(self, keys: Collection[PartitionKey], idle: IdlePartitions) -> None:
        """Stop reporting the changes of these partitions to `idle`."""
        self.count -= len(keys)
        for key in keys:
            del self.by_partition[key][idle]
            if not self.by_partition[key]:
                del self.by_partition[key]

    def mark_changed(self, key: PartitionKey) -> None:
        """Report that a partition's offsets or leader have changed."""
        for idle in self.by_partition.get(key, ()):
            idle.changed[key] = None
            if idle.on_changed is not None:
                idle.on_changed()


class IdlePartitions:
    """The idle partitions of one connection, which has at most one Fetch in progress.

    Attributes:
        changed: The partitions whose responses are outdated. They stay until `take_changed`.
        on_changed: Wakes the waiting Fetch, if there is one.
    """

    def __init__(self, registry: IdleRegistry) -> None:
        self.changed: dict[PartitionKey, None] = {}
        self.on_changed: Callable[[], None] | None = None
        self._registry = registry
        self._version = 0
        self._conditions: object = None
        self._requested: set[_Requested] = set()
        self._by_key: dict[PartitionKey, _Requested] = {}
        self._partitions: dict[str, dict[int, bytes]] = {}
        """The encoded responses, by topic and partition."""
        self._topics: dict[str, bytes] = {}
        """The encoded topics. Each topic of `_partitions` is either here or in `_outdated`."""
        self._outdated: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self._by_key)

    def has(self, topic: str, number: int) -> bool:
        """Return True if a partition is idle."""
        return number in self._partitions.get(topic, ())

    def begin(
        self, topics: Sequence[FetchRequest.Topic], version: int, conditions: object
    ) -> Steps[Sequence[FetchRequest.Topic]]:
        """Begin a request, and return the partitions that it lists apart from the idle ones.

        Afterwards the request lists every idle partition. `conditions` is everything else on which
        the responses depend: none is kept if it differs from that of the previous request.
        """
        if (version, conditions) != (self._version, self._conditions):
            self.mark_all_changed()
        yield from self.take_changed()
        self._version, self._conditions = version, conditions
        if not self:
            return topics
        unlisted = self._requested.copy()
        active: dict[str, list[FetchRequest.Partition]] = {}
        for listed in _in_steps(topics):
            yield _ITEMS_PER_STEP // 2
            expected = len(unlisted) - len(listed)
            unlisted.difference_update(listed)
            if len(unlisted) > expected:
                for name, requested in filterfalse(self._requested.__contains__, listed):
                    active.setdefault(name, []).append(requested)
        if unlisted:
            # The consumer has paused, lost or moved a partition.
            self.mark_all_changed()
            yield from self.take_changed()
            return topics
        return [FetchRequest.Topic(*each) for each in active.items()]

    def mark_all_changed(self) -> None:
        """Treat all responses as outdated."""
        self.changed = dict.fromkeys(self._by_key)

    def take_changed(self) -> Steps[list[FetchRequest.Topic]]:
        """Remove the partitions that have changed, and return them as they were requested."""
        taken: dict[str, list[FetchRequest.Partition]] = {}
        for key in list(self.changed):
            yield _CHANGE_US
            name, requested = self._remove(key)
            taken.setdefault(name, []).append(requested)
        return [FetchRequest.Topic(*each) for each in taken.items()]

    def close(self) -> None:
        """Stop watching the partitions. The connection is closed, so no request follows."""
        self._registry.unwatch(self._by_key, self)

    def add(
        self,
        key: PartitionKey,
        topic: str,
        requested: FetchRequest.Partition,
        response: FetchResponse.Partition,
    ) -> None:
        """Keep a partition's response, which must be current and have no records."""
        if self._registry.watch(key, self):
            self._by_key[key] = topic, requested
            self._requested.add(self._by_key[key])
            encoded = wire.write_item(FetchRequest, response, self._version)
            self._partitions.setdefault(topic, {})[requested.partition] = encoded
            self._outdate(topic)

    def merge(
        self, active: dict[str, list[FetchResponse.Partition]]
    ) -> Steps[Sequence[FetchResponse.Topic]]:
        """Return the topics of a response: the active partitions, followed by the idle ones."""
        topics = []
        for name, responses in active.items():
            yield _CHANGE_US + len(self._partitions.get(name, ())) // 64
            topics.append(self._topic(name, responses))
            if name in self._partitions:
                self._outdate(name)
        for name in [each for each in self._outdated if each not in active]:
            yield _CHANGE_US + len(self._partitions[name]) // 64
            self._topics[name] = wire.write_item(FetchRequest, self._topic(name, []), self._version)
            del self._outdated[name]
        return PartlyEncoded(topics, self._topics.values())

    def _topic(self, name: str, active: Iterable[FetchResponse.Partition]) -> FetchResponse.Topic:
        idle = self._partitions.get(name, {})
        return FetchResponse.Topic(name, PartlyEncoded(active, idle.values()))

    def _outdate(self, topic: str) -> None:
        self._topics.pop(topic, None)
        self._outdated[topic] = None

    def _remove(self, key: PartitionKey) -> _Requested:
        topic, requested = listed = self._by_key.pop(key)
        self._requested.remove(listed)
        self.changed.pop(key, None)
        self._outdate(topic)
        del self._partitions[topic][requested.partition]
        if not self._partitions[topic]:
            del self._partitions[topic], self._outdated[topic]
        self._registry.unwatch([key], self)
        return listed


def _in_steps(topics: Sequence[FetchRequest.Topic]) -> Iterator[list[_Requested]]:
    """Yield a request's partitions in short lists, without running Python code for each."""
    for start in range(0, len(topics), _ITEMS_PER_STEP):
        some = topics[start : start + _ITEMS_PER_STEP]
        listed = chain.from_iterable([zip(repeat(each.topic), each.partitions) for each in some])
        while len(step := list(islice(listed, _ITEMS_PER_STEP))) == _ITEMS_PER_STEP:
            yield step
        yield step
