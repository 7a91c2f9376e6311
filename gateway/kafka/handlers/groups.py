"""The group coordinator: handles joins, heartbeats and offset commits of Kafka group members.

The coordinator changes a group in memory first, ahead of the gateway state. It then writes the
changes in order, one command at a time, and delays each response until all earlier changes have
been applied. If a command fails, the in-memory group is discarded. This is safe, because the state
contains everything that any client has been told.
"""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress

from corfu.errors import UnavailableError
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.messages import (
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
    RequestContext,
    SyncGroupRequest,
    SyncGroupResponse,
)
from corfu.gateway.kafka.rebalance.base import JoinAttempt
from corfu.gateway.kafka.rebalance.consumer import JOIN_EPOCH, ConsumerHeartbeat, check_heartbeat
from corfu.gateway.kafka.rebalance.rebalancer import GroupRebalancer
from corfu.gateway.kafka.rebalance.subscriptions import TopicInfo
from corfu.gateway.kafka.state.commands import UpdateGroup
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import (
    INTERVAL_CONFIG,
    METADATA_MAX,
    SESSION_CONFIG,
    CommittedOffset,
    GroupChange,
    GroupDeleted,
    GroupPhase,
    KafkaGroup,
    KafkaMember,
    OffsetsCommitted,
    Roster,
    RosterChange,
)
from corfu.gateway.kafka.state.model import GatewayState, slot_of_name
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.steps import Steps

ITEM_US = 3
"""Estimated cost of handling one group, member or partition of a request."""

PROTOCOLS_MAX = 100
"""Limit on the assignors of one member, since every join compares those of all members."""

_TICK_S = 0.25
_STALLED_S = 1.0
_INITIAL_REBALANCE_DELAY_S = 0.1
_BURST_S = 0.1
_ID_PREFIX_MAX = 255


