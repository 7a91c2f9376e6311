"""Search for closed offsets that a unit should hold but does not."""

from __future__ import annotations

from contextlib import suppress

from corfu.types import Offset

from .damage import DamageTracker
from .index import OffsetIndex, PagedOutError
from .state import ChainPosition, UnitState
from .tentative import TentativeEntries

_DAMAGED_MAX = 4096
"""The search pauses at this many damaged offsets, because each probe and report visits all."""

_GAPS_STEP = 2048
_SPAN_STEP = 1 << 18
"""Gaps found and offsets scanned per step, at most: 1 or 2 ms of work."""


class GapSearch:
    """Finds closed offsets of this unit's chains that are missing from its index.

    Damage with unknown offsets (a missing file, a bad header) is not repaired by later traffic,
    because nothing is written below `closed_until`. Once the search has marked an offset as
    damaged, its value is copied from another unit, if one still has it. An offset that is not yet
    marked is reported as DAMAGED anyway (`Store.state`), so only its repair waits for the search.

    Rule `closed-until-too-high`: `closed_until` may be wrong, so neither the work per step nor the
    number of marked offsets may depend on it.
    """

    def __init__(
        self,
        unit_state: UnitState,
        index: OffsetIndex,
        damage: DamageTracker,
        tentative: TentativeEntries,
    ) -> None:
        self._unit_state = unit_state
        self._index = index
        self._damage = damage
        self._tentative = tentative
        self._searched: dict[ChainPosition, Offset] = {}
        self._until = Offset(0)
        self._ended = True

    @property
    def can_continue(self) -> bool:
        """True if the search is unfinished and the limit on damaged offsets is not reached."""
        return not self._ended and len(self._damage.offsets) < _DAMAGED_MAX

    def begin(self) -> None:
        """Start a search of the current chains up to `closed_until`, and run its first step.

        Ranges that were searched before are skipped, because any later loss of a closed offset is
        marked when it happens.
        """
        self._searched = {
            position: self._searched.get(position, position.start)
            for position in self._unit_state.chain_positions
        }
        self._until = self._unit_state.closed_until
        self._ended = False
        # A closed offset is tentative only if a restart lost its confirmation. Marking it as
        # damaged makes the head confirm it again.
        mark = self._unit_state.trim_mark
        for offset in self._tentative.in_range(mark, self._until):
            in_chain = self._unit_state.chain_position_of(offset) is not None
            if in_chain and offset not in self._damage.offsets:
                self._damage.add(offset, None)
        self.step()

    def step(self) -> None:
        """Run `search` up to the first paged-out block, which the unit's timer reads."""
        with suppress(PagedOutError):
            self.search()

    def search(self) -> None:
        """Run one bounded step of the search, if it `can_continue`. Raises `PagedOutError`."""
        if not self.can_continue:
            return
        unit_state, damaged = self._unit_state, self._damage.offsets
        gaps, span = min(_GAPS_STEP, _DAMAGED_MAX - len(damaged)), _SPAN_STEP
        for position, searched in self._searched.items():
            until = self._until if position.end is None else min(position.end, self._until)
            start = max(searched, unit_state.trim_mark)
            end = Offset(min(until, start + span))
            span -= max(0, end - start)
            while start < end and gaps:
                try:
                    start, gaps = self._mark_gaps(position, start, end, gaps)
                except PagedOutError as error:
                    self._searched[position] = error.args[0]
                    raise
            self._searched[position] = max(start, searched)
            if start < until:
                return
        self._ended = True

    def _mark_gaps(
        self, position: ChainPosition, start: Offset, end: Offset, gaps: int
    ) -> tuple[Offset, int]:
        """Mark up to `gaps` missing offsets as damaged, stopping after the first LOST range.

        Returns:
            The offset at which to continue, and the number of gaps that may still be marked.
        """
        damaged = self._damage.offsets
        for offset in self._index.without_cell(position.offsets(start, end)):
            if not gaps:
                return offset, 0
            gaps -= 1
            # A LOST range can be arbitrarily long, so skip all of it at once.
            after = self._unit_state.lost_until(offset)
            if after > offset:
                return after, gaps
            if offset not in damaged:
                self._damage.add(offset, None)
        return end, gaps
