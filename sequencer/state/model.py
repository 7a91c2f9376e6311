"""The replicated state, its commands, their encodings, and the bootstrap of a new cluster.

These are immutable values; `machine.py` applies the commands.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, ClassVar, cast

import xxhash
from msgspec import Struct
from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.goals import Goal, GoalRecord
from corfu.cluster.layout import Layout, Leader, Replica, Segment, Unit, problems
from corfu.errors import UsageError, WireError
from corfu.formats import schema
from corfu.messages import ChainLoss, ServiceKind
from corfu.types import (
    NO_BALLOT,
    NO_INCARNATION,
    Address,
    Ballot,
    ClusterId,
    Epoch,
    GoalId,
    Incarnation,
    Offset,
    Range,
    ReplicaId,
    Slot,
    SyncMode,
    UnitId,
)

from .archive import (
    AbandonFile,
    CommitCut,
    ConfigureArchive,
    OpenArchive,
    RaiseLogStart,
    ReplaceManifest,
    RequestRun,
)
from .archive_move import FinishArchiveMove, StartArchiveMove
from .archive_placement import AcceptCopies, ReplacePlacement
from .changes import RecordChange
from .credentials import ChangeKeys
from .deleted_streams import PurgeStreams, RenameDeleted
from .directory import (
    CreateStreams,
    Directory,
    DirectoryCommand,
    OpenDirectory,
    OpenFeature,
    OpenKeys,
)
from .dropped_tables import OpenDrops, RemoveTable
from .erasures import AddErasures, AddErasuresAt, FinishErasures, RecordPurge
from .gateways import ChangeCell, ChangeShapes, CreateMurmur2Streams, OpenGateways
from .groups import (
    ChangeInputs,
    ChangeRanges,
    CreateGroup,
    DeleteGroup,
    ExtendLetterHold,
    ResetRanges,
    SetGroupKey,
    SwitchMapping,
)
from .guarded import AddGuarded, OpenGuarded
from .history_bounds import CreateStreamsAt, RecordHistoryGap
from .holds import ChangeMirrorHold, ChangeSubscriptionHolds, RemoveHold
from .idle_archive import ActivateArchive, ConfigureIdleArchive, OpenIdleArchive, OpenNewCluster
from .mirror_copies import ChangeCopies
from .mixed_writers import RecordPlainWriters
from .policies import (
    AddGatewayStream,
    ChangeGatewayStream,
    ChangeStarts,
    ChangeStream,
    ChangeTopicPolicies,
    OpenTablePolicies,
)
from .removal import DeleteStreams, KeepStreams, OpenRemoval, StartRemoval
from .retention import ChangeRetention, RecordTailSample
from .server_ids import ReserveIds
from .services import ExpectService, ForgetService, ServiceId
from .table_trim import TrimStreams
from .tenants import ChangeKeyRights, ChangeMark, OpenTenants
from .wiped_servers import ForgetServers

HISTORY_MAX = 64
"""Maximum number of past layouts that are kept."""

HISTORY_BYTES_MAX = 128 << 10
"""Maximum encoded size of the past layouts, so that a state or a history fits one message."""


class Intent(Struct, frozen=True):
    """A layout that Paxos has chosen but that is not yet activated. Only replicas see it."""

    layout: Layout
    abandoned: tuple[UnitId, ...]
    conflicted: tuple[UnitId, ...]


class SealedFor(Struct, frozen=True):
    """The last epoch for which an ActivateLayout recorded this unit as sealed."""

    unit: UnitId
    incarnation: Incarnation
    epoch: Epoch


class LeftUnit(Struct, frozen=True):
    """A unit that has left the layout. Its records below `bound` are valid; with None, none are."""

    unit: UnitId
    incarnation: Incarnation
    bound: Offset | None


class Rebuilt(Struct, frozen=True):
    """Record that a unit holds all entries in `[start, end)` of chain `chain` of `chains`."""

    unit: UnitId
    incarnation: Incarnation
    start: Offset
    end: Offset
    chains: int
    chain: int

    def contains(self, offset: Offset, /) -> bool:
        """Return True if an offset is in this range, and belongs to its chain."""
        return self.start <= offset < self.end and offset % self.chains == self.chain


class ClosedFor(Struct, frozen=True):
    """Every offset below `until` is decided in each chain that has a unit with this id."""

    unit: UnitId
    until: Offset


class ReplicaState(Struct, frozen=True):
    """The state that all replicas agree on, apart from the directory.

    Attributes:
        cluster: The cluster id.
        formatted: Digest of the state at slot 0, computed with this field set to 0.
        replicas: The current membership.
        removed: The most recently removed replicas, which can never return. A forced recovery
            adds the `vacancies`.
        registered: Units that have registered but were never in an activated layout.
        active: The active layout. At epoch 0 it is the bootstrap layout, which is the base of the
            first epoch and is never served.
        intent: The pending layout, if any.
        last_epoch: The highest epoch number assigned, including intents.
        reserved_until: No token at or above this offset was ever granted.
        closed_until: Every offset below this one is decided on its whole chain.
        trim_mark: The units drop all offsets below this one; at most closed_until.
        lost: The offset ranges declared lost: ascending, disjoint, at or above the trim mark.
        sealed_for: The last sealed epoch of each unit of the active layout that was ever sealed.
        left: Units that were in an activated layout and no longer are.
        rebuilt: The progress of rebuilds, for chains that the unit has not yet joined.
        wanted_chains: The desired number of chains in the open segment.
        wanted_replicas: The desired number of units per chain.
        history: The most recent earlier layouts, in ascending order.
        goals: The operators' active goals, and those that ended most recently.
        drained: Units that must not be used, in any incarnation. A unit that has left returns
            automatically as a new incarnation, and must not be picked again.
        closed_for: The units whose chains are closed beyond closed_until, while another is down.
    """

    omits_empty_last_field: ClassVar[bool] = True

    cluster: ClusterId
    formatted: int
    replicas: tuple[Replica, ...]
    removed: tuple[Replica, ...]
    registered: tuple[Unit, ...]
    active: Layout
    intent: Intent | None
    last_epoch: Epoch
    reserved_until: Offset
    closed_until: Offset
    trim_mark: Offset
    lost: tuple[Range, ...]
    sealed_for: tuple[SealedFor, ...]
    left: tuple[LeftUnit, ...]
    rebuilt: tuple[Rebuilt, ...]
    wanted_chains: int
    wanted_replicas: int
    history: tuple[Layout, ...]
    goals: tuple[GoalRecord, ...]
    drained: tuple[UnitId, ...]
    closed_for: tuple[ClosedFor, ...] = ()

    def closed_until_of(self, *units: UnitId) -> Offset:
        """Return the offset below which all chains of a unit, or the chain of `units`, are closed.

        A unit joins a chain only for closed offsets or from T on, so the result stays true.
        """
        own = (each.until for each in self.closed_for if each.unit in units)
        return max(own, default=self.closed_until)

    def digest(self) -> int:
        """Return the xxh3_64 hash of the canonical encoding. Equal states have equal digests."""
        return xxhash.xxh3_64_intdigest(schema.pack(self))

    @property
    def activated(self) -> Layout | None:
        """The newest activated layout; None before the first activation.

        This is never the intent or the layout of epoch 0, since no unit was sealed for those.
        """
        return self.active if self.active.epoch else None

    @property
    def vacancies(self) -> tuple[Replica, ...]:
        """The places of replicas that a forced recovery has removed, until they are replaced."""
        return tuple(each for each in self.removed if each.incarnation == NO_INCARNATION)

    def replica(self, id_: ReplicaId) -> Replica:
        """Return the replica with this id. Raises KeyError if there is none."""
        for member in self.replicas:
            if member.id == id_:
                return member
        raise KeyError(id_)

    def listed(self, unit: Unit) -> Unit | None:
        """Return the active layout's entry for this unit and incarnation; None if absent."""
        for known in self.active.units:
            if (known.id, known.incarnation) == (unit.id, unit.incarnation):
                return known
        return None

    def sealed_epoch(self, unit: UnitId, incarnation: Incarnation) -> Epoch:
        """Return the epoch for which a unit of the active layout was last sealed; 0 if never."""
        for sealed in self.sealed_for:
            if (sealed.unit, sealed.incarnation) == (unit, incarnation):
                return sealed.epoch
        return Epoch(0)

    def left_unit(self, unit: UnitId, incarnation: Incarnation) -> LeftUnit | None:
        """Return the record of a unit that has left; None if this incarnation has not."""
        for gone in self.left:
            if (gone.unit, gone.incarnation) == (unit, incarnation):
                return gone
        return None


