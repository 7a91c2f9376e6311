"""`HeartbeatRunner`: where a client runs the heartbeats of its group members and queue workers."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext

from corfu.client.cluster import Cluster

HeartbeatTask = Callable[[Cluster], Coroutine[object, object, None]]


class HeartbeatRunner:
    """Runs a member's heartbeat loop. This base class uses the log's own loop and endpoint."""

    def __init__(self, now: Callable[[], float], label: str = "") -> None:
        """`now` is the lease clock, and `label` identifies this process to operators."""
        self.now = now
        self.label = label

    def lock(self) -> AbstractContextManager[object]:
        """Return a new lock for the state that heartbeats share with the rest of a member."""
        return nullcontext()

    def prioritized(self) -> AbstractContextManager[object]:
        """Return a context in which the queues' thread waits only briefly for the GIL."""
        return nullcontext()

    async def run(self, heartbeats: HeartbeatTask, cluster: Cluster) -> None:
        """Run `heartbeats` until it returns or this call is cancelled."""
        await heartbeats(cluster)
