"""The gateway level in `corfu status`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from corfu.gateway.state.levels import LATEST_LEVEL, UPGRADE_ADVICE
from corfu.health import Health
from corfu.messages import Cell, CellsAre, GetCells
from corfu.types import Address

from .admin_client import SERVER_TIMEOUT_S, AdminClient


async def read_cells(
    client: AdminClient, health: Health, counts: Mapping[Address, Mapping[str, int]]
) -> tuple[Cell, ...] | None:
    """Return the gateways' directory cells, or None if no gateway has run or no leader replies."""
    leader = health.leader_address
    if leader is None or not counts.get(leader, {}).get("has_gateways"):
        return None
    reply = await client.ask(leader, GetCells(client.new_request()), SERVER_TIMEOUT_S)
    return reply.cells if isinstance(reply, CellsAre) else None


def with_level(health: Health, level: int | None) -> Health:
    """Return `health` with a remark if the gateway level can be raised."""
    if level is None or level >= LATEST_LEVEL:
        return health
    remark = (
        f"the gateways run at level {level}, so the features of level {LATEST_LEVEL}, such as "
        f"tenants, are off: {UPGRADE_ADVICE}"
    )
    return replace(health, remarks=(*health.remarks, remark))
