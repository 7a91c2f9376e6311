"""The topics that must not be auto-created, because a CreateTopics request has not created them.

MirrorMaker 2 produces without waiting for its CreateTopics request, and only logs a refusal.
Auto-creation would give such a topic the default partitions and configs.

The names are stored as the configs of a broker id that no gateway can have.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from corfu.gateway.kafka.state.commands import ConfigureBroker

from .broker import Broker

BLOCKED_MAX = 10_000
"""Limit on the stored names, which is a cluster's limit on topics. The oldest are removed."""

_BROKER_ID = "no-auto-create"


def is_auto_create_blocked(broker: Broker, name: str) -> bool:
    """Return True if only CreateTopics may create this topic. The caller must have caught up."""
    return name in _blocked(broker)


async def block_auto_create(broker: Broker, names: Iterable[str]) -> None:
    """Stop all gateways from auto-creating these topics. May raise UnavailableError."""
    blocked = _blocked(broker)
    added = dict.fromkeys(islice((name for name in names if name not in blocked), BLOCKED_MAX), "")
    if added:
        oldest = islice(blocked, max(0, len(blocked) + len(added) - BLOCKED_MAX))
        await broker.write(ConfigureBroker(_BROKER_ID, {**dict.fromkeys(oldest), **added}, False))


async def unblock_auto_create(broker: Broker, names: Iterable[str]) -> None:
    """Allow the auto-creation of these topics again. May raise UnavailableError."""
    blocked = _blocked(broker)
    if removed := [name for name in names if name in blocked]:
        await broker.write(ConfigureBroker(_BROKER_ID, dict.fromkeys(removed), False))


def _blocked(broker: Broker) -> Mapping[str, str]:
    return broker.state.broker_configs.get(_BROKER_ID, {})
