"""Handler of Rebuild: copies a chain's existing values to a unit that is joining it.

Data that the folder holds from an earlier incarnation only saves copying. Each listed offset is
compared with the chain's value by entry id and digest, and replaced if it differs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise

from msgspec import Struct

from corfu.cluster.layout import Layout
from corfu.core.effects import Effect, Send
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
from corfu.storage_units.handlers.fill_plan import RangeBuilder
from corfu.storage_units.storage.index import EntryName
from corfu.types import (
    Address,
    Offset,
    Range,
    RequestId,
    State,
)

_STORE_US = 10
"""Estimated cost of storing one copied entry, in microseconds."""

_WITHOUT_VALUE = (State.TRIMMED, State.LOST)


class _Progress(Struct):
    """A Rebuild in progress, with the items that are not yet verified."""

    message: Rebuild
    sender: Address
    items: Sequence[RebuildItem]
    copied_bytes: int = 0


class RebuildHandler:
    """Makes the unit's stored values match those that the leader lists in a Rebuild."""

    def __init__(self, context: UnitContext, copies: EntryCopier) -> None:
        self._context = context
        self._copier = copies
        self._loading: set[RequestId] = set()
        """The requests that wait for the disk. Their retransmissions are ignored."""

    def rebuild(self, message: Rebuild, sender: Address, now: float) -> list[Effect]:
        """Handle a Rebuild, and reply once all its values are durable here."""
        context = self._context
        store, unit_state = context.store, context.unit_state
        if message.epoch != unit_state.sealed or not unit_state.serving:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        if message.request in self._loading or self._copier.is_copying(message.request, now):
            return []
        # Where the unit is already in the chain, its values are decided and are never replaced.
        if any(unit_state.chain_position_of(item.offset) is not None for item in message.items):
            return self._refuse(message, Reason.WRONG_UNIT, sender)
        # Old segments lie below T of the installed layout, and T lies below the window end.
        if any(item.offset >= unit_state.window_end for item in message.items):
            return self._refuse(message, Reason.ABOVE_WINDOW, sender)
        if not store.has_junk_room(2 + len(message.items)):
            return self._refuse(message, context.no_room_reason(), sender)
        context.scheduler.charge(2 * INSPECT_OFFSET_US * len(message.items))
        store.raise_marks(message.trim_mark, message.closed_until)
        # Inserting old offsets into the buffer is slow, so they are indexed once they are verified.
        context.stream_index.buffer.drop_below(message.items[-1].offset + 1 if message.items else 0)
        self._store_junk_and_lost(message)
        return self._advance(_Progress(message, sender, message.items), {}, now)

    def _store_junk_and_lost(self, message: Rebuild) -> None:
        """Store the values that need no copy, with one record for each range of junk."""
        store, items = self._context.store, message.items
        # A move omits the offsets that the unit already serves, so the distances may vary.
        step = max(1, min((b.offset - a.offset for a, b in pairwise(items)), default=1))
        junk = RangeBuilder(step)
        for item in items:
            if item.state is State.LOST:
                store.put_lost([Range(item.offset, Offset(item.offset + 1))])
            elif item.state is State.JUNK and not self._holds(item, {}):
                junk.add(item.offset)
        for run in junk.ranges():
            store.put_junk(run, step, message.epoch)

    def _advance(
        self, progress: _Progress, names: Mapping[Offset, EntryName], now: float
    ) -> list[Effect]:
        """Verify the remaining items, given the `names` just read, and start the next step."""
        message, sender = progress.message, progress.sender
        store, unit_state = self._context.store, self._context.unit_state
        self._loading.discard(message.request)
        if message.epoch != unit_state.sealed:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        progress.items = [item for item in progress.items if not self._holds(item, names)]
        if not progress.items:
            self._allow_indexing(message)
            done = RebuildDone(
                message.request, unit_state.unit, unit_state.incarnation, progress.copied_bytes
            )
            return [Send(sender, done)]
        missing = [
            item
            for item in progress.items
            if item.offset in names or store.entry_name(item.offset) is not None
        ]
        return self._copy(progress, missing, now) if missing else self._load(progress)

    def _load(self, progress: _Progress) -> list[Effect]:
        """Read and verify the next entries that the folder already has."""
        loads = self._context.loads
        if loads.full:
            return self._refuse(progress.message, Reason.BUSY, progress.sender)
        self._loading.add(progress.message.request)
        offsets = [item.offset for item in progress.items]
        return loads.start_names(offsets, partial(self._advance, progress), headers_only=False)

    def _copy(self, progress: _Progress, missing: list[RebuildItem], now: float) -> list[Effect]:
        """Copy those of the missing entries that have the same source as the first."""
        context, message = self._context, progress.message
        refuse = partial(self._refuse, message, sender=progress.sender)
        layout = context.unit_state.layout
        assert layout is not None
        source = next((unit for unit in layout.units if unit.id == missing[0].source), None)
        # With two values for one offset, each copy would undo the other.
        is_distinct = len({item.offset for item in message.items}) == len(message.items)
        if (
            source is None
            or not is_distinct
            or any(item.state is not State.DATA for item in missing)
        ):
            return refuse(Reason.MALFORMED)
        if self._copier.is_full(now):
            return refuse(Reason.BUSY)
        wanted = [
            WantedEntry(item.offset, item.entry_id, item.digest)
            for item in missing
            if item.source == source.id
        ]

        def then(later: float) -> list[Effect]:
            progress.copied_bytes += sum(context.store.length_bound(each.offset) for each in wanted)
            context.scheduler.charge(_STORE_US * len(wanted))
            return context.loads.with_index(partial(self._advance, progress, {}), later)

        return self._copier.start(
            message.request,
            source.address,
            message.epoch,
            wanted,
            then,
            now,
            reserve=False,
            replace=True,
            no_room=lambda _: refuse(context.no_room_reason()),
            no_entry=lambda _: refuse(Reason.DAMAGED),
        )

    def _allow_indexing(self, message: Rebuild) -> None:
        """Have verified offsets indexed now, because the unit will join their chain as its tail."""
        layout, listed = self._context.unit_state.layout, [item.offset for item in message.items]
        if layout is None or not listed:
            return
        step = max(1, len(layout.segment_of(listed[0]).chains))
        offsets = range(listed[0], listed[0] + step * len(listed), step)
        if restriped := self._restriped_offsets(layout, listed):
            self._context.stream_index.add_final(restriped)
        elif list(offsets) == listed:
            self._context.stream_index.add_final(offsets)

    def _restriped_offsets(self, layout: Layout, listed: list[Offset]) -> range | None:
        """Return the offsets that a batch completes if it restripes their segment; else None.

        Such a batch has the stripe of the unit's open chain, without the offsets that it serves.
        """
        unit_state = self._context.unit_state
        segment = layout.segment_of(listed[0])
        step = unit_state.step
        if step == len(segment.chains) or listed[-1] - listed[0] > 2 * step * len(listed):
            return None

        def is_served(offset: int) -> bool:
            at = Offset(offset)
            return segment.holds(at) and unit_state.chain_position_of(at) is not None

        first = listed[0] - step * is_served(listed[0] - step)
        last = listed[-1] + step * is_served(listed[-1] + step)
        offsets = range(first, last + step, step)
        is_complete = [at for at in offsets if not is_served(at)] == listed
        return offsets if is_complete and len(offsets) > 1 else None

    def _refuse(self, message: Rebuild, reason: Reason, sender: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, Offset(0), reason))]

    def _holds(self, item: RebuildItem, names: Mapping[Offset, EntryName]) -> bool:
        """Return True if the unit is known to store the item's value, or needs no value there."""
        store, offset = self._context.store, item.offset
        state = store.state(offset)
        if state is not State.DATA:
            return state in _WITHOUT_VALUE or state is item.state is State.JUNK
        name = store.entry_name(offset) or names.get(offset)
        return name is not None and name[:2] == (item.entry_id, item.digest)
