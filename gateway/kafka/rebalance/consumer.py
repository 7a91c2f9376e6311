"""The consumer group protocol (`group.protocol=consumer`, KIP-848).

The coordinator computes a target assignment for each member, and moves the member towards it with
each heartbeat. The member first revokes the partitions that it must give up, and then receives
those that no other member holds. No member waits for the whole group. Methods reject a request by
raising RefusedError. Until a method that runs in steps has finished, no other may be called.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from corfu.core.steps import Steps
from corfu.gateway.kafka.messages import (
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    JoinGroupResponse,
    SyncGroupRequest,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import CONSUMER, GroupPhase, KafkaMember, Roster

from .assignors import ASSIGNORS, assign
from .base import GroupProtocol, JoinAttempt, JoinCallback, SyncCallback, check_sync, sync_response
from .classic_encoding import SUBSCRIBED_TOPICS_MAX, read_subscription, write_assignment
from .subscriptions import (
    TopicCatalog,
    TopicInfo,
    TopicPartition,
    assignment_of,
    partitions_of,
)

JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH = 0, -1, -2
"""Special member epochs. A static member that leaves keeps its partitions for one session."""

WAITING_HEARTBEAT_MS = 500
"""The heartbeat interval while another member still holds a partition of the member's target."""

_LARGE_GROUP_MEMBERS = 100
"""From this size on, changes share a run of the assignor, which visits all members."""

_ASSIGNMENT_INTERVAL_S_PER_MEMBER = 0.0005
"""The shortest time between two runs of the assignor in such a group: 5 s for 10,000 members."""


class ConsumerHeartbeat(Struct, frozen=True):
    """A ConsumerGroupHeartbeat request, with its sender and the group's timeouts."""

    request: ConsumerGroupHeartbeatRequest
    client: str
    host: str
    session_ms: int
    interval_ms: int