class ActiveKafkaGroup:
    """The coordinator's in-memory copy of an active group, and its queue of unwritten changes."""

    def __init__(self, broker: Broker, name: str) -> None:
        self.name, self.slot = name, slot_of_name(name)
        self.requests = 0
        self.closed = False
        self._broker = broker
        self._queued_roster = broker.state.groups.roster(name)
        self._queue: list[GroupChange] = []
        self._enqueued = self._flushed = 0
        self._write_lock, self._change_lock = asyncio.Lock(), asyncio.Lock()
        self._writing_since, self._paused_s = math.inf, 0.0
        self.rebalancer = GroupRebalancer(self._queued_roster, self.now())

    @property
    def roster(self) -> Roster:
        """The newest roster, including changes that have not been written yet."""
        return self.rebalancer.protocol.roster

    @property
    def busy(self) -> bool:
        """Whether there are changes that have not been applied to the gateway state yet."""
        return self._flushed < self._enqueued or self.roster is not self._queued_roster

    @property
    def exists(self) -> bool:
        """Whether the group exists from the clients' point of view."""
        return bool(self.roster.members) or self.name in self._broker.state.groups.named

    @property
    def is_unused(self) -> bool:
        """Whether the copy holds nothing that the gateway state lacks, and can be dropped."""
        return self.rebalancer.protocol.is_empty and not self.requests and not self.busy

    def now(self) -> float:
        """Return the time on the group's clock, which does not advance while it is stalled."""
        return self._broker.now() - self._paused_s

    @property
    def stalled(self) -> bool:
        """Whether the log is unavailable, so that members cannot be served and must not expire."""
        return self._broker.is_disconnected or self._broker.now() - self._writing_since > _STALLED_S

    def tick(self) -> bool:
        """Advance the timers by `_TICK_S`. Return True if that changed the roster."""
        before = self.roster
        if self.stalled:
            self._paused_s += _TICK_S
        self.expire_members()
        return self.roster is not before

    def expire_members(self) -> None:
        """Remove the members whose deadlines have passed, unless a change is in progress."""
        if not (self.stalled or self._change_lock.locked()):
            self.rebalancer.protocol.tick(self.now())

    @asynccontextmanager
    async def change(self) -> AsyncIterator[None]:
        """Give one request at a time the rebalancer, whose changes may take several turns.

        Raises:
            RefusedError: The group was closed in the meantime.
        """
        has_waited = self._change_lock.locked()
        async with self._change_lock:
            if self.closed:
                raise RefusedError(Code.NOT_COORDINATOR)
            if has_waited and not self.stalled:
                self.rebalancer.protocol.tick(self.now())
            yield
            if self.closed:
                raise RefusedError(Code.NOT_COORDINATOR)

    def enqueue(self, *changes: GroupChange) -> None:
        """Queue changes for the next command, after any pending change of the roster."""
        if self.roster is not self._queued_roster:
            changes = (RosterChange.between(self._queued_roster, self.roster), *changes)
            self._queued_roster = self.roster
        self._queue += changes
        self._enqueued += len(changes)

    def delete(self) -> None:
        """Delete the group. Raise RefusedError if it has members."""
        if self.roster.members:
            raise RefusedError(Code.NON_EMPTY_GROUP)
        self.enqueue(GroupDeleted())
        self._queued_roster = Roster()
        self.rebalancer = GroupRebalancer(self._queued_roster, self.now())

    async def flush(self) -> None:
        """Wait until all changes made so far have been applied, or raise RefusedError."""
        self.enqueue()
        wanted = self._enqueued
        if self._flushed < wanted:
            async with self._write_lock:
                if self._flushed < wanted and not self.closed:
                    await self._write()
        if self._flushed < wanted:
            raise RefusedError(Code.NOT_COORDINATOR)

    async def _write(self) -> None:
        changes, self._queue = tuple(self._queue), []
        self._writing_since = self._broker.now()
        try:
            await self._broker.write(UpdateGroup(self.name, changes), self.slot)
        except UnavailableError as error:
            self.close()
            raise RefusedError(Code.NOT_COORDINATOR, str(error)) from error
        self._writing_since = math.inf
        self._flushed += len(changes)

    def close(self) -> None:
        """Stop writing, and fail all pending requests."""
        self.closed = True
        self.rebalancer.close()


