"""The handler for cluster metadata and topic administration. Any gateway can serve these."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import math
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import filterfalse, starmap

from corfu.cluster.rights import Operation, ResourceType, RuleSet
from corfu.core.steps import Steps
from corfu.errors import UnavailableError
from corfu.formats.labels import SLOTS
from corfu.gateway.core.access import Principal
from corfu.gateway.core.partition_quota import PartitionAllowance
from corfu.gateway.kafka.authorization import require
from corfu.gateway.kafka.broker.auto_create_blocks import (
    block_auto_create,
    is_auto_create_blocked,
    unblock_auto_create,
)
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.durability import fetch_copies
from corfu.gateway.kafka.broker.partition_quota import take_partitions, topic_allowance
from corfu.gateway.kafka.broker.partition_sizes import PartitionSizes
from corfu.gateway.kafka.broker.topic_policies import get_retention
from corfu.gateway.kafka.broker.topics import (
    RESERVED_TOPICS,
    add_partitions,
    check_new_configs,
    create_topic,
    delete_topic,
    discover_topics,
)
from corfu.gateway.kafka.messages import (
    NO_ID,
    OPERATIONS_OMITTED,
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreateTopicsRequest,
    CreateTopicsResponse,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
    DescribeClusterRequest,
    DescribeClusterResponse,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    ElectLeadersRequest,
    ElectLeadersResponse,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
    MetadataRequest,
    MetadataResponse,
    PartlyEncoded,
    RequestContext,
)
from corfu.gateway.kafka.state.conflicts import UNNAMED_TOPICS
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.model import GatewayNode, slot_of_name
from corfu.gateway.kafka.state.topics import Topic
from corfu.gateway.kafka.wire import write_item
from corfu.keys import Role
from corfu.messages import KeyHash
from corfu.types import StreamId

from .admin_common import (
    check_topic_name,
    is_topic_name,
    listed_replicas,
    report_controller_errors,
    report_errors,
    require_topic,
)
from .config_defs import TopicDefaults, describe_topic_configs, new_topic_configs
from .topic_metadata import TopicMetadataCache

NEW_PARTITIONS_MAX = 10_000
"""Limit on the partitions created by one request, as in Kafka."""

_CHANGES_MAX = 16
"""Limit on concurrent topic changes, so that the sequencer still has time for our heartbeats."""

_PARTITION_US, _TOPIC_US, _CHANGE_US = 2, 15, 150
"""Estimated costs of describing a partition or a topic, and of starting to change a topic."""

_DIRECTORY_VALID_S = 0.1
"""Listings of all topics share the requests to the sequencer's directory for this long."""

_GROUP_KEY, _TRANSACTION_KEY = 0, 1
_BROKER_ENDPOINT, _CONTROLLER_ENDPOINT = 1, 2
_READ, _WRITE, _CREATE, _DELETE, _ALTER, _DESCRIBE = (1 << bit for bit in range(3, 9))
_ACTION, _DESCRIBE_CONFIGS, _ALTER_CONFIGS, _IDEMPOTENT_WRITE = (1 << bit for bit in range(9, 13))
_TOPIC_OPERATIONS = {
    Role.READER: _READ | _DESCRIBE | _DESCRIBE_CONFIGS,
    Role.WRITER: _WRITE | _CREATE,
    Role.ADMIN: _DELETE | _ALTER | _ALTER_CONFIGS,
}
"""The ACL operations, in Kafka's numbering, that each role adds to those of the lower roles."""
_CLUSTER_OPERATIONS = {
    Role.READER: _DESCRIBE | _DESCRIBE_CONFIGS,
    Role.WRITER: _CREATE | _IDEMPOTENT_WRITE,
    Role.ADMIN: _ALTER | _ALTER_CONFIGS | _ACTION,
}