class ApplyResult(Struct, frozen=True):
    """The result of applying a command. A rejected command changes nothing."""

    accepted: bool
    reason: str = ""


ACCEPTED = ApplyResult(accepted=True)


def first_state(active: Layout) -> ReplicaState:
    """Return the state at slot 0, given the bootstrap layout of epoch 0."""
    state = ReplicaState(
        cluster=active.cluster,
        formatted=0,
        replicas=active.replicas,
        removed=(),
        registered=(),
        active=active,
        intent=None,
        last_epoch=Epoch(0),
        reserved_until=Offset(0),
        closed_until=Offset(0),
        trim_mark=Offset(0),
        lost=(),
        sealed_for=(),
        left=(),
        rebuilt=(),
        wanted_chains=len(active.open_segment.chains),
        wanted_replicas=max(map(len, active.open_segment.chains), default=0),
        history=(),
        goals=(),
        drained=(),
    )
    return replace(state, formatted=state.digest())


RESTORED_SLOT = Slot(1)
"""The slot of a state that is restored from a backup.

It is not 0, so that a replica that is formatted later, without the backup, fetches the state.
"""


def is_restored_state(slot: Slot, state: ReplicaState, directory: Directory) -> bool:
    """Return True for a state from a backup, as it was formatted. Nobody has voted for its slot.

    In any other cluster, that slot holds the first leader's no-op, which leaves the state empty.
    """
    return slot == RESTORED_SLOT and (state.reserved_until > 0 or directory.is_open)


