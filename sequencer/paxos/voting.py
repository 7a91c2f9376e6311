"""The acceptor's message handling: replies to Prepare and Accept.

No I/O. Promise and Accepted are sent only once their journal record is durable. That includes the
leader's own vote, which it sends to its own address. Source: Lamport, Paxos Made Simple (2001),
section 2.
"""

from __future__ import annotations

from corfu.messages import (
    Accept,
    Accepted,
    Catchup,
    Prepare,
    Promise,
)
from corfu.sequencer.state.model import opens_directory

from .acceptor import AcceptorDoubt
from .catchup import CatchupHandler
from .context import NodeEvents, PaxosContext


class VoteHandler:
    """Handles Paxos phase 1 (Prepare) and phase 2 (Accept) requests for the acceptor."""

    def __init__(self, context: PaxosContext, catchup: CatchupHandler, node: NodeEvents) -> None:
        self._context = context
        self._catchup = catchup
        self._node = node

    def on_prepare(self, message: Prepare, now: float) -> None:
        """Promise the ballot, unless a higher one is already promised."""
        context = self._context
        acceptor = context.acceptor
        if not context.may_vote:
            # Promise nothing. Only report the remaining votes, for another acceptor in doubt.
            context.send(message.replica, self._promise(message, doubt=True))
            if acceptor.doubt is AcceptorDoubt.JOINING:
                # The candidate has admitted this replica, and may need its vote.
                self._catchup.catch_up(message.replica, now)
            return
        if message.ballot < acceptor.promised:
            context.nack(message.replica, message.ballot)
            return
        if message.ballot > acceptor.promised:
            if not context.has_room(0):
                return
            self._node.observe_ballot(message.ballot, now)
            context.raise_promise(message.ballot)
        if message.replica != context.id and not self._may_be_too_old(message):
            context.timeout_at = now + context.random_timeout()
        context.send(message.replica, self._promise(message, doubt=False))

    def _may_be_too_old(self, message: Prepare) -> bool:
        """Return True if a candidate has not yet applied the opening of the directory.

        A candidate of an old version never will, and campaigns forever. Its Prepare must not
        postpone other elections.
        """
        context = self._context
        return message.from_slot <= context.learner.directory.opened_at or any(
            opens_directory(vote.value) for vote in context.acceptor.open_slots(message.from_slot)
        )

    def _promise(self, message: Prepare, *, doubt: bool) -> Promise:
        context = self._context
        return Promise(
            message.request,
            context.id,
            context.incarnation,
            message.ballot,
            context.acceptor.snapshot,
            context.applied,
            doubt,
            context.acceptor.open_slots(message.from_slot),
        )

    def on_accept(self, message: Accept, now: float) -> None:
        """Accept the value, unless a higher ballot is promised or the slot is already closed."""
        context = self._context
        acceptor = context.acceptor
        if not context.may_vote:
            return
        if message.ballot < acceptor.promised:
            context.nack(message.replica, message.ballot)
            return
        if message.slot <= acceptor.snapshot:
            # The slot was chosen long ago. Its vote was discarded and must not be cast again.
            ask = Catchup(message.request, message.replica, message.incarnation, message.slot)
            self._catchup.on_catchup(ask, now)
            return
        known = context.learner.value(message.slot)
        if known is not None and known != message.value:
            context.alarm(f"slot {message.slot}: another value is proposed than was chosen")
            return
        if not context.has_room(len(message.value)):
            return
        if not context.fits_promise(message.slot, message.value):
            return
        self._node.observe_ballot(message.ballot, now)
        record = acceptor.accept(message.ballot, message.slot, message.value)
        if record is not None:
            context.journal(record)
        if message.replica != context.id:
            # An Accept does not end the idle mode. If it did, the commands that accompany appends
            # would make every follower probe all units, and so delay those appends.
            waits_longer = context.waits_longer and context.leader == message.replica
            self._node.observe_leader(message.replica, now, waits_longer=waits_longer)
        reply = Accepted(
            message.request, context.id, context.incarnation, message.ballot, message.slot
        )
        context.send(message.replica, reply)
