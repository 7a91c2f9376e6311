"""The group coordinator: handles joins, heartbeats and offset commits of Kafka group members."""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache

from corfu.core.steps import Steps
from corfu.errors import AccessError, UnavailableError
from corfu.gateway.core.group_keys import check_group_key
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.messages import (
    ClientSession,
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    JoinGroupRequest,
    JoinGroupResponse,
    LeaveGroupRequest,
    LeaveGroupResponse,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
    PartlyEncoded,
    RequestContext,
    SyncGroupRequest,
    SyncGroupResponse,
)
from corfu.gateway.kafka.rebalance.base import JoinAttempt
from corfu.gateway.kafka.rebalance.consumer import JOIN_EPOCH, ConsumerHeartbeat, check_heartbeat
from corfu.gateway.kafka.rebalance.subscriptions import TopicInfo
from corfu.gateway.kafka.state.commands import ConfigureGroup
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import (
    INTERVAL_CONFIG,
    KEY_PREFIX,
    METADATA_MAX,
    SESSION_CONFIG,
    UNUSED_DIGEST,
    UNUSED_SINCE,
    CommittedOffset,
    GroupPhase,
    KafkaGroup,
    KafkaMember,
)
from corfu.gateway.kafka.state.model import GatewayState, slot_of_name
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.gateway.kafka.wire import write_item
from corfu.keys import Role

from .active_group import ActiveKafkaGroup

ITEM_US = 3
"""Estimated cost of handling one group, member or partition of a request."""

PROTOCOLS_MAX = 100
"""Limit on the assignors of one member."""

_TICK_S = 0.25
_INITIAL_REBALANCE_DELAY_S = 0.1
_BURST_S = 0.1
_ID_PREFIX_MAX = 255
_PARTITIONS_PER_STEP = 128