def past_layouts(state: ReplicaState) -> tuple[Layout, ...]:
    """Return the history with the active layout added, dropping the oldest beyond the limits."""
    # The layout of epoch 0 was never activated.
    known = (*state.history, *((state.active,) if state.active.epoch else ()))
    kept: list[Layout] = []
    size = 0
    for layout in reversed(known[-HISTORY_MAX:]):
        size += len(schema.pack(layout))
        if size > HISTORY_BYTES_MAX:
            break
        kept.append(layout)
    return tuple(reversed(kept))


def rejected(state: ReplicaState, reason: str) -> tuple[ReplicaState, ApplyResult]:
    """Return the unchanged state, and a rejection with this reason."""
    return state, ApplyResult(accepted=False, reason=reason)


# Commands of the replicated state machine, one per Paxos slot.
#
# Every command is absolute or a compare-and-set, so applying one twice is harmless, and only its
# applied result counts. The numbers in `KINDS` are stored on disk and must never change.


class Noop(Struct, frozen=True):
    """Command that does nothing. It fills a gap in the Paxos log, or opens a leader's term."""


class ReserveOffsets(Struct, frozen=True):
    """Command that lets the active epoch's leader grant the offsets below `until`."""

    epoch: Epoch
    ballot: Ballot
    until: Offset


class ProposeLayout(Struct, frozen=True):
    """Command that records the intent to create an epoch, whose number and T the state assigns.

    Attributes:
        based_on: The active epoch from which the layout was computed.
        last_epoch: The highest epoch number assigned at that time, including intents.
        leader: The proposer, which will grant tokens in the epoch.
        units: The units of the new layout.
        chains_below: The new chains of each segment of the active layout, in order, for the offsets
            below T. Each segment keeps its number of chains, except that a trimmed one may take
            those of the next segment once `ClusterFeature.RELEASE_0_5` is enabled.
        open_chains: The chains from T on; empty if appends must be refused.
        abandoned: Units whose disks an operator has declared gone. A chain of only such units may
            become empty, and all its offsets are then LOST.
        conflicted: Units dropped after a Conflict, whose data must never be used.
    """

    based_on: Epoch
    last_epoch: Epoch
    leader: Leader
    units: tuple[Unit, ...]
    chains_below: tuple[tuple[tuple[UnitId, ...], ...], ...]
    open_chains: tuple[tuple[UnitId, ...], ...]
    abandoned: tuple[UnitId, ...]
    conflicted: tuple[UnitId, ...]


class ProposeWithCopies(ProposeLayout, frozen=True):
    """A `ProposeLayout` that also appends units to the chains of closed ranges that they hold.

    A copy may cover only a part of a segment, and its chain may be one that this command abandons.
    It needs `ClusterFeature.RELEASE_0_5`.
    """

    copies: tuple[Rebuilt, ...]


class ProposeWithSkip(ProposeLayout, frozen=True):
    """A `ProposeLayout` whose T is at least `first_offset`. It skips the offsets up to there.

    It also raises the fence of new groups to match, and needs `ClusterFeature.RELEASE_0_7`.
    """

    first_offset: Offset


