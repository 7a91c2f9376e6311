"""Handlers of the commands with which clients find topics, their partitions and their owners."""

from __future__ import annotations

from corfu.cluster.rights import Operation
from corfu.gateway.pulsar.protocol.errors import not_allowed
from corfu.gateway.pulsar.protocol.names import NO_PARTITION, checked_namespace, parse_topic
from corfu.gateway.pulsar.protocol.wire import (
    LOOKUP_CONNECT,
    METADATA_SUCCESS,
    TOPICS_NON_PERSISTENT,
    Command,
    Proto,
)
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.session import Session
from corfu.gateway.pulsar.topics.catalog import check_partition, partition_names, topic_not_found

from .retry_topics import keeps_dead_letter_topic


def check_listener(name: str) -> None:
    """Raise PulsarError if a lookup names a listener, whose address the gateway cannot know."""
    if name:
        raise not_allowed(f"this gateway has no listener {name[:100]!r}: omit the listener name")


async def handle_lookup(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve LookupTopic. The topic need not exist."""
    check_listener(request.advertised_listener_name)
    url = (await service.ownership.find(parse_topic(request.topic).stream)).service
    # A client reads only the field of its own scheme, and a gateway has one listener.
    session.send(
        Command.LOOKUP_TOPIC_RESPONSE,
        request_id=request.request_id,
        response=LOOKUP_CONNECT,
        authoritative=True,
        broker_service_url=url,
        broker_service_url_tls=url if url.startswith("pulsar+ssl:") else None,
    )


async def handle_partitions(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve PartitionedTopicMetadata. It creates no topic: the first producer or consumer does."""
    name = parse_topic(request.topic)
    row, is_partition = await service.catalog.find(name), name.partition != NO_PARTITION
    may_create = service.defaults.auto_create and (
        request.metadata_auto_creation_enabled
        or await keeps_dead_letter_topic(service, session.caller, name)
    )
    if row is None and (is_partition or not may_create):
        raise topic_not_found(name)
    if row is not None and is_partition:
        check_partition(row, name)
    session.send(
        Command.PARTITIONED_TOPIC_METADATA_RESPONSE,
        request_id=request.request_id,
        response=METADATA_SUCCESS,
        partitions=0 if row is None or is_partition else row.partitions,
    )


async def handle_list_topics(service: PulsarService, session: Session, request: Proto) -> None:
    """Serve GetTopicsOfNamespace, which lists each partition. The client applies its pattern."""
    namespace, names = checked_namespace(request.namespace), []
    if request.mode != TOPICS_NON_PERSISTENT:
        for name, row in (await service.catalog.topics(namespace)).items():
            if session.caller.allows(Operation.DESCRIBE, name.stream):
                names += partition_names(row, name)
    session.send(
        Command.GET_TOPICS_OF_NAMESPACE_RESPONSE,
        request_id=request.request_id,
        topics=list(map(str, names)),
    )
