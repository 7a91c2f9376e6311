"""The state that the replicas agree on, from the bootstrap on. Values; `machine` changes them."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, cast

import xxhash
from msgspec import Struct
from msgspec.structs import replace

from corfu import schema
from corfu.errors import UsageError, WireError
from corfu.goals import Goal, GoalRecord
from corfu.layout import Layout, Leader, Replica, Segment, Unit, problems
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

from .credentials import ChangeKeys
from .directory import CreateStreams, Directory, DirectoryCommand, OpenDirectory, OpenKeys
from .gateways import ChangeCell, ChangeShapes, OpenGateways
from .groups import ChangeRanges, CreateGroup, DeleteGroup, ResetRanges
from .retention import ChangeRetention, RecordTailSample

HISTORY_MAX = 64
"""Most past layouts that are kept."""

HISTORY_BYTES_MAX = 128 << 10
"""Most bytes that they take, encoded: a state, and an answer with all of them, fit one message."""


class Intent(Struct, frozen=True):
    """A layout chosen by Paxos and not yet activated: known to nobody but the replicas."""

    layout: Layout
    abandoned: tuple[UnitId, ...]
    conflicted: tuple[UnitId, ...]


class SealedFor(Struct, frozen=True):
    """The epoch for which ActivateLayout last said that this unit was sealed."""

    unit: UnitId
    incarnation: Incarnation
    epoch: Epoch


class LeftUnit(Struct, frozen=True):
    """A unit that left the layout; its records below `bound` count. None: none do."""

    unit: UnitId
    incarnation: Incarnation
    bound: Offset | None


class Rebuilt(Struct, frozen=True):
    """A unit holds all that chain number `chain`, of `chains`, has in `[start, end)`."""

    unit: UnitId
    incarnation: Incarnation
    start: Offset
    end: Offset
    chains: int
    chain: int


class ReplicaState(Struct, frozen=True):
    """All that the replicas agree on.

    Attributes:
        cluster: Whose it is.
        formatted: Digest of the state at slot 0, with this field 0.
        replicas: The members of the group.
        removed: The last replicas that others have replaced; none comes back.
        registered: Units that announced themselves and never stood in an activated layout.
        active: The active layout. At epoch 0 it is what the cluster was formatted with: the base
            of the first epoch, never served.
        intent: The pending layout, if any.
        last_epoch: Highest epoch number given, intents included.
        reserved_until: No token at or above was ever granted.
        closed_until: Every offset below is decided on its whole chain.
        trim_mark: Lowest offset that no prefix trim has reached; at most closed_until.
        lost: Single offsets declared lost, ascending, apart, at or above the trim mark.
        sealed_for: For each unit of the active layout that was ever sealed.
        left: Units that stood in an activated layout and do no more.
        rebuilt: What was rebuilt for chains that their unit does not yet stand in; also how far
            each rebuild has come.
        wanted_chains: How many chains the open segment is to have.
        wanted_replicas: How many units each chain is to have.
        history: The layouts that were active before, ascending, the newest of them; for people.
        goals: What operators asked for: what is under way, and what ended last.
        drained: Units that are not to be used, whatever their incarnation: a unit that left comes
            back by itself as a new one, and must not be taken again.
    """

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

    def digest(self) -> int:
        """Return xxh3_64 of the canonical encoding: equal states, equal digest."""
        return xxhash.xxh3_64_intdigest(schema.pack(self))

    @property
    def activated(self) -> Layout | None:
        """The newest activated layout; None before the first activation.

        Never the intent, and never the layout of epoch 0: no unit was sealed for those.
        """
        return self.active if self.active.epoch else None

    def replica(self, id_: ReplicaId) -> Replica:
        """Return the member of this id; raises KeyError."""
        for member in self.replicas:
            if member.id == id_:
                return member
        raise KeyError(id_)

    def listed(self, unit: Unit) -> Unit | None:
        """Return what the active layout has of exactly this unit; None if it is not there."""
        for known in self.active.units:
            if (known.id, known.incarnation) == (unit.id, unit.incarnation):
                return known
        return None

    def sealed_epoch(self, unit: UnitId, incarnation: Incarnation) -> Epoch:
        """Return the epoch that a unit of the active layout was last sealed for; 0: none."""
        for sealed in self.sealed_for:
            if (sealed.unit, sealed.incarnation) == (unit, incarnation):
                return sealed.epoch
        return Epoch(0)

    def left_unit(self, unit: UnitId, incarnation: Incarnation) -> LeftUnit | None:
        """Return what is kept of a unit that left; None if this incarnation never did."""
        for gone in self.left:
            if (gone.unit, gone.incarnation) == (unit, incarnation):
                return gone
        return None


class ApplyResult(Struct, frozen=True):
    """What applying a command did. A rejected command changed nothing."""

    accepted: bool
    reason: str = ""


ACCEPTED = ApplyResult(accepted=True)


def first_state(active: Layout) -> ReplicaState:
    """Return the state at slot 0: what the group is formatted with, as the layout of epoch 0."""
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


def past_layouts(state: ReplicaState) -> tuple[Layout, ...]:
    """Return the history once the active layout is past, too; the oldest give way."""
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
    """Return the state unchanged, and why."""
    return state, ApplyResult(accepted=False, reason=reason)


# Commands of the replicated state machine: what the replicas agree on, one slot each.
#
# Every command is absolute or a compare-and-set, so applying one twice is harmless; only its
# applied result counts. The numbers in the table are on disk for ever.


class Noop(Struct, frozen=True):
    """Fills a slot that nobody's value may stand in, and opens a leader's term."""


class ReserveOffsets(Struct, frozen=True):
    """Let the active epoch's leader grant offsets below `until`."""

    epoch: Epoch
    ballot: Ballot
    until: Offset


