"""Cancels a job of a work queue, in a transaction that conflicts with any claim of it."""

from __future__ import annotations

import enum

from corfu.backlog.editor import QueueEditor
from corfu.queues.change import QueueChange
from corfu.types import Position


class CancelResult(enum.Enum):
    """What became of a job that was to be cancelled."""

    CANCELLED = "cancelled"
    RUNNING = "running"
    FINISHED = "finished"
    UNKNOWN = "unknown"
    """The queue's streams have no record at the position."""


async def cancel_job(editor: QueueEditor, position: Position) -> CancelResult:
    """Finish a job unless a live worker has claimed it. See `Log.cancel_job`."""
    has_record = bool(await editor.fetch([position]))

    def cancel(change: QueueChange) -> CancelResult:
        view = change.view
        if position not in view.parked and not has_record:
            return CancelResult.UNKNOWN
        if not view.is_unfinished(position):
            return CancelResult.FINISHED
        if editor.is_held(view, position):
            return CancelResult.RUNNING
        change.finish(position)
        return CancelResult.CANCELLED

    return await editor.change(cancel)
