"""The handler for producer ids and transactions. Each change is written as one command."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Container, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TypeVar

from corfu.errors import AppendError, UnavailableError
from corfu.gateway.core.tasks import LOG
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.commit_copier import CommitId
from corfu.gateway.kafka.broker.scheduler import WorkBudget
from corfu.gateway.kafka.broker.timeouts import StoredTimeouts, write_expiry
from corfu.gateway.kafka.broker.writer import FencedError
from corfu.gateway.kafka.messages import (
    AddOffsetsToTxnRequest,
    AddOffsetsToTxnResponse,
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    ClientSession,
    ConsumerGroupHeartbeatRequest,
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    EndTxnRequest,
    EndTxnResponse,
    FetchRequest,
    HeartbeatRequest,
    InitProducerIdRequest,
    InitProducerIdResponse,
    JoinGroupRequest,
    ListTransactionsRequest,
    ListTransactionsResponse,
    ProduceRequest,
    Request,
    RequestContext,
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
)
from corfu.gateway.kafka.rebalance.subscriptions import compile_regex
from corfu.gateway.kafka.state.commands import (
    AddToTransaction,
    AddTransactionOffsets,
    AllocateProducerId,
    AppliedEntry,
    EndTransaction,
    GatewayCommand,
    InitTransactionalId,
)
from corfu.gateway.kafka.state.conflicts import Resource, ResourceKind
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import METADATA_MAX, CommittedOffset
from corfu.gateway.kafka.state.model import slot_of_name
from corfu.gateway.kafka.state.transactions import (
    OpenTransaction,
    ProducerIdentity,
    TransactionPhase,
)

V = TypeVar("V")

_TRANSACTION_V2_SINCE = 5
"""The version of EndTxn and TxnOffsetCommit from which transaction version 2 applies."""

_PRODUCE_V2_SINCE = 12
"""The version of Produce from which transaction version 2 applies."""

_CONSUMER_REQUESTS = {
    FetchRequest,
    JoinGroupRequest,
    HeartbeatRequest,
    ConsumerGroupHeartbeatRequest,
}

_EXPIRY_CHECK_S = 1.0
"""Interval between checks for timed-out transactions."""

_CHECKS_PER_SWEEP = 600
"""Idle ids are checked less often, because there are many: Flink leaves one per checkpoint."""

_OFFSETS_TIMEOUT_S = 4.0
"""Offsets are expected within this time after AddOffsetsToTxn: slightly more than a failover."""

_ITEM_US, _REGEX_STEPS_PER_US = 3, 200
"""Estimated cost of an id or partition, and RE2's speed in instructions times characters."""

_STATES = {each.value for each in TransactionPhase} | {
    "PrepareCommit",
    "PrepareAbort",
    "PrepareEpochFence",
    "Dead",
}
"""The names of all transaction states in Kafka."""


def identify_client(request: Request, context: RequestContext) -> None:
    """Set the session's `transactional_id`, if a request shows what kind of client this is."""
    session = context.session
    if isinstance(request, ProduceRequest):
        name = request.transactional_id if context.version < _PRODUCE_V2_SINCE else None
        session.transactional_id = name or session.transactional_id or ""
    elif session.transactional_id is None and type(request) in _CONSUMER_REQUESTS:
        session.transactional_id = ""


