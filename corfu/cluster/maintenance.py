"""Maintenance of storage units: the definitions that servers and tools share. No I/O.

A unit in maintenance is *detached*: the layout lists it, but no chain has it. It keeps its
incarnation, so its entries stay valid, and it copies only the newer ones when it returns.
"""

from __future__ import annotations

from corfu.cluster.layout import Layout, Unit
from corfu.types import Offset

COPIED_COUNTER = "rebuild_copied_bytes"
"""Counter of a replica: the bytes that rebuilds have copied while this process was the leader."""


DURATION_S_MAX = 7 * 86_400
"""The longest maintenance that one request may set."""


def attached_units(layout: Layout) -> tuple[Unit, ...]:
    """Return the units that are in a chain of any segment."""
    return layout.chain_units(Offset(0))


def detached_units(layout: Layout) -> tuple[Unit, ...]:
    """Return the units that an activated layout lists outside all chains."""
    attached = attached_units(layout)
    if len(attached) == len(layout.units) or not layout.epoch:
        return ()
    return tuple(unit for unit in layout.units if unit not in attached)
