"""A gateway's view of the cluster's status, for its health endpoints."""

from __future__ import annotations

import asyncio

from corfu.admin.admin_client import AdminClient
from corfu.admin.status import collect_status
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError
from corfu.health.problems import ProblemCode
from corfu.health.status import ClusterStatus
from corfu.runtime.driver import Driver

_FRESH_S = 2.0
"""How long a result is reused. The endpoints need no key, so they must not multiply requests."""

_REPLY_S = 1.0


class HealthCheck:
    """Collects the status on demand, through the gateway's own socket and key."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._lock = asyncio.Lock()
        self._status: ClusterStatus | None = None
        self._fresh_until = log.endpoint.now()

    async def outages(self) -> set[ProblemCode]:
        """Return the reasons why appends through this gateway fail."""
        log, driver = self._log, self._log.endpoint
        assert isinstance(driver, Driver)
        async with self._lock:
            if driver.now() >= self._fresh_until:
                try:
                    self._status = await collect_status(
                        AdminClient(driver),
                        ",".join(map(str, log.internals.backend.cluster.replicas)),
                        _REPLY_S,
                        log.internals.wall_time,
                        self._status,
                    )
                except UnavailableError:
                    self._status = None
                self._fresh_until = driver.now() + _FRESH_S
        if self._status is None:
            return {ProblemCode.NO_LEADER}
        return {each.code for each in self._status.outages}
