"""The mirrors in `corfu status`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import corfu
from corfu.admin.admin_client import AdminClient, Counts, leader_with
from corfu.errors import CorfuError
from corfu.health.summary import Health
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S

if TYPE_CHECKING:
    from corfu.tools.mirror.status import MirrorStatus

SEARCH_S = 1.0
"""Limit on the search for the mirrors' last commits."""


async def read_mirrors(
    client: AdminClient, cluster: str, health: Health, counts: Counts
) -> tuple[Health, tuple[MirrorStatus, ...]]:
    """Return the mirrors that write to this cluster. If that fails, add a remark to `health`."""
    if leader_with(health, counts, "has_mirrors") is None:
        return health, ()
    from corfu.tools.mirror.status import MirrorMonitor

    try:
        async with corfu.connect(cluster, timeout=STATUS_TIMEOUT_S, key=client.key) as log:
            mirrors = tuple(await MirrorMonitor(log).poll(SEARCH_S))
    except CorfuError as error:
        remark = f"the mirrors could not be read: {error}"
        return replace(health, remarks=(*health.remarks, remark)), ()
    problems = (
        f"mirror {each.name}: {escape_name(each.erasure_problem)}"
        for each in mirrors
        if each.erasure_problem
    )
    return replace(health, problems=(*health.problems, *problems)), mirrors
