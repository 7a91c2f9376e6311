"""The state of Kafka groups: members, partition assignments and committed offsets.

The group coordinator makes the decisions (see `kafka/rebalance/`); its commands only record the
outcome. This module does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Iterable, Mapping
from functools import cached_property
from itertools import groupby
from operator import attrgetter
from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from .errors import Code, RefusedError

METADATA_MAX = 4096
"""Maximum length, in characters, of the metadata that a client commits with an offset."""

CONSUMER = "consumer"
"""The protocol type of consumers. Other clients, such as Kafka Connect, use other types."""

SESSION_CONFIG, INTERVAL_CONFIG = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
SESSION_TIMEOUT_RANGE_MS = range(6000, 1_800_001)
CONFIGS = {
    SESSION_CONFIG: (45_000, SESSION_TIMEOUT_RANGE_MS),
    INTERVAL_CONFIG: (5000, range(100, 15_001)),
}
"""The configs of a group that uses the consumer protocol: default value and allowed range."""

UNUSED_SINCE, UNUSED_DIGEST = "corfu.unused.since.ms", "corfu.unused.digest"
"""Internal configs of a group, which clients cannot see or set; see `handlers/commit_expiry.py`."""

KEY_PREFIX = "corfu.key."
"""With a label, the internal config that names the access key to which a group belongs."""

_Int32 = Annotated[int, Meta(ge=-(2**31), lt=2**31)]
"""A command with a larger value is malformed, because it could not be sent to a client."""

PartitionAssignment = dict[bytes, tuple[_Int32, ...]]
"""Sorted partition numbers by topic id. Topics without assigned partitions are omitted."""


class GroupPhase(enum.IntEnum):
    """The stage of a group's rebalance."""

    EMPTY = 0
    JOINING = 1
    SYNCING = 2
    STABLE = 3
    # For `group.protocol=consumer`: the target assignment is outdated, or up to date.
    ASSIGNING = 4
    ASSIGNED = 5


class KafkaMember(Struct, frozen=True, array_like=True):
    """One member of a Kafka group."""

    id: str
    instance: str | None = None
    """The `group.instance.id` of a static member, which survives its restarts."""
    client: str = ""
    host: str = ""
    rebalance_ms: int = 0
    session_ms: int = 0
    # Fields of the classic protocol:
    protocols: tuple[tuple[str, bytes], ...] = ()
    """Name and metadata of each supported protocol, in order of preference."""
    assignment: bytes = b""
    # Fields of the consumer protocol:
    epoch: _Int32 = 0
    previous_epoch: _Int32 = 0
    """The epoch that the member still has if it missed the response that carried `epoch`."""
    rack: str | None = None
    topics: tuple[str, ...] = ()
    regex: str = ""
    assignor: str = ""
    target: PartitionAssignment = field(default_factory=dict)
    """The target assignment. `given` is the current assignment, which converges to it."""
    given: PartitionAssignment = field(default_factory=dict)
    revoking: PartitionAssignment = field(default_factory=dict)
    """Partitions that the member must release before another member can get them."""

    def metadata(self, protocol: str) -> bytes:
        """Return the member's metadata for one of its protocols."""
        return dict(self.protocols).get(protocol, b"")


class Roster(Struct, frozen=True, array_like=True):
    """A group's members, assignments, epoch and phase. Only `RosterChange` modifies `members`."""

    phase: GroupPhase = GroupPhase.EMPTY
    epoch: _Int32 = 0
    """The group epoch, which the classic protocol calls the generation."""
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    members: dict[str, KafkaMember] = field(default_factory=dict)

    @property
    def classic(self) -> bool:
        """Whether the group uses the classic protocol, in which a member assigns partitions."""
        return self.phase < GroupPhase.ASSIGNING

    @property
    def kind(self) -> str:
        """The group type, as Kafka names it."""
        return "classic" if self.classic else "consumer"

    @property
    def is_stable(self) -> bool:
        """Whether every member has reached the target assignment from the coordinator."""
        return self.phase is GroupPhase.ASSIGNED and all(
            each.epoch == self.epoch and each.given == each.target for each in self.members.values()
        )

    @property
    def state(self) -> str:
        """The group state, as Kafka names it."""
        if not self.members:
            return "Empty"
        return "Stable" if self.is_stable else _STATES[self.phase]

    def static_member(self, instance: str | None) -> KafkaMember | None:
        """Return the static member with this instance id, if there is one."""
        if instance is None:
            return None
        return next((each for each in self.members.values() if each.instance == instance), None)

    def member(self, member_id: str, instance: str | None) -> KafkaMember:
        """Return the member that a request identifies, or raise RefusedError."""
        member = self.members.get(member_id)
        if member is not None and instance in (None, member.instance):
            return member
        if self.static_member(instance) is not None:
            raise RefusedError(
                Code.FENCED_INSTANCE_ID, f"another member now has instance id {instance}"
            )
        raise RefusedError(Code.UNKNOWN_MEMBER_ID, f"{member_id} is not in the group")

    def current_member(self, member_id: str, instance: str | None, epoch: int) -> KafkaMember:
        """Return the member that a request identifies; raise RefusedError if `epoch` is stale."""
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
    """A group's committed offset in one partition."""

    topic: int
    """The topic's generation, so that a recreated topic starts without committed offsets."""
    partition: _Int32
    offset: int
    leader_epoch: _Int32 = -1
    metadata: str = ""


