"""`group.protocol=consumer` (KIP-848), and how a running group moves between the two protocols.

Pure. The coordinator gives each member a target, and leads it there heartbeat by heartbeat: first
it lets go of what it must, then it gets what nobody else holds. Nobody waits for the whole group.
A method that refuses a request raises RefusedError.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from corfu.gateway.kafka.messages import (
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    JoinGroupResponse,
    SyncGroupRequest,
)
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import CONSUMER, SESSIONS_MS, Member, Phase, Roster

from .assignors import ASSIGNORS, assign
from .classic import Classic, Join, Rules, TellJoined, TellSynced, check_sync, synced
from .subscriptions import (
    Catalog,
    Listed,
    Place,
    places,
    read_assignment,
    read_subscription,
    share_of,
    write_assignment,
)

JOINS, LEAVES, RESTARTS = 0, -1, -2
"""Epochs with a meaning. A static member that restarts keeps its partitions for a session."""

WAITING_HEARTBEAT_MS = 500
"""How soon a member asks again while another still holds a partition of its target."""


class Beat(Struct, frozen=True):
    """A heartbeat, who sent it, and the group's configs."""

    request: ConsumerGroupHeartbeatRequest
    client: str
    host: str
    session_ms: int
    interval_ms: int


class Consumers(Rules):
    """A group whose coordinator assigns. Some members may still speak the classic protocol."""

    def __init__(self, roster: Roster, catalog: Catalog, now: float) -> None:
        super().__init__(roster, now)
        self._catalog = catalog
        self._assigned_from: Mapping[str, Listed] | None = None
        for member in roster.members.values():
            if member.revoking:
                self._oblige(member, now)

    def beat(self, beat: Beat, now: float) -> ConsumerGroupHeartbeatResponse:
        """Take a ConsumerGroupHeartbeat."""
        request = beat.request
        epoch = request.member_epoch
        if epoch < JOINS:
            member = self.roster.member(request.member_id, request.instance_id)
            if epoch == RESTARTS:
                self._put(replace(member, epoch=RESTARTS, previous_epoch=RESTARTS, revoking={}))
                self._duties.pop(member.id, None)
            else:
                self._expel([member.id], now)
            return ConsumerGroupHeartbeatResponse(member_id=member.id, member_epoch=epoch)
        owned = None
        if request.topic_partitions is not None:
            owned = {(t.topic_id, n) for t in request.topic_partitions for n in t.partitions}
        before = self._sender(request, owned)
        member = self._lead(_updated(before, beat), epoch, owned, now)
        answer = ConsumerGroupHeartbeatResponse(
            member_id=member.id, member_epoch=member.epoch, heartbeat_interval_ms=beat.interval_ms
        )
        if member.given != member.target:
            answer.heartbeat_interval_ms = min(beat.interval_ms, WAITING_HEARTBEAT_MS)
        # A client that has missed an answer says everything again, its timeout too.
        if request.rebalance_timeout_ms >= 0 or member.given != before.given:
            answer.assignment = answer.Assignment([answer.Topic(*t) for t in member.given.items()])
        return answer

    def _sender(self, request: ConsumerGroupHeartbeatRequest, owned: set[Place] | None) -> Member:
        if request.member_epoch == JOINS:
            holder = self.roster.static(request.instance_id)
            if holder is not None and not (
                holder.id == request.member_id or holder.epoch == RESTARTS or holder.protocols
            ):
                raise RefusedError(
                    Code.UNRELEASED_INSTANCE_ID, f"member {holder.id} still is {holder.instance}"
                )
            return self._admit(request.member_id, request.instance_id)
        member = self.roster.member(request.member_id, request.instance_id)
        missed_answer = (
            request.member_epoch == member.previous_epoch
            and owned is not None
            and owned <= places(member.given) | places(member.revoking)
        )
        if request.member_epoch != member.epoch and not missed_answer:
            raise RefusedError(
                Code.FENCED_MEMBER_EPOCH,
                f"the member's epoch is {member.epoch}, not {request.member_epoch}: "
                "it must give up its partitions and join again",
            )
        return member

    def _admit(self, member_id: str, instance: str | None) -> Member:
        """Return the member that joins: as it is known, as its last process left it, or new."""
        if member_id in self.roster.members:
            return self.roster.member(member_id, instance)
        if (before := self.roster.static(instance)) is not None:
            self._drop(before.id)
            self._put(replace(before, id=member_id, epoch=JOINS))
        else:
            self._check_room()
            self._put(Member(member_id, instance))
            self._outdate()
        return self.roster.members[member_id]

    def _lead(self, member: Member, epoch: int, owned: set[Place] | None, now: float) -> Member:
        """Take in what a member says, and bring it one step nearer to its target."""
        if _wishes(member) != _wishes(self.roster.members[member.id]):
            self._outdate()
        self._put(member)
        self._assign()
        member = self._reconciled(self.roster.members[member.id], epoch, owned, now)
        self._put(member)
        self.heard(member, now)
        return member

    def _reconciled(
        self, member: Member, epoch: int, owned: set[Place] | None, now: float
    ) -> Member:
        if _may_hold(owned, places(member.revoking)):
            return member
        self._duties.pop(member.id, None)
        if member.given != member.target:
            given, target = places(member.given), places(member.target)
            if _may_hold(owned, given - target):
                # It keeps its epoch, with which it commits what it lets go of.
                self._oblige(member, now)
                revoking = share_of(given - target)
                return replace(member, given=share_of(given & target), revoking=revoking)
            free = self._free(member)
            if epoch == JOINS and member.topics and member.regex:
                # As in Kafka, the topics that it names come first, the regex's a heartbeat later.
                topics = self._catalog.topics
                named = {topics[name].id for name in member.topics if name in topics}
                free = {place for place in free if place[0] in named}
            member = replace(member, given=share_of((given & target) | free))
        if member.epoch != self.roster.epoch:
            member = replace(member, epoch=self.roster.epoch, previous_epoch=epoch)
        return replace(member, revoking={})

    def _free(self, member: Member) -> set[Place]:
        """Return what a member lacks of its target and no other member holds."""
        lacking = places(member.target) - places(member.given)
        for other in self.roster.members.values():
            if lacking and other.id != member.id:
                lacking -= places(other.given) | places(other.revoking)
        return lacking

    def _assign(self) -> None:
        """Bring the targets up to date with the members and the topics."""
        if self.roster.phase is Phase.ASSIGNED and self._assigned_from is self._catalog.topics:
            return
        self._assigned_from = self._catalog.topics
        members = self.roster.members.values()
        targets = assign(members, self._catalog)
        if any(each.target != targets[each.id] for each in members):
            self._outdate()
            self._put(*(replace(each, target=targets[each.id]) for each in members))
        if self.roster.phase is Phase.ASSIGNING:
            self.roster = replace(self.roster, phase=Phase.ASSIGNED)

    def _outdate(self) -> None:
        if self.roster.phase is Phase.ASSIGNED:
            self.roster = replace(self.roster, phase=Phase.ASSIGNING, epoch=self.roster.epoch + 1)

    def _oblige(self, member: Member, now: float) -> None:
        self._duties.setdefault(member.id, now + member.rebalance_ms / 1000)

    def _expel(self, member_ids: list[str], now: float) -> None:
        for member_id in member_ids:
            self._drop(member_id)
        self._outdate()

    # Members that speak the classic protocol take each step in a rebalance of their own.

    def join(self, join: Join, tell: TellJoined, now: float) -> None:
        """Take a JoinGroup. Nobody is told that it leads."""
        self._check_protocols(join)
        asking = join.member
        if join.learns_id_first:
            tell(JoinGroupResponse(error_code=Code.MEMBER_ID_REQUIRED, member_id=asking.id))
            return
        protocol, metadata = asking.protocols[0]
        subscription = read_subscription(metadata)
        owned = self._catalog.by_id(subscription.owned)
        # One that was dropped must hear of it, or it would keep partitions that others have now.
        if not join.new and (asking.instance is not None or owned):
            self.roster.member(asking.id, asking.instance)
        known = self._admit(asking.id, asking.instance)
        member = replace(
            asking,
            instance=known.instance,
            topics=subscription.topics,
            epoch=known.epoch,
            target=known.target,
            given=known.given,
            revoking=known.revoking,
        )
        member = self._lead(member, known.epoch, owned, now)
        self._put(replace(member, assignment=write_assignment(self._catalog.by_name(member.given))))
        self._oblige(member, now)
        tell(
            JoinGroupResponse(
                generation_id=member.epoch,
                protocol_type=CONSUMER,
                protocol_name=protocol,
                member_id=member.id,
            )
        )

    def sync(self, request: SyncGroupRequest, tell: TellSynced, now: float) -> None:
        """Take a SyncGroup."""
        member = self.roster.current(
            request.member_id, request.group_instance_id, request.generation_id
        )
        if not member.protocols:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID)
        if not member.assignment or (member.epoch != self.roster.epoch and not member.revoking):
            raise RefusedError(Code.REBALANCE_IN_PROGRESS)
        protocol, _ = member.protocols[0]
        check_sync(request, CONSUMER, protocol)
        if not member.revoking:
            self._duties.pop(member.id, None)
        self.heard(member, now)
        tell(synced(CONSUMER, protocol, member))

    def heartbeat(self, member: Member, now: float) -> Code:
        """Take a Heartbeat, and tell the member to join if there is a step for it to take."""
        self.heard(member, now)
        if member.epoch == self.roster.epoch and not self._free(member):
            return Code.NONE
        self._oblige(member, now)
        return Code.REBALANCE_IN_PROGRESS


