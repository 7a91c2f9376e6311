"""The mirrors in `corfu status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import corfu
from corfu.admin.admin_client import AdminClient
from corfu.errors import CorfuError
from corfu.health.problems import CLUSTER, Problem, ProblemCode
from corfu.health.status import ClusterStatus
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S

if TYPE_CHECKING:
    from corfu.tools.mirror.status import MirrorStatus

SEARCH_S = 1.0
"""Limit on the search for the mirrors' last commits."""


async def read_mirrors(
    client: AdminClient, cluster: str, status: ClusterStatus
) -> tuple[ClusterStatus, tuple[MirrorStatus, ...]]:
    """Return the mirrors that write to this cluster, and `status` with their problems."""
    if status.leader_with("has_mirrors") is None:
        return status, ()
    from corfu.tools.mirror.status import MirrorMonitor

    try:
        async with corfu.connect(cluster, timeout=STATUS_TIMEOUT_S, key=client.key) as log:
            mirrors = tuple(await MirrorMonitor(log).poll(SEARCH_S))
    except CorfuError as error:
        text = f"the mirrors could not be read: {error}"
        mirrors, found = (), [Problem(ProblemCode.STATUS_INCOMPLETE, CLUSTER, text)]
    else:
        found = list(_problems(status, mirrors))
    return replace(status, findings=(*status.findings, *found)), mirrors


def _problems(status: ClusterStatus, mirrors: Sequence[MirrorStatus]) -> Iterator[Problem]:
    """Report the mirrors that lag, unless their heartbeats explain that, or have erased records."""
    explained = {each.subject for each in status.problems}
    for each in mirrors:
        subject, text = f"mirror {each.name}", each.erasure_problem
        if not text and subject not in explained and each.is_late:
            text = each.progress
        if text:
            yield Problem(ProblemCode.MIRROR_FAILING, subject, f"{subject}: {escape_name(text)}")
