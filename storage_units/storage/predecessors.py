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


def missing_predecessor(store: Store, offset: Offset, entry_id: EntryId) -> Offset | None:
    """Return the offset that needs a value before this unit may store an entry, or None.

    The entry is one that a head has accepted. Any value will do, even junk: a head of release 0.6
    ignores predecessors, and its decision must still reach the whole chain. This never needs a page
    of the index.
    """
    predecessor = local_predecessor(store, offset, entry_id)
    if predecessor is None or predecessor < store.unit_state.closed_until:
        return None
    if predecessor in store.tentative:
        # Downstream, it gives way only if the head has lost both entries. A head has not decided.
        position = store.unit_state.chain_position_of(predecessor)
        assert position is not None
        return predecessor if position.previous is None else None
    return predecessor if store.state(predecessor) in (State.EMPTY, State.DAMAGED) else None