class StaleRequestDetector:
    """Detects requests that a client has abandoned, from the age of their connections.

    In transaction version 1, a request does not identify its transaction. A commit that was delayed
    and then retried could therefore end the next transaction halfway. However, a client always
    retries on a new connection. Once a producer has used a connection, its requests on older
    connections are thus stale. So are those on connections opened before this gateway led the slot,
    because the retry may have gone to another gateway, unless the transactional id is newer.
    """

    def __init__(self) -> None:
        self._leader_since: dict[int, int] = {}
        self._group_leader_since: dict[int, int] = {}
        self._newest: dict[tuple[str, str | None], tuple[ProducerIdentity, int]] = {}

    def on_slots_gained(
        self, slots: Collection[int], names: Collection[str], accepted: int
    ) -> set[str]:
        """Record that this gateway gained slots. Return the transactional ids in them.

        Args:
            slots: The gained slots.
            names: All transactional ids that exist.
            accepted: The number of the newest connection.
        """
        moved = {name for name in names if slot_of_name(name) in slots}
        self._leader_since.update(dict.fromkeys(map(slot_of_name, moved), accepted))
        if names:
            self._group_leader_since.update(dict.fromkeys(slots, accepted))
        return moved

    def is_stale(
        self, name: str, by: ProducerIdentity, connection_number: int, group: str | None = None
    ) -> bool:
        """Record a request, and return True if it may be stale.

        Args:
            name: The transactional id.
            by: The producer id and epoch in the request.
            connection_number: The number of the request's connection.
            group: The group, for an offset commit. These requests use a separate connection.
        """
        newest = max(
            self._newest.get((name, group), (by, connection_number)), (by, connection_number)
        )
        self._newest[name, group] = newest
        if group is None:
            led_since = self._leader_since.get(slot_of_name(name), 0)
        else:
            led_since = self._group_leader_since.get(slot_of_name(group), 0)
        return connection_number <= led_since or (by == newest[0] and connection_number < newest[1])

    def retain(self, names: Container[str]) -> None:
        """Forget all transactional ids except `names`."""
        self._newest = {key: each for key, each in self._newest.items() if key[0] in names}


