"""The acceptor: what this replica has promised and accepted, slot by slot.

Pure. It changes its books and tells what to journal; no answer may leave before that is durable.
Source: Lamport, Paxos Made Simple (2001), section 2.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.layout import Replica
from corfu.messages import ChosenValue, OpenSlot, Promise
from corfu.types import NO_BALLOT, Ballot, ReplicaId, RequestId, Slot

from .directory import Directory, DirectoryCommand
from .machine import apply
from .state import ACCEPTED, Applied, ReplicaState, changes_members, decode


class VoteMemory(enum.Enum):
    """Whether the acceptor knows all that it ever answered."""

    NONE = 0
    TORN = 1
    """Its journal does not end whole: an answered vote may be missing."""
    BLANK = 2
    """Just formatted: perhaps over the memory of an earlier life of the same incarnation."""
    JOINING = 3
    """Made to take another replica's place, with a state fetched from the group. It has never
    voted, and does not before a state that admits it is durable here."""


class PromisedRecord(Struct, frozen=True):
    """To journal: the promised ballot. `ends_doubt`: with it the acceptor's doubt ends."""

    ballot: Ballot
    ends_doubt: bool = False


class AcceptedRecord(Struct, frozen=True):
    """To journal: an accepted value; promised is at least its ballot from then on."""

    slot: Slot
    ballot: Ballot
    value: bytes


class Acceptor:
    """Promises and accepts for all slots above the snapshot."""

    def __init__(
        self,
        promised: Ballot,
        accepted: dict[Slot, tuple[Ballot, bytes]],
        snapshot: Slot,
        doubt: VoteMemory,
    ) -> None:
        self.promised = promised
        self.accepted = accepted
        self.snapshot = snapshot
        self.doubt = doubt

    @property
    def votes(self) -> bool:
        """Tell if its answers count as votes."""
        # One in doubt may have given a promise, or a vote, that it does not know of: a second
        # majority without that vote could choose another value.
        return self.doubt is VoteMemory.NONE

    def promise(self, ballot: Ballot) -> PromisedRecord | None:
        """Promise to accept nothing below `ballot`; None if it is promised already.

        Raised also in doubt: a higher promise never breaks an older one.
        """
        assert ballot >= self.promised
        if ballot == self.promised:
            return None
        self.promised = ballot
        return PromisedRecord(ballot)

    def open_slots(self, from_slot: Slot) -> tuple[OpenSlot, ...]:
        """Return what is accepted from `from_slot` on, in slot order.

        The highest *accepted* ballot of each slot, never the promised one: a proposer that took
        a promise for a vote would prefer a value that nobody accepted.
        """
        return tuple(
            OpenSlot(slot, *self.accepted[slot])
            for slot in sorted(self.accepted)
            if slot >= from_slot
        )

    def accept(self, ballot: Ballot, slot: Slot, value: bytes) -> AcceptedRecord | None:
        """Accept a value; None if exactly this is accepted already.

        The caller has checked that `ballot` is at least the promised one, that `slot` is above
        the snapshot and that this acceptor votes.
        """
        assert self.votes
        assert ballot >= self.promised
        assert slot > self.snapshot
        # Accepting raises the promise: else a lower ballot could be accepted afterwards.
        self.promised = ballot
        if self.accepted.get(slot) == (ballot, value):
            return None
        self.accepted[slot] = (ballot, value)
        return AcceptedRecord(slot, ballot, value)

    def end_doubt(self, told: list[OpenSlot]) -> list[AcceptedRecord | PromisedRecord]:
        """End the doubt: take over what the others hold, and vote again.

        The caller has made its promised ballot known to a majority of the others, who therefore
        accept nothing lower any more; any majority that counted a forgotten vote of this
        acceptor has a member among them, so what that vote was for is in `told`.
        """
        records: list[AcceptedRecord | PromisedRecord] = []
        for open_slot in told:
            if open_slot.slot <= self.snapshot:
                continue
            held = self.accepted.get(open_slot.slot)
            if held is None or held[0] < open_slot.ballot:
                self.accepted[open_slot.slot] = (open_slot.ballot, open_slot.value)
                records.append(AcceptedRecord(open_slot.slot, open_slot.ballot, open_slot.value))
        self.doubt = VoteMemory.NONE
        records.append(PromisedRecord(self.promised, ends_doubt=True))
        return records

    def forget(self, snapshot: Slot) -> None:
        """Drop the votes at and below a slot whose state is durable on this replica's disk."""
        self.snapshot = max(self.snapshot, snapshot)
        for slot in [slot for slot in self.accepted if slot <= snapshot]:
            del self.accepted[slot]


# The learner: chosen values, applied in slot order without gaps.
#
# Pure. It keeps the state, and enough chosen values to help replicas that are behind.

DIGEST_SLOTS = 1000
"""The state's digest is taken every so many slots, to be compared between replicas."""


class AppliedSlot(Struct, frozen=True):
    """One slot that was applied, in order: the chosen value, and what it did."""

    slot: Slot
    value: bytes
    outcome: Applied


