"""Creates the Kafka topics of a mirror's target, and copies their partition counts and configs.

The gateways' state decides what a topic is, so the mirror appends the same commands as a gateway.
They precede the copied records in the log, so no gateway needs to be running.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.errors import NotMarkedError
from corfu.formats.generations import GENERATION_STEP
from corfu.formats.key_placement import NATIVE_SHAPE
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.state_reader import KafkaState
from corfu.gateway.kafka.broker.topic_policies import policy_of
from corfu.gateway.kafka.broker.topic_retention import is_compacted
from corfu.gateway.kafka.broker.upgrade import append_command
from corfu.gateway.kafka.state.commands import ConfigureTopic, CreatePartitions, CreateTopic
from corfu.gateway.kafka.state.topics import NATIVE_PARTITIONS
from corfu.messages import COMMANDS_STREAM, KeyHash, Shape, TopicPolicy
from corfu.types import Offset


class SourceTopic(Struct, frozen=True):
    """A source stream as Kafka clients see it. The defaults are those of a native stream.

    `configs` is None if they are unknown. `earlier` and `applied_hash` are those of `Topic`.
    """

    partitions: int = NATIVE_PARTITIONS
    hash: KeyHash = KeyHash.NATIVE
    configs: dict[str, str] | None = None
    earlier: tuple[tuple[Offset, int], ...] = ()
    is_deleted: bool = False
    applied_hash: KeyHash = KeyHash.NATIVE

    def partitions_at(self, offset: Offset) -> int:
        """Return the number of partitions that the topic had at a log offset."""
        for end, count in self.earlier:
            if offset < end:
                return count
        return self.partitions


async def create_topic(log: LogClient, name: str, shape: Shape, *, sets_policy: bool) -> None:
    """Create a topic of this shape, unless it exists, or the cluster has never had a gateway.

    A stream that exists without a shape stays as it is. Without `sets_policy`, the topic keeps all
    records until it gets a policy. The call can be repeated after any error.
    """
    directory = log.directory
    if not await directory.has_gateways(request_deadline(log)):
        return
    await directory.refresh_shapes(request_deadline(log), [name])
    if name not in directory.known:
        # Any shape that a gateway sets has a higher revision.
        await directory.shape_streams({name: replace(shape, revision=0)}, request_deadline(log))
    if (own := directory.shapes.get(name)) is None or own.revision:
        return
    stream = directory.known[name]
    configs = {"cleanup.policy": "compact"} if own.compacted else {}
    command = CreateTopic(name, stream + GENERATION_STEP, own.partitions, own.hash, configs)
    await append_command(log, command, log.internals.wall_us())
    if sets_policy and await log.archive.has_policies():
        policy = TopicPolicy(stream, 0, policy_of(configs, own.partitions))
        # Without the gateway mark, a compacted topic keeps everything, which is a named difference.
        with suppress(NotMarkedError):
            await log.archive.set_topic_policies([policy], request_deadline(log))


def kept_partitions(log: LogClient, name: str, wanted: SourceTopic) -> int | None:
    """Return the partition count of a target stream; None if it lacks partitions of the source."""
    directory = log.directory
    if (shape := directory.shapes.get(name)) is not None:
        return shape.partitions if shape.partitions >= wanted.partitions else None
    is_native = (wanted.partitions, wanted.hash) == (NATIVE_PARTITIONS, KeyHash.NATIVE)
    is_same = is_native and _has_same_hash(log, name, wanted)
    return NATIVE_PARTITIONS if is_same and COMMANDS_STREAM in directory.known else None


def _has_same_hash(log: LogClient, name: str, wanted: SourceTopic) -> bool:
    return log.directory.placements.get(name, NATIVE_SHAPE).hash is wanted.applied_hash


async def copy_topic(
    kafka: KafkaState, name: str, wanted: SourceTopic, *, copies_configs: bool
) -> list[str]:
    """Give a target stream the partitions and configs of its source. Return the differences."""
    log, found = kafka.log, []
    has_gateways = await log.directory.has_gateways(request_deadline(log))
    if wanted.is_deleted:
        return ["the source has deleted its Kafka topic, and this cluster has not"]
    if name not in log.directory.shapes:
        plain = SourceTopic(applied_hash=wanted.applied_hash)
        is_plain = replace(wanted, configs=wanted.configs or None) == plain
        if is_plain and (not has_gateways or _has_same_hash(log, name, wanted)):
            return []
        if not has_gateways or wanted.hash is not KeyHash.NATIVE:
            return [
                "the topic is copied without its partitions and configs, because no Kafka gateway "
                "had run in this cluster, or the stream already existed"
            ]
    if (topic := await kafka.open_topic(name)) is None:
        why = kafka.problem or "its topic was deleted in this cluster"
        return [f"its partition count and configs are not copied: {why}"]
    partitions, configs, offset = max(len(topic.partitions), wanted.partitions), topic.configs, 0
    if len(topic.partitions) < partitions:
        offset = await kafka.write(CreatePartitions(topic.generation, partitions))
    if wanted.configs is not None and wanted.configs != configs:
        if copies_configs:
            configs = wanted.configs
            offset = await kafka.write(ConfigureTopic(topic.generation, {**configs}, True))
        else:
            names = sorted({key for key, _ in wanted.configs.items() ^ configs.items()})
            found.append(f"the Kafka configs {', '.join(names)} differ: see --policies")
    old = log.directory.shapes.get(name)
    if offset or partitions != (NATIVE_PARTITIONS if old is None else old.partitions):
        shape = Shape(
            partitions, topic.hash, is_compacted(configs), max(offset + 1, kafka.state.at)
        )
        await log.directory.shape_streams({name: shape}, request_deadline(log))
    if (partitions, topic.applied_hash) != (wanted.partitions, wanted.applied_hash):
        found.append(
            f"it has {partitions} partitions with the key hash {topic.applied_hash.name.lower()}, "
            f"and the source has {wanted.partitions} with {wanted.applied_hash.name.lower()}"
        )
    return found
