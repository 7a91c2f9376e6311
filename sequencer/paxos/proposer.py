"""The Paxos proposer's state: an election attempt, and the values proposed under its ballot.

No I/O. A quorum counts distinct replicas at exactly one ballot (and slot). Source: Lamport, Paxos
Made Simple (2001), sections 2.2 and 3.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.cluster.layout import Replica
from corfu.messages import OpenSlot, Promise
from corfu.sequencer.state.model import ApplyResult, changes_membership
from corfu.types import NO_BALLOT, Ballot, ReplicaId, RequestId, Slot

ProposalCallback = Callable[[ApplyResult | None], None]
"""Receives a command's result; None means that it is unknown, and the command may yet be chosen."""


def majority(replicas: int) -> int:
    """Return the size of a majority quorum. Any two such quorums intersect."""
    return replicas // 2 + 1


class ElectionAttempt(Struct):
    """One attempt to win a ballot, with the pre-votes and promises received so far."""

    ballot: Ballot
    replicas: tuple[Replica, ...]
    request: RequestId
    from_slot: Slot
    asked_at: float
    granted: set[ReplicaId] = field(default_factory=set)
    promises: dict[ReplicaId, Promise] = field(default_factory=dict)

    def votes(self) -> int:
        """Return the number of distinct replicas that have promised."""
        return sum(not promise.doubt for promise in self.promises.values())

    def known_chosen(self) -> tuple[Slot, ReplicaId]:
        """Return the highest slot up to which a respondent knows all chosen values, and its id.

        This covers every respondent's snapshot. Votes up to a snapshot are discarded, so no promise
        reports what was chosen there.
        """
        best = max(
            self.promises.values(), key=lambda p: (max(p.chosen_until, p.snapshot), p.replica)
        )
        return max(best.chosen_until, best.snapshot), best.replica

    def correct_progress(self, replica: ReplicaId, chosen_until: Slot) -> None:
        """Lower a replica's chosen slot to less than its promise reported.

        The replica has restarted since, and its disk does not record which of its votes were
        chosen. Asking it for those values forever would block the cluster. They are not needed
        either: above all snapshots the promises report the votes, and the highest vote of a slot is
        for the chosen value, if there is one.
        """
        promise = self.promises.get(replica)
        if promise is not None and chosen_until < promise.chosen_until:
            self.promises[replica] = replace(promise, chosen_until=chosen_until)

    def has_membership_change(self, above: Slot) -> bool:
        """Return True if a vote above slot `above` is for a membership change, maybe chosen."""
        votes = self.highest(above).values()
        return any(changes_membership(vote.value) for vote in votes)

    def highest(self, above: Slot) -> dict[Slot, OpenSlot]:
        """Return the reported vote with the highest ballot for each slot above `above`.

        If a value was chosen at a slot, every majority includes a replica that voted for it, and no
        vote with a higher ballot is for another value. The result is therefore that value.
        """
        found: dict[Slot, OpenSlot] = {}
        for promise in self.promises.values():
            for vote in promise.accepted:
                held = found.get(vote.slot)
                if vote.slot > above and (held is None or held.ballot < vote.ballot):
                    found[vote.slot] = vote
        return found


class Proposal(Struct):
    """A value proposed at one slot under the leader's ballot."""

    slot: Slot
    value: bytes
    done: ProposalCallback | None
    sent_at: float
    accepted_by: set[ReplicaId] = field(default_factory=set)
    chosen: bool = False


