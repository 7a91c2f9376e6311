"""The status of the work queues, for the console's page and metrics."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.messages import QUEUE_GROUP_SUFFIX, GroupSummary
from corfu.tools.cli.clients.queue_client import QueueStatus, list_queues
from corfu.tools.cli.common.failure import CommandError

from .metric_types import Metric

_FRESH_S = 1.9
_CPU_SHARE = 0.1
"""The rows of large queues are counted less often, so that this takes at most this much time."""


class QueueMonitor:
    """Caches the status of all queues.

    Attributes:
        problem: Why the cached status is out of date, or "".
    """

    def __init__(self, log: Callable[[], Awaitable[LogClient]]) -> None:
        self.problem = ""
        self._log = log
        self._lock = asyncio.Lock()
        self._queues: list[QueueStatus] = []
        self._fresh_until = 0.0

    async def poll(self, groups: Sequence[GroupSummary] | None) -> list[QueueStatus]:
        """Return the queues among the groups. Without groups, return the last known status."""
        async with self._lock:
            if groups is None:
                self.problem = "no leader responds"
            elif not any(each.name.endswith(QUEUE_GROUP_SUFFIX) for each in groups):
                self._queues, self.problem = [], ""
            elif time.monotonic() >= self._fresh_until:
                began_cpu_s = time.process_time()
                try:
                    self._queues, self.problem = await list_queues(await self._log(), groups), ""
                except (CommandError, CorfuError) as error:
                    self.problem = str(error)
                pause_s = max(_FRESH_S, (time.process_time() - began_cpu_s) / _CPU_SHARE)
                self._fresh_until = time.monotonic() + pause_s
            return self._queues


def queue_gauges(queues: Sequence[QueueStatus]) -> list[Metric]:
    """Return the counts of each queue's jobs. Its lag is that of its group, `NAME.queue`."""
    texts = {
        "parked": "Unfinished jobs below a queue's cursor: delayed, retried or in progress.",
        "delayed": "Parked jobs that are not yet due.",
        "retried": "Parked jobs that have used at least one try.",
        "dropped": "Jobs whose records were deleted while they were parked, since the queue began.",
    }
    return [
        (f"corfu_queue_{n}_jobs", text, [({"queue": q.name}, getattr(q, n)) for q in queues])
        for n, text in texts.items()
    ]