class Learner:
    """Applies chosen values. `applied`: every slot up to it is known chosen and applied."""

    def __init__(
        self, state: ReplicaState, directory: Directory, applied: Slot, keep_slots: int
    ) -> None:
        self.state = state
        self.directory = directory
        self.applied = applied
        self._take_digest()
        self._keep_slots = keep_slots
        self._kept: dict[Slot, bytes] = {}
        self._waiting: dict[Slot, bytes] = {}
        self.watch: Callable[[Slot, bytes, Directory], None] | None = None
        """The simulator's look at each slot, right after it was applied."""

    def value(self, slot: Slot) -> bytes | None:
        """Return the chosen value of a slot, if it is known and still kept."""
        return self._kept.get(slot, self._waiting.get(slot))

    def learn(self, slot: Slot, value: bytes) -> list[AppliedSlot]:
        """Note that `value` is chosen at `slot`; returns the slots that could be applied now.

        Raises:
            WireError: The value is no command that this version knows: it cannot go on.
        """
        if slot <= self.applied:
            return []
        self._waiting[slot] = value
        done: list[AppliedSlot] = []
        # Without gaps: a command's result depends on all commands before it.
        while (following := Slot(self.applied + 1)) in self._waiting:
            chosen = self._waiting.pop(following)
            members = self.state.replicas
            outcome = self._apply(following, chosen)
            self.applied = following
            if self.watch is not None:
                self.watch(following, chosen, self.directory)
            self._forget_unless(members)
            self._kept[following] = chosen
            self._kept.pop(Slot(following - self._keep_slots), None)
            if following % DIGEST_SLOTS == 0:
                self._take_digest()
            done.append(AppliedSlot(following, chosen, outcome))
        return done

    def _apply(self, slot: Slot, value: bytes) -> Applied:
        command = decode(value)
        if isinstance(command, DirectoryCommand):
            refusal = self.directory.execute(slot, command)
            return ACCEPTED if refusal is None else Applied(accepted=False, reason=refusal)
        self.state, outcome = apply(self.state, command)
        return outcome

    def _take_digest(self) -> None:
        self.digest_slot, self.digest = self.applied, self.state.digest() ^ self.directory.digest

    def install(self, slot: Slot, state: ReplicaState, directory: Directory) -> None:
        """Take over state and directory as of `slot`, which is above what is applied."""
        assert slot > self.applied
        members = self.state.replicas
        self.state = state
        self.applied = slot
        self.directory = directory
        self._take_digest()
        self._kept.clear()
        self._waiting = {s: v for s, v in self._waiting.items() if s > slot}
        self._forget_unless(members)

    def _forget_unless(self, members: tuple[Replica, ...]) -> None:
        """Forget what waits behind a change of the members: it was counted with other votes.

        A leader counts votes for several slots at once. If a lower one turns out to be a change,
        which another leader had proposed and a later one found, then a majority of the old members
        has chosen nothing behind it: those slots are the new members' to choose.
        """
        if self.state.replicas != members:
            self._waiting.clear()

    def missed(self, from_slot: Slot, bytes_max: int) -> tuple[ChosenValue, ...] | None:
        """Return the first of the values from `from_slot` on; None if they are kept no more."""
        if from_slot > self.applied:
            return ()
        if from_slot not in self._kept:
            return None
        values: list[ChosenValue] = []
        size = 0
        for slot in range(from_slot, self.applied + 1):
            value = self._kept[Slot(slot)]
            size += len(value)
            if values and size > bytes_max:
                break
            values.append(ChosenValue(Slot(slot), value))
        return tuple(values)


# The proposer's books: one attempt to lead, and the values proposed under its ballot.
#
# Pure. A quorum counts distinct members at exactly one ballot (and slot). Source: Lamport, Paxos
# Made Simple (2001), sections 2.2 and 3.

Done = Callable[[Applied | None], None]
"""Told what applying a command did; None: the term ended first, it may still be chosen."""


def majority(members: int) -> int:
    """Return how many of so many members any two majorities have one in common of."""
    return members // 2 + 1