class MetadataHandler:
    """Reports brokers, leaders and coordinators, and creates and deletes topics."""

    def __init__(self, broker: Broker, defaults: TopicDefaults) -> None:
        self._broker = broker
        self._defaults = defaults
        self._topic_changes = asyncio.Semaphore(_CHANGES_MAX)
        self._caches: dict[tuple[int, ...], TopicMetadataCache] = {}
        self._cached_nodes: list[GatewayNode] = []
        self._discovered_at = -math.inf
        self._examined: set[StreamId] = set()
        """The streams that had records but no topic when that discovery began."""

    async def metadata(self, request: MetadataRequest, context: RequestContext) -> MetadataResponse:
        """Handle Metadata: describe brokers and topics, and auto-create missing topics."""
        tenant = context.session.tenant
        if request.topics is None or (not request.topics and context.version == 0):
            # While the log is unavailable, stale metadata is more useful to clients than an error.
            with contextlib.suppress(UnavailableError):
                await self._refresh_listing()
            steps = self._describe_all(request, context)
        else:
            writes = tenant is not None or (context.session.role or Role.READER) >= Role.WRITER
            auto_create = (
                writes and request.allow_auto_topic_creation and self._defaults.auto_create
            )
            errors = await self._resolve_requested(request.topics, context, auto_create=auto_create)
            steps = self._describe_requested(errors, request, context)
        # The first step runs in this turn, so the topics' leaders are among these brokers.
        nodes, controller = self._brokers(context), self._controller(context)
        topics = await context.budget.run(steps)
        return MetadataResponse(
            brokers=[MetadataResponse.Broker(node.id, node.host, node.port) for node in nodes],
            cluster_id=self._cluster_id(),
            controller_id=controller,
            topics=topics,
            cluster_authorized_operations=_authorized_operations(
                _CLUSTER_OPERATIONS, context, request.include_cluster_authorized_operations
            ),
        )

    async def _refresh_listing(self) -> None:
        """Make the topics current. Only streams without records, and dropped tables, may lag."""
        broker, began = self._broker, self._broker.now()
        if began < self._discovered_at + _DIRECTORY_VALID_S and broker.is_loaded():
            await broker.catch_up_on(resources=[UNNAMED_TOPICS])
            if self._examined.issuperset(broker.state.unnamed):
                return
        unnamed = set(broker.state.unnamed)
        await discover_topics(broker)
        self._discovered_at, self._examined = began, unnamed

    async def _resolve_requested(
        self,
        requested: Sequence[MetadataRequest.Topic],
        context: RequestContext,
        *,
        auto_create: bool,
    ) -> dict[str | bytes, Code | None]:
        """Discover or create missing topics. Return each distinct name or id, with any error."""
        budget, tenant = context.budget, context.session.tenant
        keys = await budget.count(map(_name_or_id, requested))
        missing = [
            key
            async for key in budget.paced(keys, 1)
            if not self._find(key) and (isinstance(key, bytes) or _may_describe(tenant, key))
        ]
        errors: dict[str | bytes, Code] = {}
        if missing:
            try:
                await discover_topics(self._broker, ())
            except UnavailableError:
                errors = dict.fromkeys(missing, Code.LEADER_NOT_AVAILABLE)
            else:
                if auto_create:
                    errors = await self._auto_create_all(missing, context)
        return {key: errors.get(key) async for key in budget.paced(keys, 1)}

    def _describe_all(
        self, request: MetadataRequest, context: RequestContext
    ) -> Steps[PartlyEncoded[MetadataResponse.Topic]]:
        tenant, is_wanted = context.session.tenant, request.include_topic_authorized_operations
        rules = None if tenant is None else tenant.rules
        of_role = _authorized_operations(_TOPIC_OPERATIONS, context, is_wanted)

        def operations(name: str) -> int | None:
            if rules is None:
                return of_role
            if not rules.allows(Operation.DESCRIBE, ResourceType.TOPIC, name):
                return None
            return _tenant_operations(rules, name) if is_wanted else OPERATIONS_OMITTED

        rights = rules, of_role, is_wanted
        return self._cache(context).list_all(self._broker.state, rights, operations)

    def _describe_requested(
        self,
        errors: dict[str | bytes, Code | None],
        request: MetadataRequest,
        context: RequestContext,
    ) -> Steps[PartlyEncoded[MetadataResponse.Topic]]:
        tenant, is_wanted = context.session.tenant, request.include_topic_authorized_operations
        allowed = _authorized_operations(_TOPIC_OPERATIONS, context, is_wanted)
        cache, encoded = self._cache(context), []
        for key, error in errors.items():
            found = self._describe_key(key, error, context)
            if tenant is not None and is_wanted:
                allowed = _tenant_operations(tenant.rules, found.name)
            if isinstance(found, Topic):
                encoded.append((yield from cache.encode(self._broker.state, found, allowed)))
            else:
                found.topic_authorized_operations = allowed
                encoded.append(write_item(MetadataRequest, found, context.version))
                yield _TOPIC_US
        return PartlyEncoded((), encoded)

    def _describe_key(
        self, key: str | bytes, error: Code | None, context: RequestContext
    ) -> Topic | MetadataResponse.Topic:
        """Return the topic with a name or an id, or an error. A denied id reveals no name."""
        topic, tenant = self._find(key), context.session.tenant
        name_of_id = None if topic is None else topic.name
        name = key if isinstance(key, str) else name_of_id
        if (
            tenant is not None
            and name is not None
            and not tenant.check(Operation.DESCRIBE, ResourceType.TOPIC, name)
        ):
            denied = partial(MetadataResponse.Topic, Code.TOPIC_AUTHORIZATION_FAILED)
            return denied(name=key) if isinstance(key, str) else denied(topic_id=key)
        return _missing(key, error) if topic is None else topic

    async def _auto_create_all(
        self, keys: Sequence[str | bytes], context: RequestContext
    ) -> dict[str | bytes, Code]:
        """Create the topics that are named and still missing. Return each one's error code."""
        budget, session = context.budget, context.session
        new = [
            key
            async for key in budget.paced(keys, _PARTITION_US)
            if isinstance(key, str)
            and not self._find(key)
            and key not in RESERVED_TOPICS
            and not is_auto_create_blocked(self._broker, key)
        ]
        # The remaining topics are created when the client retries.
        del new[NEW_PARTITIONS_MAX // self._defaults.partitions :]
        if not new:
            return {}
        try:
            async with topic_allowance(self._broker, session.principal) as allowance:
                create = partial(self._auto_create, session.tenant, allowance)
                return dict(zip(new, await budget.gather(create, new, _CHANGE_US), strict=True))
        except UnavailableError:
            return dict.fromkeys(new, Code.LEADER_NOT_AVAILABLE)

    async def _auto_create(
        self, tenant: Principal | None, allowance: PartitionAllowance, name: str
    ) -> Code:
        """Create a topic. Return the error code to report if it still does not exist afterwards."""
        try:
            if tenant is not None:
                require(tenant, Operation.CREATE, ResourceType.TOPIC, name)
            check_topic_name(name)
            take_partitions(allowance, name, self._defaults.partitions)
            await self._create(name, self._defaults.partitions, {}, self._defaults.hash)
        except UnavailableError:
            return Code.LEADER_NOT_AVAILABLE
        except RefusedError as error:
            if error.code is not Code.TOPIC_ALREADY_EXISTS:
                return error.code
        return Code.UNKNOWN_TOPIC_OR_PARTITION

    async def _create(
        self, name: str, partitions: int, configs: dict[str, str], hash_: KeyHash
    ) -> Topic:
        async with self._topic_changes:
            return await create_topic(self._broker, name, partitions, configs, hash_)

    def _find(self, key: str | bytes) -> Topic | None:
        state = self._broker.state
        return state.topic(key) if isinstance(key, str) else state.topic_by_id(key)

    def _cache(self, context: RequestContext) -> TopicMetadataCache:
        broker = self._broker
        if self._cached_nodes is not broker.live_nodes:
            self._caches, self._cached_nodes = {}, broker.live_nodes
        ids, replicas = [node.id for node in self._brokers(context)], listed_replicas(broker)
        if (key := (context.version, replicas, *ids)) not in self._caches:
            self._caches[key] = TopicMetadataCache(
                context.version, ids, broker.state.leaders, replicas
            )
        return self._caches[key]

    def _brokers(self, context: RequestContext) -> list[GatewayNode]:
        """Return the gateways on the client's listener. Clients stop using one that is omitted."""
        broker, listener = self._broker, context.session.listener
        nodes = [node for each in broker.live_nodes if (node := each.on_listener(listener))]
        return (
            [node for node in nodes if node.id != broker.node]
            if broker.should_redirect_clients
            else nodes
        )

    def _cluster_id(self) -> str:
        """Return the cluster id in Kafka's format: 16 bytes in base64."""
        raw = b"corfulog" + bytes.fromhex(self._broker.log.cluster)
        return base64.urlsafe_b64encode(raw).decode().rstrip("=")

    def _controller(self, context: RequestContext) -> int:
        """Return the node for admin requests. Any will do, and this one is known to be alive."""
        ids = [node.id for node in self._brokers(context)]
        return self._broker.node if self._broker.node in ids else min(ids, default=-1)

    async def describe_cluster(
        self, request: DescribeClusterRequest, context: RequestContext
    ) -> DescribeClusterResponse:
        """Handle DescribeCluster: list the gateways."""
        if request.endpoint_type == _CONTROLLER_ENDPOINT:
            raise RefusedError(Code.MISMATCHED_ENDPOINT_TYPE, "a gateway is not a KRaft controller")
        if request.endpoint_type != _BROKER_ENDPOINT:
            raise RefusedError(Code.UNSUPPORTED_ENDPOINT_TYPE, "unknown type of endpoint")
        return DescribeClusterResponse(
            cluster_id=self._cluster_id(),
            controller_id=self._controller(context),
            brokers=[
                DescribeClusterResponse.Broker(node.id, node.host, node.port)
                for node in self._brokers(context)
            ],
            cluster_authorized_operations=_authorized_operations(
                _CLUSTER_OPERATIONS, context, request.include_cluster_authorized_operations
            ),
        )

    async def find_coordinator(
        self, request: FindCoordinatorRequest, context: RequestContext
    ) -> FindCoordinatorResponse:
        """Handle FindCoordinator: return the leader of each group's or transactional id's slot."""
        if request.key_type not in (_GROUP_KEY, _TRANSACTION_KEY):
            raise RefusedError(Code.INVALID_REQUEST, "only groups and transactions are coordinated")
        if self._broker.is_disconnected:
            raise RefusedError(Code.COORDINATOR_NOT_AVAILABLE, "the log is unavailable")
        reply = FindCoordinatorResponse.Coordinator
        return FindCoordinatorResponse(
            [
                reply(key, node.id, node.host, node.port)
                if (leader := self._broker.state.leader(slot_of_name(key)))
                and (node := leader.on_listener(context.session.listener))
                else reply(key, error_code=Code.COORDINATOR_NOT_AVAILABLE)
                async for key in context.budget.paced(request.coordinator_keys, _PARTITION_US)
            ]
        )

    async def create_topics(
        self, request: CreateTopicsRequest, context: RequestContext
    ) -> CreateTopicsResponse:
        """Handle CreateTopics. A topic that it fails to create is not auto-created afterwards."""
        broker = self._broker
        with report_controller_errors():
            await discover_topics(broker, (each.name for each in request.topics))
        if request.validate_only:
            return await self._create_requested(request, context)
        names = [
            each.name
            async for each in context.budget.paced(request.topics, _PARTITION_US)
            if is_topic_name(each.name)
        ]
        if len(names) > 1:
            # Creating many topics takes seconds, and the request may be refused as a whole.
            with report_controller_errors():
                await block_auto_create(broker, filterfalse(self._find, names))
        response = await self._create_requested(request, context)
        with report_controller_errors():
            await block_auto_create(broker, filterfalse(self._find, names))
        # A block has no effect while its topic exists, and DeleteTopics removes it too.
        with contextlib.suppress(UnavailableError):
            await unblock_auto_create(broker, filter(self._find, names))
        return response

    async def _create_requested(
        self, request: CreateTopicsRequest, context: RequestContext
    ) -> CreateTopicsResponse:
        """Create the topics of a request, or only validate it."""
        sizes = (min(max(self._partitions(each), 1), SLOTS) for each in request.topics)
        if len(request.topics) > NEW_PARTITIONS_MAX or sum(sizes) > NEW_PARTITIONS_MAX:
            text = f"one request can create at most {NEW_PARTITIONS_MAX} partitions"
            raise RefusedError(Code.POLICY_VIOLATION, text)
        with report_controller_errors():
            retention = await get_retention(self._broker.log)
            is_replicated = any(each.replication_factor > 1 for each in request.topics)
            copies = await fetch_copies(self._broker.log) if is_replicated else 1
        named = Counter(each.name for each in request.topics)

        async def create(requested: CreateTopicsRequest.Topic) -> CreateTopicsResponse.Topic:
            reply = CreateTopicsResponse.Topic(requested.name)
            with report_controller_errors(reply):
                _check_not_duplicate(named[requested.name])
                self._check_new(requested, copies)
                partitions = self._partitions(requested)
                given = {each.name: each.value for each in requested.configs}
                configs, hash_ = new_topic_configs(given, self._defaults)
                take_partitions(allowance, requested.name, partitions)
                if request.validate_only:
                    await check_new_configs(
                        self._broker, requested.name, partitions, configs, dry_run=True
                    )
                else:
                    topic = await self._create(requested.name, partitions, configs, hash_)
                    reply.topic_id = topic.id
                reply.num_partitions = partitions
                reply.replication_factor = listed_replicas(self._broker)
                reply.configs = [
                    CreateTopicsResponse.Config(c.name, c.value, c.read_only, c.config_source)
                    for c in describe_topic_configs(configs, hash_, retention)
                ]
            return reply

        distinct = {each.name: each for each in request.topics}
        budget = context.budget
        async with self._allowance(context) as allowance:
            return CreateTopicsResponse(await budget.gather(create, distinct.values(), _CHANGE_US))

    @contextlib.asynccontextmanager
    async def _allowance(self, context: RequestContext) -> AsyncIterator[PartitionAllowance]:
        with report_controller_errors():
            async with topic_allowance(self._broker, context.session.principal) as allowance:
                yield allowance

    def _partitions(self, requested: CreateTopicsRequest.Topic) -> int:
        if requested.num_partitions != -1:
            return requested.num_partitions
        return len(requested.assignments) or self._defaults.partitions

    def _check_new(self, requested: CreateTopicsRequest.Topic, copies: int) -> None:
        check_topic_name(requested.name)
        if self._find(requested.name):
            raise RefusedError(
                Code.TOPIC_ALREADY_EXISTS, f"Topic '{requested.name}' already exists."
            )
        if requested.name in RESERVED_TOPICS:
            text = f"the name {requested.name} is reserved for an internal topic: choose another"
            raise RefusedError(Code.INVALID_REQUEST, text)
        if requested.assignments and (requested.num_partitions, requested.replication_factor) != (
            -1,
            -1,
        ):
            text = "with an assignment, partitions and replication factor must be -1"
            raise RefusedError(Code.INVALID_REQUEST, text)
        numbers = sorted(each.partition_index for each in requested.assignments)
        if numbers != list(range(len(numbers))):
            text = "an assignment must name each partition from 0 on, once"
            raise RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, text)
        if requested.replication_factor < 1 and requested.replication_factor != -1:
            text = "the replication factor must be at least 1, or -1"
            raise RefusedError(Code.INVALID_REPLICATION_FACTOR, text)
        if requested.replication_factor > copies:
            raise RefusedError(
                Code.INVALID_REPLICATION_FACTOR,
                f"the replication factor {requested.replication_factor} is above the cluster's "
                f"number of copies, {copies}: use -1, or raise that with `corfu chain copies`",
            )
        if not 1 <= self._partitions(requested) <= SLOTS:
            raise RefusedError(
                Code.INVALID_PARTITIONS, f"a topic must have 1 to {SLOTS} partitions"
            )

    async def delete_topics(
        self, request: DeleteTopicsRequest, context: RequestContext
    ) -> DeleteTopicsResponse:
        """Handle DeleteTopics, by name or by id."""
        with report_controller_errors():
            await discover_topics(self._broker, (each.name or "" for each in request.topics))
        named = await context.budget.count((each.name, each.topic_id) for each in request.topics)
        reply = await context.budget.collect(starmap(DeleteTopicsResponse.Topic, named), 1)

        async def delete(deletion: tuple[Topic, DeleteTopicsResponse.Topic]) -> None:
            topic, result = deletion
            result.name, result.topic_id = topic.name, topic.id
            with report_controller_errors(result):
                async with self._topic_changes:
                    await unblock_auto_create(self._broker, [topic.name])
                    await delete_topic(self._broker, topic)

        deletions = []
        async for each in context.budget.paced(reply, _TOPIC_US):
            with report_controller_errors(each):
                _check_not_duplicate(named[each.name, each.topic_id])
                if (each.name is None) == (each.topic_id == NO_ID):
                    raise RefusedError(Code.INVALID_REQUEST, "give either a name or an id")
                topic = self._find(key := _name_or_id(each))
                if (tenant := context.session.tenant) is not None:
                    _authorize_deletion(tenant, each, topic)
                if topic is None:
                    raise RefusedError(_unknown(key), "there is no such topic")
                deletions.append((topic, each))
        await context.budget.gather(delete, deletions, _CHANGE_US)
        return DeleteTopicsResponse(reply)

    async def create_partitions(
        self, request: CreatePartitionsRequest, context: RequestContext
    ) -> CreatePartitionsResponse:
        """Handle CreatePartitions. As in Kafka, keys may map to other partitions afterwards."""
        with report_controller_errors():
            await discover_topics(self._broker, (each.name for each in request.topics))
        named = await context.budget.count(each.name for each in request.topics)
        distinct = {each.name: each async for each in context.budget.paced(request.topics, 1)}
        budget, results = context.budget, []
        async with self._allowance(context) as allowance:
            async for requested in budget.paced(distinct.values(), _TOPIC_US):
                results.append(CreatePartitionsResponse.Result(requested.name))
                with report_controller_errors(results[-1]):
                    _check_not_duplicate(named[requested.name])
                    topic = require_topic(self._broker, requested.name)
                    _check_increase(requested, len(topic.partitions))
                    take_partitions(allowance, topic.name, requested.count)
                    if not request.validate_only:
                        await add_partitions(self._broker, topic, requested.count)
        return CreatePartitionsResponse(results)

    async def elect_leaders(
        self, request: ElectLeadersRequest, context: RequestContext
    ) -> ElectLeadersResponse:
        """Handle ElectLeaders. No election is ever needed: gateways balance slots themselves."""
        with report_errors():
            await discover_topics(
                self._broker, (each.topic for each in request.topic_partitions or ())
            )
        results = []
        async for requested in context.budget.paced(request.topic_partitions or (), _PARTITION_US):
            topic = self._find(requested.topic)
            partitions = [
                ElectLeadersResponse.Partition(index, Code.ELECTION_NOT_NEEDED)
                if topic and 0 <= index < len(topic.partitions)
                else ElectLeadersResponse.Partition(
                    index, Code.UNKNOWN_TOPIC_OR_PARTITION, "there is no such partition"
                )
                async for index in context.budget.paced(requested.partitions, _PARTITION_US)
            ]
            results.append(ElectLeadersResponse.Topic(requested.topic, partitions))
        return ElectLeadersResponse(replica_election_results=results)

    async def describe_log_dirs(
        self, request: DescribeLogDirsRequest, context: RequestContext
    ) -> DescribeLogDirsResponse:
        """Handle DescribeLogDirs: report the size of one copy of each partition led here."""
        broker, reply = self._broker, DescribeLogDirsResponse
        with report_errors():
            await broker.catch_up()
        try:
            sizes = await PartitionSizes.read(broker)
        except UnavailableError:
            return reply(results=[reply.Result(Code.KAFKA_STORAGE_ERROR, "corfu")])
        requested = {
            (each.topic, index) for each in request.topics or () for index in each.partitions
        }
        topics = []
        for topic in list(broker.state.topics.values()):
            await context.budget.spend(_TOPIC_US * len(topic.partitions))
            partitions = [
                reply.Partition(index, sizes.size_of((topic.generation, index), partition))
                for index, partition in enumerate(topic.partitions)
                if (request.topics is None or (topic.name, index) in requested)
                and broker.leads((topic.generation, index))
            ]
            if partitions:
                topics.append(reply.Topic(topic.name, partitions))
        return reply(results=[reply.Result(log_dir="corfu", topics=topics)])

    async def list_reassignments(
        self, request: ListPartitionReassignmentsRequest, context: RequestContext
    ) -> ListPartitionReassignmentsResponse:
        """Handle ListPartitionReassignments. There are none: leader changes move no data."""
        return ListPartitionReassignmentsResponse()