class ProposeLayout(Struct, frozen=True):
    """State the intent to make a new epoch. Epoch number and T are given by the state machine.

    Attributes:
        based_on: The active epoch that it was computed from.
        last_epoch: The highest epoch number given when it was computed, intents included.
        leader: Who proposes it and will grant tokens in it.
        units: The units of the new layout.
        chains_below: The new chains of each segment of the active layout, in order, for the
            offsets below T. As many chains in each as there are.
        open_chains: The chains from T on; () if appends are to be refused.
        abandoned: Units whose disks are gone, by the operator's word. A chain of nothing but
            such units may become empty: all its offsets are LOST.
        conflicted: Units left out after a Conflict: nothing they hold may ever count.
    """

    based_on: Epoch
    last_epoch: Epoch
    leader: Leader
    units: tuple[Unit, ...]
    chains_below: tuple[tuple[tuple[UnitId, ...], ...], ...]
    open_chains: tuple[tuple[UnitId, ...], ...]
    abandoned: tuple[UnitId, ...]
    conflicted: tuple[UnitId, ...]


class SealedUnit(Struct, frozen=True):
    """A unit that answered the seal of an epoch."""

    unit: UnitId
    incarnation: Incarnation


class ActivateLayout(Struct, frozen=True):
    """Make the pending intent of `epoch` the active layout, with its first window.

    `window_until` is the end of `[T, ...)`; T itself, so no window, without an open chain.
    """

    epoch: Epoch
    sealed: tuple[SealedUnit, ...]
    window_until: Offset


class CloseUntil(Struct, frozen=True):
    """Every offset below `until` is decided on its whole chain of the active epoch `epoch`."""

    epoch: Epoch
    until: Offset


class RaiseTrimMark(Struct, frozen=True):
    """Raise the trim mark to `mark`, at most to closed_until."""

    mark: Offset


class RegisterUnit(Struct, frozen=True):
    """Make a unit known, so that a later layout may use it; or note its new address."""

    unit: Unit


class DeclareLost(Struct, frozen=True):
    """No unit of the chain, in the active epoch, has a sound copy of the offsets in `ranges`."""

    epoch: Epoch
    ranges: tuple[Range, ...]


class RecordRebuilt(Struct, frozen=True):
    """The unit holds all that a chain has in `[start, end)`, compared with units of the chain.

    The chain is number `chain` of the `chains` of a closed segment. Ranges that touch are joined:
    so this is also how far a rebuild has come, for the next leader.
    """

    epoch: Epoch
    unit: UnitId
    incarnation: Incarnation
    start: Offset
    end: Offset
    chains: int
    chain: int


class AddGoal(Struct, frozen=True):
    """State a goal. One whose id is known already changes nothing."""

    goal: Goal


class EndGoal(Struct, frozen=True):
    """A goal is `done`, as the state shows; else it is cancelled, and what it changed is undone."""

    id: GoalId
    done: bool
    detail: str


class ReplaceReplica(Struct, frozen=True):
    """Put `new` in the place of the member (`old`, `incarnation`), from the next slot on."""

    old: ReplicaId
    incarnation: Incarnation
    new: Replica


class MoveReplica(Struct, frozen=True):
    """The member (`replica`, `incarnation`) is found at `address` from now on."""

    replica: ReplicaId
    incarnation: Incarnation
    address: Address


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
    | ReplaceReplica
    | MoveReplica
)
Command = StateCommand | DirectoryCommand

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
}
KIND_OF: dict[type[Command], int] = {command: number for number, command in KINDS.items()}

_OF_MEMBERS = frozenset({KIND_OF[ReplaceReplica], KIND_OF[MoveReplica]})
_OPENINGS = frozenset(kind for kind, command in KINDS.items() if issubclass(command, OpenDirectory))


def encode(command: Command) -> bytes:
    """Return the Paxos value of a command: its kind, a byte, then its canonical CBOR."""
    return bytes((KIND_OF[type(command)],)) + schema.pack(command)


