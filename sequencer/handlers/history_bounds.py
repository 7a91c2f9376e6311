"""Handles the requests about where a stream's history begins. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corfu.messages import (
    ArchiverInfo,
    GetHistoryBounds,
    HistoryBoundsAre,
    HistoryKept,
    KeepHistory,
    Message,
    ReportHistoryGap,
)
from corfu.sequencer.state.history_bounds import RecordHistoryGap, bounds_of
from corfu.sequencer.state.kept_streams import is_inheriting_topic, keep_command
from corfu.sequencer.state.retention import retention_of

from .context import HandlerContext
from .requests import (
    BusyError,
    LeaderRequests,
    RejectedError,
    RequestHandler,
    check_names,
)

_IS_TOPIC = "it is a Kafka topic, so set its retention.ms to -1"
_NEEDS_ARCHIVE = (
    "only the archive can keep it, so start an archiver and run `corfu archive on`, or run "
    "`corfu retention off`"
)


class HistoryBoundsHandler:
    """Handles `GetHistoryBounds`, `KeepHistory` and `ReportHistoryGap`."""

    def __init__(
        self,
        core: HandlerContext,
        leader: LeaderRequests,
        archivers: Callable[[float], Sequence[ArchiverInfo]],
    ) -> None:
        """`archivers` returns those that run at a time."""
        self._archivers = archivers
        self._core = core
        self._leader = leader
        self.requests: dict[type[Message], RequestHandler] = {
            GetHistoryBounds: self._on_get,
            KeepHistory: self._on_keep,
            ReportHistoryGap: self._on_report,
        }

    async def _on_get(self, message: GetHistoryBounds) -> Message:
        await self._leader.confirm()
        return self._reply(message)

    async def _on_keep(self, message: KeepHistory) -> Message:
        check_names([message.name])
        directory, now = self._core.directory, self._leader.now
        command = keep_command(directory, message.name, self._core.log_start)
        has_archiver = directory.has_archive or (directory.has_policies and self._archivers(now))
        has_retention = retention_of(directory).trims
        if has_retention and is_inheriting_topic(directory, message.name):
            raise RejectedError(_IS_TOPIC)
        if has_retention and command is not None and not has_archiver:
            # The retention would have to stop, and the units would fill up.
            raise RejectedError(_NEEDS_ARCHIVE)
        if command is not None and not (result := await self._leader.propose(command)).accepted:
            raise BusyError(result.reason)
        return HistoryKept(message.request)

    async def _on_report(self, message: ReportHistoryGap) -> Message:
        if message.until > self._core.state.reserved_until:
            raise RejectedError(f"offset {message.until} is above the tail")
        await self._leader.propose(RecordHistoryGap(message.stream, message.until))
        return self._reply(message)

    def _reply(self, message: GetHistoryBounds | ReportHistoryGap) -> HistoryBoundsAre:
        return HistoryBoundsAre(message.request, bounds_of(self._core.directory, message.stream))