class SealedUnit(Struct, frozen=True):
    """A unit that acknowledged the seal of an epoch."""

    unit: UnitId
    incarnation: Incarnation


class ActivateLayout(Struct, frozen=True):
    """Command that makes the pending intent of `epoch` the active layout.

    It also reserves the first window, `[T, window_until)`, which is empty if there is no open
    chain.
    """

    epoch: Epoch
    sealed: tuple[SealedUnit, ...]
    window_until: Offset


class ActivateLiveChains(ActivateLayout, frozen=True):
    """An `ActivateLayout` that may leave whole chains of closed segments unsealed.

    It needs `ClusterFeature.RELEASE_0_5`. The proposer must follow rule `unsealed-gets-no-tokens`.
    """


class ActivateWithBounds(ActivateLiveChains, frozen=True):
    """An activation that gives units which leave the layout a bound above their closed offsets.

    It needs `ClusterFeature.RELEASE_0_6`. The proposer must follow rule `bound-covers-held`.
    """

    bounds: tuple[tuple[UnitId, Offset], ...]


class CloseUntil(Struct, frozen=True):
    """Command recording that all offsets below `until` are decided on their chains in `epoch`."""

    epoch: Epoch
    until: Offset


class CloseLiveChains(CloseUntil, frozen=True):
    """A `CloseUntil` for only those chains that `epoch` has sealed.

    It needs `ClusterFeature.RELEASE_0_6`.
    """


class RaiseTrimMark(Struct, frozen=True):
    """Command that raises the trim mark to `mark`, but at most to closed_until."""

    mark: Offset


class RegisterUnit(Struct, frozen=True):
    """Command that registers a unit for use in later layouts, or records its new address."""

    unit: Unit


class DeclareLost(Struct, frozen=True):
    """Command recording that no unit, in the active epoch, has an intact copy of `ranges`."""

    epoch: Epoch
    ranges: tuple[Range, ...]


class RecordRebuilt(Struct, frozen=True):
    """Command recording that a unit holds, and has verified, a chain's entries in `[start, end)`.

    The chain has the index `chain` among the `chains` chains of a closed segment. Adjacent ranges
    are merged, so the record also gives the next leader the progress of a rebuild.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    start: Offset
    end: Offset
    chains: int
    chain: int


class AddGoal(Struct, frozen=True):
    """Command that submits a goal. It changes nothing if the goal's id is already known."""

    goal: Goal


class EndGoal(Struct, frozen=True):
    """Command that marks a reached goal as `done`, or else cancels it and undoes its effects."""

    id: GoalId
    done: bool
    detail: str


class LowerCopies(Struct, frozen=True):
    """Command that lets the SET_COPIES goal `id` release units, since their chains are intact."""

    id: GoalId


class ReplaceReplica(Struct, frozen=True):
    """Command that replaces the replica (`old`, `incarnation`) with `new`, from the next slot."""

    old: ReplicaId
    incarnation: Incarnation
    new: Replica


class AddReplica(Struct, frozen=True):
    """Command that admits `new`, from the next slot. It needs `ClusterFeature.RELEASE_0_5`."""

    new: Replica


class RemoveReplica(Struct, frozen=True):
    """Command that removes a replica or a vacancy. It needs `ClusterFeature.RELEASE_0_5`."""

    old: ReplicaId
    incarnation: Incarnation


class MoveReplica(Struct, frozen=True):
    """Command that changes the address of the replica (`replica`, `incarnation`)."""

    replica: ReplicaId
    incarnation: Incarnation
    address: Address


class LoseOffsets(Struct, frozen=True):
    """Command for `DeclareLoss`; see `chain_loss.py`."""

    loss: ChainLoss


class OpenChains(OpenFeature, frozen=True):
    """Command that enables `ClusterFeature.RELEASE_0_5`."""

    feature = ClusterFeature.RELEASE_0_5


class OpenRelease06(OpenFeature, frozen=True):
    """Command that enables `ClusterFeature.RELEASE_0_6`."""

    feature = ClusterFeature.RELEASE_0_6


class OpenRelease07(OpenFeature, frozen=True):
    """Command that enables `ClusterFeature.RELEASE_0_7`."""

    feature = ClusterFeature.RELEASE_0_7


