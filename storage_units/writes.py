"""Write at the head and Forward after it: one entry, stored and passed down the chain.

CORFU (NSDI 2012, section 3) lets clients walk the chain; here units forward, as in chain
replication (OSDI 2004), and the tail unit answers the client. `WriteHandler` stores and forwards,
`NoticeHandler` says what follows once entries are durable here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from corfu.config import ENTRY_BYTES_MAX, NOTICE_ENTRIES_MAX
from corfu.effects import Effect, Send
from corfu.messages import (
    Deliver,
    Durable,
    FanOutWrite,
    Forward,
    Offer,
    Reason,
    Stored,
    Write,
    Written,
)
from corfu.types import JUNK_ID, OFFSET_MAX, Address, EntryId, Epoch, Offset, State

from .context import UnitContext
from .copies import EntryCopier
from .index import EntryName, StoredEntry, entry_digest
from .memory import Confirmation, Confirmations, ConfirmTo, EarlyNotices, TentativeEntry
from .state import ChainPosition


class WriteHandler:
    """Stores entries that arrive by Write or Forward."""

    def __init__(self, context: UnitContext, notices: NoticeHandler) -> None:
        self._context = context
        self._notices = notices

    def write(self, message: Write | FanOutWrite, sender: Address, now: float) -> list[Effect]:
        """Handle a Write or a Spread: the head decides."""
        position = self._admit(message, sender)
        return (
            self._write_at(message, position, sender, now)
            if isinstance(position, ChainPosition)
            else position
        )

    def _admit(
        self, message: Write | FanOutWrite | Offer, sender: Address
    ) -> ChainPosition | list[Effect]:
        """Return the seat for what a client sends, or the refusal."""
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
        # Rule `no-write-below-t`: a token is used in its own epoch only, so an older offset here is
        # a client's mistake. Older offsets change by fills alone; a writer that settles by fill
        # could otherwise be told junk first and find its entry stored later.
        if offset < unit_state.layout.first_offset:
            return context.refuse(message, Reason.BELOW_FIRST_OFFSET, sender)
        context.raise_window_end(message.window_end)
        # Rule `window-end`: one stray offset would count as the local tail and look as if the
        # sequencer had lost its state.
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
                    # Rule `head-decides`: the first value it makes durable is the only one.
                    return context.already_written(message, sender, name.entry_id, State.DATA)
                if name.digest != entry_digest(message.entry):
                    context.log(
                        f"ALARM: entry {name.entry_id.hex()} at {offset} came with two contents"
                    )
                    return context.refuse(message, Reason.CONFLICT, sender)
                # The same entry again is a retransmission: what was lost on the way down is sent
                # again. If the record still waits for its fsync, so does this (ordered).
                if isinstance(message, FanOutWrite):
                    return self._confirm_fan_out(message, position, sender)
                return _forward_or_reply(message, position, sender)
            case State.JUNK | State.TRIMMED | State.LOST as state:
                return context.already_written(message, sender, JUNK_ID, state)
            case State.DAMAGED:
                # Whatever stood here may have been acknowledged: nothing is stored or forwarded
                # before the damage is repaired or settled.
                return context.refuse(message, Reason.DAMAGED, sender)

    def offer(self, message: Offer, sender: Address, now: float) -> list[Effect]:
        """Handle an Offer: a later unit takes an entry from its client, ahead of the head's word.

        Rule `offer-where-empty`: it is a stranger's word. Where anything else stands nothing is
        changed, and nothing said: the head tells what it is.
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
                # What later units keep free is for entries that a head has taken.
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
                # It may have been junk. What is certain repairs it: a Forward, or a list.
                return context.refuse(message, Reason.DAMAGED, sender)
            case State.JUNK | State.TRIMMED | State.LOST:
                return []

    def deliver(self, message: Deliver, now: float) -> list[Effect]:
        """Handle an entry that the leader sends in its client's name, as if that had sent it."""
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
        """Store an entry that its client has sent: held, if the word from above came before it."""
        store, offset, entry_id = self._context.store, message.offset, message.entry_id
        digest = entry_digest(message.entry)
        if self._notices.early_notices.take(offset, entry_id):
            store.put_data(offset, message.epoch, entry_id, digest, message.entry)
            return self._confirm_fan_out(message, position, client)
        # Whoever waits for the word is the next unit alone: the client is told here and now.
        confirm_to = (
            None if position.next is None else ConfirmTo(message.request, client, position.next)
        )
        name = EntryName(entry_id, digest, len(message.entry))
        store.put_tentative(offset, message.epoch, name, message.entry, confirm_to, offered=True)
        return [_stored_reply(message, position, client)]

    def _confirm_fan_out(
        self, message: FanOutWrite | Offer, position: ChainPosition, client: Address
    ) -> list[Effect]:
        """Say that an entry held here is durable: to its client, and to the next unit.

        That one has the entry from the client. Ordered, as in `_forward_or_reply`.
        """
        stored = _stored_reply(message, position, client)
        return (
            [stored]
            if position.next is None
            else [stored, self._notices.notice_for(message, position.next)]
        )

    def forward(self, message: Forward, sender: Address, now: float) -> list[Effect]:
        """Handle a Forward: store what the head decided.

        Refusals go to the client, who owns every retry.
        """
        context, client = self._context, message.client
        refused = context.check_epoch(message, client)
        if refused is not None:
            return refused
        unit_state, offset = context.unit_state, message.offset
        if message.entry_id == JUNK_ID or not _within_limits(offset, message.entry):
            return context.refuse(message, Reason.MALFORMED, client)
        position = unit_state.chain_position_of(offset)
        # Only the unit before it in the chain of this very layout speaks for the head.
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
        # Rule `offered-gives-way`: the head knows nothing of another entry that a client has sent.
        if tentative is not None and not (
            tentative.offered and not _is_same_entry(tentative.name, message)
        ):
            return self._repeated_forward(message, tentative, position)
        durable_above = message.durable_above or self._notices.early_notices.take(
            offset, message.entry_id
        )
        if not durable_above and store.state(offset) is not State.DATA:
            return self._store_tentative(message, position)
        match store.state(offset):
            case State.EMPTY | State.DAMAGED:
                # The forwarded value repairs damage. Rule `held-above-first`: whatever this unit
                # held and cannot read was the same value, or was never acknowledged.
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
                    # Rule `unflagged-claims-nothing`: it comes late.
                    return []
                context.freeze(f"{offset} holds {name.entry_id.hex()}, forwarded was another")
                return context.refuse(message, Reason.CONFLICT, client)
            case State.JUNK:
                context.freeze(f"{offset} holds junk, forwarded was {message.entry_id.hex()}")
                return context.refuse(message, Reason.CONFLICT, client)
            case State.TRIMMED | State.LOST as state:
                # Decided since the head sent it: for the client its fate is no longer told.
                return context.already_written(message, client, JUNK_ID, state)

    def _store_tentative(self, message: Forward, position: ChainPosition) -> list[Effect]:
        """Store an entry that a unit above may still lose; pass it on as such.

        Rule `tentative-hidden`: it shows nowhere and answers nobody before the notice has come.
        Where anything but EMPTY stands it is no use: damage is repaired by what is certain, and
        what is settled stays.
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
        """Take the Forward of what is tentative here: sent again, and perhaps certain by now."""
        context, offset, client = self._context, message.offset, message.client
        if not _is_same_entry(tentative.name, message):
            # Writes to an offset are of one epoch, in which the head decides once.
            context.freeze(f"{offset} holds {tentative.name.entry_id.hex()}, forwarded was another")
            return context.refuse(message, Reason.CONFLICT, client)
        confirm_to = ConfirmTo(message.request, client, position.next)
        context.store.tentative.wait(offset, confirm_to)
        if message.durable_above:
            effects = self._notices.confirm([offset])
            # Further down the first Forward may be missing: it goes again, once durable here.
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
        """Pass on what was stored just now and is durable above, at once if that is wanted."""
        if position.next is None or not self._context.settings.parallel_persist:
            return _forward_or_reply(message, position, client)
        self._notices.confirm_later(message, position)
        return [self._notices.forward_early(message, position, client)]

    def _cannot_store(self, entry: bytes, *, at_head: bool) -> Reason | None:
        """Return why a new entry cannot be stored, None if it can."""
        context = self._context
        store = context.store
        if context.unit_state.frozen:
            return Reason.CONFLICT
        backlog = store.memory.uncommitted_bytes
        if backlog and backlog + len(entry) > context.settings.backlog_bytes_max:
            return Reason.BUSY
        # Rule `reserve-to-settle`: junk, seals, installs and trim marks must still fit when entries
        # do not, or a full unit could never be made less full.
        size = len(entry)
        fits = store.has_room(size, reserve=False)
        if not (fits or (not at_head and store.has_completion_room(size))):
            return context.no_room_reason() if store.fits(len(entry)) else Reason.MALFORMED
        return None

    def _load_first(
        self, message: Write | FanOutWrite | Offer | Forward, sender: Address, now: float
    ) -> list[Effect]:
        """Read the name of the old entry at the message's offset, then handle it anew.

        Anew, from the epoch on: as if it had only come now.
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


