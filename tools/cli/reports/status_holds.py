"""Whoever holds back a trim or a retention, for `corfu status`."""

from __future__ import annotations

from corfu.health.summary import Health
from corfu.messages import HOLDS_COUNTER, GetHolds, HoldsAre
from corfu.tools.cli.clients.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.tools.cli.reports.trim_text import hold_lines


async def read_hold_remarks(client: AdminClient, health: Health, counts: Counts) -> tuple[str, ...]:
    """Return a remark for each of the oldest holds. A delayed job is no fault of the cluster."""
    if (leader := leader_with(health, counts, HOLDS_COUNTER)) is None:
        return ()
    reply = await client.ask(leader, GetHolds(client.new_request()), SERVER_TIMEOUT_S)
    if not isinstance(reply, HoldsAre):
        return ("the holds on trims and retention could not be read",)
    return tuple(f"a deletion is held back: {each}" for each in hold_lines(reply))
