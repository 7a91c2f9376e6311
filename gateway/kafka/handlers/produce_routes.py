"""Routes: the limits and label fields that all batches of a partition share, and their cache."""

from __future__ import annotations

from functools import lru_cache

from msgspec import Struct

from corfu.formats.batches import EXPANDED_BYTES_MAX, BatchInfo, Codec
from corfu.formats.labels import BATCH_JOINS, BATCH_TRANSACTIONAL, BatchLabel, first_slot
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition, find_led_partition
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.topic_copies import required_copies
from corfu.types import StreamId

from .config_defs import TOPIC_CONFIGS, TOPIC_DEFS, timestamp_defaults

_JOINS_SINCE = 12
"""The Produce version that introduced implicit joining of transactions."""

_CODECS = {each.name.lower() if each else "uncompressed": each for each in Codec}


class BatchLimits(Struct, frozen=True):
    """The constraints that a topic's configs place on its batches."""

    bytes_max: int
    needs_keys: bool
    uses_append_time: bool
    before_ms_max: int
    after_ms_max: int
    record_bytes_max: int
    codec: Codec | None
    """The codec in which batches are stored, or None for that of their producer."""
    codec_level: int

    @property
    def changes_plain_batches(self) -> bool:
        """Whether an uncompressed batch is rewritten before it is stored."""
        return self.uses_append_time or bool(self.codec)


@lru_cache(maxsize=256)
def _limits_from(*items: tuple[str, str]) -> BatchLimits:
    """Return the limits of a topic that has these configs."""
    own = dict(items)
    configs = TOPIC_CONFIGS | timestamp_defaults(own) | own
    level_name = f"compression.{configs['compression.type']}.level"
    key = TOPIC_DEFS.get(level_name)
    return BatchLimits(
        int(configs["max.message.bytes"]),
        "compact" in configs["cleanup.policy"],
        configs["message.timestamp.type"] == "LogAppendTime",
        int(configs["message.timestamp.before.max.ms"]),
        int(configs["message.timestamp.after.max.ms"]),
        int(configs.get("max.decompressed.message.bytes", EXPANDED_BYTES_MAX)),
        _CODECS.get(configs["compression.type"]),
        # Release 0.6 has stored levels above the maximum.
        0 if key is None else min(int(configs[level_name]), key.maximum or 0),
    )


def violations(checked: BatchInfo, limits: BatchLimits, now_ms: int) -> tuple[bool, bool, bool]:
    """Return whether a batch lacks a producer id, has times out of range, and lacks keys."""
    is_out_of_range = (
        checked.oldest_ms < now_ms - limits.before_ms_max
        or checked.newest_ms > now_ms + limits.after_ms_max
    )
    return (
        checked.is_transactional and checked.producer < 0,
        is_out_of_range and not limits.uses_append_time,
        bool(checked.keyless) and limits.needs_keys,
    )


class ProduceRoute(Struct, frozen=True):
    """A partition that is led here, with its stream, its first hash slot and its limits."""

    led: LedPartition
    stream: StreamId
    slot: int
    configs: dict[str, str]
    """The source of `limits`. A change of configs gives the topic another dict."""
    limits: BatchLimits
    copies_min: int

    @property
    def shared_fields(self) -> tuple[StreamId, int, StreamId, int, int, int]:
        """The first fields of a `BatchLabel`, which all batches of the partition share."""
        return self.stream, self.slot, self.stream, *self.led.key, self.led.fence

    def label_of(self, checked: BatchInfo, size: int, version: int) -> BatchLabel:
        """Return a batch's label. `LogWriter.append` changes the stream of a transactional one."""
        flags = 0
        if checked.is_transactional:
            flags = BATCH_TRANSACTIONAL | BATCH_JOINS * (version >= _JOINS_SINCE)
        return BatchLabel(
            *self.shared_fields, checked.count, size, checked.newest_ms, checked.producer,
            checked.epoch, checked.sequence, flags,
        )  # fmt: skip


class ProduceRoutes:
    """Caches the routes of this gateway's partitions, until its slots or the topics change."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._routes: dict[tuple[str, int], ProduceRoute] = {}
        self._topics_revision = -1
        # This covers a replaced or rolled-back state too: the gateway then leads no slot.
        broker.on_slots.append(lambda _gained, _lost: self._routes.clear())

    def find(self, partition: tuple[str, int], acks: int = -1) -> ProduceRoute | Code:
        """Return the route of a topic name and partition number, or the client's error code."""
        broker = self._broker
        if (revision := broker.state.topics_revision) != self._topics_revision:
            self._topics_revision = revision
            self._routes.clear()
        route = self._routes.get(partition)
        if route is None or route.configs is not route.led.topic.configs or not broker.is_loaded():
            if isinstance(led := find_led_partition(broker, *partition), Code):
                return led
            topic = led.topic
            slot = first_slot(partition[1], len(topic.partitions))
            limits = _limits_from(*topic.configs.items())
            copies_min = required_copies(topic.configs)
            route = ProduceRoute(led, topic.stream, slot, topic.configs, limits, copies_min)
            self._routes[partition] = route
        if (
            route.copies_min > 1
            and route.copies_min > broker.log.connection.layout.min_replicas
            and acks == -1
            # Release 0.6 has stored any value, and a rolling upgrade must not stop producers.
            and broker.is_upgraded
        ):
            return Code.NOT_ENOUGH_REPLICAS
        return route
