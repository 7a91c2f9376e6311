"""Finds where the tail was at a past moment of this client (rule `follow-starts-at-call`).

The async `follow` cannot wait for the leader, and any request that it starts can be overtaken by a
later append. The leader therefore reports the ages of its past tails. A reply was sent before it
was received, so a tail that is older than the time since the call precedes the call. This compares
only durations, each of which one machine has measured.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from corfu.client.cluster import Cluster, SharedRound
from corfu.cluster.features import ClusterFeature
from corfu.messages import (
    DirectoryIs,
    GetDirectory,
    GetTailHistory,
    Message,
    TailHistoryIs,
    TailIs,
)
from corfu.runtime.event_loop import background_task, retrieve_error
from corfu.types import Address, Epoch, Offset

CLOCK_RATE_MAX = 1.1
"""How much faster than a client's clock the leader's may run."""

_ROUNDS = 2
"""The delay of a reply lowers the result. The first may have waited for a blocked event loop."""


class Moment(NamedTuple):
    """A time on the client's clock, and the lower bound of the tail that it then knew."""

    time: float
    known_tail: Offset


class PastTailClient:
    """Requests the leader's history of the tail. Concurrent calls share a request."""

    def __init__(self, cluster: Cluster, now: Callable[[], float]) -> None:
        """`now` must keep running while the system is suspended."""
        self._cluster = cluster
        self._now = now
        self._rounds = SharedRound(self._ask_leader)
        self._searches: set[asyncio.Task[Offset]] = set()
        self._has_history: tuple[Address, Epoch] | None = None
        """The replica that was last found to know `GetTailHistory`, and the epoch at that time."""

    def close(self) -> None:
        """Cancel all searches."""
        for task in self._searches:
            task.cancel()
        self._rounds.cancel()

    def moment(self) -> Moment:
        """Return the present moment. Any thread may call this."""
        cluster = self._cluster
        known = max(cluster.tail, cluster.trim_mark, cluster.closed_in_layout_reply)
        return Moment(self._now(), known)

    def search(self, moment: Moment) -> asyncio.Task[Offset]:
        """Begin to find the best lower bound of the tail at a moment. It waits through outages."""
        task = background_task(asyncio.get_running_loop(), self._tail_at(moment))
        self._searches.add(task)
        task.add_done_callback(self._searches.remove)
        task.add_done_callback(retrieve_error)
        return task

    async def _tail_at(self, moment: Moment) -> Offset:
        found = moment.known_tail
        for _ in range(_ROUNDS):
            while (result := await self._rounds.join()) is None:
                pass
            reply, received_at = result
            if not isinstance(reply, TailHistoryIs):
                break
            age_us = (received_at - moment.time) * CLOCK_RATE_MAX * 1e6
            found = max([found, *(tail for tail, ago_us in reply.samples if ago_us > age_us)])
            if found >= reply.tail:
                break
        return found

    async def _ask_leader(self) -> tuple[TailIs, float] | None:
        reply = await self._cluster.ask_tail(self._ask_replica)
        return None if reply is None else (reply, self._now())

    async def _ask_replica(self, to: Address, get_tail: Message, budget_s: float) -> Message:
        """Ask for the history, or only for the tail if the replica would ignore that request."""
        endpoint, epoch = self._cluster.endpoint, self._cluster.layout.epoch
        if self._has_history != (to, epoch):
            reply = await endpoint.ask(to, GetDirectory(endpoint.new_request()), budget_s)
            version = reply.version if isinstance(reply, DirectoryIs) else 0
            if version < ClusterFeature.RELEASE_0_7.version:
                return await endpoint.ask(to, get_tail, budget_s)
            self._has_history = to, epoch
        return await endpoint.ask(to, GetTailHistory(get_tail.request), budget_s)
