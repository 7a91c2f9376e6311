"""Creates the Kafka topics of a mirror's target, and adds the partitions that the source has added.

The gateways' state decides what a topic is, so the mirror appends the same commands as a gateway.
They precede the copied records in the log, so no gateway needs to be running.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.client.log_client import LogClient
from corfu.gateway.kafka.broker.checkpoints import request_deadline
from corfu.gateway.kafka.broker.topic_policies import policy_of
from corfu.gateway.kafka.broker.upgrade import append_command
from corfu.gateway.kafka.state.commands import CreatePartitions, CreateTopic
from corfu.gateway.kafka.state.topics import GENERATION_STEP
from corfu.messages import Shape, TopicPolicy


async def create_topic(log: LogClient, name: str, shape: Shape, time_us: int) -> None:
    """Create a topic of this shape, unless it exists, or the cluster has never had a gateway.

    A stream that exists without a shape stays as it is. The call can be repeated after any error.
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
    await append_command(log, command, time_us)
    if await log.archive.is_on():
        policy = TopicPolicy(stream, 0, policy_of(configs, own.partitions))
        await log.archive.set_topic_policies([policy], request_deadline(log))


async def add_partitions(log: LogClient, name: str, partitions: int, time_us: int) -> None:
    """Raise a topic's partition count to `partitions`. Do nothing if `name` is not a topic."""
    directory = log.directory
    if (own := directory.shapes.get(name)) is None or own.partitions >= partitions:
        return
    command = CreatePartitions(directory.known[name] + GENERATION_STEP, partitions)
    offset = await append_command(log, command, time_us)
    # If the topic has another generation, it ignores the command, and a gateway repairs the shape.
    shape = replace(own, partitions=partitions, revision=offset + 1)
    await directory.shape_streams({name: shape}, request_deadline(log))
