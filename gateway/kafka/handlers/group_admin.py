"""The handler for group administration: listing, describing and deleting groups and offsets."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from corfu.cluster.rights import ResourceType
from corfu.core.steps import Steps
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition, ReadCache
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.messages import (
    ConsumerGroupDescribeRequest,
    ConsumerGroupDescribeResponse,
    DeleteGroupsRequest,
    DeleteGroupsResponse,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ListGroupsRequest,
    ListGroupsResponse,
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    RequestContext,
)
from corfu.gateway.kafka.rebalance.assignors import preferred_assignor
from corfu.gateway.kafka.rebalance.classic_encoding import read_subscription
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import (
    CONSUMER,
    CommittedOffset,
    GroupPhase,
    KafkaMember,
    PartitionAssignment,
    Roster,
)
from corfu.gateway.kafka.state.model import empty_group, slot_of_name
from corfu.keys import Role

from .active_group import ActiveKafkaGroup
from .groups import ITEM_US, KafkaGroupHandler, require_group_id

SWEEP_INTERVAL_S = 600.0
"""Interval of the sweep for groups that have no members and no usable committed offsets."""

_GROUP_US = 30
"""Estimated cost of opening a group for a request."""

_READ, _DELETE, _DESCRIBE, _DESCRIBE_CONFIGS, _ALTER_CONFIGS = (1 << n for n in (3, 6, 8, 10, 11))


class GroupAdminHandler:
    """Handles group admin requests. As in Kafka, a gateway serves the groups it coordinates."""

    def __init__(self, broker: Broker, coordinator: KafkaGroupHandler, cache: ReadCache) -> None:
        self._broker, self._coordinator, self._cache = broker, coordinator, cache

    async def run(self) -> None:
        """Delete the groups that two consecutive sweeps find obsolete."""
        candidates, budget = set[str](), WorkBudget(self._broker.scheduler)
        while True:
            await self._broker.log.endpoint.sleep(SWEEP_INTERVAL_S)
            before, candidates = candidates, set()
            async for name in budget.paced(list(self._broker.state.groups.named), _GROUP_US):
                if self._broker.fence(slot_of_name(name)) is None or not self._is_obsolete(name):
                    continue
                candidates.add(name)
                if name in before:
                    # If another gateway has taken over the group, its sweeps will delete it.
                    with suppress(RefusedError):
                        async with self._coordinator.use_group(name, None) as group, group.change():
                            if group.rebalancer.protocol.is_empty and not group.busy:
                                group.delete()

    def _is_obsolete(self, name: str) -> bool:
        if (group := empty_group(self._broker.state, name)) is None:
            return False
        return all(
            self._is_before_start(each)
            for topic in group.commits.values()
            for each in topic.values()
        )

    def _is_before_start(self, commit: CommittedOffset) -> bool:
        """Return True if the record at a committed offset is known to be trimmed or deleted."""
        topic, number = self._broker.state.topics[commit.topic], commit.partition
        if not 0 <= number < len(topic.partitions):
            return True
        led = LedPartition((commit.topic, number), topic, topic.partitions[number], fence=0)
        return 0 <= commit.offset < self._cache.start(led)

    async def list_groups(
        self, request: ListGroupsRequest, context: RequestContext
    ) -> ListGroupsResponse:
        """Handle ListGroups."""
        if self._broker.is_disconnected:
            # Clients would take an incomplete list as final.
            raise RefusedError(Code.COORDINATOR_LOAD_IN_PROGRESS)
        paced = context.budget.paced
        states = {each.strip().lower() async for each in paced(request.states_filter, 1)}
        kinds = {each.lower() async for each in paced(request.types_filter, 1)}
        listed = []
        groups = list(self._broker.state.groups.named.items())
        async for name, group in paced(groups, ITEM_US):
            if self._broker.fence(slot_of_name(name)) is None:
                continue
            state, kind = group.roster.state, group.roster.kind
            if (not states or state.lower() in states) and (not kinds or kind in kinds):
                listed.append(
                    ListGroupsResponse.Group(name, group.roster.protocol_type, state, kind)
                )
        return ListGroupsResponse(groups=listed)

    async def describe(
        self, request: DescribeGroupsRequest, context: RequestContext
    ) -> DescribeGroupsResponse:
        """Handle DescribeGroups, which covers groups that use the classic protocol."""
        responses = []
        async for name in context.budget.paced(dict.fromkeys(request.groups), _GROUP_US):
            responses.append(response := DescribeGroupsResponse.Group(group_id=name))
            try:
                roster = await self._roster(response.group_id, "classic", context)
            except RefusedError as error:
                missing = error.code is Code.GROUP_ID_NOT_FOUND
                response.group_state = "Dead" if missing else ""
                if not missing or context.version >= 6:
                    response.error_code, response.error_message = error.code, error.text or None
            else:
                response.group_state, response.protocol_type = roster.state, roster.protocol_type
                response.protocol_data = (
                    roster.protocol if roster.phase is GroupPhase.STABLE else ""
                )
                response.members = [
                    _classic_member(roster, each)
                    async for each in context.budget.paced(roster.members.values(), ITEM_US)
                ]
            if request.include_authorized_operations and not response.error_code:
                response.authorized_operations = _operations(context, name)
        return DescribeGroupsResponse(groups=responses)

    async def describe_consumers(
        self, request: ConsumerGroupDescribeRequest, context: RequestContext
    ) -> ConsumerGroupDescribeResponse:
        """Handle ConsumerGroupDescribe, which covers groups that use the consumer protocol."""
        responses = []
        async for name in context.budget.paced(dict.fromkeys(request.group_ids), _GROUP_US):
            responses.append(response := ConsumerGroupDescribeResponse.Group(group_id=name))
            try:
                roster = await self._roster(
                    require_group_id(response.group_id), "consumer", context
                )
            except RefusedError as error:
                response.error_code, response.error_message = error.code, error.text or None
                continue
            response.group_state, response.group_epoch = roster.state, roster.epoch
            response.assignment_epoch = roster.epoch - (roster.phase is GroupPhase.ASSIGNING)
            response.assignor_name = preferred_assignor(roster.members.values())
            response.members = members = []
            for each in roster.members.values():
                await context.budget.spend(ITEM_US * (1 + len(each.given) + len(each.target)))
                members.append(self._consumer(each))
            if request.include_authorized_operations:
                response.authorized_operations = _operations(context, name)
        return ConsumerGroupDescribeResponse(groups=responses)

    async def _roster(self, name: str, kind: str, context: RequestContext) -> Roster:
        async with self._coordinator.use_group(name, context.session) as group:
            _check_exists(group)
            if group.roster.kind != kind:
                raise RefusedError(Code.GROUP_ID_NOT_FOUND, f"Group {name} is not a {kind} group.")
            return group.roster.snapshot(group.roster.members)

    def _consumer(self, member: KafkaMember) -> ConsumerGroupDescribeResponse.Member:
        return ConsumerGroupDescribeResponse.Member(
            member_id=member.id,
            instance_id=member.instance,
            rack_id=member.rack,
            member_epoch=member.epoch,
            client_id=member.client,
            client_host=f"/{member.host}",
            subscribed_topic_names=member.topics,
            subscribed_topic_regex=member.regex,
            assignment=self._assignment(member.given),
            target_assignment=self._assignment(member.target),
            member_type=0 if member.protocols else 1,
        )

    def _assignment(
        self, assignment: PartitionAssignment
    ) -> ConsumerGroupDescribeResponse.Assignment:
        topics = filter(None, map(self._broker.state.topic_by_id, assignment))
        return ConsumerGroupDescribeResponse.Assignment(
            [ConsumerGroupDescribeResponse.Topic(t.id, t.name, assignment[t.id]) for t in topics]
        )

    async def delete(
        self, request: DeleteGroupsRequest, context: RequestContext
    ) -> DeleteGroupsResponse:
        """Handle DeleteGroups."""
        results = []
        async for name in context.budget.paced(dict.fromkeys(request.groups_names), _GROUP_US):
            results.append(result := DeleteGroupsResponse.Result(name))
            try:
                async with (
                    self._coordinator.use_group(name, context.session) as group,
                    group.change(),
                ):
                    _check_exists(group)
                    group.delete()
            except RefusedError as error:
                result.error_code = error.code
        return DeleteGroupsResponse(results=results)

    async def delete_offsets(
        self, request: OffsetDeleteRequest, context: RequestContext
    ) -> OffsetDeleteResponse:
        """Handle OffsetDelete."""
        await self._coordinator.catch_up(context, [request.group_id])
        budget, wanted = context.budget, dict[str, dict[int, Code]]()
        async for requested in budget.paced(request.topics, ITEM_US):
            codes = wanted.setdefault(requested.name, {})
            async for each in budget.paced(requested.partitions, ITEM_US):
                codes[each.partition_index] = Code.UNKNOWN_TOPIC_OR_PARTITION
        group_id = require_group_id(request.group_id)
        async with self._coordinator.use_group(group_id, context.session) as group, group.change():
            await self._coordinator.refresh_catalog(group)
            _check_exists(group)
            subscribed, deleted = await budget.run(_subscribed(group)), []
            for name, codes in wanted.items():
                await budget.spend(1 + len(codes))
                if (topic := self._broker.state.topic(name)) is None:
                    continue
                numbers = [number for number in codes if 0 <= number < len(topic.partitions)]
                if topic.name in subscribed:
                    codes.update(dict.fromkeys(numbers, Code.GROUP_SUBSCRIBED_TO_TOPIC))
                else:
                    codes.update(dict.fromkeys(numbers, Code.NONE))
                    deleted += [(topic.generation, number) for number in numbers]
            group.delete_offsets(deleted)
        topics = []
        async for name, codes in budget.paced(wanted.items(), ITEM_US):
            partitions = [
                OffsetDeleteResponse.Partition(number, code)
                async for number, code in budget.paced(codes.items(), ITEM_US)
            ]
            topics.append(OffsetDeleteResponse.Topic(name, partitions))
        return OffsetDeleteResponse(topics=topics)


def _check_exists(group: ActiveKafkaGroup) -> None:
    if not group.exists:
        raise RefusedError(Code.GROUP_ID_NOT_FOUND, f"Group {group.name} not found.")


def _subscribed(group: ActiveKafkaGroup) -> Steps[set[str]]:
    """Return the topics that a group subscribes to, or raise RefusedError if that is unknown."""
    roster, subscribed = group.roster, set[str]()
    for member in roster.members.values():
        names: Sequence[str] = ()
        if not roster.classic:
            names = group.rebalancer.catalog.names(member)
        elif roster.protocol_type != CONSUMER:
            raise RefusedError(Code.NON_EMPTY_GROUP)
        elif member.protocols:
            try:
                names = read_subscription(member.protocols[0][1]).topics
            except RefusedError as error:
                raise RefusedError(Code.NON_EMPTY_GROUP) from error
        subscribed.update(names)
        yield ITEM_US + len(names)
    return subscribed


def _classic_member(roster: Roster, member: KafkaMember) -> DescribeGroupsResponse.Member:
    shown = DescribeGroupsResponse.Member(member.id, member.instance, member.client)
    shown.client_host = f"/{member.host}"
    if roster.phase is GroupPhase.STABLE:
        shown.member_metadata = member.metadata(roster.protocol)
        shown.member_assignment = member.assignment
    return shown


def _operations(context: RequestContext, group: str) -> int:
    """Return the group operations that a client may perform, as Kafka's ACL bit field."""
    if (tenant := context.session.tenant) is not None and tenant.rules is not None:
        known = _READ | _DESCRIBE | _DESCRIBE_CONFIGS | _DELETE | _ALTER_CONFIGS
        return tenant.rules.operation_bits(ResourceType.GROUP, group) & known
    admin = (context.session.role or Role.READER) >= Role.ADMIN
    return _READ | _DESCRIBE | _DESCRIBE_CONFIGS | (_DELETE | _ALTER_CONFIGS if admin else 0)
