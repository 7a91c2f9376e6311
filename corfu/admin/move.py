"""An admin's move of the archive to an object store, and the wait for it.

Every call may raise UnavailableError and UsageError. A stored move is carried out even if the
caller stops waiting, and repeating a call is harmless.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from corfu.admin.placement import PATIENCE_S_MIN
from corfu.archiver_connection import archivers_problem
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import (
    MOVE_BYTES_COUNTER,
    MOVE_PASSES_COUNTER,
    ArchiveIs,
    ArchiverInfo,
    GetArchiveMove,
    MoveArchive,
)
from corfu.ports import ask_counters
from corfu.text.display import size_text
from corfu.types import Address

_POLL_S = 0.25
_COUNTS_S = 1.0
_PASSES_WITHOUT_PROGRESS_MAX = 2


async def report_move(log: LogClient, deadline: float) -> ArchiveIs:
    """Like `ArchiveClient.report_members`, with the move."""
    message = GetArchiveMove(log.endpoint.new_request(), confirmed=True)
    return await log.archive.expect_report(message, deadline, "get the archive's state")


async def set_move(log: LogClient, store: str, deadline: float) -> None:
    """Start the move to `store`, in place of any other. With "", cancel the move."""
    revision = (await log.archive.status(deadline)).config.revision + 1
    message = MoveArchive(log.endpoint.new_request(), revision, store)
    await log.archive.expect_report(message, deadline, "move the archive")


async def wait_until_moved(
    log: LogClient, store: str, timeout_s: float, on_progress: Callable[[str], None]
) -> list[Address]:
    """Wait until the archive is in `store`, and the running archivers have emptied their folders.

    Return the other archivers that still have files. There is no time limit while the move makes
    progress, or no archiver reports a problem.
    """
    now, watcher = log.endpoint.now, _CopyWatcher(log)
    progress, moved_at = "", now()
    while True:
        reply = await report_move(log, now() + timeout_s)
        if [each.store for each in reply.members.move] != [store]:
            raise UsageError(f"somebody has cancelled the move to {store}: see corfu archive show")
        if reply.members.moves_to:
            busy = reply.archivers
            text = await watcher.progress(busy[0]) if busy else progress
        else:
            departed = (await log.archive.erasures(now() + timeout_s)).departed_archivers
            busy = tuple(each for each in reply.archivers if each.address in departed)
            if reply.archivers and not busy:
                return list(departed)
            files = sum(each.surplus_files for each in reply.members.reports)
            text = f"deleting the files in the archivers' folders: {files:,} left"
        problem = archivers_problem(busy)
        if text != progress or not problem:
            progress, moved_at = text, now()
        elif now() - moved_at > max(timeout_s, PATIENCE_S_MIN):
            raise UnavailableError(f"the move is stored, but is not finished: {problem}", "unknown")
        on_progress(progress)
        await log.endpoint.sleep(_POLL_S)


class _CopyWatcher:
    """Follows the worker's counters during one wait."""

    def __init__(self, log: LogClient) -> None:
        self._log = log
        self._passes = math.inf

    async def progress(self, worker: ArchiverInfo) -> str:
        """Describe what is left. Raise UnavailableError if yet another pass made no progress."""
        counters = await ask_counters(self._log.endpoint, worker.address, _COUNTS_S) or {}
        before, self._passes = self._passes, counters.get(MOVE_PASSES_COUNTER, self._passes)
        if self._passes > max(before, _PASSES_WITHOUT_PROGRESS_MAX):
            raise UnavailableError(
                "the move continues, but the archive changes faster than it is copied: give the "
                "archivers a faster link to the store, or append less, and repeat this command",
                "unknown",
            )
        left = counters.get(MOVE_BYTES_COUNTER)
        return f"copying the archive: {size_text(left)} left" if left else "copying the archive"
