"""A client's requests about where a stream's history begins.

Calls raise the errors of `DirectoryClient.ask`.
"""

from __future__ import annotations

from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.errors import UsageError
from corfu.messages import (
    GetHistoryBounds,
    HistoryBounds,
    HistoryBoundsAre,
    HistoryKept,
    KeepHistory,
    ReportHistoryGap,
)
from corfu.types import Offset, StreamId


class HistoryBoundsClient:
    """Sends `GetHistoryBounds`, `KeepHistory` and `ReportHistoryGap`."""

    def __init__(self, cluster: Cluster, directory: DirectoryClient) -> None:
        self._cluster = cluster
        self._directory = directory

    async def get(self, stream: StreamId, deadline: float) -> HistoryBounds:
        """See `Backend.history_bounds`."""
        message = GetHistoryBounds(self._cluster.endpoint.new_request(), stream)
        doing = "find the start of a history"
        return (await self._directory.expect(HistoryBoundsAre, message, deadline, doing)).bounds

    async def keep(self, name: str, deadline: float) -> None:
        """See `Backend.keep_history`."""
        message = KeepHistory(self._cluster.endpoint.new_request(), name)
        await self._directory.expect(HistoryKept, message, deadline, "keep a history")

    async def report_gap(self, stream: StreamId, until: Offset, deadline: float) -> None:
        """Store that records are missing below `until`, or raise UsageError."""
        message = ReportHistoryGap(self._cluster.endpoint.new_request(), stream, until)
        doing = "mark a history as incomplete"
        reply = await self._directory.expect(HistoryBoundsAre, message, deadline, doing)
        if reply.bounds.incomplete_until < until:
            raise UsageError(
                f"cannot {doing}: its stream was removed, or its cluster first needs "
                "`corfu sequencer upgrade`"
            )
