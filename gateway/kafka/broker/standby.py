"""Standby: a gateway leads no slots while it lacks a listener that all live gateways have.

The clients of that listener could not reach the partitions that it would lead. Waiting also lets an
operator remove or replace a listener by restarting one gateway at a time: those on standby take
over when the last gateway with the old listener stops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Protocol

from corfu.client.log_client import LogClient
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S
from corfu.gateway.kafka.state.listeners import Listener
from corfu.gateway.kafka.state.model import GatewayNode, GatewayState

from .checkpoints import request_deadline

_JOIN_S = 2.0
"""Time for a gateway that has just registered to join the gateways' group."""


class RegisteredGateway(Protocol):
    """The parts of the broker that standby needs."""

    log: LogClient
    node: int
    is_standby: bool
    listeners: tuple[Listener, ...]
    ready: asyncio.Event

    @property
    def state(self) -> GatewayState:
        """The current gateway state."""


def missing_listeners(own: Sequence[Listener], others: Iterable[GatewayNode]) -> list[str]:
    """Return the titles of the listeners that all `others` have and `own` lacks.

    Nodes that have not registered their listeners are ignored.
    """
    offered = [{each.title for each in node.listeners} for node in others if node.listeners]
    common = set.intersection(*offered) if offered else set()
    return sorted(common.difference(each.title for each in own))


async def wait_on_standby(broker: RegisteredGateway) -> None:
    """Return once the gateway may lead slots. While it waits, it is `ready` to answer Metadata.

    Raises:
        UnavailableError: The sequencer did not respond.
    """
    log, nodes = broker.log, broker.state.nodes
    others = [e for e in nodes.values() if missing_listeners(broker.listeners, [e])]
    if not others:
        return
    # Of two gateways that start together, the one that registered first gets the slots.
    if broker.node in nodes and any(each.since < nodes[broker.node].since for each in others):
        await log.endpoint.sleep(_JOIN_S)
    if missing := await _missing_now(broker):
        LOG.warning(
            "on standby: the other gateways have the listener %s, and this one does not. It leads "
            "no partitions until they stop: give all gateways the same listeners",
            " and ".join(missing),
        )
        broker.is_standby = True
        broker.ready.set()
        while await _missing_now(broker):
            await log.endpoint.sleep(POLL_INTERVAL_S)


async def _missing_now(broker: RegisteredGateway) -> list[str]:
    members = {e.member for e in await live_gateways(broker.log, request_deadline(broker.log))}
    live = (node for node in broker.state.nodes.values() if node.member in members)
    return missing_listeners(broker.listeners, live)
