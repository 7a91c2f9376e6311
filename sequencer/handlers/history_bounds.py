"""Handles the requests about where a stream's history begins. No I/O."""

from __future__ import annotations

from corfu.messages import (
    GetHistoryBounds,
    HistoryBoundsAre,
    Message,
    ReportHistoryGap,
)
from corfu.sequencer.state.history_bounds import RecordHistoryGap, bounds_of
from corfu.sequencer.state.model import ApplyResult
from corfu.types import Address

from .context import Handler, HandlerContext
from .directory import DirectoryHandler


class HistoryBoundsHandler:
    """Handles `GetHistoryBounds` and `ReportHistoryGap`."""

    def __init__(self, core: HandlerContext, directory: DirectoryHandler) -> None:
        self._core = core
        self._directory = directory
        self.handlers: dict[type[Message], Handler] = {
            GetHistoryBounds: self._on_get,
            ReportHistoryGap: self._on_report,
        }

    def _on_get(self, message: GetHistoryBounds, sender: Address, now: float) -> None:
        self._directory.confirm_and_reply(message, sender, lambda: self._reply(message), now)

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
