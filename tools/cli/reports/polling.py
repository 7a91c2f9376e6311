"""Periodic polling of a cluster's status."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

import corfu
from corfu.admin.admin_client import AdminClient
from corfu.admin.holds import without_idle_subscriptions
from corfu.admin.status import collect_status
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.errors import CorfuError
from corfu.health.checks import checked
from corfu.health.status import ClusterStatus
from corfu.keys import AccessKey
from corfu.messages import HoldKind
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.types import ClusterId

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot


_SNAPSHOTS_MAX = 120
"""Number of snapshots kept: two minutes at the default interval."""


_GAP_S_MAX = 15.0
"""Longest gap between kept snapshots. A rate over a longer gap would not be current."""


_SEARCH_S = 1.0
"""Limit on the search for the subscriptions' backlogs."""


async def read_status(
    client: AdminClient, cluster: str, budget_s: float, before: ClusterStatus | None = None
) -> ClusterStatus:
    """Collect the status, and open the log to omit the holds of subscriptions without a backlog."""
    status = await collect_status(client, cluster, budget_s, time.time, before)
    # Without an archive, even a subscription without a backlog stops a trim of the log.
    leader, holds = status.leader_with("has_archive"), status.holds
    if leader and holds and any(each.kind is HoldKind.SUBSCRIPTION for each in holds.holds):
        # If the search fails, the status names all of the leader's holds.
        with contextlib.suppress(CorfuError, TimeoutError):
            async with (
                asyncio.timeout(_SEARCH_S),
                corfu.connect(str(leader), key=client.key) as log,
            ):
                holds = await without_idle_subscriptions(log, holds, _SEARCH_S)
            status = checked(replace(status, holds=holds))
    return replace(status, at=time.monotonic())


def _with_members(cluster: str, at: ClusterStatus) -> str:
    """Extend a cluster string by the running replicas, so that it outlasts the given ones."""
    return ",".join(map(str, dict.fromkeys((*parse_addresses(cluster), *at.live_replicas))))


class ClusterPoller:
    """Takes snapshots of a cluster on demand, across outages and cluster replacements."""

    def __init__(self, cluster: str) -> None:
        """Store the cluster string. The socket is opened by the first poll."""
        self._given = cluster
        self.cluster = cluster
        """The given addresses, and those of the replicas that were added since."""
        self.snapshots: deque[ClusterStatus] = deque(maxlen=_SNAPSHOTS_MAX)
        """Recent snapshots, oldest first. All are of one cluster, with no long gap."""
        self._open: tuple[AdminClient, contextlib.AsyncExitStack] | None = None

    async def poll(self) -> ClusterStatus:
        """Take a snapshot and append it to `snapshots`.

        Raises:
            CommandError: No replica responds.
            CorfuError: The addresses belong to several clusters, or no socket can be opened.
        """
        before = self.snapshots[-1] if self.snapshots else None
        try:
            newest = await read_status(await self.client(), self.cluster, STATUS_TIMEOUT_S, before)
        except (CommandError, CorfuError):
            # The link is bound to one cluster id, and would ignore a new cluster at the same
            # addresses. Reopen it on the next poll.
            await self.close()
            raise
        if before is not None and (
            newest.at - before.at > _GAP_S_MAX or newest.cluster_id != before.cluster_id
        ):
            self.snapshots.clear()
        self.snapshots.append(newest)
        self.cluster = _with_members(self._given, newest)
        return newest

    async def client(self) -> AdminClient:
        """Return the admin client, opening it if necessary."""
        if self._open is None:
            async with contextlib.AsyncExitStack() as stack:
                client = await stack.enter_async_context(
                    connect_admin(parse_addresses(self.cluster))
                )
                self._open = client, stack.pop_all()
        return self._open[0]

    async def close(self) -> None:
        """Close the socket. The next poll reopens it."""
        if self._open is not None:
            (_, stack), self._open = self._open, None
            await stack.aclose()


KAFKA_TIMEOUT_S = 1.0
"""Longest wait for the gateway state in a display that refreshes every second."""


class GatewayPoller:
    """Polls the state of the Kafka gateways through its own log client, if any have run."""

    def __init__(self, cluster: str, dictionaries: tuple[bytes, ...] = ()) -> None:
        """Store the cluster string and the zstd dictionaries that the gateways use."""
        self._cluster = cluster
        self._dictionaries = dictionaries
        self._open: tuple[tuple[ClusterId, AccessKey | None], LogClient, GatewayMonitor] | None = (
            None
        )

    async def poll(
        self, at: ClusterStatus, key: AccessKey | None, timeout_s: float
    ) -> GatewaySnapshot | None:
        """Return the gateway state of the cluster in snapshot `at`; None if it has no gateways.

        Calls must not overlap.
        """
        if self._open is not None and self._open[0] != (at.cluster_id, key):
            await self.close()
        if self._open is None and not at.highest("has_gateways"):
            return None
        from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot

        if at.leader is None:
            return GatewaySnapshot(problem=at.no_leader_text)
        if self._open is None:
            connecting = corfu.connect(
                _with_members(self._cluster, at),
                timeout=STATUS_TIMEOUT_S,
                key=key,
                dictionary=self._dictionaries or None,
            )
            try:
                log = await connecting.__aenter__()
            except CorfuError as error:
                return GatewaySnapshot(problem=str(error))
            self._open = (at.cluster_id, key), log, GatewayMonitor(log)
        return await self._open[2].poll(timeout_s)

    async def close(self) -> None:
        """Close the gateway monitor and its log client."""
        if self._open is not None:
            (_, log, gateway_monitor), self._open = self._open, None
            await gateway_monitor.close()
            await log.close()
