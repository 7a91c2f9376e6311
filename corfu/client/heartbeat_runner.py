"""`HeartbeatRunner`: where a client runs the heartbeats of its group members and queue workers."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from corfu.client.cluster import Cluster
from corfu.messages import GroupHeartbeat

HeartbeatTask = Callable[[Cluster], Coroutine[object, object, None]]

STANDBY_FAILURE_TEXT = (
    "cannot repeat heartbeats: %s; a handler that holds the GIL for long may lose its jobs or slots"
)


class HeartbeatStandby(Protocol):
    """Repeats one member's heartbeat while its process runs, but its threads cannot get the GIL."""

    def put(self, heartbeat: GroupHeartbeat, delay_s: float, interval_s: float) -> None:
        """Have a heartbeat sent every `interval_s`, unless another call follows in `delay_s`."""

    def close(self) -> None:
        """Withdraw the heartbeat."""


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

    def new_standby(self, cluster: Cluster) -> HeartbeatStandby | None:
        """Return the standby for a task of `run`, given that task's argument."""
        return None

    async def run(self, heartbeats: HeartbeatTask, cluster: Cluster) -> None:
        """Run `heartbeats` until it returns or this call is cancelled."""
        await heartbeats(cluster)