class Proposals:
    """The leader's proposals that are not yet applied, by slot."""

    def __init__(self) -> None:
        self.ballot = NO_BALLOT
        self._next = Slot(1)
        self._open: dict[Slot, Proposal] = {}

    def begin(self, ballot: Ballot, first: Slot) -> None:
        """Start proposing under `ballot`, from slot `first` on."""
        assert not self._open
        self.ballot = ballot
        self._next = first

    @property
    def next(self) -> Slot:
        """The slot of the next proposal."""
        return self._next

    def add(self, value: bytes, done: ProposalCallback | None, now: float) -> Proposal:
        """Assign the next slot to a value."""
        proposal = Proposal(self._next, value, done, now)
        self._open[self._next] = proposal
        self._next = Slot(self._next + 1)
        return proposal

    def accepted(
        self, member: ReplicaId, ballot: Ballot, slot: Slot, replicas: int
    ) -> bytes | None:
        """Count a vote; return the value if this vote makes it chosen."""
        proposal = self._open.get(slot)
        # Votes at different ballots never form a majority, however many there are.
        if proposal is None or ballot != self.ballot or proposal.chosen:
            return None
        proposal.accepted_by.add(member)
        if len(proposal.accepted_by) < majority(replicas):
            return None
        proposal.chosen = True
        return proposal.value

    def overdue(self, now: float, after_s: float) -> list[Proposal]:
        """Return the unchosen proposals last sent `after_s` ago or more, and mark them resent."""
        found = [p for p in self._open.values() if not p.chosen and now - p.sent_at >= after_s]
        for proposal in found:
            proposal.sent_at = now
        return found

    def finish(self, slot: Slot, value: bytes) -> ProposalCallback | None:
        """Remove the proposal of an applied slot, if `value` is the value that it proposed.

        Returns the proposal's callback.
        """
        proposal = self._open.get(slot)
        # The applied value may have been learnt from another replica, and belong to a higher ballot
        # that this leader has not seen. Its result is then not this proposal's result.
        if proposal is None or proposal.value != value:
            return None
        del self._open[slot]
        return proposal.done

    def overtaken(self, applied: Slot) -> bool:
        """Return True if a slot up to `applied` holds a value that was not proposed here."""
        return applied >= self._next or any(slot <= applied for slot in self._open)

    @property
    def changing(self) -> bool:
        """Whether a membership change is proposed and not yet applied."""
        return any(changes_membership(proposal.value) for proposal in self._open.values())

    def abandon(self) -> list[ProposalCallback]:
        """Drop all proposals at the end of a term, and return their callbacks."""
        dropped = [proposal.done for proposal in self._open.values() if proposal.done]
        self._open.clear()
        self.ballot = NO_BALLOT
        return dropped

    def __len__(self) -> int:
        return len(self._open)


def may_vote_again(
    answers: Mapping[ReplicaId, Promise], others: int, *, blank: bool, first_slot: int = 0
) -> bool:
    """Return True if an acceptor in doubt may vote again after adopting the reported votes.

    Args:
        answers: The other replicas' replies to its Prepare. Replies with `doubt` are not promises.
        others: The number of other replicas.
        blank: Whether the acceptor was newly formatted.
        first_slot: The slot at which the cluster's replicas were formatted, without any vote.
    """
    # Any majority that counted a forgotten vote intersects every majority of the other replicas,
    # and those have since promised a higher ballot.
    if majority_without_doubt(answers, others):
        return True
    wanted = majority(others)
    if blank:
        # If no respondent has any state, the cluster is new. One that has state rules this out,
        # because this folder may then replace one that had voted.
        empty = sum(_is_empty(answer, first_slot) for answer in answers.values())
        return empty == len(answers) and others - empty < wanted
    # No majority of the others is free of doubt, so power failed everywhere at once. A torn record
    # was still being written then, and was never acknowledged.
    doubtful = sum(answer.doubt for answer in answers.values())
    return others - doubtful < wanted


def majority_without_doubt(answers: Mapping[ReplicaId, Promise], others: int) -> bool:
    """Return True if a majority of the other replicas have replied and are not in doubt."""
    return sum(not answer.doubt for answer in answers.values()) >= majority(others)


def _is_empty(answer: Promise, first_slot: int) -> bool:
    return max(answer.chosen_until, answer.snapshot) <= first_slot and not answer.accepted
