"""Requests from clients, storage units and tools to the sequencer, and their replies."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.cluster.goals import Goal, GoalRecord, unwrap_from_status
from corfu.cluster.layout import Layout, Replica, Unit
from corfu.keys import Role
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
    """Base class of the requests to the sequencer and their replies."""


@numbered(64, Role.WRITER)
class GetToken(SequencerMessage, frozen=True):
    """Client to leader: request `count` tokens in `epoch`, for entries that are ready to send.

    `oldest` is the lowest request sequence that the client still waits for, so the leader may
    discard older replies. The other fields cover the time since the client's last request: its p99
    write latency, and how many of the tokens that it used ended as junk.
    """

    epoch: Epoch
    count: int
    oldest: int
    write_p99_us: int
    tokens_lost: int
    tokens_used: int


@numbered(65, reply=True)
class Grant(SequencerMessage, frozen=True):
    """Leader to client: the offsets `[offset, offset + count)`, granted once, for `epoch` only."""

    epoch: Epoch
    offset: Offset
    count: int
    window_end: Offset
    write_p99_us: int
    lost_permille: int


@numbered(66, Role.READER)
class GetTail(SequencerMessage, frozen=True):
    """Client to leader: return the tail. If `linearizable`, confirm it in a new quorum round."""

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


@numbered(474, Role.READER)
class GetTailHistory(SequencerMessage, frozen=True):
    """Client to leader: return a confirmed tail, and where the tail was at earlier times."""


@numbered(475, reply=True)
class TailHistoryIs(TailIs, frozen=True):
    """Leader to client: a `TailIs` with past tails, each with its age in microseconds.

    No append that began after the time of a sample has an offset below that sample's tail.
    """

    samples: tuple[tuple[Offset, int], ...]


@numbered(68, Role.READER)
class GetLayout(SequencerMessage, frozen=True):
    """To any replica: return the newest activated layout, if newer than `newer_than` (0: any)."""

    newer_than: Epoch


@numbered(69, reply=True)
class LayoutIs(SequencerMessage, frozen=True):
    """Reply to `GetLayout`. `layout` is None if the replica has no newer one.

    `leader` is the address of the presumed leader, if any. `lost` lists the offsets that were
    declared lost individually. An empty chain in the layout means the same for all its offsets in
    that segment.
    """

    epoch: Epoch
    layout: Layout | None
    leader: Address | None
    trim_mark: Offset
    closed_until: Offset
    lost: tuple[Range, ...]


@numbered(510, reply=True)
class LayoutWithheld(LayoutIs, frozen=True):
    """A `LayoutIs` of a cluster whose units may serve erased records, after a restore or recovery.

    Only servers and repairs may use it. A client of release 0.6 cannot decode it, and so waits too.
    """


@numbered(70, reply=True)
class NotLeader(SequencerMessage, frozen=True):
    """Replica to client: retry at `leader`. None means unknown, as during an election."""

    epoch: Epoch
    leader: Address | None


class Rejection(enum.IntEnum):
    """The reason for a `Rejected`. A rejected request had no effect."""

    WRONG_EPOCH = 1
    """The request's epoch is not the active one. The client must fetch the layout."""
    TOO_OLD = 2
    """The request is older than the replies retained for this client, so is not granted again."""
    NO_CHAINS = 3
    """No chain has enough units. Appends are rejected until units return or are added."""
    BUSY = 4
    """The window is used up, and Paxos has not chosen the next one yet. Retry later."""
    MALFORMED = 5
    UNKNOWN_UNIT = 6
    FOREIGN = 7
    """The sender belongs to another cluster, or has an unexpected incarnation."""


@numbered(71, reply=True)
class Rejected(SequencerMessage, frozen=True):
    """Reply: the request was rejected for `reason`, and had no effect."""

    epoch: Epoch
    reason: Rejection
    detail: str


@numbered(72, Role.SERVER)
class Register(SequencerMessage, frozen=True):
    """Unit to any replica, at startup: the unit's identity and address."""

    unit: Unit