def _may_describe(tenant: Principal | None, name: str) -> bool:
    return tenant is None or tenant.allows(Operation.DESCRIBE, ResourceType.TOPIC, name)


def _tenant_operations(rules: RuleSet | None, name: str | None) -> int:
    if (
        rules is None
        or name is None
        or not rules.allows(Operation.DESCRIBE, ResourceType.TOPIC, name)
    ):
        return OPERATIONS_OMITTED
    return rules.operation_bits(ResourceType.TOPIC, name) & sum(_TOPIC_OPERATIONS.values())


def _authorize_deletion(
    tenant: Principal, result: DeleteTopicsResponse.Topic, topic: Topic | None
) -> None:
    """Raise RefusedError unless a tenant may delete a topic, or may learn that it is missing."""
    if topic is not None:
        if _may_describe(tenant, topic.name):
            result.name = topic.name
        require(tenant, Operation.DELETE, ResourceType.TOPIC, topic.name)
    elif result.name is not None and not _may_describe(tenant, result.name):
        require(tenant, Operation.DELETE, ResourceType.TOPIC, result.name)


def _check_increase(requested: CreatePartitionsRequest.Topic, old_count: int) -> None:
    if not old_count < requested.count <= SLOTS:
        text = (
            f"the partition count must be above the current {old_count} "
            f"and at most {SLOTS}, not {requested.count}"
        )
        raise RefusedError(Code.INVALID_PARTITIONS, text)
    if requested.assignments and len(requested.assignments) != requested.count - old_count:
        text = "an assignment must name each new partition"
        raise RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, text)


def _name_or_id(topic: MetadataRequest.Topic | DeleteTopicsResponse.Topic) -> str | bytes:
    return topic.topic_id if topic.name is None or topic.topic_id != NO_ID else topic.name


def _unknown(key: str | bytes) -> Code:
    return Code.UNKNOWN_TOPIC_OR_PARTITION if isinstance(key, str) else Code.UNKNOWN_TOPIC_ID


def _missing(key: str | bytes, errors: Code | None) -> MetadataResponse.Topic:
    if isinstance(key, bytes):
        return MetadataResponse.Topic(errors or _unknown(key), topic_id=key)
    try:
        check_topic_name(key)
    except RefusedError as error:
        errors = error.code
    return MetadataResponse.Topic(errors or _unknown(key), name=key)


def _check_not_duplicate(times: int) -> None:
    if times > 1:
        raise RefusedError(Code.INVALID_REQUEST, "the request names this topic twice")


def _authorized_operations(
    operations: dict[Role, int], context: RequestContext, requested: bool
) -> int:
    role = context.session.role
    if not requested or role is None:
        return OPERATIONS_OMITTED
    return sum(added for required_role, added in operations.items() if required_role <= role)