class ConsumerProtocol(GroupProtocol):
    """A group whose coordinator assigns partitions. Some members may use the classic protocol."""

    def __init__(self, roster: Roster, catalog: TopicCatalog, now: float) -> None:
        super().__init__(roster, now)
        self._catalog = catalog
        self._assigned_from: Mapping[str, TopicInfo] | None = None
        self._rights_revision = 0
        self._next_assignment_at = -math.inf
        for member in roster.members.values():
            if member.revoking:
                self._start_rebalance_timer(member, now)

    def consumer_heartbeat(
        self, consumer_heartbeat: ConsumerHeartbeat, now: float
    ) -> Steps[ConsumerGroupHeartbeatResponse]:
        """Handle ConsumerGroupHeartbeat."""
        request = consumer_heartbeat.request
        epoch = request.member_epoch
        if epoch < JOIN_EPOCH:
            member = self.roster.member(request.member_id, request.instance_id)
            if epoch == STATIC_LEAVE_EPOCH:
                self._put_members(
                    replace(
                        member,
                        epoch=STATIC_LEAVE_EPOCH,
                        previous_epoch=STATIC_LEAVE_EPOCH,
                        revoking={},
                    )
                )
                self._rebalance_deadlines.discard(member.id)
            else:
                self._remove_members([member.id], now)
            return ConsumerGroupHeartbeatResponse(member_id=member.id, member_epoch=epoch)
        owned = None
        if request.topic_partitions is not None:
            owned = {(t.topic_id, n) for t in request.topic_partitions for n in t.partitions}
            yield len(owned)
        before = self._find_sender(request, owned)
        member = yield from self._advance_member(
            _updated(before, consumer_heartbeat), epoch, owned, now
        )
        response = ConsumerGroupHeartbeatResponse(
            member_id=member.id,
            member_epoch=member.epoch,
            heartbeat_interval_ms=consumer_heartbeat.interval_ms,
        )
        if member.given != member.target or self.roster.phase is GroupPhase.ASSIGNING:
            waiting_ms = max(WAITING_HEARTBEAT_MS, int(self._assignment_interval_s() * 1000))
            response.heartbeat_interval_ms = min(consumer_heartbeat.interval_ms, waiting_ms)
        # A client that missed a response resends all fields, including its rebalance timeout.
        if request.rebalance_timeout_ms >= 0 or member.given != before.given:
            response.assignment = response.Assignment(
                [response.Topic(*t) for t in member.given.items()]
            )
        return response

    def _find_sender(
        self, request: ConsumerGroupHeartbeatRequest, owned: set[TopicPartition] | None
    ) -> KafkaMember:
        if request.member_epoch == JOIN_EPOCH:
            holder = self.roster.static_member(request.instance_id)
            if holder is not None and not (
                holder.id == request.member_id
                or holder.epoch == STATIC_LEAVE_EPOCH
                or holder.protocols
            ):
                raise RefusedError(
                    Code.UNRELEASED_INSTANCE_ID,
                    f"instance id {holder.instance} is still in use by member {holder.id}",
                )
            return self._admit(request.member_id, request.instance_id)
        member = self.roster.member(request.member_id, request.instance_id)
        missed_response = (
            request.member_epoch == member.previous_epoch
            and owned is not None
            and owned <= partitions_of(member.given) | partitions_of(member.revoking)
        )
        if request.member_epoch != member.epoch and not missed_response:
            raise RefusedError(
                Code.FENCED_MEMBER_EPOCH,
                f"the member's epoch is {member.epoch}, not {request.member_epoch}: "
                "it must give up its partitions and join again",
            )
        return member

    def _admit(self, member_id: str, instance: str | None) -> KafkaMember:
        """Return the joining member: an existing one, a restarted static one, or a new one."""
        if member_id in self.roster.members:
            return self.roster.member(member_id, instance)
        if (before := self.roster.static_member(instance)) is not None:
            self._drop(before.id)
            self._put_members(replace(before, id=member_id, epoch=JOIN_EPOCH))
        else:
            self._check_size()
            self._put_members(KafkaMember(member_id, instance))
            self._invalidate_assignment()
        return self.roster.members[member_id]

    def _advance_member(
        self, member: KafkaMember, epoch: int, owned: set[TopicPartition] | None, now: float
    ) -> Steps[KafkaMember]:
        """Record a member's subscription, and move it one step towards its target assignment."""
        if _assignment_inputs(member) != _assignment_inputs(self.roster.members[member.id]):
            self._invalidate_assignment()
        self._put_members(member)
        yield from self._assign(member, now)
        member = yield from self._reconciled(self.roster.members[member.id], epoch, owned, now)
        self._put_members(member)
        self.renew_session(member, now)
        return member

    def _reconciled(
        self, member: KafkaMember, epoch: int, owned: set[TopicPartition] | None, now: float
    ) -> Steps[KafkaMember]:
        if _may_own(owned, partitions_of(member.revoking)):
            return member
        self._rebalance_deadlines.discard(member.id)
        if member.given != member.target:
            given = partitions_of(member.given)
            yield len(given)
            target = partitions_of(member.target)
            yield (cost_us := len(given) + len(target))
            if _may_own(owned, given - target):
                # The member keeps its epoch, which it needs to commit offsets while revoking.
                self._start_rebalance_timer(member, now)
                revoking = assignment_of(given - target)
                yield cost_us
                given &= target
                yield cost_us
                return replace(member, given=assignment_of(given), revoking=revoking)
            free = self._available_partitions(member)
            yield cost_us
            if epoch == JOIN_EPOCH and member.topics and member.regex:
                # As in Kafka, named topics are assigned first, and regex matches a heartbeat later.
                topics = self._catalog.topics
                named = {topics[name].id for name in member.topics if name in topics}
                free = {partition for partition in free if partition[0] in named}
            free |= given & target
            yield cost_us
            member = replace(member, given=assignment_of(free))
            yield cost_us
        if member.epoch != (target_epoch := self._target_epoch(now)):
            member = replace(member, epoch=target_epoch, previous_epoch=epoch)
        return replace(member, revoking={})

    def _available_partitions(self, member: KafkaMember) -> set[TopicPartition]:
        """Return the partitions that a member lacks from its target and no other member holds."""
        if member.given == member.target:
            return set()
        missing = partitions_of(member.target) - partitions_of(member.given)
        holders, own = self.roster.members.holders, partitions_of(member.revoking)
        return {each for each in missing if holders.get(each, 0) == (each in own)}

    def _target_epoch(self, now: float) -> int:
        """Return the epoch that members should have: the previous one until the assignor is due."""
        is_delayed = self.roster.phase is GroupPhase.ASSIGNING and now < self._next_assignment_at
        return self.roster.epoch - is_delayed

    def _assignment_interval_s(self) -> float:
        count = len(self.roster.members)
        return count * _ASSIGNMENT_INTERVAL_S_PER_MEMBER if count >= _LARGE_GROUP_MEMBERS else 0.0

    def _assign(self, sender: KafkaMember, now: float) -> Steps[None]:
        """Recompute the target assignments if the members, rights or topics have changed."""
        catalog = self._catalog
        if (
            self.roster.phase is GroupPhase.ASSIGNED
            and self._assigned_from is catalog.topics
            and self._rights_revision == catalog.rights_revision
        ):
            return
        if now < self._next_assignment_at:
            yield from self._restrict_target(sender)
            return
        if interval_s := self._assignment_interval_s():
            self._next_assignment_at = now + interval_s
        self._assigned_from, self._rights_revision = catalog.topics, catalog.rights_revision
        members = self.roster.members.values()
        targets = yield from assign(members, self._catalog)
        if changed := [each for each in members if each.target != targets[each.id]]:
            self._invalidate_assignment()
            self._put_members(*(replace(each, target=targets[each.id]) for each in changed))
        if self.roster.phase is GroupPhase.ASSIGNING:
            self.roster = replace(self.roster, phase=GroupPhase.ASSIGNED)

    def _restrict_target(self, member: KafkaMember) -> Steps[None]:
        """Remove the topics that a member may no longer get, without waiting for the assignor."""
        allowed = {self._catalog.topics[name].id for name in self._catalog.names(member)}
        yield len(allowed)
        if not allowed.issuperset(member.target):
            self._invalidate_assignment()
            target = {id_: numbers for id_, numbers in member.target.items() if id_ in allowed}
            self._put_members(replace(member, target=target))

    def _invalidate_assignment(self) -> None:
        if self.roster.phase is GroupPhase.ASSIGNED:
            self.roster = replace(
                self.roster, phase=GroupPhase.ASSIGNING, epoch=self.roster.epoch + 1
            )

    def _start_rebalance_timer(self, member: KafkaMember, now: float) -> None:
        if member.id not in self._rebalance_deadlines:
            self._rebalance_deadlines[member.id] = now + member.rebalance_ms / 1000

    def _remove_members(self, member_ids: list[str], now: float) -> None:
        for member_id in member_ids:
            self._drop(member_id)
        self._invalidate_assignment()

    # A member that uses the classic protocol takes each step through its own join and sync.

    def join(self, join: JoinAttempt, respond: JoinCallback, now: float) -> Steps[None]:
        """Handle JoinGroup. No member is ever named as the leader."""
        self._check_protocols(join)
        joining = join.member
        if join.needs_member_id:
            respond(JoinGroupResponse(error_code=Code.MEMBER_ID_REQUIRED, member_id=joining.id))
            return
        protocol, metadata = joining.protocols[0]
        subscription = read_subscription(metadata)
        yield len(subscription.topics) + len(subscription.owned)
        owned = self._catalog.by_id(subscription.owned)
        yield len(owned)
        # A removed member must get an error, or it would keep partitions that others now own.
        if not join.new and (joining.instance is not None or owned):
            self.roster.member(joining.id, joining.instance)
        known = self._admit(joining.id, joining.instance)
        member = replace(
            joining,
            instance=known.instance,
            topics=subscription.topics,
            epoch=known.epoch,
            target=known.target,
            given=known.given,
            revoking=known.revoking,
        )
        member = yield from self._advance_member(member, known.epoch, owned, now)
        self._put_members(
            replace(member, assignment=write_assignment(self._catalog.by_name(member.given)))
        )
        self._start_rebalance_timer(member, now)
        respond(
            JoinGroupResponse(
                generation_id=member.epoch,
                protocol_type=CONSUMER,
                protocol_name=protocol,
                member_id=member.id,
            )
        )

    def sync(self, request: SyncGroupRequest, respond: SyncCallback, now: float) -> None:
        """Handle SyncGroup."""
        member = self.roster.current_member(
            request.member_id, request.group_instance_id, request.generation_id
        )
        if not member.protocols:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID)
        if not member.assignment or (
            member.epoch != self._target_epoch(now) and not member.revoking
        ):
            raise RefusedError(Code.REBALANCE_IN_PROGRESS)
        protocol, _ = member.protocols[0]
        check_sync(request, CONSUMER, protocol)
        if not member.revoking:
            self._rebalance_deadlines.discard(member.id)
        self.renew_session(member, now)
        respond(sync_response(CONSUMER, protocol, member))

    def heartbeat(self, member: KafkaMember, now: float) -> Code:
        """Handle Heartbeat. Ask the member to rejoin if its assignment can make progress."""
        self.renew_session(member, now)
        if member.epoch == self._target_epoch(now) and not self._available_partitions(member):
            return Code.NONE
        self._start_rebalance_timer(member, now)
        return Code.REBALANCE_IN_PROGRESS


