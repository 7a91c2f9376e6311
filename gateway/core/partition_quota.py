"""The quota on partitions, which keeps one key from using up the cluster's names and partitions.

A key is charged for every stream that it may create or resize, whoever has created it. A stream
costs the highest number of partitions or open shards that a protocol's clients have asked for, and
at least one. A deleted stream is free, unless streams are deleted faster than they are removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.deleted_streams import restore_name
from corfu.cluster.rights import Operation, ResourceType
from corfu.errors import UnavailableError, UsageError
from corfu.messages import HIDDEN_STREAMS_MAX

from .access import Principal
from .catalog_entries import catalog_entry
from .deleted_topics import DELETED_TOPICS_CELL, decode_deleted_topics
from .stream_registry import StreamRegistry

KafkaPartitions = Callable[[str], int | None]
"""Returns the partitions that Kafka clients have asked for in a stream, or 0.

The result is None for the stream of a deleted topic, if the gateways will remove it.
"""

_STREAMS_PER_TURN = 256


class PartitionQuotaError(UsageError):
    """A request would exceed its key's quota on partitions."""


class PartitionAllowance:
    """The partitions that one request may still create.

    Attributes:
        used: The partitions that are charged to the key.
    """

    def __init__(self, principal: Principal | None, costs: dict[str, int]) -> None:
        """`costs` has the charge for each stream. Without a principal, there is no limit."""
        self.used = sum(costs.values())
        self._principal = principal
        self._costs = costs

    def take(self, name: str, partitions: int) -> None:
        """Charge a stream with this total of partitions, or raise PartitionQuotaError."""
        principal, old = self._principal, self._costs.get(name, 0)
        more = max(partitions, 1) - old
        if more <= 0 or principal is None or (limit := principal.quotas.partitions) is None:
            return
        if (used := self.used + more) > limit:
            principal.record_denial(f"{more:,} more partitions for topic {name!r}")
            raise PartitionQuotaError(
                f"the key {principal.label} would have {used:,} partitions and shards, and its "
                f"quota is {limit:,}: delete a topic, or ask an admin to raise it with "
                "`corfu key quota --partitions`"
            )
        self.used, self._costs[name] = used, old + more


@asynccontextmanager
async def partition_allowance(
    registry: StreamRegistry, principal: Principal | None, kafka: KafkaPartitions | None = None
) -> AsyncIterator[PartitionAllowance]:
    """Provide a key's allowance, to one of its requests at a time. Create the partitions within.

    A Kafka gateway passes `kafka`, and the others read the same counts from the directory. Requests
    to different gateways do not wait for each other, so each may grant the same remainder once.
    """
    if principal is None or principal.quotas.partitions is None:
        yield PartitionAllowance(None, {})
        return
    async with principal.creation_lock:
        yield PartitionAllowance(principal, await _costs(registry, principal, kafka))


def needs_write_check(registry: StreamRegistry, principal: Principal | None, name: str) -> bool:
    """Return True if `check_write` must precede a key's append to a stream."""
    return (
        principal is not None
        and principal.quotas.partitions is not None
        and registry.deleted_streams.may_include(name)
        and _is_charged(principal, name)
    )


async def check_write(
    registry: StreamRegistry,
    principal: Principal | None,
    name: str,
    kafka: KafkaPartitions | None = None,
) -> None:
    """Restore a deleted stream for an append, which charges it. Raises PartitionQuotaError."""
    if needs_write_check(registry, principal, name) and await registry.deleted_streams.includes(
        name
    ):
        async with partition_allowance(registry, principal, kafka) as allowance:
            allowance.take(name, 1)
            await restore_name(registry.log, name)
            await registry.deleted_streams.current()


def _is_charged(principal: Principal, name: str) -> bool:
    operations = Operation.CREATE, Operation.ALTER
    return any(principal.allows(each, ResourceType.TOPIC, name) for each in operations)


async def _costs(
    registry: StreamRegistry, principal: Principal, kafka: KafkaPartitions | None
) -> dict[str, int]:
    log, deadline = registry.log, registry.log.internals.deadline(None)
    streams = list(await log.directory.streams(deadline))
    streams += [each.name for each in await log.guarded.list_all(deadline) if ":" not in each.name]
    names = [name async for name in _paced(streams) if _is_charged(principal, name)]
    if principal.is_expired:
        # Its rules were withdrawn during an outage, so no stream would count.
        raise UnavailableError(f"the rights of the key {principal.label} cannot be confirmed")
    if kafka is None:
        kafka = await _kafka_partitions(log.directory, names, deadline)
    elif deleted := [name for name in names if name in log.directory.shapes and not kafka(name)]:
        await log.directory.refresh_shapes(deadline, deleted)
    catalogs, costs = await registry.catalogs(deadline), {}
    has_room = log.directory.stream_count < 0.8 * HIDDEN_STREAMS_MAX
    hidden = await registry.deleted_streams.current() if names and has_room else {}
    async for name in _paced(names):
        # Reading the shapes may have shown that a stream was removed.
        if name in log.directory.known:
            entries = (catalog_entry(each, rows, name) for each, rows in catalogs.items())
            live = [max(e.is_managed, e.partitions) for e in entries if e and not e.is_deleted]
            of_kafka = kafka(name)
            is_deleted = of_kafka is None or log.directory.known[name] in hidden
            costs[name] = max(0 if is_deleted else 1, of_kafka or 0, *live)
    return costs


async def _kafka_partitions(
    directory: DirectoryClient, names: list[str], deadline: float
) -> KafkaPartitions:
    deleted = set()
    if names and await directory.has_gateways(deadline):
        await directory.refresh_shapes(deadline, names)
        deleted = decode_deleted_topics((await directory.cells(deadline)).get(DELETED_TOPICS_CELL))

    def partitions(name: str) -> int | None:
        if (shape := directory.shapes.get(name)) is None:
            return 0
        return None if directory.known[name] in deleted else shape.partitions

    return partitions


async def _paced(names: list[str]) -> AsyncIterator[str]:
    """Yield the names, and let other clients' requests run in between."""
    for number, name in enumerate(names, 1):
        yield name
        if not number % _STREAMS_PER_TURN:
            await asyncio.sleep(0)
