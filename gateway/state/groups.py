"""What the ledger keeps of Kafka's groups: who is in them, who has what, and their commits.

Pure. The coordinator decides (`classic.py`, `consumers.py`); its notes only say what came of it.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Iterable
from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from .errors import Code, RefusedError

METADATA_MAX = 4096
"""Characters that a client may keep with an offset."""

CONSUMER = "consumer"
"""The protocol type of programs that share partitions; Connect, say, has another."""

SESSION_CONFIG, INTERVAL_CONFIG = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
SESSION_TIMEOUT_RANGE_MS = range(6000, 1_800_001)
CONFIGS = {
    SESSION_CONFIG: (45_000, SESSION_TIMEOUT_RANGE_MS),
    INTERVAL_CONFIG: (5000, range(100, 15_001)),
}
"""What can be set for a group whose coordinator assigns: the default, and what is allowed."""

_Int32 = Annotated[int, Meta(ge=-(2**31), lt=2**31)]
"""A note with more is malformed: no client could be told the number."""

PartitionAssignment = dict[bytes, tuple[_Int32, ...]]
"""Partitions by the id of their topic: sorted, and no topic without any."""


class GroupPhase(enum.IntEnum):
    """What a group is doing."""

    EMPTY = 0
    JOINING = 1
    SYNCING = 2
    STABLE = 3
    # The groups of `group.protocol=consumer`: the targets are out of date, or they are not.
    ASSIGNING = 4
    ASSIGNED = 5


class KafkaMember(Struct, frozen=True, array_like=True):
    """One program in a group."""

    id: str
    instance: str | None = None
    """A static member's name, which outlasts its restarts."""
    client: str = ""
    host: str = ""
    rebalance_ms: int = 0
    session_ms: int = 0
    # If it speaks the classic protocol:
    protocols: tuple[tuple[str, bytes], ...] = ()
    """Name and metadata, the favourite first."""
    assignment: bytes = b""
    # If the coordinator assigns:
    epoch: _Int32 = 0
    previous_epoch: _Int32 = 0
    """The one it still has if it missed the answer that gave it `epoch`."""
    rack: str | None = None
    topics: tuple[str, ...] = ()
    regex: str = ""
    assignor: str = ""
    target: PartitionAssignment = field(default_factory=dict)
    """What it is to have in the end."""
    given: PartitionAssignment = field(default_factory=dict)
    revoking: PartitionAssignment = field(default_factory=dict)
    """What it must let go of, and nobody else gets until it has."""

    def metadata(self, protocol: str) -> bytes:
        """Return what it says under one of its protocols."""
        return dict(self.protocols).get(protocol, b"")


class Roster(Struct, frozen=True, array_like=True):
    """All of a group but its commits and timers. Never changed in place, nor are its members."""

    phase: GroupPhase = GroupPhase.EMPTY
    epoch: _Int32 = 0
    """The classic protocol calls it generation."""
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: dict[str, KafkaMember] = field(default_factory=dict)

    @property
    def classic(self) -> bool:
        """Whether a member assigns, not the coordinator."""
        return self.phase < GroupPhase.ASSIGNING

    @property
    def kind(self) -> str:
        """The group's type, in Kafka's words."""
        return "classic" if self.classic else "consumer"

    @property
    def is_stable(self) -> bool:
        """Whether every member has the target that the coordinator gave it."""
        return self.phase is GroupPhase.ASSIGNED and all(
            each.epoch == self.epoch and each.given == each.target for each in self.members.values()
        )

    @property
    def state(self) -> str:
        """The group's state, in Kafka's words."""
        if not self.members:
            return "Empty"
        return "Stable" if self.is_stable else _STATES[self.phase]

    def static_member(self, instance: str | None) -> KafkaMember | None:
        """Return the member that has this instance id."""
        if instance is None:
            return None
        return next((each for each in self.members.values() if each.instance == instance), None)

    def member(self, member_id: str, instance: str | None) -> KafkaMember:
        """Return the member that a request names, or raise RefusedError."""
        member = self.members.get(member_id)
        if member is not None and instance in (None, member.instance):
            return member
        if self.static_member(instance) is not None:
            raise RefusedError(Code.FENCED_INSTANCE_ID, f"another member is {instance} now")
        raise RefusedError(Code.UNKNOWN_MEMBER_ID, f"{member_id} is not in the group")

    def current_member(self, member_id: str, instance: str | None, epoch: int) -> KafkaMember:
        """Return the member that a request names if `epoch` is its own, or raise RefusedError."""
        member = self.member(member_id, instance)
        if epoch != (self.epoch if self.classic else member.epoch):
            raise RefusedError(
                Code.ILLEGAL_GENERATION if member.protocols else Code.STALE_MEMBER_EPOCH
            )
        return member


