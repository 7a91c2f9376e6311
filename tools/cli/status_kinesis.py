"""The live Kinesis gateways, for `corfu status` and the console."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from msgspec.structs import asdict

from corfu.health import Health
from corfu.messages import GetKinesisGateways, KinesisGatewaysAre, KinesisGatewayStatus
from corfu.types import Address

from .admin_client import SERVER_TIMEOUT_S, AdminClient
from .tables import counted


async def read_kinesis_gateways(
    client: AdminClient, health: Health, counts: Mapping[Address, Mapping[str, int]]
) -> tuple[KinesisGatewayStatus, ...]:
    """Return the gateways that have reported to the leader recently; none if it does not reply."""
    leader = health.leader_address
    if leader is None or not counts.get(leader, {}).get("kinesis_gateways"):
        return ()

    async def ask(url: str) -> tuple[KinesisGatewayStatus, ...]:
        request = GetKinesisGateways(client.new_request(), url)
        reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
        return reply.gateways if isinstance(reply, KinesisGatewaysAre) else ()

    listed = await ask("")
    with_keys = await asyncio.gather(*(ask(each.url) for each in listed))
    return tuple(new[0] if new else old for old, new in zip(listed, with_keys, strict=True))


def kinesis_json(gateway: KinesisGatewayStatus) -> dict[str, object]:
    """Return a gateway's URL, version, subscriptions, counters, and counters by key."""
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
