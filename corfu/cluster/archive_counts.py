"""The directory cell that records how far the archivers have assigned Kafka offsets. No I/O.

They do so until a cluster's first gateway starts (rule `first-gateway-continues`). The encoding is
in docs/internals/formats.md.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from corfu.messages import ArchiveStatus, Cell
from corfu.types import Offset

COUNTS_CELL = "archive-counts"

FIRST_POINTER_NUMBER = 2
"""The number of the first checkpoint pointer's cell. A leader of release 0.6 refuses 1."""

_VALUE = struct.Struct(">QQ")


class ArchiveCounts(NamedTuple):
    """The log offsets `[missing_until, counted_until)`, whose records all have Kafka offsets."""

    missing_until: Offset = Offset(0)
    counted_until: Offset = Offset(0)

    @staticmethod
    def from_cell(cell: Cell | None) -> ArchiveCounts:
        """Decode the cell. An absent or malformed one has an empty range."""
        if cell is None or len(cell.value) != _VALUE.size:
            return ArchiveCounts()
        return ArchiveCounts._make(_VALUE.unpack(cell.value))

    def to_cell(self, previous: Cell | None) -> Cell:
        """Return the cell that replaces `previous`."""
        return Cell(COUNTS_CELL, 1 if previous is None else previous.number + 1, _VALUE.pack(*self))

    def incomplete_until(self, uncounted_until: Offset) -> Offset:
        """Return the offset below which archived records may lack Kafka offsets.

        `uncounted_until` is that of `ArchiveStatus`, which every cut without a checkpoint raises.
        """
        return uncounted_until if uncounted_until > self.counted_until else self.missing_until


def missing_offsets_warning(status: ArchiveStatus, cell: Cell | None) -> str | None:
    """Describe the archived records that Kafka's consumers do not get, if there may be any."""
    until = ArchiveCounts.from_cell(cell).incomplete_until(status.uncounted_until)
    if until <= status.log_start:
        return None
    return (
        f"Kafka's consumers may miss records below log offset {until:,}, which were archived "
        "without Kafka offsets. Other clients get them: to serve them to Kafka, copy them to a new "
        "stream"
    )
