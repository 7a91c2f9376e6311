"""The encoded responses of idle partitions, for consumers that send only full Fetch requests.

A partition is idle if the consumer has reached its end. librdkafka and aiokafka have no fetch
sessions, so each of their requests and responses lists it anyway.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, filterfalse, islice, repeat

from corfu.core.steps import Steps
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.messages import FetchRequest, FetchResponse, PartlyEncoded, TopicReference

_ITEMS_PER_STEP = 256
_TOPIC_US = 3
"""Estimated cost of encoding a topic."""

_Requested = tuple[TopicReference, FetchRequest.Partition]


class IdlePartitions:
    """The idle partitions of one connection: what it requests for each, and the response."""

    def __init__(self, version: int) -> None:
        self._version = version
        self._codec = wire.fetch_codec()
        self._requested: set[_Requested] = set()
        self._partitions: dict[TopicReference, dict[int, bytes]] = {}
        """The encoded responses, by topic and partition."""
        self._topics: dict[TopicReference, bytes] = {}
        """The encoded topics. Each topic of `_partitions` is either here or in `_outdated`."""
        self._outdated: dict[TopicReference, None] = {}

    def has(self, topic: TopicReference, number: int) -> bool:
        """Return True if a partition is idle."""
        return number in self._partitions.get(topic, ())

    def add(
        self,
        topic: TopicReference,
        requested: FetchRequest.Partition,
        response: FetchResponse.Partition,
    ) -> None:
        """Keep a partition's response, which must have no records."""
        self._requested.add((topic, requested))
        encoded = self._encode(response)
        self._partitions.setdefault(topic, {})[requested.partition] = encoded
        self._outdate(topic)

    def discard(self, topic: TopicReference, requested: FetchRequest.Partition) -> None:
        """Drop a partition's response, if it was kept."""
        if (topic, requested) in self._requested:
            self._requested.remove((topic, requested))
            self._outdate(topic)
            del self._partitions[topic][requested.partition]
            if not self._partitions[topic]:
                del self._partitions[topic], self._outdated[topic]

    def subtract_from(
        self, topics: Sequence[FetchRequest.Topic]
    ) -> Steps[list[FetchRequest.Topic] | None]:
        """Return a request's other partitions, or None if it omits or changes an idle one."""
        unlisted = self._requested.copy()
        active: dict[TopicReference, list[FetchRequest.Partition]] = {}
        for listed in _in_steps(topics):
            yield 1 + len(listed) // 2
            expected = len(unlisted) - len(listed)
            unlisted.difference_update(listed)
            if len(unlisted) > expected:
                for topic, requested in filterfalse(self._requested.__contains__, listed):
                    if not self.has(topic, requested.partition):
                        active.setdefault(topic, []).append(requested)
        return None if unlisted else [FetchRequest.Topic.of(*each) for each in active.items()]

    def merge(
        self, active: dict[TopicReference, list[FetchResponse.Partition]]
    ) -> Steps[Sequence[FetchResponse.Topic]]:
        """Return the topics of a response: the active partitions, followed by the idle ones."""
        topics = []
        for topic, responses in active.items():
            yield _TOPIC_US + len(self._partitions.get(topic, ())) // 64
            topics.append(self._topic(topic, responses))
            if topic in self._partitions:
                self._outdate(topic)
        for topic in [each for each in self._outdated if each not in active]:
            yield _TOPIC_US + len(self._partitions[topic]) // 64
            self._topics[topic] = self._encode(self._topic(topic, []))
            del self._outdated[topic]
        return PartlyEncoded(topics, self._topics.values())

    def _topic(
        self, topic: TopicReference, active: Iterable[FetchResponse.Partition]
    ) -> FetchResponse.Topic:
        idle = self._partitions.get(topic, {})
        return FetchResponse.Topic.of(topic, PartlyEncoded(active, idle.values()))

    def _encode(self, item: FetchResponse.Topic | FetchResponse.Partition) -> bytes:
        is_topic = type(item) is FetchResponse.Topic
        encoded = self._codec and self._codec.write_item(self._version, item, is_topic)
        return encoded or wire.write_item(FetchRequest, item, self._version)

    def _outdate(self, topic: TopicReference) -> None:
        self._topics.pop(topic, None)
        self._outdated[topic] = None


def _in_steps(topics: Sequence[FetchRequest.Topic]) -> Iterator[list[_Requested]]:
    """Yield a request's partitions in short lists, without running Python code for each."""
    for start in range(0, len(topics), _ITEMS_PER_STEP):
        some = topics[start : start + _ITEMS_PER_STEP]
        listed = chain.from_iterable(
            [zip(repeat(e.topic or e.topic_id), e.partitions) for e in some]
        )
        while len(step := list(islice(listed, _ITEMS_PER_STEP))) == _ITEMS_PER_STEP:
            yield step
        yield step
