"""The gateways' holds on trims and retention, as read from the directory. No I/O."""

from __future__ import annotations

from corfu.cluster.trim_holds import CELLS, TrimHolds
from corfu.messages import GATEWAYS_GROUP, NO_MEMBER
from corfu.types import Offset

from .directory import Directory
from .gateways import cell_of
from .groups import RangeTable, find_group, packed_ranges


def trim_holds_of(directory: Directory, trim_mark: Offset) -> TrimHolds:
    """Return what holds back trims and retention."""
    cells = {name: cell for name in CELLS if (cell := cell_of(directory, name))}
    return TrimHolds.from_cells(cells, trim_mark)


def has_running_gateway(directory: Directory) -> bool:
    """Return True if a gateway holds hash slots. A dead one loses them within a few seconds."""
    group = find_group(directory, GATEWAYS_GROUP)
    row = None if group is None else packed_ranges(directory, group[0])
    ranges = () if row is None else RangeTable.unpack(row).ranges
    return any(each.member != NO_MEMBER for each in ranges)