@numbered(73, reply=True)
class Registered(SequencerMessage, frozen=True):
    """Reply to `Register`.

    Attributes:
        member: The active layout lists exactly this unit.
        address_differs: The layout lists the unit at another address.
        left: This incarnation was in an earlier layout, and is not in the active one.
        bound: If `left`, the offset below which its records are still valid, or None if none are.
        replicas: The addresses of the current replicas, so that the unit finds them even after
            those that it was started with have been replaced.
    """

    epoch: Epoch
    member: bool
    address_differs: bool
    left: bool
    bound: Offset | None
    replicas: tuple[Address, ...]


@numbered(92, Role.SERVER)
class Moved(SequencerMessage, frozen=True):
    """Replica to the other replicas: announce this replica's new address."""

    member: Replica


class TrimOption(enum.IntEnum):
    """An option of `Trim`. A replica before release 0.5 drops such a request."""

    FORCE = 1
    """Delete the rows of tables too."""


@numbered(74, Role.ADMIN)
class Trim(SequencerMessage, frozen=True):
    """Client to leader: raise the trim mark to `mark`, as far as closed_until can follow.

    With `count_freed`, the leader delays its reply until the units have freed what they can, or for
    a few seconds at most.
    """

    mark: Offset
    count_freed: bool
    options: tuple[TrimOption, ...] = ()

    @property
    def is_forced(self) -> bool:
        """Whether the trim ignores the list of holds."""
        return TrimOption.FORCE in self.options


@numbered(75, reply=True)
class TrimReached(SequencerMessage, frozen=True):
    """Reply to `Trim`: every unit of the active layout has stored this trim mark durably.

    Attributes:
        mark: The log start. If it is below the requested mark, only held records lie between.
        mark_before: The trim mark when the leader received the request.
        freed_files: The number of journal files that the units have freed since then.
        freed_bytes: The total size of those files.
        units: The number of units that these counts cover.
        at_least: The counts are lower bounds. Always True without `count_freed`.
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
    """Tool to leader: transfer leadership to the replica `to`."""

    to: ReplicaId


@numbered(83, reply=True)
class Transferring(SequencerMessage, frozen=True):
    """Reply to `Transfer`: `to` was asked to start an election. The status shows the result."""

    epoch: Epoch
    to: ReplicaId


@numbered(86, Role.ADMIN)
class GetState(SequencerMessage, frozen=True):
    """Tool to any replica: return its applied state, to format the folder of a new replica."""


@numbered(87, reply=True)
class StateIs(SequencerMessage, frozen=True):
    """Reply to `GetState`: the cluster id, and the state as of `slot` in snapshot encoding.

    Once the directory is open, `state` is b"", and both state and directory are fetched with
    `GetImage`.
    """

    cluster: ClusterId
    slot: Slot
    state: bytes


@numbered(76, Role.READER)
class GetStatus(SequencerMessage, frozen=True):
    """Tool to any replica: return its view of the cluster."""


@numbered(88, Role.READER)
class GetServer(SequencerMessage, frozen=True):
    """Tool to any replica or unit: report whether it uses the fast path."""


@numbered(89, reply=True)
class ServerIs(SequencerMessage, frozen=True):
    """Reply to `GetServer`. `compiled` is True if the server uses the fast path."""

    compiled: bool


@numbered(93, Role.READER)
class GetSpace(SequencerMessage, frozen=True):
    """Tool to any replica or unit: report whether it can create a new journal file."""


@numbered(94, reply=True)
class SpaceIs(SequencerMessage, frozen=True):
    """Reply to `GetSpace`. `refused` is why no journal file can be created, or "" if one can."""

    refused: str


@numbered(95, Role.WRITER)
class ReportLatency(SequencerMessage, frozen=True):
    """Client to leader, every few seconds while it appends: its recent median write latency.

    This is used only for monitoring, and has no reply.
    """

    write_p50_us: int


class ReplicaRole(enum.IntEnum):
    """A replica's current role in leader election."""

    LEADS = 1
    FOLLOWS = 2
    ELECTING = 3
    """The replica is collecting promises, or has them and is catching up."""
    IN_DOUBT = 4
    """The replica's journal may have lost votes. It queries the others, and does not vote."""