def _may_hold(owned: set[Place] | None, partitions: set[Place]) -> bool:
    """Tell if a member may have any of these. None: it has not said what it owns."""
    return bool(partitions if owned is None else partitions & owned)


def _wishes(member: Member) -> object:
    return member.topics, member.regex, member.assignor


def _updated(member: Member, beat: Beat) -> Member:
    """Return a member with what its heartbeat says. What that leaves out stays as it is."""
    request = beat.request
    if request.member_epoch == JOINS:
        member = replace(member, topics=(), regex="", assignor="", protocols=(), assignment=b"")
    names, regex = request.subscribed_topic_names, request.subscribed_topic_regex
    rebalance_ms = request.rebalance_timeout_ms
    return replace(
        member,
        client=beat.client,
        host=beat.host,
        session_ms=beat.session_ms,
        rebalance_ms=member.rebalance_ms if rebalance_ms < 0 else rebalance_ms,
        rack=request.rack_id or member.rack,
        topics=member.topics if names is None else tuple(sorted(set(names))),
        regex=member.regex if regex is None else regex,
        assignor=request.server_assignor or member.assignor,
    )


def check_beat(request: ConsumerGroupHeartbeatRequest) -> None:
    """Refuse a heartbeat that no group could take."""
    epoch = request.member_epoch
    silent = request.subscribed_topic_names is None and request.subscribed_topic_regex is None
    owns = request.topic_partitions is None or bool(request.topic_partitions)
    for wrong, why in (
        (not request.group_id.strip(), "the group id is empty"),
        (not request.member_id, "the member id is empty"),
        (request.instance_id == "", "the instance id is empty"),
        (request.rack_id == "", "the rack id is empty"),
        (epoch < RESTARTS, f"{epoch} is no epoch"),
        (epoch == RESTARTS and request.instance_id is None, "epoch -2 needs an instance id"),
        (epoch == JOINS and request.rebalance_timeout_ms < 0, "joining needs a rebalance timeout"),
        (epoch == JOINS and owns, "joining needs an empty list of partitions"),
        (epoch == JOINS and silent, "joining needs topics or a regex"),
    ):
        if wrong:
            raise RefusedError(Code.INVALID_REQUEST, why)
    if request.server_assignor not in (None, *ASSIGNORS):
        raise RefusedError(
            Code.UNSUPPORTED_ASSIGNOR,
            f"there is no assignor {request.server_assignor}: use {' or '.join(ASSIGNORS)}",
        )


