"""A head's decisions about the entries of earlier epochs that it does not hold yet.

Rule `new-head-holds`: a head has no upstream unit, so its values are the chain's values. No reader
has seen another value, because that value would be stored here too.

Rule `head-checks-predecessor`: the exception is an entry whose predecessor the chain has lost. It
becomes junk. No reader has seen that entry either, because every unit would then have the
predecessor.
"""

from __future__ import annotations

from corfu.formats.entry_ids import predecessor_of
from corfu.storage_units.storage.index import STATE_MASK
from corfu.storage_units.storage.predecessors import local_predecessor
from corfu.storage_units.storage.store import Store
from corfu.types import Offset, Range, State


class HeadDecider:
    """Confirms the tentative entries of the chains that this unit heads, or stores junk instead."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.blockers: set[Offset] = set()
        """The predecessors for which tentative entries are left undecided."""

    def require_pages(self) -> None:
        """Raise `PagedOutError` unless the predecessors of all tentative entries are in memory."""
        tentative = self._store.tentative
        entries = ((offset, tentative.get(offset)) for offset in tentative.offsets())
        found = (predecessor_of(entry.name.entry_id, offset) for offset, entry in entries if entry)
        self._store.pages.require(offset for offset in found if offset is not None)

    def on_install(self) -> None:
        """Decide the entries of the chains that this unit heads in the new layout."""
        store = self._store
        if not store.unit_state.serving:
            return
        if store.damage.offsets or store.damage.unknown:
            self._unconfirm_after_doubt()
        self._decide()

    def resume(self) -> None:
        """Decide the remaining entries, if the doubt about a predecessor has ended."""
        if self._store.unit_state.serving and not all(map(self._is_in_doubt, self.blockers)):
            self._decide()

    def _unconfirm_after_doubt(self) -> None:
        """Make the successors of offsets in doubt tentative: rule `tentative-after-doubt`."""
        store = self._store
        unit_state = store.unit_state
        for offset, cell in store.index.items(unit_state.closed_until):
            if cell & STATE_MASK != State.DATA or not self._is_head_for(offset):
                continue
            name = store.entry_name(offset)
            assert name is not None
            predecessor = local_predecessor(store, offset, name.entry_id)
            is_undecided = predecessor is not None and self._is_in_doubt(predecessor)
            if is_undecided and not unit_state.is_lost(offset):
                store.unconfirm(offset, name)

    def _decide(self) -> None:
        store = self._store
        self.blockers.clear()
        for offset in filter(self._is_head_for, store.tentative.offsets()):
            entry = store.tentative.get(offset)
            assert entry is not None
            predecessor = local_predecessor(store, offset, entry.name.entry_id)
            if predecessor is None:
                store.confirm(offset)
            elif self._is_in_doubt(predecessor):
                if predecessor not in store.tentative:
                    self.blockers.add(predecessor)
            elif not self._has_no_entry(predecessor):
                store.confirm(offset)
            elif store.has_order_room(1):
                store.put_junk(Range(offset, Offset(offset + 1)), 1, store.unit_state.sealed)
            else:
                self.blockers.add(predecessor)
        store.record_confirmed()

    def _is_head_for(self, offset: Offset) -> bool:
        position = self._store.unit_state.chain_position_of(offset)
        return position is not None and position.previous is None

    def _is_in_doubt(self, offset: Offset) -> bool:
        """Return True if the offset is undecided. A closed one is decided, even if damaged here."""
        is_open = offset >= self._store.unit_state.closed_until
        return is_open and self._store.state_at_head(offset) is State.DAMAGED

    def _has_no_entry(self, offset: Offset) -> bool:
        """Return True if the offset is known to be junk or EMPTY."""
        store = self._store
        # `require_pages` covers all but an offset that was closed since the layout was installed.
        is_known = not store.index.is_paged_out(offset)
        return is_known and store.state(offset) in (State.JUNK, State.EMPTY)
