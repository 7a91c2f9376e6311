"""Chain replication of single entries: Write at the head, and Forward downstream.

In CORFU (NSDI 2012, section 3) the client writes to each unit in turn. Here the units forward, as
in chain replication (OSDI 2004), and the tail unit replies to the client. `WriteHandler` stores and
forwards entries; `NoticeHandler` sends the messages that are due once they are durable.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from corfu.cluster.layout import Layout
from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.formats.disk_reserve import reserve_of
from corfu.formats.entry_ids import predecessor_distance
from corfu.messages import (
    Deliver,
    FanOutWrite,
    Forward,
    Offer,
    Reason,
    Stored,
    Write,
    Written,
)
from corfu.storage_units.storage.index import EntryName, StoredEntry, entry_digest
from corfu.storage_units.storage.predecessors import missing_predecessor
from corfu.storage_units.storage.state import ChainPosition
from corfu.storage_units.storage.tentative import ConfirmTo, TentativeEntry
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Offset, State

from .context import UnitContext
from .notices import NoticeHandler
from .predecessor_waits import PredecessorWaits


class WriteHandler:
    """Stores and replicates the entries of Write, FanOutWrite, Offer, Deliver and Forward."""

    def __init__(
        self, context: UnitContext, notices: NoticeHandler, waits: PredecessorWaits
    ) -> None:
        self._waits = waits
        self._context = context
        self._notices = notices
        self.is_disk_full = False
        """True if the last new entry did not fit outside the journal's reserve."""

    def write(self, message: Write | FanOutWrite, sender: Address, now: float) -> list[Effect]:
        """Handle a Write or FanOutWrite at the head, which decides the offset's value."""
        position = self._admit(message, sender)
        return (
            self._write_at(message, position, sender, now)
            if isinstance(position, ChainPosition)
            else position
        )

    def _admit(
        self, message: Write | FanOutWrite | Offer, sender: Address
    ) -> ChainPosition | list[Effect]:
        """Validate a client's request; return this unit's chain position, or a refusal."""
        context = self._context
        refused = context.check_epoch(message, sender)
        if refused is not None:
            return refused
        unit_state, offset = context.unit_state, message.offset
        if message.entry_id == JUNK_ID or not _within_limits(offset, message.entry):
            return context.refuse(message, Reason.MALFORMED, sender)
        position = unit_state.chain_position_of(offset)
        if position is None or (position.previous is None) is isinstance(message, Offer):
            return context.refuse(message, Reason.WRONG_UNIT, sender)
        assert unit_state.layout is not None
        # Rule `no-write-below-t`: a token is valid only in its own epoch, so an older offset is a
        # client error. Only fills change older offsets. Otherwise a writer that settles by fill
        # could get junk as the result, and have its entry stored later.
        if offset < unit_state.layout.first_offset:
            return context.refuse(message, Reason.BELOW_FIRST_OFFSET, sender)
        distance = predecessor_distance(message.entry_id)
        if distance and not _may_follow(message, distance, position, unit_state.layout):
            return context.refuse(message, Reason.MALFORMED, sender)
        context.raise_window_end(message.window_end)
        # Rule `window-end`: one stray offset would become the local tail, and make it look as if
        # the sequencer had lost its state.
        if offset >= unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, sender)
        return position

    def _write_at(
        self, message: Write | FanOutWrite, position: ChainPosition, sender: Address, now: float
    ) -> list[Effect]:
        context, offset = self._context, message.offset
        store = context.store
        match store.state_at_head(offset):
            case State.EMPTY:
                predecessor = Offset(offset - predecessor_distance(message.entry_id))
                if predecessor < offset and store.state_at_head(predecessor) is not State.DATA:
                    assert isinstance(message, Write)
                    return self._wait_or_refuse(message, predecessor, sender, now)
                reason = self._cannot_store(message.entry, at_head=True)
                if reason is not None:
                    return context.refuse(message, reason, sender)
                digest = entry_digest(message.entry)
                store.put_data(offset, message.epoch, message.entry_id, digest, message.entry)
                if isinstance(message, FanOutWrite):
                    return self._confirm_fan_out(message, position, sender)
                return self._forward_new(message, position, sender)
            case State.DATA:
                name = store.entry_name(offset)
                if name is None:
                    return self._load_first(message, sender, now)
                if name.entry_id != message.entry_id:
                    # Rule `head-decides`: the head's first durable value is the only value.
                    return context.already_written(message, sender, name.entry_id, State.DATA)
                if name.digest != entry_digest(message.entry):
                    context.log(
                        f"ALARM: entry {name.entry_id.hex()} at {offset} has two different contents"
                    )
                    return context.refuse(message, Reason.CONFLICT, sender)
                # This is a retransmission, so resend whatever may have been lost downstream. The
                # sends are ordered: they wait if the record is not yet durable.
                if isinstance(message, FanOutWrite):
                    return self._confirm_fan_out(message, position, sender)
                return _forward_or_reply(message, position, sender)
            case State.JUNK | State.TRIMMED | State.LOST as state:
                return context.already_written(message, sender, JUNK_ID, state)
            case State.DAMAGED:
                # The damaged record may have been acknowledged, so nothing is stored or forwarded
                # until it is repaired or settled.
                return context.refuse(message, Reason.DAMAGED, sender)

    def _wait_or_refuse(
        self, message: Write, predecessor: Offset, sender: Address, now: float
    ) -> list[Effect]:
        """Handle a Write whose predecessor the head lacks: rule `stored-after-predecessor`.

        A trimmed or lost offset may have held junk. After a refusal, the client settles its offset.
        """
        match self._context.store.state_at_head(predecessor):
            case State.EMPTY:
                resume = partial(self.write, message, sender)
                return self._waits.add(message, sender, predecessor, resume, now)
            case State.DAMAGED:
                return self._context.refuse(message, Reason.DAMAGED, sender)
            case _:
                return self._context.refuse(message, Reason.NO_PREDECESSOR, sender)

    def offer(self, message: Offer, sender: Address, now: float) -> list[Effect]:
        """Handle an Offer: an entry sent directly by its client, before the head has decided.

        Rule `offer-where-empty`: an offer has no authority. If the offset has any other value,
        nothing changes and there is no reply; the head reports the outcome.
        """
        position = self._admit(message, sender)
        if not isinstance(position, ChainPosition):
            return position
        context, offset = self._context, message.offset
        store = context.store
        tentative = store.tentative.get(offset)
        if tentative is not None:
            return (
                [_stored_reply(message, position, sender)]
                if _is_same_entry(tentative.name, message)
                else []
            )
        match store.state(offset):
            case State.EMPTY:
                # Use the head's limit: the remaining space is for entries that a head accepted.
                reason = self._cannot_store(message.entry, at_head=True)
                if reason is not None:
                    return context.refuse(message, reason, sender)
                return self._store_offer(message, position, sender)
            case State.DATA:
                name = store.entry_name(offset)
                if name is None:
                    return self._load_first(message, sender, now)
                return (
                    [_stored_reply(message, position, sender)]
                    if _is_same_entry(name, message)
                    else []
                )
            case State.DAMAGED:
                # The record may have been junk. Only a flagged Forward or a fill list repairs it.
                return context.refuse(message, Reason.DAMAGED, sender)
            case State.JUNK | State.TRIMMED | State.LOST:
                return []

    def deliver(self, message: Deliver, now: float) -> list[Effect]:
        """Handle an entry relayed by the leader as its client's FanOutWrite or Offer."""
        position = self._context.unit_state.chain_position_of(message.offset)
        is_head = position is None or position.previous is None
        sent = (FanOutWrite if is_head else Offer)(
            message.request,
            message.epoch,
            message.offset,
            message.entry_id,
            message.window_end,
            message.entry,
        )
        if isinstance(sent, FanOutWrite):
            return self.write(sent, message.client, now)
        return self.offer(sent, message.client, now)

    def _store_offer(
        self, message: Offer, position: ChainPosition, client: Address
    ) -> list[Effect]:
        """Store an offered entry as tentative, or as confirmed if its notice arrived first."""
        store, offset, entry_id = self._context.store, message.offset, message.entry_id
        digest = entry_digest(message.entry)
        if self._notices.early_notices.take(offset, entry_id):
            store.put_data(offset, message.epoch, entry_id, digest, message.entry)
            return self._confirm_fan_out(message, position, client)
        # Only the next unit needs the confirmation; the client gets its reply below.
        confirm_to = (
            None if position.next is None else ConfirmTo(message.request, client, position.next)
        )
        name = EntryName(entry_id, digest, len(message.entry))
        store.put_tentative(offset, message.epoch, name, message.entry, confirm_to, offered=True)
        return [_stored_reply(message, position, client)]

    def _confirm_fan_out(
        self, message: FanOutWrite | Offer, position: ChainPosition, client: Address
    ) -> list[Effect]:
        """Send Stored for a confirmed entry to the client, and a notice to the next unit.

        The next unit gets the entry itself from the client. Both sends are ordered, as in
        `_forward_or_reply`.
        """
        stored = _stored_reply(message, position, client)
        return (
            [stored]
            if position.next is None
            else [stored, self._notices.notice_for(message, position.next)]
        )

    def forward(self, message: Forward, sender: Address, now: float) -> list[Effect]:
        """Handle a Forward: store the entry that the head accepted.

        Refusals are sent to the client, which is responsible for all retries.
        """
        context, client = self._context, message.client
        refused = context.check_epoch(message, client)
        if refused is not None:
            return refused
        unit_state, offset = context.unit_state, message.offset
        if message.entry_id == JUNK_ID or not _within_limits(offset, message.entry):
            return context.refuse(message, Reason.MALFORMED, client)
        position = unit_state.chain_position_of(offset)
        # Rule `forwarded-only`: accept entries only from the predecessor in this layout.
        if position is None or position.previous is None:
            return context.refuse(message, Reason.WRONG_UNIT, client)
        if position.previous != sender:
            context.log_unexpected_sender(sender, position.previous)
            return context.refuse(message, Reason.WRONG_UNIT, client)
        assert unit_state.layout is not None
        if offset < unit_state.layout.first_offset:
            return context.refuse(message, Reason.BELOW_FIRST_OFFSET, client)
        context.raise_window_end(Offset(offset + 1))
        if offset >= unit_state.window_end:
            return context.refuse(message, Reason.ABOVE_WINDOW, client)
        return self._forward_at(message, position, sender, now)

    def _forward_at(
        self, message: Forward, position: ChainPosition, sender: Address, now: float
    ) -> list[Effect]:
        context, offset, client = self._context, message.offset, message.client
        store = context.store
        tentative = store.tentative.get(offset)
        # Rule `offered-gives-way`: a forwarded entry replaces a different offered entry, which the
        # head has not accepted.
        if tentative is not None and not (
            tentative.offered and not _is_same_entry(tentative.name, message)
        ):
            return self._repeated_forward(message, tentative, position)
        has_predecessor = predecessor_distance(message.entry_id) > 0
        predecessor = (
            missing_predecessor(store, offset, message.entry_id) if has_predecessor else None
        )
        if predecessor is not None and store.state(offset) in (State.EMPTY, State.DAMAGED):
            # Rule `stored-after-predecessor`: this unit may become the head.
            resume = partial(self.forward, message, sender)
            return self._waits.add(message, client, predecessor, resume, now)
        durable_above = message.durable_above or self._notices.early_notices.take(
            offset, message.entry_id
        )
        if not durable_above and store.state(offset) is not State.DATA:
            return self._store_tentative(message, position)
        match store.state(offset):
            case State.EMPTY | State.DAMAGED:
                # The forwarded value repairs damage. Rule `held-above-first`: the unreadable record
                # either had the same value or was never acknowledged.
                reason = self._cannot_store(message.entry, at_head=False)
                if reason is not None:
                    return context.refuse(message, reason, client)
                digest = entry_digest(message.entry)
                store.put_data(offset, message.epoch, message.entry_id, digest, message.entry)
                return self._forward_new(message, position, client)
            case State.DATA:
                name = store.entry_name(offset)
                if name is None:
                    return self._load_first(message, sender, now)
                if _is_same_entry(name, message):
                    return _forward_or_reply(message, position, client)
                if not durable_above:
                    # Rule `unflagged-claims-nothing`: this is a late Forward.
                    return []
                context.freeze(f"{offset} holds {name.entry_id.hex()}, forwarded was another")
                return context.refuse(message, Reason.CONFLICT, client)
            case State.JUNK:
                context.freeze(f"{offset} holds junk, forwarded was {message.entry_id.hex()}")
                return context.refuse(message, Reason.CONFLICT, client)
            case State.TRIMMED | State.LOST as state:
                # Trimmed or lost since the head sent it, so the write's outcome is unknown.
                return context.already_written(message, client, JUNK_ID, state)

    def _store_tentative(self, message: Forward, position: ChainPosition) -> list[Effect]:
        """Store an entry that an upstream unit may still lose, and forward it unflagged.

        Rule `tentative-hidden`: the entry is invisible and unacknowledged until its notice arrives.
        It is ignored unless the offset is EMPTY: only a confirmed value repairs damage, and a
        settled offset never changes.
        """
        context, offset, client = self._context, message.offset, message.client
        if context.store.state(offset) is not State.EMPTY:
            return []
        reason = self._cannot_store(message.entry, at_head=False)
        if reason is not None:
            return context.refuse(message, reason, client)
        digest = entry_digest(message.entry)
        name = EntryName(message.entry_id, digest, len(message.entry))
        confirm_to = ConfirmTo(message.request, client, position.next)
        context.store.put_tentative(offset, message.epoch, name, message.entry, confirm_to)
        return (
            []
            if position.next is None
            else [self._notices.forward_early(message, position, client)]
        )

    def _repeated_forward(
        self, message: Forward, tentative: TentativeEntry, position: ChainPosition
    ) -> list[Effect]:
        """Handle a Forward for a tentative entry. If it is flagged, it confirms the entry."""
        context, offset, client = self._context, message.offset, message.client
        if not _is_same_entry(tentative.name, message):
            # All writes to an offset belong to one epoch, in which the head decides once.
            context.freeze(f"{offset} holds {tentative.name.entry_id.hex()}, forwarded was another")
            return context.refuse(message, Reason.CONFLICT, client)
        confirm_to = ConfirmTo(message.request, client, position.next)
        context.store.tentative.wait(offset, confirm_to)
        if message.durable_above:
            effects = self._notices.confirm([offset])
            # The first Forward may have been lost downstream: resend it once durable here.
            return (
                effects
                if position.next is None
                else [*effects, *_forward_or_reply(message, position, client)]
            )
        return (
            []
            if position.next is None
            else [self._notices.forward_early(message, position, client)]
        )

    def _forward_new(
        self, message: Write | Forward, position: ChainPosition, client: Address
    ) -> list[Effect]:
        """Replicate a just-stored entry that is durable upstream.

        With parallel persistence, it is forwarded before the local fsync.
        """
        settings = self._context.settings
        is_parallel = (
            settings.parallel_persist and len(message.entry) >= settings.parallel_bytes_min
        )
        if position.next is None or not is_parallel:
            return _forward_or_reply(message, position, client)
        self._notices.confirm_later(message, position)
        return [self._notices.forward_early(message, position, client)]

    def _cannot_store(self, entry: bytes, *, at_head: bool) -> Reason | None:
        """Return the reason why a new entry cannot be stored, or None if it can."""
        context = self._context
        store = context.store
        if context.unit_state.frozen:
            return Reason.CONFLICT
        backlog = store.memory.uncommitted_bytes
        if backlog and backlog + len(entry) > context.settings.backlog_bytes_max:
            return Reason.BUSY
        # Rule `reserve-to-settle`: junk, seals, layouts and trim marks must still fit when entries
        # do not. Otherwise a full unit could never free space.
        if at_head and context.is_chain_full and reserve_of(entry) is None:
            return Reason.NO_SPACE
        size = len(entry)
        fits = store.has_room(size, reserve=False)
        self.is_disk_full = not fits
        if not fits and (reserve := reserve_of(entry)) is not None:
            fits = store.has_reserve_room(size, reserve, at_head=at_head)
        if not (fits or (not at_head and store.has_completion_room(size))):
            return context.no_room_reason() if store.fits(len(entry)) else Reason.MALFORMED
        return None

    def _load_first(
        self, message: Write | FanOutWrite | Offer | Forward, sender: Address, now: float
    ) -> list[Effect]:
        """Load the name of the existing entry from disk, then handle the message again.

        All checks are repeated, including the epoch, as if the message had just arrived.
        """
        context = self._context
        if context.loads.full:
            to = message.client if isinstance(message, Forward) else sender
            return context.refuse(message, Reason.BUSY, to)

        def resume(_: Mapping[Offset, StoredEntry], later: float) -> list[Effect]:
            match message:
                case Forward():
                    return self.forward(message, sender, later)
                case Offer():
                    return self.offer(message, sender, later)
                case _:
                    return self.write(message, sender, later)

        return context.loads.start([message.offset], resume)


