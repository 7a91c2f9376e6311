"""Estimates the tail without a leader, so that reads still work during an outage.

Every replica probes the units itself, even when there is no majority. Any offset that a unit holds
was granted, so it is below the tail.
"""

from __future__ import annotations

import asyncio

from corfu.client.cluster import Cluster
from corfu.errors import UnavailableError
from corfu.messages import (
    GetStatus,
    StatusIs,
)
from corfu.ports import ask_or_none
from corfu.types import Address, Offset


async def estimate_tail(cluster: Cluster, deadline: float) -> Offset:
    """Return a lower bound of the tail: the end of the entries that the replicas know of.

    Raises:
        UnavailableError: No replica replied before `deadline`.
    """
    backoff = cluster.backoff()
    while (left := deadline - cluster.endpoint.now()) > 0:
        budget_s = min(left, cluster.settings.replica_budget_s)
        answers = await asyncio.gather(*(_ask(cluster, to, budget_s) for to in cluster.replicas))
        statuses = [answer for answer in answers if answer is not None]
        if statuses:
            cluster.tail = max(cluster.tail, *map(_reached, statuses))
            cluster.trim_mark = max(cluster.trim_mark, *(answer.trim_mark for answer in statuses))
            return cluster.tail
        await cluster.endpoint.sleep(backoff.next_s())
    raise UnavailableError("tail: no replica answered in time")


def _reached(status: StatusIs) -> Offset:
    # A damaged unit may report any offset, but no grant exceeds the reserved range.
    held = max((unit.local_tail for unit in status.units), default=Offset(0))
    return max(status.layout.first_offset, min(held, status.reserved_until))


async def _ask(cluster: Cluster, to: Address, budget_s: float) -> StatusIs | None:
    endpoint = cluster.endpoint
    answer = await ask_or_none(endpoint, to, GetStatus(endpoint.new_request()), budget_s)
    return answer if isinstance(answer, StatusIs) else None
