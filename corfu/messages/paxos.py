"""Paxos messages between sequencer replicas. See Lamport, Paxos Made Simple (2001).

A replica is identified by (id, incarnation). Both ends of every message are named and checked.
Values are encoded commands of the state machine, and are opaque at this level.

`applied_hash` has one element once the features of release 0.7 are enabled. Until then it is empty
and takes no bytes, so that replicas of release 0.6 can decode the message.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import Message, numbered
from corfu.types import (
    Ballot,
    Epoch,
    Incarnation,
    ReplicaId,
    Slot,
    UnitId,
)


class PaxosMessage(Message, frozen=True):
    """Base class of the Paxos messages. Its fields identify the sender."""

    replica: ReplicaId
    incarnation: Incarnation


class AppliedHash(Struct, frozen=True):
    """A replica's applied slot, with the hash chain's value and the active epoch at that slot."""

    slot: Slot
    hash: int
    epoch: Epoch


@numbered(96, Role.SERVER)
class PreVote(PaxosMessage, frozen=True):
    """Pre-vote request: would the receiver promise `ballot`? This changes no state.

    In this and the other messages, `formatted` is the digest of the initial state that the replicas
    were formatted with.
    """

    formatted: int
    ballot: Ballot
    applied_hash: tuple[AppliedHash, ...] = ()


@numbered(97, Role.SERVER)
class PreVoted(PaxosMessage, frozen=True):
    """Reply to `PreVote`. `granted` if the sender has heard no leader for an election timeout."""

    ballot: Ballot
    granted: bool
    promised: Ballot
    applied_hash: tuple[AppliedHash, ...] = ()


@numbered(98, Role.SERVER)
class Prepare(PaxosMessage, frozen=True):
    """Phase 1a, for all slots starting at `from_slot`."""

    formatted: int
    ballot: Ballot
    from_slot: Slot
    applied_hash: tuple[AppliedHash, ...] = ()


class OpenSlot(Struct, frozen=True):
    """An acceptor's vote in one slot: its highest accepted (not promised) ballot, and the value."""

    slot: Slot
    ballot: Ballot
    value: bytes


@numbered(99, Role.SERVER)
class Promise(PaxosMessage, frozen=True):
    """Phase 1b. The promise is durable before this message is sent.

    `snapshot` is the acceptor's snapshot slot. Slots up to it are chosen and their votes are
    discarded, so the proposer must install that snapshot first. The sender knows that all slots up
    to `chosen_until` are chosen. With `doubt`, this is neither a promise nor a vote: the sender may
    have lost earlier promises and votes, and only reports what it still has.
    """

    omits_empty_last_field: ClassVar[bool] = True

    ballot: Ballot
    snapshot: Slot
    chosen_until: Slot
    doubt: bool
    accepted: tuple[OpenSlot, ...]
    applied_hash: tuple[AppliedHash, ...] = ()


@numbered(100, Role.SERVER)
class Accept(PaxosMessage, frozen=True):
    """Phase 2a, for one slot."""

    ballot: Ballot
    slot: Slot
    value: bytes


@numbered(570, Role.SERVER)
class HashedAccept(Accept, frozen=True):
    """An `Accept` with `applied_hash`, for which its encoding has no room."""

    applied_hash: tuple[AppliedHash, ...]


@numbered(101, Role.SERVER)
class Accepted(PaxosMessage, frozen=True):
    """Phase 2b. The vote is durable before this message is sent."""

    ballot: Ballot
    slot: Slot
    applied_hash: tuple[AppliedHash, ...] = ()


@numbered(102, Role.SERVER)
class Nack(PaxosMessage, frozen=True):
    """Rejection of a `ballot` that is lower than the `promised` one."""

    ballot: Ballot
    promised: Ballot