class KafkaGroupHandler:
    """Handles the requests of group members, for the groups whose slots this gateway leads."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._open: dict[str, ActiveKafkaGroup] = {}
        self._has_groups = asyncio.Event()
        self._topics: Mapping[str, TopicInfo] = {}
        self._topics_revision: int | None = None
        broker.on_slots.append(self._slots_changed)

    async def run(self) -> None:
        """Enforce session and rebalance timeouts, until cancelled."""
        flush_tasks: list[asyncio.Task[None]] = []
        try:
            while True:
                await self._has_groups.wait()
                await self._broker.log.endpoint.sleep(_TICK_S)
                while flush_tasks and flush_tasks[0].done():
                    flush_tasks.pop(0).result()
                for name in list(self._open):
                    group = self._group(name)
                    if group.tick():
                        flush_tasks.append(asyncio.create_task(self._flush_in_background(group)))
                    elif group.is_unused:
                        del self._open[name]
                if not self._open:
                    self._has_groups.clear()
        finally:
            for task in flush_tasks:
                task.cancel()

    async def _flush_in_background(self, group: ActiveKafkaGroup) -> None:
        # If the write fails, the next coordinator expires the same members.
        with suppress(RefusedError):
            await group.flush()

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
    async def use_group(self, name: str) -> AsyncIterator[ActiveKafkaGroup]:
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
        try:
            yield group
        except RefusedError:
            await group.flush()
            raise
        else:
            await group.flush()
        finally:
            group.requests -= 1
            # One request can name 200,000 groups that do not exist.
            if not group.exists and group.is_unused and self._open.get(name) is group:
                del self._open[name]

    async def refresh_catalog(self, group: ActiveKafkaGroup, regex: str = "") -> None:
        """Update a group's topic catalog. The caller must be within `group.change()`."""
        catalog = group.rebalancer.catalog
        regexes = [regex, *(each.regex for each in group.roster.members.values())]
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
            async with self.use_group(require_group_id(request.group_id)) as group:
                async with group.change():
                    if not group.roster.classic:
                        await self.refresh_catalog(group)
                        _restrict(group, member.id, context)
                    steps = group.rebalancer.join(join, response.put_nowait, group.now())
                    await context.budget.run(steps)
                await group.flush()
                return await response.get()
        except RefusedError as error:
            # Echo the member id, because some clients adopt the id even from an error response.
            return JoinGroupResponse(error_code=error.code, member_id=request.member_id)

    async def sync(self, request: SyncGroupRequest, context: RequestContext) -> SyncGroupResponse:
        """Handle SyncGroup. The response waits until the leader has sent the assignments."""
        response: asyncio.Queue[SyncGroupResponse] = asyncio.Queue()
        async with self.use_group(require_group_id(request.group_id)) as group:
            async with group.change():
                group.rebalancer.protocol.sync(request, response.put_nowait, group.now())
            return await response.get()

    async def heartbeat(
        self, request: HeartbeatRequest, context: RequestContext
    ) -> HeartbeatResponse:
        """Handle Heartbeat."""
        async with self.use_group(require_group_id(request.group_id)) as group, group.change():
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
        async with self.use_group(require_group_id(request.group_id)) as group, group.change():
            for member in members:
                await context.budget.spend(ITEM_US + len(group.roster.members) // 8)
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
        async with self.use_group(request.group_id) as group, group.change():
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
        """Handle OffsetCommit."""
        commits, response = await context.budget.run(_validate_commits(self._broker.state, request))
        if len(commits) < sum(len(topic.partitions) for topic in request.topics):
            await self.catch_up(context)
            commits, response = await context.budget.run(
                _validate_commits(self._broker.state, request)
            )
        try:
            async with self.use_group(request.group_id) as group:
                _check_committer(group, request, context.version)
                if commits:
                    group.enqueue(OffsetsCommitted(commits))
        except RefusedError as error:
            for topic in response.topics:
                for partition in topic.partitions:
                    partition.error_code = partition.error_code or error.code
        return response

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
                        self._broker, requested, require_stable=request.require_stable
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
    broker: Broker, requested: OffsetFetchRequest.Group, *, require_stable: bool
) -> Steps[OffsetFetchResponse.Group]:
    """Describe a group's offsets. Each is read in the same step as whether it is stable."""
    state, group, wanted = broker.state, requested.group_id, requested.topics
    yield ITEM_US
    stored = state.groups.named.get(group, KafkaGroup()).commits
    unstable: set[PartitionKey] = set()
    if wanted is None:
        wanted = [OffsetFetchRequest.Topic(state.topics[t].name, sorted(stored[t])) for t in stored]
    topics, read_at = [], -1
    for each in wanted:
        responses: list[OffsetFetchResponse.Partition] = []
        topics.append(OffsetFetchResponse.Topic(each.name, responses))
        yield ITEM_US
        for number in each.partition_indexes:
            yield ITEM_US
            responses.append(response := OffsetFetchResponse.Partition(number, metadata=""))
            if (topic := state.topic(each.name)) is None:
                continue
            if read_at != broker.applied_count:
                read_at = broker.applied_count
                stored = state.groups.named.get(group, KafkaGroup()).commits
                unstable = state.transactions.unstable_offsets(group) if require_stable else set()
            if (topic.generation, number) in unstable:
                response.error_code = Code.UNSTABLE_OFFSET_COMMIT
            elif (commit := stored.get(topic.generation, {}).get(number)) is not None:
                response.committed_offset, response.metadata = commit.offset, commit.metadata
                response.committed_leader_epoch = commit.leader_epoch
    return OffsetFetchResponse.Group(group, topics)
