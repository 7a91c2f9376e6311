"""The live Kinesis and Pulsar gateways, for `corfu status` and the console."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from msgspec.structs import asdict

from corfu.admin.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.health.summary import Health
from corfu.messages import (
    GetKinesisGateways,
    GetPulsarGateways,
    KinesisGatewaysAre,
    KinesisGatewayStatus,
    PulsarGatewaysAre,
    PulsarGatewayStatus,
)
from corfu.tools.cli.common.tables import counted

S = TypeVar("S", KinesisGatewayStatus, PulsarGatewayStatus)


async def read_kinesis_gateways(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[KinesisGatewayStatus, ...]:
    """Return the gateways that have reported to the leader recently; none if it does not reply."""
    if (leader := leader_with(health, counts, "kinesis_gateways")) is None:
        return ()

    async def ask(url: str) -> tuple[KinesisGatewayStatus, ...]:
        request = GetKinesisGateways(client.new_request(), url)
        reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
        return reply.gateways if isinstance(reply, KinesisGatewaysAre) else ()

    return await _with_keys(ask)


async def read_pulsar_gateways(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[PulsarGatewayStatus, ...]:
    """Like `read_kinesis_gateways`, for Pulsar gateways."""
    if (leader := leader_with(health, counts, "pulsar_gateways")) is None:
        return ()

    async def ask(url: str) -> tuple[PulsarGatewayStatus, ...]:
        request = GetPulsarGateways(client.new_request(), url)
        reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
        return reply.gateways if isinstance(reply, PulsarGatewaysAre) else ()

    return await _with_keys(ask)


async def _with_keys(ask: Callable[[str], Awaitable[tuple[S, ...]]]) -> tuple[S, ...]:
    """List the gateways, and then ask for each one's report with the counters of its keys."""
    listed = await ask("")
    with_keys = await asyncio.gather(*(ask(each.url) for each in listed))
    return tuple(new[0] if new else old for old, new in zip(listed, with_keys, strict=True))


def report_json(gateway: KinesisGatewayStatus | PulsarGatewayStatus) -> dict[str, object]:
    """Return a gateway's URL, version, current numbers, counters, and counters by key."""
    keys = list(map(asdict, gateway.keys))
    return asdict(gateway) | {"counters": asdict(gateway.counters), "keys": keys}


def kinesis_line(gateway: KinesisGatewayStatus) -> str:
    """Return a gateway's line in `corfu status`."""
    counters = gateway.counters
    return (
        f"Kinesis gateway {gateway.url}: version {gateway.version}, "
        f"{counted(gateway.subscriptions, 'subscription')}, {counted(counters.requests, 'request')}"
        f" ({counters.refused:,} refused, {counters.failed:,} failed)"
    )


def pulsar_line(gateway: PulsarGatewayStatus) -> str:
    """Return a gateway's line in `corfu status`."""
    counters = gateway.counters
    return (
        f"Pulsar gateway {gateway.url}: version {gateway.version}, "
        f"{counted(gateway.topics, 'topic')}, {counted(gateway.producers, 'producer')}, "
        f"{counted(gateway.consumers, 'consumer')}, {counted(counters.messages_in, 'message')} in "
        f"and {counters.messages_out:,} out"
    )
