"""The size of the units' journals, from which tools estimate whether a copy of the log fits."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from corfu.cluster.capacity import JOURNAL_USED_COUNTER
from corfu.cluster.layout import Layout
from corfu.ports import Network, ask_counters
from corfu.types import Address, UnitId

COUNTERS_TIMEOUT_S = 2.0


class JournalUsage(NamedTuple):
    """The counters of the units that have responded, and the layout that lists those units."""

    counters: dict[Address, dict[str, int]]
    layout: Layout

    @property
    def chain_copies(self) -> int:
        """The number of units in the longest open chain."""
        return max(map(len, self.layout.open_segment.chains), default=1)

    def bytes_of(self, unit: Address) -> int:
        """Return the used size of a unit's journal; 0 if it has not responded."""
        return self.counters.get(unit, {}).get(JOURNAL_USED_COUNTER, 0)

    @property
    def log_bytes(self) -> int:
        """The approximate size of one copy of the entries, with the journal's overhead."""
        layout, total, counted = self.layout, 0, set[UnitId]()
        for segment in reversed(layout.segments):
            for chain in segment.chains:
                if chain and counted.isdisjoint(chain):
                    # A unit that is silent, or is being rebuilt, reports less than its chain has.
                    total += max(self.bytes_of(layout.unit(id_).address) for id_ in chain)
                counted.update(chain)
        return total


async def read_journal_usage(network: Network, layout: Layout) -> JournalUsage:
    """Ask all units of a layout."""
    units = [unit.address for unit in layout.units]
    replies = await asyncio.gather(*(ask_counters(network, at, COUNTERS_TIMEOUT_S) for at in units))
    counters = {unit: reply for unit, reply in zip(units, replies, strict=True) if reply}
    return JournalUsage(counters, layout)