def _within_limits(offset: Offset, entry: bytes) -> bool:
    return offset < OFFSET_MAX and len(entry) <= ENTRY_BYTES_MAX


def _may_follow(
    message: Write | FanOutWrite | Offer, distance: int, position: ChainPosition, layout: Layout
) -> bool:
    """Return True if an entry with a predecessor is a Write after one of its chain and epoch.

    The units of a fan-out write store the entry without waiting for the head's check.
    """
    predecessor = Offset(message.offset - distance)
    is_of_epoch = predecessor >= layout.first_offset
    return isinstance(message, Write) and is_of_epoch and position.holds(predecessor)


def _is_same_entry(name: EntryName, message: Forward | Offer) -> bool:
    return name.entry_id == message.entry_id and name.digest == entry_digest(message.entry)


def _stored_reply(message: FanOutWrite | Offer, position: ChainPosition, client: Address) -> Send:
    """Return the Stored reply to a fan-out write.

    Rule `stored-is-durable`: the send is ordered, so it waits until this entry is durable here.
    """
    unit = position.chain[position.index].id
    stored = Stored(message.request, message.epoch, message.offset, message.entry_id, unit)
    return Send(client, stored)


def _forward_or_reply(
    message: Write | Forward, position: ChainPosition, client: Address
) -> list[Effect]:
    """Forward the entry to the next unit or, at the tail unit, reply to the client.

    Rule `request-keeps-epoch`: both messages carry the request's epoch and use the chain position
    of that epoch's layout. They are ordered, so they wait until the record is durable here.
    Whatever a unit holds is thus durable at every upstream unit, and the Forward can be flagged as
    such.
    """
    request, epoch, offset, entry_id = (
        message.request,
        message.epoch,
        message.offset,
        message.entry_id,
    )
    if position.next is None:
        return [Send(client, Written(request, epoch, offset, entry_id))]
    forward = Forward(request, epoch, offset, entry_id, client, message.entry)
    return [Send(position.next, forward)]
