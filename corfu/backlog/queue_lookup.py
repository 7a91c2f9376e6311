"""Finds the group and the table of a work queue, without joining it."""

from __future__ import annotations

from typing import NamedTuple

from corfu.api.backend import GroupCursors
from corfu.api.internals import LogInternals
from corfu.errors import UsageError
from corfu.messages import QUEUE_GROUP_SUFFIX, QUEUE_PREFIX
from corfu.queues.context import queue_group
from corfu.queues.letter_rows import LetterRows
from corfu.queues.table import QueueTable
from corfu.queues.view import QueueView
from corfu.types import Offset, Position


class QueueInfo(NamedTuple):
    """A queue with its group, and the offset at which its table was created."""

    name: str
    group: GroupCursors
    table: QueueTable
    created: Offset

    def letters(self, view: QueueView) -> LetterRows:
        """Return the rows about its dead letters."""
        return LetterRows(self.name, self.group.streams, view.rows)

    def letters_start(self, letters: LetterRows) -> Position:
        """Return the position below which it has no dead letters."""
        return Position(Offset(0) if letters.inherits else self.created, 0)


async def find_queue_info(log: LogInternals, name: str) -> QueueInfo | None:
    """Return a queue, or None if it does not exist."""
    group = await log.backend.group_cursors(queue_group(name), log.deadline(None))
    table = await log.backend.find_guarded(QUEUE_PREFIX + name, log.deadline(None))
    if group is None or table is None:
        return None
    return QueueInfo(name, group, QueueTable(log, name, "skip"), table.start)


async def queue_info(log: LogInternals, name: str) -> QueueInfo:
    """Return a queue. Raises UsageError if it does not exist."""
    if (queue := await find_queue_info(log, name)) is None:
        raise UsageError(f"there is no queue {name!r}: its first worker creates it")
    return queue


async def queue_info_of_group(log: LogInternals, group: str) -> QueueInfo | None:
    """Return the queue whose workers form a group; None for an ordinary group."""
    name = group.removesuffix(QUEUE_GROUP_SUFFIX)
    return None if name in (group, "") else await find_queue_info(log, name)
