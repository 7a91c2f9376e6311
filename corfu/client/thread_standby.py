"""`ThreadStandby`: has a thread of the fast path repeat a member's heartbeats."""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from corfu import codec
from corfu.client.cluster import Cluster
from corfu.client.heartbeat_runner import STANDBY_FAILURE_TEXT
from corfu.cluster.addresses import is_name
from corfu.keys import AccessKey
from corfu.messages import GroupHeartbeat
from corfu.runtime.loggers import warn_always

if TYPE_CHECKING:
    from corfu.fastpath._native import HeartbeatThread


class ThreadStandby:
    """See `HeartbeatStandby`, and `corfu/fastpath/src/heartbeats/`."""

    def __init__(
        self, native: ModuleType, cluster: Cluster, key: AccessKey | None, *, is_mapped: bool
    ) -> None:
        """Start the thread, or raise OSError.

        The thread cannot apply an address map. With `is_mapped`, it therefore neither resolves
        names nor follows redirects.
        """
        access = None
        if key is not None:
            # Imported here so that only processes with keys load the cipher.
            from corfu.link.handshake import ANSWER_BY_KIND, ROLE_BY_KIND

            access = ROLE_BY_KIND, ANSWER_BY_KIND, key.name, key.secret
        self._thread: HeartbeatThread = native.HeartbeatThread(cluster.layout.cluster, access)
        self._cluster = cluster
        self._is_mapped = is_mapped

    def put(self, heartbeat: GroupHeartbeat, delay_s: float, interval_s: float) -> None:
        """See `HeartbeatStandby`."""
        endpoint, replicas = self._cluster.endpoint, self._cluster.replicas
        wire = codec.encode(heartbeat)
        copy = wire.kind, endpoint.new_request(), wire.body
        known = filter(None, (self._cluster.leader, *replicas))
        addresses = list(filter(None, map(endpoint.resolve, known)))
        names = None if self._is_mapped else list(filter(is_name, replicas))
        if error := self._thread.put(copy, delay_s, interval_s, addresses, names):
            warn_always(STANDBY_FAILURE_TEXT, error)

    def close(self) -> None:
        """See `HeartbeatStandby`. The thread ends with its object."""
        del self._thread
