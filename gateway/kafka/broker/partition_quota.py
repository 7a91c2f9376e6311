"""The quota on partitions, which keeps one key from using up the cluster's names and partitions.

Topics have no owner. A key is charged for every topic that it has the right to create or to
enlarge, and with one partition for each such deleted topic whose name is still in the directory.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from corfu.gateway.core.access import Principal
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.rights import Operation, ResourceType

from .broker import Broker
from .scheduler import WorkBudget

_TOPIC_US = 3


class PartitionAllowance:
    """The partitions that one request may still create."""

    def __init__(self, principal: Principal | None = None) -> None:
        """Start with nothing used. Without a principal, there is no limit."""
        self._principal = principal
        self._used = 0
        self._deleted: set[str] = set()

    async def count_existing(self, broker: Broker, budget: WorkBudget) -> None:
        """Count the topics of the current state, and the deleted ones."""
        state, names = broker.state, broker.log.directory.names
        async for stream in budget.paced(list(state.generations), _TOPIC_US):
            if (topic := state.topic_of(stream)) is not None:
                self._used += len(topic.partitions) if self._is_charged(topic.name) else 0
                continue
            name = state.deleted.waiting.get(stream) or names.get(stream)
            if name is not None and self._is_charged(name):
                self._used += 1
                self._deleted.add(name)

    def take(self, name: str, partitions: int) -> None:
        """Charge new partitions of a topic, or raise RefusedError if they exceed the quota."""
        principal = self._principal
        if principal is None or (limit := principal.quotas.partitions) is None:
            return
        used = self._used + partitions - (name in self._deleted)
        if used > limit:
            principal.record_denial(f"{partitions:,} more partitions for topic {name!r}")
            raise RefusedError(
                Code.POLICY_VIOLATION,
                f"the key {principal.label} would have {used:,} partitions, counting one for each "
                f"deleted topic, and its quota is {limit:,}: an admin can raise it with "
                "`corfu key quota --partitions`",
            )
        self._used = used

    def _is_charged(self, name: str) -> bool:
        return self._principal is not None and (
            self._principal.allows(Operation.CREATE, ResourceType.TOPIC, name)
            or self._principal.allows(Operation.ALTER, ResourceType.TOPIC, name)
        )


@asynccontextmanager
async def partition_allowance(
    broker: Broker, principal: Principal | None, budget: WorkBudget
) -> AsyncIterator[PartitionAllowance]:
    """Provide a key's allowance, to one of its requests at a time. Create the topics within.

    The caller must have caught up. Requests to different gateways do not wait for each other, so
    each gateway may grant the same remainder once.
    """
    if principal is None or principal.quotas.partitions is None:
        yield PartitionAllowance()
        return
    async with principal.creation_lock:
        allowance = PartitionAllowance(principal)
        await allowance.count_existing(broker, budget)
        yield allowance