def _may_own(owned: set[TopicPartition] | None, partitions: set[TopicPartition]) -> bool:
    """Return True if a member may own any of `partitions`. `owned` is None if not reported."""
    return bool(partitions if owned is None else partitions & owned)


def _assignment_inputs(member: KafkaMember) -> object:
    return member.topics, member.regex, member.assignor


def _updated(member: KafkaMember, consumer_heartbeat: ConsumerHeartbeat) -> KafkaMember:
    """Return a member updated from its heartbeat. Fields that the heartbeat omits are kept."""
    request = consumer_heartbeat.request
    if request.member_epoch == JOIN_EPOCH:
        member = replace(member, topics=(), regex="", assignor="", protocols=(), assignment=b"")
    names, regex = request.subscribed_topic_names, request.subscribed_topic_regex
    rebalance_ms = request.rebalance_timeout_ms
    return replace(
        member,
        client=consumer_heartbeat.client,
        host=consumer_heartbeat.host,
        session_ms=consumer_heartbeat.session_ms,
        rebalance_ms=member.rebalance_ms if rebalance_ms < 0 else rebalance_ms,
        rack=request.rack_id or member.rack,
        topics=member.topics if names is None else tuple(sorted(set(names))),
        regex=member.regex if regex is None else regex,
        assignor=request.server_assignor or member.assignor,
    )


