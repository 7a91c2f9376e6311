"""Handler of Inspect and Resolve, by which the leader settles damaged and doubtful offsets."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.config import HELD_MAX
from corfu.core.effects import Effect, Send
from corfu.messages import (
    Inspect,
    Inspected,
    InspectedOffset,
    InspectHeaders,
    Reason,
    Refused,
    Resolution,
    Resolve,
    Resolved,
    WrongEpoch,
)
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.control import INSPECT_OFFSET_US, ControlHandler
from corfu.storage_units.handlers.copies import EntryCopier, WantedEntry
from corfu.storage_units.storage.index import JUNK_NAME, EntryName
from corfu.storage_units.storage.predecessors import first_predecessor
from corfu.types import (
    OFFSET_MAX,
    Address,
    Offset,
    Range,
    State,
)


class ResolveHandler:
    """Reports stored values, and applies the leader's resolutions of damage and doubt."""

    def __init__(self, context: UnitContext, control: ControlHandler, copies: EntryCopier) -> None:
        self._context = context
        self._control = control
        self._copier = copies

    def inspect(self, message: Inspect, sender: Address) -> list[Effect]:
        """Handle an Inspect, in any epoch: report the state of up to 1,024 offsets.

        The reply ends early if the names of its entries cannot be read in one load.
        """
        context = self._context
        store = context.store
        if not message.start < message.end <= OFFSET_MAX:
            return self._refuse_inspect(message, Reason.MALFORMED, sender)
        end = Offset(min(message.end, message.start + HELD_MAX))
        offsets = range(max(message.start, context.unit_state.trim_mark), end)
        context.scheduler.charge(len(offsets))
        unnamed = [
            offset
            for offset in map(Offset, offsets)
            if store.entry_name(offset) is None and store.state(offset) is State.DATA
        ]
        if not unnamed:
            return self._report(message, end, sender, {})
        return context.loads.start_names(
            unnamed,
            lambda names, _now: self._report(message, end, sender, names),
            headers_only=isinstance(message, InspectHeaders),
        )

    def _report(
        self, message: Inspect, end: Offset, sender: Address, names: Mapping[Offset, EntryName]
    ) -> list[Effect]:
        """Reply for the offsets below `end`, or below the first entry whose name is unknown."""
        context = self._context
        store, unit_state = context.store, context.unit_state
        listed: list[InspectedOffset] = []
        for number in range(max(message.start, unit_state.trim_mark), end):
            offset = Offset(number)
            tentative = store.tentative.get(offset)
            if tentative is not None:
                listed.append(InspectedOffset(offset, State.DATA, *tentative.name, tentative=True))
                continue
            state = store.state(offset)
            if state is State.EMPTY:
                continue
            if state is State.DAMAGED and self._belongs_to_other_chain(offset):
                continue
            name = JUNK_NAME
            if state is State.DATA:
                known = store.entry_name(offset) or names.get(offset)
                if known is None:
                    end = offset
                    break
                name = known
            elif state is State.DAMAGED:
                name = store.damaged_name(offset) or JUNK_NAME
            doubtful = offset in store.damage.doubtful
            listed.append(InspectedOffset(offset, state, *name, doubtful=doubtful))
        if end == message.start:
            # The first name has left the cache during the load.
            return self.inspect(message, sender)
        context.scheduler.charge(INSPECT_OFFSET_US * (end - message.start))
        inspected = Inspected(
            message.request,
            unit_state.unit,
            unit_state.incarnation,
            unit_state.sealed,
            message.start,
            end,
            unit_state.trim_mark,
            tuple(listed),
        )
        return [Send(sender, inspected)]

    def _belongs_to_other_chain(self, offset: Offset) -> bool:
        """Return True if a seemingly damaged offset is not this unit's to report.

        An offset below closed_until without a record counts as damaged, even if another chain
        stores it.
        """
        store = self._context.store
        if store.index.get(offset) or offset in store.damage.offsets:
            return False
        return self._context.unit_state.chain_position_of(offset) is None

    def _refuse_inspect(self, message: Inspect, reason: Reason, sender: Address) -> list[Effect]:
        sealed = self._context.unit_state.sealed
        return [Send(sender, Refused(message.request, sealed, message.start, reason))]

    def resolve(self, message: Resolve, sender: Address, now: float) -> list[Effect]:
        """Handle a Resolve: apply the leader's resolutions to offsets of which this is the head.

        The epoch that followed the restart must be sealed and installed. By then no forward or fill
        from an older epoch is in flight that could change what the other units reported.
        """
        context = self._context
        unit_state = context.unit_state
        if message.epoch != unit_state.sealed or not unit_state.serving:
            return [Send(sender, WrongEpoch(message.request, unit_state.sealed, Offset(0)))]
        if any(not self._is_head_for(item.offset) for item in message.items):
            return self._control.refuse(message, Reason.WRONG_UNIT, sender)
        # A resolution concerns an offset granted before this epoch. It must not write an offset
        # that was never granted: the local tail would then suggest that the sequencer had lost its
        # state.
        if any(item.offset >= unit_state.window_end for item in message.items):
            return self._control.refuse(message, Reason.ABOVE_WINDOW, sender)
        if not context.store.has_order_room(1 + len(message.items)):
            return self._control.refuse(message, context.no_room_reason(), sender)
        wanted: dict[Address, list[WantedEntry]] = {}
        for item in message.items:
            reason = self._apply_resolution(item, message, wanted)
            if reason is not None:
                return self._control.refuse(message, reason, sender)
        if wanted:
            # Copy from one source at a time. The others follow when the message is handled again.
            source, values = next(iter(wanted.items()))
            return self._copier.start(
                message.request,
                source,
                message.epoch,
                values,
                lambda later: self.resolve(message, sender, later),
                now,
                reserve=True,
            )
        if message.all_known:
            # This unit now has every intact value of the chain, so an unidentified record was
            # either one of them or never acknowledged.
            context.store.settle_unknown()
        doubt = self._control.in_doubt()
        resolved = Resolved(message.request, unit_state.unit, unit_state.incarnation, doubt)
        return [Send(sender, resolved)]

    def _is_head_for(self, offset: Offset) -> bool:
        position = self._context.unit_state.chain_position_of(offset)
        return position is not None and position.previous is None

    def _apply_resolution(
        self, item: Resolution, message: Resolve, wanted: dict[Address, list[WantedEntry]]
    ) -> Reason | None:
        """Apply one resolution, or add its entry to `wanted`. Return a refusal reason or None."""
        context = self._context
        store, offset = context.store, item.offset
        state = store.state_at_head(offset)
        intact = state in (State.DATA, State.JUNK)
        match item.state:
            case _ if state in (State.TRIMMED, State.LOST):
                return None
            case State.LOST:
                store.put_lost([Range(offset, Offset(offset + 1))])
            case State.EMPTY:
                # An offset below closed_until was decided, so it cannot have been empty. An intact
                # value here is the head's decision, which EMPTY at other units cannot undo.
                if not intact and offset >= context.unit_state.closed_until:
                    store.settle_empty(offset)
            case State.JUNK:
                if not intact:
                    offsets = Range(offset, Offset(offset + 1))
                    store.put_junk(offsets, 1, message.epoch)
            case State.DATA:
                if item.source is None:
                    return Reason.MALFORMED
                if not intact:
                    self._adopt(item, item.source, wanted)
                    return None
                name = store.entry_name(offset)
                if name is not None and name[:2] != (item.entry_id, item.digest):
                    context.freeze(f"{offset} is held, and another unit holds another value")
                    return Reason.CONFLICT
            case State.TRIMMED | State.DAMAGED:
                return Reason.MALFORMED
        return None

    def _adopt(
        self, item: Resolution, source: Address, wanted: dict[Address, list[WantedEntry]]
    ) -> None:
        """Add an entry to `wanted`, or store junk instead: rule `head-checks-predecessor`.

        Resolutions are applied in ascending order, so an EMPTY predecessor is no longer in doubt.
        """
        store, offset = self._context.store, item.offset
        predecessor = first_predecessor(store, offset, item.entry_id)
        if (
            predecessor is not None
            and store.state(predecessor) in (State.JUNK, State.EMPTY)
            and all(each.offset != predecessor for entries in wanted.values() for each in entries)
        ):
            store.put_junk(Range(offset, Offset(offset + 1)), 1, store.unit_state.sealed)
        else:
            wanted.setdefault(source, []).append(WantedEntry(offset, item.entry_id, item.digest))
