"""The classic group protocol: all members join, the leader assigns, and all members sync.

Assignments are opaque here, so the same code serves consumers, Connect and Streams. Methods reject
a request by raising RefusedError.
"""

from __future__ import annotations

import abc
import math
from collections import Counter
from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from corfu.gateway.kafka.messages import JoinGroupResponse, SyncGroupRequest, SyncGroupResponse
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import GroupPhase, KafkaMember, Roster

MEMBERS_MAX = 10_000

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
        self.roster = roster
        self._session_deadlines: dict[str, float] = {}
        """The time at which each member's session expires."""
        self._rebalance_deadlines: dict[str, float] = {}
        """The time by which a member must complete its step of a rebalance."""
        for member in roster.members.values():
            self.renew_session(member, now)

    def renew_session(self, member: KafkaMember, now: float) -> None:
        """Restart a member's session timeout."""
        self._session_deadlines[member.id] = now + member.session_ms / 1000

    @property
    def is_empty(self) -> bool:
        """Whether the group has no members and expects none."""
        return not self.roster.members and not self._session_deadlines

    def tick(self, now: float) -> None:
        """Remove the members whose deadlines have passed."""
        times = (*self._session_deadlines.items(), *self._rebalance_deadlines.items())
        if expired := [member_id for member_id, until in times if until <= now]:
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
        known = self.roster.members
        if changed := {each.id: each for each in members if known.get(each.id) != each}:
            self.roster = replace(self.roster, members=known | changed)

    def _drop(self, member_id: str) -> None:
        self._session_deadlines.pop(member_id, None)
        self._rebalance_deadlines.pop(member_id, None)
        if member_id in self.roster.members:
            members = dict(self.roster.members)
            del members[member_id]
            self.roster = replace(self.roster, members=members)

    def _common_protocols(self, member: KafkaMember) -> list[str]:
        """Return those of a member's protocols that all classic members support."""
        names = [name for name, _ in member.protocols]
        for other in self.roster.members.values():
            if supported := dict(other.protocols):
                names = [name for name in names if name in supported]
        return names

    def _check_protocols(self, join: JoinAttempt) -> None:
        fits = not self.roster.members or join.protocol_type == self.roster.protocol_type
        if not (join.protocol_type and fits and self._common_protocols(join.member)):
            raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL)

    def _check_size(self) -> None:
        if len(self.roster.members.keys() | self._session_deadlines.keys()) >= MEMBERS_MAX:
            raise RefusedError(
                Code.GROUP_MAX_SIZE_REACHED, f"a group can have at most {MEMBERS_MAX} members"
            )