class Attempt(Struct):
    """One try to win a ballot: the votes that came in, by member."""

    ballot: Ballot
    members: tuple[Replica, ...]
    request: RequestId
    from_slot: Slot
    asked_at: float
    granted: set[ReplicaId] = field(default_factory=set)
    promises: dict[ReplicaId, Promise] = field(default_factory=dict)

    def votes(self) -> int:
        """Return how many distinct members have promised."""
        return sum(not promise.doubt for promise in self.promises.values())

    def known_chosen(self) -> tuple[Slot, ReplicaId]:
        """Return up to where anybody who answered knows the chosen values, and who that is.

        It covers every snapshot: at and below one the votes are forgotten, so that no promise
        tells what was chosen there.
        """
        best = max(
            self.promises.values(), key=lambda p: (max(p.chosen_until, p.snapshot), p.replica)
        )
        return max(best.chosen_until, best.snapshot), best.replica

    def correct(self, replica: ReplicaId, chosen_until: Slot) -> None:
        """Take note that a member knows less of what is chosen than it promised with.

        It has restarted since, and which of its votes were chosen is not on its disk. To ask it on
        and on would stop the group. Nor is it needed: above every snapshot the promises tell the
        votes, and the highest one of a slot is for what was chosen there, if anything was.
        """
        promise = self.promises.get(replica)
        if promise is not None and chosen_until < promise.chosen_until:
            self.promises[replica] = replace(promise, chosen_until=chosen_until)

    def tells_of_change(self, above: Slot) -> bool:
        """Tell if a vote above `above` is for a change of the members, perhaps chosen."""
        votes = self.highest(above).values()
        return any(changes_members(vote.value) for vote in votes)

    def highest(self, above: Slot) -> dict[Slot, OpenSlot]:
        """Return, per slot above `above`, the vote with the highest ballot that was told.

        If a value was chosen at a slot, each majority has a member that voted for it, and no
        vote with a higher ballot is for another: so this is that value.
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
    done: Done | None
    sent_at: float
    accepted_by: set[ReplicaId] = field(default_factory=set)
    chosen: bool = False


class Proposals:
    """What a leader has proposed and not yet applied, by slot."""

    def __init__(self) -> None:
        self.ballot = NO_BALLOT
        self._next = Slot(1)
        self._open: dict[Slot, Proposal] = {}

    def begin(self, ballot: Ballot, first: Slot) -> None:
        """Start to propose under `ballot`, from slot `first` on."""
        assert not self._open
        self.ballot = ballot
        self._next = first

    @property
    def next(self) -> Slot:
        """The slot that the next value takes."""
        return self._next

    def add(self, value: bytes, done: Done | None, now: float) -> Proposal:
        """Take the next slot for a value."""
        proposal = Proposal(self._next, value, done, now)
        self._open[self._next] = proposal
        self._next = Slot(self._next + 1)
        return proposal

    def accepted(self, member: ReplicaId, ballot: Ballot, slot: Slot, members: int) -> bytes | None:
        """Count a vote; returns the value if that makes it chosen."""
        proposal = self._open.get(slot)
        # Votes at different ballots make no majority together, however many they are.
        if proposal is None or ballot != self.ballot or proposal.chosen:
            return None
        proposal.accepted_by.add(member)
        if len(proposal.accepted_by) < majority(members):
            return None
        proposal.chosen = True
        return proposal.value

    def overdue(self, now: float, after_s: float) -> list[Proposal]:
        """Return what was sent more than `after_s` ago and is not chosen; counts as sent now."""
        found = [p for p in self._open.values() if not p.chosen and now - p.sent_at >= after_s]
        for proposal in found:
            proposal.sent_at = now
        return found

    def finish(self, slot: Slot, value: bytes) -> Done | None:
        """Drop a slot at which `value` was applied, if it is what was proposed there.

        Returns whom to tell of the outcome.
        """
        proposal = self._open.get(slot)
        # What is applied may have been learnt from another member, and be the value of a higher
        # ballot that this leader has not heard of: its outcome is not that of the own proposal.
        if proposal is None or proposal.value != value:
            return None
        del self._open[slot]
        return proposal.done

    def overtaken(self, applied: Slot) -> bool:
        """Tell if a slot up to `applied` was chosen with a value that was not proposed here."""
        return applied >= self._next or any(slot <= applied for slot in self._open)

    @property
    def changing(self) -> bool:
        """Tell if a change of the members is proposed and not yet applied."""
        return any(changes_members(proposal.value) for proposal in self._open.values())

    def abandon(self) -> list[Done]:
        """Drop all, at the end of a term; returns whom to tell."""
        dropped = [proposal.done for proposal in self._open.values() if proposal.done]
        self._open.clear()
        self.ballot = NO_BALLOT
        return dropped

    def __len__(self) -> int:
        return len(self._open)


def votes_again(answers: Mapping[ReplicaId, Promise], others: int, *, blank: bool) -> bool:
    """Tell if an acceptor in doubt may vote again, once it took over what `answers` tell.

    Args:
        answers: From other members, to its own Prepare; those with `doubt` are no promises.
        others: How many other members there are.
        blank: It was just formatted.
    """
    # Any majority that counted a forgotten vote has a member in every majority of the others,
    # and these have promised a higher ballot since.
    if most_remember(answers, others):
        return True
    wanted = majority(others)
    if blank:
        # Nobody who answered remembers anything: a new group. One who does remember forbids it,
        # for then this folder may stand in the place of one that had voted.
        empty = sum(_is_empty(answer) for answer in answers.values())
        return empty == len(answers) and others - empty < wanted
    # No majority of the others is free of doubt: the power went everywhere at once, and what
    # does not end whole was being written, so it was never answered.
    doubtful = sum(answer.doubt for answer in answers.values())
    return others - doubtful < wanted


def most_remember(answers: Mapping[ReplicaId, Promise], others: int) -> bool:
    """Tell if a majority of the others have answered, and know all that they ever answered."""
    return sum(not answer.doubt for answer in answers.values()) >= majority(others)


def _is_empty(answer: Promise) -> bool:
    return not answer.chosen_until and not answer.snapshot and not answer.accepted