class TransactionHandler:
    """The transaction coordinator for the transactional ids whose slots this gateway leads."""

    def __init__(
        self,
        broker: Broker,
        accepted: Callable[[], int],
        sessions: Callable[[], Iterable[ClientSession]],
    ) -> None:
        """`accepted` returns the number of the newest connection, and `sessions` the open ones."""
        self._broker = broker
        self.on_offsets: list[Callable[[str, ClientSession], Awaitable[None]]] = []
        """Callbacks that receive a group's name once a transaction has offsets for it."""
        self.on_commit: list[Callable[[CommitId, OpenTransaction | None], Awaitable[bool]]] = []
        """A commit succeeds once these return True; see `CommitCopier.wait_for_copies`."""
        self._accepted = accepted
        self._sessions = sessions
        self._stale_requests = StaleRequestDetector()
        self._expected: dict[str, tuple[float, ClientSession]] = {}
        """By transactional id: the deadline for offsets, and the connection that announced them."""
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(self._on_slots_changed)

    async def init_producer_id(
        self, request: InitProducerIdRequest, context: RequestContext
    ) -> InitProducerIdResponse:
        """Handle InitProducerId: assign a producer id and epoch."""
        name, had = (
            request.transactional_id,
            ProducerIdentity(request.producer_id, request.producer_epoch),
        )
        if (had.producer < 0) != (had.epoch < 0):
            raise RefusedError(Code.INVALID_REQUEST)
        result: ProducerIdentity | Code
        if name is None:
            result = await self._write(AllocateProducerId(), None)
        else:
            command = InitTransactionalId(
                name, request.transaction_timeout_ms, None if had.epoch < 0 else had
            )
            result = await self._write(command, self._slot(name))
        if isinstance(result, Code):
            return InitProducerIdResponse(
                _code_for_version(result, knows_fenced=context.version >= 4)
            )
        return InitProducerIdResponse(Code.NONE, *result)

    async def add_partitions(
        self, request: AddPartitionsToTxnRequest, context: RequestContext
    ) -> AddPartitionsToTxnResponse:
        """Handle AddPartitionsToTxn: add either all partitions or none."""
        name, topics = request.v3_and_below_transactional_id, request.v3_and_below_topics
        by = ProducerIdentity(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
        budget = context.budget
        wanted = await budget.count((t.name, number) for t in topics for number in t.partitions)
        known = await self._generations(wanted, budget)
        code = Code.OPERATION_NOT_ATTEMPTED
        if len(known) == len(wanted):
            command = AddToTransaction(name, by, tuple(wanted))
            code = await self._add_to_transaction(command, context)
        response = AddPartitionsToTxnResponse

        def result(topic: str, number: int) -> AddPartitionsToTxnResponse.Partition:
            is_known = (topic, number) in known
            return response.Partition(number, code if is_known else Code.UNKNOWN_TOPIC_OR_PARTITION)

        results = []
        async for topic in budget.paced(topics, _ITEM_US):
            partitions = map(partial(result, topic.name), topic.partitions)
            results.append(response.Topic(topic.name, await budget.collect(partitions, 1)))
        return response(results)

    async def add_offsets(
        self, request: AddOffsetsToTxnRequest, context: RequestContext
    ) -> AddOffsetsToTxnResponse:
        """Handle AddOffsetsToTxn: add a group to the transaction."""
        by = ProducerIdentity(request.producer_id, request.producer_epoch)
        command = AddToTransaction(request.transactional_id, by, groups=(request.group_id,))
        code = await self._add_to_transaction(command, context)
        if not code:
            self._expected[command.name] = self._broker.now() + _OFFSETS_TIMEOUT_S, context.session
        return AddOffsetsToTxnResponse(code)

    async def commit_offsets(
        self, request: TxnOffsetCommitRequest, context: RequestContext
    ) -> TxnOffsetCommitResponse:
        """Handle TxnOffsetCommit, which clients send to the group's coordinator."""
        listed = (((t.name, p.partition_index), p) for t in request.topics for p in t.partitions)
        wanted = {key: each async for key, each in context.budget.paced(listed, 1)}
        known = await self._generations(wanted, context.budget)
        commits: list[CommittedOffset] = []
        refused: dict[tuple[str, int], Code] = {}
        async for key, each in context.budget.paced(wanted.items(), _ITEM_US):
            metadata = each.committed_metadata or ""
            if key not in known:
                refused[key] = Code.UNKNOWN_TOPIC_OR_PARTITION
            elif len(metadata) > METADATA_MAX:
                refused[key] = Code.OFFSET_METADATA_TOO_LARGE
            else:
                offset, epoch = each.committed_offset, each.committed_leader_epoch
                commits.append(
                    CommittedOffset(known[key], each.partition_index, offset, epoch, metadata)
                )
        code = (
            await self._add_offsets_to_transaction(request, tuple(commits), context)
            if commits
            else Code.NONE
        )
        response = TxnOffsetCommitResponse
        topics: dict[str, list[TxnOffsetCommitResponse.Partition]] = {}
        async for key in context.budget.paced(wanted, _ITEM_US):
            topics.setdefault(key[0], []).append(response.Partition(key[1], refused.get(key, code)))
        return response([response.Topic(*each) for each in topics.items()])

    async def end(self, request: EndTxnRequest, context: RequestContext) -> EndTxnResponse:
        """Handle EndTxn: commit or abort the transaction."""
        name, by = (
            request.transactional_id,
            ProducerIdentity(request.producer_id, request.producer_epoch),
        )
        slot, bumps = self._slot(name), context.version >= _TRANSACTION_V2_SINCE
        if not bumps:
            self._reject_if_stale(name, by, context.session)
        elif request.committed and name not in self._broker.state.transactions.open:
            # In version 2, a batch that another gateway has written may begin the transaction.
            await self._catch_up(only=[(ResourceKind.TRANSACTIONAL_ID, name)])
        # Replay adds the remaining batches to this object, before the command removes it.
        transaction = self._broker.state.transactions.open.get(name)
        result = await self._write(EndTransaction(name, by, request.committed, bumps), slot)
        if isinstance(result, Code):
            return EndTxnResponse(_code_for_version(result, knows_fenced=context.version >= 2))
        for callback in self.on_commit if request.committed else ():
            producer = self._broker.state.transactions.transactors.get(name)
            if not await callback((name, producer.changed_ms if producer else 0), transaction):
                # The transaction is committed, but a later write could still precede its copies.
                return EndTxnResponse(Code.COORDINATOR_LOAD_IN_PROGRESS)
        return EndTxnResponse(Code.NONE, *result)

    async def describe(
        self, request: DescribeTransactionsRequest, context: RequestContext
    ) -> DescribeTransactionsResponse:
        """Handle DescribeTransactions, even for ids that another gateway coordinates."""
        await self._catch_up()
        found = []
        for name in dict.fromkeys(request.transactional_ids):
            found.append(described := self._describe_one(name))
            await context.budget.spend(_ITEM_US * (1 + len(described.topics)))
        return DescribeTransactionsResponse(found)

    async def list_all(
        self, request: ListTransactionsRequest, context: RequestContext
    ) -> ListTransactionsResponse:
        """Handle ListTransactions for the ids coordinated here. Clients query every gateway."""
        pattern = request.transactional_id_pattern
        regex = compile_regex(pattern, "TransactionalIdPattern") if pattern else None
        await self._catch_up()
        states = await context.budget.count(request.state_filters)
        producers = await context.budget.count(request.producer_id_filters)
        began_before_ms = self._broker.wall_ms() - request.duration_filter
        transactors = list(self._broker.state.transactions.transactors.items())
        found = [
            ListTransactionsResponse.Transaction(name, each.identity.producer, each.phase.value)
            async for name, each in context.budget.paced(transactors, _ITEM_US)
            if self._coordinates(name)
            and (not states or each.phase.value in states)
            and (not producers or each.identity.producer in producers)
            and (request.duration_filter < 0 or each.began_ms < began_before_ms)
        ]
        if regex is not None:
            candidates, found = found, []
            for candidate in candidates:
                name = candidate.transactional_id
                await context.budget.spend(
                    _ITEM_US + len(name) * regex.programsize // _REGEX_STEPS_PER_US
                )
                if regex.fullmatch(name):
                    found.append(candidate)
        unknown = [state for state in states if state not in _STATES]
        return ListTransactionsResponse(Code.NONE, unknown, found)

    async def run(self) -> None:
        """Abort timed-out transactions and remove idle transactional ids, until cancelled."""
        open_ids, idle_ids = StoredTimeouts(self._broker.log), StoredTimeouts(self._broker.log)
        for check in count():
            await self._broker.log.endpoint.sleep(_EXPIRY_CHECK_S)
            self._wake_producers()
            transactions = self._broker.state.transactions
            producers = transactions.transactors
            expired = open_ids.overdue({name: producers[name] for name in transactions.open})
            if check % _CHECKS_PER_SWEEP == 0:
                self._stale_requests.retain(producers)
                idle = {name: e for name, e in producers.items() if name not in transactions.open}
                expired += idle_ids.overdue(idle)
            own = filter(self._coordinates, expired)
            await asyncio.gather(*(self._expire(name, producers[name].deadline_ms) for name in own))

    def _wake_producers(self) -> None:
        """Close the connection of each producer that announced offsets but did not send them.

        librdkafka 2.16 waits for a group coordinator that has left the cluster, regardless of its
        timeout, until one of its connections changes state. Other clients simply reconnect.
        """
        for name, (due, session) in list(self._expected.items()):
            if self._broker.now() >= due:
                del self._expected[name]
                session.close()

    def _on_slots_changed(self, gained: frozenset[int], _lost: frozenset[int]) -> None:
        """Close the connections on which a producer that moves here would be rejected as stale.

        The producer then reconnects before it commits. KafkaJS does not retry a rejected commit.
        """
        if not gained:
            return
        names = self._broker.state.transactions.transactors
        if moved := self._stale_requests.on_slots_gained(gained, names, self._accepted()):
            for session in self._sessions():
                if session.transactional_id is None or session.transactional_id in moved:
                    session.close()

    def _on_applied(self, applied: AppliedEntry) -> None:
        for command in applied.commands:
            if isinstance(command, AddTransactionOffsets | EndTransaction):
                self._expected.pop(command.name, None)

    async def _expire(self, name: str, deadline_ms: int) -> None:
        # If the command fails, the next check finds the id again, here or on another gateway.
        with suppress(AppendError, UnavailableError):
            if await write_expiry(self._broker, name, deadline_ms, slot_of_name(name)):
                LOG.warning("aborted the transaction of %r: its time is over", name)

    async def _add_to_transaction(self, command: AddToTransaction, context: RequestContext) -> Code:
        slot = self._slot(command.name)
        self._reject_if_stale(command.name, command.by, context.session)
        return _code_for_version(
            await self._write(command, slot), knows_fenced=context.version >= 2
        )

    async def _add_offsets_to_transaction(
        self,
        request: TxnOffsetCommitRequest,
        commits: tuple[CommittedOffset, ...],
        context: RequestContext,
    ) -> Code:
        name, by = (
            request.transactional_id,
            ProducerIdentity(request.producer_id, request.producer_epoch),
        )
        group, joins = request.group_id, context.version >= _TRANSACTION_V2_SINCE
        if not group:
            return Code.INVALID_GROUP_ID
        slot = self._slot(group)
        if not joins:
            self._reject_if_stale(name, by, context.session, group)
        member = request.member_id, request.group_instance_id, request.generation_id
        command = AddTransactionOffsets(name, by, group, commits, joins, *member)
        if not (code := await self._write(command, slot)):
            for callback in self.on_offsets:
                await callback(group, context.session)
        return _code_for_version(code, knows_fenced=False)

    def _describe_one(self, name: str) -> DescribeTransactionsResponse.Transaction:
        response, transactions = DescribeTransactionsResponse, self._broker.state.transactions
        txn_producer = transactions.transactors.get(name)
        if txn_producer is None:
            code = Code.TRANSACTIONAL_ID_NOT_FOUND if name else Code.INVALID_REQUEST
            return response.Transaction(code, name)
        topics = transactions.open.get(name, OpenTransaction()).topics
        return response.Transaction(
            Code.NONE,
            name,
            txn_producer.phase.value,
            txn_producer.timeout_ms,
            txn_producer.began_ms,
            *txn_producer.identity,
            [response.Topic(topic, sorted(numbers)) for topic, numbers in topics.items()],
        )

    def _reject_if_stale(
        self, name: str, by: ProducerIdentity, session: ClientSession, group: str | None = None
    ) -> None:
        """Reject a stale request.

        Do not await between this check and writing the command, or the retry could overtake it.
        """
        session.transactional_id = name
        if self._stale_requests.is_stale(name, by, session.connection_number, group):
            # A client that is still waiting retries on a new connection.
            session.close()
            raise RefusedError(Code.NOT_COORDINATOR)

    def _coordinates(self, name: str) -> bool:
        return self._broker.fence(slot_of_name(name)) is not None

    def _slot(self, name: str) -> int:
        if not name:
            raise RefusedError(Code.INVALID_REQUEST)
        if not self._coordinates(name):
            raise RefusedError(Code.NOT_COORDINATOR)
        return slot_of_name(name)

    async def _generations(
        self, wanted: Collection[tuple[str, int]], budget: WorkBudget
    ) -> dict[tuple[str, int], int]:
        """Return the topic generation for each of these distinct partitions that exists."""

        async def look_up() -> dict[tuple[str, int], int]:
            return {
                (name, number): topic.generation
                async for name, number in budget.paced(wanted, 1)
                if (topic := self._broker.state.topic(name)) and 0 <= number < len(topic.partitions)
            }

        if len(known := await look_up()) == len(wanted):
            return known
        await self._catch_up(only=())
        return await look_up()

    async def _catch_up(self, *, only: Iterable[Resource] | None = None) -> None:
        """Make the state current: all of it, or only the list of topics and some resources."""
        broker = self._broker
        try:
            await (broker.catch_up() if only is None else broker.catch_up_on(resources=only))
        except UnavailableError as error:
            raise RefusedError(Code.COORDINATOR_LOAD_IN_PROGRESS, str(error)) from error

    async def _write(self, command: GatewayCommand[V], slot: int | None) -> V:
        try:
            return await self._broker.write(command, slot)
        except FencedError as error:
            raise RefusedError(Code.NOT_COORDINATOR, str(error)) from error
        except UnavailableError as error:
            # Not COORDINATOR_NOT_AVAILABLE: a non-transactional producer has no coordinator to
            # find.
            raise RefusedError(Code.COORDINATOR_LOAD_IN_PROGRESS, str(error)) from error


def _code_for_version(code: Code, *, knows_fenced: bool) -> Code:
    """Replace PRODUCER_FENCED with the older error code for versions that do not know it."""
    is_unknown = code is Code.PRODUCER_FENCED and not knows_fenced
    return Code.INVALID_PRODUCER_EPOCH if is_unknown else code
