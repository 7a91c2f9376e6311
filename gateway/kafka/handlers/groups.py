"""The desk for the members of Kafka's groups: joining, heartbeats and commits.

A group is decided in memory, ahead of the ledger. Its changes follow in order, one note at a time,
and every answer waits until all that was decided before it is in the ledger. If a note fails, the
memory is thrown away; the ledger has all that anybody was told.
"""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

from corfu.errors import UnavailableError
from corfu.gateway.core.broker import Books
from corfu.gateway.kafka.messages import (
    Caller,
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
    SyncGroupRequest,
    SyncGroupResponse,
)
from corfu.gateway.kafka.rebalance.classic import Join
from corfu.gateway.kafka.rebalance.consumer import JOINS, Beat, LiveGroup, check_beat
from corfu.gateway.kafka.rebalance.subscriptions import Listed
from corfu.gateway.state.commands import GroupChanged
from corfu.gateway.state.errors import Code, RefusedError
from corfu.gateway.state.groups import (
    INTERVAL_CONFIG,
    METADATA_MAX,
    SESSION_CONFIG,
    Change,
    Commit,
    Committed,
    Disbanded,
    Group,
    Member,
    Phase,
    Regrouped,
    Roster,
)
from corfu.gateway.state.model import Ledger, slot_of_name

_TICK_S = 0.25
_STALLED_S = 1.0
_GATHER_S = 0.1
_BURST_S = 0.1
_ID_PREFIX_MAX = 255


class OpenGroup:
    """A group that has members or requests at this coordinator, and its way into the ledger."""

    def __init__(self, books: Books, name: str) -> None:
        self.name, self.slot = name, slot_of_name(name)
        self.requests = 0
        self.regexes: list[str] = []
        """Of the requests under way."""
        self.closed = False
        self._books = books
        self._queued_roster = books.ledger.groups.roster(name)
        self._queue: list[Change] = []
        self._decided = self._noted = 0
        self._turn = asyncio.Lock()
        self._writing_since, self._stood_s = math.inf, 0.0
        self.live = LiveGroup(self._queued_roster, self.now())

    @property
    def roster(self) -> Roster:
        """As decided so far."""
        return self.live.rules.roster

    @property
    def busy(self) -> bool:
        """Whether something is decided that the ledger does not have yet."""
        return self._noted < self._decided or self.roster is not self._queued_roster

    @property
    def exists(self) -> bool:
        """Whether clients are to hear of it."""
        return bool(self.roster.members) or self.name in self._books.ledger.groups.named

    def now(self) -> float:
        """Return the time by which its members' sessions end."""
        return self._books.now() - self._stood_s

    @property
    def stalled(self) -> bool:
        """Whether its clock stands, because members cannot be heard while the log is away."""
        return self._books.is_cut_off or self._books.now() - self._writing_since > _STALLED_S

    def tick(self) -> bool:
        """Let `_TICK_S` pass; returns whether that has changed the roster."""
        before = self.roster
        if self.stalled:
            self._stood_s += _TICK_S
        else:
            self.live.rules.tick(self.now())
        return self.roster is not before

    def decide(self, *changes: Change) -> None:
        """Queue changes for the next note, behind what has become of the roster."""
        if self.roster is not self._queued_roster:
            changes = (Regrouped.between(self._queued_roster, self.roster), *changes)
            self._queued_roster = self.roster
        self._queue += changes
        self._decided += len(changes)

    def disband(self) -> None:
        """Delete the group; raises RefusedError if it has members."""
        if self.roster.members:
            raise RefusedError(Code.NON_EMPTY_GROUP)
        self.decide(Disbanded())
        self._queued_roster = Roster()
        self.live = LiveGroup(self._queued_roster, self.now())

    async def noted(self) -> None:
        """Wait until the ledger has all that is decided now, or raise RefusedError."""
        self.decide()
        wanted = self._decided
        if self._noted < wanted:
            async with self._turn:
                if self._noted < wanted and not self.closed:
                    await self._write()
        if self._noted < wanted:
            raise RefusedError(Code.NOT_COORDINATOR)

    async def _write(self) -> None:
        changes, self._queue = tuple(self._queue), []
        self._writing_since = self._books.now()
        try:
            await self._books.write(GroupChanged(self.name, changes), self.slot)
        except UnavailableError as error:
            self.close()
            raise RefusedError(Code.NOT_COORDINATOR, str(error)) from error
        self._writing_since = math.inf
        self._noted += len(changes)

    def close(self) -> None:
        """Write no more, and send away all that wait."""
        self.closed = True
        self.live.close()


