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
    name_problem,
)
from corfu.sequencer.state.history_bounds import RecordHistoryGap, bounds_of
from corfu.sequencer.state.kept_streams import is_inheriting_topic, keep_command
from corfu.sequencer.state.model import ApplyResult
from corfu.sequencer.state.retention import retention_of
from corfu.types import Address

from .context import Handler, HandlerContext
from .directory import DirectoryHandler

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
        directory: DirectoryHandler,
        archivers: Callable[[float], Sequence[ArchiverInfo]],
    ) -> None:
        """`archivers` returns those that run at a time."""
        self._archivers = archivers
        self._core = core
        self._directory = directory
        self.handlers: dict[type[Message], Handler] = {
            GetHistoryBounds: self._on_get,
            KeepHistory: self._on_keep,
            ReportHistoryGap: self._on_report,
        }

    def _on_get(self, message: GetHistoryBounds, sender: Address, now: float) -> None:
        self._directory.confirm_and_reply(message, sender, lambda: self._reply(message), now)

    def _on_keep(self, message: KeepHistory, sender: Address, now: float) -> None:
        def done(outcome: ApplyResult | None) -> None:
            if outcome is not None and outcome.accepted:
                self._directory.send(sender, HistoryKept(message.request))
            else:
                self._directory.ask_to_retry(message, sender)

        if problem := name_problem(message.name):
            self._directory.refuse(message, sender, problem)
            return
        if not self._directory.admits(message, sender):
            return
        directory = self._core.directory
        command = keep_command(directory, message.name, self._core.log_start)
        has_archiver = directory.has_archive or (directory.has_policies and self._archivers(now))
        has_retention = retention_of(directory).trims
        if has_retention and is_inheriting_topic(directory, message.name):
            self._directory.refuse(message, sender, _IS_TOPIC)
        elif has_retention and command is not None and not has_archiver:
            # The retention would have to stop, and the units would fill up.
            self._directory.refuse(message, sender, _NEEDS_ARCHIVE)
        elif command is not None:
            self._directory.propose(command, done, now)
        else:
            self._directory.send(sender, HistoryKept(message.request))

    def _on_report(self, message: ReportHistoryGap, sender: Address, now: float) -> None:
        def done(outcome: ApplyResult | None) -> None:
            if outcome is None:
                self._directory.ask_to_retry(message, sender)
            else:
                self._directory.send(sender, self._reply(message))

        if not self._directory.admits(message, sender):
            return
        if message.until > self._core.state.reserved_until:
            self._directory.refuse(message, sender, f"offset {message.until} is above the tail")
        else:
            self._directory.propose(RecordHistoryGap(message.stream, message.until), done, now)

    def _reply(self, message: GetHistoryBounds | ReportHistoryGap) -> HistoryBoundsAre:
        return HistoryBoundsAre(message.request, bounds_of(self._core.directory, message.stream))
