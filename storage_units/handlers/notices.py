"""Messages sent once entries are durable: notices downstream, and replies at the tail unit.

With parallel persistence, an entry is forwarded before it is durable, and a notice follows: one
`Durable` per group commit. Notices are never retransmitted. A lost notice is replaced by the
Forward of a retransmitted Write, whose flag reports the durability at that time, or by the fill
that settles the offset.
"""

from __future__ import annotations

from collections.abc import Iterable

from corfu.config import NOTICE_ENTRIES_MAX
from corfu.core.effects import Effect, Send
from corfu.messages import (
    Durable,
    FanOutWrite,
    Forward,
    Offer,
    Write,
    Written,
)
from corfu.storage_units.storage.confirmations import Confirmation, Confirmations, EarlyNotices
from corfu.storage_units.storage.state import ChainPosition
from corfu.storage_units.storage.tentative import ConfirmTo, TentativeEntry
from corfu.types import Address, EntryId, Epoch, Offset

from .context import UnitContext
from .copies import EntryCopier


class NoticeHandler:
    """Handles durability notices from upstream, and sends the resulting notices and replies."""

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
        """Return an unflagged Forward, to be sent before the entry is known to be durable."""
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
        # It need not wait for the fsync: it promises nothing that a crash could invalidate.
        return Send(position.next, forward, ordered=False)

    def confirm_later(self, message: Write | Forward, position: ChainPosition) -> None:
        """Queue a notice for a just-stored entry that is durable upstream, due at its commit."""
        assert position.next is not None
        commit = self._context.store.journal.commits_begun
        confirmation = Confirmation(
            position.next, message.epoch, message.offset, message.entry_id, None
        )
        self.confirmations.put(commit, confirmation)

    def notice_for(self, message: FanOutWrite | Offer, to: Address) -> Send:
        """Return the notice for the entry of a fan-out write.

        The send is ordered: it waits until the entry is durable here, whenever it was stored.
        """
        request, entries = self._copier.new_request(), ((message.offset, message.entry_id),)
        return Send(to, Durable(request, message.epoch, message.offset, entries))

    def handle_durable(self, message: Durable, sender: Address) -> list[Effect]:
        """Handle a notice from the upstream unit.

        A notice from another epoch or another sender is ignored without a reply.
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
        """Confirm tentative entries because of a fill list or a flagged Forward."""
        store = self._context.store
        return self._queue_confirmations([(offset, store.confirm(offset)) for offset in offsets])

    def due_messages(self) -> list[Effect]:
        """Return the notices and replies whose commits have completed."""
        due = self.confirmations.take(self._context.store.journal.commits_done)
        return self._messages_for(due) if due else []

    def on_seal(self) -> None:
        """Drop the early notices and pending recipients of the sealed epoch.

        Tentative entries stay tentative. Queued confirmations are still sent: a request finishes in
        the epoch that admitted it, and a sealed unit ignores them.
        """
        self.early_notices.clear()
        self._context.store.tentative.end_waiting()

    def _queue_confirmations(
        self, confirmed: Iterable[tuple[Offset, TentativeEntry]]
    ) -> list[Effect]:
        """Queue a confirmation for each entry, and return the messages that are already due."""
        for offset, entry in confirmed:
            if entry.confirm_to is not None:
                self.confirmations.put(entry.commit, _confirmation(offset, entry, entry.confirm_to))
        return self.due_messages()

    def _messages_for(self, due: list[Confirmation]) -> list[Effect]:
        """Return the notices, batched by unit and epoch, followed by the replies to clients."""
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
    """Return the confirmation to send once an entry is durable here and upstream."""
    entry_id = entry.name.entry_id
    if confirm_to.next is not None:
        return Confirmation(confirm_to.next, entry.epoch, offset, entry_id, None)
    # At the tail unit the entry is durable on the whole chain, so it can be acknowledged.
    return Confirmation(confirm_to.client, entry.epoch, offset, entry_id, confirm_to.request)
