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

    def __init__(self, member: PaxosContext, learning: CatchupHandler, group: NodeEvents) -> None:
        self._member = member
        self._learning = learning
        self._group = group

    def on_prepare(self, message: Prepare, now: float) -> None:
        """Promise, if nothing higher is promised."""
        member = self._member
        acceptor = member.acceptor
        if not member.may_vote:
            # No promise, and nothing is changed: only what is still held, for another in doubt.
            member.send(message.replica, self._promise(message, doubt=True))
            return
        if message.ballot < acceptor.promised:
            member.nack(message.replica, message.ballot)
            return
        if message.ballot > acceptor.promised:
            if not member.has_room(0):
                return
            self._group.met_higher(message.ballot, now)
            member.raise_promise(message.ballot)
        if message.replica != member.id and not self._may_be_too_old(message):
            member.timeout_at = now + member.random_timeout()
        member.send(message.replica, self._promise(message, doubt=False))

    def _may_be_too_old(self, message: Prepare) -> bool:
        """Tell if a candidate has yet to apply the opening of the directory.

        One of an old version never will, and asks on and on: nobody puts off an election for it.
        """
        member = self._member
        return message.from_slot <= member.learner.directory.opened_at or any(
            opens_directory(vote.value) for vote in member.acceptor.open_slots(message.from_slot)
        )

    def _promise(self, message: Prepare, *, doubt: bool) -> Promise:
        member = self._member
        return Promise(
            message.request,
            member.id,
            member.incarnation,
            message.ballot,
            member.acceptor.snapshot,
            member.applied,
            doubt,
            member.acceptor.open_slots(message.from_slot),
        )

    def on_accept(self, message: Accept, now: float) -> None:
        """Accept, if nothing higher is promised and the slot is still open here."""
        member = self._member
        acceptor = member.acceptor
        if not member.may_vote:
            return
        if message.ballot < acceptor.promised:
            member.nack(message.replica, message.ballot)
            return
        if message.slot <= acceptor.snapshot:
            # Chosen long ago; the vote for it is forgotten and must not be given again.
            ask = Catchup(message.request, message.replica, message.incarnation, message.slot)
            self._learning.on_catchup(ask, now)
            return
        known = member.learner.value(message.slot)
        if known is not None and known != message.value:
            member.alarm(f"slot {message.slot}: another value is proposed than was chosen")
            return
        if not member.has_room(len(message.value)):
            return
        if not member.fits_promise(message.slot, message.value):
            return
        self._group.met_higher(message.ballot, now)
        record = acceptor.accept(message.ballot, message.slot, message.value)
        if record is not None:
            member.journal(record)
        if message.replica != member.id:
            self._group.heard_leader(message.replica, now)
        reply = Accepted(
            message.request, member.id, member.incarnation, message.ballot, message.slot
        )
        member.send(message.replica, reply)