class UnitView(Struct, frozen=True):
    """A replica's view of a unit's liveness, sent to the leader for failure detection.

    `heard_ms` is the time since the unit's last reply, or None if it has not replied yet. `dead` is
    this replica's vote that the unit has been silent long enough to be removed.
    """

    unit: UnitId
    incarnation: Incarnation
    heard_ms: int | None
    restarted: bool
    doubt: bool
    dead: bool


@numbered(103, Role.SERVER)
class Heartbeat(PaxosMessage, frozen=True):
    """Leader's heartbeat: it leads with `ballot`, and all slots up to `chosen_until` are chosen.

    The receiver treats its value for a slot as chosen only if it accepted it at exactly `ballot`,
    and fetches the other values. `round` is echoed in the ack. Acks from a majority confirm that it
    had promised no higher ballot when the round began.
    """

    formatted: int
    ballot: Ballot
    round: int
    chosen_until: Slot
    applied_hash: tuple[AppliedHash, ...] = ()


@numbered(600, Role.SERVER)
class EarlyHeartbeat(Heartbeat, frozen=True):
    """A `Heartbeat` that an idle leader sends before one is due, to confirm that it leads.

    The leader misses no replica and no unit, so the receiver need not probe the units.
    """


@numbered(104, Role.SERVER)
class HeartbeatAck(PaxosMessage, frozen=True):
    """Reply to `Heartbeat`: the sender's promised ballot is exactly `ballot`.

    `digest` is its hash chain's value at `digest_slot`. Before that chain begins, the slot is
    `NO_DIGEST_SLOT`, because release 0.6 sends and expects a digest of the state here.
    `units` is its view of the units. An empty `units` means that the sender is idle and waits
    longer than usual for the next heartbeat, so the leader may slow down.
    """

    ballot: Ballot
    round: int
    applied: Slot
    digest_slot: Slot
    digest: int
    units: tuple[UnitView, ...]


NO_DIGEST_SLOT = Slot(2**64 - 1)
"""A slot at which no leader of release 0.6 has a digest to compare."""


@numbered(571, Role.SERVER)
class Diverged(PaxosMessage, frozen=True):
    """Notice that the sender has another hash chain than a replica with `hash` at `slot`.

    `own` is the sender's position, with the hash 0 if its hash chain has not begun.
    """

    slot: Slot
    hash: int
    own: AppliedHash


@numbered(572, Role.SERVER)
class StopVoting(PaxosMessage, frozen=True):
    """A leader's decision that every replica with `hash` at `slot` has diverged."""

    slot: Slot
    hash: int


@numbered(107, Role.SERVER)
class TakeOver(PaxosMessage, frozen=True):
    """Leader to a follower: start phase 1 now, with a ballot above the leader's `ballot`.

    The follower skips the pre-vote, which the others would refuse while they hear the leader.
    """

    ballot: Ballot


@numbered(108, Role.SERVER)
class Expelled(PaxosMessage, frozen=True):
    """Notice to a replica that it has been replaced and is no longer part of the cluster."""

    expelled: Incarnation


@numbered(105, Role.SERVER)
class Catchup(PaxosMessage, frozen=True):
    """Replica to replica: request the chosen values starting at `from_slot`."""

    from_slot: Slot
    applied_hash: tuple[AppliedHash, ...] = ()


class ChosenValue(Struct, frozen=True):
    """The chosen value of one slot."""

    slot: Slot
    value: bytes


@numbered(106, Role.SERVER)
class Chosen(PaxosMessage, frozen=True):
    """Reply to `Catchup`: chosen values in slot order, after a snapshot if older ones are gone.

    `snapshot` is the encoded state as of `snapshot_slot`, which is 0 if none is needed. Once the
    directory is open, `snapshot` is always b"", and both state and directory are fetched with
    `GetImage`.
    """

    omits_empty_last_field: ClassVar[bool] = True

    snapshot_slot: Slot
    snapshot: bytes
    values: tuple[ChosenValue, ...]
    chosen_until: Slot
    applied_hash: tuple[AppliedHash, ...] = ()
