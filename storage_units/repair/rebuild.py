"""Handler of Rebuild: copies a chain's existing values to a unit that is joining it.

Data that the folder holds from an earlier incarnation only saves copying. Every offset is compared
with the chain's value by entry id and digest, and replaced if it differs.
"""

from __future__ import annotations

from collections.abc import Mapping

from corfu.effects import Effect, Send
from corfu.messages import (
    Reason,
    Rebuild,
    RebuildDone,
    RebuildItem,
    Refused,
    WrongEpoch,
)
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import INSPECT_OFFSET_US
from corfu.storage_units.handlers.copies import EntryCopier, WantedEntry
from corfu.storage_units.storage.index import StoredEntry
from corfu.types import (
    Address,
    Offset,
    Range,
    State,
    UnitId,
)


class RebuildHandler:
    """Makes the unit's stored values match those that the leader lists in a Rebuild."""

    def __init__(self, context: UnitContext, copies: EntryCopier) -> None:
        self._context = context
        self._copier = copies

    def rebuild(
        self, message: Rebuild, sender: Address, now: float, copied: int = 0
    ) -> list[Effect]:
        """Handle a Rebuild, and reply once all its values are durable here.

        `copied` is the number of bytes that were already copied for this message.
        """
        context = self._context
        store, unit_state = context.store, context.unit_state
        if message.epoch != unit_state.sealed or not unit_state.serving:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        # Where the unit is already in the chain, its values are decided and are never replaced.
        if any(unit_state.chain_position_of(item.offset) is not None for item in message.items):
            return self._refuse(message, Reason.WRONG_UNIT, sender)
        # Old segments lie below T of the installed layout, and T lies below the window end.
        if any(item.offset >= unit_state.window_end for item in message.items):
            return self._refuse(message, Reason.ABOVE_WINDOW, sender)
        if not store.has_junk_room(2 + len(message.items)):
            return self._refuse(message, context.no_room_reason(), sender)
        if self._copier.is_copying(message.request, now):
            return []
        context.scheduler.charge(2 * INSPECT_OFFSET_US * len(message.items))
        store.raise_marks(message.trim_mark, message.closed_until)
        # Inserting old offsets into the buffer is slow, so they are indexed once they are verified.
        context.stream_index.buffer.drop_below(message.items[-1].offset + 1 if message.items else 0)
        unnamed = [item.offset for item in message.items if self._needs_disk_read(item)]
        if unnamed:
            return self._load_first(message, unnamed, sender, copied)
        wanted: dict[UnitId, list[WantedEntry]] = {}
        for item in message.items:
            self._apply_item(item, message, wanted)
        if not wanted:
            # Verify the final stored values, regardless of how they were obtained.
            wrong = [item.offset for item in message.items if not self._holds(item)]
            if wrong:
                context.log(f"a rebuild left {len(wrong)} offsets wrong, the first {wrong[0]}")
                return self._refuse(message, Reason.DAMAGED, sender)
            self._allow_indexing(message)
            done = RebuildDone(message.request, unit_state.unit, unit_state.incarnation, copied)
            return [Send(sender, done)]
        assert unit_state.layout is not None
        addresses = {unit.id: unit.address for unit in unit_state.layout.units}
        source, values = next(iter(wanted.items()))
        if source not in addresses:
            return self._refuse(message, Reason.MALFORMED, sender)

        def then(later: float) -> list[Effect]:
            size = sum(store.length_bound(value.offset) for value in values)
            return self.rebuild(message, sender, later, copied + size)

        return self._copier.start(
            message.request,
            addresses[source],
            message.epoch,
            values,
            then,
            now,
            reserve=False,
            replace=True,
        )

    def _allow_indexing(self, message: Rebuild) -> None:
        """Have verified offsets indexed now, because the unit will join their chain as its tail."""
        layout, listed = self._context.unit_state.layout, [item.offset for item in message.items]
        if layout is not None and listed and listed[0] >= layout.segments[0].start:
            step = max(1, len(layout.segment_of(listed[0]).chains))
            offsets = range(listed[0], listed[0] + step * len(listed), step)
            if list(offsets) == listed:
                self._context.stream_index.add_final(offsets)

    def _refuse(self, message: Rebuild, reason: Reason, sender: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, Offset(0), reason))]

    def _needs_disk_read(self, item: RebuildItem) -> bool:
        """Return True if the stored entry's id and digest must first be read from disk."""
        store = self._context.store
        held = item.state is State.DATA and store.state(item.offset) is State.DATA
        return held and store.entry_name(item.offset) is None

    def _load_first(
        self, message: Rebuild, offsets: list[Offset], sender: Address, copied: int
    ) -> list[Effect]:
        if self._context.loads.full:
            return self._refuse(message, Reason.BUSY, sender)

        def then(_: Mapping[Offset, StoredEntry], later: float) -> list[Effect]:
            return self.rebuild(message, sender, later, copied)

        return self._context.loads.start(offsets, then)

    def _holds(self, item: RebuildItem) -> bool:
        """Return True if the unit stores exactly the item's value, or the offset is trimmed."""
        store, offset = self._context.store, item.offset
        state = store.state(offset)
        if state is not State.DATA:
            return state in (State.TRIMMED, item.state)
        name = store.entry_name(offset)
        return name is not None and name[:2] == (item.entry_id, item.digest)

    def _apply_item(
        self, item: RebuildItem, message: Rebuild, wanted: dict[UnitId, list[WantedEntry]]
    ) -> None:
        store, offset = self._context.store, item.offset
        state = store.state(offset)
        if state in (State.TRIMMED, State.LOST):
            return
        offsets = Range(offset, Offset(offset + 1))
        match item.state:
            case State.LOST:
                store.put_lost([offsets])
            case State.JUNK:
                if state is not State.JUNK:
                    store.put_junk(offsets, 1, message.epoch)
            case State.DATA if item.source is not None:
                name = store.entry_name(offset) if state is State.DATA else None
                if name is None or name[:2] != (item.entry_id, item.digest):
                    value = WantedEntry(offset, item.entry_id, item.digest)
                    wanted.setdefault(item.source, []).append(value)
            case _:
                # No chain holds any other state; the final verification reports it.
                pass
