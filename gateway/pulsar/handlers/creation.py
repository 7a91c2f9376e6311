"""Creation of topics on a client's behalf, within its rights and its partition quota."""

from __future__ import annotations

from contextlib import suppress

from corfu.cluster.rights import Operation
from corfu.gateway.core.partition_quota import partition_allowance
from corfu.gateway.core.pulsar_rows import TopicRow
from corfu.gateway.pulsar.authentication import PulsarCaller
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.names import NO_PARTITION, TopicName
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.catalog import TopicExistsError, check_partition
from corfu.gateway.pulsar.topics.topic import LoadedTopic


async def create_topic(
    service: PulsarService, caller: PulsarCaller, name: TopicName, partitions: int = 0
) -> TopicRow:
    """Like `PulsarCatalog.create`, if the client has the right and the quota."""
    caller.require(Operation.CREATE, name.stream)
    async with partition_allowance(service.catalog.registry, caller.principal) as allowance:
        allowance.take(name.stream, partitions)
        return await service.catalog.create(name, partitions)


async def open_topic(
    service: PulsarService, caller: PulsarCaller, name: TopicName, *, may_create: bool = True
) -> LoadedTopic:
    """Return the open topic for a producer or consumer of `name`, which this gateway must own.

    A missing topic is created without partitions, if `may_create` and the gateway's settings allow,
    and its namespace exists.
    """
    try:
        topic = await service.topic(name)
    except PulsarError as error:
        may_create &= service.defaults.auto_create and name.partition == NO_PARTITION
        if error.code is not ServerError.TOPIC_NOT_FOUND or not may_create:
            raise
        if not await service.catalog.has_namespace(name.namespace):
            raise PulsarError(
                ServerError.TOPIC_NOT_FOUND,
                f"namespace {name.namespace} does not exist: create it with the admin API",
            ) from error
        with suppress(TopicExistsError):
            await create_topic(service, caller, name)
        topic = await service.topic(name)
    # A gateway that was paused must not serve a new client from state that is out of date.
    await service.catalog.catch_up()
    service.refresh_topic(topic)
    topic.check_open()
    check_partition(topic.row, name)
    return topic
