"""Whoever holds back a trim or a retention, for `corfu status`."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import corfu
from corfu.admin.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.admin.holds import without_idle_subscriptions
from corfu.errors import CorfuError
from corfu.health.summary import Health
from corfu.messages import HOLDS_COUNTER, GetHolds, HoldKind, HoldsAre
from corfu.tools.cli.reports.trim_text import hold_lines

_SEARCH_S = 1.0
"""Limit on the search for the subscriptions' backlogs."""


async def read_hold_remarks(client: AdminClient, health: Health, counts: Counts) -> tuple[str, ...]:
    """Return a remark for each of the oldest holds. A delayed job is no fault of the cluster."""
    if (leader := leader_with(health, counts, HOLDS_COUNTER)) is None:
        return ()
    reply = await client.ask(leader, GetHolds(client.new_request()), SERVER_TIMEOUT_S)
    if not isinstance(reply, HoldsAre):
        return ("the holds on trims and retention could not be read",)
    # Without an archive, even a subscription without a backlog stops a trim of the log.
    has_archive = counts[leader].get("has_archive")
    if has_archive and any(each.kind is HoldKind.SUBSCRIPTION for each in reply.holds):
        # If the search fails, the status names all of the leader's holds.
        with suppress(CorfuError, TimeoutError):
            async with (
                asyncio.timeout(_SEARCH_S),
                corfu.connect(str(leader), key=client.key) as log,
            ):
                reply = await without_idle_subscriptions(log, reply, _SEARCH_S)
    return tuple(f"a deletion is held back: {each}" for each in hold_lines(reply))
