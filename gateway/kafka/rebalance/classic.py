"""The classic group protocol: all members join, one of them assigns, all fetch their part.

Pure. What the members share is opaque here, so consumers, Connect and Streams are served alike.
A method that refuses a request raises RefusedError.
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
from corfu.gateway.state.groups import Member, Phase, Roster

MEMBERS_MAX = 10_000

TellJoined = Callable[[JoinGroupResponse], None]
TellSynced = Callable[[SyncGroupResponse], None]


class Join(Struct, frozen=True):
    """A request to join."""

    member: Member
    protocol_type: str
    new: bool
    """It came without an id, and the coordinator has made one up."""
    version: int
    gather_s: float = 0.0
    """How long a group's first member waits, so that those who start with it share a rebalance."""

    @property
    def learns_id_first(self) -> bool:
        """Whether it is sent back with its id, so that retries leave no ghosts (KIP-394)."""
        return self.new and self.member.instance is None and self.version >= 4


class Rules(abc.ABC):
    """What both protocols share: a roster, and the times at which its members are dropped.

    No answer may leave before the roster that it was given under is in the ledger.
    """

    def __init__(self, roster: Roster, now: float) -> None:
        self.roster = roster
        self._sessions: dict[str, float] = {}
        """Until when each member must be heard."""
        self._duties: dict[str, float] = {}
        """Until when a member must have done its part of a rebalance."""
        for member in roster.members.values():
            self.heard(member, now)

    def heard(self, member: Member, now: float) -> None:
        """Begin a member's session anew."""
        self._sessions[member.id] = now + member.session_ms / 1000

    @property
    def deserted(self) -> bool:
        """Whether nobody is in the group, or expected."""
        return not self.roster.members and not self._sessions

    def tick(self, now: float) -> None:
        """Drop the members whose time is up."""
        times = (*self._sessions.items(), *self._duties.items())
        if late := [member_id for member_id, until in times if until <= now]:
            self._expel(late, now)

    def leave(self, member_id: str, instance: str | None, now: float) -> None:
        """Let a member go. An operator names a static one by its instance id alone."""
        if not member_id and (static := self.roster.static(instance)) is not None:
            member_id = static.id
        self._expel([self.roster.member(member_id, instance).id], now)

    @abc.abstractmethod
    def _expel(self, member_ids: list[str], now: float) -> None:
        """Drop members, and see to it that the others take over."""

    def _put(self, *members: Member) -> None:
        known = self.roster.members
        if changed := {each.id: each for each in members if known.get(each.id) != each}:
            self.roster = replace(self.roster, members=known | changed)

    def _drop(self, member_id: str) -> None:
        self._sessions.pop(member_id, None)
        self._duties.pop(member_id, None)
        if member_id in self.roster.members:
            members = dict(self.roster.members)
            del members[member_id]
            self.roster = replace(self.roster, members=members)

    def _shared(self, member: Member) -> list[str]:
        """Return those of a member's protocols that all classic members speak."""
        names = [name for name, _ in member.protocols]
        for other in self.roster.members.values():
            if spoken := dict(other.protocols):
                names = [name for name in names if name in spoken]
        return names

    def _check_protocols(self, join: Join) -> None:
        fits = not self.roster.members or join.protocol_type == self.roster.protocol_type
        if not (join.protocol_type and fits and self._shared(join.member)):
            raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL)

    def _check_room(self) -> None:
        if len(self.roster.members.keys() | self._sessions.keys()) >= MEMBERS_MAX:
            raise RefusedError(
                Code.GROUP_MAX_SIZE_REACHED, f"a group has at most {MEMBERS_MAX} members"
            )


