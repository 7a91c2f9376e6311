"""The optional expiry of unused groups, which is Kafka's `offsets.retention.minutes`.

The time since which a group has been unused is stored among its configs, so it survives restarts.
Replay keeps that time even if the group is used again. It is therefore valid only together with a
digest of the group's epoch and commits.
"""

from __future__ import annotations

from contextlib import suppress

import xxhash
from msgspec import msgpack

from corfu.errors import UnavailableError
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.broker.timeouts import StoredTimeouts
from corfu.gateway.kafka.state.commands import ConfigureGroup
from corfu.gateway.kafka.state.errors import RefusedError
from corfu.gateway.kafka.state.groups import UNUSED_DIGEST, UNUSED_SINCE, KafkaGroup
from corfu.gateway.kafka.state.model import empty_group, slot_of_name

from .groups import KafkaGroupHandler

_INTERVAL_S_MAX = 600.0
_CHECKS_PER_RETENTION = 10
_GROUP_US = 10


class CommitExpiry:
    """Deletes the groups that have had no members and no commits for the retention time."""

    def __init__(self, broker: Broker, coordinator: KafkaGroupHandler, retention_s: float) -> None:
        self._broker, self._coordinator, self._retention_s = broker, coordinator, retention_s
        self._budget = WorkBudget(broker.scheduler)
        self._timeouts = StoredTimeouts(broker.log)
        self._idle: set[str] = set()
        """The groups that were empty at the last check, and have not committed here since."""
        coordinator.on_commit.append(self._idle.discard)
        broker.on_slots.append(lambda _gained, _lost: self._idle.clear())

    async def run(self) -> None:
        """Check the groups that this gateway coordinates periodically, until cancelled."""
        broker = self._broker
        interval_s = min(self._retention_s / _CHECKS_PER_RETENTION, _INTERVAL_S_MAX)
        while True:
            await broker.log.endpoint.sleep(interval_s)
            # After an outage or a failover, the next check continues from the stored times.
            with suppress(UnavailableError, RefusedError):
                await broker.catch_up()
                groups = broker.state.groups
                self._idle.intersection_update(groups.named)
                names = dict.fromkeys([*groups.named, *groups.configs])
                unused_ms = self._timeouts.ages_ms(
                    {n: e[UNUSED_SINCE] for n, e in groups.configs.items() if UNUSED_SINCE in e}
                )
                async for name in self._budget.paced(names, _GROUP_US):
                    if broker.fence(slot_of_name(name)) is not None:
                        await self._check(name, unused_ms.get(name, 0))

    async def _check(self, name: str, unused_ms: float) -> None:
        broker = self._broker
        if (stored := empty_group(broker.state, name)) is None:
            self._idle.discard(name)
            await self._coordinator.clear_unused_time(name)
            return
        configs, digest = broker.state.groups.configs.get(name, {}), _digest(stored)
        if name not in self._idle:
            self._idle.add(name)
        elif configs.get(UNUSED_DIGEST) != digest:
            command = ConfigureGroup(name, {UNUSED_SINCE: broker.wall_ms(), UNUSED_DIGEST: digest})
            await broker.write(command, slot_of_name(name))
        elif unused_ms >= self._retention_s * 1000:
            await self._delete(name)
        await self._budget.spend(sum(map(len, stored.commits.values())))

    async def _delete(self, name: str) -> None:
        async with self._coordinator.use_group(name, None) as group:
            if group.requests > 1 or group.busy or not group.rebalancer.protocol.is_empty:
                return
            group.delete()
        LOG.info("deleted the unused group %r and its committed offsets", name)
        await self._coordinator.clear_unused_time(name)


def _digest(group: KafkaGroup) -> int:
    return xxhash.xxh3_64_intdigest(msgpack.encode((group.roster.epoch, group.commits))) >> 1
