"""Settling offsets permanently: Fill at the head, and FillList downstream."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.formats.entry_ids import predecessor_distance, predecessor_of
from corfu.messages import Fill, Filled, FillList, NotWritten, Reason
from corfu.storage_units.storage.index import EntryName
from corfu.storage_units.storage.predecessors import missing_predecessor
from corfu.storage_units.storage.state import ChainPosition
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, Range, RequestId, State

from .context import UnitContext
from .copies import EntryCopier, WantedEntry
from .fill_plan import FillListWork, FillPlan, compare_fill_list, is_valid_fill_list, plan_at_head
from .notices import NoticeHandler
from .predecessor_waits import PredecessorWaits

_SHORT_OFFSETS_MAX = 16
"""A fill of up to this many offsets costs about as much as a write, and is handled on arrival."""

_ASK_INTERVAL_S = 0.1
"""The head is asked for a missing predecessor at most once in each such interval."""

_JUNK_US = 1
_HELD_US = 4
"""Estimated cost of each junk offset of a fill list, and of each other offset."""


class FillHandler:
    """Handles Fill and FillList: settles each offset with the head's value, or else with junk."""

    def __init__(
        self,
        context: UnitContext,
        copies: EntryCopier,
        notices: NoticeHandler,
        waits: PredecessorWaits,
    ) -> None:
        self._context = context
        self._copier = copies
        self._notices = notices
        self._waits = waits
        self._asked: set[Offset] = set()
        """The predecessors requested in the interval that ends at `_asked_until`."""
        self._asked_until = 0.0
        self._loading: set[RequestId] = set()
        """The requests that wait for the disk. Their retransmissions are ignored."""

    def submit(self, message: Fill | FillList, sender: Address, now: float) -> list[Effect]:
        """Handle a short fill now, and schedule a longer one: rule `bulk-work-yields`."""
        job = partial(self._handle, message, sender)
        if _is_short(message):
            return job(now)
        return self._context.scheduler.submit(WorkKind.FILLS, message, sender, job, now)

    def _handle(self, message: Fill | FillList, sender: Address, now: float) -> list[Effect]:
        if isinstance(message, Fill):
            return self.fill(message, sender, now)
        return self.fill_list(message, sender, now)

    def _charge(
        self, message: Fill | FillList, position: ChainPosition, junk: Sequence[Range], held: int
    ) -> None:
        if not _is_short(message):
            junk_offsets = sum(len(position.offsets(run.start, run.end)) for run in junk)
            self._context.scheduler.charge(_JUNK_US * junk_offsets + _HELD_US * held)

    def fill(self, message: Fill, sender: Address, now: float) -> list[Effect]:
        """Handle a Fill at the head: build the fill list, store its junk and forward it."""
        context = self._context
        refused = context.check_epoch(message, sender)
        if refused is not None:
            return refused
        start, end = message.offset, message.end
        if not start < end <= OFFSET_MAX or (message.only_if_written and end - start != 1):
            return context.refuse(message, Reason.MALFORMED, sender)
        position = self._chain_position(message)
        if isinstance(position, Reason):
            return context.refuse(message, position, sender)
        # Rule `window-end`: offsets that cannot have been granted yet must not be filled, or every
        # later append would find junk.
        if end > context.unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, sender)
        if message.only_if_written and not position.holds(start):
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        return self._fill_at(message, position, sender, now)

    def _chain_position(self, message: Fill) -> ChainPosition | Reason:
        """Return this unit's position as head of the range's chain, or the reason to refuse."""
        unit_state = self._context.unit_state
        position = unit_state.chain_position_of_range(message.offset, message.end)
        if position is not None:
            return position if position.previous is None else Reason.WRONG_UNIT
        assert unit_state.layout is not None
        segment = unit_state.layout.segment_of(message.offset)
        one_segment = segment.end is None or message.end <= segment.end
        return Reason.WRONG_UNIT if one_segment else Reason.MALFORMED

    def _fill_at(
        self, message: Fill, position: ChainPosition, sender: Address, now: float
    ) -> list[Effect]:
        context = self._context
        store = context.store
        if message.only_if_written and store.state_at_head(message.offset) is State.EMPTY:
            # This is true only of the head at this moment, and a write may follow. It settles
            # nothing, so the reply is not Filled.
            reply = NotWritten(message.request, message.epoch, message.offset)
            return [Send(sender, reply)]
        offsets_max = context.settings.fill_offsets_max
        plan = plan_at_head(store, position, message.offset, message.end, offsets_max)
        self._charge(message, position, plan.junk, len(plan.held) + len(plan.unnamed))
        if plan.unnamed:
            return self._load_first(message, plan.unnamed, sender, sender)
        if plan.end < message.end and plan.end <= position.first(message.offset):
            # The first offset is damaged, so there is no shorter range to reply for.
            return context.refuse(message, Reason.DAMAGED, sender)
        if plan.empty:
            reason = self._cannot_store_junk(len(plan.empty), plan.end)
            if reason is not None:
                return context.refuse(message, reason, sender)
            self._store_junk(plan.empty, position, message.epoch)
        return _forward_list_or_reply(message, position, plan, sender)

    def fill_list(self, message: FillList, sender: Address, now: float) -> list[Effect]:
        """Handle a FillList: apply exactly the head's decision, then forward it.

        The unit first copies and journals any missing entries, then stores the junk, and only then
        forwards or replies. Otherwise it would confirm entries that a crash or a lost Forward has
        left missing.
        """
        context, client = self._context, message.client
        refused = context.check_epoch(message, client)
        if refused is not None:
            return refused
        position = context.unit_state.chain_position_of_range(message.offset, message.end)
        if position is None or position.previous is None or position.previous != sender:
            return context.refuse(message, Reason.WRONG_UNIT, client)
        if not is_valid_fill_list(position, message):
            return context.refuse(message, Reason.MALFORMED, client)
        self._charge(message, position, message.junk, len(message.held))
        context.raise_window_end(message.end)
        if message.end > context.unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, client)
        work = compare_fill_list(context.store, position, message)
        if work.conflict is not None:
            context.freeze(work.conflict)
            return context.refuse(message, Reason.CONFLICT, client)
        if work.unnamed:
            return self._load_first(message, work.unnamed, sender, client)
        predecessor = self._unlisted_predecessor(message, work)
        if predecessor is not None:
            resume = partial(self.submit, message, sender)
            refusal = self._waits.add(message, client, predecessor, resume, now)
            return refusal or self._ask_head(predecessor, position, message.epoch, now)
        confirmed = self._notices.confirm(_confirmable(message, work))
        return [*confirmed, *self._apply(message, work, position, sender, now)]

    def _unlisted_predecessor(self, message: FillList, work: FillListWork) -> Offset | None:
        """Return an offset that needs a value before the list's entries can be copied or confirmed.

        Rule `stored-after-predecessor`. The entries of one list are copied in ascending order.
        """
        if not (work.missing or work.tentative):
            return None
        listed = {held.offset for held in message.held if held.state is State.DATA}
        new = {*work.tentative, *(held.offset for held in work.missing)}
        for held in message.held:
            if held.offset in new and predecessor_of(held.entry_id, held.offset) not in listed:
                missing = missing_predecessor(self._context.store, held.offset, held.entry_id)
                if missing is not None:
                    return missing
        return None

    def _ask_head(
        self, offset: Offset, position: ChainPosition, epoch: Epoch, now: float
    ) -> list[Effect]:
        """Ask the head to send a predecessor down the chain, because its client may be gone."""
        if now >= self._asked_until:
            self._asked, self._asked_until = set(), now + _ASK_INTERVAL_S
        if offset in self._asked:
            return []
        self._asked.add(offset)
        request = self._copier.new_request()
        fill = Fill(request, epoch, offset, Offset(offset + 1), only_if_written=True)
        return [Send(position.chain[0].address, fill, ordered=False)]

    def _apply(
        self,
        message: FillList,
        work: FillListWork,
        position: ChainPosition,
        sender: Address,
        now: float,
    ) -> list[Effect]:
        context, client = self._context, message.client
        if work.missing or work.empty or work.lost:
            reason = self._cannot_store_junk(len(work.empty) + len(work.lost), message.end)
            if reason is not None:
                return context.refuse(message, reason, client)
        if work.missing:
            if not context.store.has_completion_room(0):
                return self._refuse_completion(message)
            wanted = [WantedEntry(held.offset, held.entry_id, held.digest) for held in work.missing]
            return self._copier.start(
                message.request,
                sender,
                message.epoch,
                wanted,
                # Repeat all checks, including the epoch: the unit may have been sealed meanwhile.
                partial(self.submit, message, sender),
                now,
                reserve=False,
                no_room=lambda _: self._refuse_completion(message),
            )
        context.store.put_lost(Range(o, Offset(o + 1)) for o in work.lost)
        self._store_junk(work.empty, position, message.epoch)
        return _forward_list_or_reply(message, position, message, client)

    def _refuse_completion(self, message: FillList) -> list[Effect]:
        """Refuse for lack of room, and ask for a spare: no later offset can be deleted before."""
        context = self._context
        context.store.journal.spare_pool.is_needed = True
        return context.refuse(message, context.no_room_reason(), message.client)

    def _cannot_store_junk(self, runs: int, end: Offset) -> Reason | None:
        context = self._context
        if context.unit_state.frozen:
            return Reason.CONFLICT
        # Junk may use the reserve, because a full unit must still settle offsets.
        layout, store = context.unit_state.layout, context.store
        is_closing = layout is not None and end <= layout.first_offset
        fits = store.has_closing_room(runs) if is_closing else store.has_junk_room(runs)
        return None if fits else context.no_room_reason()

    def _store_junk(self, runs: Sequence[Range], position: ChainPosition, epoch: Epoch) -> None:
        for run in runs:
            self._context.store.put_junk(run, position.step, epoch)

    def _load_first(
        self,
        message: Fill | FillList,
        offsets: Sequence[Offset],
        sender: Address,
        client: Address,
    ) -> list[Effect]:
        """Load the names of existing entries from disk, then handle the message again."""
        context = self._context
        if message.request in self._loading:
            return []
        if context.loads.full:
            return context.refuse(message, Reason.BUSY, client)

        def resume(names: Mapping[Offset, EntryName], later: float) -> list[Effect]:
            self._loading.discard(message.request)
            for offset, name in names.items():
                context.store.memory.remember(offset, name)
            return self._handle(message, sender, later)

        self._loading.add(message.request)
        # A short fill also verifies the bodies, so that it repairs damage.
        return context.loads.start_names(
            offsets, resume, headers_only=not context.loads.fits(offsets)
        )


def _confirmable(message: FillList, work: FillListWork) -> list[Offset]:
    """Return the tentative entries to confirm now. Successors wait until the copies are stored."""
    if not work.missing:
        return work.tentative
    successors = {held.offset for held in message.held if predecessor_distance(held.entry_id)}
    return [offset for offset in work.tentative if offset not in successors]


def _is_short(message: Fill | FillList) -> bool:
    return message.end - message.offset <= _SHORT_OFFSETS_MAX


def _forward_list_or_reply(
    message: Fill | FillList, position: ChainPosition, decided: FillPlan | FillList, client: Address
) -> list[Effect]:
    """Forward the fill list to the next unit or, at the tail unit, reply to the requester.

    The message is ordered, and carries the request's epoch.
    """
    request, epoch, offset = message.request, message.epoch, message.offset
    end, junk, held = decided.end, decided.junk, decided.held
    if position.next is None:
        if client == position.chain[position.index].address:
            # This unit requested the fill to repair itself, and does not wait for a reply.
            return []
        return [Send(client, Filled(request, epoch, offset, end, junk, held))]
    return [Send(position.next, FillList(request, epoch, offset, end, client, junk, held))]