class Classic(Rules):
    """A group whose leader assigns. It goes on from any roster, also within a rebalance."""

    def __init__(self, roster: Roster, now: float) -> None:
        self._joining: dict[str, TellJoined] = {}
        self._syncing: dict[str, TellSynced] = {}
        self._invited: set[str] = set()
        """Those who were told an id to join with."""
        self._joins_end = math.inf
        self._gathers_until = -math.inf
        super().__init__(roster, now)
        if roster.phase is Phase.JOINING:
            self._joins_end = now + self._rebalance_s()
        elif roster.phase is Phase.SYNCING:
            self._duties = dict.fromkeys(roster.members, now + self._rebalance_s())

    def join(self, join: Join, tell: TellJoined, now: float) -> None:
        """Take a JoinGroup; `tell` is called once, maybe much later."""
        self._check_protocols(join)
        member = join.member
        before = self.roster.static(member.instance)
        if join.new and before is not None:
            self._restart(before, join, tell, now)
        elif join.learns_id_first:
            self._check_room()
            self._invited.add(member.id)
            self.heard(member, now)
            tell(JoinGroupResponse(error_code=Code.MEMBER_ID_REQUIRED, member_id=member.id))
        elif join.new or (member.id in self._invited and before is None):
            self._drop(member.id)
            self._check_room()
            if not self.roster.members:
                self._gathers_until = now + join.gather_s
            self.roster = replace(self.roster, protocol_type=join.protocol_type)
            self._wait(member, tell, now)
        else:
            known, phase = self.roster.member(member.id, member.instance), self.roster.phase
            # A leader joins again to assign anew; others, unchanged, have missed an answer.
            assigns = phase is Phase.STABLE and member.id == self.roster.leader
            if phase is Phase.JOINING or assigns or member.protocols != known.protocols:
                member = replace(member, instance=known.instance, assignment=known.assignment)
                self._wait(member, tell, now)
            else:
                self.heard(known, now)
                tell(self._joined(member.id))

    def sync(self, request: SyncGroupRequest, tell: TellSynced, now: float) -> None:
        """Take a SyncGroup; `tell` is called once, maybe much later."""
        roster = self.roster
        member = roster.current(request.member_id, request.group_instance_id, request.generation_id)
        check_sync(request, roster.protocol_type, roster.protocol)
        if roster.phase is Phase.JOINING:
            raise RefusedError(Code.REBALANCE_IN_PROGRESS)
        self._send_away(member.id, Code.REBALANCE_IN_PROGRESS)
        self._duties.pop(member.id, None)
        self._sessions.pop(member.id, None)
        self._syncing[member.id] = tell
        if roster.phase is Phase.SYNCING:
            if member.id != roster.leader:
                return
            parts = {each.member_id: each.assignment for each in request.assignments}
            members = {
                key: replace(each, assignment=parts.get(key, b""))
                for key, each in roster.members.items()
            }
            roster = self.roster = replace(roster, phase=Phase.STABLE, members=members)
        for waiting in [roster.members[key] for key in self._syncing]:
            self._syncing.pop(waiting.id)(synced(roster.protocol_type, roster.protocol, waiting))
            self.heard(waiting, now)

    def heartbeat(self, member: Member, now: float) -> Code:
        """Take a Heartbeat, and tell the member if it must join again."""
        self.heard(member, now)
        return Code.REBALANCE_IN_PROGRESS if self.roster.phase is Phase.JOINING else Code.NONE

    def heard(self, member: Member, now: float) -> None:
        """Begin a member's session anew. It has none while it waits for an answer."""
        if member.id not in self._joining and member.id not in self._syncing:
            super().heard(member, now)

    def leave(self, member_id: str, instance: str | None, now: float) -> None:
        """Let a member go, also one that has only been told its id."""
        if member_id in self._invited:
            self._expel([member_id], now)
        else:
            super().leave(member_id, instance, now)

    def tick(self, now: float) -> None:
        """Drop the members whose time is up, and wait no longer for those who do not join."""
        super().tick(now)
        if self.roster.phase is Phase.JOINING:
            self._rebalance(now)
        if self._joins_end <= now:
            # A static member keeps its place until its session ends.
            for member in self.roster.members.values():
                if member.id not in self._joining and member.instance is None:
                    self._drop(member.id)
            if self.roster.members and not self._joining:
                self._joins_end = now + max(self._rebalance_s(), 1.0)
            else:
                self._next_generation(now)

    def close(self, code: Code) -> None:
        """Answer all that wait."""
        for member_id in [*self._joining, *self._syncing]:
            self._send_away(member_id, code)

    def _restart(self, before: Member, join: Join, tell: TellJoined, now: float) -> None:
        """Give a static member's place to its new process: if possible, unnoticed by the others."""
        member, leader = replace(join.member, assignment=before.assignment), self.roster.leader
        self._send_away(before.id, Code.FENCED_INSTANCE_ID)
        self._drop(before.id)
        self._put(member)
        if leader == before.id:
            self.roster = replace(self.roster, leader=member.id)
        if self.roster.phase is not Phase.STABLE or self._vote() != self.roster.protocol:
            self._wait(member, tell, now)
            return
        self.heard(member, now)
        if join.version >= 9:
            tell(replace(self._joined(member.id), skip_assignment=leader == before.id))
        else:
            # It cannot be told to skip the assigning, so it must not learn that it leads (KIP-814).
            tell(replace(self._joined(member.id), leader=leader, members=()))

    def _wait(self, member: Member, tell: TellJoined, now: float) -> None:
        self._send_away(member.id, Code.REBALANCE_IN_PROGRESS)
        self._put(member)
        self._sessions.pop(member.id, None)
        self._joining[member.id] = tell
        self._rebalance(now)

    def _expel(self, member_ids: list[str], now: float) -> None:
        before = self.roster
        for member_id in member_ids:
            self._send_away(member_id, Code.UNKNOWN_MEMBER_ID)
            self._drop(member_id)
        if self.roster is not before or before.phase is Phase.JOINING:
            self._rebalance(now)

    def _drop(self, member_id: str) -> None:
        self._invited.discard(member_id)
        super()._drop(member_id)

    def _send_away(self, member_id: str, code: Code) -> None:
        if member_id in self._joining:
            self._joining.pop(member_id)(JoinGroupResponse(error_code=code, member_id=member_id))
        if member_id in self._syncing:
            self._syncing.pop(member_id)(SyncGroupResponse(error_code=code))

    def _rebalance(self, now: float) -> None:
        """Have everybody join, and go on if they have."""
        if self.roster.phase is not Phase.JOINING:
            self.roster = replace(self.roster, phase=Phase.JOINING)
            self._joins_end = now + self._rebalance_s()
            self._duties.clear()
            for member_id in list(self._syncing):
                self._send_away(member_id, Code.REBALANCE_IN_PROGRESS)
                self.heard(self.roster.members[member_id], now)
        members = self.roster.members
        expects_more = self._invited or now < self._gathers_until
        if not members or (len(self._joining) == len(members) and not expects_more):
            self._next_generation(now)

    def _next_generation(self, now: float) -> None:
        roster = replace(self.roster, epoch=self.roster.epoch + 1)
        joined, self._joining, self._joins_end = self._joining, {}, math.inf
        if not joined:
            self.roster = replace(roster, phase=Phase.EMPTY, protocol="", leader="")
            return
        leader = roster.leader if roster.leader in joined else next(iter(joined))
        self.roster = replace(roster, phase=Phase.SYNCING, protocol=self._vote(), leader=leader)
        self._duties = dict.fromkeys(roster.members, now + self._rebalance_s())
        for member_id, tell in joined.items():
            self.heard(roster.members[member_id], now)
            tell(self._joined(member_id))

    def _vote(self) -> str:
        """Return the protocol that most members like best, of those that all speak."""
        members = self.roster.members.values()
        shared = set(self._shared(next(iter(members))))
        votes = Counter(
            next((name for name, _ in each.protocols if name in shared), "") for each in members
        )
        return max(sorted(votes), key=votes.__getitem__)

    def _rebalance_s(self) -> float:
        return max((each.rebalance_ms for each in self.roster.members.values()), default=0) / 1000

    def _joined(self, member_id: str) -> JoinGroupResponse:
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
    """Refuse a SyncGroup that names another protocol than its sender was told."""
    named = (request.protocol_type or protocol_type, request.protocol_name or protocol)
    if named != (protocol_type, protocol):
        raise RefusedError(Code.INCONSISTENT_GROUP_PROTOCOL)


def synced(protocol_type: str, protocol: str, member: Member) -> SyncGroupResponse:
    """Return the answer that gives a member its assignment."""
    return SyncGroupResponse(
        protocol_type=protocol_type, protocol_name=protocol, assignment=member.assignment
    )
