"""The size of the units' journals, from which tools estimate whether a copy of the log fits."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from corfu.cluster.capacity import JOURNAL_USED_COUNTER
from corfu.cluster.layout import Layout
from corfu.ports import Network, ask_counters
from corfu.types import Address

COUNTERS_TIMEOUT_S = 2.0


class JournalUsage(NamedTuple):
    """The counters of the units that have responded, and the number of units in a chain."""

    counters: dict[Address, dict[str, int]]
    chain_copies: int

    def bytes_of(self, unit: Address) -> int:
        """Return the used size of a unit's journal."""
        return self.counters[unit].get(JOURNAL_USED_COUNTER, 0)

    @property
    def log_bytes(self) -> int:
        """The approximate size of one copy of the entries, with the journal's overhead."""
        return sum(map(self.bytes_of, self.counters)) // self.chain_copies


async def read_journal_usage(network: Network, layout: Layout) -> JournalUsage:
    """Ask all units of a layout."""
    units = [unit.address for unit in layout.units]
    replies = await asyncio.gather(*(ask_counters(network, at, COUNTERS_TIMEOUT_S) for at in units))
    counters = {unit: reply for unit, reply in zip(units, replies, strict=True) if reply}
    return JournalUsage(counters, max(map(len, layout.open_segment.chains), default=1))