class LiveGroup:
    """A group at its coordinator, under the rules of the protocol that its members need."""

    def __init__(self, roster: Roster, now: float) -> None:
        self.catalog = Catalog()
        """Must have studied the group's regexes, and the request's, before `join` and `beat`."""
        self.rules = (
            Classic(roster, now) if roster.classic else Consumers(roster, self.catalog, now)
        )

    def join(self, join: Join, tell: TellJoined, now: float) -> None:
        """Take a JoinGroup; `tell` is called once, maybe much later."""
        if join.member.session_ms not in SESSIONS_MS:
            raise RefusedError(Code.INVALID_SESSION_TIMEOUT)
        roster = self.rules.roster
        if not roster.classic and not roster.members:
            self.rules = Classic(replace(roster, phase=Phase.EMPTY), now)
        self.rules.join(join, tell, now)

    def heartbeat(self, member_id: str, instance: str | None, epoch: int, now: float) -> Code:
        """Take a Heartbeat. A group that has only classic members left becomes classic again."""
        roster = self.rules.roster
        if not roster.member(member_id, instance).protocols:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID)
        member = roster.current(member_id, instance, epoch)
        # Only once all have the same epoch: then none loses its partitions or a commit over it.
        if roster.settled and all(each.protocols for each in roster.members.values()):
            self.rules = Classic(replace(roster, phase=Phase.JOINING), now)
        return self.rules.heartbeat(member, now)

    def beat(self, beat: Beat, now: float) -> ConsumerGroupHeartbeatResponse:
        """Take a ConsumerGroupHeartbeat that `check_beat` has passed."""
        old = self.rules
        if isinstance(old, Consumers):
            return old.beat(beat, now)
        if beat.request.member_epoch != JOINS:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID, "the member is not in the group")
        new = Consumers(self._converted(old.roster), self.catalog, now)
        answer = new.beat(beat, now)
        old.close(Code.REBALANCE_IN_PROGRESS)
        self.rules = new
        return answer

    def close(self) -> None:
        """Send all that wait to the next coordinator."""
        if isinstance(self.rules, Classic):
            self.rules.close(Code.NOT_COORDINATOR)

    def _converted(self, roster: Roster) -> Roster:
        """Return a classic roster as one whose coordinator assigns."""
        refusal = RefusedError(
            Code.GROUP_ID_NOT_FOUND,
            "the group's members use the classic protocol with an assignor of their own: "
            "stop them first, or join with group.protocol=classic",
        )
        members = {}
        for member in roster.members.values():
            if roster.protocol_type != CONSUMER or not member.protocols:
                raise refusal
            try:
                subscription = read_subscription(member.protocols[0][1])
                assigned, user_data = read_assignment(member.assignment)
            except RefusedError as error:
                raise refusal from error
            if user_data:
                raise refusal
            given = self.catalog.by_id(assigned)
            members[member.id] = replace(
                member,
                epoch=roster.epoch,
                assignment=b"",
                topics=subscription.topics,
                target=share_of(given),
                given=share_of(given),
                # A cooperative member holds what it joined with until it joins without.
                revoking=share_of(self.catalog.by_id(subscription.owned) - given),
            )
        return Roster(Phase.ASSIGNING, roster.epoch + 1, CONSUMER, members=members)