class Coordinator:
    """See the module."""

    def __init__(self, books: Books) -> None:
        self._books = books
        self._open: dict[str, OpenGroup] = {}
        self._has_groups = asyncio.Event()
        self._topics: Mapping[str, Listed] = {}
        self._topics_revision: int | None = None
        books.on_slots.append(self._slots_changed)

    async def run(self) -> None:
        """End sessions and rebalances when their time is up."""
        noting: list[asyncio.Task[None]] = []
        try:
            while True:
                await self._has_groups.wait()
                await self._books.log.endpoint.sleep(_TICK_S)
                while noting and noting[0].done():
                    noting.pop(0).result()
                for name in list(self._open):
                    group = self._group(name)
                    if group.tick():
                        noting.append(asyncio.create_task(self._note_unasked(group)))
                    elif group.live.rules.deserted and not group.requests and not group.busy:
                        del self._open[name]
                if not self._open:
                    self._has_groups.clear()
        finally:
            for task in noting:
                task.cancel()

    async def _note_unasked(self, group: OpenGroup) -> None:
        # Whoever opens the group next finds the same members silent.
        with suppress(RefusedError):
            await group.noted()

    def _slots_changed(self, gained: frozenset[int], lost: frozenset[int]) -> None:
        self._topics_revision = None
        for name in [name for name, group in self._open.items() if group.slot in lost]:
            self._open.pop(name).close()
        for name, kept in self._books.ledger.groups.named.items():
            if kept.roster.members and slot_of_name(name) in gained:
                self._group(name)

    def _group(self, name: str) -> OpenGroup:
        group = self._open.get(name)
        if group is None or group.closed:
            if self._books.fence(slot_of_name(name)) is None:
                raise RefusedError(Code.NOT_COORDINATOR)
            group = self._open[name] = OpenGroup(self._books, name)
            self._has_groups.set()
        return group

    @asynccontextmanager
    async def deciding(self, name: str) -> AsyncIterator[OpenGroup]:
        """Give a group to a request. What is returned or refused inside waits for the ledger.

        Raises:
            RefusedError: This gateway is not its coordinator, or no longer.
        """
        # Heartbeats need no log. Answered, they would keep members from the next coordinator.
        if self._books.is_cut_off:
            raise RefusedError(Code.NOT_COORDINATOR)
        group = self._group(name)
        if not group.stalled:
            group.live.rules.tick(group.now())
        group.requests += 1
        try:
            yield group
        except RefusedError:
            await group.noted()
            raise
        else:
            await group.noted()
        finally:
            group.requests -= 1

    async def study(self, group: OpenGroup, regex: str = "") -> None:
        """Bring a group's catalog up to date; it is so until the caller's next await."""
        group.regexes.append(regex)
        try:
            while not group.closed:
                regexes = [regex, *(each.regex for each in group.roster.members.values())]
                if not group.live.catalog.study(self._listed(), regexes):
                    group.live.catalog.keep(regexes + group.regexes)
                    return
                await asyncio.sleep(0)
        finally:
            group.regexes.remove(regex)
        raise RefusedError(Code.NOT_COORDINATOR)

    def _listed(self) -> Mapping[str, Listed]:
        ledger = self._books.ledger
        if self._topics_revision != ledger.topics_revision:
            self._topics_revision = ledger.topics_revision
            self._topics = {t.name: Listed(t.id, len(t.partitions)) for t in ledger.topics.values()}
        return self._topics

    async def catch_up(self) -> None:
        """Learn what other gateways have answered for, or raise RefusedError."""
        try:
            await self._books.catch_up()
        except UnavailableError as error:
            raise RefusedError(Code.COORDINATOR_NOT_AVAILABLE, str(error)) from error

    # Members.

    async def join(self, request: JoinGroupRequest, caller: Caller) -> JoinGroupResponse:
        """Answer JoinGroup, once all members have joined."""
        instance, session_ms = request.group_instance_id, request.session_timeout_ms
        member = Member(
            id=request.member_id or self._new_id(instance or caller.client_id),
            instance=instance,
            client=caller.client_id,
            host=caller.host,
            rebalance_ms=request.rebalance_timeout_ms if caller.version else session_ms,
            session_ms=session_ms,
            protocols=tuple((each.name, each.metadata) for each in request.protocols),
        )
        join = Join(member, request.protocol_type, not request.member_id, caller.version, _GATHER_S)
        answer: asyncio.Queue[JoinGroupResponse] = asyncio.Queue()
        try:
            async with self.deciding(named(request.group_id)) as group:
                if not group.roster.classic:
                    await self.study(group)
                group.live.join(join, answer.put_nowait, group.now())
                await group.noted()
                return await answer.get()
        except RefusedError as error:
            # Some clients go on with whatever id an answer has.
            return JoinGroupResponse(error_code=error.code, member_id=request.member_id)

    async def sync(self, request: SyncGroupRequest, caller: Caller) -> SyncGroupResponse:
        """Answer SyncGroup, once the leader has assigned."""
        answer: asyncio.Queue[SyncGroupResponse] = asyncio.Queue()
        async with self.deciding(named(request.group_id)) as group:
            group.live.rules.sync(request, answer.put_nowait, group.now())
            return await answer.get()

    async def heartbeat(self, request: HeartbeatRequest, caller: Caller) -> HeartbeatResponse:
        """Answer Heartbeat."""
        async with self.deciding(named(request.group_id)) as group:
            sender = request.member_id, request.group_instance_id, request.generation_id
            return HeartbeatResponse(error_code=group.live.heartbeat(*sender, group.now()))

    async def leave(self, request: LeaveGroupRequest, caller: Caller) -> LeaveGroupResponse:
        """Answer LeaveGroup."""
        told = [
            LeaveGroupResponse.Member(m.member_id, m.group_instance_id) for m in request.members
        ]
        async with self.deciding(named(request.group_id)) as group:
            for member in told:
                try:
                    group.live.rules.leave(member.member_id, member.group_instance_id, group.now())
                except RefusedError as error:
                    member.error_code = error.code
        return LeaveGroupResponse(members=told)

    async def beat(
        self, request: ConsumerGroupHeartbeatRequest, caller: Caller
    ) -> ConsumerGroupHeartbeatResponse:
        """Answer ConsumerGroupHeartbeat."""
        if caller.version == 0 and request.member_epoch == JOINS and not request.member_id:
            request.member_id = self._new_id(caller.client_id)
        check_beat(request)
        async with self.deciding(request.group_id) as group:
            await self.study(group, request.subscribed_topic_regex or "")
            groups = self._books.ledger.groups
            session_ms = groups.config(group.name, SESSION_CONFIG)
            interval_ms = min(groups.config(group.name, INTERVAL_CONFIG), session_ms // 3)
            beat = Beat(request, caller.client_id, caller.host, session_ms, interval_ms)
            answer = group.live.beat(beat, group.now())
        subscribes = request.subscribed_topic_names or request.subscribed_topic_regex
        if subscribes and request.member_epoch > JOINS and answer.assignment is not None:
            # Changes of a subscription come in bursts, and librdkafka hangs if it unsubscribes
            # while it lets partitions go. Kafka, which is slower, answers after the burst.
            await self._books.log.endpoint.sleep(_BURST_S)
        return answer

    def _new_id(self, prefix: str) -> str:
        return f"{prefix[:_ID_PREFIX_MAX]}-{uuid.UUID(int=self._books.rng.getrandbits(128))}"

    # Commits.

    async def commit(self, request: OffsetCommitRequest, caller: Caller) -> OffsetCommitResponse:
        """Answer OffsetCommit."""
        commits, response = _commits(self._books.ledger, request)
        if len(commits) < sum(len(topic.partitions) for topic in request.topics):
            await self.catch_up()
            commits, response = _commits(self._books.ledger, request)
        try:
            async with self.deciding(request.group_id) as group:
                _check_committer(group, request, caller.version)
                if commits:
                    group.decide(Committed(commits))
        except RefusedError as error:
            for topic in response.topics:
                for partition in topic.partitions:
                    partition.error_code = partition.error_code or error.code
        return response

    async def committed(self, request: OffsetFetchRequest, caller: Caller) -> OffsetFetchResponse:
        """Answer OffsetFetch."""
        await self.catch_up()
        answers = []
        for asked in request.groups:
            try:
                async with self.deciding(asked.group_id) as group:
                    if not group.roster.classic and (asked.member_id or asked.member_epoch >= 0):
                        group.roster.current(asked.member_id or "", None, asked.member_epoch)
                answer = _committed(self._books.ledger, asked, stable=request.require_stable)
            except RefusedError as error:
                if len(request.groups) == 1:
                    raise
                answer = OffsetFetchResponse.Group(asked.group_id, error_code=error.code)
            answers.append(answer)
        return OffsetFetchResponse(groups=answers)


def named(group_id: str) -> str:
    """Return a group's id, or refuse the empty one, which is good for commits alone."""
    if not group_id:
        raise RefusedError(Code.INVALID_GROUP_ID)
    return group_id


def _commits(
    ledger: Ledger, request: OffsetCommitRequest
) -> tuple[tuple[Commit, ...], OffsetCommitResponse]:
    """Return the commits that can be kept, and the response if they are."""
    commits, topics = [], []
    for asked in request.topics:
        topic, partitions = ledger.topic(asked.name), []
        for each in asked.partitions:
            number, metadata, code = each.partition_index, each.committed_metadata or "", Code.NONE
            if topic is None or not 0 <= number < len(topic.partitions):
                code = Code.UNKNOWN_TOPIC_OR_PARTITION
            elif len(metadata) > METADATA_MAX:
                code = Code.OFFSET_METADATA_TOO_LARGE
            else:
                offset, epoch = each.committed_offset, each.committed_leader_epoch
                commits.append(Commit(topic.generation, number, offset, epoch, metadata))
            partitions.append(OffsetCommitResponse.Partition(number, code))
        topics.append(OffsetCommitResponse.Topic(asked.name, partitions))
    return tuple(commits), OffsetCommitResponse(topics=topics)


def _check_committer(group: OpenGroup, request: OffsetCommitRequest, version: int) -> None:
    """Let the members of today commit, and anybody if there are none."""
    roster, epoch = group.roster, request.generation_id_or_member_epoch
    if epoch < 0 and not roster.members:
        return
    if not group.exists:
        raise RefusedError(Code.GROUP_ID_NOT_FOUND if version >= 9 else Code.ILLEGAL_GENERATION)
    member = roster.current(request.member_id, request.group_instance_id, epoch)
    if roster.phase is Phase.SYNCING:
        raise RefusedError(Code.REBALANCE_IN_PROGRESS)
    if roster.classic:
        group.live.rules.heard(member, group.now())


def _committed(
    ledger: Ledger, asked: OffsetFetchRequest.Group, *, stable: bool
) -> OffsetFetchResponse.Group:
    kept = ledger.groups.named.get(asked.group_id, Group()).commits
    unstable = ledger.transactions.unstable(asked.group_id) if stable else ()
    wanted = asked.topics
    if wanted is None:
        wanted = [OffsetFetchRequest.Topic(ledger.topics[t].name, sorted(kept[t])) for t in kept]
    topics = []
    for each in wanted:
        answers = [OffsetFetchResponse.Partition(n, metadata="") for n in each.partition_indexes]
        topics.append(OffsetFetchResponse.Topic(each.name, answers))
        if (topic := ledger.topic(each.name)) is None:
            continue
        for answer in answers:
            commit = kept.get(topic.generation, {}).get(answer.partition_index)
            if (topic.generation, answer.partition_index) in unstable:
                answer.error_code = Code.UNSTABLE_OFFSET_COMMIT
            elif commit is not None:
                answer.committed_offset, answer.metadata = commit.offset, commit.metadata
                answer.committed_leader_epoch = commit.leader_epoch
    return OffsetFetchResponse.Group(asked.group_id, topics)