StateCommand = (
    Noop
    | ReserveOffsets
    | ProposeLayout
    | ActivateLayout
    | CloseUntil
    | RaiseTrimMark
    | RegisterUnit
    | DeclareLost
    | RecordRebuilt
    | AddGoal
    | EndGoal
    | LowerCopies
    | ReplaceReplica
    | AddReplica
    | RemoveReplica
    | MoveReplica
)
Command = StateCommand | LoseOffsets | DirectoryCommand

KINDS: dict[int, type[Command]] = {
    0: Noop,
    1: ReserveOffsets,
    2: ProposeLayout,
    3: ActivateLayout,
    4: CloseUntil,
    5: RaiseTrimMark,
    6: RegisterUnit,
    7: DeclareLost,
    8: RecordRebuilt,
    9: AddGoal,
    10: EndGoal,
    11: ReplaceReplica,
    12: MoveReplica,
    13: OpenDirectory,
    14: CreateStreams,
    15: RecordTailSample,
    16: ChangeRetention,
    20: CreateGroup,
    21: ChangeRanges,
    22: ResetRanges,
    23: DeleteGroup,
    24: OpenKeys,
    25: ChangeKeys,
    26: OpenGateways,
    27: ChangeShapes,
    28: ChangeCell,
    32: OpenRemoval,
    33: DeleteStreams,
    34: KeepStreams,
    35: SwitchMapping,
    36: StartRemoval,
    40: OpenArchive,
    41: ConfigureArchive,
    42: RaiseLogStart,
    43: ReplaceManifest,
    44: RequestRun,
    45: AbandonFile,
    46: ChangeStream,
    47: ChangeTopicPolicies,
    48: ChangeStarts,
    49: OpenGuarded,
    50: AddGuarded,
    56: OpenTenants,
    57: ChangeKeyRights,
    58: ChangeMark,
    60: CommitCut,
    61: AddGatewayStream,
    62: ChangeGatewayStream,
    63: OpenTablePolicies,
    64: OpenDrops,
    65: RemoveTable,
    66: OpenChains,
    67: ActivateLiveChains,
    70: ProposeWithCopies,
    74: AddReplica,
    75: RemoveReplica,
    76: LowerCopies,
    78: PurgeStreams,
    80: OpenIdleArchive,
    81: ConfigureIdleArchive,
    82: ActivateArchive,
    86: ReplacePlacement,
    89: TrimStreams,
    90: LoseOffsets,
    92: AddErasures,
    93: FinishErasures,
    94: ChangeInputs,
    95: ExtendLetterHold,
    100: RecordPlainWriters,
    101: RecordHistoryGap,
    102: OpenRelease06,
    103: OpenNewCluster,
    104: CloseLiveChains,
    105: AcceptCopies,
    106: ForgetServers,
    107: StartArchiveMove,
    108: FinishArchiveMove,
    109: ReserveIds,
    110: ActivateWithBounds,
    111: CreateStreamsAt,
    112: OpenRelease07,
    113: ProposeWithSkip,
    114: ChangeCopies,
    117: SetGroupKey,
    120: RenameDeleted,
    123: ChangeMirrorHold,
    124: ChangeSubscriptionHolds,
    125: RemoveHold,
    126: AddErasuresAt,
    127: RecordPurge,
    132: RecordChange,
    137: ExpectService,
    138: ForgetService,
    167: CreateMurmur2Streams,
}
KIND_OF: dict[type[Command], int] = {command: number for number, command in KINDS.items()}

_OF_MEMBERS = frozenset(
    KIND_OF[each] for each in (AddReplica, RemoveReplica, ReplaceReplica, MoveReplica)
)
_OPENINGS = frozenset(number for number, kind in KINDS.items() if issubclass(kind, OpenDirectory))


def enabling_command(feature: ClusterFeature) -> OpenDirectory:
    """Return the command that enables a feature."""
    kind = KINDS[feature.command]
    assert issubclass(kind, OpenDirectory)
    return kind(feature.version)


def encode(command: Command) -> bytes:
    """Return the Paxos value of a command: one byte for its kind, then its canonical CBOR."""
    return bytes((KIND_OF[type(command)],)) + schema.pack(command)


def changes_membership(value: bytes) -> bool:
    """Return True if applying a Paxos value may change the replicas or their addresses."""
    return bool(value) and value[0] in _OF_MEMBERS


