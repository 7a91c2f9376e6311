"""The base class and helpers shared by the classic and consumer rebalance protocols.

Methods reject a request by raising RefusedError.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from corfu.gateway.kafka.messages import JoinGroupResponse, SyncGroupRequest, SyncGroupResponse
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import GroupPhase, KafkaMember, Roster

from .deadlines import Deadlines
from .members import IndexedRoster, metadata_bytes

MEMBERS_MAX = 10_000
METADATA_BYTES_MAX = 60 << 20
"""Limit on the metadata of all members. One command and one response may have to carry it."""

JoinCallback = Callable[[JoinGroupResponse], None]
SyncCallback = Callable[[SyncGroupResponse], None]


class JoinAttempt(Struct, frozen=True):
    """A JoinGroup request, as the rebalance protocols see it."""

    member: KafkaMember
    protocol_type: str
    new: bool
    """Whether the request had no member id, so that the coordinator generated one."""
    version: int
    initial_delay_s: float = 0.0
    """How long the first member waits, so that members that start together share a rebalance."""

    @property
    def needs_member_id(self) -> bool:
        """Whether the client must rejoin with its id, so retries add no members (KIP-394)."""
        return self.new and self.member.instance is None and self.version >= 4


class GroupProtocol(abc.ABC):
    """Base class of both rebalance protocols: a roster, and its members' deadlines.

    No response may be sent before the roster that it is based on has been applied to the gateway
    state.
    """

    def __init__(self, roster: Roster, now: float) -> None:
        self.roster = IndexedRoster.copy_of(roster)
        self._pending_members: set[str] = set()
        """Members that were given an id, and have yet to rejoin with it."""
        self._session_deadlines = Deadlines()
        """The time at which each member's session expires."""
        self._rebalance_deadlines = Deadlines()
        """The time by which a member must complete its step of a rebalance."""
        for member in roster.members.values():
            self.renew_session(member, now)

    def renew_session(self, member: KafkaMember, now: float) -> None:
        """Restart a member's session timeout."""
        self._session_deadlines[member.id] = now + member.session_ms / 1000

    @property
    def is_empty(self) -> bool:
        """Whether the group has no members and expects none."""
        return not self.roster.members and not self._pending_members

    @property
    def next_tick_at(self) -> float:
        """A time before which `tick` changes nothing, unless another method is called."""
        if self.roster.phase is GroupPhase.JOINING:
            return -math.inf
        return min(self._session_deadlines.earliest, self._rebalance_deadlines.earliest)

    def tick(self, now: float) -> None:
        """Remove the members whose deadlines have passed."""
        expired = self._session_deadlines.pop_expired(now)
        expired += self._rebalance_deadlines.pop_expired(now)
        if expired:
            self._remove_members(expired, now)

    def leave(self, member_id: str, instance: str | None, now: float) -> None:
        """Remove a member. An operator may identify a static member by its instance id alone."""
        if not member_id and (static_member := self.roster.static_member(instance)) is not None:
            member_id = static_member.id
        self._remove_members([self.roster.member(member_id, instance).id], now)

    @abc.abstractmethod
    def _remove_members(self, member_ids: list[str], now: float) -> None:
        """Remove members, and start the rebalance that reassigns their partitions."""

    def _put_members(self, *members: KafkaMember) -> None:
        for member in members:
            if self.roster.members.get(member.id) != member:
                self.roster.members.put(member)
                self.roster = replace(self.roster)

    def _drop(self, member_id: str) -> None:
        self._pending_members.discard(member_id)
        self._session_deadlines.discard(member_id)
        self._rebalance_deadlines.discard(member_id)
        if member_id in self.roster.members:
            self.roster.members.remove(member_id)
            self.roster = replace(self.roster)

    def _common_protocols(self, member: KafkaMember) -> list[str]:
        """Return those of a member's protocols that all classic members support."""
        supporters, count = self.roster.members.protocols, self.roster.members.classic_count
        return [name for name, _ in member.protocols if supporters[name] == count]

    def _check_protocols(self, join: JoinAttempt) -> None:
        fits = not self.roster.members or join.protocol_type == self.roster.protocol_type
        if not (join.protocol_type and fits and self._common_protocols(join.member)):
            raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL)
        members = self.roster.members
        old = members.get(join.member.id) or self.roster.static_member(join.member.instance)
        growth = metadata_bytes(join.member) - (metadata_bytes(old) if old else 0)
        if growth > 0 and members.metadata_bytes + growth > METADATA_BYTES_MAX:
            raise RefusedError(Code.GROUP_MAX_SIZE_REACHED)

    def _check_size(self) -> None:
        if len(self.roster.members) + len(self._pending_members) >= MEMBERS_MAX:
            raise RefusedError(
                Code.GROUP_MAX_SIZE_REACHED, f"a group can have at most {MEMBERS_MAX} members"
            )


def check_sync(request: SyncGroupRequest, protocol_type: str, protocol: str) -> None:
    """Reject a SyncGroup whose protocol differs from the one in the JoinGroup response."""
    named = (request.protocol_type or protocol_type, request.protocol_name or protocol)
    if named != (protocol_type, protocol):
        raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL)


def sync_response(protocol_type: str, protocol: str, member: KafkaMember) -> SyncGroupResponse:
    """Return the SyncGroup response that carries a member's assignment."""
    return SyncGroupResponse(
        protocol_type=protocol_type, protocol_name=protocol, assignment=member.assignment
    )
