"""Paxos messages between sequencer replicas. See Lamport, Paxos Made Simple (2001).

A replica is identified by (id, incarnation). Both ends of every message are named and checked.
Values are encoded commands of the state machine, and are opaque at this level.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import Message, numbered
from corfu.types import (
    Ballot,
    Incarnation,
    ReplicaId,
    Slot,
    UnitId,
)


class PaxosMessage(Message, frozen=True):
    """What every message of this file begins with: its sender. Their numbers are 96 to 127."""

    replica: ReplicaId
    incarnation: Incarnation


@numbered(96, Role.SERVER)
class PreVote(PaxosMessage, frozen=True):
    """Would you promise `ballot`? Changes nothing anywhere.

    `formatted`, here and below, is the digest of the state that the group was formatted with.
    """

    formatted: int
    ballot: Ballot


@numbered(97, Role.SERVER)
class PreVoted(PaxosMessage, frozen=True):
    """`granted`: yes, I have heard no leader for an election timeout either."""

    ballot: Ballot
    granted: bool
    promised: Ballot


@numbered(98, Role.SERVER)
class Prepare(PaxosMessage, frozen=True):
    """Phase 1a, for every slot from `from_slot` on."""

    formatted: int
    ballot: Ballot
    from_slot: Slot


class OpenSlot(Struct, frozen=True):
    """The highest accepted ballot and its value in one slot: never the promised ballot."""

    slot: Slot
    ballot: Ballot
    value: bytes


@numbered(99, Role.SERVER)
class Promise(PaxosMessage, frozen=True):
    """Phase 1b, durable before it leaves.

    `snapshot` is the acceptor's snapshot slot: what is at or below it is chosen and its votes
    are forgotten, so the proposer must install that snapshot first. `chosen_until`: every
    slot up to it is known chosen by the sender. With `doubt` it is no promise and no vote: the
    sender does not know all that it once answered, and only tells what it still holds.
    """

    ballot: Ballot
    snapshot: Slot
    chosen_until: Slot
    doubt: bool
    accepted: tuple[OpenSlot, ...]


@numbered(100, Role.SERVER)
class Accept(PaxosMessage, frozen=True):
    """Phase 2a, for one slot."""

    ballot: Ballot
    slot: Slot
    value: bytes


@numbered(101, Role.SERVER)
class Accepted(PaxosMessage, frozen=True):
    """Phase 2b, durable before it leaves."""

    ballot: Ballot
    slot: Slot


@numbered(102, Role.SERVER)
class Nack(PaxosMessage, frozen=True):
    """A ballot lower than the promised one was refused."""

    ballot: Ballot
    promised: Ballot


class UnitView(Struct, frozen=True):
    """How long ago a replica last heard a unit, for the leader's decision; None: not yet.

    `dead`: it has missed the unit for so long that, for its part, the unit may be dropped.
    """

    unit: UnitId
    incarnation: Incarnation
    heard_ms: int | None
    restarted: bool
    doubt: bool
    dead: bool


@numbered(103, Role.SERVER)
class Heartbeat(PaxosMessage, frozen=True):
    """Leader to replicas: I lead with `ballot`; all slots up to `chosen_until` are chosen.

    A notice counts for a slot only where the receiver accepted it at exactly `ballot`; other
    values are fetched. `round` is echoed: a majority of acks confirms that no higher ballot was
    promised by it when the round began.
    """

    formatted: int
    ballot: Ballot
    round: int
    chosen_until: Slot


@numbered(104, Role.SERVER)
class HeartbeatAck(PaxosMessage, frozen=True):
    """Replica to leader: my promised ballot is exactly `ballot`; and how I see the units.

    `digest` is that of its state as of `digest_slot`, for comparison between replicas. With no
    units it says: I wait longer than usual for the next heartbeat, so take your time.
    """

    ballot: Ballot
    round: int
    applied: Slot
    digest_slot: Slot
    digest: int
    units: tuple[UnitView, ...]


@numbered(107, Role.SERVER)
class TakeOver(PaxosMessage, frozen=True):
    """Leader to a follower: begin phase 1 now, with a ballot above `ballot`, the leader's own.

    Others would not grant a pre-vote while they hear the leader; it is the leader that asks.
    """

    ballot: Ballot


@numbered(108, Role.SERVER)
class Expelled(PaxosMessage, frozen=True):
    """Member to a replica that another one has replaced: you are no member any more."""

    expelled: Incarnation


@numbered(105, Role.SERVER)
class Catchup(PaxosMessage, frozen=True):
    """Replica to replica: send me what is chosen from `from_slot` on."""

    from_slot: Slot


class ChosenValue(Struct, frozen=True):
    """The chosen value of one slot."""

    slot: Slot
    value: bytes


@numbered(106, Role.SERVER)
class Chosen(PaxosMessage, frozen=True):
    """Answer to `Catchup`: chosen values in slot order, after a snapshot if older ones are gone.

    `snapshot` is the encoded state as of `snapshot_slot` (0 if none is needed). Once the
    directory is open it is b"" all the same, and both are fetched with `GetImage`.
    """

    snapshot_slot: Slot
    snapshot: bytes
    values: tuple[ChosenValue, ...]
    chosen_until: Slot