class KafkaGroupHandler:
    """Handles the requests of group members, for the groups whose slots this gateway leads."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.on_commit: list[Callable[[str], None]] = []
        """Callbacks that receive the group's name at each commit, also in a transaction."""
        self._open: dict[str, ActiveKafkaGroup] = {}
        self._has_groups = asyncio.Event()
        self._topics: Mapping[str, TopicInfo] = {}
        self._topics_revision: int | None = None
        broker.on_slots.append(self._slots_changed)

    async def run(self) -> None:
        """Enforce session and rebalance timeouts, until cancelled."""
        budget = WorkBudget(self._broker.scheduler)
        while True:
            await self._has_groups.wait()
            ticked_at = self._broker.now()
            while self._open:
                await self._broker.log.endpoint.sleep(_TICK_S)
                before, ticked_at = ticked_at, self._broker.now()
                budget.refill()
                await budget.run(self._tick(ticked_at - before))
            self._has_groups.clear()

    def _tick(self, elapsed_s: float) -> Steps[None]:
        now = math.inf if self._broker.is_disconnected else self._broker.now()
        for name in [name for name, group in self._open.items() if group.next_tick_at <= now]:
            yield ITEM_US
            if name in self._open:
                group = self._group(name)
                group.tick(elapsed_s)
                if group.is_unused:
                    del self._open[name]

    def _slots_changed(self, gained: frozenset[int], lost: frozenset[int]) -> None:
        self._topics_revision = None
        for name in [name for name, group in self._open.items() if group.slot in lost]:
            self._open.pop(name).close()
        for name, stored in self._broker.state.groups.named.items():
            if stored.roster.members and slot_of_name(name) in gained:
                self._group(name)

    def _group(self, name: str) -> ActiveKafkaGroup:
        group = self._open.get(name)
        if group is None or group.closed:
            if self._broker.fence(slot_of_name(name)) is None:
                raise RefusedError(Code.NOT_COORDINATOR)
            group = self._open[name] = ActiveKafkaGroup(self._broker, name)
            self._has_groups.set()
        return group

    @asynccontextmanager
    async def use_group(
        self, name: str, session: ClientSession | None
    ) -> AsyncIterator[ActiveKafkaGroup]:
        """Provide a group to a request, and flush its changes before any response or rejection.

        Raises:
            RefusedError: This gateway is not, or is no longer, the group's coordinator.
        """
        # Heartbeats need no log, but answering them would keep members from the new coordinator.
        if self._broker.is_disconnected:
            raise RefusedError(Code.NOT_COORDINATOR)
        group = self._group(name)
        group.expire_members()
        group.requests += 1
        group.next_tick_at = -math.inf
        try:
            yield group
        except RefusedError:
            await group.flush(session)
            raise
        else:
            await group.flush(session)
        finally:
            group.requests -= 1
            # One request can name 100,000 groups that do not exist.
            if not group.exists and group.is_unused and self._open.get(name) is group:
                del self._open[name]

    @asynccontextmanager
    async def _use_as_member(
        self, name: str, session: ClientSession, *, may_create: bool = False
    ) -> AsyncIterator[ActiveKafkaGroup]:
        """Like `use_group`, after `_check_key`."""
        if may_create or name in self._broker.state.groups.named:
            await self._check_key(name, session)
        async with self.use_group(name, session) as group:
            yield group

    async def _check_key(self, name: str, session: ClientSession) -> None:
        """Raise RefusedError unless a client may use a group. Store whose group it then is."""
        broker, principal = self._broker, session.principal
        if principal is None or session.role is None:
            if session.role is Role.READER and broker.state.groups.key_configs(name):
                text = (
                    f"group {name[:249]!r} belongs to an access key: log in, or use another group"
                )
                raise RefusedError(Code.GROUP_AUTHORIZATION_FAILED, text)
            return
        if broker.is_disconnected or broker.fence(slot := slot_of_name(name)) is None:
            raise RefusedError(Code.NOT_COORDINATOR)
        try:
            while True:
                old = broker.state.groups.key_configs(name)
                stored = old[0].removeprefix(KEY_PREFIX) if old else None
                new = await check_group_key(broker.log, principal, session.role, name, stored)
                if new == stored:
                    return
                # If two keys take the group at once, the first command decides.
                changes: dict[str, int | None] = dict.fromkeys(old)
                changes[KEY_PREFIX + new] = 1
                await broker.write(ConfigureGroup(name, changes), slot)
        except AccessError as error:
            raise RefusedError(Code.GROUP_AUTHORIZATION_FAILED, str(error)) from error
        except UnavailableError as error:
            raise RefusedError(Code.NOT_COORDINATOR, str(error)) from error

    async def refresh_catalog(self, group: ActiveKafkaGroup, regex: str = "") -> None:
        """Update a group's topic catalog. The caller must be within `group.change()`."""
        catalog = group.rebalancer.catalog
        regexes = [regex, *group.roster.members.regexes]
        while catalog.refresh(self._topic_infos(), regexes):  # noqa: ASYNC110
            await asyncio.sleep(0)
        catalog.retain(regexes)

    def _topic_infos(self) -> Mapping[str, TopicInfo]:
        state = self._broker.state
        if self._topics_revision != state.topics_revision:
            self._topics_revision = state.topics_revision
            self._topics = {
                t.name: TopicInfo(t.id, len(t.partitions)) for t in state.topics.values()
            }
        return self._topics

    async def catch_up(self, context: RequestContext, groups: Iterable[str] = ()) -> None:
        """Bring the list of topics and some groups up to date, or raise RefusedError."""
        try:
            await self._broker.catch_up_on(groups=groups)
        except UnavailableError as error:
            # After the other coordinator errors, librdkafka never repeats an OffsetFetch. After
            # this one, clients retry here, unless they lose the connection.
            if self._broker.should_redirect_clients:
                context.session.close()
            raise RefusedError(Code.COORDINATOR_LOAD_IN_PROGRESS, str(error)) from error

    # Membership.

    async def join(self, request: JoinGroupRequest, context: RequestContext) -> JoinGroupResponse:
        """Handle JoinGroup. The response waits until all members have joined."""
        if len(request.protocols) > PROTOCOLS_MAX:
            code = Code.INCONSISTENT_GROUP_PROTOCOL
            return JoinGroupResponse(error_code=code, member_id=request.member_id)
        instance, session_ms = request.group_instance_id, request.session_timeout_ms
        member = KafkaMember(
            id=request.member_id or self._new_id(instance or context.client_id),
            instance=instance,
            client=context.client_id,
            host=context.host,
            rebalance_ms=request.rebalance_timeout_ms if context.version else session_ms,
            session_ms=session_ms,
            protocols=tuple((each.name, each.metadata) for each in request.protocols),
        )
        join = JoinAttempt(
            member,
            request.protocol_type,
            not request.member_id,
            context.version,
            _INITIAL_REBALANCE_DELAY_S,
        )
        response: asyncio.Queue[JoinGroupResponse] = asyncio.Queue()
        try:
            name = require_group_id(request.group_id)
            async with self._use_as_member(name, context.session, may_create=True) as group:
                async with group.change():
                    if not group.roster.classic:
                        await self.refresh_catalog(group)
                        _restrict(group, member.id, context)
                    steps = group.rebalancer.join(join, response.put_nowait, group.now())
                    await context.budget.run(steps)
                await group.flush(context.session)
                # The metadata now counts towards the group's limit.
                context.session.release_request()
                return await response.get()
        except RefusedError as error:
            # Echo the member id, because some clients adopt the id even from an error response.
            return JoinGroupResponse(error_code=error.code, member_id=request.member_id)

    async def sync(self, request: SyncGroupRequest, context: RequestContext) -> SyncGroupResponse:
        """Handle SyncGroup. The response waits until the leader has sent the assignments."""
        response: asyncio.Queue[SyncGroupResponse] = asyncio.Queue()
        async with self._use_as_member(
            require_group_id(request.group_id), context.session
        ) as group:
            async with group.change():
                group.rebalancer.protocol.sync(request, response.put_nowait, group.now())
            if response.empty():
                # No memory is reserved for a request that waits for the leader.
                request.assignments = ()
                context.session.release_request()
            return await response.get()

    async def heartbeat(
        self, request: HeartbeatRequest, context: RequestContext
    ) -> HeartbeatResponse:
        """Handle Heartbeat."""
        async with (
            self._use_as_member(require_group_id(request.group_id), context.session) as group,
            group.change(),
        ):
            sender = request.member_id, request.group_instance_id, request.generation_id
            return HeartbeatResponse(error_code=group.rebalancer.heartbeat(*sender, group.now()))

    async def leave(
        self, request: LeaveGroupRequest, context: RequestContext
    ) -> LeaveGroupResponse:
        """Handle LeaveGroup."""
        members = await context.budget.collect(
            (LeaveGroupResponse.Member(m.member_id, m.group_instance_id) for m in request.members),
            ITEM_US,
        )
        async with (
            self._use_as_member(require_group_id(request.group_id), context.session) as group,
            group.change(),
        ):
            for member in members:
                await context.budget.spend(ITEM_US)
                try:
                    group.rebalancer.protocol.leave(
                        member.member_id, member.group_instance_id, group.now()
                    )
                except RefusedError as error:
                    member.error_code = error.code
        return LeaveGroupResponse(members=members)

    async def consumer_heartbeat(
        self, request: ConsumerGroupHeartbeatRequest, context: RequestContext
    ) -> ConsumerGroupHeartbeatResponse:
        """Handle ConsumerGroupHeartbeat."""
        if context.version == 0 and request.member_epoch == JOIN_EPOCH and not request.member_id:
            request.member_id = self._new_id(context.client_id)
        check_heartbeat(request)
        is_join = request.member_epoch == JOIN_EPOCH
        async with (
            self._use_as_member(request.group_id, context.session, may_create=is_join) as group,
            group.change(),
        ):
            await self.refresh_catalog(group, request.subscribed_topic_regex or "")
            _restrict(group, request.member_id, context)
            groups = self._broker.state.groups
            session_ms = groups.config(group.name, SESSION_CONFIG)
            interval_ms = min(groups.config(group.name, INTERVAL_CONFIG), session_ms // 3)
            consumer_heartbeat = ConsumerHeartbeat(
                request, context.client_id, context.host, session_ms, interval_ms
            )
            steps = group.rebalancer.consumer_heartbeat(consumer_heartbeat, group.now())
            response = await context.budget.run(steps)
        subscribes = request.subscribed_topic_names or request.subscribed_topic_regex
        if subscribes and request.member_epoch > JOIN_EPOCH and response.assignment is not None:
            # Subscription changes arrive in bursts, and librdkafka hangs if it unsubscribes while
            # revoking partitions. Kafka is slow enough to respond after the burst.
            await self._broker.log.endpoint.sleep(_BURST_S)
        return response

    def _new_id(self, prefix: str) -> str:
        return f"{prefix[:_ID_PREFIX_MAX]}-{uuid.UUID(int=self._broker.rng.getrandbits(128))}"

    # Committed offsets.

    async def commit(
        self, request: OffsetCommitRequest, context: RequestContext
    ) -> OffsetCommitResponse:
        """Handle OffsetCommit. A request that repeats the stored offsets writes nothing."""
        name = request.group_id
        commits, response = await context.budget.run(_validate_commits(self._broker.state, request))
        if len(commits) < sum(len(topic.partitions) for topic in request.topics):
            await self.catch_up(context)
            commits, response = await context.budget.run(
                _validate_commits(self._broker.state, request)
            )
        # Admins prepare groups for readers with the request that consumers without a membership
        # send. Only a commit that advances a stored offset shows that the admin's key consumes.
        prepares = (
            context.session.role is Role.ADMIN
            and request.generation_id_or_member_epoch < 0
            and not self._broker.state.groups.advances(name, commits)
        )
        try:
            if commits and not prepares:
                await self._check_key(name, context.session)
            async with self.use_group(name, context.session) as group:
                _check_committer(group, request, context.version)
                if commits:
                    await self._commit(group, commits, context)
            await self.clear_unused_time(name)
        except RefusedError as error:
            for topic in response.topics:
                for partition in topic.partitions:
                    partition.error_code = partition.error_code or error.code
        return response

    async def _commit(
        self, group: ActiveKafkaGroup, commits: tuple[CommittedOffset, ...], context: RequestContext
    ) -> None:
        for callback in self.on_commit:
            callback(group.name)
        if group.may_change(commits) or not self._broker.state.groups.has_commits(
            group.name, commits
        ):
            group.commit(commits)
        else:
            # Replay may not have reached the commit of a transaction or of a new coordinator.
            with group.awaiting_log():
                await self.catch_up(context, [group.name])
            if group.closed or not self._broker.state.groups.has_commits(group.name, commits):
                # The client retries. Writing now could overwrite a commit that arrived later.
                raise RefusedError(Code.COORDINATOR_LOAD_IN_PROGRESS)

    async def on_transaction_offsets(self, name: str, session: ClientSession) -> None:
        """Count a transaction's commit as a use of its group, or raise RefusedError."""
        for callback in self.on_commit:
            callback(name)
        await self._check_key(name, session)
        await self.clear_unused_time(name)

    async def clear_unused_time(self, name: str) -> None:
        """Remove the time from which a group's commits expire, or raise RefusedError."""
        if UNUSED_SINCE in self._broker.state.groups.configs.get(name, ()):
            command = ConfigureGroup(name, {UNUSED_SINCE: None, UNUSED_DIGEST: None})
            try:
                await self._broker.write(command, slot_of_name(name))
            except UnavailableError as error:
                raise RefusedError(Code.NOT_COORDINATOR, str(error)) from error

    async def fetch_offsets(
        self, request: OffsetFetchRequest, context: RequestContext
    ) -> OffsetFetchResponse:
        """Handle OffsetFetch from the gateway state, even for another gateway's group.

        librdkafka does not repeat the request after NOT_COORDINATOR, and then never consumes.
        """
        await self.catch_up(context, (each.group_id for each in request.groups))
        responses = []
        distinct = {each.group_id: each async for each in context.budget.paced(request.groups, 1)}
        for requested in distinct.values():
            roster = self._broker.state.groups.roster(requested.group_id)
            try:
                if not roster.classic and (requested.member_id or requested.member_epoch >= 0):
                    roster.current_member(requested.member_id or "", None, requested.member_epoch)
                response = await context.budget.run(
                    _committed_offsets(
                        self._broker, requested, context, require_stable=request.require_stable
                    )
                )
            except RefusedError as error:
                await context.budget.spend(ITEM_US)
                if len(request.groups) == 1:
                    raise
                response = OffsetFetchResponse.Group(requested.group_id, error_code=error.code)
            responses.append(response)
        return OffsetFetchResponse(groups=responses)


def require_group_id(group_id: str) -> str:
    """Return a group id, or reject the empty id, which is valid only for offset commits."""
    if not group_id:
        raise RefusedError(Code.INVALID_GROUP_ID)
    return group_id


def _restrict(group: ActiveKafkaGroup, member_id: str, context: RequestContext) -> None:
    """Keep the coordinator from assigning a tenant any topic that it may not describe."""
    principal = context.session.principal
    rules = None if principal is None else principal.rules
    group.rebalancer.catalog.restrict(member_id, rules, group.roster.members)


def _validate_commits(
    state: GatewayState, request: OffsetCommitRequest
) -> Steps[tuple[tuple[CommittedOffset, ...], OffsetCommitResponse]]:
    """Return the valid offsets of a request, and the response to send if they are stored."""
    commits, topics = [], []
    for requested in request.topics:
        yield ITEM_US
        topic, partitions = state.topic(requested.name), []
        for each in requested.partitions:
            yield ITEM_US
            number, metadata, code = each.partition_index, each.committed_metadata or "", Code.NONE
            if topic is None or not 0 <= number < len(topic.partitions):
                code = Code.UNKNOWN_TOPIC_OR_PARTITION
            elif len(metadata) > METADATA_MAX:
                code = Code.OFFSET_METADATA_TOO_LARGE
            else:
                offset, epoch = each.committed_offset, each.committed_leader_epoch
                commits.append(CommittedOffset(topic.generation, number, offset, epoch, metadata))
            partitions.append(OffsetCommitResponse.Partition(number, code))
        topics.append(OffsetCommitResponse.Topic(requested.name, partitions))
    return tuple(commits), OffsetCommitResponse(topics=topics)


def _check_committer(group: ActiveKafkaGroup, request: OffsetCommitRequest, version: int) -> None:
    """Allow commits from current members, or from any client if the group has no members."""
    roster, epoch = group.roster, request.generation_id_or_member_epoch
    if epoch < 0 and not roster.members:
        return
    if not group.exists:
        raise RefusedError(Code.GROUP_ID_NOT_FOUND if version >= 9 else Code.ILLEGAL_GENERATION)
    member = roster.current_member(request.member_id, request.group_instance_id, epoch)
    if roster.phase is GroupPhase.SYNCING:
        raise RefusedError(Code.REBALANCE_IN_PROGRESS)
    if roster.classic:
        group.rebalancer.protocol.renew_session(member, group.now())


def _committed_offsets(
    broker: Broker,
    requested: OffsetFetchRequest.Group,
    context: RequestContext,
    *,
    require_stable: bool,
) -> Steps[OffsetFetchResponse.Group]:
    """Describe a group's offsets. Each is read in the same step as whether it is stable."""
    state, group, wanted = broker.state, requested.group_id, requested.topics
    yield ITEM_US
    stored = state.groups.named.get(group, KafkaGroup()).commits
    if wanted is None:
        wanted = [OffsetFetchRequest.Topic(state.topics[t].name, sorted(stored[t])) for t in stored]
    topics, read_at, unstable = [], -1, set[PartitionKey]()
    # The check of a tenant's rights needs the partitions as objects.
    may_encode = context.session.tenant is None
    listed: dict[int, set[int]] = {}
    for each in wanted:
        numbers, responses = each.partition_indexes, list[OffsetFetchResponse.Partition]()
        for start in range(0, len(numbers), _PARTITIONS_PER_STEP):
            if read_at != broker.writer.applied_count:
                read_at = broker.writer.applied_count
                stored = state.groups.named.get(group, KafkaGroup()).commits
                unstable = state.transactions.unstable_offsets(group) if require_stable else set()
            commits = stored.get(generation := state.names.get(each.name, 0), {})
            if may_encode and not (commits or unstable) and len(numbers) <= _PARTITIONS_PER_STEP:
                responses = _without_commits(context.version, *numbers)
                break
            step = numbers[start : start + _PARTITIONS_PER_STEP]
            # A commit is described only once, because its metadata may have 4 KiB.
            seen = listed.setdefault(generation, set())
            new = [n for n in dict.fromkeys(step) if n not in seen] if commits else step
            seen.update(new)
            responses += [
                _describe_commit(n, commits.get(n), is_stable=(generation, n) not in unstable)
                for n in new
            ]
            yield len(step)
        topics.append(OffsetFetchResponse.Topic(each.name, responses))
        yield ITEM_US + len(numbers) // 2
    return OffsetFetchResponse.Group(group, topics)


def _describe_commit(
    number: int, commit: CommittedOffset | None, *, is_stable: bool
) -> OffsetFetchResponse.Partition:
    if commit is None or not is_stable:
        code = Code.NONE if is_stable else Code.UNSTABLE_OFFSET_COMMIT
        return OffsetFetchResponse.Partition(number, metadata="", error_code=code)
    return OffsetFetchResponse.Partition(
        number, commit.offset, commit.leader_epoch, commit.metadata
    )


@lru_cache(maxsize=256)
def _without_commits(version: int, *numbers: int) -> PartlyEncoded[OffsetFetchResponse.Partition]:
    """Return partitions that have no commits. Lag exporters ask every group for all topics."""
    described = (_describe_commit(number, None, is_stable=True) for number in numbers)
    return PartlyEncoded((), [write_item(OffsetFetchRequest, each, version) for each in described])
