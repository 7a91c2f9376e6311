"""The classic group protocol: all members join, the leader assigns, and all members sync.

Assignments are opaque here, so the same code serves consumers, Connect and Streams. Methods reject
a request by raising RefusedError.
"""

from __future__ import annotations

import math
from collections import Counter

from msgspec.structs import replace

from corfu.gateway.kafka.messages import JoinGroupResponse, SyncGroupRequest, SyncGroupResponse
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import GroupPhase, KafkaMember, Roster

from .base import (
    GroupProtocol,
    JoinAttempt,
    JoinCallback,
    SyncCallback,
    check_sync,
    sync_response,
)
from .deadlines import Deadlines


class ClassicProtocol(GroupProtocol):
    """A group whose leader assigns partitions. It resumes from any roster, even mid-rebalance."""

    def __init__(self, roster: Roster, now: float) -> None:
        self._joining: dict[str, JoinCallback] = {}
        self._syncing: dict[str, SyncCallback] = {}
        self._join_deadline = math.inf
        self._initial_delay_until = -math.inf
        super().__init__(roster, now)
        if roster.phase is GroupPhase.JOINING:
            self._join_deadline = now + self._rebalance_s()
        elif roster.phase is GroupPhase.SYNCING:
            self._rebalance_deadlines = Deadlines(roster.members, now + self._rebalance_s())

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
        self._rebalance_deadlines.discard(member.id)
        self._session_deadlines.discard(member.id)
        self._syncing[member.id] = respond
        if roster.phase is GroupPhase.SYNCING:
            if member.id != roster.leader:
                return
            parts = {each.member_id: each.assignment for each in request.assignments}
            for each in list(roster.members.values()):
                self._put_members(replace(each, assignment=parts.get(each.id, b"")))
            self.roster = replace(roster, phase=GroupPhase.STABLE)
        syncing, self._syncing = self._syncing, {}
        for member_id, callback in syncing.items():
            waiting = roster.members[member_id]
            callback(sync_response(roster.protocol_type, roster.protocol, waiting))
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
            for member in list(self.roster.members.values()):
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
        self._session_deadlines.discard(member.id)
        self._joining[member.id] = respond
        self._rebalance(now)

    def _remove_members(self, member_ids: list[str], now: float) -> None:
        before = self.roster
        for member_id in member_ids:
            self._fail_pending(member_id, Code.UNKNOWN_MEMBER_ID)
            self._drop(member_id)
        if self.roster is not before or before.phase is GroupPhase.JOINING:
            self._rebalance(now)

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
            self._rebalance_deadlines = Deadlines()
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
        self._rebalance_deadlines = Deadlines(roster.members, now + self._rebalance_s())
        for member_id, respond in joined.items():
            self.renew_session(roster.members[member_id], now)
            respond(self._join_response(member_id))

    def _select_protocol(self) -> str:
        """Return the protocol that most members prefer, among those that all support."""
        members, votes = self.roster.members, Counter[str]()
        for names, count in members.preferences.items():
            shared = (name for name in names if members.protocols[name] == members.classic_count)
            votes[next(shared, "")] += count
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
