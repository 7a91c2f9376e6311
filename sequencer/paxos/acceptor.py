"""The Paxos acceptor: the ballot this replica has promised and the values it has accepted.

No I/O. Each change returns a record to journal, and no reply may be sent before that record is
durable. Source: Lamport, Paxos Made Simple (2001), section 2.
"""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.messages import OpenSlot
from corfu.types import Ballot, Slot


class AcceptorDoubt(enum.Enum):
    """The reason why an acceptor may have forgotten a promise or vote, and so must not vote."""

    NONE = 0
    TORN = 1
    """The end of the journal is torn, so an acknowledged vote may be missing."""
    BLANK = 2
    """Newly formatted, possibly replacing a folder of the same incarnation that had voted."""
    JOINING = 3
    """Formatted to join a running cluster, with a state fetched from it.

    It has never voted, and starts only once a state that admits it is durable here.
    """


class PromisedRecord(Struct, frozen=True):
    """Journal record of a promise. `ends_doubt` marks the end of the acceptor's doubt."""

    ballot: Ballot
    ends_doubt: bool = False


class AcceptedRecord(Struct, frozen=True):
    """Journal record of an accepted value, which also implies a promise of its ballot."""

    slot: Slot
    ballot: Ballot
    value: bytes


class Acceptor:
    """The acceptor's state for all slots above the snapshot."""

    def __init__(
        self,
        promised: Ballot,
        accepted: dict[Slot, tuple[Ballot, bytes]],
        snapshot: Slot,
        doubt: AcceptorDoubt,
    ) -> None:
        self.promised = promised
        self.accepted = accepted
        self.snapshot = snapshot
        self.doubt = doubt

    @property
    def votes(self) -> bool:
        """Whether this acceptor's replies count as promises and votes."""
        # An acceptor in doubt may have forgotten a promise or vote. A second majority without that
        # vote could choose another value.
        return self.doubt is AcceptorDoubt.NONE

    def promise(self, ballot: Ballot) -> PromisedRecord | None:
        """Promise to accept nothing below `ballot`; return None if it is already promised.

        This is allowed in doubt too, since a higher promise never breaks an earlier one.
        """
        assert ballot >= self.promised
        if ballot == self.promised:
            return None
        self.promised = ballot
        return PromisedRecord(ballot)

    def open_slots(self, from_slot: Slot) -> tuple[OpenSlot, ...]:
        """Return the accepted values from `from_slot` on, in slot order.

        Each carries the ballot at which it was *accepted*, never the promised ballot. A proposer
        that mistook a promise for a vote would prefer the wrong value.
        """
        return tuple(
            OpenSlot(slot, *self.accepted[slot])
            for slot in sorted(self.accepted)
            if slot >= from_slot
        )

    def accept(self, ballot: Ballot, slot: Slot, value: bytes) -> AcceptedRecord | None:
        """Accept a value; return None if this changes neither its vote nor the promise.

        The caller has checked that `ballot` is at least the promised ballot, that `slot` is above
        the snapshot, and that this acceptor may vote.
        """
        assert self.votes
        assert ballot >= self.promised
        assert slot > self.snapshot
        # A vote that `end_doubt` has adopted may be above the promise.
        if ballot == self.promised and self.accepted.get(slot) == (ballot, value):
            return None
        # Accepting raises the promise; otherwise a lower ballot could be accepted afterwards.
        self.promised = ballot
        self.accepted[slot] = (ballot, value)
        return AcceptedRecord(slot, ballot, value)

    def end_doubt(self, reported: list[OpenSlot]) -> list[AcceptedRecord | PromisedRecord]:
        """End the doubt by adopting the other acceptors' votes; return the records to journal.

        A majority of the other replicas have promised the caller's ballot, so they accept nothing
        lower. Any majority that counted a forgotten vote of this acceptor includes one of them, so
        the value of that vote is in `reported`.
        """
        records: list[AcceptedRecord | PromisedRecord] = []
        for open_slot in reported:
            if open_slot.slot <= self.snapshot:
                continue
            held = self.accepted.get(open_slot.slot)
            if held is None or held[0] < open_slot.ballot:
                self.accepted[open_slot.slot] = (open_slot.ballot, open_slot.value)
                records.append(AcceptedRecord(open_slot.slot, open_slot.ballot, open_slot.value))
        self.doubt = AcceptorDoubt.NONE
        records.append(PromisedRecord(self.promised, ends_doubt=True))
        return records

    def forget(self, snapshot: Slot) -> None:
        """Drop the votes up to a slot that a durable local snapshot covers."""
        self.snapshot = max(self.snapshot, snapshot)
        for slot in [slot for slot in self.accepted if slot <= snapshot]:
            del self.accepted[slot]
