"""The coordinator's roster, whose indexes let it serve a request without visiting all members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

from msgspec import field

from corfu.gateway.kafka.state.groups import GroupPhase, KafkaMember, Roster

from .subscriptions import TopicPartition, partitions_of

T = TypeVar("T")


class IndexedMembers(dict[str, KafkaMember]):
    """A group's members by id. Change it only with `put` and `remove`.

    Attributes:
        changed: The ids that were put or removed, in order, since the coordinator cleared this.
        by_instance: The ids of static members, by instance id.
        classic_count: The number of members that use the classic protocol.
        metadata_bytes: The size of those members' protocols.
        protocols: The number of members that support each protocol.
        preferences: The number of members that have each list of protocols.
        regexes: The number of members that subscribe to each regex.
        reconciled: The number of members that have their target assignment, by member epoch.
    """

    def __init__(self, members: Iterable[KafkaMember] = ()) -> None:
        super().__init__()
        self.changed: dict[str, None] = {}
        self.by_instance: dict[str, str] = {}
        self.classic_count = self.metadata_bytes = 0
        self.protocols = Counter[str]()
        self.preferences = Counter[tuple[str, ...]]()
        self.regexes = Counter[str]()
        self.reconciled = Counter[int]()
        self._holders: Counter[TopicPartition] | None = None
        for member in members:
            self.put(member)

    @property
    def holders(self) -> Counter[TopicPartition]:
        """The number of members that have or are revoking each partition. It is built on demand."""
        if self._holders is None:
            self._holders = Counter(each for member in self.values() for each in _held(member))
        return self._holders

    def put(self, member: KafkaMember) -> None:
        """Add a member, or replace the one with its id."""
        if (old := self.get(member.id)) is not None:
            self._count(old, -1, member)
        self[member.id] = member
        self._count(member, 1, old)

    def remove(self, member_id: str) -> None:
        """Remove a member, which must exist."""
        self._count(self.pop(member_id), -1, None)

    def _count(self, member: KafkaMember, change: int, other: KafkaMember | None) -> None:
        """Update the indexes. The costly ones are skipped if the `other` version is the same."""
        self.changed[member.id] = None
        if member.instance is not None:
            if change > 0:
                self.by_instance[member.instance] = member.id
            else:
                self.by_instance.pop(member.instance, None)
        if member.protocols and (other is None or other.protocols != member.protocols):
            names = tuple(dict(member.protocols))
            self.classic_count += change
            self.metadata_bytes += change * metadata_bytes(member)
            _add(self.protocols, names, change)
            _add(self.preferences, [names], change)
        if member.regex:
            _add(self.regexes, [member.regex], change)
        if member.given == member.target:
            _add(self.reconciled, [member.epoch], change)
        if self._holders is not None and (
            other is None or (other.given, other.revoking) != (member.given, member.revoking)
        ):
            _add(self._holders, _held(member), change)


class IndexedRoster(Roster, frozen=True):
    """A roster whose members change in place. Every change still yields a new roster object."""

    members: IndexedMembers = field(default_factory=IndexedMembers)

    @classmethod
    def copy_of(cls, roster: Roster) -> IndexedRoster:
        """Return a roster that shares nothing mutable with the given one."""
        members = IndexedMembers(roster.members.values())
        return cls(
            roster.phase,
            roster.epoch,
            roster.protocol_type,
            roster.protocol,
            roster.leader,
            members,
        )

    def snapshot(self, member_ids: Iterable[str]) -> Roster:
        """Return an immutable roster that has those of these members that exist."""
        members = {id_: self.members[id_] for id_ in member_ids if id_ in self.members}
        return Roster(
            self.phase, self.epoch, self.protocol_type, self.protocol, self.leader, members
        )

    @property
    def is_stable(self) -> bool:
        """See `Roster`."""
        members = self.members
        return self.phase is GroupPhase.ASSIGNED and members.reconciled[self.epoch] == len(members)

    def static_member(self, instance: str | None) -> KafkaMember | None:
        """See `Roster`."""
        id_ = None if instance is None else self.members.by_instance.get(instance)
        return None if id_ is None else self.members[id_]


def metadata_bytes(member: KafkaMember) -> int:
    """Return the size of the protocols with which a classic member has joined."""
    return sum([len(name) + len(metadata) for name, metadata in member.protocols])


def _held(member: KafkaMember) -> set[TopicPartition]:
    return partitions_of(member.given) | partitions_of(member.revoking)


def _add(counts: Counter[T], keys: Iterable[T], change: int) -> None:
    for key in keys:
        if count := counts.get(key, 0) + change:
            counts[key] = count
        else:
            counts.pop(key)
