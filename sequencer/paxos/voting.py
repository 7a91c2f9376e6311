"""The acceptor's answers: Promise, Accepted, Nack.

Pure. Each is sent behind the journal, so it leaves only once it is durable; the own vote too, by
way of the own address. Source: Lamport, Paxos Made Simple (2001), section 2.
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

from .catchup import CatchupHandler
from .context import NodeEvents, PaxosContext


class VoteHandler:
    """Answers phase 1 and phase 2."""

    def __init__(self, context: PaxosContext, catchup: CatchupHandler, node: NodeEvents) -> None:
        self._context = context
        self._catchup = catchup
        self._node = node

    def on_prepare(self, message: Prepare, now: float) -> None:
        """Promise, if nothing higher is promised."""
        context = self._context
        acceptor = context.acceptor
        if not context.may_vote:
            # No promise, and nothing is changed: only what is still held, for another in doubt.
            context.send(message.replica, self._promise(message, doubt=True))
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
        """Tell if a candidate has yet to apply the opening of the directory.

        One of an old version never will, and asks on and on: nobody puts off an election for it.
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
        """Accept, if nothing higher is promised and the slot is still open here."""
        context = self._context
        acceptor = context.acceptor
        if not context.may_vote:
            return
        if message.ballot < acceptor.promised:
            context.nack(message.replica, message.ballot)
            return
        if message.slot <= acceptor.snapshot:
            # Chosen long ago; the vote for it is forgotten and must not be given again.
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
            self._node.observe_leader(message.replica, now)
        reply = Accepted(
            message.request, context.id, context.incarnation, message.ballot, message.slot
        )
        context.send(message.replica, reply)