class UnitStatus(Struct, frozen=True):
    """A storage unit as one replica sees it.

    `heard_ms` is the time since its last reply, and `sync` is the sync mode of its folder. Both are
    None if it has never replied.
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
    """A replica as the reporting replica sees it."""

    replica: ReplicaId
    incarnation: Incarnation
    address: Address
    heard_ms: int | None


class RebuildStatus(Struct, frozen=True):
    """Progress of a unit's rebuild of one chain in `[start, end)`: copied up to `reached`."""

    unit: UnitId
    start: Offset
    end: Offset
    reached: Offset


@numbered(77, reply=True)
class StatusIs(SequencerMessage, frozen=True):
    """Reply to `GetStatus`: one replica's view of the cluster.

    Attributes:
        incarnation: The incarnation of the replica's folder.
        role: Its role in leader election.
        votes: True if its promises and votes count.
        granting: True if it is a leader that grants tokens.
        leader: The presumed leader, possibly itself, last heard from `leader_heard_ms` ago.
        chosen_until: All Paxos slots up to this one are known to be chosen.
        snapshot: The last slot that its snapshot on disk covers.
        gone: Units that left the layout, and have neither returned nor been declared wiped. There
            are at most `GONE_SHOWN_MAX`.
        wanted_chains: The number of chains at full redundancy.
        wanted_replicas: The number of units per chain at full redundancy.
        goals: The goals as they are sent. Read `goal_records` instead.
        drained: Units that must not be used.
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

    @property
    def goal_records(self) -> tuple[GoalRecord, ...]:
        """The active goals and those that ended most recently, of all kinds."""
        return tuple(map(unwrap_from_status, self.goals))


@numbered(78, Role.READER)
class GetHoles(SequencerMessage, frozen=True):
    """Tool to leader: report which offsets may be holes, and when they were granted."""


class TailSample(Struct, frozen=True):
    """The tail as it was `ago_ms` ago. Lower offsets were granted before that, the rest after."""

    tail: Offset
    ago_ms: int


@numbered(79, reply=True)
class HolesAre(SequencerMessage, frozen=True):
    """Reply to `GetHoles`: only offsets in `[closed_until, tail)` can be holes or half-written.

    `samples` are in ascending order of tail and time. This leader does not know when the offsets
    below the first sample were granted.
    """

    epoch: Epoch
    closed_until: Offset
    tail: Offset
    samples: tuple[TailSample, ...]


@numbered(84, Role.READER)
class GetHistory(SequencerMessage, frozen=True):
    """Tool to any replica: return the history of activated layouts."""


@numbered(85, reply=True)
class HistoryIs(SequencerMessage, frozen=True):
    """Reply to `GetHistory`: the recent activated layouts, ending with the active one.

    The list is empty before the first activation.
    """

    layouts: tuple[Layout, ...]


@numbered(90, Role.READER)
class GetTimes(SequencerMessage, frozen=True):
    """Tool to any replica: report when epochs became active."""


class EpochTime(Struct, frozen=True):
    """The epoch became active `ago_ms` ago."""

    epoch: Epoch
    ago_ms: int


@numbered(91, reply=True)
class TimesAre(SequencerMessage, frozen=True):
    """Reply to `GetTimes`: the latest epochs activated while this replica ran, oldest first."""

    epochs: tuple[EpochTime, ...]


@numbered(128, Role.READER)
class GetReasons(SequencerMessage, frozen=True):
    """Tool to any replica: report why epochs were created."""


class EpochReason(Struct, frozen=True):
    """A description of why an epoch was created."""

    epoch: Epoch
    text: str


@numbered(129, reply=True)
class ReasonsAre(SequencerMessage, frozen=True):
    """Reply to `GetReasons`: the latest epochs that this process created, oldest first."""

    reasons: tuple[EpochReason, ...]


@numbered(80, Role.ADMIN)
class SetGoal(SequencerMessage, frozen=True):
    """Tool to leader: set a goal, or cancel it with `undo`. `dry_run` only reports the plan."""

    goal: Goal
    dry_run: bool
    undo: bool


@numbered(81, reply=True)
class GoalIs(SequencerMessage, frozen=True):
    """Reply to `SetGoal`.

    If not `accepted`, nothing was done, and `reason` explains why. `steps` describes the plan.
    `record` is the goal's current state, which may belong to an equivalent earlier goal, or None if
    no goal was set.
    """

    accepted: bool
    reason: str
    steps: tuple[str, ...]
    record: GoalRecord | None
