"""Polls a cluster's status for `corfu status`, `corfu top` and the console."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Self

import corfu
from corfu.admin.admin_client import AdminClient
from corfu.admin.holds import without_idle_subscriptions
from corfu.admin.status import collect_status
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.errors import CorfuError
from corfu.health.checks import checked
from corfu.health.problems import CLUSTER, Problem, ProblemCode
from corfu.health.status import ClusterStatus
from corfu.keys import AccessKey
from corfu.messages import HoldKind
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.types import ClusterId

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot
    from corfu.tools.mirror.status import MirrorMonitor, MirrorStatus

KAFKA_TIMEOUT_S = 1.0
"""Longest wait for the gateway state in a display that refreshes every second."""

_SNAPSHOTS_MAX = 120
"""Number of snapshots kept: two minutes at the default interval."""

_GAP_S_MAX = 15.0
"""Longest gap between kept snapshots. A rate over a longer gap would not be current."""

_SEARCH_S = 1.0
"""Limit on the searches for the subscriptions' backlogs, and for the mirrors' last commits."""


class ClusterPoller:
    """Reads a cluster's status on demand, across outages and cluster replacements.

    It adds the parts that need a log client to `collect_status`, and opens one only for them.

    Attributes:
        cluster: The given addresses, and those of the replicas that were added since.
        snapshots: The recent statuses, oldest first. All are of one cluster, with no long gap.
        mirrors: The mirrors into this cluster. While they cannot be read, their lag grows.
    """

    def __init__(
        self, cluster: str, dictionaries: tuple[bytes, ...] = (), client: AdminClient | None = None
    ) -> None:
        """Store the settings. Without `client`, the first poll opens one with the command's key."""
        self._given = self.cluster = cluster
        self.snapshots: deque[ClusterStatus] = deque(maxlen=_SNAPSHOTS_MAX)
        self.mirrors: list[MirrorStatus] = []
        self._dictionaries = dictionaries
        self._client, self._client_stack = client, AsyncExitStack()
        self._polled: tuple[ClusterId, AccessKey | None] | None = None
        self._log: tuple[tuple[ClusterId, AccessKey | None], LogClient] | None = None
        self._log_lock = asyncio.Lock()
        self._gateways: GatewayMonitor | None = None
        self._mirror_monitor: MirrorMonitor | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def poll(self, budget_s: float = STATUS_TIMEOUT_S) -> ClusterStatus:
        """Read the status, and append it to `snapshots`. Calls must not overlap.

        Raises:
            CorfuError: No replica responds, or the addresses belong to several clusters.
            CommandError: The key cannot be loaded.
        """
        before = self.snapshots[-1] if self.snapshots else None
        try:
            client = await self.client()
            status = await collect_status(client, self.cluster, budget_s, time.time, before)
        except (CommandError, CorfuError):
            # The link is bound to one cluster id, and would ignore a new cluster at the same
            # addresses. Reopen it on the next poll.
            await self._close_client()
            raise
        self._polled = status.cluster_id, client.key
        addresses = dict.fromkeys((*parse_addresses(self._given), *status.live_replicas))
        self.cluster = ",".join(map(str, addresses))
        status = await self._with_mirrors(await self._without_idle_holds(status))
        status = replace(status, at=time.monotonic())
        if before and (
            status.at - before.at > _GAP_S_MAX or status.cluster_id != before.cluster_id
        ):
            self.snapshots.clear()
        self.snapshots.append(status)
        return status

    async def _without_idle_holds(self, status: ClusterStatus) -> ClusterStatus:
        """Omit the subscriptions that have no backlog. Without an archive, they stop trims too."""
        holds = status.holds if status.leader_with("has_archive") else None
        if holds and any(each.kind is HoldKind.SUBSCRIPTION for each in holds.holds):
            # If the search fails, the status names all of the leader's holds.
            with suppress(CorfuError, TimeoutError):
                async with asyncio.timeout(_SEARCH_S):
                    holds = await without_idle_subscriptions(await self.log(), holds, _SEARCH_S)
                return checked(replace(status, holds=holds))
        return status

    async def _with_mirrors(self, status: ClusterStatus) -> ClusterStatus:
        """Update `mirrors`, and add their problems. Without a leader, they cannot be read."""
        found = []
        if not status.highest("has_mirrors"):
            self.mirrors = []
        elif status.tail is not None:
            from corfu.tools.mirror.status import MirrorMonitor

            try:
                async with asyncio.timeout(STATUS_TIMEOUT_S + _SEARCH_S):
                    log = await self.log()
                    self._mirror_monitor = self._mirror_monitor or MirrorMonitor(log)
                    self.mirrors = await self._mirror_monitor.poll(_SEARCH_S)
            except (CorfuError, TimeoutError) as error:
                text = f"the mirrors could not be read: {str(error) or 'timed out'}"
                found.append(Problem(ProblemCode.STATUS_INCOMPLETE, CLUSTER, text))
        if self._mirror_monitor is not None:
            now = self._mirror_monitor.log.internals.wall_time()
            self.mirrors = [each._replace(now=now) for each in self.mirrors]
        found += _mirror_problems(status, self.mirrors)
        return replace(status, findings=(*status.findings, *found))

    async def kafka(self, timeout_s: float) -> GatewaySnapshot | None:
        """Return the state of the Kafka gateways; None if none has run. Calls must not overlap."""
        status = self.snapshots[-1]
        if not status.highest("has_gateways"):
            return None
        from corfu.gateway.kafka.broker.monitor import GatewayMonitor, GatewaySnapshot

        if status.leader is None:
            return GatewaySnapshot(problem=status.no_leader_text)
        try:
            log = await self.log()
        except CorfuError as error:
            return GatewaySnapshot(problem=str(error))
        self._gateways = self._gateways or GatewayMonitor(log)
        return await self._gateways.poll(timeout_s)

    async def client(self) -> AdminClient:
        """Return the admin client, opening it if necessary."""
        if self._client is None:
            opening = connect_admin(parse_addresses(self.cluster))
            self._client = await self._client_stack.enter_async_context(opening)
        return self._client

    async def log(self) -> LogClient:
        """Return a log client for the cluster and the key of the last poll. Raises CorfuError."""
        async with self._log_lock:
            polled = self._polled
            assert polled is not None
            if self._log is not None and self._log[0] != polled:
                await self._close_log()
            if self._log is None:
                opening = corfu.connect(
                    self.cluster,
                    timeout=STATUS_TIMEOUT_S,
                    key=polled[1],
                    dictionary=self._dictionaries or None,
                )
                self._log = polled, await opening.__aenter__()
            return self._log[1]

    async def close(self) -> None:
        """Close the clients that this poller has opened."""
        await self._close_log()
        await self._close_client()

    async def _close_client(self) -> None:
        self._client = None
        await self._client_stack.aclose()

    async def _close_log(self) -> None:
        opened, gateways = self._log, self._gateways
        self._log = self._gateways = self._mirror_monitor = None
        if gateways is not None:
            await gateways.close()
        if opened is not None:
            await opened[1].close()


def _mirror_problems(status: ClusterStatus, mirrors: Sequence[MirrorStatus]) -> Iterator[Problem]:
    """Report the mirrors that lag, unless their heartbeats explain that, or have erased records."""
    explained = {each.subject for each in status.problems}
    for each in mirrors:
        subject, text = f"mirror {each.name}", each.erasure_problem
        if not text and subject not in explained and each.is_late:
            text = each.progress
        if text:
            yield Problem(ProblemCode.MIRROR_FAILING, subject, f"{subject}: {escape_name(text)}")
