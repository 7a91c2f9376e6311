"""The desk for those who look after Kafka's groups: list, describe, delete."""

from __future__ import annotations

from contextlib import suppress

from corfu.gateway.core.broker import Books
from corfu.gateway.core.read_cache import Led, Shelf
from corfu.gateway.kafka.messages import (
    Caller,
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
)
from corfu.gateway.kafka.rebalance.assignors import favourite
from corfu.gateway.kafka.rebalance.subscriptions import read_subscription
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import (
    CONSUMER,
    Commit,
    Group,
    Member,
    Phase,
    Roster,
    Share,
    Uncommitted,
)
from corfu.gateway.state.model import slot_of_name
from corfu.keys import Role

from .groups import Coordinator, OpenGroup, named

SWEEP_S = 600.0
"""How often groups are looked for that have neither a member nor a commit of any use."""

_READ, _DELETE, _DESCRIBE, _DESCRIBE_CONFIGS, _ALTER_CONFIGS = (1 << n for n in (3, 6, 8, 10, 11))


class GroupAdmin:
    """See the module. As in Kafka, each gateway answers for the groups that it coordinates."""

    def __init__(self, books: Books, coordinator: Coordinator, shelf: Shelf) -> None:
        self._books, self._coordinator, self._shelf = books, coordinator, shelf

    def _own(self) -> dict[str, Group]:
        books = self._books
        groups = books.ledger.groups.named
        return {
            name: groups[name] for name in groups if books.fence(slot_of_name(name)) is not None
        }

    async def run(self) -> None:
        """Forget the groups that two sweeps in a row find useless."""
        suspects: set[str] = set()
        while True:
            await self._books.log.endpoint.sleep(SWEEP_S)
            before, suspects = suspects, set()
            for name in filter(self._useless, self._own()):
                suspects.add(name)
                if name in before:
                    # If another gateway has taken it over, that one's sweeps will find it.
                    with suppress(RefusedError):
                        async with self._coordinator.deciding(name) as group:
                            if group.live.rules.deserted and not group.busy:
                                group.disband()

    def _useless(self, name: str) -> bool:
        ledger = self._books.ledger
        group = ledger.groups.named.get(name)
        if group is None or group.roster.members or ledger.transactions.unstable(name):
            return False
        return all(self._gone(each) for topic in group.commits.values() for each in topic.values())

    def _gone(self, commit: Commit) -> bool:
        """Tell if the record at which a group would go on is known to be trimmed or deleted."""
        topic, number = self._books.ledger.topics[commit.topic], commit.partition
        if not 0 <= number < len(topic.partitions):
            return True
        led = Led((commit.topic, number), topic, topic.partitions[number], fence=0)
        return 0 <= commit.offset < self._shelf.start(led)

    async def list_groups(self, request: ListGroupsRequest, caller: Caller) -> ListGroupsResponse:
        """Answer ListGroups."""
        states = {each.strip().lower() for each in request.states_filter}
        kinds = {each.lower() for each in request.types_filter}
        listed = []
        for name, group in self._own().items():
            state, kind = group.roster.state, group.roster.kind
            if (not states or state.lower() in states) and (not kinds or kind in kinds):
                listed.append(
                    ListGroupsResponse.Group(name, group.roster.protocol_type, state, kind)
                )
        return ListGroupsResponse(groups=listed)

    async def describe(
        self, request: DescribeGroupsRequest, caller: Caller
    ) -> DescribeGroupsResponse:
        """Answer DescribeGroups, which is for classic groups."""
        answers = [DescribeGroupsResponse.Group(group_id=name) for name in request.groups]
        for answer in answers:
            try:
                roster = await self._roster(answer.group_id, "classic")
            except RefusedError as error:
                missing = error.code is Code.GROUP_ID_NOT_FOUND
                answer.group_state = "Dead" if missing else ""
                if not missing or caller.version >= 6:
                    answer.error_code, answer.error_message = error.code, error.text or None
            else:
                answer.group_state, answer.protocol_type = roster.state, roster.protocol_type
                answer.protocol_data = roster.protocol if roster.phase is Phase.STABLE else ""
                answer.members = [_classic_member(roster, each) for each in roster.members.values()]
            if request.include_authorized_operations and not answer.error_code:
                answer.authorized_operations = _operations(caller)
        return DescribeGroupsResponse(groups=answers)

    async def describe_consumers(
        self, request: ConsumerGroupDescribeRequest, caller: Caller
    ) -> ConsumerGroupDescribeResponse:
        """Answer ConsumerGroupDescribe, which is for groups whose coordinator assigns."""
        answers = [ConsumerGroupDescribeResponse.Group(group_id=name) for name in request.group_ids]
        for answer in answers:
            try:
                roster = await self._roster(named(answer.group_id), "consumer")
            except RefusedError as error:
                answer.error_code, answer.error_message = error.code, error.text or None
                continue
            answer.group_state, answer.group_epoch = roster.state, roster.epoch
            answer.assignment_epoch = roster.epoch - (roster.phase is Phase.ASSIGNING)
            answer.assignor_name = favourite(roster.members.values())
            answer.members = [self._consumer(each) for each in roster.members.values()]
            if request.include_authorized_operations:
                answer.authorized_operations = _operations(caller)
        return ConsumerGroupDescribeResponse(groups=answers)

    async def _roster(self, name: str, kind: str) -> Roster:
        async with self._coordinator.deciding(name) as group:
            _check_exists(group)
            if group.roster.kind != kind:
                raise RefusedError(Code.GROUP_ID_NOT_FOUND, f"Group {name} is not a {kind} group.")
            return group.roster

    def _consumer(self, member: Member) -> ConsumerGroupDescribeResponse.Member:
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

    def _assignment(self, share: Share) -> ConsumerGroupDescribeResponse.Assignment:
        topics = filter(None, map(self._books.ledger.topic_by_id, share))
        return ConsumerGroupDescribeResponse.Assignment(
            [ConsumerGroupDescribeResponse.Topic(t.id, t.name, share[t.id]) for t in topics]
        )

    async def delete(self, request: DeleteGroupsRequest, caller: Caller) -> DeleteGroupsResponse:
        """Answer DeleteGroups."""
        results = [
            DeleteGroupsResponse.Result(name) for name in dict.fromkeys(request.groups_names)
        ]
        for result in results:
            try:
                async with self._coordinator.deciding(result.group_id) as group:
                    _check_exists(group)
                    group.disband()
            except RefusedError as error:
                result.error_code = error.code
        return DeleteGroupsResponse(results=results)

    async def uncommit(self, request: OffsetDeleteRequest, caller: Caller) -> OffsetDeleteResponse:
        """Answer OffsetDelete."""
        await self._coordinator.catch_up()
        deleted, topics = [], []
        async with self._coordinator.deciding(named(request.group_id)) as group:
            await self._coordinator.study(group)
            _check_exists(group)
            subscribed = _subscribed(group)
            for asked in request.topics:
                topic, partitions = self._books.ledger.topic(asked.name), []
                for each in asked.partitions:
                    number, code = each.partition_index, Code.NONE
                    if topic is None or not 0 <= number < len(topic.partitions):
                        code = Code.UNKNOWN_TOPIC_OR_PARTITION
                    elif topic.name in subscribed:
                        code = Code.GROUP_SUBSCRIBED_TO_TOPIC
                    else:
                        deleted.append((topic.generation, number))
                    partitions.append(OffsetDeleteResponse.Partition(number, code))
                topics.append(OffsetDeleteResponse.Topic(asked.name, partitions))
            if deleted:
                group.decide(Uncommitted(tuple(deleted)))
        return OffsetDeleteResponse(topics=topics)


