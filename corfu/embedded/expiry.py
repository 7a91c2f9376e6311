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
            passes = self._context.spawn(self._run_due_passes())
            passes.add_done_callback(lambda _: self._context.loop.call_later(_POLL_S, self._poll))

    def _limits(self) -> dict[GuardedInfo, int]:
        return {each: s for each in self._context.names.tables if (s := self._time_s(each))}

    async def _run_due_passes(self) -> None:
        async with self._lock:
            await self.run_due(self._limits())

    async def expire_now(self, name: str | None) -> None:
        """Run a pass over the named table, or over all. Raises the error of a failed pass."""
        for table, time_s in self._limits().items():
            if name in (None, table.name):
                async with self._lock:
                    await self._run_pass(table, time_s)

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
