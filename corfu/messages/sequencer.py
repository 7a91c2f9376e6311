"""What clients, units and tools ask the sequencer, and what its replicas tell each other."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.goals import Goal, GoalRecord
from corfu.keys import Role
from corfu.layout import Layout, Replica, Unit
from corfu.messages.kinds import Message, numbered
from corfu.types import (
    Address,
    Ballot,
    ClusterId,
    Epoch,
    Incarnation,
    Offset,
    Range,
    ReplicaId,
    Slot,
    SyncMode,
    UnitId,
)


class SequencerMessage(Message, frozen=True):
    """A message of this file. Their numbers are 64 to 95."""


@numbered(64, Role.WRITER)
class GetToken(SequencerMessage, frozen=True):
    """Client to leader: `count` tokens of `epoch`, for complete entries that could leave now.

    `oldest` is the lowest sequence the client still waits for: older answers may be forgotten.
    Reports what the client saw since its last request: p99 of its write times, how many of its
    tokens ended as junk, of how many.
    """

    epoch: Epoch
    count: int
    oldest: int
    write_p99_us: int
    tokens_lost: int
    tokens_used: int


@numbered(65, reply=True)
class Grant(SequencerMessage, frozen=True):
    """Leader to client: offsets `[offset, offset + count)`, granted once, for `epoch` only."""

    epoch: Epoch
    offset: Offset
    count: int
    window_end: Offset
    write_p99_us: int
    lost_permille: int


@numbered(66, Role.READER)
class GetTail(SequencerMessage, frozen=True):
    """Client to leader: the tail; `linearizable`: confirmed by a majority round begun later."""

    linearizable: bool


@numbered(67, reply=True)
class TailIs(SequencerMessage, frozen=True):
    """Leader to client: the first offset not yet granted, in the active epoch."""

    epoch: Epoch
    tail: Offset
    trim_mark: Offset
    closed_until: Offset
    write_p99_us: int
    lost_permille: int


@numbered(68, Role.READER)
class GetLayout(SequencerMessage, frozen=True):
    """Anybody to any replica: the newest activated layout, if newer than `newer_than` (0: any)."""

    newer_than: Epoch


@numbered(69, reply=True)
class LayoutIs(SequencerMessage, frozen=True):
    """Replica's answer: its newest activated layout, None if that is not newer than asked.

    `leader` is the address of the replica it takes for the leader, if any. `lost` are single
    offsets declared lost (an empty chain in the layout says the same of its segment).
    """

    epoch: Epoch
    layout: Layout | None
    leader: Address | None
    trim_mark: Offset
    closed_until: Offset
    lost: tuple[Range, ...]


@numbered(70, reply=True)
class NotLeader(SequencerMessage, frozen=True):
    """Replica to client: ask the replica at `leader` (None: unknown, perhaps an election)."""

    epoch: Epoch
    leader: Address | None


class Rejection(enum.IntEnum):
    """Why the leader rejects a request; definite, nothing was done."""

    WRONG_EPOCH = 1
    """The request names an epoch that is not the active one: get the layout."""
    TOO_OLD = 2
    """Older than the answers kept for this client: never granted a second time."""
    NO_CHAINS = 3
    """No chain has enough units: appends are refused until units are back or added."""
    BUSY = 4
    """The window is used up and the next one not chosen yet: come back."""
    MALFORMED = 5
    UNKNOWN_UNIT = 6
    FOREIGN = 7
    """Another cluster, or an incarnation that is not expected."""


@numbered(71, reply=True)
class Rejected(SequencerMessage, frozen=True):
    """Leader or replica to the asker: refused for `reason`; nothing was done."""

    epoch: Epoch
    reason: Rejection
    detail: str


@numbered(72, Role.SERVER)
class Register(SequencerMessage, frozen=True):
    """A unit, at its start, to any replica: here is my identity and address."""

    unit: Unit


@numbered(73, reply=True)
class Registered(SequencerMessage, frozen=True):
    """Answer to `Register`. `member` tells if the active layout lists exactly this unit.

    `address_differs`: the layout has it at another address. `left`: this incarnation stood in a
    layout and does no more; then `bound` is the offset below which its records count, None if
    none do. `replicas`: where the members are, so that a unit finds them though others have taken
    the places of those that it was started with.
    """

    epoch: Epoch
    member: bool
    address_differs: bool
    left: bool
    bound: Offset | None
    replicas: tuple[Address, ...]


@numbered(92, Role.SERVER)
class Moved(SequencerMessage, frozen=True):
    """Replica to the others: I am a member, and am found at another address than you know."""

    member: Replica


@numbered(74, Role.ADMIN)
class Trim(SequencerMessage, frozen=True):
    """Client to leader: raise the trim mark to `mark`, no further than closed_until can follow.

    `count_freed`: answer only when the units have freed what they can, or after some seconds.
    """

    mark: Offset
    count_freed: bool


@numbered(75, reply=True)
class TrimReached(SequencerMessage, frozen=True):
    """Leader to client: every unit of the active layout has durably this mark.

    Attributes:
        mark: The mark reached.
        mark_before: The mark when the leader took the request.
        freed_files: Journal files that the units have freed since then.
        freed_bytes: Their length.
        units: How many units that is about.
        at_least: More may have been freed, or will be; always so if it was not asked for.
    """

    epoch: Epoch
    mark: Offset
    mark_before: Offset
    freed_files: int
    freed_bytes: int
    units: int
    at_least: bool


@numbered(82, Role.ADMIN)
class Transfer(SequencerMessage, frozen=True):
    """Tool to leader: have the replica `to` lead."""

    to: ReplicaId


@numbered(83, reply=True)
class Transferring(SequencerMessage, frozen=True):
    """Leader to tool: `to` was asked to begin an election. Whether it wins, the status tells."""

    epoch: Epoch
    to: ReplicaId


@numbered(86, Role.ADMIN)
class GetState(SequencerMessage, frozen=True):
    """Tool to any replica: its applied state, for the folder of a replica that is to join."""


@numbered(87, reply=True)
class StateIs(SequencerMessage, frozen=True):
    """The state as of `slot`, encoded as in a snapshot, and whose it is.

    Once the directory is open it is b"", and both are fetched with `GetImage`.
    """

    cluster: ClusterId
    slot: Slot
    state: bytes


@numbered(76, Role.READER)
class GetStatus(SequencerMessage, frozen=True):
    """Tool to any replica: what it knows."""


@numbered(88, Role.READER)
class GetServer(SequencerMessage, frozen=True):
    """Tool to any replica or unit: how it runs."""


@numbered(89, reply=True)
class ServerIs(SequencerMessage, frozen=True):
    """Answer to `GetServer`; `compiled`: the compiled path does its plain case."""

    compiled: bool


@numbered(93, Role.READER)
class GetSpace(SequencerMessage, frozen=True):
    """Tool to any replica or unit: whether it can make room for more."""


@numbered(94, reply=True)
class SpaceIs(SequencerMessage, frozen=True):
    """Answer to `GetSpace`; `refused`: why no new journal file can be made, "" if one can."""

    refused: str


@numbered(95, Role.WRITER)
class ReportLatency(SequencerMessage, frozen=True):
    """Client to leader, every few seconds while it appends: the median of its newest writes.

    For whoever watches the cluster; nothing is decided by it, and nobody answers.
    """

    write_p50_us: int


class ReplicaRole(enum.IntEnum):
    """What a replica is doing about leadership."""

    LEADS = 1
    FOLLOWS = 2
    ELECTING = 3
    """It asks for promises, or has them and catches up."""
    IN_DOUBT = 4
    """Its journal may lack votes: it asks the others what they hold, and votes for nobody."""


class UnitStatus(Struct, frozen=True):
    """One unit as a replica sees it; `heard_ms` ago it last answered (None: never).

    `sync` is the mode of its folder; None if it never answered.
    """

    unit: UnitId
    incarnation: Incarnation
    address: Address
    heard_ms: int | None
    epoch: Epoch
    restarted: bool
    doubt: bool
    frozen: bool
    local_tail: Offset
    free_bytes: int
    sync: SyncMode | None


class ReplicaStatus(Struct, frozen=True):
    """One replica as the answering one sees it."""

    replica: ReplicaId
    incarnation: Incarnation
    address: Address
    heard_ms: int | None


class RebuildStatus(Struct, frozen=True):
    """A rebuild of `[start, end)` of one chain at a unit; `reached`: all below is copied."""

    unit: UnitId
    start: Offset
    end: Offset
    reached: Offset


@numbered(77, reply=True)
class StatusIs(SequencerMessage, frozen=True):
    """A replica's answer to `GetStatus`; `granting` tells if it is a leader that grants tokens.

    `wanted_chains` and `wanted_replicas`: what full redundancy would be. `drained` are units that
    are not to be used.

    Attributes:
        incarnation: Of the answering replica's folder.
        role: What it is doing about leadership.
        votes: Its promises and votes count.
        leader: Whom it takes for the leader, itself included; heard `leader_heard_ms` ago.
        chosen_until: Every slot up to it is chosen, as far as it has heard.
        snapshot: What its snapshot on disk covers.
        gone: Units that left the layout and have not come back, at most `GONE_SHOWN_MAX`.
    """

    replica: ReplicaId
    incarnation: Incarnation
    role: ReplicaRole
    votes: bool
    granting: bool
    ballot: Ballot
    leader: ReplicaId | None
    leader_heard_ms: int | None
    chosen_until: Slot
    applied: Slot
    snapshot: Slot
    layout: Layout
    pending_epoch: Epoch | None
    tail: Offset | None
    reserved_until: Offset
    closed_until: Offset
    trim_mark: Offset
    lost: tuple[Range, ...]
    units: tuple[UnitStatus, ...]
    gone: tuple[UnitId, ...]
    replicas: tuple[ReplicaStatus, ...]
    wanted_chains: int
    wanted_replicas: int
    rebuilds: tuple[RebuildStatus, ...]
    goals: tuple[GoalRecord, ...]
    drained: tuple[UnitId, ...]


@numbered(78, Role.READER)
class GetHoles(SequencerMessage, frozen=True):
    """Tool to leader: which offsets may not be whole, and when they were granted."""


class TailSample(Struct, frozen=True):
    """`ago_ms` ago the tail was `tail`: what lies below was granted before, the rest after."""

    tail: Offset
    ago_ms: int


@numbered(79, reply=True)
class HolesAre(SequencerMessage, frozen=True):
    """Leader to tool: only offsets in `[closed_until, tail)` can be holes or half-written.

    `samples` ascend in tail and in time. What lies below the first was granted before this
    leader can tell.
    """

    epoch: Epoch
    closed_until: Offset
    tail: Offset
    samples: tuple[TailSample, ...]


@numbered(84, Role.READER)
class GetHistory(SequencerMessage, frozen=True):
    """Tool to any replica: the layouts that were active before."""


@numbered(85, reply=True)
class HistoryIs(SequencerMessage, frozen=True):
    """Replica's answer: activated layouts, ascending, the active one last. Old ones are left out.

    Empty before the first activation.
    """

    layouts: tuple[Layout, ...]


@numbered(90, Role.READER)
class GetTimes(SequencerMessage, frozen=True):
    """Tool to any replica: when epochs became active."""


class EpochTime(Struct, frozen=True):
    """The epoch became active `ago_ms` ago."""

    epoch: Epoch
    ago_ms: int


@numbered(91, reply=True)
class TimesAre(SequencerMessage, frozen=True):
    """Replica's answer: the newest epochs that became active while it ran, ascending."""

    epochs: tuple[EpochTime, ...]


@numbered(128, Role.READER)
class GetReasons(SequencerMessage, frozen=True):
    """Tool to any replica: why epochs were made."""


class EpochReason(Struct, frozen=True):
    """Why an epoch was made, in words."""

    epoch: Epoch
    text: str


@numbered(129, reply=True)
class ReasonsAre(SequencerMessage, frozen=True):
    """Replica's answer: the newest epochs that it made itself while it ran, ascending."""

    reasons: tuple[EpochReason, ...]


@numbered(80, Role.ADMIN)
class SetGoal(SequencerMessage, frozen=True):
    """Tool to leader: state a goal; `dry_run`: only tell what would be done; `undo`: lift it."""

    goal: Goal
    dry_run: bool
    undo: bool


@numbered(81, reply=True)
class GoalIs(SequencerMessage, frozen=True):
    """Leader's answer to `SetGoal`.

    Not `accepted`: nothing was done, for `reason`. `steps` say, in words, what will be done, or
    would be. `record` is the goal as it stands, perhaps one stated before that wants the same;
    None if it was not stated.
    """

    accepted: bool
    reason: str
    steps: tuple[str, ...]
    record: GoalRecord | None
