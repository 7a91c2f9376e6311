"""`LocalExpirer`: expires the rows of an embedded log's tables, by the machine's clock."""

from __future__ import annotations

import asyncio

from corfu.api.internals import LogInternals
from corfu.embedded.context import LocalContext
from corfu.messages import GuardedInfo
from corfu.runtime.loggers import LOG
from corfu.transactional.expiry import RowExpirer
from corfu.types import Offset

_POLL_S = 1.0


class LocalExpirer(RowExpirer):
    """Runs from its creation until the log is closed.

    It is no step of the cleaner, because appends may have to wait for that.
    """

    def __init__(self, log: LogInternals, context: LocalContext) -> None:
        super().__init__(log)
        self._context = context
        self._warned = ""
        self._lock = asyncio.Lock()
        context.loop.call_later(_POLL_S, self._poll)

    @property
    def _is_open(self) -> bool:
        return not (self._context.is_closing or self._context.is_stopped)

    def _time_s(self, table: GuardedInfo) -> int:
        return self._context.catalog.manifest.state_of(table.id).policy.expiry_s

    def _poll(self) -> None:
        if self._is_open:
            passes = self._context.spawn(self.run(is_forced=False))
            passes.add_done_callback(lambda _: self._context.loop.call_later(_POLL_S, self._poll))

    async def run(self, *, is_forced: bool) -> None:
        """Run the passes that are due, or with `is_forced`, a new one over each table."""
        async with self._lock:
            if is_forced:
                self._due_at.clear()
            tables = self._context.names.tables
            await self.run_due({each: s for each in tables if (s := self._time_s(each))})

    async def _older_than(self, table: GuardedInfo, time_s: int) -> Offset:
        log = self._log
        expired_us = max(0, log.wall_us() - 1_000_000 * time_s)
        return await log.scanner.seek_streams((table.id,), expired_us, log.deadline(None))

    async def _may_delete(self, table: GuardedInfo, time_s: int) -> bool:
        return self._is_open and self._time_s(table) == time_s

    def _warn(self, text: str) -> None:
        if self._is_open and text != self._warned:
            self._warned = text
            LOG.warning("%s", text)