def opens_directory(value: bytes) -> bool:
    """Return True if a Paxos value opens a directory version, which old replicas do not know."""
    return bool(value) and value[0] in _OPENINGS


def decode(value: bytes) -> Command:
    """Return the command that a Paxos value encodes.

    Raises:
        WireError: The value is not a command that this version knows.
    """
    kind = KINDS.get(value[0]) if value else None
    if kind is None:
        raise WireError(f"no command of kind {value[:1].hex() or 'nothing'}")
    return schema.unpack(kind, value[1:])


# The image: the state and the directory as of one slot, as stored on disk and sent to replicas.
#
# Once the directory is open, the state is never transferred without it. A replica that installed
# only one of them would continue with other streams than the rest.

_IMAGE_MAGIC, _IMAGE_VERSION = b"CORFUDIR", 1
_IMAGE_HEAD = struct.Struct("<8sHQ")
_IMAGE_BODY = struct.Struct("<QI")


def encode_image(slot: Slot, state: ReplicaState, directory: Directory) -> bytes:
    """Return the image of a slot, state and directory, under one digest."""
    packed = schema.pack(state)
    body = _IMAGE_BODY.pack(slot, len(packed)) + packed + directory.pack()
    return _IMAGE_HEAD.pack(_IMAGE_MAGIC, _IMAGE_VERSION, xxhash.xxh3_64_intdigest(body)) + body


def decode_image(data: bytes) -> tuple[Slot, ReplicaState, Directory]:
    """Return the slot, state and directory of an image. Raises WireError."""
    state_at = _IMAGE_HEAD.size + _IMAGE_BODY.size
    if len(data) < state_at or not data.startswith(_IMAGE_MAGIC):
        raise WireError("byte 0 on: not a directory")
    _, version, digest = _IMAGE_HEAD.unpack_from(data)
    if version != _IMAGE_VERSION:
        raise WireError(f"format version {version}; this program knows {_IMAGE_VERSION}")
    if digest != xxhash.xxh3_64_intdigest(data[_IMAGE_HEAD.size :]):
        raise WireError(f"damaged: bytes {_IMAGE_HEAD.size} to {len(data)} fail their digest")
    slot, state_bytes = _IMAGE_BODY.unpack_from(data, _IMAGE_HEAD.size)
    state = schema.unpack(ReplicaState, data[state_at : state_at + state_bytes])
    return Slot(slot), state, Directory.unpack(data[state_at + state_bytes :])


# The bootstrap of a new cluster, and its JSON form.

REPLICA_COUNTS = (1, 3, 5)


class Bootstrap(Struct, frozen=True):
    """The initial configuration with which all replicas of a new cluster are formatted."""

    cluster: ClusterId
    replicas: tuple[Replica, ...]
    units: tuple[Unit, ...]
    chains: tuple[tuple[UnitId, ...], ...]
    sync: SyncMode
    min_replicas: int
    keys: bool = False
    """Whether the cluster requires keys from its start."""
    is_open: bool = False
    """Whether the operator has chosen to run it without keys, also beyond loopback."""
    services: tuple[ServiceId, ...] = ()
    """The services that it expects from its start."""

    def layout(self) -> Layout:
        """Return the layout of epoch 0, which is the base of the first epoch and never served."""
        return Layout(
            cluster=self.cluster,
            epoch=Epoch(0),
            first_offset=Offset(0),
            leader=Leader(ReplicaId(0), NO_BALLOT),
            replicas=self.replicas,
            units=self.units,
            sync=self.sync,
            min_replicas=self.min_replicas,
            segments=(Segment(Offset(0), None, self.chains),),
        )

    def check_member(self, replica: ReplicaId, incarnation: Incarnation) -> None:
        """Raise UsageError unless the bootstrap is valid and lists the replica."""
        self.check()
        if not any(m.id == replica and m.incarnation == incarnation for m in self.replicas):
            raise UsageError(f"bootstrap: it does not list replica {replica} ({incarnation.hex()})")

    def check(self) -> None:
        """Raise UsageError unless a cluster can start from this bootstrap."""
        ids = [replica.id for replica in self.replicas]
        if len(ids) not in REPLICA_COUNTS or len(set(ids)) != len(ids):
            raise UsageError(f"bootstrap: expected 1, 3 or 5 replicas with distinct ids, not {ids}")
        incarnations = [m.incarnation for m in self.replicas] + [m.incarnation for m in self.units]
        if len(set(incarnations)) != len(incarnations):
            raise UsageError("bootstrap: an incarnation is listed twice")
        if min(ids) < 1:
            raise UsageError(f"bootstrap: replica ids start at 1, not {min(ids)}")
        found = problems(self.layout())
        if found:
            raise UsageError(f"bootstrap: {found[0]}")
        if not self.chains or any(len(chain) < self.min_replicas for chain in self.chains):
            raise UsageError(
                "bootstrap: expected at least one chain, each with a length of at least "
                f"{self.min_replicas} (--min-copies)"
            )


