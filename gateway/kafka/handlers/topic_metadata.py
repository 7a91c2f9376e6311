"""The encoded topics of Metadata responses, which are kept until they or the leaders change."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

from corfu.core.steps import Steps
from corfu.gateway.kafka.messages import MetadataRequest, MetadataResponse, PartlyEncoded
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.topics import Topic
from corfu.gateway.kafka.wire import write_item

_LISTING_BYTES_MAX = 8 << 20
"""Limit on the cached lists of all topics. Each tenant has its own."""

_LISTING_OVERHEAD_BYTES = 4096
_CACHED_US, _TOPIC_US, _PARTITION_US = 2, 15, 4
"""Estimated costs of finding an encoded topic, and of encoding a topic or a partition."""


class TopicMetadataCache:
    """Encodes topics for one API version, one list of brokers and one assignment of slots."""

    def __init__(
        self, version: int, brokers: Sequence[int], leaders: Sequence[int], replicas: int
    ) -> None:
        self._version, self._leaders = version, tuple(leaders)
        # The real replicas are on the storage units. List the gateways that could take over.
        self._replicas = {
            id_: [*brokers[at:], *brokers[:at]][:replicas] for at, id_ in enumerate(brokers)
        }
        self._topics: dict[int, tuple[int, int, bytes]] = {}
        """The partition count, the authorized operations and the encoding, by generation."""
        self._listings: dict[Hashable, PartlyEncoded[MetadataResponse.Topic]] = {}
        self._listing_bytes, self._listed_revision = 0, -1

    def encode(self, state: GatewayState, topic: Topic, operations: int) -> Steps[bytes]:
        """Return one topic, with these authorized operations."""
        yield _CACHED_US
        count, cached = len(topic.partitions), self._topics.get(topic.generation)
        if cached is not None and cached[:2] == (count, operations):
            return cached[2]
        described = MetadataResponse.Topic(
            name=topic.name,
            topic_id=topic.id,
            partitions=[self._describe(topic, index) for index in range(count)],
            topic_authorized_operations=operations,
        )
        if len(self._topics) > 2 * len(state.topics):
            self._topics = {id_: each for id_, each in self._topics.items() if id_ in state.topics}
        encoded = write_item(MetadataRequest, described, self._version)
        self._topics[topic.generation] = count, operations, encoded
        yield _TOPIC_US + _PARTITION_US * count
        return encoded

    def list_all(
        self, state: GatewayState, rights: Hashable, operations: Callable[[str], int | None]
    ) -> Steps[PartlyEncoded[MetadataResponse.Topic]]:
        """Return all topics that a client may describe. The result must not be changed.

        Args:
            state: The current state.
            rights: Equal only for calls whose `operations` return the same.
            operations: Returns a topic's authorized operations, or None to omit the topic.
        """
        revision = state.topics_revision
        if revision != self._listed_revision or self._listing_bytes > _LISTING_BYTES_MAX:
            self._listings, self._listing_bytes, self._listed_revision = {}, 0, revision
        # If the topics change between the steps, the next call discards this dictionary.
        listings = self._listings
        if rights not in listings:
            encoded = []
            for topic in list(state.topics.values()):
                yield 1
                if (allowed := operations(topic.name)) is not None:
                    encoded.append((yield from self.encode(state, topic, allowed)))
            if rights not in listings:
                listings[rights] = PartlyEncoded((), encoded)
                self._listing_bytes += len(listings[rights].encoded) + _LISTING_OVERHEAD_BYTES
        return listings[rights]

    def _describe(self, topic: Topic, index: int) -> MetadataResponse.Partition:
        leader = self._leaders[topic.slot(index)]
        if (replicas := self._replicas.get(leader)) is None:
            return MetadataResponse.Partition(Code.LEADER_NOT_AVAILABLE, index)
        return MetadataResponse.Partition(
            partition_index=index, leader_id=leader, replica_nodes=replicas, isr_nodes=replicas
        )
