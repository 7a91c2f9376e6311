"""The Kafka gateway's part of the quota on partitions, which `core/partition_quota.py` defines."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from corfu.errors import UnavailableError, UsageError
from corfu.gateway.core.access import Principal
from corfu.gateway.core.catalog_entries import CATALOGS
from corfu.gateway.core.deleted_topics import DELETED_TOPICS_CELL, encode_deleted_topics
from corfu.gateway.core.partition_quota import (
    KafkaPartitions,
    PartitionAllowance,
    PartitionQuotaError,
    check_write,
    partition_allowance,
)
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import Cell

from .checkpoints import request_deadline


class QuotaBroker(Protocol):
    """The parts of the broker that the quota needs."""

    registry: StreamRegistry

    @property
    def state(self) -> GatewayState:
        """The current gateway state."""

    async def catch_up_on(self) -> None:
        """Wait until the list of topics includes every change that completed before this call."""


def topic_allowance(
    broker: QuotaBroker, principal: Principal | None
) -> AbstractAsyncContextManager[PartitionAllowance]:
    """Like `partition_allowance`, for a broker that has caught up."""
    return partition_allowance(broker.registry, principal, _partitions_of(broker))


async def check_produce(broker: QuotaBroker, tenant: Principal, name: str) -> Code:
    """Like `check_write`, but return an error code."""
    try:
        await check_write(broker.registry, tenant, name, _partitions_of(broker))
    except UnavailableError:
        return Code.NOT_LEADER_OR_FOLLOWER
    except UsageError:
        return Code.POLICY_VIOLATION
    return Code.NONE


def _partitions_of(broker: QuotaBroker) -> KafkaPartitions:
    def partitions(name: str) -> int | None:
        directory = broker.registry.log.directory
        if directory.known.get(name) in broker.state.deleted.waiting:
            return None
        topic = broker.state.topic(name)
        return len(topic.partitions) if topic and (name in directory.shapes or topic.earlier) else 0

    return partitions


def take_partitions(allowance: PartitionAllowance, name: str, total: int) -> None:
    """Like `PartitionAllowance.take`, but raise RefusedError."""
    try:
        allowance.take(name, total)
    except PartitionQuotaError as error:
        raise RefusedError(Code.POLICY_VIOLATION, str(error)) from error


async def publish_deleted_topics(broker: QuotaBroker) -> None:
    """Update the cell of deleted topics, if a Kinesis or Pulsar gateway has run."""
    log = broker.registry.log
    if log.directory.guarded.keys().isdisjoint(CATALOGS.values()):
        return
    cells = await log.directory.cells(request_deadline(log))
    cell = cells.get(DELETED_TOPICS_CELL, Cell(DELETED_TOPICS_CELL, 0, b""))
    while True:
        # The state is read after the cell, so it is at least as new as that of the cell's writer.
        await broker.catch_up_on()
        state = broker.state
        deleted = (id_ for id_, each in state.generations.items() if each not in state.topics)
        if (value := encode_deleted_topics(deleted)) == cell.value:
            return
        wanted = Cell(DELETED_TOPICS_CELL, cell.number + 1, value)
        if (cell := await log.directory.raise_cell(wanted, request_deadline(log))) == wanted:
            return