def bootstrap_of(
    *,
    cluster: ClusterId,
    replicas: Iterable[tuple[ReplicaId, Address]],
    units: Iterable[Unit],
    chains: Iterable[tuple[UnitId, ...]],
    sync: SyncMode,
    min_replicas: int,
) -> Bootstrap:
    """Return the bootstrap of a new cluster, which depends only on the arguments.

    It can therefore be generated once, or separately on each machine. The replicas' incarnations
    are derived from all other fields, which include the units' random incarnations, so they differ
    between clusters.
    """
    nameless = Bootstrap(
        cluster=cluster,
        replicas=tuple(Replica(id_, NO_INCARNATION, where) for id_, where in sorted(replicas)),
        units=tuple(sorted(units, key=lambda unit: unit.id)),
        chains=tuple(chains),
        sync=sync,
        min_replicas=min_replicas,
    )
    packed = schema.pack(nameless.layout())

    def incarnation(id_: ReplicaId) -> Incarnation:
        return Incarnation(blake2b(packed, digest_size=16, salt=id_.to_bytes(4, "big")).digest())

    named = tuple(replace(each, incarnation=incarnation(each.id)) for each in nameless.replicas)
    return replace(nameless, replicas=named)


def encode_bootstrap(bootstrap: Bootstrap) -> str:
    """Return the bootstrap as JSON text."""

    def member(one: Replica | Unit) -> dict[str, object]:
        return {
            "id": one.id,
            "incarnation": one.incarnation.hex(),
            "address": [one.address.host, one.address.port],
        }

    services = [[kind.label, name] for kind, name in bootstrap.services]
    return json.dumps(
        {
            "cluster": bootstrap.cluster.hex(),
            "replicas": [member(replica) for replica in bootstrap.replicas],
            "units": [member(unit) for unit in bootstrap.units],
            "chains": [list(chain) for chain in bootstrap.chains],
            "sync": bootstrap.sync.value,
            "min_replicas": bootstrap.min_replicas,
            **({"keys": True} if bootstrap.keys else {}),
            **({"open": True} if bootstrap.is_open else {}),
            **({"services": services} if services else {}),
        },
        indent=2,
    )


def decode_bootstrap(text: str) -> Bootstrap:
    """Parse a bootstrap from JSON text.

    Raises:
        UsageError: The text is not JSON of the expected shape, or no cluster can start from it.
    """
    try:
        parsed = cast("dict[str, Any]", json.loads(text))
        bootstrap = Bootstrap(
            cluster=ClusterId(_hex(parsed["cluster"], 8)),
            replicas=tuple(Replica(ReplicaId(i), n, a) for i, n, a in _members(parsed["replicas"])),
            units=tuple(Unit(UnitId(i), n, a) for i, n, a in _members(parsed["units"])),
            chains=tuple(tuple(UnitId(int(id_)) for id_ in chain) for chain in parsed["chains"]),
            sync=SyncMode(parsed["sync"]),
            min_replicas=int(parsed["min_replicas"]),
            keys=bool(parsed.get("keys")),
            is_open=parsed.get("open") is True,
            services=tuple(
                ServiceId(ServiceKind[str(kind).upper()], str(name))
                for kind, name in parsed.get("services", ())
            ),
        )
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise UsageError(f"bootstrap: not JSON of the expected shape: {error!r:.200}") from error
    bootstrap.check()
    return bootstrap


def _members(parsed: Any) -> list[tuple[int, Incarnation, Address]]:
    found = []
    for one in parsed:
        host, port = one["address"]
        incarnation = Incarnation(_hex(one["incarnation"], 16))
        found.append((int(one["id"]), incarnation, Address(str(host), int(port))))
    return found


def _hex(text: Any, length: int) -> bytes:
    data = bytes.fromhex(text)
    if len(data) != length:
        raise ValueError(f"expected {2 * length} hex digits, not {text!r}")
    return data
