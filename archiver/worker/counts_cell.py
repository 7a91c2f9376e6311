"""Updates the cell of `corfu.cluster.archive_counts`. Every call may raise UnavailableError."""

from __future__ import annotations

from corfu.archiver.files.follower import request_deadline
from corfu.client.log_client import LogClient
from corfu.cluster.archive_counts import COUNTS_CELL, ArchiveCounts
from corfu.errors import UnavailableError
from corfu.messages import ArchiveStatus, RaiseArchiveCell
from corfu.types import Offset


async def enable_counts(log: LogClient) -> ArchiveCounts:
    """Return the counts' cell, creating it if needed."""
    directory, deadline = log.directory, request_deadline(log)
    if (cell := (await directory.cells(deadline)).get(COUNTS_CELL)) is None:
        cell = await directory.raise_cell(ArchiveCounts().to_cell(None), deadline, RaiseArchiveCell)
    return ArchiveCounts.from_cell(cell)


async def record_counted(
    log: LogClient, status: ArchiveStatus, end: Offset, missing_until: Offset
) -> None:
    """Record that the cut up to `end` has Kafka offsets. Call this before it is committed."""
    cell = (await log.directory.cells(request_deadline(log))).get(COUNTS_CELL)
    old = ArchiveCounts.from_cell(cell)
    missing_until = max(missing_until, old.incomplete_until(status.uncounted_until))
    new = ArchiveCounts(missing_until, max(end, old.counted_until)).to_cell(cell)
    if await log.directory.raise_cell(new, request_deadline(log), RaiseArchiveCell) != new:
        raise UnavailableError("another worker is cutting at the same time")
