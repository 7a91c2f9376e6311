"""The gateways that cannot reach the storage units, in `corfu status`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from corfu.gateway.state.levels import parse_label
from corfu.health import Health
from corfu.messages import CUT_OFF_SUFFIX, GATEWAYS_GROUP, GetGroup, GroupIs, MemberStatus
from corfu.types import Address

from .admin_client import SERVER_TIMEOUT_S, AdminClient


async def read_gateways(
    client: AdminClient, health: Health, counts: Mapping[Address, Mapping[str, int]]
) -> tuple[MemberStatus, ...]:
    """Return the live gateways, or none if no leader replies."""
    leader = health.leader_address
    if leader is None or not counts.get(leader, {}).get("has_gateways"):
        return ()
    request = GetGroup(client.new_request(), GATEWAYS_GROUP)
    reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
    return reply.members if isinstance(reply, GroupIs) else ()


def with_gateways(health: Health, gateways: Sequence[MemberStatus]) -> Health:
    """Return `health` with a problem for each gateway that cannot reach the storage units."""
    found = [_problem(each) for each in gateways if each.label.endswith(CUT_OFF_SUFFIX)]
    return replace(health, problems=(*health.problems, *found))


def _problem(gateway: MemberStatus) -> str:
    has_slots = gateway.target.first < gateway.target.end
    effect = "its partitions are unavailable" if has_slots else "has given up its partitions"
    return (
        f"gateway {parse_label(gateway.label)[0]} cannot reach the storage units, and {effect}: "
        "check the network between them. It resumes by itself"
    )
