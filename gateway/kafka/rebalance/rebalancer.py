"""Selects a group's rebalance protocol, and migrates a running group between the two."""

from __future__ import annotations

from msgspec.structs import replace

from corfu.core.steps import Steps
from corfu.gateway.kafka.messages import (
    ConsumerGroupHeartbeatResponse,
)
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import (
    CONSUMER,
    SESSION_TIMEOUT_RANGE_MS,
    GroupPhase,
    Roster,
    RosterChange,
)

from .base import JoinAttempt, JoinCallback
from .classic import ClassicProtocol
from .classic_encoding import read_assignment, read_subscription
from .consumer import (
    JOIN_EPOCH,
    ConsumerHeartbeat,
    ConsumerProtocol,
)
from .subscriptions import TopicCatalog, assignment_of


class GroupRebalancer:
    """Runs a group under the classic or the consumer protocol, and switches between them."""

    def __init__(self, roster: Roster, now: float) -> None:
        self.catalog = TopicCatalog()
        """Refresh it for the group's and the request's regexes before a join or heartbeat."""
        self.protocol = (
            ClassicProtocol(roster, now)
            if roster.classic
            else ConsumerProtocol(roster, self.catalog, now)
        )
        self._recorded, self._recorded_ids = self.protocol.roster, set(roster.members)
        self._recorded.members.changed.clear()

    @property
    def has_change(self) -> bool:
        """Whether the roster has changed since the last `take_change`."""
        return self.protocol.roster is not self._recorded

    def take_change(self) -> RosterChange:
        """Return the change of the roster since the last call."""
        roster, recorded = self.protocol.roster, self._recorded_ids
        changed, roster.members.changed = roster.members.changed, {}
        # A switch of protocols copies the members, which marks all that remain as changed.
        candidates = changed if roster.members is self._recorded.members else sorted(recorded)
        left = tuple(id_ for id_ in candidates if id_ in recorded and id_ not in roster.members)
        change = RosterChange(roster.snapshot(changed), left)
        recorded.difference_update(left)
        recorded.update(change.roster.members)
        self._recorded = roster
        return change

    def join(self, join: JoinAttempt, respond: JoinCallback, now: float) -> Steps[None]:
        """Handle JoinGroup. `respond` is called once, possibly much later."""
        if join.member.session_ms not in SESSION_TIMEOUT_RANGE_MS:
            raise RefusedError(Code.INVALID_SESSION_TIMEOUT)
        roster = self.protocol.roster
        if not roster.classic and not roster.members:
            self.protocol = ClassicProtocol(replace(roster, phase=GroupPhase.EMPTY), now)
        if isinstance(self.protocol, ClassicProtocol):
            self.protocol.join(join, respond, now)
        else:
            yield from self.protocol.join(join, respond, now)

    def heartbeat(self, member_id: str, instance: str | None, epoch: int, now: float) -> Code:
        """Handle Heartbeat. A group with only classic members left reverts to that protocol."""
        roster = self.protocol.roster
        if not roster.member(member_id, instance).protocols:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID)
        member = roster.current_member(member_id, instance, epoch)
        # Wait until all have the same epoch, so that none loses its partitions or a commit.
        if roster.is_stable and roster.members.classic_count == len(roster.members):
            self.protocol = ClassicProtocol(replace(roster, phase=GroupPhase.JOINING), now)
        return self.protocol.heartbeat(member, now)

    def consumer_heartbeat(
        self, consumer_heartbeat: ConsumerHeartbeat, now: float
    ) -> Steps[ConsumerGroupHeartbeatResponse]:
        """Handle a ConsumerGroupHeartbeat that has passed `check_heartbeat`."""
        old = self.protocol
        if isinstance(old, ConsumerProtocol):
            return (yield from old.consumer_heartbeat(consumer_heartbeat, now))
        if consumer_heartbeat.request.member_epoch != JOIN_EPOCH:
            raise RefusedError(Code.UNKNOWN_MEMBER_ID, "the member is not in the group")
        new = ConsumerProtocol((yield from self._converted(old.roster)), self.catalog, now)
        response = yield from new.consumer_heartbeat(consumer_heartbeat, now)
        old.close(Code.REBALANCE_IN_PROGRESS)
        self.protocol = new
        return response

    def close(self) -> None:
        """Fail all pending requests with NOT_COORDINATOR."""
        if isinstance(self.protocol, ClassicProtocol):
            self.protocol.close(Code.NOT_COORDINATOR)

    def _converted(self, roster: Roster) -> Steps[Roster]:
        """Convert a classic roster to the consumer protocol, or raise RefusedError."""
        incompatible = RefusedError(
            Code.GROUP_ID_NOT_FOUND,
            "the group's members use the classic protocol with an assignor of their own: "
            "stop them first, or join with group.protocol=classic",
        )
        members = {}
        for member in roster.members.values():
            if roster.protocol_type != CONSUMER or not member.protocols:
                raise incompatible
            try:
                subscription = read_subscription(member.protocols[0][1])
                assigned, user_data = read_assignment(member.assignment)
            except RefusedError as error:
                raise incompatible from error
            if user_data:
                raise incompatible
            given = self.catalog.by_id(assigned)
            yield 10 + len(subscription.topics) + len(given)
            members[member.id] = replace(
                member,
                epoch=roster.epoch,
                assignment=b"",
                topics=subscription.topics,
                target=assignment_of(given),
                given=assignment_of(given),
                # A cooperative member owns the partitions it joined with until it rejoins without
                # them.
                revoking=assignment_of(self.catalog.by_id(subscription.owned) - given),
            )
        return Roster(GroupPhase.ASSIGNING, roster.epoch + 1, CONSUMER, members=members)