def check_heartbeat(request: ConsumerGroupHeartbeatRequest) -> None:
    """Reject a heartbeat that is invalid regardless of the group's state."""
    epoch = request.member_epoch
    has_no_subscription = (
        request.subscribed_topic_names is None and request.subscribed_topic_regex is None
    )
    owns = request.topic_partitions is None or bool(request.topic_partitions)
    for is_invalid, reason in (
        (not request.group_id.strip(), "the group id is empty"),
        (not request.member_id, "the member id is empty"),
        (request.instance_id == "", "the instance id is empty"),
        (request.rack_id == "", "the rack id is empty"),
        (epoch < STATIC_LEAVE_EPOCH, f"member epoch {epoch} is invalid: expected -2 or higher"),
        (
            epoch == STATIC_LEAVE_EPOCH and request.instance_id is None,
            "epoch -2 needs an instance id",
        ),
        (
            epoch == JOIN_EPOCH and request.rebalance_timeout_ms < 0,
            "joining needs a rebalance timeout",
        ),
        (epoch == JOIN_EPOCH and owns, "joining needs an empty list of partitions"),
        (epoch == JOIN_EPOCH and has_no_subscription, "joining needs topics or a regex"),
        (
            len(request.subscribed_topic_names or ()) > SUBSCRIBED_TOPICS_MAX,
            f"a member can subscribe to at most {SUBSCRIBED_TOPICS_MAX} topics",
        ),
    ):
        if is_invalid:
            raise RefusedError(Code.INVALID_REQUEST, reason)
    if request.server_assignor not in (None, *ASSIGNORS):
        raise RefusedError(
            Code.UNSUPPORTED_ASSIGNOR,
            f"unknown assignor {request.server_assignor}: use {' or '.join(ASSIGNORS)}",
        )