def _is_same_entry(name: EntryName, message: Forward | Offer) -> bool:
    return name.entry_id == message.entry_id and name.digest == entry_digest(message.entry)


def _stored_reply(message: FanOutWrite | Offer, position: ChainPosition, client: Address) -> Send:
    """Tell a client that its entry is here.

    Rule `stored-is-durable`: ordered, so it leaves when exactly this entry is durable here.
    """
    unit = position.chain[position.index].id
    stored = Stored(message.request, message.epoch, message.offset, message.entry_id, unit)
    return Send(client, stored)


def _forward_or_reply(
    message: Write | Forward, position: ChainPosition, client: Address
) -> list[Effect]:
    """Send the entry to the next unit, or the answer to the client.

    Rule `request-keeps-epoch`: both carry the message's epoch and follow the seat of that epoch's
    layout. Ordered: they leave when the record is durable here, so what a unit holds, every unit
    before it holds durably, and the Forward may say so.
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


# What goes down the chain once entries are durable here: notices, and at its end the answers.
#
# With parallel persistence an entry is forwarded before it is durable; the word that it is follows,
# one `Durable` per group commit. Nothing is repeated: a lost notice is made good by the Forward of
# a retransmitted Write, which says what is true then, or by the fill that settles the offset.


class NoticeHandler:
    """Takes the notices of the unit above, and owes those that follow from them."""

    def __init__(
        self,
        context: UnitContext,
        copies: EntryCopier,
        confirmations: Confirmations,
        early_notices: EarlyNotices,
    ) -> None:
        self.confirmations = confirmations
        self.early_notices = early_notices
        self._context = context
        self._copier = copies

    def forward_early(
        self, message: Write | Forward, position: ChainPosition, client: Address
    ) -> Send:
        """Return the Forward of an entry that is not known to be durable here and above."""
        assert position.next is not None
        forward = Forward(
            message.request,
            message.epoch,
            message.offset,
            message.entry_id,
            client,
            message.entry,
            durable_above=False,
        )
        # It says nothing that a crash could take back: the receiver counts on it for nothing.
        return Send(position.next, forward, ordered=False)

    def confirm_later(self, message: Write | Forward, position: ChainPosition) -> None:
        """Tell the next unit when the entry stored just now, durable above, is durable here."""
        assert position.next is not None
        commit = self._context.store.journal.commits_begun
        confirmation = Confirmation(
            position.next, message.epoch, message.offset, message.entry_id, None
        )
        self.confirmations.put(commit, confirmation)

    def notice_for(self, message: FanOutWrite | Offer, to: Address) -> Send:
        """Return the notice of an entry that its client sends to all units.

        Ordered: it leaves when the entry is durable here, whether it came just now or before.
        """
        request, entries = self._copier.new_request(), ((message.offset, message.entry_id),)
        return Send(to, Durable(request, message.epoch, message.offset, entries))

    def handle_durable(self, message: Durable, sender: Address) -> list[Effect]:
        """Handle a notice of the unit above.

        One of another epoch, or from elsewhere, is nobody's word; there is nobody to answer.
        """
        context = self._context
        unit_state, store = context.unit_state, context.store
        if context.check_epoch(message, sender) is not None:
            return []
        confirmed: list[tuple[Offset, TentativeEntry]] = []
        for offset, entry_id in message.entries:
            position = unit_state.chain_position_of(offset)
            if position is None or position.previous != sender:
                continue
            entry = store.tentative.get(offset)
            if entry is None:
                self.early_notices.put(offset, entry_id)
            elif entry.name.entry_id == entry_id:
                confirmed.append((offset, store.confirm(offset)))
        return self._queue_confirmations(confirmed)

    def confirm(self, offsets: Iterable[Offset]) -> list[Effect]:
        """Make tentative entries held because a fill list or a flagged Forward confirmed them."""
        store = self._context.store
        return self._queue_confirmations([(offset, store.confirm(offset)) for offset in offsets])

    def due_messages(self) -> list[Effect]:
        """Return what is owed for the commits that are done."""
        due = self.confirmations.take(self._context.store.journal.commits_done)
        return self._messages_for(due) if due else []

    def on_seal(self) -> None:
        """Forget what belongs to the epoch that ends; what is tentative stays so.

        What is owed goes out all the same: a request ends in the epoch that admitted it, and a
        unit that is sealed does not listen to it.
        """
        self.early_notices.clear()
        self._context.store.tentative.end_waiting()

    def on_install(self) -> None:
        """Hold what is tentative where the new layout makes this unit the head.

        It has no unit above: what it holds of the old chain is what the chain holds. Nobody was
        shown another value, for that one would be here, too.
        """
        context = self._context
        unit_state, store = context.unit_state, context.store
        if not unit_state.serving:
            return
        for offset in store.tentative.offsets():
            position = unit_state.chain_position_of(offset)
            if position is not None and position.previous is None:
                store.confirm(offset)
        store.record_confirmed()

    def _queue_confirmations(
        self, confirmed: Iterable[tuple[Offset, TentativeEntry]]
    ) -> list[Effect]:
        """Say further down what is durable here already; owe the rest."""
        for offset, entry in confirmed:
            if entry.confirm_to is not None:
                self.confirmations.put(entry.commit, _confirmation(offset, entry, entry.confirm_to))
        return self.due_messages()

    def _messages_for(self, due: list[Confirmation]) -> list[Effect]:
        """Return the notices, those to one unit together, and the answers to clients."""
        grouped: dict[tuple[Address, Epoch], list[tuple[Offset, EntryId]]] = {}
        replies: list[Effect] = []
        for to, epoch, offset, entry_id, request in due:
            if request is None:
                grouped.setdefault((to, epoch), []).append((offset, entry_id))
            else:
                written = Written(request, epoch, offset, entry_id)
                replies.append(Send(to, written, ordered=False))
        effects: list[Effect] = []
        for (to, epoch), entries in grouped.items():
            for at in range(0, len(entries), NOTICE_ENTRIES_MAX):
                part = tuple(entries[at : at + NOTICE_ENTRIES_MAX])
                request = self._copier.new_request()
                effects.append(Send(to, Durable(request, epoch, part[0][0], part), ordered=False))
        return [*effects, *replies]


def _confirmation(offset: Offset, entry: TentativeEntry, confirm_to: ConfirmTo) -> Confirmation:
    """Return what follows once an entry is durable at a unit and at all above it."""
    entry_id = entry.name.entry_id
    if confirm_to.next is not None:
        return Confirmation(confirm_to.next, entry.epoch, offset, entry_id, None)
    # The rule of every acknowledgement: durable on every unit of the chain.
    return Confirmation(confirm_to.client, entry.epoch, offset, entry_id, confirm_to.request)