class ClassicProtocol(GroupProtocol):
    """A group whose leader assigns partitions. It resumes from any roster, even mid-rebalance."""

    def __init__(self, roster: Roster, now: float) -> None:
        self._joining: dict[str, JoinCallback] = {}
        self._syncing: dict[str, SyncCallback] = {}
        self._pending_members: set[str] = set()
        """Members that were given an id, and have yet to rejoin with it."""
        self._join_deadline = math.inf
        self._initial_delay_until = -math.inf
        super().__init__(roster, now)
        if roster.phase is GroupPhase.JOINING:
            self._join_deadline = now + self._rebalance_s()
        elif roster.phase is GroupPhase.SYNCING:
            self._rebalance_deadlines = dict.fromkeys(roster.members, now + self._rebalance_s())

    def join(self, join: JoinAttempt, respond: JoinCallback, now: float) -> None:
        """Handle JoinGroup. `respond` is called once, possibly much later."""
        self._check_protocols(join)
        member = join.member
        before = self.roster.static_member(member.instance)
        if join.new and before is not None:
            self._replace_static_member(before, join, respond, now)
        elif join.needs_member_id:
            self._check_size()
            self._pending_members.add(member.id)
            self.renew_session(member, now)
            respond(JoinGroupResponse(error_code=Code.MEMBER_ID_REQUIRED, member_id=member.id))
        elif join.new or (member.id in self._pending_members and before is None):
            self._drop(member.id)
            self._check_size()
            if not self.roster.members:
                self._initial_delay_until = now + join.initial_delay_s
            self.roster = replace(self.roster, protocol_type=join.protocol_type)
            self._await_join(member, respond, now)
        else:
            known, phase = self.roster.member(member.id, member.instance), self.roster.phase
            # A leader rejoins to reassign. Any other unchanged member has just missed a response.
            assigns = phase is GroupPhase.STABLE and member.id == self.roster.leader
            if phase is GroupPhase.JOINING or assigns or member.protocols != known.protocols:
                member = replace(member, instance=known.instance, assignment=known.assignment)
                self._await_join(member, respond, now)
            else:
                self.renew_session(known, now)
                respond(self._join_response(member.id))

    def sync(self, request: SyncGroupRequest, respond: SyncCallback, now: float) -> None:
        """Handle SyncGroup. `respond` is called once, possibly much later."""
        roster = self.roster
        member = roster.current_member(
            request.member_id, request.group_instance_id, request.generation_id
        )
        check_sync(request, roster.protocol_type, roster.protocol)
        if roster.phase is GroupPhase.JOINING:
            raise RefusedError(Code.REBALANCE_IN_PROGRESS)
        self._fail_pending(member.id, Code.REBALANCE_IN_PROGRESS)
        self._rebalance_deadlines.pop(member.id, None)
        self._session_deadlines.pop(member.id, None)
        self._syncing[member.id] = respond
        if roster.phase is GroupPhase.SYNCING:
            if member.id != roster.leader:
                return
            parts = {each.member_id: each.assignment for each in request.assignments}
            members = {
                key: replace(each, assignment=parts.get(key, b""))
                for key, each in roster.members.items()
            }
            roster = self.roster = replace(roster, phase=GroupPhase.STABLE, members=members)
        for waiting in [roster.members[key] for key in self._syncing]:
            self._syncing.pop(waiting.id)(
                sync_response(roster.protocol_type, roster.protocol, waiting)
            )
            self.renew_session(waiting, now)

    def heartbeat(self, member: KafkaMember, now: float) -> Code:
        """Handle Heartbeat. Return REBALANCE_IN_PROGRESS if the member must rejoin."""
        self.renew_session(member, now)
        return Code.REBALANCE_IN_PROGRESS if self.roster.phase is GroupPhase.JOINING else Code.NONE

    def renew_session(self, member: KafkaMember, now: float) -> None:
        """Restart a member's session timeout, unless it is waiting for a response."""
        if member.id not in self._joining and member.id not in self._syncing:
            super().renew_session(member, now)

    def leave(self, member_id: str, instance: str | None, now: float) -> None:
        """Remove a member, including one that has only been given its id."""
        if member_id in self._pending_members:
            self._remove_members([member_id], now)
        else:
            super().leave(member_id, instance, now)

    def tick(self, now: float) -> None:
        """Remove expired members, and complete the join phase if its deadline has passed."""
        super().tick(now)
        if self.roster.phase is GroupPhase.JOINING:
            self._rebalance(now)
        if self._join_deadline <= now:
            # A static member stays in the group until its session expires.
            for member in self.roster.members.values():
                if member.id not in self._joining and member.instance is None:
                    self._drop(member.id)
            if self.roster.members and not self._joining:
                self._join_deadline = now + max(self._rebalance_s(), 1.0)
            else:
                self._next_generation(now)

    def close(self, code: Code) -> None:
        """Fail all pending JoinGroup and SyncGroup requests with `code`."""
        for member_id in [*self._joining, *self._syncing]:
            self._fail_pending(member_id, code)

    def _replace_static_member(
        self, before: KafkaMember, join: JoinAttempt, respond: JoinCallback, now: float
    ) -> None:
        """Replace a static member with its restarted process, if possible without a rebalance."""
        member, leader = replace(join.member, assignment=before.assignment), self.roster.leader
        self._fail_pending(before.id, Code.FENCED_INSTANCE_ID)
        self._drop(before.id)
        self._put_members(member)
        if leader == before.id:
            self.roster = replace(self.roster, leader=member.id)
        if (
            self.roster.phase is not GroupPhase.STABLE
            or self._select_protocol() != self.roster.protocol
        ):
            self._await_join(member, respond, now)
            return
        self.renew_session(member, now)
        if join.version >= 9:
            respond(replace(self._join_response(member.id), skip_assignment=leader == before.id))
        else:
            # This version cannot be told to skip assignment, so hide that it leads (KIP-814).
            respond(replace(self._join_response(member.id), leader=leader, members=()))

    def _await_join(self, member: KafkaMember, respond: JoinCallback, now: float) -> None:
        self._fail_pending(member.id, Code.REBALANCE_IN_PROGRESS)
        self._put_members(member)
        self._session_deadlines.pop(member.id, None)
        self._joining[member.id] = respond
        self._rebalance(now)

    def _remove_members(self, member_ids: list[str], now: float) -> None:
        before = self.roster
        for member_id in member_ids:
            self._fail_pending(member_id, Code.UNKNOWN_MEMBER_ID)
            self._drop(member_id)
        if self.roster is not before or before.phase is GroupPhase.JOINING:
            self._rebalance(now)

    def _drop(self, member_id: str) -> None:
        self._pending_members.discard(member_id)
        super()._drop(member_id)

    def _fail_pending(self, member_id: str, code: Code) -> None:
        if member_id in self._joining:
            self._joining.pop(member_id)(JoinGroupResponse(error_code=code, member_id=member_id))
        if member_id in self._syncing:
            self._syncing.pop(member_id)(SyncGroupResponse(error_code=code))

    def _rebalance(self, now: float) -> None:
        """Start the join phase if necessary, and complete it once all members have joined."""
        if self.roster.phase is not GroupPhase.JOINING:
            self.roster = replace(self.roster, phase=GroupPhase.JOINING)
            self._join_deadline = now + self._rebalance_s()
            self._rebalance_deadlines.clear()
            for member_id in list(self._syncing):
                self._fail_pending(member_id, Code.REBALANCE_IN_PROGRESS)
                self.renew_session(self.roster.members[member_id], now)
        members = self.roster.members
        expects_more = self._pending_members or now < self._initial_delay_until
        if not members or (len(self._joining) == len(members) and not expects_more):
            self._next_generation(now)

    def _next_generation(self, now: float) -> None:
        roster = replace(self.roster, epoch=self.roster.epoch + 1)
        joined, self._joining, self._join_deadline = self._joining, {}, math.inf
        if not joined:
            self.roster = replace(roster, phase=GroupPhase.EMPTY, protocol="", leader="")
            return
        leader = roster.leader if roster.leader in joined else next(iter(joined))
        self.roster = replace(
            roster, phase=GroupPhase.SYNCING, protocol=self._select_protocol(), leader=leader
        )
        self._rebalance_deadlines = dict.fromkeys(roster.members, now + self._rebalance_s())
        for member_id, respond in joined.items():
            self.renew_session(roster.members[member_id], now)
            respond(self._join_response(member_id))

    def _select_protocol(self) -> str:
        """Return the protocol that most members prefer, among those that all support."""
        members = self.roster.members.values()
        shared = set(self._common_protocols(next(iter(members))))
        votes = Counter(
            next((name for name, _ in each.protocols if name in shared), "") for each in members
        )
        return max(sorted(votes), key=votes.__getitem__)

    def _rebalance_s(self) -> float:
        return max((each.rebalance_ms for each in self.roster.members.values()), default=0) / 1000

    def _join_response(self, member_id: str) -> JoinGroupResponse:
        roster = self.roster
        return JoinGroupResponse(
            generation_id=roster.epoch,
            protocol_type=roster.protocol_type,
            protocol_name=roster.protocol,
            leader=roster.leader,
            member_id=member_id,
            members=[
                JoinGroupResponse.Member(each.id, each.instance, each.metadata(roster.protocol))
                for each in (roster.members.values() if member_id == roster.leader else ())
            ],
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
