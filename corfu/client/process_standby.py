"""`ProcessStandby`: has another process repeat a member's heartbeats."""

from __future__ import annotations

import pickle
from collections.abc import Callable

from corfu.client.cluster import Cluster
from corfu.messages import GroupHeartbeat
from corfu.runtime.standby_process import StandbyProcess
from corfu.types import Address

_PROCESS = StandbyProcess("corfu.groups.heartbeat_sender")
"""All members share it. Only the heartbeat thread uses it."""


class ProcessStandby:
    """See `HeartbeatStandby`."""

    def __init__(self, cluster: Cluster, route_to: Callable[[Cluster], object]) -> None:
        """`route_to` returns a `HeartbeatRoute`. Its access key travels only through pipes."""
        self._cluster = cluster
        self._route_to = route_to
        self._replicas: tuple[Address, ...] = ()
        self._route = b""

    def put(self, heartbeat: GroupHeartbeat, delay_s: float, interval_s: float) -> None:
        """See `HeartbeatStandby`."""
        if (replicas := self._cluster.replicas) != self._replicas:
            self._replicas, self._route = replicas, pickle.dumps(self._route_to(self._cluster))
        _PROCESS.put(id(self), self._route + pickle.dumps(heartbeat), delay_s, interval_s)

    def close(self) -> None:
        """See `HeartbeatStandby`."""
        _PROCESS.remove(id(self))