class KafkaGroup(Struct, array_like=True):
    """A group that has, or once had, members or committed offsets."""

    roster: Roster = field(default_factory=Roster)
    commits: dict[int, dict[int, CommittedOffset]] = field(default_factory=dict)
    """Committed offsets by topic generation and partition number."""


class KafkaGroups(Struct, dict=True):
    """All Kafka groups by name, and their configs."""

    named: dict[str, KafkaGroup] = field(default_factory=dict)
    configs: dict[str, dict[str, int]] = field(default_factory=dict)
    """Configs by group name. The group need not exist."""

    @cached_property
    def _by_topic(self) -> dict[int, set[str]]:
        """The groups that have commits, by topic generation. It is not stored in checkpoints."""
        index: dict[int, set[str]] = {}
        for name, group in self.named.items():
            for generation in group.commits:
                index.setdefault(generation, set()).add(name)
        return index

    def roster(self, group: str) -> Roster:
        """Return a group's roster, or an empty roster if the group does not exist."""
        return self.named[group].roster if group in self.named else Roster()

    def config(self, group: str, name: str) -> int:
        """Return a group's effective value of one of the `CONFIGS`."""
        default, allowed = CONFIGS[name]
        value = self.configs.get(group, {}).get(name, default)
        return value if value in allowed else default

    def key_configs(self, group: str) -> list[str]:
        """Return a group's configs with `KEY_PREFIX`. Only the first one counts."""
        return [name for name in self.configs.get(group, ()) if name.startswith(KEY_PREFIX)]

    def commit(
        self, group: str, commits: Iterable[CommittedOffset], topics: Container[int]
    ) -> None:
        """Store committed offsets, ignoring those whose topic is not in `topics`."""
        for topic, of_topic in groupby(commits, attrgetter("topic")):
            if topic in topics:
                if group not in self.named:
                    self.named[group] = KafkaGroup()
                offsets = self.named[group].commits.setdefault(topic, {})
                offsets.update({commit.partition: commit for commit in of_topic})
                self._by_topic.setdefault(topic, set()).add(group)

    def skip_commits(self, topic: int, ends: Mapping[int, int], floor: int) -> None:
        """Move the commits that are at the `ends` of their partitions to the offset `floor`."""
        for group in self.named.values():
            commits = group.commits.get(topic, {})
            for number, commit in commits.items():
                if commit.offset == ends.get(number):
                    commits[number] = replace(commit, offset=floor)

    def has_commits(self, group: str, commits: Iterable[CommittedOffset]) -> bool:
        """Return True if storing these commits would change nothing."""
        stored = self.named[group].commits if group in self.named else {}
        return all(stored.get(each.topic, {}).get(each.partition) == each for each in commits)

    def advances(self, group: str, commits: Iterable[CommittedOffset]) -> bool:
        """Return True if one of these commits is above an offset that the group has committed."""
        stored = self.named[group].commits if group in self.named else {}
        return any(
            each.offset > stored.get(each.topic, {}).get(each.partition, each).offset
            for each in commits
        )

    def delete_offsets(self, group: str, partitions: Iterable[tuple[int, int]]) -> None:
        """Drop a group's committed offsets, by topic generation and partition number."""
        commits = self.named.get(group, KafkaGroup()).commits
        for topic, partition in partitions:
            commits.get(topic, {}).pop(partition, None)
            if not commits.get(topic):
                commits.pop(topic, None)
                self._by_topic.get(topic, set()).discard(group)

    def delete(self, group: str) -> None:
        """Remove a group, its committed offsets and its key, if it exists."""
        for name in self.key_configs(group):
            del self.configs[group][name]
        if self.configs.get(group) == {}:
            del self.configs[group]
        for topic in self.named.pop(group, KafkaGroup()).commits:
            self._by_topic.get(topic, set()).discard(group)

    def validate(self, group: str, member: str, instance: str | None, generation: int) -> Code:
        """Return NONE if a transaction may commit offsets for this member, or else an error.

        The check is exact at every log position, because no member learns of a roster change before
        its command is in the log.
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
        """Drop all committed offsets of a deleted topic."""
        for group in self._by_topic.pop(generation, ()):
            del self.named[group].commits[generation]

    def reset_after_rebuild(self) -> None:
        """Force all members to rejoin, since the skipped entries may have changed assignments."""
        for group in self.named.values():
            phase = GroupPhase.EMPTY if group.roster.classic else GroupPhase.ASSIGNING
            group.roster = replace(group.roster, phase=phase, protocol="", leader="", members={})


class RosterChange(Struct, frozen=True, array_like=True, tag=1):
    """A change of a group's roster. It lists only the members that changed or left."""

    roster: Roster
    left: tuple[str, ...]

    def apply_to(self, old: Roster) -> Roster:
        """Return the roster after this change. It takes over and modifies `old.members`."""
        members = old.members
        members.update({each.id: each for each in self.roster.members.values()})
        for key in self.left:
            members.pop(key, None)
        return replace(self.roster, members=members)


class OffsetsCommitted(Struct, frozen=True, array_like=True, tag=2):
    """A group change that commits offsets."""

    commits: tuple[CommittedOffset, ...]


class OffsetsDeleted(Struct, frozen=True, array_like=True, tag=3):
    """A group change that deletes the committed offsets of (generation, partition) pairs."""

    partitions: tuple[tuple[int, int], ...]


class GroupDeleted(Struct, frozen=True, array_like=True, tag=4):
    """A group change that deletes the group and its committed offsets."""


GroupChange = RosterChange | OffsetsCommitted | OffsetsDeleted | GroupDeleted
