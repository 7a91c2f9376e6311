"""Queries about the predecessor that an entry's id names: rule `stored-after-predecessor`."""

from __future__ import annotations

from corfu.formats.entry_ids import predecessor_of
from corfu.types import EntryId, Offset, State

from .store import Store


def local_predecessor(store: Store, offset: Offset, entry_id: EntryId) -> Offset | None:
    """Return the offset of an entry's predecessor, if this unit is in the chains of both.

    A closed offset has its final value, so its entry counts as having no predecessor.
    """
    predecessor = predecessor_of(entry_id, offset)
    unit_state = store.unit_state
    if predecessor is None or offset < unit_state.closed_until:
        return None
    is_member = unit_state.chain_position_of(offset) and unit_state.chain_position_of(predecessor)
    return predecessor if is_member else None


def first_predecessor(store: Store, offset: Offset, entry_id: EntryId) -> Offset | None:
    """Follow an entry's predecessors, and return the first offset that has no tentative entry."""
    predecessor = local_predecessor(store, offset, entry_id)
    while predecessor is not None and (entry := store.tentative.get(predecessor)) is not None:
        predecessor = local_predecessor(store, predecessor, entry.name.entry_id)
    return predecessor


def missing_predecessor(store: Store, offset: Offset, entry_id: EntryId) -> Offset | None:
    """Return an offset that needs a value before this unit may store or confirm an entry, or None.

    The entry is one that a head has accepted. Any value will do, even junk, so that a head's
    decision always reaches the whole chain. This never needs a page of the index.
    """
    unit_state = store.unit_state
    predecessor = local_predecessor(store, offset, entry_id)
    if predecessor is not None and predecessor in store.tentative:
        position = unit_state.chain_position_of(predecessor)
        assert position is not None
        assert unit_state.layout is not None
        if position.previous is None:
            return predecessor
        # Downstream, a tentative entry gives way only if the head has lost its successors too. One
        # of an earlier epoch may have survived a power failure that tore its own predecessor.
        is_old = predecessor < unit_state.layout.first_offset
        predecessor = first_predecessor(store, offset, entry_id) if is_old else None
    if predecessor is None or predecessor < unit_state.closed_until:
        return None
    return predecessor if store.state(predecessor) in (State.EMPTY, State.DAMAGED) else None
