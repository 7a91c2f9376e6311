"""The commands that drop tables, and the rows that remember them. No I/O.

Ids are never reused, so the commands tolerate being applied late or twice.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

from corfu.cluster.features import ClusterFeature
from corfu.messages import (
    GUARDED_MAX,
    QUEUE_GROUP_SUFFIX,
    QUEUE_PREFIX,
    GuardedInfo,
    GuardedKind,
    is_droppable,
)
from corfu.refusals import reader_refusal
from corfu.types import Offset, StreamId

from .directory import Directory, DirectoryCommand, Kind, OpenFeature
from .guarded_rows import find_guarded
from .policies import expire_stream, streams_of_groups

DROPPED_MAX = GUARDED_MAX
"""The number of dropped tables that are remembered."""

_ROW = struct.Struct("<QQQ")
"""The id, the start and the marker's offset. The name follows."""


class DroppedTable(NamedTuple):
    """A dropped table, and the offset of its drop marker."""

    table: GuardedInfo
    marker: Offset


def dropped_tables(directory: Directory) -> Iterator[DroppedTable]:
    """Return the dropped tables, the latest first."""
    for row in directory.newest_first(Kind.DROPPED):
        id_, start, marker = _ROW.unpack_from(row)
        name = row[_ROW.size :].decode()
        yield DroppedTable(GuardedInfo(name, id_, GuardedKind.TABLE, start), marker)


def remove_table(directory: Directory, table: GuardedInfo, marker: Offset) -> None:
    """Free the name of an existing table, delete its records, and remember its id."""
    directory.remove(Kind.GUARDED, table.name.encode())
    expire_stream(directory, table.id)
    row = _ROW.pack(table.id, table.start, marker) + table.name.encode()
    directory.put(Kind.DROPPED, row[:8], row)
    if len(rows := directory.entries(Kind.DROPPED)) > DROPPED_MAX:
        directory.remove(Kind.DROPPED, next(iter(rows)))


class OpenDrops(OpenFeature, frozen=True):
    """Command that lets tables be dropped, once every replica supports that."""

    feature = ClusterFeature.DROPS


class RemoveTable(DirectoryCommand, frozen=True):
    """Command for `DropTable`."""

    name: str
    id: StreamId
    marker: Offset

    def problem(self, directory: Directory) -> str | None:
        """Return why the table cannot be dropped; None if it can, or is already dropped."""
        if (table := self._table(directory)) is None:
            return None
        if not is_droppable(table):
            return f"{self.name!r} cannot be dropped: it is not the table of a program or a queue"
        if group := streams_of_groups(directory).get(self.id):
            return reader_refusal(group, "table")
        return None

    def apply(self, directory: Directory) -> str | None:
        """Drop the table if its name still has this id."""
        problem, table = self.problem(directory), self._table(directory)
        if problem is not None or table is None:
            return problem
        queue = self.name.removeprefix(QUEUE_PREFIX)
        if queue != self.name and directory.get(Kind.GROUP, (queue + QUEUE_GROUP_SUFFIX).encode()):
            return f"a worker has created the queue {queue} again: stop all workers first"
        remove_table(directory, table, self.marker)
        return None

    def _table(self, directory: Directory) -> GuardedInfo | None:
        table = find_guarded(directory, self.name)
        return table if table is not None and table.id == self.id else None
