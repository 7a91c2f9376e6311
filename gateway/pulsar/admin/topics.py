"""Admin requests that list, create, change and delete topics, and HTTP lookup."""

from __future__ import annotations

from msgspec import Struct

from corfu.cluster.rights import Operation
from corfu.gateway.core.partition_quota import partition_allowance
from corfu.gateway.core.pulsar_rows import TopicRow
from corfu.gateway.pulsar.handlers import creation
from corfu.gateway.pulsar.handlers.lookup import check_listener
from corfu.gateway.pulsar.protocol.names import NO_PARTITION, TopicName
from corfu.gateway.pulsar.topics.catalog import checked_partitions, partition_names

from .calls import AdminCall, conflict, not_found, precondition_failed
from .retention import scale_size_limit


class _PartitionedTopic(Struct):
    partitions: int


async def look_up(call: AdminCall) -> dict[str, str | None]:
    """Return the URLs of a topic's owner."""
    check_listener(call.query.get("listenerName", ""))
    owner = await call.service.ownership.find(call.topic.stream)
    has_tls = owner.service.startswith("pulsar+ssl:")
    # The C++ and Python clients need both broker URLs to be present.
    return {
        "brokerUrl": None if has_tls else owner.service,
        "brokerUrlTls": owner.service if has_tls else None,
        "httpUrl": None if has_tls else owner.http,
        "httpUrlTls": owner.http if has_tls else None,
        "nativeUrl": owner.service,
    }


async def list_topics(call: AdminCall) -> list[str]:
    """List a namespace's topics. A partitioned topic is listed as its partitions."""
    if call.query.get("mode") == "NON_PERSISTENT":
        return []
    topics = await _visible_topics(call)
    return [str(each) for name, row in topics.items() for each in partition_names(row, name)]


async def list_partitioned_topics(call: AdminCall) -> list[str]:
    """List a namespace's partitioned topics."""
    return [str(name) for name, row in (await _visible_topics(call)).items() if row.partitions]


async def list_non_persistent_topics(_call: AdminCall) -> list[str]:
    """Return no topics. Admin clients merge this list with that of the persistent ones."""
    return []


async def get_partitions(call: AdminCall) -> dict[str, int]:
    """Return a topic's partition count, which is 0 for a partition or a non-partitioned topic."""
    service, name = call.service, call.topic
    will_create = call.flag("checkAllowAutoCreation") and service.defaults.auto_create
    row = await (service.catalog.find(name) if will_create else call.find_topic())
    return {"partitions": row.partitions if row and name.partition == NO_PARTITION else 0}


async def create_topic(call: AdminCall) -> None:
    """Create a non-partitioned topic."""
    await creation.create_topic(call.service, call.caller, _whole_topic(call))


async def create_partitioned_topic(call: AdminCall) -> None:
    """Create a partitioned topic."""
    await creation.create_topic(
        call.service, call.caller, _whole_topic(call), _partition_count(call)
    )


async def add_partitions(call: AdminCall) -> None:
    """Raise the partition count of a partitioned topic."""
    if not (before := (await call.find_topic()).partitions):
        raise conflict(f"{call.topic} is not a partitioned topic")
    name, partitions = _whole_topic(call), _partition_count(call)
    registry = call.service.catalog.registry
    async with partition_allowance(registry, call.caller.principal) as allowance:
        allowance.take(name.stream, partitions)
        await call.service.add_partitions(name, partitions)
    await scale_size_limit(call, before, partitions)


async def delete_topic(call: AdminCall) -> None:
    """Delete a non-partitioned topic."""
    if (await call.find_topic()).partitions:
        raise conflict(f"{call.topic.base} is partitioned: delete it as a partitioned topic")
    await call.service.delete_topic(
        call.topic, force=call.flag("force"), is_admin=call.caller.is_admin
    )


async def delete_partitioned_topic(call: AdminCall) -> None:
    """Delete a partitioned topic."""
    if not (await call.find_topic()).partitions:
        raise not_found(f"partitioned topic {call.topic}")
    await call.service.delete_topic(
        _whole_topic(call), force=call.flag("force"), is_admin=call.caller.is_admin
    )


async def unload(call: AdminCall) -> None:
    """Disconnect the clients of all the topic's partitions, which then reconnect."""
    await call.find_topic()
    await call.service.unload(call.topic.base)


async def get_deduplication(call: AdminCall) -> bool | None:
    """Return a topic's deduplication policy; with `applied`, the one in force."""
    row = await call.find_topic()
    return (
        call.service.deduplicates(call.topic.stream) if call.flag("applied") else row.deduplication
    )


async def set_deduplication(call: AdminCall) -> None:
    """Enable or disable deduplication for a topic."""
    await call.service.catalog.set_deduplication(_whole_topic(call), call.json(bool))
    await call.service.refresh()


async def remove_deduplication(call: AdminCall) -> None:
    """Return a topic to its namespace's deduplication policy."""
    await call.service.catalog.set_deduplication(_whole_topic(call), None)
    await call.service.refresh()


async def _visible_topics(call: AdminCall) -> dict[TopicName, TopicRow]:
    topics, allows = await call.service.catalog.topics(call.namespace), call.caller.allows
    return {name: row for name, row in topics.items() if allows(Operation.DESCRIBE, name.stream)}


def _whole_topic(call: AdminCall) -> TopicName:
    if (name := call.topic).partition != NO_PARTITION:
        raise precondition_failed(f"{name} is the name of a partition: use {name.base}")
    return name


def _partition_count(call: AdminCall) -> int:
    is_object = call.body.lstrip().startswith(b"{")
    count = call.json(_PartitionedTopic).partitions if is_object else call.json(int)
    return checked_partitions(count)