def _check_exists(group: OpenGroup) -> None:
    if not group.exists:
        raise RefusedError(Code.GROUP_ID_NOT_FOUND, f"Group {group.name} not found.")


def _subscribed(group: OpenGroup) -> set[str]:
    """Return the topics that a group's members read; refuse if that cannot be known."""
    roster = group.roster
    members = roster.members.values()
    if not roster.classic:
        return {name for each in members for name in group.live.catalog.names(each)}
    if members and roster.protocol_type != CONSUMER:
        raise RefusedError(Code.NON_EMPTY_GROUP)
    try:
        said = [read_subscription(data) for each in members for _, data in each.protocols[:1]]
    except RefusedError as error:
        raise RefusedError(Code.NON_EMPTY_GROUP) from error
    return {name for subscription in said for name in subscription.topics}


def _classic_member(roster: Roster, member: Member) -> DescribeGroupsResponse.Member:
    shown = DescribeGroupsResponse.Member(member.id, member.instance, member.client)
    shown.client_host = f"/{member.host}"
    if roster.phase is Phase.STABLE:
        shown.member_metadata = member.metadata(roster.protocol)
        shown.member_assignment = member.assignment
    return shown


def _operations(caller: Caller) -> int:
    """Return what a caller may do with groups, as Kafka's bits."""
    admin = (caller.session.role or Role.READER) >= Role.ADMIN
    return _READ | _DESCRIBE | _DESCRIBE_CONFIGS | (_DELETE | _ALTER_CONFIGS if admin else 0)