def changes_membership(value: bytes) -> bool:
    """Tell whether a Paxos value, once applied, may change who the members are, or where."""
    return bool(value) and value[0] in _OF_MEMBERS


def opens_directory(value: bytes) -> bool:
    """Tell whether a Paxos value is the first one that old replicas do not know."""
    return bool(value) and value[0] in _OPENINGS


def decode(value: bytes) -> Command:
    """Return the command of a Paxos value.

    Raises:
        WireError: The value is no command that this version knows.
    """
    kind = KINDS.get(value[0]) if value else None
    if kind is None:
        raise WireError(f"no command of kind {value[:1].hex() or 'nothing'}")
    return schema.unpack(kind, value[1:])


# The image: state and directory as of one slot, as a file has them and as they are sent.
#
# Once the directory is open the state never travels without it: who took the one without the
# other would go on with other streams than the rest.

_IMAGE_MAGIC, _IMAGE_VERSION = b"CORFUDIR", 1
_IMAGE_HEAD = struct.Struct("<8sHQ")
_IMAGE_BODY = struct.Struct("<QI")


def encode_image(slot: Slot, state: ReplicaState, directory: Directory) -> bytes:
    """Return the image, with one digest over all three."""
    packed = schema.pack(state)
    body = _IMAGE_BODY.pack(slot, len(packed)) + packed + directory.pack()
    return _IMAGE_HEAD.pack(_IMAGE_MAGIC, _IMAGE_VERSION, xxhash.xxh3_64_intdigest(body)) + body


def decode_image(data: bytes) -> tuple[Slot, ReplicaState, Directory]:
    """Return what an image holds; raises WireError."""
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


# The bootstrap: what all replicas of a new cluster are formatted with, and its JSON form.

REPLICA_COUNTS = (1, 3, 5)


class Bootstrap(Struct, frozen=True):
    """What all replicas of a new cluster are formatted with: who takes part, and the chains."""

    cluster: ClusterId
    replicas: tuple[Replica, ...]
    units: tuple[Unit, ...]
    chains: tuple[tuple[UnitId, ...], ...]
    sync: SyncMode
    min_replicas: int
    keys: bool = False
    """Whether the cluster requires keys from its start."""

    def layout(self) -> Layout:
        """Return the layout of epoch 0: the base of the first epoch, never served."""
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
        """Raise UsageError unless a cluster can start from this and it lists the replica."""
        self.check()
        if not any(m.id == replica and m.incarnation == incarnation for m in self.replicas):
            raise UsageError(f"bootstrap: it does not list replica {replica} ({incarnation.hex()})")

    def check(self) -> None:
        """Raise UsageError unless a cluster can start from this."""
        ids = [replica.id for replica in self.replicas]
        if len(ids) not in REPLICA_COUNTS or len(set(ids)) != len(ids):
            raise UsageError(f"bootstrap: 1, 3 or 5 replicas with different ids, not {ids}")
        incarnations = [m.incarnation for m in self.replicas] + [m.incarnation for m in self.units]
        if len(set(incarnations)) != len(incarnations):
            raise UsageError("bootstrap: an incarnation is listed twice")
        if min(ids) < 1:
            raise UsageError("bootstrap: replica ids are counted from 1")
        found = problems(self.layout())
        if found:
            raise UsageError(f"bootstrap: {found[0]}")
        if not self.chains or any(len(chain) < self.min_replicas for chain in self.chains):
            raise UsageError(f"bootstrap: chains of at least {self.min_replicas} units are wanted")


def bootstrap_of(
    *,
    cluster: ClusterId,
    replicas: Iterable[tuple[ReplicaId, Address]],
    units: Iterable[Unit],
    chains: Iterable[tuple[UnitId, ...]],
    sync: SyncMode,
    min_replicas: int,
) -> Bootstrap:
    """Return the bootstrap of a new cluster: the same one from the same arguments, anywhere.

    So it does not matter whether it is made once or on each machine. The incarnations of replicas
    are made of all the rest, where those of units are random: another cluster has others.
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

    return json.dumps(
        {
            "cluster": bootstrap.cluster.hex(),
            "replicas": [member(replica) for replica in bootstrap.replicas],
            "units": [member(unit) for unit in bootstrap.units],
            "chains": [list(chain) for chain in bootstrap.chains],
            "sync": bootstrap.sync.value,
            "min_replicas": bootstrap.min_replicas,
            **({"keys": True} if bootstrap.keys else {}),
        },
        indent=2,
    )


def decode_bootstrap(text: str) -> Bootstrap:
    """Return the bootstrap of a JSON text.

    Raises:
        UsageError: It is no JSON of this shape, or no cluster can start from it.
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
        )
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(f"bootstrap: not of the expected shape: {error!r}") from error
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
        raise ValueError(f"{length} bytes in hex are wanted, not {text!r}")
    return data