_STATES = {
    GroupPhase.EMPTY: "Empty",
    GroupPhase.JOINING: "PreparingRebalance",
    GroupPhase.SYNCING: "CompletingRebalance",
    GroupPhase.STABLE: "Stable",
    GroupPhase.ASSIGNING: "Assigning",
    GroupPhase.ASSIGNED: "Reconciling",
}


class CommittedOffset(Struct, frozen=True, array_like=True):
    """Where a group goes on in a partition."""

    topic: int
    """Its generation: a topic that is made again has no commits."""
    partition: _Int32
    offset: int
    leader_epoch: _Int32 = -1
    metadata: str = ""


class KafkaGroup(Struct, array_like=True):
    """A group that has, or once had, members or commits."""

    roster: Roster = field(default_factory=Roster)
    commits: dict[int, dict[int, CommittedOffset]] = field(default_factory=dict)
    """By topic and partition."""


class KafkaGroups(Struct):
    """The ledger's part."""

    named: dict[str, KafkaGroup] = field(default_factory=dict)
    configs: dict[str, dict[str, int]] = field(default_factory=dict)
    """By group, which need not exist."""

    def roster(self, group: str) -> Roster:
        """Return a group's roster; an empty one if there is no such group."""
        return self.named[group].roster if group in self.named else Roster()

    def config(self, group: str, name: str) -> int:
        """Return the value of one of `CONFIGS` for a group."""
        default, allowed = CONFIGS[name]
        value = self.configs.get(group, {}).get(name, default)
        return value if value in allowed else default

    def commit(
        self, group: str, commits: Iterable[CommittedOffset], topics: Container[int]
    ) -> None:
        """Keep the commits whose topic is among `topics`."""
        for commit in commits:
            if commit.topic in topics:
                offsets = self.named.setdefault(group, KafkaGroup()).commits
                offsets.setdefault(commit.topic, {})[commit.partition] = commit

    def validate(self, group: str, member: str, instance: str | None, generation: int) -> Code:
        """Tell if a transaction may commit offsets for this member.

        Exact at every place in the log, since no member hears of a change before its note.
        """
        roster = self.roster(group)
        if generation < 0 and not (roster.members and (member or instance)):
            return Code.NONE
        if group not in self.named:
            return Code.ILLEGAL_GENERATION
        try:
            roster.current_member(member, instance, generation)
        except RefusedError as error:
            return Code.ILLEGAL_GENERATION if error.code is Code.STALE_MEMBER_EPOCH else error.code
        return Code.NONE

    def remove_topic(self, generation: int, /) -> None:
        """Drop all commits of a topic."""
        for group in self.named.values():
            group.commits.pop(generation, None)

    def reset_after_rebuild(self) -> None:
        """Make everybody join again: who has which partition may have changed unseen."""
        for group in self.named.values():
            phase = GroupPhase.EMPTY if group.roster.classic else GroupPhase.ASSIGNING
            group.roster = replace(group.roster, phase=phase, protocol="", leader="", members={})


class RosterChange(Struct, frozen=True, array_like=True, tag=1):
    """A new roster, with only those members that have changed."""

    roster: Roster
    left: tuple[str, ...]

    @classmethod
    def between(cls, old: Roster, new: Roster) -> RosterChange:
        """Return what makes `new` of `old`."""
        changed = {key: each for key, each in new.members.items() if old.members.get(key) != each}
        left = tuple(key for key in old.members if key not in new.members)
        return cls(replace(new, members=changed), left)

    def apply_to(self, old: Roster) -> Roster:
        """Return what becomes of `old`."""
        members = old.members | {each.id: each for each in self.roster.members.values()}
        for key in self.left:
            members.pop(key, None)
        return replace(self.roster, members=members)


class OffsetsCommitted(Struct, frozen=True, array_like=True, tag=2):
    """Offsets were committed."""

    commits: tuple[CommittedOffset, ...]


class OffsetsDeleted(Struct, frozen=True, array_like=True, tag=3):
    """The commits of some partitions, each (topic, number), were deleted."""

    partitions: tuple[tuple[int, int], ...]


class GroupDeleted(Struct, frozen=True, array_like=True, tag=4):
    """The group was deleted, with its commits."""


GroupChange = RosterChange | OffsetsCommitted | OffsetsDeleted | GroupDeleted
